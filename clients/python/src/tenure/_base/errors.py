"""The exceptions that the client raises.

A failed call raises a subclass of one of two types. ``Definite`` means that the call had no effect and never will.
``Indefinite`` means that it may have taken effect: read the state again, or rely on the fencing token or the
idempotency key. ``LeaseLost`` and the outcomes of an occurrence are neither, because they do not report a
failed call.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import grpc
from google.protobuf.message import DecodeError, Message

from tenure._base.credentials import mask_error
from tenure._base.escaping import escape_lines
from tenure._base.marks import Suspension
from tenure.v1 import error_pb2

DETAILS_KEY = "grpc-status-details-bin"


class TenureError(Exception):
    """The base class of all errors of this package.

    ``reason`` is a stable identifier such as ``LEASE_HELD``. ``facts`` holds details from the sidecar. ``retry_delay``
    is the number of seconds to wait before a retry, or 0 if waiting alone does not help.
    """

    # True for a rejected job option. Its message uses Python's terms, and is shown without the reason code.
    _is_about_option = False

    def __init__(
        self, message: str, *, reason: str = "", facts: Mapping[str, str] | None = None, retry_delay: float = 0.0
    ) -> None:
        super().__init__(message)
        self.message = message
        self.reason = reason
        self.facts: Mapping[str, str] = dict(facts or {})
        self.retry_delay = retry_delay

    def __str__(self) -> str:
        message = escape_lines(self.message)
        # Omit the API's reason code from an error about a job option. The message already names the keyword argument.
        return f"{message} ({self.reason})" if self.reason and not self._is_about_option else message


class Definite(TenureError):
    """The call had no effect, and will have none later."""


class Indefinite(TenureError):
    """The call may have taken effect. Repeating it is safe with the same idempotency key or fencing token."""


class NotDone(Exception):
    """Raise this in an effect to state that it has certainly not happened, so that it can be tried again."""


def read_number(error: TenureError, fact: str) -> int:
    """Return a fact as a number, or 0 if it is missing or is not a number."""
    text = error.facts.get(fact, "")
    return int(text) if text.lstrip("-").isdigit() else 0


def flatten_group(error: BaseException) -> list[BaseException]:
    """Return the leaf exceptions of a possibly nested exception group, or ``[error]`` for any other exception."""
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [each for member in error.exceptions for each in flatten_group(member)]


def format_error(error: BaseException) -> str:
    """Format an exception as the text that is stored, with credentials masked. For a group, list its exceptions."""
    text = f"{type(error).__name__}: {mask_error(str(error))}" if str(error) else type(error).__name__
    if isinstance(error, BaseExceptionGroup):
        text += f": {'; '.join(map(format_error, flatten_group(error)))}"
    return text


# ---- definite --------------------------------------------------------------------------------------------------


class InvalidArgument(Definite, ValueError):
    """An argument is malformed or out of range. ``field`` names the argument, if known."""

    @property
    def field(self) -> str:
        return self.facts.get("field", "")


class TooLarge(InvalidArgument):
    """An argument is too large to store or send. The message names the argument and the limit."""


class UnsupportedType(InvalidArgument, TypeError):
    """An argument has a type that cannot be stored, sent or compared."""


class NotFound(Definite, LookupError):
    """The tenant, session, lease, record, job, occurrence or switch does not exist."""


class PermissionDenied(Definite):
    """The caller is not authenticated or not authorized, or the session or name belongs to another caller."""


class LeaseHeld(Definite):
    """Another holder has the lease, even after any wait. ``retry_delay`` suggests when to try again."""

    @property
    def holder(self) -> str:
        """The holder's session ID, or "" if unknown."""
        return self.facts.get("holder", "")

    @property
    def token(self) -> int:
        """The holder's fencing token, or 0 if unknown."""
        return read_number(self, "token")


class StaleToken(Definite):
    """The fencing token is no longer current. ``current_token`` is the current one, or 0 if unknown."""

    @property
    def current_token(self) -> int:
        return read_number(self, "current_token")


class AttemptStale(Definite):
    """The attempt at an idempotency key or an occurrence is not current: it has ended, or another has begun."""


class RecordMismatch(Definite):
    """The idempotency key was used with another payload (or completed with another result)."""


class SessionLost(Definite):
    """The session has ended, and its leases and runs are lost. The client opens a new session for later calls."""


