"""A process that runs ``@agent.leader`` on the real Python client, and that can fall sick."""

from __future__ import annotations

import asyncio

import tenure

from chaos.sickness import Sickness
from chaos.sim.actors.programs import Program
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.checkers.terms import ELECTION, Call, TermChecker
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.profiles import MILLISECOND
from chaos.sim.world.loops import running
from chaos.sim.world.routes import Routes
from chaos.sim.world.world import HostClock

CLEANUP_MS_MAX = 1_000
_STEP_MS = 250


class Candidate:
    def __init__(self, routes: Routes, history: HistoryChecker, terms: TermChecker, name: str) -> None:
        world = self._world = routes.world
        self.name = name
        self.sickness: Sickness | None = None
        self._terms = terms
        self._stop = asyncio.Event()
        self._sick_at_us = -1  # the latest time at which it was sick
        self._program = Program(routes, history, name, HostClock(world, world.between(1, 1_000_000) * MILLISECOND, 0))
        with running(self._program.user.loop):
            self._program.user.loop.create_task(self._live()).add_done_callback(self._exit)

    def sicken(self, sickness: Sickness) -> None:
        self._world.note(self.name, f"falls sick: it {sickness}")
        self.sickness = sickness
        self._stay_sick()

    def _stay_sick(self) -> None:
        if self.sickness is Sickness.BLOCKS:
            self._program.user.stall(2 * _STEP_MS * MILLISECOND)
        self._sick_at_us = self._world.now_us
        if self.sickness is not None:
            self._world.after(_STEP_MS * MILLISECOND, self._stay_sick)

    def shut_down(self) -> None:
        self._world.note(self.name, "shuts down")
        self._program.user.loop.call_soon(self._stop.set)

    def _exit(self, life: asyncio.Task[None]) -> None:
        self._world.after(0, self._program.end)
        life.result()

    async def _live(self) -> None:
        address = f"unix:/{self._world.rng.choice(list(self._world.hosts))}"
        agent = tenure.Agent(self.name, address, tenant=TENANT, ttl_ms=self._terms.ttl_ms)
        agent.leader(ELECTION, heartbeat_timeout=self._terms.heartbeat_ms / 1_000 or None, owner="sim")(self._lead)
        await agent.work(stop=self._stop)
        await agent.close()

    async def _lead(self, lease: tenure.Lease) -> None:
        world = self._world
        started_us = world.now_us
        call = self._terms.on_start(self.name, lease.token)
        try:
            await self._work(lease, call)
        except asyncio.CancelledError:
            is_asked = self._stop.is_set() or lease.token in self._terms.transfer_deadlines_us
            may_have_missed_heartbeat = self._terms.heartbeat_ms and self._sick_at_us >= started_us
            if not is_asked and not may_have_missed_heartbeat:
                world.checkers.violation("false-alarm", self.name, f"token {lease.token} is stopped without a cause")
            while self.sickness is Sickness.IGNORES:  # noqa: ASYNC110
                await asyncio.sleep(_STEP_MS / 1_000)
            await asyncio.sleep(world.between(0, CLEANUP_MS_MAX) / 1_000)
            raise
        finally:
            self._terms.on_end(lease.token)

    async def _work(self, lease: tenure.Lease, call: Call) -> None:
        while self.sickness is not Sickness.RETURNS:
            if self.sickness is Sickness.FAILS:
                raise OSError("the disk is full")
            if self.sickness is None:
                lease.heartbeat()
                is_in_time = self._world.now_us - call.heartbeat_us < self._terms.heartbeat_ms * MILLISECOND
                if is_in_time:  # A late heartbeat does not undo the stop.
                    call.heartbeat_us = self._world.now_us
            await asyncio.sleep(_STEP_MS / 1_000)
