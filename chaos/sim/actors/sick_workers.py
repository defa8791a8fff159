"""Workers whose handlers misbehave or end the process. They report stalls as the real clients do."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from chaos.sim.actors.agents import SessionOver, Step
from chaos.sim.actors.workers import Work, Worker
from chaos.sim.checkers.jobs import PARTS
from chaos.sim.profiles import MILLISECOND, SECOND
from sidecar.core.commands import FailRun, OpenSession, ReportedStall, ReportStalls, StallCause

_SICKNESSES = (*["fails at once"] * 8, "blocks", "waits forever", "ignores a cancellation", "returns at once")
_SLOTS = 2
_STEP_US = 200 * MILLISECOND


class SickWorker(Worker):
    """A worker that falls sick and recovers without a new session. All recover when the faults end."""

    _sickness = ""
    _deaths_left = 0  # This many processes in a row die in their next run.

    def _open_command(self, connection: str, labels: tuple[tuple[str, str], ...] = ()) -> OpenSession:
        return replace(super()._open_command(connection, labels), host=self._world.rng.choice(("h1", "h2")))

    def _live(self) -> Step:
        world = self._world
        yield from self._open()
        polls = world.chance(200)
        while not self.leaving:
            self._sickness = world.rng.choice(_SICKNESSES) if world.chance(500) and not world.calm else ""
            world.reach(f"worker {self._sickness or 'is healthy'}")
            if not self._deaths_left and world.chance(80):
                self._deaths_left = world.between(3, 7)
            is_blocked = self._sickness == "blocks"
            # Healthy workers are mostly busy, so that work has to wait for a backoff.
            slots = _SLOTS if self._sickness or world.calm or world.chance(300) else 1
            if is_blocked or world.chance(100):
                slots = 0
            yield from self._report_stalls(*[ReportedStall(StallCause.BLOCKED_LOOP)] * is_blocked)
            if not polls:
                yield from self._serve(self._jobs, slots)
            for _ in range(world.between(5, 10 if world.calm else 70)):
                yield self._sleep(_STEP_US)
                if polls and len(self._work) < slots:
                    yield from self._poll()
        yield from self._leave(polls=polls)

    def _drop_connection(self, life: int) -> None:
        """Keep the connection, so that the session lasts long enough to back off."""

    def _report_stalls(self, *stalls: ReportedStall) -> Step:
        if self._level() >= 6:
            yield from self._call(ReportStalls(tenant=self._tenant, session=self._session, stalls=stalls))

    def _execute(self, work: Work) -> Step:
        sickness = self._sickness
        if self._deaths_left and not self._world.calm:
            yield self._sleep(_STEP_US)
            self._deaths_left -= 1
            self._crash()
            raise SessionOver
        if sickness == "fails at once":
            yield from self._fail(work)
        elif sickness == "waits forever":
            work.ignores_interrupt = False
            yield self._pause(work, 60 * SECOND)
            yield from self._give_up(work)
        elif sickness == "ignores a cancellation":
            while not work.dropped:
                yield self._sleep(_STEP_US)
            self._stop_work(work.run.run_id)
            yield from self._report_stalls(ReportedStall(StallCause.IGNORED_STOP, job=work.run.job))
        else:
            if sickness != "returns at once":
                yield self._pause(work, self._world.between(200 * MILLISECOND, SECOND))
            while self._sickness == "blocks":
                yield self._sleep(_STEP_US)
            is_open = self._may_act(work) and self._job_checker.effects.open(work.run.run_id)
            is_done = is_open and all(self._write(work, part) for part in range(PARTS))
            yield from self._finish(work) if is_done else self._give_up(work)

    def _fail(self, work: Work) -> Step:
        run = work.run
        if self._level() >= 2 and self._world.chance(50):
            yield from self._defer(work)
            return
        holder: dict[str, Any] = {"tenant": run.tenant, "session": self._session, "run": run.run_id, "token": run.token}
        yield from self._report_result(work, FailRun(**holder, error="disk full", retryable=self._world.chance(900)))
