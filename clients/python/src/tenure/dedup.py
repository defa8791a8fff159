"""Idempotency keys: beginning, completing and failing an attempt, and the decorators that do this for a function."""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, cast

from tenure import errors
from tenure._codec.codec import is_tagged
from tenure._compat.forwarding import forward_old_names
from tenure._connection.session import BEGIN, COMPLETE, FAIL, Kind, Session
from tenure._effects.calls import Call
from tenure._effects.drivers import IN_LOOP, IN_THREAD, Driver, run_blocking
from tenure._effects.path import Admission
from tenure._effects.serialization import JsonSerializer, ResultSerializer, Serializer, yields
from tenure._effects.state import RETRY_DELAY_S, UNANSWERED, owner_of
from tenure._metering.notices import warn_once
from tenure._names import normalize_name
from tenure._providers.error_outcomes import outcome_of
from tenure._runtime.loop import IOThread
from tenure._runtime.spawned import SpawnTracker
from tenure._stored_response import ErrorResponse, error_for, status_of
from tenure.durations import Seconds, parse_milliseconds, resolve_timeout, seconds
from tenure.fingerprint import fingerprint as fingerprint_of
from tenure.fingerprint import incomparable
from tenure.v1 import dedup_pb2

if TYPE_CHECKING:
    from tenure._connection.connection import Connection
    from tenure.lease import Lease

__all__ = [
    "Attempt",
    "BeginResult",
    "Completed",
    "Failed",
    "Idempotency",
    "InProgress",
    "JsonSerializer",
    "OwnerLoss",
    "Serializer",
    "SyncAttempt",
    "UnknownOutcome",
]

log = logging.getLogger("tenure")

P = ParamSpec("P")
T = TypeVar("T")

OwnerLoss = Literal["retry", "unknown"]
OWNER_LOSS = {"retry": dedup_pb2.OWNER_LOSS_POLICY_RETRY, "unknown": dedup_pb2.OWNER_LOSS_POLICY_UNKNOWN}
ERROR_BYTES_MAX = 4_096
INTERRUPTED = "interrupted"
CANCELLED = tuple(f"{INTERRUPTED} ({name}" for name in ("CancelledError", "KeyboardInterrupt", "SystemExit"))
RESULT_BYTES_MAX = 900_000
# The longest wait, in seconds, that the cluster accepts in one request.
WAIT_MAX = 86_400.0
RETENTION_MAX_MS = 90 * 86_400_000

ErrorOutcome = Literal["in_doubt", "not_done"]
Classify = Callable[[BaseException], ErrorOutcome | None]


@dataclass(frozen=True, slots=True)
class InProgress:
    """The result of `Client.begin` when another attempt is still running at the end of the wait."""

    key: str
    attempt: int
    owner_session_id: str


@dataclass(frozen=True, slots=True)
class Completed:
    """The result of `Client.begin` for a completed key. ``result`` is kept until ``expires_ms``, in cluster time."""

    key: str
    attempt: int
    result: bytes
    expires_ms: int


@dataclass(frozen=True, slots=True)
class Failed:
    """The result of `Client.begin` for a key that failed permanently with ``error``.

    If ``took_effect`` is true, the work succeeded, but its result could not be stored.
    """

    key: str
    attempt: int
    error: str
    expires_ms: int
    took_effect: bool = False


@dataclass(frozen=True, slots=True)
class UnknownOutcome:
    """The result of `Client.begin` for an effect that may or may not have happened.

    The key stays blocked until someone records the real outcome with ``tenure dedup resolve``.
    """

    key: str
    attempt: int
    # The error that left the outcome unknown. Empty if the session of the attempt's owner was lost instead.
    error: str = ""


class _Interrupted(errors.RecordUnknown, errors.RecordFailed):
    """An effect is in doubt after a cancellation. Programs written for 0.2.0 catch this as RecordFailed."""


# A function that completes or fails an attempt.
End = Callable[["Attempt"], Coroutine[Any, Any, None]]
# The thread or task that began an attempt.
Owner = threading.Thread | asyncio.Task[Any]


def current_owner() -> Owner:
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return task or threading.current_thread()


