"""The errors that the fake sidecar returns, and argument checks that match those of a real sidecar."""

from __future__ import annotations

from typing import Any

import grpc

from tenure._base import errors
from tenure.v1 import error_pb2

Code = grpc.StatusCode

UNSUPPORTED = "NOT_IN_FAKE_CLUSTER"
STORED_BYTES_MAX = 900_000
DAY_MS = 86_400_000


def refusal(
    code: Code, reason: str, *, definite: bool = True, retry_delay_ms: int = 0, message: str = "", **facts: str
) -> error_pb2.OperationError:
    outcome = error_pb2.OUTCOME_DEFINITE if definite else error_pb2.OUTCOME_INDEFINITE
    detail = error_pb2.ErrorDetail(reason=reason, outcome=outcome, retry_delay_ms=retry_delay_ms, facts=facts)
    return error_pb2.OperationError(code=code.value[0], message=message or reason.lower(), detail=detail)


class Rejected(Exception):
    """Raised to reject an operation in the fake sidecar. The client receives ``error``."""

    def __init__(self, error: error_pb2.OperationError) -> None:
        super().__init__(error.message)
        self.error = error

    def for_caller(self) -> errors.TenureError:
        """Return the exception that a client would raise."""
        return errors.from_detail(self.error.code, self.error.message, self.error.detail)


def conflict(reason: str, message: str, **facts: Any) -> Rejected:
    return Rejected(refusal(Code.FAILED_PRECONDITION, reason, message=message, **facts))


def not_found(reason: str, message: str) -> Rejected:
    return Rejected(refusal(Code.NOT_FOUND, reason, message=message))


def unsupported_error(what: str) -> Rejected:
    message = f"the fake cluster does not support {what}. Test this with a real sidecar: tenure.testing.sidecar()"
    return Rejected(refusal(Code.UNIMPLEMENTED, UNSUPPORTED, message=message))


def invalid_error(field: str, value: object, allowed: str, reason: str = "FIELD_INVALID") -> Rejected:
    message = f"{field} is {repr(value)[:96]}; allowed: {allowed}"
    return Rejected(refusal(Code.INVALID_ARGUMENT, reason, message=message, field=field, allowed=allowed))


def check_range(value: int, field: str, minimum: int, maximum: int) -> None:
    if not minimum <= value <= maximum:
        raise invalid_error(field, value, f"{minimum} to {maximum}", "VALUE_OUT_OF_RANGE")


def key_reused(start: str, key: str, **facts: str) -> Rejected:
    message = (
        f"{start} with the key {key!r} and another payload, so nothing was started. "
        "If this is new work, use a new key. If it is the same work, send the same payload as the first time"
    )
    return conflict("RECORD_MISMATCH", message, key=key, **facts)


def check_sizes(request: Any, prefix: str = "", /, **maximums: int) -> None:
    """Check the size of each named field in bytes. ``prefix`` is the path of ``request`` in errors."""
    for name, maximum in maximums.items():
        value = getattr(request, name)
        field = prefix + name
        size = len(value.encode() if isinstance(value, str) else value)
        if size > maximum:
            message = f"{field} has {size} bytes; allowed: at most {maximum} (a fixed limit)"
            raise Rejected(refusal(Code.INVALID_ARGUMENT, "FIELD_TOO_LARGE", message=message, field=field))


def check_reason(request: Any) -> None:
    if not request.reason.strip():
        raise invalid_error("reason", request.reason, "text that is not empty", "FIELD_REQUIRED")
    check_sizes(request, reason=1_024)


def check_lease_name(name: str, field: str = "name") -> None:
    if not 0 < len(name.encode()) <= 256 or not name.isprintable() or name.strip(" /") != name:
        allowed = "1 to 256 bytes of printable UTF-8 without a space or a slash at either end"
        raise invalid_error(field, name, allowed, "NAME_INVALID")


def check_job_name(name: str, field: str = "name") -> None:
    fits = 0 < len(name.encode()) <= 128 and name.isprintable() and name.strip() == name
    if not fits or "/" in name or name.endswith("*"):
        allowed = "1 to 128 bytes of printable UTF-8 without '/', outer spaces, or '*' at the end"
        raise invalid_error(field, name, allowed, "NAME_INVALID")


def check_key(key: str) -> None:
    if not 0 < len(key.encode()) <= 512 or key.isspace():
        raise invalid_error("key", key, "1 to 512 bytes of UTF-8, not only white space", "KEY_INVALID")
