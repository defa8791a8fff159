"""An agent on the real client that never checks ``run.valid``, and that freezes at the worst moments.

A careful handler checks before every action, which would hide a client that starts a lost run. Here the client alone
must keep two guarantees: it starts no handler for a run that is lost, and ``run.valid`` is false from then on.

A run counts as lost when it has timed out or its session has ended, because the client detects both by its own clock.
It cannot know of any other interrupt until the notice arrives.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import tenure
from tenure._api.run import state_of
from tenure.v1.session_pb2 import ConnectRequest, ConnectResponse

from chaos.sim.actors.clients import LEASES, Client
from chaos.sim.actors.programs import Program
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.loops import running
from chaos.sim.world.wire import Connection

_OBSERVE_US = 50 * MILLISECOND
_LONG_TTL_MS = 20_000  # long enough for the session to survive every freeze
# How much later than the cluster the client may see a timeout, because their clocks drift apart during the run.
_DRIFT_US = 60 * MILLISECOND


class CarelessClient(Client):
    _held: tenure.Lease | None = None
    _spared = False  # True while the agent waits for a release, which the end of its session would make unnecessary

    def _draw_options(self) -> dict[str, Any]:
        options = super()._draw_options()
        del options["switch_staleness"]  # An unknown switch state would end the run before its deadline does.
        return options | {"ttl_ms": _LONG_TTL_MS} if self._world.chance(500) else options

    async def _live(self, program: Program) -> None:
        self._held = None
        self._spared = False
        program.tap = partial(self._on_message, program)
        await super()._live(program)

    # ---- freezes

    def _inject_fault(self, program: Program) -> None:
        if not self._spared and self._world.chance(400):
            super()._inject_fault(program)

    def _on_message(self, program: Program, link: Connection, message: object) -> None:
        world = self._world
        if world.calm or self._spared:
            return
        if isinstance(message, ConnectRequest):
            if message.HasField("keep_alive") and self._held is not None and world.chance(300):
                self._freeze_past_the_lease(program, link, self._held)
        elif isinstance(message, ConnectResponse):
            if message.attached.runs and world.chance(600):
                self._freeze(program, "client frozen before it reads an attach with a run")
            elif any(push.HasField("run_assigned") for push in message.pushes):
                self._on_run_pushed(program, link)

    def _on_run_pushed(self, program: Program, link: Connection) -> None:
        world = self._world
        what = world.between(1, 100)
        if what <= 15:
            self._freeze(program, "client frozen before it reads a run")
        elif what <= 30:
            # The I/O thread reads the run while the user's thread is busy, and then both freeze.
            program.user.stall(2 * MILLISECOND)
            world.after(MILLISECOND, partial(self._freeze, program, "client frozen before a handler starts"))
        elif what <= 45 and not link.local:
            link.fail()  # The push is lost, so the next attach lists the run.
            link.make_half_open()

    def _freeze(self, program: Program, moment: str, lasts_us: int = 0) -> None:
        lasts_us = lasts_us or self._world.between(SECOND, 7 * SECOND)
        self._world.reach(moment)
        self._world.note(self.name, f"{moment} ({lasts_us // MILLISECOND} ms)")
        program.freeze(lasts_us)

    def _freeze_past_the_lease(self, program: Program, link: Connection, held: tenure.Lease) -> None:
        """Freeze until the lease has just expired locally. The answer to the keepalive arrives right afterwards."""
        world = self._world
        left_us = self.until_us(held) - world.now_us
        if 0 < left_us < 6 * SECOND:
            lasts_us = left_us + world.between(MILLISECOND, 50 * MILLISECOND)
            self._freeze(program, "client frozen after a keepalive", lasts_us)
            link.stall((False,), lasts_us + world.between(0, 30 * MILLISECOND))

    # ---- leases

    async def _use_a_lease(self, client: tenure.Client) -> None:
        try:
            with suppress(tenure.Unavailable, tenure.Indefinite):
                async with client.lease(self._world.rng.choice(LEASES[self._tenant]), wait=1) as self._held:
                    await self._sleep(MILLISECOND, SECOND)
        except tenure.LeaseLost:
            self._world.reach("lease lost by a client")
            self._spared = True
            await self._check_leases_released(client)
        except tenure.TenureError:
            pass
        finally:
            self._held = None
            self._spared = False

    # ---- jobs

    async def _write_parts(self, run: tenure.Run) -> None:
        if why := self._why_lost(run):
            self._world.checkers.violation("lost-run-started", self.name, f"{run.run_id} of {run.job}, {why}")
        if self.program is not None:
            self._observe(self.program, run)
        await super()._write_parts(run)

    def _write(self, run: tenure.Run, part: int) -> None:
        effects = self._job_checker.effects
        if not effects.open(run.run_id):
            raise tenure.Permanent("fenced")
        effects.store(run.run_id, part)

    def _observe(self, program: Program, run: tenure.Run) -> None:
        """Read ``run.valid`` from outside the process, also while it is frozen, until the value is false for good."""
        if program is not self.program:
            return
        if why := self._why_lost(run):
            with running(program.user.loop):
                if state_of(run).valid:  # `run.valid` would count as the handler's own look.
                    self._world.checkers.violation("valid-too-long", self.name, f"{run.run_id} of {run.job}, {why}")
            self._world.reach("lost run observed at a client")
        elif not self._job_checker.runs[run.run_id].ended or self._job_checker.runs[run.run_id].cause == "timeout":
            self._world.after(_OBSERVE_US, partial(self._observe, program, run))

    def _why_lost(self, run: tenure.Run) -> str:
        model = self._job_checker.runs[run.run_id]
        late_us = self._world.now_us - model.interrupted_us
        if model.cause == "timeout" and late_us > _DRIFT_US:
            return f"which timed out {late_us // MILLISECOND} ms ago"
        return "whose session has ended" if self._job_checker.has_session_ended(model.session) else ""