class Attempt:
    """The exclusive right to do the work of an idempotency key. The caller must end it with `complete` or `fail`.

    The key and the attempt number are fixed, even if the arguments that they came from change later. `Client.close`
    waits for an open attempt as long as the task or thread that began it is alive.
    """

    def __init__(
        self, connection: Connection, session: Session, key: str, number: int, owner: Owner | None = None
    ) -> None:
        self._owner = owner
        self._ending = False
        # If true, the outcome is resent until the cluster responds or the session ends. Otherwise it is sent once.
        self._persistent = False
        # True if the cluster records the path of this effect's run, and true if an earlier try may have happened.
        self._on_path = self._may_repeat = False
        self._connection = connection
        self._session = session
        self._key = key
        self._number = number

    @property
    def key(self) -> str:
        return self._key

    @property
    def number(self) -> int:
        """The attempt number: 1 for the first attempt at this key, and one more for each retry."""
        return self._number

    async def complete(self, result: bytes = b"", *, timeout: Seconds | None = None) -> None:
        """Store the result, which is at most 900,000 bytes. Repeating the call with the same result is harmless.

        Raises:

        * AttemptStale if this is no longer the running attempt.
        * StaleToken if the ``fence`` lease is no longer held.
        * RecordMismatch if the attempt was already completed with another result.
        * TooLarge if the result is too large. The attempt then stays open.
        * SessionLost or Indefinite if the session ended first.
        """
        try:
            request = dedup_pb2.CompleteRecordRequest(key=self._key, attempt=self._number, result=result)
        except TypeError:
            kind = type(result).__name__
            raise TypeError(f"a result is bytes, not {kind}: encode it, as in json.dumps(result).encode()") from None
        if len(result) > RESULT_BYTES_MAX:
            message = f"the result has {len(result)} bytes; at most {RESULT_BYTES_MAX} are kept"
            raise errors.TooLarge(message, facts={"field": "result", "limit": str(RESULT_BYTES_MAX)})
        await self._send_outcome(COMPLETE, request, timeout)

    async def fail(self, error: str = "", *, retryable: bool, timeout: Seconds | None = None) -> None:
        """End the attempt without a result.

        If ``retryable`` is true, the key is freed for another attempt. Otherwise later calls receive the stored error.
        """
        request = dedup_pb2.FailRecordRequest(
            key=self._key, attempt=self._number, retryable=retryable, error=_truncate_error(error)
        )
        await self._send_outcome(FAIL, request, timeout)

    async def _report_failure(self, failure: Failure) -> None:
        if not failure.in_doubt:
            request = dedup_pb2.FailRecordRequest(
                key=self._key,
                attempt=self._number,
                retryable=failure.retryable,
                error=_truncate_error(failure.text),
                rejected=failure.rejected and self._on_path and not self._may_repeat,
            )
            await self._send_outcome(FAIL, request, None)
            return
        log.warning("%r is in doubt, and is not repeated until that is settled: %s", self, failure.text)
        # An older cluster ignores `in_doubt` and stores a permanent failure. The prefix of the error text lets clients
        # recognize that the effect is in doubt.
        error = _truncate_error(f"{INTERRUPTED} ({failure.text})")
        request = dedup_pb2.FailRecordRequest(key=self._key, attempt=self._number, error=error, in_doubt=True)
        try:
            await self._send_outcome(FAIL, request, None)
        except errors.TenureError as report_error:
            if report_error.reason != "UNKNOWN_FIELD":
                raise
            await self.fail(error, retryable=False)

    async def _keep(self, result: bytes | None, why_not: str) -> None:
        """Record that the work succeeded. Store the result or, if that is impossible, the reason ``why_not``."""
        if result is not None:
            try:
                await self.complete(result)
                return
            # A cluster that is full, or that runs an older release, may reject a result that is within the client's
            # size limit. The success is then recorded without the result.
            except (errors.TooLarge, errors.LimitReached) as error:
                why_not = unstorable(error)
        request = dedup_pb2.FailRecordRequest(
            key=self._key, attempt=self._number, error=_truncate_error(why_not), took_effect=True
        )
        await self._send_outcome(FAIL, request, None)
        log.warning("the result of attempt %d at %r is not kept: %s", self._number, self._key, why_not)

    async def _send_outcome(self, kind: Kind[Any, Any], request: Any, timeout: Seconds | None) -> None:
        connection = self._connection
        response_timeout = resolve_timeout(timeout, connection.options.timeout)
        while True:
            try:
                await connection.call(kind, lambda: request, timeout=response_timeout, session=self._session)
                break
            except (errors.AttemptStale, errors.StaleToken, errors.SessionLost):
                connection.io_thread.post(connection.attempts.discard, self)
                raise
            except UNANSWERED:
                if not self._persistent:
                    raise
            await asyncio.sleep(RETRY_DELAY_S)
        connection.io_thread.post(connection.attempts.discard, self)

    def begun_by(self, owner: object) -> bool:
        """Return whether this task or thread began the attempt, and has not started to end it."""
        return self._owner is owner and not self._ending

    @property
    def at_work(self) -> bool:
        """True if the attempt is being ended, or its owner is still alive to end it."""
        owner = self._owner
        if isinstance(owner, threading.Thread):
            return self._ending or owner.is_alive()
        return self._ending or (owner is not None and not owner.done())

    def _give_up(self) -> None:
        """Free the key of an attempt whose caller will not do the work."""
        self._connection.attempts.discard(self)
        failure = Failure("the caller gave up before it began", retryable=True, rejected=self._number == 1)
        self._connection.spawn(self._report_failure(failure))

    def __repr__(self) -> str:
        return f"<Attempt {self._number} at {self._key!r}>"


