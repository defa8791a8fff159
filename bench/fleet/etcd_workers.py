"""Simulate workers that each keep a lease at etcd, in one process.

    python -m bench.fleet.etcd_workers FILE HOSTS WORKERS_EACH RUN_SECONDS DUE_FILE ADDRESS...

The workers of a host share a connection, as those of a relay do. Each renews on its own stream, and moves to another
member when that stream breaks. etcd has no jobs, so at the time in DUE_FILE each worker writes a key under its lease,
and deletes it RUN_SECONDS later.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
import time
import uuid
from pathlib import Path
from typing import Any, TextIO

import grpc
import uvloop

from bench import etcd_api as etcd
from bench.clients import CHANNEL_OPTIONS
from bench.fleet.notes import CONFIRMED, FINISHED, KEEPALIVE_S, LOST, SERVING, STARTED, TTL_MS, note

CALL_S = 10.0
RETRY_S = 0.2
TTL_S = TTL_MS // 1000


class Worker:
    def __init__(self, notes: TextIO, members: list[etcd.Api]) -> None:
        self._notes = notes
        self._members = list(members)  # The first one is in use.
        self._name = uuid.uuid4().hex
        self._lease_id = 0

    async def _move_on(self, failed: etcd.Api) -> None:
        if self._members[0] is failed:
            self._members.append(self._members.pop(0))
        await asyncio.sleep(RETRY_S)

    async def _persist(self, method: str, request: Any, answer: str) -> Any:
        while True:
            member = self._members[0]
            try:
                return await member(method, request, answer, CALL_S)
            except grpc.RpcError as error:
                if isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.NOT_FOUND:
                    return None  # The lease is gone, which its renewals report.
                await self._move_on(member)

    async def keep_leases(self) -> None:
        while True:
            self._lease_id = (await self._persist("Lease/LeaseGrant", etcd.M["Grant"](ttl=TTL_S), "Granted")).id
            note(self._notes, SERVING, self._name)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TTL_S) as safe:
                    await self._renew(safe)
            note(self._notes, LOST, self._name)

    async def _renew(self, safe: asyncio.Timeout) -> None:
        """Renew the lease until etcd reports it gone. Each confirmation extends ``safe`` from its send time."""
        now = asyncio.get_running_loop().time
        await asyncio.sleep(KEEPALIVE_S * random.random())
        while True:
            member = self._members[0]
            stream = member.stream("Lease/LeaseKeepAlive", "Lease", "Granted")
            try:
                while True:
                    sent_s = now()
                    await stream.write(etcd.M["Lease"](id=self._lease_id))
                    if (answer := await stream.read()) is grpc.aio.EOF:
                        break
                    if answer.ttl <= 0:
                        return
                    safe.reschedule(sent_s + TTL_S)
                    note(self._notes, CONFIRMED, self._name, (now() - sent_s) * 1000)
                    await asyncio.sleep(sent_s + KEEPALIVE_S - now())
            except (grpc.RpcError, asyncio.InvalidStateError):
                pass
            finally:
                stream.cancel()
            await self._move_on(member)

    async def work(self, due_s: float, run_s: int) -> None:
        key = self._name.encode()
        await asyncio.sleep(due_s - time.time())
        await self._persist("KV/Txn", etcd.put_if_absent(key, b"run", self._lease_id), "TxnDone")
        note(self._notes, STARTED, self._name, (time.time() - due_s) * 1000)
        await asyncio.sleep(run_s)
        await self._persist("KV/DeleteRange", etcd.M["Delete"](key=key), "Nothing")
        note(self._notes, FINISHED, self._name)


def _wait_for_due_time(due: Path) -> float:
    while not due.exists():
        time.sleep(RETRY_S)
    return float(due.read_text())


async def simulate(notes: TextIO, hosts: int, workers_each: int, run_s: int, due: Path, addresses: list[str]) -> None:
    workers = []
    async with asyncio.TaskGroup() as tasks:
        for _ in range(hosts):
            shuffled = random.sample(addresses, len(addresses))
            members = [etcd.Api(grpc.aio.insecure_channel(each, options=CHANNEL_OPTIONS)) for each in shuffled]
            for _ in range(workers_each):
                workers.append(Worker(notes, members))
                tasks.create_task(workers[-1].keep_leases())
            await asyncio.sleep(RETRY_S / 10)
        due_s = await asyncio.to_thread(_wait_for_due_time, due)
        for worker in workers:
            tasks.create_task(worker.work(due_s, run_s))


if __name__ == "__main__":
    with Path(sys.argv[1]).open("a", buffering=1) as file:
        host_count, each, seconds = map(int, sys.argv[2:5])
        uvloop.run(simulate(file, host_count, each, seconds, Path(sys.argv[5]), sys.argv[6:]))
