"""Calls a function under an idempotency key, and decides which outcome to record for its result or its error."""

from __future__ import annotations

import functools
import inspect
import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, replace
from typing import Any, Literal, ParamSpec, TypeVar, cast

from tenure import errors
from tenure._base.codec.codec import is_tagged
from tenure._base.marks import Mark
from tenure._base.notices import warn_once
from tenure._base.runtime.spawned import SpawnTracker
from tenure._base.serialization import JsonSerializer, ResultSerializer, Serializer, yields
from tenure._replay.call_log import current_entry
from tenure._replay.calls import Call
from tenure._replay.drivers import IN_LOOP, IN_THREAD, Driver, run_blocking
from tenure._replay.outcomes.error_outcomes import outcome_of
from tenure._session.records.attempts import RESULT_BYTES_MAX, AttemptState, Failure, unstorable
from tenure._session.records.older_formats import cancelled_error, is_interrupted, mark_interrupted
from tenure._stored_response import ErrorResponse, error_for, status_of
from tenure.dedup import (
    Attempt,
    BeginResult,
    Classify,
    Completed,
    ErrorOutcome,
    Failed,
    InProgress,
    Known,
    OwnerLoss,
    SyncAttempt,
    SyncBeginResult,
    UnknownOutcome,
    state_of,
)
from tenure.fingerprint import fingerprint as fingerprint_of
from tenure.fingerprint import incomparable

__all__ = ["TOOL_OPTIONS", "Idempotency", "InDoubt", "decorate", "decorate_sync", "effect_options", "keep", "perform"]

log = logging.getLogger("tenure")

P = ParamSpec("P")
T = TypeVar("T")

InDoubt = Literal["raise", "repeat"] | Callable[..., Any]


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
    # True for the undecorated tool of an agent loop, which may report an error to the model as its result.
    is_tool: bool = False
    # Adds what one call has changed in its loop's state to its stored result.
    attach_changes: Callable[[bytes], bytes] | None = None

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
            case Failed(error=text) if not is_interrupted(text):
                raise errors.RecordFailed(text or f"{where} failed permanently", reason="RECORD_FAILED", facts=facts)
            case InProgress():
                raise errors.RecordInProgress(f"{where} is running", reason="RECORD_IN_PROGRESS", facts=facts)
            case Failed(error=text) | UnknownOutcome(error=text) if cancelled := cancelled_error(text, where, facts):
                raise cancelled
            case _:
                message = f"{where} is in doubt: it may have taken effect. Settle it with `tenure dedup resolve`"
                raise errors.RecordUnknown(message, reason="RECORD_UNKNOWN", facts=facts)

    def store(self, value: Any) -> tuple[Any, bytes | None, str]:
        """Serialize a result. Return the value for the caller, the bytes to store, and an error text.

        The caller normally gets the deserialized value, so that the first call and a replay look the same. If the
        result cannot be stored, the caller gets the original value, and the bytes are None.
        """
        try:
            result = self.serializer.dumps(value)
            stored = result if self.attach_changes is None else self.attach_changes(result)
            if len(stored) > RESULT_BYTES_MAX:
                return value, None, unstorable(f"it has {len(stored)} bytes, more than {RESULT_BYTES_MAX}")
            # For a result in the tagged format (_base/codec/codec.py), return the original object instead of a decoded copy.
            # The two are equal, but only the original still has attributes that are not stored, such as an SDK's API
            # client.
            return value if is_tagged(result) else self.serializer.loads(result), stored, ""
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
        if self._is_turned_back(error, call) and not (call is not None and call.has_written):
            return Failure(text, retryable=True, rejected=True)
        if call is not None and isinstance(error, call.loop.answers) and not call.requests.has_unconfirmed_write:
            return Failure(text)  # The function has acted, and this error is its result.
        proved = _is_proof(error, handled, call if self.strict else None)
        if self.owner_loss == "retry":
            return Failure(mark_interrupted(text) if stopped else text, retryable=True, rejected=proved)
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

    def _is_turned_back(self, error: BaseException, call: Call | None) -> bool:
        """Return whether the function was ended by an approval, or has itself declined the call."""
        if call is not None and isinstance(call.rejection, errors.AwaitingApproval):
            return True
        declined = (errors.AwaitingApproval, errors.ApprovalRejected, *(() if call is None else call.loop.answers))
        defers = self.is_tool and getattr(error, "not_now", None) is True
        return defers or all(isinstance(each, declined) for each in errors.flatten_group(error))

    def error_in(self, value: object, call: Call | None) -> BaseException | None:
        """Return the error that a function has returned, or has ignored, instead of raising it."""
        status = status_of(value)
        if self.strict and call is not None and call.rejection is not None:
            return call.rejection
        if self.strict and (status >= 400 or status in (307, 308)):
            return error_for(value)
        reported = call is not None and self.is_tool and not call.has_written
        if self.strict and call is not None and call.requests.has_only_failures and not reported:
            message = f"{call.name} returned although none of its HTTP requests succeeded, lookups and logins aside"
            remedy = "Return the response, or raise an error for its status"
            return errors.Indefinite(f"{message}, so it is in doubt. {remedy}")
        if call is not None and call.requests.has_unconfirmed_write:
            message = f"{call.name} returned although one of its HTTP requests has an unknown outcome"
            return errors.Indefinite(f"{message}, so it is in doubt. Make each write an effect of its own")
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