class SyncAttempt:
    """An attempt at an idempotency key, for threads. See `tenure.Attempt`."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt

    @property
    def _io_thread(self) -> IOThread:
        return self._attempt._connection.io_thread

    @property
    def key(self) -> str:
        return self._attempt.key

    @property
    def number(self) -> int:
        return self._attempt.number

    def complete(self, result: bytes = b"", *, timeout: Seconds | None = None) -> None:
        """Store the result, which is at most 900,000 bytes. See `Attempt.complete`."""
        self._io_thread.run(lambda: self._attempt.complete(result, timeout=timeout))

    def fail(self, error: str = "", *, retryable: bool, timeout: Seconds | None = None) -> None:
        """End the attempt without a result. See `Attempt.fail`."""
        self._io_thread.run(lambda: self._attempt.fail(error, retryable=retryable, timeout=timeout))

    def __repr__(self) -> str:
        return repr(self._attempt)


# ---- beginning an attempt --------------------------------------------------------------------------------------

Known = InProgress | Completed | Failed | UnknownOutcome
BeginResult = Attempt | Known
SyncBeginResult = SyncAttempt | Known


def begin_result(
    connection: Connection, session: Session, key: str, owner: Owner, response: dedup_pb2.BeginRecordResponse
) -> BeginResult:
    record = response.record
    match response.outcome:
        case dedup_pb2.BEGIN_OUTCOME_NEW:
            attempt = Attempt(connection, session, key, record.attempt, owner)
            connection.attempts.add(attempt)
            return attempt
        case dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS:
            return InProgress(key, record.attempt, record.owner_session_id)
        case dedup_pb2.BEGIN_OUTCOME_COMPLETED:
            return Completed(key, record.attempt, record.result, record.expires_ms)
        case dedup_pb2.BEGIN_OUTCOME_FAILED:
            took_effect = record.state == dedup_pb2.RECORD_STATE_COMPLETED
            return Failed(key, record.attempt, record.error, record.expires_ms, took_effect)
    # Report an outcome value that this client does not know as unknown too, so that the caller never takes it as
    # permission to do the work.
    return UnknownOutcome(key, record.attempt, record.error)


async def begin_record(
    connection: Connection,
    key: str,
    payload: object = None,
    *,
    fingerprint: bytes | None = None,
    exclude: Iterable[str] = (),
    retention_ms: int | timedelta | None = None,
    on_owner_loss: OwnerLoss = "retry",
    wait: Seconds | None = 0.0,
    fence: Lease | None = None,
    timeout: Seconds | None = None,
    name: str = "",
    detail: str = "",
    admission: Admission | None = None,
) -> BeginResult:
    """Implement `Client.begin`. ``name`` and ``detail`` describe an effect of a run to operators.

    A key that belongs to a run is an effect of that run. It needs the ``admission`` of the run's path, and gets it here
    if the caller has none.
    """
    if connection.closing:
        raise errors.ClientClosed("the client is being closed", reason="CLIENT_CLOSED")
    if on_owner_loss not in OWNER_LOSS:
        raise errors.InvalidArgument("on_owner_loss must be 'retry' or 'unknown'", facts={"field": "on_owner_loss"})
    if fingerprint is None:
        fingerprint = fingerprint_of(payload, exclude) if payload is not None else b""
    digest = fingerprint
    response_timeout = resolve_timeout(timeout, connection.options.timeout)
    key = normalize_name(key, "key")
    # Treat a negative wait as 0. A caller that passes its remaining time may be slightly past its deadline.
    wait_s = seconds(max(wait, 0.0) if isinstance(wait, (int, float)) else wait, "wait")
    wait_until = time.monotonic() + wait_s
    kept_ms = None
    if retention_ms is not None:
        kept_ms = parse_milliseconds(retention_ms, "retention_ms", RETENTION_MAX_MS)

    if admission is None and (run := owner_of(connection, key)) is not None:
        admission = await run._state.admit(run, IN_LOOP, Call(key))
    admitted = admission or Admission(key)
    key = normalize_name(admitted.key, "key")

    def wait_left() -> float:
        return max(wait_until - time.monotonic(), 0.0)

    def request() -> dedup_pb2.BeginRecordRequest:
        return dedup_pb2.BeginRecordRequest(
            key=key,
            fingerprint=digest,
            owner_loss=OWNER_LOSS["unknown" if admitted.hold else on_owner_loss],
            retention_ms=kept_ms,
            wait_ms=round(min(wait_left(), WAIT_MAX) * 1000),
            fence=dedup_pb2.Fence(lease_name=fence.name, token=fence.token) if fence is not None else None,
            name=name,
            detail=detail,
            placement=admitted.placement,
        )

    owner = current_owner()
    while True:
        result = await _begin_once(connection, key, request, min(wait_left(), WAIT_MAX) + response_timeout, owner)
        if not isinstance(result, InProgress) or wait_left() <= 0.01:
            break
    if isinstance(result, Attempt):
        result._on_path = admitted.placement is not None
        result._may_repeat = on_owner_loss == "retry" and result.number > 1
        if admitted.hold:
            return await _hold(result, admitted.hold)
    return result


async def _hold(attempt: Attempt, why: str) -> UnknownOutcome:
    """Put an effect in doubt without trying it, even if the caller is cancelled."""
    log.warning("%s. The occurrence is held for review", why)
    request = dedup_pb2.FailRecordRequest(key=attempt.key, attempt=attempt.number, error=why, in_doubt=True)
    attempt._persistent = True
    try:
        await attempt._send_outcome(FAIL, request, None)
    except asyncio.CancelledError:
        attempt._connection.spawn(attempt._send_outcome(FAIL, request, None))
        raise
    return UnknownOutcome(attempt.key, attempt.number, why)


async def _begin_once(
    connection: Connection, key: str, request: Callable[[], dedup_pb2.BeginRecordRequest], timeout: float, owner: Owner
) -> BeginResult:
    def accept(session: Session, response: dedup_pb2.BeginRecordResponse) -> BeginResult:
        return begin_result(connection, session, key, owner, response)

    return cast(BeginResult, await connection.call(BEGIN, request, timeout=timeout, accept=accept, undo=give_up))


def give_up(result: BeginResult | None) -> None:
    if isinstance(result, Attempt):
        result._give_up()


def begin_in_thread(io_thread: IOThread, begin: Callable[[], Coroutine[Any, Any, BeginResult]]) -> SyncBeginResult:
    """Run ``begin`` on the I/O thread, and make the calling thread the owner of a new attempt."""
    result = io_thread.run(begin, undo=give_up)
    if not isinstance(result, Attempt):
        return result
    result._owner = threading.current_thread()
    return SyncAttempt(result)


def _truncate_error(error: str) -> str:
    data = error.encode("utf-8", "replace")
    return data[:ERROR_BYTES_MAX].decode("utf-8", "ignore")


# ---- decorators --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Failure:
    """The outcome to record for an attempt whose function raised an exception."""

    text: str
    retryable: bool = False
    in_doubt: bool = False
    rejected: bool = False  # True if there is proof that this try did not happen


@dataclass(frozen=True, slots=True)
class Idempotency:
    """The options of an idempotent function, and the decisions that follow from them for each call."""

    key: Callable[..., str]
    payload: Callable[..., object] | None
    serializer: Serializer
    owner_loss: OwnerLoss
    final_errors: tuple[type[BaseException], ...]
    classify: Classify | None = None
    other_errors: ErrorOutcome = "not_done"
    # True for `tenure.effect`, which needs proof that an effect did not happen.
    strict: bool = False

    def __post_init__(self) -> None:
        if self.other_errors not in ("in_doubt", "not_done"):
            message = f"other_errors must be 'in_doubt' or 'not_done', not {self.other_errors!r}"
            raise errors.InvalidArgument(message, facts={"field": "other_errors"})
        if self.classify is not None and (not callable(self.classify) or inspect.iscoroutinefunction(self.classify)):
            message = "classify must be a plain function that takes an error and returns 'in_doubt', 'not_done' or None"
            raise errors.InvalidArgument(message, facts={"field": "classify"})
        if self.owner_loss == "retry" and (self.classify is not None or self.other_errors == "in_doubt"):
            message = (
                "classify and other_errors have no effect here, because every exception frees the key. "
                "Use them with on_owner_loss='unknown' (idempotent) or in_doubt='raise' (once)"
            )
            raise errors.InvalidArgument(message, facts={"field": "classify"})

    def of(self, function: Callable[..., Any]) -> Idempotency:
        """Return these options adapted to ``function``, with a serializer for its return type.

        Raises TypeError if the function is a generator, or has parameters whose values cannot be fingerprinted.
        """
        if yields(function):
            raise TypeError(f"{function.__qualname__} yields, and a generator cannot be stored: return a list")
        if self.payload is None and (found := incomparable(function)):
            message = f"{function.__qualname__}: calls cannot be compared by {', '.join(found)}"
            raise errors.UnsupportedType(f"{message}; pass payload=lambda ...: to select the arguments to compare")
        plain = type(self.serializer) is JsonSerializer
        return replace(self, serializer=ResultSerializer(function, exact=self.strict)) if plain else self

    def identify(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[str, bytes]:
        """Return the key and fingerprint of a call. Call this before the function can modify its arguments."""
        key = self.key(*args, **kwargs)
        if not isinstance(key, str):
            raise TypeError(f"the key of {function.__qualname__} must be a string, not {type(key).__name__}")
        if self.payload is not None:
            return key, fingerprint_of(self.payload(*args, **kwargs))
        bound = inspect.signature(function).bind(*args, **kwargs)
        bound.apply_defaults()
        if next(iter(bound.arguments), "") == "self":  # the instance of a method is not part of the payload
            del bound.arguments["self"]
        try:
            return key, fingerprint_of(bound.arguments)
        except TypeError as error:
            message = f"{error}; pass payload=lambda ...: to select the arguments to compare"
            raise errors.UnsupportedType(message) from None

    def replay(self, begun: Known) -> Any:
        """Return the stored result of an earlier attempt, or raise the error that explains why there is none."""
        facts = {"key": begun.key, "attempt": str(begun.attempt)}
        where = f"attempt {begun.attempt} at {begun.key!r}"
        match begun:
            case Completed(result=stored):
                try:
                    return self.serializer.loads(stored)
                except ValueError as error:
                    error.add_note(f"The stored result of {where} is not one that this function's serializer wrote.")
                    raise
            case Failed(error=text, took_effect=True):
                raise errors.ResultNotKept(text, reason="RESULT_NOT_KEPT", facts=facts)
            case Failed(error=text) if not text.startswith(f"{INTERRUPTED} ("):
                raise errors.RecordFailed(text or f"{where} failed permanently", reason="RECORD_FAILED", facts=facts)
            case InProgress():
                raise errors.RecordInProgress(f"{where} is running", reason="RECORD_IN_PROGRESS", facts=facts)
            case Failed(error=text) | UnknownOutcome(error=text) if text.startswith(CANCELLED):
                message = f"{where} was {text}, so it may have taken effect. Settle it with `tenure dedup resolve`"
                raise _Interrupted(message, reason="RECORD_UNKNOWN", facts=facts)
            case _:
                message = f"{where} is in doubt: it may have taken effect. Settle it with `tenure dedup resolve`"
                raise errors.RecordUnknown(message, reason="RECORD_UNKNOWN", facts=facts)

    def store(self, value: Any) -> tuple[Any, bytes | None, str]:
        """Serialize a result. Return the value for the caller, the bytes to store, and an error text.

        The caller normally gets the deserialized value, so that the first call and a replay look the same. If the
        result cannot be stored, the caller gets the original value, and the bytes are None.
        """
        try:
            stored = self.serializer.dumps(value)
            if len(stored) > RESULT_BYTES_MAX:
                return value, None, unstorable(f"it has {len(stored)} bytes, more than {RESULT_BYTES_MAX}")
            # For a result in the tagged format (_codec/codec.py), return the original object instead of a decoded copy.
            # The two are equal, but only the original still has attributes that are not stored, such as an SDK's API
            # client.
            return value if is_tagged(stored) else self.serializer.loads(stored), stored, ""
        except Exception as error:  # noqa: BLE001  the effect has happened, so no serializer error may escape
            return value, None, unstorable(error)

    def failure(self, error: BaseException, handled: BaseException | None, call: Call | None = None) -> Failure:
        """Decide how an error of the function ends the attempt.

        ``handled`` is the exception that the caller was already handling when the call started. It is ignored, because
        it is unrelated to this call.
        """
        text = errors.format_error(error)
        stopped = not isinstance(error, Exception)
        if not stopped and any(isinstance(each, self.final_errors) for each in (error, *errors.flatten_group(error))):
            return Failure(text)
        proved = _is_proof(error, handled, call if self.strict else None)
        if self.owner_loss == "retry":
            return Failure(f"{INTERRUPTED} ({text})" if stopped else text, retryable=True, rejected=proved)
        chosen = self._callers_outcome(error)
        if proved or self.strict or stopped:
            outcome = chosen or ("not_done" if proved else "in_doubt")
        else:
            outcome = chosen or outcome_of(error, handled=handled) or self.other_errors
            if outcome == "not_done" and chosen is None:
                warn_once(
                    "an effect that raised %s counts as not done and may be repeated, although it may have happened. "
                    "@tenure.effect would hold it for review",
                    type(error).__name__,
                )
        return Failure(text, in_doubt=True) if outcome == "in_doubt" else Failure(text, retryable=True, rejected=True)

    def error_in(self, value: object, call: Call | None) -> BaseException | None:
        """Return the error that a function has returned, or has ignored, instead of raising it."""
        status = status_of(value)
        if self.strict and call is not None and call.refusal is not None:
            return call.refusal
        if self.strict and (status >= 400 or status in (307, 308)):
            return error_for(value)
        if self.strict and call is not None and call.all_requests_failed:
            message = f"{call.name} returned although none of its HTTP requests succeeded, so it is in doubt"
            return errors.Indefinite(f"{message}. Return the response, or raise an error for its status")
        if 400 <= status < 500 and status != 429:
            warn_once(
                "an effect has returned the HTTP status %s, and counts as done. @tenure.effect raises it", str(status)
            )
        return ErrorResponse(value) if status == 429 or status >= 500 else None

    def _callers_outcome(self, error: BaseException) -> ErrorOutcome | None:
        """Call the user's ``classify`` function. If that function fails, the effect is in doubt."""
        try:
            outcome: object = None if self.classify is None else self.classify(error)
        except Exception:
            log.exception("classify failed for %r, so the effect counts as in doubt", error)
            return "in_doubt"
        if outcome not in ("in_doubt", "not_done", None):
            log.error(
                "classify returned %r, not 'in_doubt', 'not_done' or None; the effect counts as in doubt", outcome
            )
        return None if outcome is None else "not_done" if outcome == "not_done" else "in_doubt"


