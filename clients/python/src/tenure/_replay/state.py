"""The state of one run: until when it may act, and what its steps and effects share.

The worker, the steps, the effects and the meter use this state. `Run` and `SyncRun` are the handler's views of it.

Rules
  * A call belongs to the run whose handler is executing in its context. Tasks inherit that context, and so do the calls
    that are submitted to a thread pool. The run is never guessed.
  * A run has not succeeded if Tenure rejected or aborted one of its calls, unless that call was made again later. The
    handler may have caught the error, but its work is not done. Nor is that of an enclosing call, whose replay would
    skip the rejected call forever.
"""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from typing import Any, TypeVar

from tenure import errors
from tenure._base.names import file_name
from tenure._extensions.metering.account import Account
from tenure._replay.call_log import CallLog
from tenure._replay.calls import Call, call_id, current_call
from tenure._replay.changes.tracker import Tracker
from tenure._replay.definitions import Caller
from tenure._replay.drivers import Driver
from tenure._replay.journal.journal_pages import JournalPages
from tenure._replay.journal.trails import start_trail
from tenure._replay.path import Admission, Path
from tenure._replay.replay import Replay
from tenure._replay.stopping import Stopping
from tenure._replay.unawaited import Unawaited
from tenure._session.connection import causes
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Kind, Session
from tenure._session.records.doubts import list_records
from tenure._session.records.older_formats import KEY_SEPARATORS, old_key
from tenure.v1 import dedup_pb2, job_pb2, session_pb2

__all__ = ["RunState", "has_active_runs", "owner_of"]

T = TypeVar("T")
E = TypeVar("E", bound=BaseException)

# Errors after which a request is sent to the cluster again.
UNANSWERED = (errors.Indefinite, errors.Unavailable, errors.Overloaded)
RETRY_DELAY_S = 0.2

# The runs whose handlers have started and not ended, by connection and idempotency key.
_active: dict[tuple[object, str], RunState] = {}


def has_active_runs() -> bool:
    return bool(_active)


def owner_of(connection: Connection, key: str) -> RunState | None:
    """Return the run that the cluster will link a record to. The key starts with that run's idempotency key."""
    prefixes = (key[:end] for end in range(len(key) - 1, 0, -1) if key[end] in KEY_SEPARATORS) if _active else ()
    return next(filter(None, (_active.get((connection, prefix)) for prefix in prefixes)), None)


