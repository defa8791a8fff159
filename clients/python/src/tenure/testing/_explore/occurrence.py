"""Runs the attempts of one occurrence as the cluster would.

A simulated operator resolves each effect that is in doubt according to what really happened.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import inspect
import itertools
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, cast

from tenure import errors
from tenure._connection import causes
from tenure._effects.definitions import Caller
from tenure._effects.state import RunState
from tenure._runtime.spawned import SpawnTracker
from tenure._worker.handlers import is_async
from tenure._worker.reports import Reports
from tenure.run import Run, SyncRun, current, enter, make_asynchronous, state_of
from tenure.testing._explore import wall_clock
from tenure.testing._explore.connection import MemoryConnection
from tenure.testing._explore.loop import SimulationLoop
from tenure.testing._explore.scenario import Crash, EffectCall, Fault, Finding, Scenario, shorten
from tenure.testing._fake.history import History
from tenure.testing._fake.lifecycle import RETRYING, SUCCEEDED, TIMEOUT, Attempt, Report
from tenure.testing._fake.store import Store
from tenure.v1 import dedup_pb2, job_pb2, session_pb2

# The maximum number of runs per occurrence. Deferrals and crashes do not count as attempts, so without this limit a
# handler that always defers would run forever.
RUNS_MAX = 100
GRACE_MS = 10_000


@dataclass(frozen=True)
class Job:
    """The handler and its settings. ``template`` has the fields that all attempts share."""

    handler: Callable[[Any], Any]
    template: job_pb2.Run
    spec: job_pb2.JobSpec
    # True if the operator settles effects without their results, as the command that Tenure prints does.
    omits_results: bool
    # The calls of effects from uninterrupted runs, for comparison.
    reference: list[EffectCall] = field(default_factory=list)


class _Callers(dict[str, Caller]):
    """The first caller of each record in an attempt. Reports different calls that no argument or key tells apart."""

    def __init__(self, store: Store, scenario: Scenario) -> None:
        self._records, self._scenario = store.records, scenario

    def setdefault(self, key: str, caller: Caller) -> Caller:
        first, record = super().setdefault(key, caller), self._records.get(key)
        if record is not None and record.detail in ("", "{}", "[]") and first.difference(caller):
            summary = f'Different calls of effect "{record.name}" share one record, so only the first one is made.'
            self._scenario.report(Finding("never", record.name, summary, hint="Pass what differs as an argument."))
        return first


class Occurrence:
    """Runs one scenario."""

    def __init__(self, job: Job, scenario: Scenario, loop: SimulationLoop, quiet_s: tuple[float, float]) -> None:
        self._job, self._scenario, self._loop = job, scenario, loop
        self._store, self._quiet_s = Store(now_ms=itertools.count(1).__next__), quiet_s
        self._history = History(self._store, job.spec, job.template)
        self._task: asyncio.Future[Any] | None = None

    def play(self) -> None:
        """Run attempts until the occurrence ends, and set the scenario's ``ending``."""
        scenario, store, history = self._scenario, self._store, self._history
        self._loop.observe, self._loop.in_thread = scenario.observe, self._watch_thread
        for number in range(1, RUNS_MAX + 1):
            scenario.add_sentence(f"Attempt {number} starts.", essential=True)
            with scenario.tripwire.watch_thread():
                report = contextvars.copy_context().run(self._attempt, number)
            for record in store.records.values():
                store.lose_owner(record)
            last = history.end_attempt(report)
            last.exempt = scenario.rejected
            scenario.end_attempt()
            self._narrate_report(last)
            if scenario.path_hold is not None:
                scenario.ending = "held"
                return
            for record in store.effects_in_doubt(history.run.idempotency_key):
                self._resolve_doubt(record)
            history.continue_if_resolved()
            if history.outcome.state != RETRYING:
                break
        if last.cause == causes.KILLED:
            scenario.ending = "killed"
        elif history.outcome.state == SUCCEEDED:
            scenario.ending = "succeeded"
        else:
            scenario.ending = "failed"
            scenario.add_sentence("The occurrence fails. No further attempt follows.", essential=True)

    def _narrate_report(self, attempt: Attempt) -> None:
        report = attempt.report
        if isinstance(report, job_pb2.CompleteRunRequest):
            ending = "." if attempt.in_doubt else ", and the occurrence succeeds."
            self._scenario.add_sentence(f"The handler returns{ending}", essential=True)
        elif attempt.waits:
            self._scenario.add_sentence(f"The run {shorten(attempt.failure.error)}, and gets it.", essential=True)
        elif isinstance(report, job_pb2.FailRunRequest) and not (report.not_now or report.worker_stopped):
            self._scenario.add_sentence(f"The attempt fails: {shorten(report.error)}", essential=True)

    def _resolve_doubt(self, record: dedup_pb2.Record) -> None:
        effect = self._scenario.latest_calls[record.key]
        similar = [each for each in self._job.reference if each.key == effect.key]
        similar = similar or [each for each in self._job.reference if each.name == effect.name]
        expected = min((len(each.events) for each in similar), default=0)
        if effect.result is None and not effect.events:
            self._store.finish(record, dedup_pb2.RECORD_STATE_RETRYABLE)
            finding = "did not happen, and lets it be retried"
        else:
            # If the call never returned, the operator's result is that of a similar call from an uninterrupted run.
            results = (each.result for each in (effect, *similar) if each.result is not None)
            self._store.finish(record, dedup_pb2.RECORD_STATE_COMPLETED, next(results, b""))
            finding = "happened, and marks it as done"
            if self._job.omits_results:
                record.result, finding = b"", f"{finding}, without a result"
            if effect.result is None and len(effect.events) < expected:
                summary = f"{effect.label} stopped after {len(effect.events)} of its {expected} real-world effects."
                self._scenario.report(Finding("partially", effect.name, summary, effect.events))
                finding = 'happened in part. Neither "completed" nor "retry" is right'
        self._scenario.add_sentence(f"An operator finds that {effect.label} {finding}.", essential=True)

    # ---- one attempt -------------------------------------------------------------------------------------------

    def _attempt(self, number: int) -> Report | None:
        """Run one attempt. Return the report that the client sends to the cluster, or None after a crash."""
        scenario, store, message = self._scenario, self._store, self._history.start_attempt(number)
        connection = MemoryConnection(store, scenario, message, self._quiet_s)
        view = Run(cast("Any", connection), connection.session, copy.deepcopy(message))
        run = state_of(view)
        run.stop = lambda: self._in_loop(self._cancel_handler)
        scenario.stop, self._task = lambda fault: self._stop(run, fault), None
        run.callers = _Callers(store, scenario)
        wall_clock.ahead_s.set((number - 1) * wall_clock.BETWEEN_ATTEMPTS_S)
        SpawnTracker().enter()
        enter(view if is_async(self._job.handler) else SyncRun.of(view))
        try:
            outcome: Any = self._run_handler(run)
            if run.interrupt_cause == TIMEOUT and not message.interrupted:
                message.interrupt_cause = TIMEOUT
            # The handler has ended, so the report must not wait for effects that the handler left unfinished.
            connection.attempts.clear()
            with suppress(Crash):
                connection.io_thread.run(lambda: Reports(cast("Any", connection)).report_outcome(run, outcome))
        finally:
            run.end()
        return connection.report

    def _run_handler(self, run: RunState) -> Future[Any]:
        """Return the handler's result or error. Raise a failed assertion, which ends the exploration."""
        outcome: Future[Any] = Future()
        try:
            outcome.set_result(self._call_handler(run))
        except asyncio.CancelledError:
            outcome.cancel()
        except SystemExit as end:
            if end.code:
                outcome.set_exception(end)
            else:
                outcome.set_result(None)
        except (Exception, Crash, BaseExceptionGroup, errors.AwaitingApproval) as error:
            outcome.set_exception(error)
            if not self._scenario.crashed:
                self._scenario.error = error
                if any(isinstance(each, AssertionError) for each in errors.flatten_group(error)):
                    raise
        return outcome

    def _call_handler(self, run: RunState) -> Any:
        seen: Any = current.get()
        value = self._job.handler(seen)
        if not inspect.isawaitable(value):
            return value
        make_asynchronous(seen)
        return self._run_in_loop(run, value)

    def _run_in_loop(self, run: RunState, work: Awaitable[Any]) -> Any:
        self._task = asyncio.ensure_future(work, loop=self._loop)
        deadline = self._loop.call_later(run.remaining(), run.cancel, TIMEOUT)
        try:
            return self._loop.run_until_complete(self._task)
        finally:
            deadline.cancel()
            self._finish_tasks()

    def _finish_tasks(self) -> None:
        """Wait for leftover tasks for a grace period, as a worker does, and then cancel them."""
        if leftover := asyncio.all_tasks(self._loop):
            self._loop.run_until_complete(asyncio.wait(leftover, timeout=GRACE_MS / 1000))
        if leftover := set(self._loop.cancel_tasks()):
            self._loop.run_until_complete(asyncio.wait(leftover, timeout=GRACE_MS / 1000))

    def _watch_thread(self, work: Callable[[], Any]) -> Any:
        with self._scenario.tripwire.watch_thread():
            return work()

    def _stop(self, run: RunState, fault: Fault) -> None:
        if fault == "kill":
            self._history.run.interrupted, self._history.run.interrupt_cause = True, causes.KILLED
            run.handle_interrupt(session_pb2.RunInterrupted(cause=causes.KILLED, grace_ms=GRACE_MS))
        elif fault == "shutdown":
            run.cancel(causes.STOPPED)
        else:
            run.cancel(causes.LOST)
            self._in_loop(self._loop.cancel_tasks)

    def _cancel_handler(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _in_loop(self, function: Callable[[], object]) -> None:
        if asyncio._get_running_loop() is self._loop:
            function()
        elif self._loop.is_running():
            self._loop.call_soon_threadsafe(function)
