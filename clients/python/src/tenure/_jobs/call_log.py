"""Reports the calls of a run to the cluster, which shows them to people.

A `LogEntry` is one call as people see it. It is numbered only once it has been queued for a report. The handler has an
entry too, for an error that no call explains. A *notice* is a warning about a call, such as that a replay has skipped
it.

Rules
  * A report never changes a run. Nothing waits for its response, and nothing here raises into a handler.
  * Changes are sent once a second, and ahead of the run's final report. If too many pile up, the oldest are dropped.
  * The report of a success repeats one notice of each kind, in case theirs is lost.
  * An exception is described at once and not kept, because it would keep the variables of its frames alive.
  * One call is *fatal*: the innermost that was running at an interrupt, or else whose error has ended the handler.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any

from tenure._base import errors
from tenure._base.amounts import AMOUNT_MAX
from tenure._base.credentials import mask_error
from tenure._base.runtime.host_process.executors import pass_to_thread_pools
from tenure._base.text import shorten
from tenure._base.tracebacks import describe_error, identify_error, list_causes
from tenure._jobs.tracebacks import TRACEBACK_BYTES_MAX, format_traceback
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import REPORT_CALLS, Operation, Session
from tenure.v1 import job_pb2

log = logging.getLogger("tenure")

NOTICES = {
    job_pb2.CALL_NOTICE_MERGED: (
        "was called again with identical arguments, and the calls were merged into one. If each should happen, pass "
        "an argument that tells them apart"
    ),
    job_pb2.CALL_NOTICE_SKIPPED: (
        "happened in an earlier attempt, and this attempt has skipped it. If the rest of that work is missing, make "
        "the work list a step"
    ),
    job_pb2.CALL_NOTICE_OTHER_PROMPT: (
        "continues its recorded turns, although its prompt has changed. If the prompt says whom or which day the loop "
        "is for, pass that as key= to the adapter"
    ),
    job_pb2.CALL_NOTICE_STATE_NOT_RESTORED: (
        "has changed data that a replay does not restore. Return that data, or keep it in dependencies that the "
        "handler creates"
    ),
}
# The subject of a notice that is not about an effect.
NOTICE_SUBJECTS = {job_pb2.CALL_NOTICE_OTHER_PROMPT: "agent", job_pb2.CALL_NOTICE_STATE_NOT_RESTORED: "call"}
# These notices are not about the present call, and get an entry of their own.
NOTICE_KINDS = {
    job_pb2.CALL_NOTICE_SKIPPED: job_pb2.CALL_KIND_EFFECT,
    job_pb2.CALL_NOTICE_OTHER_PROMPT: job_pb2.CALL_KIND_STEP,
}
# A replay may not give these notices again, so they are sent at once, before the process can die.
URGENT_NOTICES = (job_pb2.CALL_NOTICE_STATE_NOT_RESTORED, job_pb2.CALL_NOTICE_IN_TRANSACTION)
NOTICES_LOGGED_MAX = 20  # of each kind, in one attempt
INTERVAL_S = 1.0
# Reports are due at multiples of this time, so that those of concurrent runs share a message and a log entry.
GRID_S = 0.25
# A shorter wait cannot be told from the round trip to the cluster, and is left out.
WAIT_MIN_S = 0.25
CALLS_MAX = 1_000
UNSENT_BYTES_MAX = 800_000
CALL_OVERHEAD_BYTES = 100
KEY_BYTES_MAX = 512
NAME_BYTES_MAX = 128
DETAIL_BYTES_MAX = 256

# The innermost reported call of this context.
current_entry: ContextVar[LogEntry | None] = ContextVar("tenure_entry", default=None)
pass_to_thread_pools(current_entry)


class LogEntry:
    """One call, as people see it. ``arguments`` is a value for `describe_arguments`."""

    def __init__(self, log: CallLog, parent: LogEntry | None, message: job_pb2.Call, arguments: object = None) -> None:
        self.log = log
        self.parent = parent
        self.message = message
        self.arguments = arguments
        self.started_at = log.session.clock()
        self.span: Any = None
        self.is_wrapper = False  # True for a tool, until its own step or effect starts and takes over this entry

    def is_inside(self, other: LogEntry) -> bool:
        if self.parent is None:
            return False
        return self.parent is other or self.parent.is_inside(other)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Attribute the block's calls, costs and exception to this call."""
        outer = current_entry.get()
        current_entry.set(self)
        try:
            yield
        except BaseException as error:
            self.fail(error)
            raise
        finally:
            current_entry.set(outer)  # A stream's block may end in another context, where a reset would raise.

    def charge(self, usd_micros: int | None, tokens: int | None) -> None:
        if usd_micros or tokens:
            with self.log.lock:
                cost = self.message.cost
                cost.usd_micros = min(cost.usd_micros + (usd_micros or 0), AMOUNT_MAX)
                cost.tokens = min(cost.tokens + (tokens or 0), AMOUNT_MAX)
            self.log.publish(self)

    def mark_reused(self) -> None:
        self.message.state = job_pb2.CALL_STATE_REUSED

    def mark_keyed(self, is_keyed: bool) -> None:
        self.message.keyed = is_keyed

    def fail(self, error: BaseException | str, state: job_pb2.CallState.ValueType | None = None) -> None:
        """Record why the call did not finish. A call that is already marked as failed keeps its description."""
        message = self.message
        if message.state != job_pb2.CALL_STATE_FAILED:
            state = state or self._state_after(error)
            # Keep the first text for a state. An interrupt explains more than the CancelledError that follows it.
            if state != message.state:
                message.error = describe_error(mask_error(error) if isinstance(error, str) else error)
                message.state = state
            if self.log.is_open:
                message.arguments = self.log.describe_arguments(self.arguments)
                message.traceback = "" if isinstance(error, str) else _format_masked(error)
        if not isinstance(error, str):
            self.log.note_error(self, error)

    def _state_after(self, error: BaseException | str) -> job_pb2.CallState.ValueType:
        """Return whether an error leaves the call unfinished, deferred or failed."""
        if isinstance(error, asyncio.CancelledError | GeneratorExit | errors.RunEnded):
            return job_pb2.CALL_STATE_UNFINISHED
        with suppress(Exception):  # The attributes of a user's exception can raise.
            if not isinstance(error, str) and self.log.is_deferred(error):
                return job_pb2.CALL_STATE_DEFERRED
        return job_pb2.CALL_STATE_FAILED

    def end(self) -> None:
        self.arguments = None
        if self.message.state == job_pb2.CALL_STATE_RUNNING:
            self.message.state = job_pb2.CALL_STATE_DONE
        self.log.publish(self)
        self.log.running.pop(self, None)


