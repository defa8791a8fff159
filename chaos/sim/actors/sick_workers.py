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
_LONG_JOB = "batch0"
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
            slots = self._start_phase()
            is_blocked = self._sickness == "blocks"
            yield from self._report_stalls(*[ReportedStall(StallCause.BLOCKED_LOOP)] * is_blocked)
            if not polls:
                yield from self._serve(self._jobs, slots)
            for _ in range(world.between(5, 10 if world.calm else 70)):
                yield self._sleep(_STEP_US)
                if polls and len(self._work) < slots:
                    yield from self._poll()
        yield from self._leave(polls=polls)

    def _start_phase(self) -> int:
        """Draw the worker's health for the next seconds, and return its slots."""
        world = self._world
        self._sickness = world.rng.choice(_SICKNESSES) if world.chance(500) and not world.calm else ""
        world.reach(f"worker {self._sickness or 'is healthy'}")
        if not self._deaths_left and world.chance(80):
            self._deaths_left = world.between(3, 7)
        # Healthy workers are mostly busy, so that work has to wait for a backoff.
        slots = _SLOTS if self._sickness or world.calm or world.chance(300) else 1
        return 0 if self._sickness == "blocks" or world.chance(100) else slots

    def _drop_connection(self, life: int) -> None:
        """Keep the connection, so that the session lasts long enough to back off."""

    def _report_stalls(self, *stalls: ReportedStall) -> Step:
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

    def _linger(self, work: Work, longest_us: int) -> Step:
        """Keep the slot for at least half of that time, or until the faults end."""
        for _ in range(self._world.between(longest_us // 2, longest_us) // _STEP_US):
            if self._world.calm or not self._may_act(work):
                return
            yield self._pause(work, _STEP_US)

    def _fail(self, work: Work) -> Step:
        run = work.run
        if self._world.chance(50):
            yield from self._defer(work)
            return
        holder: dict[str, Any] = {"tenant": run.tenant, "session": self._session, "run": run.run_id, "token": run.token}
        yield from self._report_result(work, FailRun(**holder, error="disk full", retryable=self._world.chance(900)))


class BrokenWorker(SickWorker):
    """A worker that fails almost every run, sometimes slowly. Its rare successes start a new series."""

    def _start_phase(self) -> int:
        return _SLOTS

    def _execute(self, work: Work) -> Step:
        if self._world.chance(80):
            yield from self._linger(work, 6 * SECOND)
        succeeds = self._world.calm or self._world.chance(30)
        yield from super()._execute(work) if succeeds or not self._may_act(work) else self._fail(work)


class BusyWorker(SickWorker):
    """A worker that gives little evidence, because one job fills its slot for long, and it has series of failures."""

    _failures_left = 0

    def _start_phase(self) -> int:
        return 2 * _SLOTS if self._world.calm else 1

    def _execute(self, work: Work) -> Step:
        if self._failures_left and not self._world.calm:
            self._failures_left -= 1
            yield from self._fail(work)
            return
        if work.run.job == _LONG_JOB:
            yield from self._linger(work, 16 * SECOND)
        yield from super()._execute(work)
        if self._world.chance(400):
            self._failures_left = self._world.between(1, 6)
