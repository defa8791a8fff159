"""Replicas that are alive but do no work, and the stalls that they report."""

from __future__ import annotations

import asyncio
import threading
from contextlib import asynccontextmanager

import tenure

from tests.client.election.test_leaders import Replica
from tests.support.waiting import eventually

HANG_S = 60


@asynccontextmanager
async def in_own_loop(agent, cure):
    """Serve an agent in another thread, and yield that thread's event loop. Set ``cure`` at the end."""
    loops = []
    stop = asyncio.Event()

    async def serve():
        async with agent.lifespan():
            loops.append(asyncio.get_running_loop())
            await stop.wait()

    serving = asyncio.create_task(asyncio.to_thread(asyncio.run, serve()))
    await eventually(lambda: loops)
    try:
        yield loops[0]
    finally:
        cure.set()
        loops[0].call_soon_threadsafe(stop.set)
        await serving


class HungLeader:
    """An agent whose leader ignores its stop until ``cure`` is set."""

    def __init__(self, form, address=None, ttl_ms=15_000, **options):
        self.agent = tenure.Agent("hung", address, ttl_ms=ttl_ms)
        self.cure = threading.Event()
        self.leases = []
        self.agent.leader("poller", **options)(getattr(self, form))

    def plain(self, lease):
        self.leases.append(lease)
        self.cure.wait(HANG_S)

    async def blocking(self, lease):
        self.leases.append(lease)
        self.cure.wait(HANG_S)

    async def executor(self, lease):
        self.leases.append(lease)
        await asyncio.to_thread(self.cure.wait, HANG_S)

    async def deaf(self, lease):
        self.leases.append(lease)
        while not self.cure.is_set():
            try:
                await eventually(self.cure.is_set, HANG_S)
            except asyncio.CancelledError:
                continue


async def check_hung_leader_is_replaced(address, form="plain"):
    hung = HungLeader(form, address, ttl_ms=3_000, heartbeat_timeout=0.1, owner="team-a")
    standby = Replica("async", address)
    async with in_own_loop(hung.agent, hung.cure):
        await eventually(lambda: hung.leases, 30)
        async with standby.agent.lifespan():
            await eventually(lambda: standby.leads, 30)
            assert hung.leases[0].lost.cause == "stalled"
            assert not (await standby.agent.get_lease("poller")).waiters
            hung.cure.set()
        await eventually(lambda: len(hung.leases) > 1, 30)
    assert hung.leases[0].session_id == hung.leases[1].session_id


def requests(server, kind):
    return [getattr(each, kind) for each in server.operations(kind)]


def stalls(server):
    """Return the cause, lease and job of each stall in the latest report to a fake sidecar."""
    return [
        (each.cause, each.lease, each.job) for last in requests(server, "report_stalls")[-1:] for each in last.stalls
    ]