class Overloaded(Definite):
    """The sidecar or this client is overloaded. Retry after ``retry_delay`` seconds."""


class LimitReached(Definite):
    """The cluster has too many sessions, leases, waiters, records or jobs, or a shared rate limit was reached."""


class OverBudget(Definite):
    """A budget is exhausted, or the occurrence has reached its job's own cap.

    If a handler does not catch this error, the run does not count as an attempt. The budget's ``when_spent`` policy
    decides what happens to the occurrence. At the job's own cap, the occurrence fails, and ``budget`` is the name of
    the option: ``max_cost_micros`` or ``max_tokens``.
    """

    @property
    def budget(self) -> str:
        return self.facts.get("budget", "")

    @property
    def new_window_wall_ms(self) -> int:
        return read_number(self, "new_window_wall_ms")


class Unavailable(Definite):
    """The call was not executed, because the sidecar is unreachable or draining, or has no leader or no quorum."""


class ConnectError(Unavailable):
    """No sidecar could be reached. The message lists the addresses that were tried and suggests a fix."""


class ClientClosed(Definite):
    """The client has been closed."""


class ClientForkedError(Definite, RuntimeError):
    """This process was forked after its parent had opened a client, and the two cannot share a connection."""


class Compacted(Definite):
    """The cluster no longer has the requested revision. Read the current state, and then watch from its revision."""

    @property
    def first_revision(self) -> int:
        return read_number(self, "first_revision")


class RecordInProgress(Definite):
    """Another attempt at this idempotency key is running.

    With the reason ``EFFECT_CLAIMED``, another occurrence has this effect with ``scope="job"`` in doubt, or waits for
    its approval. This call has done nothing, so a handler can skip the item.
    """


class RecordFailed(Definite):
    """An earlier attempt at this idempotency key failed permanently. ``message`` is its stored error."""


class ResultNotKept(RecordFailed):
    """The work of this key or occurrence has ended, but its result is not stored. ``message`` explains why."""


class RecordUnknown(Definite):
    """The effect is in doubt: an earlier attempt timed out or was lost, and may have taken effect.

    Record the real outcome with ``tenure dedup resolve`` before you call the effect again.
    """


class ApprovalRejected(Definite):
    """The effect was not performed, because a person rejected it or nobody decided in time."""

    @property
    def actor(self) -> str:
        """The name of the person who rejected it, or "" if the request expired."""
        return self.facts.get("actor", "")

    @property
    def explanation(self) -> str:
        """The reason that this person gave."""
        return self.facts.get("explanation", "")


class AwaitingApproval(Suspension):
    """Ends an attempt that waits for an approval. Like a cancellation, it passes through ``except Exception``."""


class SwitchedOff(Definite):
    """An active switch forbids the work, because the fleet, the tenant or the job is paused, draining or killed."""

    @property
    def switch_id(self) -> str:
        return self.facts.get("switch_id", "")

    @property
    def mode(self) -> str:
        """The switch's mode: "pause", "drain" or "kill"."""
        return self.facts.get("mode", "").lower()

    @property
    def actor(self) -> str:
        """The name of the user or program that set the switch."""
        return self.facts.get("actor", "")


class SwitchStateUnknown(Definite):
    """The switch state has been unknown for too long, so work stops as a precaution. See ``fail_open``."""


class JobConflict(Definite):
    """The job already exists with another specification, or its revision is not the expected one."""


class Skipped(Definite):
    """A triggered occurrence was skipped or missed, and will not run. The message and ``facts`` explain why."""


class RunEnded(Definite):
    """The run has ended or was reassigned. The cluster accepts no more reports about it from this process."""


# ---- indefinite ------------------------------------------------------------------------------------------------


class OperationTimeout(Indefinite, TimeoutError):
    """No response arrived within the call's timeout. The call may still have taken effect."""


# ---- outcomes of an occurrence -----------------------------------------------------------------------------------


class OccurrenceFailed(TenureError):
    """The occurrence has failed, and has no attempts left. ``facts["error"]`` is the handler's last error."""


class OccurrenceCancelled(TenureError):
    """A kill switch, an operator, the overlap policy or the deletion of its job has cancelled the occurrence."""


class OccurrenceUnknown(TenureError):
    """The occurrence may have done its work. With the reason ``HELD``, it is held for review and can then continue."""


class ResultTimeout(TenureError, TimeoutError):
    """The wait ended without an outcome. The occurrence is not affected, and you can wait again."""


