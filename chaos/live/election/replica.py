"""A replica whose ``@agent.leader`` function writes to the fenced store until Tenure stops it.

The function is careless on purpose. It spends nearly all its time between a chance to stop and its next write, so a
replica that is frozen sends a stale write when it resumes. It also ignores the store's rejections.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import tenure
from tenure._api.jobs.options import HandlerOptions
from tenure._api.sync import SyncLease

from chaos.history import ELECTED, Leadership, StoreWrite, Writer
from chaos.live import mutants
from chaos.live.election import large_steps, members
from chaos.live.election.symptoms import Symptoms
from chaos.sickness import Sickness

WORK_S = 0.025
RUN_S = 0.3
JOB: HandlerOptions = {
    "owner": "chaos",
    "runbook_url": "https://wiki.example/chaos",
    "overlap_policy": "allow",
    "concurrent_max": 100,
    "timeout": 2,
    "interrupt_grace": 1,
    "retry_initial": 0.1,
}


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    node: str
    is_sync: bool
    ttl_ms: int
    heartbeat_ms: int
    family: int
    fault_file: str
    store_port: int
    history: str  # the path of this process's history file
    started_us: int


class Replica:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.history = Writer(Path(settings.history), settings.started_us)
        self._as_leader = Symptoms(Path(settings.fault_file), "leader", "standby")
        self._as_worker = Symptoms(Path(settings.fault_file), "worker")
        self._store = socket.create_connection(("127.0.0.1", settings.store_port))
        self._store.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    async def lead(self, lease: tenure.Lease) -> None:
        with self._record(lease.token) as leadership:
            while await self._as_leader.suffer():
                self._work(lease, leadership)
                await asyncio.sleep(0)

    def lead_sync(self, lease: SyncLease) -> None:
        with self._record(lease.token) as leadership:
            while not lease.wait_cancelled(0) and self._as_leader.suffer_sync(lease.wait_cancelled):
                self._work(lease, leadership)

    async def handle(self, run: tenure.Run) -> None:
        await self._as_worker.suffer()
        await asyncio.sleep(RUN_S)

    def handle_sync(self, run: tenure.SyncRun) -> None:
        self._as_worker.suffer_sync(run.wait_cancelled)
        run.raise_if_cancelled()
        time.sleep(RUN_S)

    @contextlib.contextmanager
    def _record(self, token: int) -> Iterator[Leadership]:
        settings = self._settings
        line = Leadership(client=settings.name, is_sync=settings.is_sync, token=token, from_us=self.history.now_us())
        self.history.write(line)
        try:
            yield line
        finally:
            self.history.write(msgspec.structs.replace(line, until_us=self.history.now_us()))

    def _work(self, lease: tenure.Lease | SyncLease, leadership: Leadership) -> None:
        time.sleep(WORK_S)
        # Read the clock first. A freeze between the two reads then cannot give a late time to an earlier `valid`.
        sent_us = self.history.now_us()
        write = StoreWrite(
            client=leadership.client, since_us=leadership.from_us, token=lease.token, sent_us=sent_us, valid=lease.valid
        )
        self._store.sendall(msgspec.json.encode(write) + b"\n")
        lease.heartbeat()


async def serve(agent: tenure.Agent, settings: Settings) -> None:
    Symptoms(Path(settings.fault_file), "standby").block_loop_when_sick()
    try:
        await agent.work()
    finally:
        await agent.close()


def main(settings: Settings) -> None:
    mutants.apply_selected("replica")
    replica = Replica(settings)
    agent = tenure.Agent(settings.name, ttl_ms=settings.ttl_ms)
    leader = agent.leader(ELECTED, heartbeat_timeout=settings.heartbeat_ms / 1_000 or None)
    if settings.is_sync:
        leader(replica.lead_sync)
    else:
        leader(replica.lead)
    # Each sickness has its own job, so that the backoff from one fault does not hide the next.
    for sickness in set(Sickness) - {Sickness.RETURNS}:
        job = agent.job(f"worker-{sickness}", **JOB)
        if settings.is_sync:
            job(replica.handle_sync)
        else:
            job(replica.handle)
    members.campaign(agent, settings.name, settings.family, replica.history)
    large_steps.serve(agent, settings.node)
    asyncio.run(serve(agent, settings))


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Settings))
