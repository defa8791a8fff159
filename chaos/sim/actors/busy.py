"""Agents on the real client that block their event loop, work slowly, or hold a lease for long."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import tenure

from chaos.sim.actors.clients import LEASES, Client
from chaos.sim.actors.programs import Program
from chaos.sim.checkers.jobs import PARTS
from chaos.sim.nodes.relays import RelayHost
from chaos.sim.profiles import MILLISECOND, SECOND


class BlockingClient(Client):
    """An agent whose handlers block the event loop for longer than the TTL, and leave their last write to a task."""

    _tasks: tuple[asyncio.Task[None], ...] = ()

    def _draw_options(self) -> dict[str, Any]:
        return super()._draw_options() | {"ttl_ms": self._world.between(2_000, 3_000)}

    def _inject_fault(self, program: Program) -> None:
        """Inject no fault, so that the agent must keep every run."""

    def _on_stopping(self, client: tenure.Client) -> None:
        self._job_checker.excused[client.session_id] = None

    async def _compute(self, run: tenure.Run) -> None:
        world = self._world
        # A task that is blocked until the run's deadline is not waited for, so never block while one is running.
        self._tasks = tuple(task for task in self._tasks if not task.done())
        if self.program is not None and not self._tasks and not world.calm and world.chance(100):
            world.reach("client's handler blocks")
            self.program.user.stall(world.between(SECOND, 5 * SECOND))
        await self._sleep(10 * MILLISECOND, 400 * MILLISECOND)

    async def _write_parts(self, run: tenure.Run) -> None:
        if run.last_checkpoint or self._world.chance(500):
            await super()._write_parts(run)
            return
        for part in range(PARTS - 1):
            await self._compute(run)
            self._write(run, part)
        if run.remaining() < 1:
            self._write(run, PARTS - 1)
        else:
            self._world.reach("client's handler leaves a task running")
            self._tasks += (asyncio.create_task(self._write_last_part(run)),)
            await asyncio.sleep(0)

    async def _write_last_part(self, run: tenure.Run) -> None:
        try:
            await self._sleep(50 * MILLISECOND, 300 * MILLISECOND)
        finally:
            # The handler has succeeded, so this part must be written even if the run is interrupted now.
            self._job_checker.effects.store(run.run_id, PARTS - 1)


class SlowClient(Client):
    """An agent with a long TTL and long runs. When it is partitioned, only its limit on stale switches stops it."""

    def _draw_options(self) -> dict[str, Any]:
        return super()._draw_options() | {"ttl_ms": self._world.between(6_000, 9_000)}

    def _inject_fault(self, program: Program) -> None:
        """Inject no fault, because the profile partitions the agent's sidecar."""

    async def _compute(self, run: tenure.Run) -> None:
        slow = run.job.startswith("long") and not self._world.calm
        await self._sleep(10 * MILLISECOND, 3 * SECOND if slow else 400 * MILLISECOND)


class HoldingClient(Client):
    """An agent that holds a contended lease for longer than its disconnect grace period.

    If its session is shortened without its knowledge, the next agent in the queue gets the lease while it still acts.
    """

    def _draw_options(self) -> dict[str, Any]:
        between = self._world.between
        return super()._draw_options() | {"ttl_ms": between(3_000, 8_000), "disconnect_grace_ms": between(300, 600)}

    async def _use_a_lease(self, client: tenure.Client) -> None:
        if self._world.chance(300):
            await super()._use_a_lease(client)
            return
        with suppress(tenure.TenureError):
            async with client.lease(LEASES[self._tenant][0], wait=5) as held:
                await self._hold(client, held, self._world.between(3, 8))


class ReconnectingClient(HoldingClient):
    """A holder whose stream breaks or stalls, also on a Unix socket, and whose next attach takes long."""

    def _inject_fault(self, program: Program) -> None:
        world = self._world
        lasts_us = world.between(500 * MILLISECOND, 6 * SECOND)
        if not program.connections or world.chance(500):
            return
        if world.chance(400):
            world.reach("client's stream broke before a slow reconnect")
            for link in program.connections[-3:]:
                # Both ends of a Unix socket learn of its end at once, even while answers are withheld.
                link.make_half_open()
                link.loop.call_soon(link.fail)
            sidecar = program.connections[-1].host
            program.partition(sidecar.name, (True,), lasts_us // 3)
            if isinstance(sidecar, RelayHost) and world.chance(500):
                # The client may take this exit for the cause of the break, and keep its TTL.
                world.after(world.between(0, 500 * MILLISECOND), sidecar.kill)
        else:
            world.reach("client's attaches are unanswered")
            program.withhold_answers(lasts_us)
