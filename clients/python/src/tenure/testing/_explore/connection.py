"""An in-memory connection for one attempt. The client's real `Run` works on top of it."""

from __future__ import annotations

import asyncio
import functools
import math
import re
import threading
from collections.abc import Callable, Coroutine
from contextlib import nullcontext, suppress
from types import SimpleNamespace
from typing import Any, TypeVar

from tenure._base import clock
from tenure._base.runtime import forks
from tenure._durable.calls import current_call
from tenure._durable.explanations import KEEP_PATH, advise
from tenure._durable.facts import Question, question_of
from tenure._durable.restoring.call_changes import UNKNOWN
from tenure._durable.restoring.transaction_check import COMMIT_INSIDE, ROLL_BACK_INSIDE
from tenure._session.connection.session import Kind
from tenure.testing._explore.scenario import CallId, Crash, Finding, PathHold, Scenario, shorten
from tenure.testing._fake.checks import Rejected
from tenure.testing._fake.lifecycle import Report
from tenure.testing._fake.run_caps import RunCap
from tenure.testing._fake.store import Store
from tenure.v1 import budget_pb2, dedup_pb2, job_pb2

T = TypeVar("T")

CALL_TIMEOUT_S = 10.0
# How long a thread waits for another thread's effect to finish. It then proceeds, to avoid a possible deadlock.
THREAD_ALONE_S = 1.0
RECORD_POLL_S = 0.05
LET_REJECTIONS_PASS = "Let the rejection leave the effect, or raise your own error `from` it, or raise tenure.NotDone."
SAY_ONE_WRITE = (
    "Give each write an effect of its own, with @tenure.effect(one_write=True), or name its tool in the adapter's "
    "one_write=."
)
FALLBACK_LIMIT = "A caught error was tried again. Put that call and its fallback into one @tenure.step."
STORE_ANSWERS = "Let each step return a value that can be stored, and raise errors that hold only plain data."

_STATE_TEXTS = {
    dedup_pb2.RECORD_STATE_COMPLETED: "done, without a result",
    dedup_pb2.RECORD_STATE_UNKNOWN: "in doubt",
    dedup_pb2.RECORD_STATE_RETRYABLE: "free to be tried again",
    dedup_pb2.RECORD_STATE_FAILED: "failed",
}


