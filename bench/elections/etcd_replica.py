"""A replica that keeps one lease at etcd, and leads each name whose key it has created under that lease.

    python -m bench.elections.etcd_replica FILE REPLICA ELECTIONS ADDRESS

It watches the keys, and competes for those that are missing. At SIGTERM it stops its leaders and revokes the lease,
which frees all its names in one write. It exits at any error, which ends the trial.
"""

from __future__ import annotations

import asyncio
import random
import signal
import sys
from pathlib import Path
from typing import Any

import grpc.aio
import uvloop

from bench.elections.terms import PREFIX, Recorder, list_names
from bench.etcd_api import Api, M, put_if_absent

TTL_S = 15  # Tenure's default
CALL_S = 60.0
BATCH = 100  # By default, etcd allows 128 operations in a transaction and its nested ones.
CLAIMERS = 2  # One transaction commits while the next is built. More would mostly collide with other replicas.
DELETE = 1
KEYS = {"key": PREFIX.encode(), "range_end": PREFIX[:-1].encode() + bytes([ord(PREFIX[-1]) + 1])}
RENEWING = "renewing"
WATCHING = "watching"


def choose_lease_id(replica: str) -> int:
    """Return the id of a replica's lease, which the benchmark needs to revoke it."""
    return int(replica.removeprefix("replica"))


class Replica:
    def __init__(self, recorder: Recorder, name: str, etcd: Api) -> None:
        self._recorder = recorder
        self._name = name
        self._etcd = etcd
        self._lease_id = choose_lease_id(name)
        self._vacant: set[bytes] = set()
        self._has_vacancies = asyncio.Event()
        self._leaders: list[asyncio.Task[None]] = []

    async def serve(self, elections: int) -> None:
        stopping = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
        await self._etcd("Lease/LeaseGrant", M["Grant"](ttl=TTL_S, id=self._lease_id), "Granted", CALL_S)
        async with asyncio.TaskGroup() as group:
            loops = [self._renew(), self._watch(elections), *(self._claim() for _ in range(CLAIMERS))]
            tasks = [group.create_task(each) for each in loops]
            await stopping.wait()
            for task in (*tasks, *self._leaders):
                task.cancel()
        await asyncio.gather(*self._leaders, return_exceptions=True)
        await self._etcd("Lease/LeaseRevoke", M["Lease"](id=self._lease_id), "Nothing", CALL_S)

    async def _renew(self) -> None:
        stream = self._etcd.stream("Lease/LeaseKeepAlive", "Lease", "Granted")
        now = asyncio.get_running_loop().time
        async with asyncio.timeout(TTL_S) as safe:
            while True:
                sent_s = now()
                self._recorder.record(RENEWING)
                await stream.write(M["Lease"](id=self._lease_id))
                if (await stream.read()).ttl <= 0:
                    raise RuntimeError("the lease has expired")
                safe.reschedule(sent_s + TTL_S)
                await asyncio.sleep(TTL_S / 3)

    async def _watch(self, elections: int) -> None:
        taken = await self._etcd("KV/Range", M["Range"](**KEYS, keys_only=True), "Ranged", CALL_S)
        self._vacant = {name.encode() for name in list_names(elections)} - {each.key for each in taken.kvs}
        stream = self._etcd.stream("Watch/Watch", "Watch", "Watched")
        await stream.write(M["Watch"](create=M["NewWatch"](**KEYS, start_revision=taken.header.revision + 1)))
        async for response in stream:
            if response.canceled:
                break
            if response.created:
                self._recorder.record(WATCHING)
            for event in response.events:
                if event.type == DELETE:
                    self._vacant.add(event.kv.key)
                else:
                    self._vacant.discard(event.kv.key)
            if self._vacant:
                self._has_vacancies.set()
        raise RuntimeError("the watch has ended")

    async def _claim(self) -> None:
        while True:
            while not self._vacant:
                self._has_vacancies.clear()
                await self._has_vacancies.wait()
            # A random order keeps the replicas from competing for the same keys.
            keys = random.sample(list(self._vacant), min(BATCH, len(self._vacant)))
            self._vacant.difference_update(keys)
            batch = M["Txn"](success=[M["Operation"](txn=self._build_claim(key)) for key in keys])
            done = await self._etcd("KV/Txn", batch, "TxnDone", CALL_S)
            for key, result in zip(keys, done.results, strict=True):
                if result.txn.succeeded:
                    checkpoint = next((each.value for each in result.txn.results[1].range.kvs), None)
                    term = self._recorder.lead(key.decode(), checkpoint, lambda: None)
                    self._leaders.append(asyncio.create_task(term))

    def _build_claim(self, key: bytes) -> Any:
        """Return a transaction that takes a vacant name and, like Tenure's grant, returns its checkpoint."""
        claim = put_if_absent(key, self._name.encode(), self._lease_id)
        claim.success.add().range.key = b"checkpoint/" + key
        return claim


async def main(path: str, name: str, elections: str, address: str) -> None:
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
    async with grpc.aio.insecure_channel(address, options) as channel:
        await Replica(Recorder(Path(path), name), name, Api(channel)).serve(int(elections))


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