def _is_proof(error: BaseException, handled: BaseException | None, call: Call | None) -> bool:
    """Return whether ``error`` proves that an effect did not happen. ``call`` has the effect's observed requests."""
    if isinstance(error, errors.NotDone) and not error._used:
        error._used = True
        return True
    if call is not None and call.may_have_acted:
        return False
    retries_known = call is not None and call.requests > 0
    return outcome_of(error, handled=handled, retries_known=retries_known, strict=True) == "not_done"


def unstorable(error: object) -> str:
    return f"it was done, but its result cannot be stored: {error}"


async def perform(
    driver: Driver, idempotency: Idempotency, attempt: Attempt, function: Callable[[], Any], call: Call | None = None
) -> Any:
    """Call the function of an attempt, and record its outcome. Return or raise what the function did."""
    tracker, handled = SpawnTracker(), sys.exception()
    leave = tracker.enter()
    if call is not None and idempotency.strict:
        call.observe_requests()
    value, error, cancelled = await driver.call(function)
    leave()
    failed = error or idempotency.error_in(value, call)
    if failed is None:
        return await keep(driver, idempotency, attempt, value, cancelled)
    if idempotency.strict:
        error = failed
    if call is not None:
        call.own_error = error
    failure = idempotency.failure(failed, handled, call)

    async def end(attempt: Attempt) -> None:
        await tracker.wait_for_calls(attempt._connection.too_late)
        await attempt._report_failure(failure)

    if error is not None and tracker.calls():
        # A thread that the function started is still running. Raise the error now, but keep the key until it has ended.
        driver.detach(attempt._connection.io_thread, _ending(attempt, end))
        raise error
    _, report_error, cancelled_later = await driver.finish(attempt._connection.io_thread, _ending(attempt, end))
    if (raised := cancelled_later or cancelled or error) is None:
        return value
    if report_error is not None:
        raised.add_note(f"and {attempt!r} could not be ended: {report_error}")
    raise raised