class InlineIOThread(threading.local):
    """A replacement for the client's I/O thread that runs work directly in the calling thread or task."""

    is_current = False
    # True while this thread is inside `run`, where nothing can be awaited.
    blocking = False

    def post(self, function: Callable[..., object], *arguments: Any) -> None:
        function(*arguments)

    post_soon = post

    async def run_async(self, work: Callable[[], Coroutine[Any, Any, T]], undo: object = None) -> T:
        return await work()

    def submit(self, work: Callable[[], Coroutine[Any, Any, T]], undo: object = None) -> tuple[asyncio.Future[T], None]:
        return asyncio.get_running_loop().create_task(work()), None

    def start(self, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run background work now. Drop it if it has to wait, because the attempt's end finishes its open effects."""
        with suppress(NotImplementedError):
            self.run(work)

    def run(self, work: Callable[[], Coroutine[Any, Any, T]], undo: object = None) -> T:
        """Run a coroutine to its end without an event loop. Raise NotImplementedError if it has to wait."""
        coroutine = work()
        was_blocking = self.blocking
        self.blocking = True
        try:
            coroutine.send(None)
        except StopIteration as stop:
            value: T = stop.value
            return value
        finally:
            self.blocking = was_blocking
            coroutine.close()
        raise NotImplementedError("explore cannot simulate this call; test it with tenure.testing.sidecar()")


class MemoryConnection:
    """The connection of one attempt. The scenario can interrupt the attempt at each operation."""

    closing = False
    # A run sends no cost reports in the background of a closed connection. It still reports its cost at its end.
    closed = True

    def __init__(self, store: Store, scenario: Scenario, run: job_pb2.Run, quiet_s: tuple[float, float]) -> None:
        self.replay_quiet_s = quiet_s
        self._run = run
        self.io_thread = InlineIOThread()
        self.owner = forks.Owner()
        self.attempts: set[object] = set()
        self.options = SimpleNamespace(timeout=CALL_TIMEOUT_S, tenant="default", info=SimpleNamespace(agent="explore"))
        self.switches = SimpleNamespace(none_in_force=lambda now: True, stops=lambda: False)
        validity = SimpleNamespace(safe_until=math.inf)
        self.session: Any = SimpleNamespace(id="explore", clock=clock.now, validity=validity, ended=None)
        # The request with which the client reported the end of the attempt.
        self.report: Report | None = None
        self.cap = RunCap()
        self._store = store
        self._scenario = scenario
        self._page_key = re.compile(rf"{re.escape(run.idempotency_key)}-journal-\d{{1,9}}")
        # Only one thread runs an effect at a time. When a list that the test watches grows, it is then clear which
        # effect added the entry.
        self._effect_lock = threading.RLock()
        self._holding_effect_lock: dict[str, int] = {}  # the thread of each running effect, by the record's key

    def too_late(self) -> bool:
        return self._scenario.crashed

    def reading_page(self, misses: asyncio.Lock) -> nullcontext[None]:
        """Let every read start at once, because a thread has no event loop here in which it could wait."""
        return nullcontext()

    def spawn(self, work: Coroutine[Any, Any, object]) -> None:
        self.io_thread.run(lambda: work)

    async def unary(self, *call: object, **options: object) -> dedup_pb2.ListRecordsResponse:
        """Answer every unary call with the occurrence's effects.

        A run makes only two such calls. One lists its effects. The other holds a limit, and ignores the response.
        """
        return dedup_pb2.ListRecordsResponse(records=self._store.effects(self._run.idempotency_key))

    unary_in_turn = unary

    async def call(
        self,
        kind: Kind[Any, Any],
        request: Callable[[], Any],
        *,
        timeout: float,
        session: object = None,
        accept: Callable[[Any, Any], Any] | None = None,
        undo: Callable[[Any], None] | None = None,
    ) -> Any:
        """Apply one operation; see `Connection.call`."""
        message = request()
        is_journal_page = kind.field in ("get_step", "save_step") and self._page_key.fullmatch(message.key)
        if is_journal_page:
            return self._apply_to_journal(message)
        # The caller may be a thread that the handler started, which the tripwire does not watch yet.
        self._scenario.tripwire.install()
        if self.io_thread.blocking:
            response = self._apply_alone(kind.field, message)
            return response if accept is None else accept(self.session, response)

        response = self._apply(kind.field, message)
        value = response if accept is None else accept(self.session, response)
        is_busy = kind.field == "begin_record" and response.outcome == dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS
        # Concurrent replays must overlap, as they do in a real cluster, so that the client can put them in order.
        is_replay = self._run.has_path and kind.field in ("get_step", "get_record", "begin_record")
        needs_delay = is_busy or is_replay or self._scenario.stopped_by or kind.field == "checkpoint_run"
        if not needs_delay:  # Steps and effects already let other tasks run while they save their results.
            return value
        try:
            # Simulate the response's travel time, during which other tasks run and a cancellation can arrive.
            await asyncio.sleep(RECORD_POLL_S if is_busy else 0)
        except asyncio.CancelledError:
            if undo is not None and not self._scenario.crashed:
                undo(value)
            raise
        return value

    def _apply_to_journal(self, request: job_pb2.GetStepRequest | job_pb2.SaveStepRequest) -> Any:
        """Read or write a page of the journal without waiting for `_effect_lock`.

        Waiting could deadlock, because the caller holds a lock that the owner of `_effect_lock` may need.
        """
        if self._scenario.crashed:
            raise Crash
        if isinstance(request, job_pb2.GetStepRequest):
            return self._store.get_step(self._run, request.key)
        self._store.save_step(self._run, request)
        return job_pb2.SaveStepResponse()

    def _apply_alone(self, operation: str, request: Any) -> Any:
        """Apply a thread's operation under `_effect_lock`, which stays held from an effect's start to its end."""
        must_release = self._effect_lock.acquire(timeout=THREAD_ALONE_S)  # After a timeout, continue without the lock.
        thread = threading.get_ident()
        ends_own_effect = (
            operation in ("complete_record", "fail_record") and self._holding_effect_lock.get(request.key) == thread
        )
        if ends_own_effect:
            # The lock is reentrant. Release the count that the effect has kept since its start.
            del self._holding_effect_lock[request.key]
            self._effect_lock.release()
        try:
            response = self._apply(operation, request)
            starts_effect = operation == "begin_record" and response.outcome == dedup_pb2.BEGIN_OUTCOME_NEW
            if must_release and starts_effect:
                self._holding_effect_lock[request.key] = thread
                must_release = False  # The end of the effect releases the lock.
            return response
        finally:
            if must_release:
                self._effect_lock.release()

    def _apply(self, operation: str, request: Any) -> Any:
        """Keep the run's final report, or pass any other operation to the method with its name."""
        if operation in ("complete_run", "fail_run", "acknowledge_interrupt"):
            self._scenario.reach("end", "after the handler has ended, before the cluster knows it")
            self.report = request
            return None
        try:
            return getattr(self, f"_{operation}")(request)
        except Rejected as rejected:
            raise rejected.for_caller() from None

    def _extend_share(self, request: budget_pb2.ExtendShareRequest) -> budget_pb2.ExtendShareResponse:
        self._scenario.poll()
        refused_by, explanation = self.cap.extend(self._run.share, request)
        return budget_pb2.ExtendShareResponse(share=self._run.share, refused_by=refused_by, explanation=explanation)

    def _checkpoint_run(self, request: job_pb2.CheckpointRunRequest) -> job_pb2.CheckpointRunResponse:
        label = f"checkpoint {shorten(request.state.decode(errors='replace'))}"
        self._scenario.reach("before checkpoint", f"before {label} is saved")
        self._store.save_checkpoint(self._run, request.state)
        self._scenario.add_sentence(f"The {label} is saved.")
        self._scenario.reach("after checkpoint", f"after {label}", ("crash", "deferral", "shutdown", "kill"))
        return job_pb2.CheckpointRunResponse()

    def _get_step(self, request: job_pb2.GetStepRequest) -> job_pb2.GetStepResponse:
        """Look up a step. Without a result, its function runs next, so the scenario can interrupt before that."""
        step = self._store.get_step(self._run, request.key)
        if step.HasField("result"):
            self._scenario.poll()
            return step
        if (call := current_call.get()) is not None:
            self._scenario.note_try(CallId(call.name, request.key))
        self._scenario.reach("before step", "before the next step", ("crash", "deferral", "shutdown", "kill"))
        return step

    def _save_step(self, request: job_pb2.SaveStepRequest) -> job_pb2.SaveStepResponse:
        label = _label(request.name, request.detail)
        self._scenario.reach("inside step", f"inside step {label}, before its result is saved")
        self._store.save_step(self._run, request)
        self._scenario.note_result(request.key, request.result)
        self._scenario.finished.add(CallId(request.name, request.key))
        if request.not_stored:
            self._scenario.add_sentence(f"Step {label} finishes, but its result cannot be saved.", essential=True)
        else:
            self._scenario.add_sentence(f"Step {label} is saved.")
        self._scenario.reach("after step", f"after step {label}", ("crash", "hand_over"))
        return job_pb2.SaveStepResponse()

    def _get_record(self, request: dedup_pb2.GetRecordRequest) -> dedup_pb2.GetRecordResponse:
        """Read a record. As for steps, no page comes with it, so that the scenario sees every replayed call."""
        self._scenario.poll()
        return dedup_pb2.GetRecordResponse(record=self._store.find(request.key))

    def _begin_record(self, request: dedup_pb2.BeginRecordRequest) -> dedup_pb2.BeginRecordResponse:
        """Begin an effect. Only a call whose function may really run adds interruption points."""
        begin = functools.partial(self._store.begin, request, self._run.tenant, self.session.id, self._run)
        record = self._store.find(request.key)
        is_known = record is not None and record.state != dedup_pb2.RECORD_STATE_RETRYABLE
        scope = self._store.scope
        is_claimed = request.placement.job_scope and (
            scope.find_answer(self._run, request.key) or scope.find_claim(self._run, request.key)
        )
        if is_known or is_claimed or request.peek:
            self._scenario.poll()
            return begin()
        label = f"effect {_label(request.name, request.detail)}"
        if request.placement.whole_path:  # This record only holds the occurrence.
            return begin()
        self._scenario.note_try(CallId(request.name, request.key, request.placement.arguments))
        self._scenario.reach("before effect", f"before {label}", ("crash", "deferral", "shutdown"))
        response = begin()
        self._scenario.begin_effect(request.key, request.name, label, blocking=self.io_thread.blocking)
        if request.placement.stands_for:  # The effect is held, because it may repeat an earlier one.
            self._report_path_hold(request, label)
        self._scenario.reach("inside effect", f"at the start of {label}", ("crash", "hand_over"))
        return response

    def _report_path_hold(self, request: dedup_pb2.BeginRecordRequest, label: str) -> None:
        earlier = self._scenario.latest_calls[request.placement.stands_for]
        summary = f"{label} is held, because the attempt has not reached the earlier {earlier.label}."
        hint = f"{advise(self._store.records[earlier.key])}."
        self._scenario.report(Finding("held", request.name, summary, earlier.events, hint))
        self._scenario.path_hold = PathHold(request.name, in_thread=self.io_thread.blocking)

    def _report_whole_path_hold(self, hold: dedup_pb2.Record) -> None:
        """Report a hold of the whole occurrence as a problem, with the hint that fits its cause."""
        earlier = self._store.find(hold.placement.stands_for)  # the effect that has caused the hold
        # A healthy handler also gets these two, so an operator accepts them, and the effects show if that loses work.
        # One asks about a settled tool's changes, and one about a fallback that a retried call has made needless.
        has_retried = any(each[1:] for each in self._scenario.tries.values())
        is_undone = earlier is not None and earlier.state == dedup_pb2.RECORD_STATE_RETRYABLE
        if UNKNOWN in hold.error or (has_retried and is_undone):
            return
        if question_of(hold) is not Question.PATH or KEEP_PATH in hold.error:
            hint = "Make the change that the hold names above."
        elif earlier is None or earlier.placement.after_loss:  # `after_loss`: a step before it has lost its result
            hint = STORE_ANSWERS
        elif earlier.state == dedup_pb2.RECORD_STATE_COMPLETED:
            hint = FALLBACK_LIMIT
        else:
            hint = STORE_ANSWERS
        self._scenario.report(Finding("held", hold.name, f"The occurrence is held: {hold.error}.", hint=hint))
        self._scenario.add_sentence("Tenure holds the occurrence for review.", essential=True)
        self._scenario.path_hold = PathHold(hold.name, in_thread=False)

    def _complete_record(self, request: dedup_pb2.CompleteRecordRequest) -> dedup_pb2.CompleteRecordResponse:
        self._scenario.poll()
        record = self._store.records[request.key]
        effect = self._scenario.latest_calls[request.key]
        effect.result = request.result
        self._scenario.note_result(request.key, request.result)
        self._scenario.finished.add(CallId(record.name, record.key, record.placement.arguments))
        # Add an interruption point before the call is recorded, but only if the call had no real-world effects.
        # Otherwise an equivalent point already follows its last effect.
        if not effect.events:
            self._scenario.reach("end of effect", f"at the end of {effect.label}, before it is recorded")
        self._store.finish(record, dedup_pb2.RECORD_STATE_COMPLETED, request.result)
        effect.running = False
        self._scenario.add_sentence(f"Tenure records {effect.label} as done.")
        self._scenario.reach("after effect", f"after {effect.label}")
        return dedup_pb2.CompleteRecordResponse()

    def _fail_record(self, request: dedup_pb2.FailRecordRequest) -> dedup_pb2.FailRecordResponse:
        """Record an effect's failure. Report a problem if the handler has turned a clear rejection into a doubt."""
        self._scenario.poll()
        record = self._store.records[request.key]
        self._store.fail(record, request)
        if record.placement.whole_path:  # This record is no effect, and only holds the occurrence.
            self._report_whole_path_hold(record)
            return dedup_pb2.FailRecordResponse()
        effect = self._scenario.latest_calls[request.key]
        effect.running = False
        was_clearly_rejected = effect.rejected and not effect.events and not self._scenario.stopped_by
        is_in_doubt = record.state == dedup_pb2.RECORD_STATE_UNKNOWN
        avoidable = (COMMIT_INSIDE, ROLL_BACK_INSIDE) if was_clearly_rejected else (COMMIT_INSIDE,)
        if is_in_doubt and any(each in request.error for each in avoidable):
            summary = f"{effect.label} is in doubt, because its writes to the database are not committed."
            self._scenario.report(Finding("held", effect.name, summary, hint=f"{COMMIT_INSIDE}. {ROLL_BACK_INSIDE}."))
        elif was_clearly_rejected and is_in_doubt:
            summary = f"{effect.label} is in doubt, although the service has clearly rejected it."
            hint = f"{SAY_ONE_WRITE} {LET_REJECTIONS_PASS}"
            self._scenario.report(Finding("held", effect.name, summary, hint=hint))
        # A mock without a return_value returns another mock, which cannot be stored. Ignore that error, so that it does
        # not fail the next attempt.
        if request.took_effect and "unittest.mock." in request.error:
            record.error = ""
        self._scenario.add_sentence(f"Tenure records {effect.label} as {_STATE_TEXTS[record.state]}.", essential=True)
        self._scenario.reach("after effect", f"after {effect.label}")
        return dedup_pb2.FailRecordResponse()


def _label(name: str, detail: str) -> str:
    """Name a call in a story, as in ``"send" (1, 2)``. ``detail`` has its arguments, usually as JSON."""
    is_in_brackets = detail.startswith(("[", "{")) and detail.endswith(("]", "}"))
    arguments = detail[1:-1] if is_in_brackets else detail
    return f'"{name}" ({shorten(arguments)})' if arguments else f'"{name}"'
