"""Agents that use leases and serve jobs through the real Python client (see ``programs.py``)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

import tenure
from tenure._session.leases import lease
from tenure._session.leases.state import HELD

from chaos.sim.actors.programs import Program
from chaos.sim.checkers.jobs import PARTS, STALENESS_US, JobChecker, RunBelief
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.loops import running
from chaos.sim.world.routes import Routes
from chaos.sim.world.wire import DIRECTIONS
from chaos.sim.world.world import HostClock

# lease names by tenant; no name repeats, because the checker ignores tenants
LEASES = {"sim": ("report", "mail"), "two": ("plan",)}
RELEASE_TIMEOUT_S = 15


class Client:
    """An agent that acquires leases and serves jobs. It starts a new ``Program`` whenever the previous one ends.

    Subclasses replace its options, its faults and its work.
    """

    def __init__(
        self, routes: Routes, checker: HistoryChecker, name: str, tenant: str, addresses: Sequence[str]
    ) -> None:
        world = routes.world
        self._world = world
        self._checker = checker
        self.name = name
        self._tenant = tenant
        self._routes = routes
        self._addresses = addresses
        self._job_checker = cast(JobChecker, checker.jobs)
        self._clock = HostClock(world, world.between(1, 1_000_000) * MILLISECOND, 0)
        self._clock.drift(world.between(-world.shape.drift_ppm, world.shape.drift_ppm))
        self.program: Program | None = None
        self.leaving = False

    # ---- lifecycle -----------------------------------------------------------------------------------------------

    def start(self) -> None:
        self._world.after(self._world.between(0, 2 * SECOND), self._begin)

    def _begin(self) -> None:
        if not self.leaving:
            program = self.program = Program(self._routes, self._checker, self.name, self._clock)
            with running(program.user.loop):
                program.user.loop.create_task(self._live(program)).add_done_callback(partial(self._on_ended, program))
            self._inject_faults(program)

    def _on_ended(self, program: Program, life: asyncio.Task[None]) -> None:
        if not life.cancelled() and (error := life.exception()) is not None:
            self._world.checkers.code_crashed(self.name, error)
        self._end(program)

    def _end(self, program: Program) -> None:
        if program is self.program:
            self.program = None
            self._world.after(0, program.end)
            self._world.after(self._world.between(50 * MILLISECOND, SECOND), self._begin)

    def _draw_options(self) -> dict[str, Any]:
        world = self._world
        ttl_ms = world.between(900, 6_000)
        return {
            "agent": self.name,
            "tenant": self._tenant,
            "labels": {"cohort": "new" if world.chance(300) else "old"},
            "ttl_ms": ttl_ms,
            "disconnect_grace_ms": min(ttl_ms, world.between(300, 2_000)),
            "switch_staleness": STALENESS_US / SECOND,
            "timeout": 2.0,
            "insecure": True,
        }

    async def _live(self, program: Program) -> None:
        world = self._world
        with suppress(tenure.TenureError):
            async with tenure.connect(self._addresses, **self._draw_options()) as client:
                client.job("*")(self._work)
                stop = asyncio.Event()
                slots = world.between(1, 3)
                actions_left = world.between(3, 30)
                working = asyncio.ensure_future(client.work(slots=slots, stop=stop, finish_timeout=3.0))
                while not (working.done() or self.leaving):
                    if not actions_left and not world.calm:
                        break
                    await self._sleep(10 * MILLISECOND, 500 * MILLISECOND)
                    if not world.calm:
                        actions_left -= 1
                        await self._use_a_lease(client)
                await self._check_leases_released(client)
                self._on_stopping(client)
                stop.set()
                await working

    def _on_stopping(self, client: tenure.Client) -> None:
        """Do nothing. Subclasses use this to learn that a graceful shutdown starts."""

    def _inject_faults(self, program: Program) -> None:
        world = self._world
        if program is self.program and not world.calm:
            world.after(world.between(200 * MILLISECOND, 4 * SECOND), partial(self._inject_faults, program))
            self._inject_fault(program)

    def _inject_fault(self, program: Program) -> None:
        """Inject a random fault into the process or its connections."""
        world = self._world
        what = world.between(1, 100)
        lasts_us = world.between(50 * MILLISECOND, 4 * SECOND)
        connections = [link for link in program.connections[-3:] if not link.local]
        if what <= 10:
            world.reach("client killed")
            self._end(program)
        elif what <= 25:
            world.reach("client stopped for a while")
            program.freeze(lasts_us)
        elif what <= 40:
            world.reach("client's event loop blocked")
            program.user.stall(lasts_us)
        elif connections and what <= 55:
            world.reach("client's connections forgotten")
            for link in connections:
                link.make_half_open()
        elif connections and what <= 70:
            world.reach("client's connections reset")
            for link in connections:
                link.reset()
        elif connections and what <= 90:
            world.reach("client cut off")
            directions = world.rng.choice(DIRECTIONS)
            for link in connections:
                link.stall(directions, lasts_us)

    async def _sleep(self, low_us: int, high_us: int) -> None:
        await asyncio.sleep(self._world.between(low_us, high_us) / SECOND)

    # ---- leases --------------------------------------------------------------------------------------------------

    async def _use_a_lease(self, client: tenure.Client) -> None:
        """Acquire a random lease and work under it. A random timeout can cancel the operation at any point."""
        world = self._world
        names = LEASES[self._tenant]
        name = names[world.between(0, len(names) - 1)]
        wait_s = world.between(0, 2_000) / 1_000
        timeout_s = world.between(1, 4_000) / 1_000
        # Sometimes provoke a race between the timeout and the grant. The timeout expires first, but the user's event
        # loop is stalled, so it sees both events together when it resumes.
        if self.program is not None and world.chance(200):
            timeout_s = 0.001
            self.program.user.stall(50 * MILLISECOND)
        with suppress(TimeoutError, tenure.TenureError):
            async with asyncio.timeout(timeout_s), client.lease(name, wait=wait_s) as held:
                await self._hold(client, held, world.between(1, 3))

    async def _hold(self, client: tenure.Client, held: tenure.Lease, actions: int) -> None:
        self._world.reach("lease held by a client")
        try:
            for _ in range(actions):
                if held.valid:  # check before every action, as a careful user does
                    self._checker.believe(held.name, _Holding(self.name, held.token, partial(self.until_us, held)))
                await self._sleep(1 * MILLISECOND, SECOND)
            await self._record(client, held)
        finally:
            self._checker.disbelieve(held.name, self.name)

    async def _record(self, client: tenure.Client, held: tenure.Lease) -> None:
        key = f"{held.name}/{held.token}"
        result = self.name.encode()
        begun = await client.begin(key, fence=held, on_owner_loss="retry")
        if isinstance(begun, tenure.Attempt):
            await begun.complete(result)
            self._checker.on_record_completed(self.name, key, result)

    def until_us(self, held: tenure.Lease) -> int:
        return self._world.now_us + self._clock.until_us(held.safe_until) if lease.state_of(held).phase == HELD else 0

    async def _check_leases_released(self, client: tenure.Client) -> None:
        """Check that the client releases abandoned leases in the background within a time limit."""
        for _ in range(RELEASE_TIMEOUT_S):
            await asyncio.sleep(1)
            processes = [host.process for host in self._world.hosts.values() if isinstance(host.process, ApiProcess)]
            latest = max(processes, key=ApiProcess.applied_index, default=None)
            if latest is not None and not latest.machine.session_leases(client.session_id):
                return
        self._world.checkers.violation("leak", self.name, f"its session {client.session_id} holds what it gave up")

    # ---- jobs ----------------------------------------------------------------------------------------------------

    async def _work(self, run: tenure.Run) -> None:
        job_checker = self._job_checker
        key = (run.tenant, run.job)
        if not job_checker.check_run_exists(self.name, run.run_id, run.token):
            return
        self._world.reach("run begun by a client")
        job_checker.check_checkpoint(self.name, run.run_id, run.last_checkpoint or b"")
        job_checker.believe(key, run.run_id, RunBelief(self.name, run.token, partial(self._run_until_us, run)))
        try:
            await self._write_parts(run)
        finally:
            job_checker.disbelieve(key, run.token)

    async def _write_parts(self, run: tenure.Run) -> None:
        world = self._world
        for part in range(int(run.last_checkpoint or 0), PARTS):
            await self._compute(run)
            self._write(run, part)
            if world.chance(100) and not world.calm:
                raise RuntimeError("sim")
            if world.chance(300):
                await run.checkpoint(str(part + 1))

    async def _compute(self, run: tenure.Run) -> None:
        await self._sleep(10 * MILLISECOND, 700 * MILLISECOND)

    def _write(self, run: tenure.Run, part: int) -> None:
        # The run may have been cancelled while the event loop was stalled, so check before writing.
        run.raise_if_cancelled()
        if not self._job_checker.effects.write(self.name, run.run_id, part, 0):
            raise tenure.Permanent("fenced")

    def _run_until_us(self, run: tenure.Run) -> int:
        return self._world.now_us + self._clock.until_us(run.session_safe_until)


class _Holding:
    """A period in which an agent relies on a lease (see ``Belief``). Its end moves forward with each renewal."""

    def __init__(self, agent: str, token: int, until: Callable[[], int]) -> None:
        self.agent = agent
        self.token = token
        self._until = until

    @property
    def until_us(self) -> int:
        return self._until()