class RunState:
    def __init__(self, connection: Connection, session: Session, message: job_pb2.Run) -> None:
        self.connection = connection
        self.session = session
        self.message = message
        self.run_id = message.run_id
        self.job = message.job
        self.token = message.token
        self.checkpoint = message.checkpoint
        self.received_at = session.clock()
        # The deadline if the message took no time to arrive. The worker makes `deadline` earlier by its possible age.
        self.deadline = self.latest_deadline = self.received_at + message.remaining_ms / 1000
        self.confirmed_at = float("-inf")  # when the last request that confirmed this run was sent
        self.started = False  # true once the handler has been called
        self.stop: Callable[[], None] | None = None  # cancels the handler
        self.interrupt_cause: str | None = None
        self.interrupt_reason = ""
        self.switch_id = ""
        self._grace_until: float | None = None  # set once the sidecar has interrupted the run
        self.interrupted_by_sidecar = False
        # Handlers in threads cannot be cancelled, so they check or wait for this event.
        self.cancel_event = threading.Event()
        self.account = Account(connection, session, message)
        self.calls = CallLog(connection, session, message)
        list_effects = functools.partial(_list_effects, connection, session, message)
        self.path = Path(message, list_effects, connection.replay_quiet_s)
        pages = JournalPages(message, functools.partial(_ask_until_answered, connection, session, message))
        self.replay = Replay(message, connection.io_thread, self.path, pages, connection.replay_quiet_s[1])
        self.changes = Tracker(message.token)
        self.doubts: dict[str, Call] = {}  # the effects that this attempt has left in doubt, by key
        self.has_repeated_step_since_doubt = False
        self.finished_effects: set[str] = set()  # keys
        self.why_no_effects = ""
        self.unawaited = Unawaited()
        self.root = Call("")  # stands for the handler, which encloses all calls
        # The first caller of each record and step, to detect a different call that would share it.
        self.callers: dict[str, Caller] = {}
        # The identities that effects have given their own arguments by changing them, as name and digest.
        self.mutated: set[tuple[str, str]] = set()
        self.running_steps: dict[str, Future[None]] = {}
        self.saved_steps: set[str] = set()
        self.running_commands: set[object] = set()
        self.reporting = False  # true once the worker has stopped waiting for the handler's leftovers
        self.unstored_turns: dict[str, list[Any]] = {}
        # The decisions about actions, and the requests that this attempt will file (approvals.py), by their keys.
        self.decisions = {each.key: each for each in message.decisions}
        self.requests: dict[str, job_pb2.ActionRequest] = {}
        # The attempts at effects whose outcome the cluster may not know yet.
        self.open_effects: set[Any] = set()
        # For each effect's key, the number of the last try that this run has begun.
        self.last_tries: dict[str, int] = {}
        self.stopping = Stopping()
        self.has_raised_wait = False  # true once the handler may have caught AwaitingApproval
        self.replayed_step = False
        self.ended = False

    # ---- the right to act ------------------------------------------------------------------------------------------

    @property
    def valid(self) -> bool:
        # Every reservation checks this property, so read the clock only once.
        session = self.session
        switches = self.connection.switches
        now = self.session.clock()
        return (
            not self.ended
            and self.interrupt_cause is None
            and self.connection.owner.is_current
            and session.ended is None
            and now < session.validity.safe_until
            and now < self.deadline
            and (switches.none_in_force(now) or switches.forbids_continuing(self.job) is None)
        )

    @property
    def own_until(self) -> float:
        """The deadline or, after an interrupt, the end of the grace period."""
        return self.deadline if self._grace_until is None else self._grace_until

    @property
    def cancelled(self) -> bool:
        return self.cancel_event.is_set()

    def remaining(self) -> float:
        return 0.0 if self.ended else max(self.own_until - self.session.clock(), 0.0)

    def raise_if_cancelled(self) -> None:
        if not self.valid:
            # A handler's thread can find the run invalid before the I/O thread has set `interrupt_cause`. Work out a
            # fallback cause for the error message.
            unknown = self.session.clock() < self.deadline and self.connection.switches.stops()
            noticed = causes.SWITCH_STATE_UNKNOWN if unknown else "its deadline has passed"
            cause = self.interrupt_cause or self.session.ended or noticed
            raise errors.RunEnded(f"run {self.run_id} of {self.job} must stop: {cause}", reason="RUN_INTERRUPTED")

    def handle_interrupt(self, message: session_pb2.RunInterrupted, until: float = float("inf")) -> None:
        """Handle an interrupt from the sidecar. The handler gets a grace period, which ends by ``until``."""
        if self.ended or self.interrupted_by_sidecar:
            return
        self.interrupt_reason = message.reason
        self.switch_id = message.switch_id
        self.interrupted_by_sidecar = True
        self._grace_until = min(until, self.session.clock() + message.grace_ms / 1000)
        if self.interrupt_cause is None:
            self.cancel(message.cause)
        else:
            self.interrupt_cause = message.cause

    def cancel(self, cause: str) -> None:
        if self.interrupt_cause is None:
            self.interrupt_cause = cause
            self.calls.interrupt()
            self.cancel_event.set()
            if self.stop is not None:
                self.stop()

    @property
    def grace_over(self) -> bool:
        return self._grace_until is not None and self.session.clock() >= self._grace_until

    def enter(self) -> None:
        """Record that the handler is about to start in the current context."""
        current_call.set(None)
        start_trail()
        if asyncio._get_running_loop() is None:
            self.replay.order.threads.add(threading.get_ident())
        self.path.handler_thread = threading.current_thread()
        if not self.ended:
            _active[self.connection, self.message.idempotency_key] = self

    def end(self) -> None:
        self.ended = True
        self.stop = None  # break the reference cycle, which would keep the payload and result in memory
        key = (self.connection, self.message.idempotency_key)
        if _active.get(key) is self:
            del _active[key]
        self.unawaited.close()
        self.calls.close()
        self.changes.end()
        for each in (self.callers, self.doubts, self.open_effects, self.root.rejections, self.unstored_turns):
            each.clear()

    # ---- steps and effects -----------------------------------------------------------------------------------------

    def key(self, suffix: str) -> str:
        return old_key(self.message, suffix) or f"{self.message.idempotency_key}-{file_name(str(suffix))}"

    async def ask(self, kind: Kind[Any, Any], request: Any) -> Any:
        """Send a request in the run's own session."""
        connection = self.connection
        return await connection.call(kind, lambda: request, timeout=connection.options.timeout, session=self.session)

    def reject(self, error: E) -> E:
        """Keep the run from succeeding because a call was not made. Return the error, for the caller to raise."""
        for each in self._enclosing(current_call.get()):
            each.rejections.setdefault("", error)
        return error

    def check_not_waiting(self, call: Call) -> None:
        """Keep a call from starting while the run waits for approvals. An effect that has begun may finish."""
        if self.requests and not any(each.has_begun and not each.blocked for each in call.with_parents()):
            raise self.reject(errors.AwaitingApproval(f"{call.name} has not started, because the run waits"))

    def stop_effects(self, why: str) -> None:
        """Let no further effect start, because the handler gets an error that an undisturbed run would not get."""
        self.why_no_effects = self.why_no_effects or why
        self.path.claim_hold(why)  # The handler now leaves its path for a known reason, which needs no second hold.

    def check_not_stopped(self, call: Call) -> None:
        """Raise after `stop_effects`. An effect that has begun may finish, with the calls inside it."""
        if self.why_no_effects and not any(each.has_begun for each in call.with_parents()):
            message = f"{call} has not started, because {self.why_no_effects}"
            raise self.reject(errors.RecordUnknown(message, reason="RECORD_UNKNOWN"))

    def _enclosing(self, innermost: Call | None) -> list[Call]:
        return [self.root, *(() if innermost is None else innermost.with_parents())]

    @contextmanager
    def calling(self, call: Call, kind: job_pb2.CallKind.ValueType | None, arguments: object) -> Iterator[None]:
        """Enclose all the work of one call, including its replay. Without a ``kind``, people do not see the call."""
        token = current_call.set(call)
        self.path.open(call)
        for each in self._enclosing(call.parent):
            each.rejections.pop(call.key, None)
        try:
            shown = self.calls.recording(kind, call.name, call.detail, call.key, arguments) if kind else nullcontext()
            with shown, self.account.saving(call.key):
                self.raise_if_cancelled()
                yield
        except BaseException as error:
            self._record_rejection(call, error)
            raise
        finally:
            call.own_error = None
            call.rejections.clear()
            self.path.close(call)
            current_call.reset(token)

    def _record_rejection(self, call: Call, error: BaseException) -> None:
        try:
            self.raise_if_cancelled()
        except errors.RunEnded as ended:
            self.reject(ended)
            return
        # A stored failure is the call's answer. The released forms have always let a handler catch its own mistakes.
        answers = (errors.RecordFailed, errors.ApprovalRejected, errors.InvalidArgument)
        answered = error is call.own_error or isinstance(error, answers)
        if isinstance(error, errors.TenureError) and not answered:
            for each in self._enclosing(call.parent):
                each.rejections[call.key] = error

    async def admit(self, driver: Driver, call: Call) -> Admission:
        """Return the record to begin. What has led to a new effect is committed before that effect can happen."""
        await self.replay.load(driver)
        admission = await self.path.admit(driver, call, self.time_left)
        with self.replay.lock:
            self.replay.journal.note_effect(call_id(call.key))
        record = self.path.find_record(admission.key)
        may_start = not admission.hold and (record is None or record.state != dedup_pb2.RECORD_STATE_COMPLETED)
        if may_start and not await self.replay.save(driver):
            return Admission(admission.key, self.path.place(call))
        return admission

    def time_left(self) -> float:
        """Return the remaining seconds. Raise if the run must stop."""
        self.raise_if_cancelled()
        return self.remaining()