# ---- lost leases -------------------------------------------------------------------------------------------------


class LeaseLost(TenureError):
    """The lease was lost, or was about to be. A ``with`` block has already ended when it raises this.

    ``cause`` is one of:

    * "expired", "session_ended", "released", "transferred", "operator" or "client_closed".
    * "killed": a kill switch ended the lease.
    * "lost": the lease ended for an unknown reason while the client was disconnected.
    * "stalled": a leader missed its heartbeat and did not stop, so the lease passed on.
    * "interrupted": the block was cancelled in time, and the lease was released.

    ``current_token`` is the next holder's fencing token, or 0 if unknown.
    """

    def __init__(self, name: str, token: int, cause: str, current_token: int = 0) -> None:
        message = f"lease {name!r} (token {token}) is lost: {cause}"
        super().__init__(message, reason="LEASE_LOST", facts={"cause": cause, "current_token": str(current_token)})
        self.name = name
        self.token = token
        self.cause = cause
        self.current_token = current_token


# ---- conversion from gRPC ----------------------------------------------------------------------------------------

_BY_REASON: dict[str, type[TenureError]] = {
    "FIELD_TOO_LARGE": TooLarge,
    "TOO_LARGE": TooLarge,
    "SESSION_NOT_FOUND": SessionLost,
    "SESSION_FOREIGN": PermissionDenied,
    "REVISION_FUTURE": InvalidArgument,
    "LEASE_HELD": LeaseHeld,
    "LOCK_DELAY": LeaseHeld,
    "TOKEN_STALE": StaleToken,
    "TOKEN_UNKNOWN": StaleToken,
    "NOT_HOLDER": StaleToken,
    "FENCE_STALE": StaleToken,
    "RECORD_MISMATCH": RecordMismatch,
    "RECORD_RESULT_MISMATCH": RecordMismatch,
    "EFFECT_CLAIMED": RecordInProgress,
    "RECORD_NOT_FOUND": NotFound,
    "RECORD_NOT_RUNNING": AttemptStale,
    "RECORD_OWNED_BY_OTHER": AttemptStale,
    "ATTEMPT_STALE": AttemptStale,
    "SESSIONS_FULL": LimitReached,
    "LEASES_FULL": LimitReached,
    "WAITERS_FULL": LimitReached,
    "RECORDS_FULL": LimitReached,
    "STEPS_FULL": LimitReached,
    "CHECKPOINTS_FULL": LimitReached,
    "REQUESTS_FULL": Overloaded,
    "JOB_NOT_FOUND": NotFound,
    "JOB_REVISION_GONE": NotFound,
    "JOB_REVISION_MISMATCH": JobConflict,
    "JOBS_FULL": LimitReached,
    "OCCURRENCE_NOT_FOUND": NotFound,
    "OCCURRENCES_FULL": LimitReached,
    "RUN_NOT_FOUND": RunEnded,
    "RUN_STALE": RunEnded,
    "RUN_INTERRUPTED": RunEnded,
    "SWITCHED_OFF": SwitchedOff,
    "SWITCH_NOT_FOUND": NotFound,
    "SWITCHES_FULL": LimitReached,
    "SHARED_LIMITS_FULL": LimitReached,
    "BUDGETS_FULL": LimitReached,
    "TOKENS_FULL": LimitReached,
    "LIMIT_REACHED": LimitReached,
}

_BY_CODE: dict[int, type[TenureError]] = {
    grpc.StatusCode.INVALID_ARGUMENT.value[0]: InvalidArgument,
    grpc.StatusCode.NOT_FOUND.value[0]: NotFound,
    grpc.StatusCode.PERMISSION_DENIED.value[0]: PermissionDenied,
    grpc.StatusCode.UNAUTHENTICATED.value[0]: PermissionDenied,
    grpc.StatusCode.ALREADY_EXISTS.value[0]: LeaseHeld,
    grpc.StatusCode.RESOURCE_EXHAUSTED.value[0]: Overloaded,
    grpc.StatusCode.UNAVAILABLE.value[0]: Unavailable,
    grpc.StatusCode.CANCELLED.value[0]: Unavailable,  # from a sidecar that stops during the call
    grpc.StatusCode.OUT_OF_RANGE.value[0]: Compacted,
    grpc.StatusCode.DEADLINE_EXCEEDED.value[0]: OperationTimeout,
}

