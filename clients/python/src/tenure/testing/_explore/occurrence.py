"""Runs the attempts of one occurrence as the cluster would.

A simulated operator resolves each effect that is in doubt according to what really happened. The job's next
occurrence can run while the first one waits for that person.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import functools
import inspect
import itertools
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, Literal, cast

from tenure._api import wiring
from tenure._api.run import Run, SyncRun, current, state_of
from tenure._base import errors
from tenure._base.marks import HandedOver
from tenure._base.runtime.django_connections import ConnectionScope, share_transactions
from tenure._base.runtime.host_process import exits
from tenure._base.runtime.host_process.waits import find_unread_error
from tenure._base.runtime.spawned import SpawnTracker
from tenure._durable.attachment import attach
from tenure._durable.call_inputs import CallInputs
from tenure._durable.calls import Call, current_call
from tenure._durable.inputs import Sources
from tenure._jobs.active_run import ActiveRun
from tenure._jobs.handler_errors import Retry
from tenure._jobs.leftovers import CUT_OFF, may_be_replayed
from tenure._jobs.reports import TRIAL_REPLAY, Reports
from tenure._jobs.views import enter, make_asynchronous
from tenure._jobs.waits import Wait
from tenure._session.connection import causes
from tenure._session.serving.handler_calls import is_async
from tenure.testing._explore import wall_clock
from tenure.testing._explore.connection import MemoryConnection
from tenure.testing._explore.loop import SimulationLoop
from tenure.testing._explore.scenario import Crash, EffectCall, Fault, Finding, Scenario, shorten
from tenure.testing._explore.varying import (
    DIFFERS,
    IS_LOST,
    SeenCall,
    Varying,
    list_fields,
    narrow,
    quote,
    read_identity,
)
from tenure.testing._fake.history import History
from tenure.testing._fake.lifecycle import RETRYING, SUCCEEDED, TIMEOUT, Attempt, Report, decide_outcome
from tenure.testing._fake.options import check_starting_deadline
from tenure.testing._fake.store import Store
from tenure.v1 import dedup_pb2, job_pb2, session_pb2

# The maximum number of runs per occurrence. Deferrals and crashes do not count as attempts, so without this limit a
# handler that always defers would run forever.
RUNS_MAX = 100
GRACE_MS = 10_000

NextOccurrence = Literal["never", "afterwards", "during_wait"]


@dataclass(frozen=True)
class Job:
    """The handler and its settings. A template has the fields that all attempts of an occurrence share."""

    handler: Callable[[Any], Any]
    template: job_pb2.Run
    next_template: job_pb2.Run
    spec: job_pb2.JobSpec
    # True if the operator settles effects without their results, as the command that Tenure prints does.
    omits_results: bool
    varying: Varying
    # The calls of effects from uninterrupted runs, for comparison.
    reference: list[EffectCall] = field(default_factory=list)


@dataclass(frozen=True)
class Trial:
    """The settings of a scenario that looks for lost state (lost_state.py)."""

    start_process: Callable[[Scenario], None]
    is_approved: bool  # True if every call is approved in advance, so that no approval causes a replay


class _Verdicts(dict[str, job_pb2.ActionDecision]):
    """The decisions about actions. A call that has none is approved if ``approves`` says so."""

    approves: Callable[[], bool]

    def get(self, key: str, _: object = None) -> job_pb2.ActionDecision | None:  # type: ignore[override]
        return super().get(key) or (job_pb2.ActionDecision(key=key, approved=True) if self.approves() else None)


class Occurrence:
    """Runs one scenario."""

    def __init__(self, job: Job, scenario: Scenario, loop: SimulationLoop, quiet_s: tuple[float, float]) -> None:
        self._job = job
        self._scenario = scenario
        self._loop = loop
        self._store = Store(now_ms=itertools.count(1).__next__)
        self._quiet_s = quiet_s
        self._history = History(self._store, job.spec, job.template)
        # If two occurrences run, each sees one day, so that the clock does not tell an overlap from a sequence.
        self._fixed_day: int | None = None
        self._next_token = itertools.count(1).__next__
        self._task: asyncio.Future[Any] | None = None
        self._reached: set[str] = set()  # the keys of the present attempt's calls
        self._asked: dict[str, str] = {}  # the inputs with which each call has first asked for an approval
        self.trial: Trial | None = None

    def play(self, next_occurrence: NextOccurrence = "never") -> None:
        """Run attempts until the occurrence ends, and set the scenario's ``ending``."""
        self._loop.observe = self._scenario.observe
        self._loop.in_thread = self._watch_thread
        # Normally each attempt runs on a later day. The checks of two occurrences and of lost state compare texts,
        # which may contain the date, so there all attempts of this occurrence run on day 0.
        compares_texts = next_occurrence != "never" or self.trial is not None
        self._fixed_day = 0 if compares_texts else None
        ending = self._run_attempts(runs_next=next_occurrence == "during_wait")
        if next_occurrence == "afterwards" and ending == "succeeded":
            ending = self._run_next_occurrence("The job's next occurrence is due.")
        self._scenario.ending = ending

    def _run_next_occurrence(self, sentence: str) -> str:
        self._scenario.add_sentence(sentence, essential=True)
        following = copy.copy(self)  # It shares the store and the fencing tokens.
        following._history = History(self._store, self._job.spec, self._job.next_template)
        following._fixed_day = 1
        return following._run_attempts(runs_next=False)

    def _run_attempts(self, *, runs_next: bool) -> str:
        """Run attempts, settle their doubts, and return the ending.

        With ``runs_next``, the job's next occurrence runs while this one first waits for a person.
        """
        scenario = self._scenario
        history = self._history
        for _ in range(RUNS_MAX):
            last = self._run_attempt()
            if scenario.path_hold is not None:
                return "held"
            doubts = self._store.effects_in_doubt(history.run.idempotency_key)
            needs_person = bool(doubts) or last.waits
            is_first_wait_after_faults = needs_person and not scenario.pending and scenario.first_wait is None
            if is_first_wait_after_faults:
                event_counts = [len(events) for events in scenario.events.values()]
                scenario.first_wait = (len(scenario.effects), *event_counts)
                if runs_next:
                    self._run_next_occurrence("The occurrence waits for a person, and the job's next one is due.")
                    scenario.add_sentence("The first occurrence gets its answer.", essential=True)
            for record in doubts:
                self._resolve_doubt(record)
            history.continue_if_resolved()
            if history.outcome.state != RETRYING:
                break
        return self._end()

    def _run_attempt(self) -> Attempt:
        """Run the next attempt, and do the cluster's bookkeeping before and after it."""
        scenario = self._scenario
        history = self._history
        check_starting_deadline(history.spec, history.attempts)
        if self.trial is not None and self._starts_in_new_process():
            self.trial.start_process(scenario)
        history.cap.start_attempt(history.spec)
        scenario.add_sentence(f"Attempt {len(history.attempts) + 1} starts.", essential=True)
        with scenario.tripwire.watch_thread():
            report = contextvars.copy_context().run(self._attempt, self._next_token())

        # Effects that are still running lose their owner with the attempt.
        for record in self._store.records.values():
            self._store.lose_owner(record)
        last = history.end_attempt(report)
        last.exempt = scenario.rejected  # A simulated rejection must not use up an attempt.
        if not last.waits and not isinstance(report, job_pb2.CompleteRunRequest):
            scenario.failures += 1
        scenario.end_attempt()
        self._narrate_report(last)
        return last

    def _starts_in_new_process(self) -> bool:
        """Return whether the next attempt is the first, or follows a crash, a hand-over or a request for approval."""
        if not self._history.attempts:
            return True
        last = self._history.attempts[-1]
        return last.report is None or last.failure.handed_over or last.waits

    def _end(self) -> str:
        """Return "succeeded", "failed", or "stopped" if a kill or the job's own options have ended the occurrence."""
        history = self._history
        last = history.attempts[-1]
        outcome = history.outcome
        if last.cause == causes.KILLED:
            return "stopped"
        if outcome.state == SUCCEEDED:
            return "succeeded"
        # If a job with default options would be retried here, this job's own options have ended the occurrence.
        defaults = job_pb2.JobSpec(retry=job_pb2.RetryPolicy(attempts_max=history.spec.retry.attempts_max))
        could_continue = decide_outcome(defaults, history.attempts).state == RETRYING
        is_stopped_by_options = could_continue or last.over_cap or last.cap_error
        if outcome.state != RETRYING and is_stopped_by_options:
            sentence = f"The job's options allow no further attempt ({outcome.reason})."
            self._scenario.add_sentence(sentence, essential=True)
            return "stopped"
        self._scenario.add_sentence("The occurrence fails. No further attempt follows.", essential=True)
        return "failed"

    def _narrate_report(self, attempt: Attempt) -> None:
        report = attempt.report
        if isinstance(report, job_pb2.CompleteRunRequest):
            sentence = (
                "The handler returns." if attempt.in_doubt else "The handler returns, and the occurrence succeeds."
            )
            self._scenario.add_sentence(sentence, essential=True)
        elif attempt.only_replayed and TRIAL_REPLAY in attempt.failure.error:
            self._scenario.add_sentence(f"The run {shorten(attempt.failure.error)}", essential=True)
        elif attempt.only_replayed:
            self._scenario.add_sentence("It only replays caught errors, so those are tried again.", essential=True)
        elif attempt.failure.handed_over:
            self._scenario.add_sentence(f"The run is handed over {shorten(attempt.failure.error)}.", essential=True)
        elif attempt.waits:
            self._scenario.add_sentence(f"The run {shorten(attempt.failure.error)}, and gets it.", essential=True)
        elif isinstance(report, job_pb2.FailRunRequest) and not (report.not_now or report.worker_stopped):
            self._scenario.add_sentence(f"The attempt fails: {shorten(report.error)}", essential=True)

    def _resolve_doubt(self, record: dedup_pb2.Record) -> None:
        """Settle an effect as an operator would who knows what has happened. Report one that happened only in part."""
        if record.placement.whole_path:
            self._scenario.add_sentence(f"An operator accepts that {shorten(record.error)}", essential=True)
            self._store.resolve(record, dedup_pb2.ResolveRecordRequest(resolution=dedup_pb2.RESOLUTION_COMPLETED))
            return
        tries = [each for each in self._scenario.effects if each.key == record.key]
        tries_that_acted = [each for each in tries if each.events]
        effect = tries_that_acted[-1] if tries_that_acted else tries[-1]
        record.resolved = True

        may_have_acted = effect.result is not None or effect.events
        if may_have_acted:
            sentence = self._settle_as_done(record, effect)
        else:
            self._store.finish(record, dedup_pb2.RECORD_STATE_RETRYABLE)
            sentence = f"An operator finds that {effect.label} did not happen, and lets it be retried."
        self._scenario.add_sentence(sentence, essential=True)

    def _settle_as_done(self, record: dedup_pb2.Record, effect: EffectCall) -> str:
        """Complete the record, report the effect if it is partial, and return the sentence for the story."""
        similar = self._list_similar_calls(effect)
        expected = min((len(each.events) for each in similar), default=0)
        # If the call never returned, the operator's result is that of a similar call.
        results = (each.result for each in (effect, *similar) if each.result is not None)
        self._store.finish(record, dedup_pb2.RECORD_STATE_COMPLETED, next(results, b""))
        omits_result = self._job.omits_results and self.trial is None
        if omits_result:
            record.result = b""

        is_partial = effect.result is None and len(effect.events) < expected
        if is_partial:
            summary = f"{effect.label} stopped after {len(effect.events)} of its {expected} real-world effects."
            self._scenario.report(Finding("partially", effect.name, summary, effect.events))
            return f'An operator finds that {effect.label} happened in part. Neither "completed" nor "retry" is right.'
        if omits_result:
            return f"An operator finds that {effect.label} happened, and marks it as done, without a result."
        return f"An operator finds that {effect.label} happened, and marks it as done."

    def _list_similar_calls(self, effect: EffectCall) -> list[EffectCall]:
        """Return the calls from uninterrupted runs with the same key, or else those with the same name."""
        with_same_key = [each for each in self._job.reference if each.key == effect.key]
        return with_same_key or [each for each in self._job.reference if each.name == effect.name]

    # ---- one attempt -------------------------------------------------------------------------------------------

    def _attempt(self, token: int) -> Report | None:
        """Run one attempt. Return the report that the client sends to the cluster, or None after a crash."""
        scenario = self._scenario
        message = self._history.start_attempt(token)
        connection = MemoryConnection(self._store, scenario, message, self._quiet_s)
        connection.cap = self._history.cap
        view = Run(cast("Any", connection), connection.session, copy.deepcopy(message))
        run = state_of(view)

        self._connect_to_scenario(run)
        self._enter_handler_context(view, token)

        try:
            outcome: Any = self._run_handler(run)
            # Only the client has noticed the timeout, so record it as the cluster would.
            if run.interrupt_cause == TIMEOUT and not message.interrupted:
                message.interrupt_cause = TIMEOUT
            # The handler has ended, so the report must not wait for effects that the handler left unfinished.
            connection.attempts.clear()
            with suppress(Crash):
                connection.io_thread.run(lambda: Reports(cast("Any", connection)).report_outcome(run, outcome))
        finally:
            run.end()

        is_complete = scenario.path_hold is not None or isinstance(connection.report, job_pb2.CompleteRunRequest)
        if is_complete and self.trial is None and not scenario.varying:
            self._compare_unreached(token)
        for (notice, _), text in run.calls.notices.items():
            subject = text.partition(" (")[0]  # without the call's arguments
            scenario.notices.setdefault((notice, subject), text)
        return connection.report

    def _connect_to_scenario(self, run: ActiveRun) -> None:
        """Let the scenario stop and watch the run, in place of a worker."""
        run.stop = lambda: self._in_loop(self._cancel_handler)
        self._scenario.stop = lambda fault: self._stop(run, fault)
        self._task = None
        state = attach(run)
        state.excuse = self._excuse
        # Like a loop's state, the test's fakes are no inputs. They stand for clients and storage.
        is_watching = state.changes.is_watching
        state.changes.is_watching = lambda value: self._scenario.world.is_durable(value) or is_watching(value)  # type: ignore[method-assign]
        state.calling = functools.partial(self._calling, state.calling, run.token)  # type: ignore[method-assign]
        state.read_inputs = functools.partial(self._read_inputs, state.read_inputs, run.token)  # type: ignore[method-assign]
        state.decisions = verdicts = _Verdicts(state.decisions)
        verdicts.approves = self._is_approved
        self._reached = set()

    def _calling(self, calling: Callable[..., Any], token: int, call: Call, kind: object, arguments: object) -> Any:
        self._reached.add(call.key)
        if call.key not in self._scenario.calls:
            inputs = call.inputs.copy if call.inputs else {}
            self._scenario.calls[call.key] = SeenCall(call, token, read_identity(call, arguments), copy=inputs)
        return calling(call, kind, arguments)

    def _read_inputs(
        self, read: Callable[..., CallInputs], token: int, call: Call, sources: Sources, *rest: Any, **options: Any
    ) -> CallInputs:
        """Report a rejection in full, because the handler may catch it. Treat a loop like a call without a key."""
        try:
            inputs = read(call, sources, *rest, **options)
        except errors.UnsupportedType as error:
            self._scenario.report(Finding("never", "", f"{error.message}."))
            raise
        if sources.decorator and not call.is_tool:
            key = f"{self._history.run.idempotency_key} {call.name} {inputs.digests}"
            self._reached.add(key)
            if key not in self._scenario.calls:
                call.inputs = inputs
                self._scenario.calls[key] = SeenCall(call, token, list_fields(inputs.copy), is_loop=True)
                self._scenario.note_result(key, b"")
        return inputs

    def _excuse(self, call: Call, names: list[str], consequence: str) -> bool:
        """Report the inputs that ``varies=`` would have to name, and let the scenario continue."""
        scenario = self._scenario
        # A lost change spreads to the inputs of later calls. So does a variable that a trial has reset.
        is_cause = consequence == "loss" or "loss" not in scenario.varying.values()
        if is_cause and self.trial is None:
            why = IS_LOST if consequence == "loss" else DIFFERS
            if why == DIFFERS and call.inputs and call.key in scenario.calls:
                names = narrow(names, scenario.calls[call.key].copy, call.inputs.copy)
            self._job.varying.add(call, names, why, is_held=consequence != "rerun")
            if consequence == "loss" or call.name not in scenario.varying:
                scenario.varying[call.name] = consequence
                sentence = f"{quote(call.name)} is called again, and {names[0]} {why}. Only this test ignores that."
                scenario.add_sentence(sentence, essential=True)
        return True

    def _is_approved(self) -> bool:
        """Return whether a call needs no verdict. One whose object or variables vary would ask in every attempt."""
        call = current_call.get()
        if call is not None and call.inputs is not None:
            other = call.inputs.list_other(self._asked.setdefault(call.key, call.inputs.digests))
            if names := [each for each in other if each.partition(".")[0] not in call.inputs.sources.arguments]:
                return self._excuse(call, names, "hold")
        return self.trial is not None and self.trial.is_approved

    def _compare_unreached(self, token: int) -> None:
        """Find the calls that have taken the place of earlier ones, because an argument varies."""
        scenario = self._scenario
        prefix = self._history.run.idempotency_key
        unreached = [
            each for key, each in scenario.calls.items() if key not in self._reached and key.startswith(prefix)
        ]
        new = [each for each in scenario.calls.values() if each.token == token]
        for earlier, seen in itertools.product(unreached, new):
            is_held = scenario.path_hold is not None and (seen.is_loop or scenario.path_hold.effect == seen.call.name)
            if self._job.varying.compare(earlier, seen, is_held=is_held):
                scenario.varying[seen.call.name] = "hold"

    def _enter_handler_context(self, view: Run, token: int) -> None:
        """Set the context variables that the handler sees: its wall clock, a tracker for its tasks, and its run."""
        earlier_attempts = token - 1  # Fencing tokens count the attempts from 1.
        day = earlier_attempts if self._fixed_day is None else self._fixed_day
        wall_clock.ahead_s.set(day * wall_clock.BETWEEN_ATTEMPTS_S)
        self._loop.set_time(time.monotonic())
        SpawnTracker().enter()
        enter(view if is_async(self._job.handler) else SyncRun.of(view))
        exits.guard_tasks(functools.partial(state_of(view).rejections.setdefault, ""))

    def _run_handler(self, run: ActiveRun) -> Future[Any]:
        """Return the handler's result or error. Raise a failed assertion, which ends the exploration."""
        outcome: Future[Any] = Future()
        try:
            with share_transactions(), closing(ConnectionScope()):
                outcome.set_result(self._call_handler(run))
        except asyncio.CancelledError:
            outcome.cancel()
        except SystemExit as end:
            if exits.is_success(end) and not run.seen_stops.has_any:
                outcome.set_result(None)
            else:
                outcome.set_exception(end)
        except (Exception, Crash, BaseExceptionGroup, errors.AwaitingApproval, HandedOver) as error:
            outcome.set_exception(error)
            if not self._scenario.crashed:
                self._scenario.error = error
                if any(isinstance(each, AssertionError) for each in errors.flatten_group(error)):
                    raise
        return outcome

    def _call_handler(self, run: ActiveRun) -> Any:
        """Call the handler with the current run, and drive it on the simulated loop if it is async."""
        view: Any = current.get()
        wiring.before_handler(run, self._job.handler)
        if not self._job.reference:  # Only before the very first run is it clear what a new process would lack.
            attach(run).long_lived.find()
        value = self._job.handler(view)
        if not inspect.isawaitable(value):
            run.check_return()
            return value

        async def finish() -> Any:
            result = await value
            run.check_return()
            return result

        make_asynchronous(view)
        return self._run_in_loop(run, finish())

    def _run_in_loop(self, run: ActiveRun, work: Awaitable[Any]) -> Any:
        self._task = run.stopping.handler_task = asyncio.ensure_future(work, loop=self._loop)
        run.activity.clock = self._loop.time
        deadline = self._loop.call_later(run.remaining(), run.cancel, TIMEOUT)
        try:
            return self._loop.run_until_complete(self._task)
        finally:
            deadline.cancel()
            self._finish_tasks(run)

    def _finish_tasks(self, run: ActiveRun) -> None:
        """Wait for leftover tasks and their begun calls, as a worker does, and then cancel them."""
        task = self._task
        if task is not None and task.done() and not task.cancelled() and task.exception() is None:
            working: set[asyncio.Task[Any]] = set()
            until = self._loop.time() + run.remaining()
            while run.activity.has_unfinished_work() and not run.stopping.is_unwinding:
                if run.cancelled or self._loop.time() >= until:
                    run.rejections.setdefault("", Retry(CUT_OFF))
                    break
                working |= asyncio.all_tasks(self._loop)
                self._loop.run_until_complete(asyncio.sleep(1))
            if (error := find_unread_error(working)) is not None:
                run.rejections.setdefault("", error)
        leftover = asyncio.all_tasks(self._loop)
        if leftover and not run.stopping.is_unwinding:
            wait = Wait(run)
            self._loop.run_until_complete(asyncio.wait(leftover, timeout=GRACE_MS / 1000))
            if self._task is not None and self._task.done() and may_be_replayed(run, self._task):
                run.activity.is_closing = True
                while run.activity.calls and wait.may_go_on():
                    self._loop.run_until_complete(asyncio.sleep(1))
                run.activity.close()
        cancelled = self._loop.cancel_tasks()
        if cancelled:
            self._loop.run_until_complete(asyncio.wait(cancelled, timeout=GRACE_MS / 1000))

    def _watch_thread(self, work: Callable[[], Any]) -> Any:
        with self._scenario.tripwire.watch_thread():
            return work()

    def _stop(self, run: ActiveRun, fault: Fault) -> None:
        """Stop the run as a kill, a shutdown, a deploy or a crash would."""
        if fault == "kill":
            self._history.run.interrupted = True
            self._history.run.interrupt_cause = causes.KILLED
            run.handle_interrupt(session_pb2.RunInterrupted(cause=causes.KILLED, grace_ms=GRACE_MS))
        elif fault == "shutdown":
            run.cancel(causes.STOPPED)
        elif fault == "hand_over":
            run.stopping.wants_hand_over = True
        else:
            run.cancel(causes.LOST)
            self._in_loop(self._loop.cancel_tasks)

    def _cancel_handler(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _in_loop(self, function: Callable[[], object]) -> None:
        """Call a function on the simulated loop, from any thread. Do nothing if that loop is not running."""
        if asyncio._get_running_loop() is self._loop:
            function()
        elif self._loop.is_running():
            self._loop.call_soon_threadsafe(function)
