"""Decides from an effect's exception whether the effect was not done, or is in doubt (it may have happened).

Libraries are recognized by class and module names, so this module imports none of them. If the exception alone does not
show whether the request was sent, the frames of its traceback are examined. docs/reference/effect-errors.md lists the
rules.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator
from traceback import walk_tb
from types import FrameType
from typing import Any, Final, Literal

__all__ = ["IN_DOUBT", "NOT_DONE", "Outcome", "outcome_of", "outcome_of_response", "outcome_of_status"]

Outcome = Literal["in_doubt", "not_done"]
IN_DOUBT: Final = "in_doubt"
NOT_DONE: Final = "not_done"

# At most this many errors of an exception chain or group are examined. If there are more, the effect is in doubt.
ERRORS_MAX = 1000
WRAPPERS_MAX = 20

# Maps forks and successors of a library to the original library, whose class names they have kept.
ALIASES = {"httpx2": "httpx", "httpcore2": "httpcore", "psycopg2": "psycopg", "aiobotocore": "botocore"}

# These errors are raised only before a request is sent.
CONNECT_ERRORS = {
    "aiohttp.ClientConnectorError",
    "aiohttp.ConnectionTimeoutError",
    "botocore.ConnectTimeoutError",
    "botocore.EndpointConnectionError",
    "builtins.ConnectionRefusedError",
    "httpcore.ConnectError",
    "httpcore.ConnectTimeout",
    "httpcore.PoolTimeout",
    "httpx.ConnectError",
    "httpx.ConnectTimeout",
    "httpx.PoolTimeout",
    "psycopg.ConnectionTimeout",
    "psycopg_pool.PoolTimeout",
    "requests.ConnectTimeout",
    "socket.gaierror",
    "ssl.SSLCertVerificationError",
    "urllib3.ConnectTimeoutError",
    "urllib3.EmptyPoolError",
    "urllib3.NewConnectionError",
}
# These errors wrap another error and can be raised in any phase of a request, so the wrapped error decides the outcome.
# If the wrapped error is not recognized, the effect is in doubt.
WRAPPERS = {
    "anthropic.APIConnectionError",
    "botocore.ConnectionError",
    "botocore.HTTPClientError",
    "openai.APIConnectionError",
    "redis.ConnectionError",
    "requests.ConnectionError",
    "requests.ReadTimeout",
    "requests.RetryError",
    "stripe.APIConnectionError",
    "urllib.URLError",
    "urllib3.MaxRetryError",
    "urllib3.ProtocolError",
    "urllib3.ProxyError",
    "urllib3.ReadTimeoutError",
    "urllib3.SSLError",
}
# These errors leave the effect in doubt, unless they are raised while connecting. The same rule applies to any class
# with "Timeout" in its name.
INTERRUPTIONS = {
    "aiohttp.ClientConnectionError",
    "aiohttp.ClientPayloadError",
    # aiohttp raises this for a malformed response. It wraps it in an error with status 400, which looks like a
    # rejection although the server never sent that status.
    "aiohttp.HttpProcessingError",
    "aiohttp.RedirectClientError",
    "aiohttp.TooManyRedirects",
    "anyio.BrokenResourceError",
    "anyio.EndOfStream",
    "asyncio.IncompleteReadError",
    "botocore.IncompleteReadError",
    "botocore.ResponseParserError",
    "builtins.ConnectionError",
    "concurrent.BrokenExecutor",
    "concurrent.CancelledError",
    "http.BadStatusLine",
    "http.IncompleteRead",
    "http.LineTooLong",
    "httpcore.NetworkError",
    "httpcore.RemoteProtocolError",
    "httpx.DecodingError",
    "httpx.NetworkError",
    "httpx.RemoteProtocolError",
    "httpx.TooManyRedirects",
    "requests.ChunkedEncodingError",
    "requests.ContentDecodingError",
    "requests.TooManyRedirects",
    "smtplib.SMTPServerDisconnected",
    "ssl.SSLError",
    "tenure.Indefinite",
    "tenure.LeaseLost",
    "tenure.RunEnded",
    "urllib3.DecodeError",
}
# These error numbers do not prove that the request was never sent, because they can also occur on an established
# connection.
NETWORK_ERRNOS = {errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETRESET, errno.ENETUNREACH}

# Functions that run before a request or message is sent.
CONNECT_FUNCTIONS = {
    "asyncio.create_connection",
    "psycopg.connect",
    "smtplib.connect",
    "smtplib.ehlo",
    "smtplib.helo",
    "smtplib.login",
    "smtplib.mail",
    "smtplib.rcpt",
    "smtplib.starttls",
    "socket.create_connection",
    "ssl.do_handshake",
    "ssl.wrap_socket",
    "urllib3.create_connection",
}
# Functions that run after the server has accepted a request: they follow a redirect, read a body or disconnect.
AFTER_RESPONSE_FUNCTIONS = {
    "aiohttp.json",
    "anthropic.__stream__",
    "anthropic._process_response",
    "httpx.json",
    "openai.__stream__",
    "openai._process_response",
    "requests.json",
    "requests.resolve_redirects",
    "smtplib.__exit__",
    "smtplib.quit",
    "urllib.http_error_302",
}
# Packages that catch a low-level error while connecting, and raise one of CONNECT_ERRORS for it.
TRANSPORTS = {
    "aiohappyeyeballs",
    "aiohttp",
    "anyio",
    "asyncio",
    "contextlib",
    "httpcore",
    "smtplib",
    "socket",
    "urllib3",
}
LOW_LEVEL = {"anyio", "asyncio", "builtins", "ssl"}
# This module can detect the automatic retries of these packages. It can therefore tell whether a rejection answers the
# first try, or follows a try that may have taken effect.
HTTP_CLIENTS = {"aiohttp", "anthropic", "botocore", "httpx", "openai", "requests", "stripe", "urllib", "urllib3"}
# For each library's retry loop: the name of its counter variable, and the counter's value during the first try.
RETRY_COUNTERS = {
    "anthropic": ("retries_taken", 0),
    "botocore": ("attempts", 1),
    "openai": ("retries_taken", 0),
    "stripe": ("num_retries", 0),
}

GRPC_REJECTIONS = {
    "ABORTED",
    "ALREADY_EXISTS",
    "FAILED_PRECONDITION",
    "INVALID_ARGUMENT",
    "NOT_FOUND",
    "OUT_OF_RANGE",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "UNAUTHENTICATED",
    "UNIMPLEMENTED",
}
GRPC_NOT_CONNECTED = re.compile(r"failed to connect to all addresses|DNS resolution failed|errors resolving")
# SQLSTATE prefixes that leave the effect in doubt: a lost connection, an unknown completion, a server shutdown, a
# system error and an internal error.
SQLSTATES_IN_DOUBT = ("08", "40003", "57P", "58", "XX")


def outcome_of(
    error: BaseException, *, handled: BaseException | None = None, retries_known: bool = False, strict: bool = False
) -> Outcome | None:
    """Return what ``error`` means for the effect that raised it, or None for an unknown kind of error.

    ``handled`` is the exception that the caller was already handling when the effect started. It is not examined.
    With ``retries_known``, the caller has seen a library's earlier tries itself, so they cause no doubt here.
    """
    try:
        if _has_doubt(error, handled, retries_known):
            return IN_DOUBT
        return NOT_DONE if _is_not_done(error, handled, WRAPPERS_MAX) else None
    except Exception:  # noqa: BLE001 - a malformed error must not replace the original one
        return IN_DOUBT


def _has_doubt(first: BaseException, handled: BaseException | None, retries_known: bool) -> bool:
    """Return whether ``first``, or any error linked to it, suggests that the effect may have happened."""
    pending = [(first, False)]
    seen: set[tuple[int, bool]] = set()
    while pending:
        error, connecting = pending.pop()
        # Track whether this error is only the low-level cause of a failure to connect. Such a timeout or reset is
        # harmless, because no request was sent. One that the application caught before it reconnected still leaves the
        # effect in doubt.
        connecting = connecting and _is_transport_detail(error)
        if (id(error), connecting) in seen:
            continue
        seen.add((id(error), connecting))
        if len(seen) > ERRORS_MAX:
            return True
        if not connecting:
            outcome = _classify(error, handled)
            # A budget or a limit can stop the retry of a request whose first try was processed.
            rejected = outcome == NOT_DONE or _get(error, "_stopped_a_request")
            if outcome == IN_DOUBT or (rejected and not retries_known and _may_hide_earlier_request(error)):
                return True
            connecting = outcome == NOT_DONE and _failed_to_connect(error)
        pending += [(other, connecting) for other in _linked_errors(error) if other is not handled]
        pending += [(entry.error, False) for entry in _urllib3_history(error) if entry.error is not None]
    return False


def _is_not_done(error: BaseException, handled: BaseException | None, depth: int) -> bool:
    """Return whether ``error`` or its ``__cause__`` is a known rejection.

    ``__context__`` is ignored, because other code ran after that error was caught and may have had an effect.
    """
    if _classify(error, handled) == NOT_DONE:
        return True
    causes = error.exceptions if isinstance(error, BaseExceptionGroup) else (error.__cause__,)
    return depth > 0 and all(
        cause is not None and cause is not handled and _is_not_done(cause, handled, depth - 1) for cause in causes
    )


def _classify(error: BaseException, handled: BaseException | None, depth: int = WRAPPERS_MAX) -> Outcome | None:
    """Classify one error, without regard to earlier tries."""
    if isinstance(error, BaseExceptionGroup):
        return None
    if not isinstance(error, Exception):  # cancellation, KeyboardInterrupt, SystemExit
        return IN_DOUBT
    classes, functions = _class_names(error), _function_names(error)
    packages = {name.partition(".")[0] for name in classes}
    if functions & AFTER_RESPONSE_FUNCTIONS:
        return IN_DOUBT
    if _failed_to_connect(error):
        return NOT_DONE
    if "grpc.RpcError" in classes:
        return _classify_grpc(error)
    if classes & {"psycopg.Error", "asyncpg.PostgresError"}:
        return _classify_postgres(error, classes)
    if classes & {"smtplib.SMTPResponseException", "smtplib.SMTPRecipientsRefused"}:
        return _classify_smtp(error)
    if (status := _http_status(error, classes)) is not None:
        outcome = outcome_of_status(status)
        if packages & HTTP_CLIENTS:
            return outcome
        if status >= 400 and outcome == IN_DOUBT:
            return IN_DOUBT
    if classes & WRAPPERS:
        inner = next(_linked_errors(error), None)
        if inner is None or inner is handled or depth == 0:
            return IN_DOUBT
        return _classify(inner, handled, depth - 1) or IN_DOUBT
    if classes & INTERRUPTIONS or any("Timeout" in name for name in classes):
        return IN_DOUBT
    return IN_DOUBT if isinstance(error, OSError) and error.errno in NETWORK_ERRNOS else None


def _failed_to_connect(error: BaseException) -> bool:
    classes = _class_names(error)
    if classes & CONNECT_ERRORS:
        return True
    is_io_error = isinstance(error, OSError) or "psycopg.Error" in classes
    return is_io_error and bool(_function_names(error) & CONNECT_FUNCTIONS)


def _is_transport_detail(error: BaseException) -> bool:
    """Return whether ``error`` is a low-level error that a networking library caught itself."""
    catcher = next(_frames(error), None)
    caught_by_transport = catcher is None or _frame_package(catcher) in TRANSPORTS
    return caught_by_transport and _package(type(error).__module__) in LOW_LEVEL


# Protocols


def _http_status(error: BaseException, classes: set[str]) -> int | None:
    if "urllib3.ResponseError" in classes:  # urllib3 keeps the last status only in the message
        found = re.search(r"too many (\d{3}) ", str(error))
        return int(found[1]) if found else None
    candidates = (
        _get(error, "status_code"),
        _get(error, "http_status"),
        _get(error, "status"),
        _get(error, "response", "status_code"),
        _get(error, "response", "ResponseMetadata", "HTTPStatusCode"),
    )
    return next((each for each in candidates if isinstance(each, int) and 100 <= each < 600), None)


def outcome_of_status(status: int) -> Outcome:
    """Return what an HTTP status other than success means for the request that it answers."""
    rejected = status in (307, 308, 501, 503, 505, 529) or (400 <= status < 500 and status not in (408, 499))
    return NOT_DONE if rejected else IN_DOUBT


def outcome_of_response(response: object, *, strict: bool) -> Outcome:
    """Return what the response of any HTTP library means for its request. Anything but a rejection is in doubt."""
    status = _get(response, "status_code") or _get(response, "status")
    if not isinstance(status, int) or (strict and status == 503 and not _get(response, "headers", "Retry-After")):
        return IN_DOUBT
    return outcome_of_status(status)


def _classify_grpc(error: Any) -> Outcome:
    code, details = error.code().name, error.details() or ""
    if code == "UNAVAILABLE":
        return NOT_DONE if GRPC_NOT_CONNECTED.match(details) else IN_DOUBT
    if "message larger than max" in details and not details.startswith(("SERVER", "Sent")):
        return IN_DOUBT  # The server processed the request, and only its response exceeded the size limit.
    return NOT_DONE if code in GRPC_REJECTIONS else IN_DOUBT


def _classify_postgres(error: BaseException, classes: set[str]) -> Outcome | None:
    if sqlstate := _get(error, "sqlstate") or _get(error, "pgcode"):
        return IN_DOUBT if sqlstate.startswith(SQLSTATES_IN_DOUBT) else NOT_DONE
    return IN_DOUBT if classes & {"psycopg.OperationalError", "psycopg.InterfaceError"} else None


def _classify_smtp(error: BaseException) -> Outcome:
    code = _get(error, "smtp_code")
    if code is None:
        # An error without a code reports refused recipients. If smtplib raised it, no recipient got the message. If the
        # application raised it, some recipients may have got the message.
        return NOT_DONE if "smtplib.sendmail" in _function_names(error) else IN_DOUBT
    # smtplib itself makes up code 500 for an overlong reply. That code is not a rejection by the server.
    invented = "smtplib.getreply" in _function_names(error)
    return NOT_DONE if 400 <= code < 600 and not invented else IN_DOUBT


# Retries and redirects


def _may_hide_earlier_request(error: BaseException) -> bool:
    """Return whether the library sent an earlier request that may have been processed."""
    if _get(error, "request", "headers", "x-stainless-retry-count") not in (None, "0"):
        return True
    if _get(error, "response", "ResponseMetadata", "RetryAttempts"):
        return True
    # A response history means that the library followed a redirect, so the server answered an earlier request.
    if _get(error, "response", "history") or _get(error, "history"):
        return True
    if any(entry.status and outcome_of_status(entry.status) == IN_DOUBT for entry in _urllib3_history(error)):
        return True
    if "stripe.StripeError" in _class_names(error) and _stripe_may_have_retried(error):
        return True
    return any(_is_later_request(frame) for frame in _frames(error))


def _is_later_request(frame: FrameType) -> bool:
    package = _frame_package(frame)
    if package in RETRY_COUNTERS:
        variable, first = RETRY_COUNTERS[package]
        count = frame.f_locals.get(variable)
        return isinstance(count, int) and count > first
    if package == "tenacity":
        return (_get(frame.f_locals.get("retry_state"), "attempt_number") or 1) > 1
    return package in ("aiohttp", "httpx") and bool(frame.f_locals.get("history"))


def _urllib3_history(error: BaseException) -> list[Any]:
    """Return the earlier tries of a urllib3 ``Retry``, which records the error or status of each."""
    policies = [_get(error, "response", "raw", "retries")]
    policies += [frame.f_locals.get("retries") for frame in _frames(error) if _frame_package(frame) == "urllib3"]
    return list(max((_get(policy, "history") or () for policy in policies), key=len))


def _stripe_may_have_retried(error: BaseException) -> bool:
    """Return whether Stripe may have processed an earlier try of the request that it has now rejected.

    A retry by Stripe's library has the same idempotency key, so it normally receives the stored response of the first
    try. The exceptions are conflicts, rate limits and overload. The error does not record whether there was a retry, so
    assume one in these three cases, unless retries were disabled.
    """
    status = _get(error, "http_status")
    if status is None or (status < 500 and status not in (409, 429) and _get(error, "code") != "rate_limit"):
        return False
    if status == 409:  # another request with this idempotency key is in progress
        return True
    for frame in _frames(error):
        if frame.f_globals.get("__name__") == "stripe._api_requestor" and "options" in frame.f_locals:
            retries = _get(frame.f_locals["options"], "max_network_retries")
            if retries is None:
                retries = getattr(_get(frame.f_locals.get("self"), "_options"), "max_network_retries", True)
            return bool(retries)
    return True


# Inspection


def _linked_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors that ``error`` refers to, the most direct explanation first."""
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    from_sidecar = "tenure.Definite" in _class_names(error)
    for other in (error.__cause__, _get(error, "reason"), *error.args, *members, error.__context__):
        # Skip the gRPC error behind one of Tenure's Definite errors. Definite already proves that the call had no
        # effect, and the gRPC status alone could suggest otherwise.
        if isinstance(other, BaseException) and not (from_sidecar and "grpc.RpcError" in _class_names(other)):
            yield other


def _get(value: Any, *path: str) -> Any:
    """Follow attributes, or the keys of dictionaries and headers. Return None if one is missing."""
    for name in path:
        try:
            value = value[name] if isinstance(value, dict) or "-" in name else getattr(value, name)
        except Exception:  # noqa: BLE001 - httpx, for one, raises RuntimeError for an unset property
            return None
    return value


def _package(module: object) -> str:
    package = str(module).partition(".")[0]
    return ALIASES.get(package, package)


def _class_names(error: BaseException) -> set[str]:
    return {f"{_package(each.__module__)}.{each.__name__}" for each in type(error).__mro__}


def _frames(error: BaseException) -> Iterator[FrameType]:
    """Yield the frames from the one that caught ``error`` to the one that raised it."""
    return (frame for frame, _ in walk_tb(error.__traceback__))


def _frame_package(frame: FrameType) -> str:
    return _package(frame.f_globals.get("__name__"))


def _function_names(error: BaseException) -> set[str]:
    return {f"{_frame_package(frame)}.{frame.f_code.co_name}" for frame in _frames(error)}