TOOL_OPTIONS = Idempotency(str, str, ResultSerializer(object, exact=True), "unknown", (), strict=True, is_tool=True)


def effect_options(
    in_doubt: InDoubt, classify: Classify | None = None, other_errors: ErrorOutcome = "not_done", strict: bool = False
) -> Idempotency:
    if not callable(in_doubt) and in_doubt not in ("raise", "repeat"):
        message = f"in_doubt must be 'raise', 'repeat' or a function that checks the outcome, not {in_doubt!r}"
        raise errors.InvalidArgument(message, facts={"field": "in_doubt"})
    owner_loss: Literal["unknown", "retry"] = "unknown" if in_doubt == "raise" else "retry"
    return Idempotency(str, str, JsonSerializer(), owner_loss, (), classify, other_errors, strict)


def _is_proof(error: BaseException, handled: BaseException | None, call: Call | None) -> bool:
    """Return whether ``error`` proves that an effect did not happen. ``call`` has the effect's observed requests."""
    if isinstance(error, errors.NotDone) and not Mark.USED.is_on(error):
        Mark.USED.put_on(error)
        return True
    if call is not None and call.may_have_acted:
        return False
    retries_known = call is not None and call.requests.shows_tries
    return outcome_of(error, handled=handled, retries_known=retries_known, strict=True) == "not_done"


async def perform(
    driver: Driver,
    idempotency: Idempotency,
    attempt: AttemptState,
    function: Callable[[], Any],
    call: Call | None = None,
) -> Any:
    """Call the function of an attempt, and record its outcome. Return or raise what the function did."""
    tracker = SpawnTracker()
    handled = sys.exception()
    leave = tracker.enter()
    if call is not None and idempotency.strict:
        call.observe_requests()
    value, error, cancelled = await driver.call(function)
    leave()
    failed = error or idempotency.error_in(value, call)
    if call is not None and call.requests.may_have_written_twice:
        log.warning(
            "%s has repeated an HTTP request whose outcome was unknown, so it may have happened twice. Turn off the "
            "retries inside the effect, or send an Idempotency-Key header",
            call,
        )
    if failed is None:
        return await keep(driver, idempotency, attempt, value, cancelled)
    if idempotency.strict:
        error = failed
    if call is not None:
        call.own_error = error
        if error is None and (entry := current_entry.get()):  # The caller gets the failed response as a value.
            entry.fail(failed)
    failure = idempotency.failure(failed, handled, call)
    if call is not None:
        call.is_in_doubt = failure.in_doubt
    if call is not None and (failure.in_doubt or (failure.retryable and not failure.rejected)):
        # A model that was told of this error would try the same work in other words, so the error ends its loop.
        for tool in (each for each in call.with_parents() if each.is_tool):
            tool.rejections[call.key] = failed

    async def end(attempt: AttemptState) -> None:
        await tracker.wait_for_calls(attempt.connection.too_late)
        await attempt.report(failure)

    if error is not None and tracker.calls():
        # A thread that the function started is still running. Raise the error now, but keep the key until it has ended.
        driver.detach(attempt.connection.io_thread, attempt.ending(end))
        raise error
    _, report_error, cancelled_later = await driver.finish(attempt.connection.io_thread, attempt.ending(end))
    if (raised := cancelled_later or cancelled or error) is None:
        return value
    if report_error is not None:
        raised.add_note(f"and {attempt!r} could not be ended: {report_error}")
    raise raised


async def keep(
    driver: Driver, idempotency: Idempotency, attempt: AttemptState, value: Any, cancelled: BaseException | None = None
) -> Any:
    """Record that an attempt's work is done, and return its result."""
    value, stored, why_not = idempotency.store(value)
    end = functools.partial(AttemptState.keep, result=stored, why_not=why_not)
    _, error, cancelled_later = await driver.finish(attempt.connection.io_thread, attempt.ending(end))
    if error is not None:
        log.error("%r succeeded but was not recorded, so it may be repeated or be in doubt: %s", attempt, error)
    if raised := cancelled_later or cancelled:
        raise raised
    return value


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
        return await perform(IN_LOOP, idempotency, state_of(begun), functools.partial(function, *args, **kwargs))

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
    return cast(T, run_blocking(perform(IN_THREAD, idempotency, state_of(attempt), run)))