async def keep(
    driver: Driver, idempotency: Idempotency, attempt: Attempt, value: Any, cancelled: BaseException | None = None
) -> Any:
    """Record that an attempt's work is done, and return its result."""
    value, stored, why_not = idempotency.store(value)
    end = functools.partial(Attempt._keep, result=stored, why_not=why_not)
    _, error, cancelled_later = await driver.finish(attempt._connection.io_thread, _ending(attempt, end))
    if error is not None:
        log.error("%r succeeded but was not recorded, so it may be repeated or be in doubt: %s", attempt, error)
    if raised := cancelled_later or cancelled:
        raise raised
    return value


def _ending(attempt: Attempt, end: End) -> Callable[[], Coroutine[Any, Any, None]]:
    """Mark an attempt as being ended, and return the work that ends it."""
    attempt._ending = True

    async def work() -> None:
        try:
            await end(attempt)
        finally:
            attempt._ending = False

    return work


def decorate(
    idempotency: Idempotency,
    begin: Callable[[str, bytes], Awaitable[BeginResult]],
    function: Callable[P, Any],
) -> Callable[P, Coroutine[Any, Any, Any]]:
    """Wrap ``function`` in a coroutine function that takes effect once per key."""
    idempotency = idempotency.of(function)

    @functools.wraps(function)
    async def once(*args: P.args, **kwargs: P.kwargs) -> Any:
        begun = await begin(*idempotency.identify(function, args, kwargs))
        if not isinstance(begun, Attempt):
            return idempotency.replay(begun)
        return await perform(IN_LOOP, idempotency, begun, functools.partial(function, *args, **kwargs))

    return once


def decorate_sync(
    idempotency: Idempotency, begin: Callable[[str, bytes], SyncBeginResult], function: Callable[P, T]
) -> Callable[P, T]:
    """Wrap ``function`` so that it takes effect once per key, in the caller's thread."""
    idempotency = idempotency.of(function)

    @functools.wraps(function)
    def once(*args: P.args, **kwargs: P.kwargs) -> T:
        begun = begin(*idempotency.identify(function, args, kwargs))
        if not isinstance(begun, SyncAttempt):
            return cast(T, idempotency.replay(begun))
        return run_once(idempotency, begun, functools.partial(function, *args, **kwargs))

    return once


def run_once(idempotency: Idempotency, attempt: SyncAttempt, run: Callable[[], T]) -> T:
    """Call ``run`` and record its outcome. It runs in the caller's thread, because it may use thread-local state."""
    return cast(T, run_blocking(perform(IN_THREAD, idempotency, attempt._attempt, run)))


forward_old_names(__name__)
