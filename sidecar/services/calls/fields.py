"""Validation of request fields. Each error names the field, its value (truncated) and the allowed values.

Allowed:
* tenant: 1 to 64 characters out of a-z, A-Z, 0-9, ``.``, ``_`` and ``-``, and configured on this sidecar;
* lease name: 1 to 256 bytes of printable UTF-8 (no control characters), without a space or a slash at either end;
* job name: 1 to 128 bytes of printable UTF-8, without a slash, a space at either end, or a ``*`` at the end;
* idempotency key: 1 to 512 bytes of UTF-8, not only white space;
* ids (session, request): at most 128 bytes, printable;
* free text (metadata, agent info, errors, actor, reason): any UTF-8 up to the field's limit.

The protobuf parser has already rejected invalid UTF-8 (see handlers.py).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.field_bounds import JOB_NAME_BYTES_MAX, URL_BYTES_MAX, WALL_MAX_MS
from sidecar.services.calls.errors import ApiError, Problem, problem, shorten

SESSION_ID_BYTES_MAX = 128
NODE_ID_BYTES_MAX = 128
TOKEN_MAX = 2**63 - 1
ATTEMPT_MAX = 2**31 - 1
# Longer deadlines are capped at this value.
DEADLINE_MAX_MS = field_bounds.WAIT_MAX_MS + 60_000

_TENANT = re.compile(r"[A-Za-z0-9._-]+")
_SHOWN_BYTES_MAX = 64


def invalid(what: Problem, field: str, value: object, allowed: str) -> ApiError:
    """Build an error that names the field, its value and the allowed values."""
    shown = shorten(repr(value) if isinstance(value, (str, bytes)) else str(value), _SHOWN_BYTES_MAX)
    return problem(what, f"{field} is {shown}; allowed: {allowed}", field=field, value=shown, allowed=allowed)


def size_of(text: str) -> int:
    """Return the length of ``text`` in UTF-8 bytes."""
    return len(text) if text.isascii() else len(text.encode())


def tenant(value: str, configured: Sequence[str], field: str = "tenant") -> str:
    """Validate a tenant name. A well-formed name that is not configured on this sidecar gives NOT_FOUND."""
    if value in configured:
        return value
    if not _TENANT.fullmatch(value) or len(value) > field_bounds.TENANT_BYTES_MAX:
        allowed = f"1 to {field_bounds.TENANT_BYTES_MAX} characters out of a-z, A-Z, 0-9, '.', '_' and '-'"
        raise invalid(Problem.TENANT_INVALID, field, value, allowed)
    message = f"this sidecar has no tenant {value!r}; check the sidecar's TENURE_TENANTS setting"
    raise problem(Problem.TENANT_NOT_FOUND, message, field=field, value=value)


def lease_name(value: str, field: str = "name") -> str:
    if (
        not value
        or size_of(value) > field_bounds.NAME_BYTES_MAX
        or not value.isprintable()
        or value.strip(" /") != value
    ):
        allowed = (
            f"1 to {field_bounds.NAME_BYTES_MAX} bytes of printable UTF-8 without a space or a slash at either end"
        )
        raise invalid(Problem.NAME_INVALID, field, value, allowed)
    return value


def job_name(value: str, field: str = "name") -> str:
    fits = size_of(value) <= JOB_NAME_BYTES_MAX and value.isprintable() and value.strip() == value
    if not value or not fits or "/" in value or value.endswith("*"):
        allowed = f"1 to {JOB_NAME_BYTES_MAX} bytes of printable UTF-8 without '/', outer spaces, or '*' at the end"
        raise invalid(Problem.NAME_INVALID, field, value, allowed)
    return value


def url(value: str, field: str) -> str:
    allowed = f"an http or https URL of at most {URL_BYTES_MAX} bytes"
    if not value:
        raise problem(Problem.FIELD_REQUIRED, f"{field} is required: {allowed}", field=field, allowed=allowed)
    text(value, field, URL_BYTES_MAX)
    if not _is_http_url(value):
        raise invalid(Problem.FIELD_INVALID, field, value, allowed)
    return value


def _is_http_url(value: str) -> bool:
    try:
        parts = urlsplit(value)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and value.isprintable() and " " not in value
    except ValueError:
        return False


def job_patterns(values: Sequence[str]) -> tuple[str, ...]:
    """Validate job names and prefixes ending in ``*``. Return them in order, without duplicates."""
    number(len(values), "jobs", 0, field_bounds.SERVED_JOBS_MAX)
    for index, value in enumerate(values):
        if value.endswith("*"):
            prefix = value.removesuffix("*")
            if (
                size_of(prefix) > JOB_NAME_BYTES_MAX
                or not prefix.isprintable()
                or "/" in prefix
                or prefix.endswith("*")
            ):
                allowed = "a job name, or a prefix followed by one '*'"
                raise invalid(Problem.NAME_INVALID, f"jobs[{index}]", value, allowed)
        else:
            job_name(value, f"jobs[{index}]")
    return tuple(dict.fromkeys(values))


def key(value: str) -> str:
    if not value or size_of(value) > field_bounds.KEY_BYTES_MAX or value.isspace():
        allowed = f"1 to {field_bounds.KEY_BYTES_MAX} bytes of UTF-8, not only white space"
        raise invalid(Problem.KEY_INVALID, "key", value, allowed)
    return value


def identifier(value: str, field: str, bytes_max: int) -> str:
    """Validate a required id, such as a session id or a node id."""
    if not value:
        raise problem(Problem.FIELD_REQUIRED, f"{field} is required", field=field)
    return optional_identifier(value, field, bytes_max)


def optional_identifier(value: str, field: str, bytes_max: int) -> str:
    if size_of(value) > bytes_max or not value.isprintable():
        raise invalid(Problem.FIELD_INVALID, field, value, f"at most {bytes_max} bytes, printable")
    return value


def session_id(value: str, field: str = "session_id") -> str:
    return identifier(value, field, SESSION_ID_BYTES_MAX)


def run_id(value: str) -> str:
    return identifier(value, "run_id", field_bounds.RUN_ID_BYTES_MAX)


def request_id(value: str) -> str:
    """Validate a request id. It may be empty, in which case the sidecar generates an id."""
    return optional_identifier(value, "request_id", field_bounds.REQUEST_ID_BYTES_MAX)


def text(value: str, field: str, bytes_max: int) -> str:
    """Validate free text, which may be empty."""
    size = size_of(value)
    if size > bytes_max:
        raise too_large(field, size, bytes_max)
    return value


def required_text(value: str, field: str, bytes_max: int) -> str:
    if not value.strip():
        raise problem(Problem.FIELD_REQUIRED, f"{field} is required", field=field)
    return text(value, field, bytes_max)


def reason(value: str) -> str:
    """Validate the reason that an operator must give for a change."""
    return required_text(value, "reason", field_bounds.REASON_BYTES_MAX)


def payload(value: bytes, field: str, bytes_max: int) -> bytes:
    if len(value) > bytes_max:
        raise too_large(field, len(value), bytes_max)
    return value


def too_large(field: str, size: int, bytes_max: int) -> ApiError:
    return problem(
        Problem.FIELD_TOO_LARGE,
        f"{field} has {size} bytes; allowed: at most {bytes_max} (a fixed limit)",
        field=field,
        size_bytes=size,
        limit_bytes=bytes_max,
    )


def number(value: int, field: str, least: int, most: int) -> int:
    if not least <= value <= most:
        raise invalid(Problem.VALUE_OUT_OF_RANGE, field, value, f"{least} to {most}")
    return value


def optional_number(message: Any, field: str, least: int, most: int, default: int) -> int:
    """Validate and return a field that has presence, or return ``default`` if it is not set."""
    return number(getattr(message, field), field, least, most) if message.HasField(field) else default


def wall_ms(value: int, field: str) -> int:
    return number(value, field, 0, WALL_MAX_MS)


def token(value: int, field: str = "token") -> int:
    return number(value, field, 1, TOKEN_MAX)


def attempt(value: int) -> int:
    return number(value, "attempt", 1, ATTEMPT_MAX)


def choice(value: int, field: str, names: Mapping[int, str]) -> int:
    """Validate an enum value. This is needed because proto3 accepts unknown enum numbers."""
    if value not in names:
        raise invalid(Problem.FIELD_INVALID, field, value, ", ".join(names.values()))
    return value


def enum(message: Any, field: str, *, required: bool = True) -> int:
    """Validate and return an enum field. A required field must not have the value 0."""
    values = message.DESCRIPTOR.fields_by_name[field].enum_type.values
    allowed = {value.number: value.name for value in values if value.number or not required}
    return choice(getattr(message, field), field, allowed)


def labels(value: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Validate labels and sort them by name, so that equal requests produce equal commands."""
    number(len(value), "info.labels", 0, field_bounds.LABELS_MAX)
    for name, content in value.items():
        identifier(name, "info.labels (name)", field_bounds.INFO_FIELD_BYTES_MAX)
        text(content, f"info.labels[{shorten(name, 32)}]", field_bounds.INFO_FIELD_BYTES_MAX)
    return tuple(sorted(value.items()))