def _is_rejection(error: BaseException) -> bool:
    return any(isinstance(each, errors.ApprovalRejected) for each in (error, error.__cause__))


class CallLog:
    """The calls of one run. Thread-safe."""

    def __init__(self, connection: Connection, session: Session, run: job_pb2.Run) -> None:
        self._connection = connection
        self.session = session
        self.run = run
        self.lock = threading.RLock()
        self._started_at = session.clock()
        self._numbers = itertools.count(1)
        self.is_open = not connection.closed
        # The worker sets these two, because they need modules that import this one.
        self.in_span: Callable[[LogEntry], AbstractContextManager[None]] = lambda _: nullcontext()
        self.is_deferred: Callable[[BaseException], bool] = lambda _: False
        self.describe_arguments: Callable[[object], str] = lambda _: ""  # Only durable calls have arguments.
        self.notices: dict[tuple[int, str], str] = {}  # by their kind and the effect's key
        self._notice_counts: Counter[int] = Counter()
        self._spared: set[LogEntry] = set()  # the calls of the logged notices, which are never dropped
        self._samples: dict[tuple[int, int, bool], LogEntry] = {}  # by notice, state and whether it has a key
        self.running: dict[LogEntry, None] = {}
        self._unsent: OrderedDict[LogEntry, int] = OrderedDict()  # with their sizes
        self._unsent_bytes = 0
        self._reports_in_flight = 0
        self._raised: OrderedDict[object, LogEntry] = OrderedDict()  # the innermost call of each recent exception
        self._handler: LogEntry | None = None
        self._fatal: LogEntry | None = None
        self._interrupted = False
        self._is_armed = False  # True while a `_tick` is scheduled, or is about to be
        self._timer: asyncio.TimerHandle | None = None

    def current(self) -> LogEntry:
        """Return the innermost call of this context, or an entry for the handler that is sent only if it is fatal."""
        entry = current_entry.get()
        return entry if entry is not None and entry.log is self else self._handler_entry()

    def _handler_entry(self) -> LogEntry:
        if self._handler is None:
            self._handler = LogEntry(self, None, job_pb2.Call(kind=job_pb2.CALL_KIND_HANDLER, name="handler"))
            self._handler.started_at = self._started_at
        return self._handler

    def start(
        self,
        kind: Any,
        name: str,
        detail: str = "",
        key: str = "",
        arguments: object = None,
        in_: LogEntry | None = None,
    ) -> LogEntry:
        """Start a call inside ``in_``, or else inside the current call."""
        parent = in_ or self.current()
        message = job_pb2.Call(
            kind=kind,
            state=job_pb2.CALL_STATE_RUNNING,
            key=shorten(key, KEY_BYTES_MAX),
            name=shorten(name, NAME_BYTES_MAX),
            detail=shorten(detail, DETAIL_BYTES_MAX),
            depth=0 if parent is self._handler else parent.message.depth + 1,
            offset_ms=round((self.session.clock() - self._started_at) * 1000),
        )
        entry = LogEntry(self, parent, message, arguments)
        self.running[entry] = None
        self.publish(entry)
        return entry

    @contextmanager
    def recording(self, kind: Any, name: str, detail: str, key: str, arguments: object) -> Iterator[LogEntry]:
        """Enclose a step, an effect or a model's turn."""
        enclosing = self.current()
        if enclosing.is_wrapper:
            # The enclosing call is a tool that only wraps this call. Reuse the tool's entry, to show both as one call.
            tool = enclosing
            tool.is_wrapper = False
            tool.message.kind = kind
            tool.message.key = shorten(key, KEY_BYTES_MAX)
            with tool.entered():
                yield tool
            return
        entry = self.start(kind, name, detail, key, arguments)
        with self.in_span(entry):
            try:
                with entry.entered():
                    yield entry
                if entry.message.state == job_pb2.CALL_STATE_UNFINISHED:  # It has finished in the grace period.
                    entry.message.state = job_pb2.CALL_STATE_DONE
                    entry.message.error = ""
            finally:
                entry.end()

    @contextmanager
    def waiting(self, name: str, inside: LogEntry) -> Iterator[None]:
        entry = self.start(job_pb2.CALL_KIND_WAIT, name, in_=inside)
        try:
            with entry.entered():
                yield
        finally:
            entry.end()

    def notice(self, notice: job_pb2.CallNotice.ValueType, name: str, detail: str, key: str, text: str = "") -> None:
        """Show a notice on the occurrence's page, and log it. In the log, ``text`` replaces the usual wording."""
        if (notice, key) in self.notices:
            return
        subject = NOTICE_SUBJECTS.get(notice, "effect")
        call = f"{name} ({detail})" if detail else name
        self.notices[notice, key] = f"{subject} {call} {text or NOTICES[notice]}"
        self._notice_counts[notice] += 1
        is_among_first = self._notice_counts[notice] <= NOTICES_LOGGED_MAX
        if is_among_first:
            log.warning("run %s of %s: %s", self.run.run_id, self.run.job, self.notices[notice, key])
        self.show_notice(notice, name, detail, key, is_spared=is_among_first)

    def show_notice(
        self, notice: job_pb2.CallNotice.ValueType, name: str, detail: str, key: str, *, is_spared: bool
    ) -> None:
        """Put a notice on the current call, or on a separate entry if that is another call or has another notice."""
        own_kind = NOTICE_KINDS.get(notice)
        current = self.current()
        is_separate = own_kind or current.message.notice not in (0, notice)
        entry = self.start(own_kind or current.message.kind, name, detail, key) if is_separate else current
        entry.message.notice = notice
        if is_spared:
            self._spared.add(entry)
        if is_separate:
            entry.message.keyed = current.message.keyed
            # Only these notices can be about a call that has run.
            may_have_run = notice in URGENT_NOTICES and current.message.notice in URGENT_NOTICES
            if not may_have_run or current.message.state == job_pb2.CALL_STATE_REUSED:
                entry.mark_reused()
            entry.end()
        else:
            self.publish(entry)
        if is_spared and notice in URGENT_NOTICES:
            with suppress(errors.ClientClosed):
                self._connection.io_thread.post(self.send)

    def show_leftovers(self, processes: Iterable[str]) -> None:
        """Give a notice for each process, as "PID COMMAND", that has outlived its command and had to be killed."""
        for process in processes:
            pid, _, command = process.partition(" ")
            program = command.partition(" ")[0]  # Its arguments may hold a password.
            entry = self.start(job_pb2.CALL_KIND_HANDLER, "leftover process", program, f"process {pid}")
            entry.message.notice = job_pb2.CALL_NOTICE_LEFTOVER_PROCESS
            entry.end()

    def sample_notices(self) -> list[job_pb2.Call]:
        """Return a finished call for each kind of notice. The cluster would reject them after the run's success."""
        with self.lock:
            return [each.message for each in self._samples.values() if not each.message.error]

    def publish(self, entry: LogEntry) -> None:
        """Queue the present state of a call."""
        message = entry.message
        age_s = self.session.clock() - entry.started_at
        with self.lock:
            if not self.is_open:
                return
            if entry in self.running or entry is self._handler:
                message.duration_ms = round(age_s * 1000)
            is_brief_wait = message.kind == job_pb2.CALL_KIND_WAIT and age_s < WAIT_MIN_S
            is_worth_showing = not is_brief_wait and entry is not self._handler
            was_queued_before = bool(message.number)
            if is_worth_showing or was_queued_before or entry is self._fatal:
                self._enqueue(entry)
            # Only the first change starts the timer that sends the queue.
            was_armed = self._is_armed
            self._is_armed = True
        if not was_armed:
            with suppress(errors.ClientClosed):
                # Waking the I/O thread now would split the steps of concurrent runs over several commits.
                self._connection.io_thread.post_soon(self._arm)

    def _enqueue(self, entry: LogEntry) -> None:
        """Move a call to the end of the queue. A call gets its number when it is first queued. Hold the lock."""
        message = entry.message
        if not message.number:
            message.number = next(self._numbers)
        if message.notice and message.state in (job_pb2.CALL_STATE_DONE, job_pb2.CALL_STATE_REUSED):
            self._samples[message.notice, message.state, message.keyed] = entry
        self._unsent_bytes -= self._unsent.pop(entry, 0)
        size = message.ByteSize() + CALL_OVERHEAD_BYTES
        self._unsent[entry] = size
        self._unsent_bytes += size
        while self._unsent_bytes > UNSENT_BYTES_MAX:
            # Drop the oldest call that has no logged notice, or else the oldest of all.
            oldest = next(iter(self._unsent))
            dropped = next((each for each in self._unsent if each not in self._spared), oldest)
            self._unsent_bytes -= self._unsent.pop(dropped)

    def note_error(self, entry: LogEntry, error: BaseException) -> None:
        """Remember the innermost reported call that ``error`` has passed through."""
        with self.lock:
            which = identify_error(error)
            known = self._raised.get(which)
            has_inner_call = known is not None and known.is_inside(entry) and known.message.number
            if not has_inner_call:
                self._raised[which] = entry
            if len(self._raised) > CALLS_MAX:
                self._raised.popitem(last=False)  # Forget the oldest error.

    def blame(self, error: BaseException | None) -> None:
        """Mark the call that the handler's ``error`` came from as fatal. None means that the handler has succeeded."""
        if error is None:
            self._set_fatal(None)
            return
        if self._interrupted:  # `interrupt` has already chosen the call.
            found = self._fatal
            shown = error
        else:
            found, shown = self._find_origin(error)
        # No call explains the error, so it is shown on the handler's own entry.
        if found is None or found is self._handler:
            found = self._handler_entry()
            found.fail(error)
        # A handler that defers by itself has no failure to show.
        is_own_deferral = found is self._handler and found.message.state == job_pb2.CALL_STATE_DEFERRED
        if not is_own_deferral:
            found.message.traceback = _format_masked(shown) if self.is_open else ""
            self._set_fatal(found)

    def _find_origin(self, error: BaseException) -> tuple[LogEntry | None, BaseException]:
        """Return the innermost reported call behind ``error``, and the exception whose traceback shows that call."""
        hides_causes = error.__suppress_context__ and error.__cause__ is None  # `raise ... from None`
        found: LogEntry | None = None
        shown = error
        # A rejection is no incident, so it must not take the blame for another error beside or after it.
        is_only_rejection = all(map(_is_rejection, errors.flatten_group(error)))
        for cause in list_causes(error):
            entry = self._raised.get(identify_error(cause))
            if entry is None or not entry.message.number:  # A call without a number was never reported.
                continue
            if isinstance(cause, errors.ApprovalRejected) and not is_only_rejection:
                continue
            if found is None or entry.is_inside(found):
                found = entry
                # The traceback of ``error`` normally includes those of its causes.
                shown = cause if hides_causes else error
        return found, shown

    def _set_fatal(self, entry: LogEntry | None) -> None:
        """Move the fatal flag to ``entry``, and report both the old and the new holder."""
        before = self._fatal
        self._fatal = entry
        for each in filter(None, (before, entry)):
            each.message.fatal = each is entry
            self.publish(each)

    # ---- on the I/O thread ---------------------------------------------------------------------------------------

    def interrupt(self) -> None:
        """Report the running calls as unfinished at once, because their threads may never return."""
        innermost = None
        for entry in self._stop_running("it was still running when the run had to stop"):
            if innermost is None or entry.is_inside(innermost):
                innermost = entry
        if innermost is not None:
            self._interrupted = True
            self._set_fatal(innermost)
        self.send()

    def _stop_running(self, why: str) -> list[LogEntry]:
        """Mark all running calls as unfinished, and return them."""
        stopped = [each for each in list(self.running) if each.message.state == job_pb2.CALL_STATE_RUNNING]
        for entry in stopped:
            entry.fail(why, job_pb2.CALL_STATE_UNFINISHED)
            self.publish(entry)
        return stopped

    def send_last(self) -> None:
        self._stop_running("the attempt ended first")
        self.send()

    def _arm(self) -> None:
        if self.is_open and self.session.ended is None:
            loop = asyncio.get_running_loop()
            due_at = round((loop.time() + INTERVAL_S) / GRID_S) * GRID_S
            self._timer = loop.call_at(due_at, self._tick)

    def _tick(self) -> None:
        """Send the queued changes unless a report is in flight, and schedule the next tick if any work is left."""
        # A call without a number is a wait that was too brief to report. It may be long enough by now.
        for entry in [each for each in list(self.running) if not each.message.number]:
            self.publish(entry)
        if not self._reports_in_flight:
            self.send()
        with self.lock:
            self._is_armed = bool(self._unsent) or any(not each.message.number for each in list(self.running))
            if self._is_armed:
                self._arm()

    def send(self) -> None:
        """Send all queued changes now, without waiting for the responses."""
        with self.lock:
            entries = list(self._unsent)
            self._unsent = OrderedDict()
            self._unsent_bytes = 0
        for at in range(0, len(entries), CALLS_MAX):
            report = _Report(REPORT_CALLS, time.monotonic() + self._connection.options.timeout)
            report.log = self
            report.entries = entries[at : at + CALLS_MAX]
            calls = [each.message for each in report.entries]
            request = job_pb2.ReportCallsRequest(run_id=self.run.run_id, token=self.run.token, calls=calls)
            self._reports_in_flight += 1
            try:
                self.session.submit(report, request)
            except errors.TenureError as error:
                report.deliver(None, error)

    def on_response(self, entries: list[LogEntry], error: Exception | None) -> None:
        """Queue the calls of a report again if it may not have arrived."""
        self._reports_in_flight -= 1
        if isinstance(error, errors.Unavailable | errors.Overloaded | errors.Indefinite):
            for entry in entries:
                self.publish(entry)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        with self.lock:
            self.is_open = False
            self._handler = None
            self._fatal = None
            for each in (self.running, self._unsent, self._raised, self._spared, self._samples):
                each.clear()


class _Report(Operation[job_pb2.ReportCallsResponse]):
    log: CallLog
    entries: list[LogEntry]

    def deliver(self, value: Any, error: Exception | None) -> None:
        self.log.on_response(self.entries, error)


def _format_masked(error: BaseException) -> str:
    return shorten(mask_error(format_traceback(error)), TRACEBACK_BYTES_MAX)