# Like Unavailable and Overloaded, these are not final: they say nothing about another try of the request.
_ABOUT_ONE_TRY = (
    "DEADLINE_REQUIRED", "FIELD_INVALID", "NOT_ALLOWED", "NOT_ENABLED_YET", "REQUEST_FORGOTTEN", "REQUEST_ID_REUSED",
    "TENANT_NOT_FOUND", "TOKEN_INVALID", "TOO_LARGE", "UNIMPLEMENTED", "UNKNOWN_FIELD", "VALUE_OUT_OF_RANGE",
)  # fmt: skip


def after_doubt(error: TenureError) -> TenureError:
    """Return the error to report for a retry, if an earlier try may have taken effect (requirement 4)."""
    if error.reason not in _ABOUT_ONE_TRY:
        return error
    return Indefinite(f"{error.message}; an earlier try may have happened", reason=error.reason, facts=error.facts)


def too_large(request: Message, limit: int) -> TooLarge:
    """Build the error for an oversized request. The error names the request's largest field."""
    sizes = {}
    for field, value in request.ListFields():
        only_this_field = type(request)(**{field.name: value})
        sizes[field.name] = only_this_field.ByteSize()
    name = max(sizes, key=sizes.__getitem__)
    message = f"{name} has {sizes[name]:,} bytes, and the limit is {limit:,} (a fixed limit). The request was not sent"
    return TooLarge(message, reason="FIELD_TOO_LARGE", facts={"field": name, "limit": str(limit)})


def from_detail(
    code: int, message: str, detail: error_pb2.ErrorDetail | None, *, read_only: bool = False
) -> TenureError:
    """Build the error for a gRPC status code and the sidecar's error detail, which may be missing."""
    detail = detail or error_pb2.ErrorDetail()
    base: type[TenureError] = Definite if _is_definite(code, detail, read_only) else Indefinite
    chosen = _BY_REASON.get(detail.reason) or _BY_CODE.get(code, base)
    if not issubclass(chosen, base):  # The class must never contradict the outcome.
        chosen = base
    return chosen(
        message or detail.reason or "the sidecar gave no reason",
        reason=detail.reason,
        facts=detail.facts,
        retry_delay=detail.retry_delay_ms / 1000,
    )


def _is_definite(code: int, detail: error_pb2.ErrorDetail, read_only: bool) -> bool:
    """Return whether a failed call is known to have had no effect."""
    if detail.outcome != error_pb2.OUTCOME_UNSPECIFIED:
        return detail.outcome == error_pb2.OUTCOME_DEFINITE
    # The status did not come from the sidecar's own code, so a write may have taken effect.
    if not read_only:
        return False
    # A read has no effect, but its timeout must still be an OperationTimeout, which is indefinite.
    timed_out = code == grpc.StatusCode.DEADLINE_EXCEEDED.value[0]
    return not timed_out


class _RpcError(Protocol):
    def code(self) -> grpc.StatusCode: ...
    def details(self) -> str | None: ...


def from_rpc_error(error: _RpcError, trailing_metadata: object, *, read_only: bool = False) -> TenureError:
    """Build the error for a failed unary call or a broken stream, using the detail in its trailing metadata."""
    code = int(error.code().value[0])
    if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED and "larger than max" in (error.details() or ""):
        # gRPC rejected the oversized message before the sidecar read it, so the call certainly had no effect.
        return TooLarge(f"the request is too large: {error.details()}", reason="FIELD_TOO_LARGE")
    detail = _detail_in(trailing_metadata)
    if error.code() is grpc.StatusCode.UNIMPLEMENTED and detail is None:
        return Definite("this sidecar is too old for this call: upgrade the cluster", reason="UNIMPLEMENTED")
    return from_detail(code, error.details() or "", detail, read_only=read_only)


def _detail_in(trailing_metadata: object) -> error_pb2.ErrorDetail | None:
    for key, value in trailing_metadata or ():  # type: ignore[attr-defined]
        if key == DETAILS_KEY:
            return _unpack(value)
    return None


def _unpack(value: bytes) -> error_pb2.ErrorDetail | None:
    try:
        status = error_pb2.RichStatus.FromString(value)
        for packed in status.details:
            detail = error_pb2.ErrorDetail()
            if packed.Is(error_pb2.ErrorDetail.DESCRIPTOR) and packed.Unpack(detail):
                return detail
    except DecodeError:  # the details are corrupt or come from a proxy, so use only the status code
        return None
    return None
