"""The profile ``slow-hosts``: slow is not dead.

Real clients with default settings hold an election while all disks are slow. No session may end, no leader may change,
and reads must succeed. Then only the Raft leader's disk is slow or hangs, and that leader must be replaced.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import grpc.aio

from chaos.sim.actors.candidates import Candidate
from chaos.sim.actors.on_call import OnCall
from chaos.sim.checkers.leases import Applied, HistoryChecker
from chaos.sim.checkers.terms import TermChecker
from chaos.sim.faults import delay_syncs
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.loops import running
from chaos.sim.world.routes import Routes
from chaos.sim.world.world import Host, World
from sidecar.core.commands import Tick
from sidecar.core.kernel.events import Kind
from sidecar.core.machine import Machine

_TTL_MS = 15_000
_SYNC_MAX_US = 500 * MILLISECOND
_LIMIT_S = 20


class SlowHosts:
    def __init__(self, world: World) -> None:
        self._world = world
        self._terms = TermChecker(world, _TTL_MS, heartbeat_ms=0)
        self._history = HistoryChecker(world, self._on_apply)
        self._sessions: set[str] = set()  # those that must not end
        self._write_gap_us = world.rng.choice((150 * MILLISECOND, SECOND, 10 * SECOND))

    def boot(self, host: Host) -> ApiProcess:
        return ApiProcess(host, self._history)

    def start(self) -> None:
        self._routes = Routes(self._world)
        self._operator = OnCall(self._routes)
        with running(self._operator.loop):
            self._incidents = self._operator.loop.create_task(self._run_incidents())
        self._incidents.add_done_callback(lambda task: task.result())
        self._write()
        # The simulation must not heal the hosts in the middle of an incident.
        self.finish()

    def finish(self) -> None:
        while not self._incidents.done():
            self._world.run_until(self._world.now_us + SECOND)

    def _write(self) -> None:
        world = self._world
        host = world.rng.choice(list(world.hosts.values()))
        if isinstance(process := host.process, ApiProcess):
            host.enter(lambda: process.submit(Tick(), None, _TTL_MS, lambda _: None))
        if not self._incidents.done():
            world.after(world.between(0, 2 * self._write_gap_us), self._write)

    def _on_apply(self, host: str, index: int, batch: list[Applied], machine: Machine) -> None:
        self._terms.on_apply(host, index, batch, machine)
        for event in (event for *_, events in batch for event in events):
            if event.kind in (Kind.SESSION_CLOSED, Kind.SESSION_EXPIRED) and event.session in self._sessions:
                self._world.checkers.violation("slow-is-dead", host, f"session {event.session} ends: {event.cause}")

    async def _run_incidents(self) -> None:
        world = self._world
        replicas = [Candidate(self._routes, self._history, self._terms, f"p{number}") for number in range(3)]
        await asyncio.sleep(_LIMIT_S)
        lease = await self._operator.get_lease()
        self._sessions = {each.session_id for each in lease.holders} | {each.session_id for each in lease.waiters}
        assert len(self._sessions) == len(replicas)

        slowest_us = world.rng.choice((_SYNC_MAX_US, _SYNC_MAX_US, world.between(50 * MILLISECOND, _SYNC_MAX_US)))
        sync_us = (world.rng.choice((slowest_us, slowest_us // 2)), slowest_us)
        await self._expect_steady(f"all syncs take {sync_us} us", delay_syncs(world.hosts.values(), sync_us), 60)
        self._sessions.clear()

        for replica in replicas:
            replica.shut_down()
        self._write_gap_us = 150 * MILLISECOND
        await asyncio.sleep(_LIMIT_S)
        # At the shortest of these, its heartbeats still come in time, so only a hand-over replaces the leader.
        await self._expect_new_leader(world.rng.choice((_SYNC_MAX_US // 2, _SYNC_MAX_US, _LIMIT_S * SECOND)))

    async def _expect_steady(self, condition: str, lift: Callable[[], None], seconds: int) -> None:
        world = self._world
        world.note("world", condition)
        elections = world.checkers.elections
        end_us = world.now_us + seconds * SECOND
        while world.now_us < end_us:
            await asyncio.sleep(world.between(1_000, 5_000) / 1_000)
            try:
                await self._operator.get_lease(attempts=1)
            except grpc.aio.AioRpcError as error:
                world.checkers.violation("slow-read", "world", f"{condition}, and a read fails: {error.details()}")
        lift()
        await asyncio.sleep(3)
        if changes := world.checkers.elections - elections:
            world.checkers.violation("slow-is-dead", "world", f"{condition}, and there are {changes} elections")

    def _list_leaders(self) -> list[Host]:
        return [host for host in self._world.hosts.values() if host.process and host.process.is_leader()]

    async def _expect_new_leader(self, sync_us: int) -> None:
        (slow,) = self._list_leaders()
        self._world.note(slow.name, f"syncs in {sync_us // MILLISECOND} ms")
        lift = delay_syncs([slow], (sync_us, sync_us))
        await asyncio.sleep(_LIMIT_S * 3 / 4)
        leaders = self._list_leaders()
        if not leaders or slow in leaders:
            self._world.checkers.violation("slow-leader", slow.name, "no voter with a fast disk has taken over")
        lift()