async def persist(message: job_pb2.Run, has_time: Callable[[], object], request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request of a run until the cluster responds or the run has no time left."""
    while True:
        try:
            return await request()
        except (errors.SessionLost, errors.ClientClosed) as error:
            raise errors.RunEnded(f"run {message.run_id}: {error.message}", reason=error.reason) from None
        except UNANSWERED:
            if not has_time():
                raise
        await asyncio.sleep(RETRY_DELAY_S)


async def _ask_until_answered(
    connection: Connection, session: Session, run: job_pb2.Run, kind: Kind[Any, Any], request: Any
) -> Any:
    ask = functools.partial(connection.call, kind, lambda: request, timeout=connection.options.timeout, session=session)
    return await persist(run, lambda: session.ended is None, ask)


async def _list_effects(
    connection: Connection, session: Session, run: job_pb2.Run, driver: Driver
) -> list[dedup_pb2.Record]:
    """List the effects of a run's occurrence. This is no method, because the path would then form a reference cycle."""
    request = dedup_pb2.ListRecordsRequest(tenant=run.tenant, prefix=run.idempotency_key)
    fetch = functools.partial(list_records, connection, request, connection.options.timeout)
    records = await driver.io(connection.io_thread, lambda: persist(run, lambda: session.ended is None, fetch))
    sequence = run.sequence if run.origin == job_pb2.OCCURRENCE_ORIGIN_TRIGGER else 0
    own = (run.job, run.due_wall_ms, sequence)
    return [each for each in records if (each.job, each.due_wall_ms, each.sequence) == own]
