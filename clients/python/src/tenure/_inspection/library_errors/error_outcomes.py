"""Decides from an effect's exception whether the effect was not done, or is in doubt (it may have happened).

Libraries are recognized by the names of their classes, so this module imports none of them. If a library's attribute is
not where this module expects it, the effect is in doubt. docs/guide/steps-and-effects.md has a summary.

An error describes only the last try of a request. HTTP libraries retry and follow redirects unasked, so their errors
prove nothing unless the caller has observed the tries (host_process/requests.py).

A *rejection* proves that a request was not processed. A *restored* error was rebuilt for a replay. It has no traceback,
so it carries the outcomes of its original. `outcome_of` explains ``handled``, ``retries_known`` and ``trusts_503``.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator
from traceback import walk_tb
from typing import Any, Final, Literal

from tenure._base.errors import NotDone, RecordInProgress
from tenure._base.marks import Mark
from tenure._base.stored_response import ErrorResponse, StoredResponse

Outcome = Literal["in_doubt", "not_done"]
IN_DOUBT: Final = "in_doubt"
NOT_DONE: Final = "not_done"

# At most this many errors of an exception chain or group are examined. If there are more, the effect is in doubt.
ERRORS_MAX = 1000
WRAPPERS_MAX = 20
# The attribute of a replayed error with the original's outcome for each pair of ``retries_known`` and ``trusts_503``.
_RESTORED = "_tenure_outcomes"
_MODES = ((False, True), (False, False), (True, True), (True, False))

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
# The requests of these packages can be observed, which shows whether a rejection answers the first try.
HTTP_CLIENTS = {
    "aiohttp", "anthropic", "botocore", "httpx", "openai", "requests", "resend", "slack_sdk", "stripe", "urllib",
    "urllib3",
}  # fmt: skip

# These redirects ask for the same request at another address.
RESEND_STATUSES = (307, 308)

# JSON-RPC codes for an unknown method, invalid parameters, and the preconditions of MCP. The codes for a parse error
# and an invalid request are missing, because the SDK also uses them for a response that it cannot read.
MCP_REJECTIONS = {-32601, -32602, -32020, -32021, -32022, -32042}
SLACK_REJECTIONS = re.compile(
    r"rate_?limited|(invalid|missing|no|not|too_many|token|restricted)_\w+|\w+_(not_found|too_long|denied)|is_archived"
)
SLACK_DOUBTS = {"internal_error", "fatal_error", "request_timeout", "service_unavailable"}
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
POSTGRES_NOT_CONNECTED = re.compile(
    r"connection (failed|is bad|to server .* failed):|failed to resolve host|could not translate host name"
)
# SQLSTATE prefixes that leave the effect in doubt: a lost connection, an unknown completion, a server shutdown, a
# system error and an internal error.
SQLSTATES_IN_DOUBT = ("08", "40003", "57P", "58", "XX")


def outcome_of(
    error: BaseException, *, handled: BaseException | None = None, retries_known: bool = False, trusts_503: bool = False
) -> Outcome | None:
    """Return what ``error`` means for the effect that raised it, or None for an unknown kind of error.

    ``handled`` is the exception that the caller was already handling when the effect started. It is not examined.
    With ``retries_known``, the caller has observed the tries of the request, and judges the earlier ones itself.
    With ``trusts_503``, any 503, 307 or 308 is a rejection, as it is for a model's bill.
    """
    try:
        if _has_doubt(error, handled, retries_known, trusts_503):
            return IN_DOUBT
        return NOT_DONE if _is_not_done(error, handled, trusts_503, WRAPPERS_MAX) else None
    except Exception:  # noqa: BLE001 - a malformed error must not replace the original one
        return IN_DOUBT


def list_outcomes(error: BaseException) -> list[Outcome | None]:
    """Return every answer that `outcome_of` can give for ``error``."""
    return [
        outcome_of(error, retries_known=retries_known, trusts_503=trusts_503) for retries_known, trusts_503 in _MODES
    ]


def restore_outcomes(error: BaseException, outcomes: list[Outcome | None]) -> None:
    """Give a rebuilt error the outcomes of the original, whose traceback and request it lacks."""
    if list_outcomes(error) != outcomes:
        vars(error)[_RESTORED] = outcomes


def _restored_outcome(error: BaseException, retries_known: bool, trusts_503: bool) -> Outcome | None:
    outcomes: list[Outcome | None] = vars(error)[_RESTORED]  # in the order of _MODES
    return outcomes[_MODES.index((retries_known, trusts_503))]


def _has_doubt(first: BaseException, handled: BaseException | None, retries_known: bool, trusts_503: bool) -> bool:
    """Return whether ``first``, or any error linked to it, suggests that the effect may have happened."""
    # Each item is an error, and whether it was reached through a failure to connect.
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
        # The errors that are not examined could hide a doubt.
        if len(seen) > ERRORS_MAX:
            return True

        # A restored outcome already covers the linked errors.
        if _RESTORED in vars(error):
            if _restored_outcome(error, retries_known, trusts_503) == IN_DOUBT:
                return True
            continue
        if not connecting:
            outcome = _classify(error, handled, trusts_503)
            if outcome == IN_DOUBT or (not retries_known and _may_hide_earlier_try(error, outcome)):
                return True
            if _states_not_done(error):  # The function's statement overrides the errors behind it.
                continue
            connecting = outcome == NOT_DONE and _failed_to_connect(error)

        pending += [(other, connecting) for other in _linked_errors(error) if other is not handled]
    return False


def _is_not_done(error: BaseException, handled: BaseException | None, trusts_503: bool, depth: int) -> bool:
    """Return whether ``error`` or its ``__cause__`` is a known rejection.

    ``__context__`` is ignored, because other code ran after that error was caught and may have had an effect.
    """
    if _classify(error, handled, trusts_503) == NOT_DONE:
        return True
    causes = error.exceptions if isinstance(error, BaseExceptionGroup) else (error.__cause__,)
    if depth <= 0:
        return False
    # A group is a rejection only if all of its members are.
    for cause in causes:
        if cause is None or cause is handled:
            return False
        if not _is_not_done(cause, handled, trusts_503, depth - 1):
            return False
    return True


def _classify(
    error: BaseException, handled: BaseException | None, trusts_503: bool, depth: int = WRAPPERS_MAX
) -> Outcome | None:
    """Classify one error, without regard to earlier tries."""
    if _RESTORED in vars(error):
        return _restored_outcome(error, retries_known=True, trusts_503=trusts_503)
    # The callers examine a group's members.
    if isinstance(error, BaseExceptionGroup):
        return None
    is_claimed_by_other_occurrence = isinstance(error, RecordInProgress) and error.reason == "EFFECT_CLAIMED"
    if is_claimed_by_other_occurrence or Mark.ENDED_A_WAIT.is_on(error):
        return NOT_DONE
    if not isinstance(error, Exception):  # cancellation, KeyboardInterrupt, SystemExit
        return IN_DOUBT
    if _failed_to_connect(error) or _states_not_done(error) or Mark.STOPPED_A_REQUEST.is_on(error):
        return NOT_DONE
    return _classify_by_protocol(error, handled, trusts_503, depth)


def _classify_by_protocol(
    error: Exception, handled: BaseException | None, trusts_503: bool, depth: int
) -> Outcome | None:
    """Classify an error by the codes of its protocol or SDK. HTTP is the default."""
    classes = _class_names(error)
    if "grpc.RpcError" in classes:
        return _classify_grpc(error)
    if classes & {"psycopg.Error", "asyncpg.PostgresError"}:
        return _classify_postgres(error, classes)
    if classes & {"smtplib.SMTPResponseException", "smtplib.SMTPRecipientsRefused"}:
        return _classify_smtp(error)
    if classes & {"mcp.MCPError", "mcp.McpError"}:
        rejected = _get(error, "error", "code") in MCP_REJECTIONS or "mcp.SessionNotFoundError" in classes
        return NOT_DONE if rejected else IN_DOUBT
    if "resend.ResendError" in classes and _get(error, "error_type") == "HttpClientError":
        # The SDK makes up status 500 for any error of its HTTP client.
        inner = error.__context__
        if inner is not None and depth > 0 and _is_not_done(inner, handled, trusts_503, depth - 1):
            return NOT_DONE
        return IN_DOUBT
    return _classify_http(error, classes, handled, trusts_503, depth)


def _classify_http(
    error: Exception, classes: set[str], handled: BaseException | None, trusts_503: bool, depth: int
) -> Outcome | None:
    """Classify an error by its HTTP status. If no status decides, classify it as an error of the transport."""
    status = _http_status(error, classes)
    # Slack reports its errors in the body of a successful response.
    if status == 200 and "slack_sdk.SlackApiError" in classes:
        return _classify_slack(error)
    if status is not None:
        outcome = _outcome_of_answer(status, error, trusts_503)
        if _is_from_http_client(error) or isinstance(error, ErrorResponse):
            return outcome
        # An unknown library may have retried unseen, so its status can show a doubt, but cannot prove a rejection.
        if status >= 400 and outcome == IN_DOUBT:
            return IN_DOUBT
    elif isinstance(error, ErrorResponse):
        return IN_DOUBT
    return _classify_transport(error, classes, handled, trusts_503, depth)


def _classify_transport(
    error: Exception, classes: set[str], handled: BaseException | None, trusts_503: bool, depth: int
) -> Outcome | None:
    """Classify a wrapper of another error, a timeout or a broken connection. Return None for any other error."""
    if classes & WRAPPERS:
        inner = next(_linked_errors(error), None)
        if inner is None or inner is handled or depth == 0:
            return IN_DOUBT
        return _classify(inner, handled, trusts_503, depth - 1) or IN_DOUBT
    if classes & INTERRUPTIONS or any("Timeout" in name for name in classes):
        return IN_DOUBT
    return IN_DOUBT if isinstance(error, OSError) and error.errno in NETWORK_ERRNOS else None


def _states_not_done(error: BaseException) -> bool:
    """Return whether ``error`` is a NotDone that no inner effect has already used as its proof."""
    return isinstance(error, NotDone) and not Mark.USED.is_on(error)


def _failed_to_connect(error: BaseException) -> bool:
    classes = _class_names(error)
    if classes & CONNECT_ERRORS:
        return True
    if "psycopg.OperationalError" in classes:
        return bool(POSTGRES_NOT_CONNECTED.match(str(error)))
    return Mark.FAILED_TO_CONNECT.is_on(error)


def _is_transport_detail(error: BaseException) -> bool:
    """Return whether ``error`` is a low-level error that a networking library caught itself."""
    catcher = next(_packages_passed(error), None)
    return (catcher is None or catcher in TRANSPORTS) and _package(type(error).__module__) in LOW_LEVEL


def _may_hide_earlier_try(error: BaseException, outcome: Outcome | None) -> bool:
    """Return whether ``error`` may follow a request that was processed, if nobody has observed its tries."""
    if isinstance(error, ErrorResponse):
        return not isinstance(error.response, StoredResponse)  # A replay or `explore` has built that one.
    # Some HTTP clients pass on the error of the JSON parser if they cannot read a successful response.
    if _is_from_http_client(error) or "json.JSONDecodeError" in _class_names(error):
        return True
    # tenacity also retries what is never observed, such as a query, and leaves no other trace on the last error.
    return outcome == NOT_DONE and (Mark.STOPPED_A_RETRY.is_on(error) or "tenacity" in _packages_passed(error))


# Protocols


def _http_status(error: BaseException, classes: set[str]) -> int | None:
    if "urllib3.ResponseError" in classes:  # urllib3 keeps the last status only in the message
        found = re.search(r"too many (\d{3}) ", str(error))
        return int(found[1]) if found else None
    if "resend.ResendError" in classes:
        code = str(_get(error, "code"))
        return int(code) if code.isdigit() else None
    candidates = (
        _get(error, "status_code"),
        _get(error, "http_status"),
        _get(error, "status"),
        _get(error, "response", "status_code"),
        _get(error, "response", "status"),
        _get(error, "response", "ResponseMetadata", "HTTPStatusCode"),
    )
    return next((each for each in candidates if isinstance(each, int) and 100 <= each < 600), None)


def outcome_of_status(status: int) -> Outcome:
    """Return what an HTTP status other than success means for the request that it answers."""
    if status in (408, 499):  # A timeout or a closed connection can follow the work.
        return IN_DOUBT
    rejected = 400 <= status < 500 or status in (*RESEND_STATUSES, 501, 503, 505, 529)
    return NOT_DONE if rejected else IN_DOUBT


def outcome_of_response(response: object, *, trusts_503: bool = False) -> Outcome:
    """Return what an observed response means for its request. Anything but a rejection is in doubt."""
    return outcome_of(ErrorResponse(response), retries_known=True, trusts_503=trusts_503) or IN_DOUBT


def _outcome_of_answer(status: int, error: BaseException, trusts_503: bool) -> Outcome:
    """Return the outcome for an HTTP status. ``error`` has the headers of the response, if they are known."""
    # A server can act and then redirect with any status, so whatever follows a redirect proves nothing.
    if status in RESEND_STATUSES and not trusts_503:
        return IN_DOUBT
    # A proxy can answer 503 after it has forwarded the request, so a 503 alone proves no rejection.
    if status == 503 and not trusts_503 and not _has_retry_after(error):
        return IN_DOUBT
    return outcome_of_status(status)


def _has_retry_after(error: BaseException) -> bool:
    for path in (("headers",), ("response", "headers"), ("response", "ResponseMetadata", "HTTPHeaders")):
        headers = _get(error, *path) or ()
        if any(str(name).lower() == "retry-after" for name in headers):
            return True
    return False


def _classify_slack(error: BaseException) -> Outcome | None:
    """Classify the error code that Slack sends with status 200."""
    code = _get(error, "response", "data", "error")
    # For a body that is not JSON, the SDK puts a sentence in place of the code.
    if not isinstance(code, str) or not code.isidentifier() or code in SLACK_DOUBTS:
        return IN_DOUBT
    return NOT_DONE if SLACK_REJECTIONS.fullmatch(code) else None


def _classify_grpc(error: Any) -> Outcome:
    code = error.code().name
    details = error.details() or ""
    if code == "UNAVAILABLE":
        return NOT_DONE if GRPC_NOT_CONNECTED.match(details) else IN_DOUBT
    if "message larger than max" in details and not details.startswith(("SERVER", "Sent")):
        return IN_DOUBT  # The server processed the request, and only its response exceeded the size limit.
    return NOT_DONE if code in GRPC_REJECTIONS else IN_DOUBT


def _classify_postgres(error: BaseException, classes: set[str]) -> Outcome | None:
    """Classify by the SQLSTATE. Without one, the server has not answered, and a connection error is a doubt."""
    if sqlstate := _get(error, "sqlstate") or _get(error, "pgcode"):
        return IN_DOUBT if sqlstate.startswith(SQLSTATES_IN_DOUBT) else NOT_DONE
    has_known_driver = hasattr(error, "sqlstate") or hasattr(error, "pgcode")
    if not has_known_driver:
        return IN_DOUBT  # Nothing shows whether the server has answered.
    return IN_DOUBT if classes & {"psycopg.OperationalError", "psycopg.InterfaceError"} else None


def _classify_smtp(error: Any) -> Outcome:
    # smtplib raises the base class for a failed QUIT, and for a reply that it cannot read. Applications raise the other
    # one themselves, if only some recipients have got the message.
    if type(error).__name__ == "SMTPResponseException" or "smtplib.SMTPRecipientsRefused" in _class_names(error):
        return IN_DOUBT
    return NOT_DONE if 400 <= error.smtp_code < 600 else IN_DOUBT


# Inspection


def _linked_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors that ``error`` refers to, the most direct explanation first."""
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    from_sidecar = "tenure.Definite" in _class_names(error)
    for other in (error.__cause__, _get(error, "reason"), *error.args, *members, error.__context__):
        if not isinstance(other, BaseException):
            continue
        # Skip the gRPC error behind one of Tenure's Definite errors. Definite already proves that the call had no
        # effect, and the gRPC status alone could suggest otherwise.
        if from_sidecar and "grpc.RpcError" in _class_names(other):
            continue
        yield other


def _get(value: Any, *path: str) -> Any:
    """Follow attributes, or the keys of dictionaries and headers. Return None if one is missing."""
    for name in path:
        try:
            # A name with a hyphen is a header's, and the classes that hold headers are usually no dicts.
            value = value[name] if isinstance(value, dict) or "-" in name else getattr(value, name)
        except Exception:  # noqa: BLE001 - httpx, for one, raises RuntimeError for an unset property
            return None
    return value


def _package(module: object) -> str:
    package = str(module).partition(".")[0]
    return ALIASES.get(package, package)


def _class_names(error: BaseException) -> set[str]:
    return {f"{_package(each.__module__)}.{each.__name__}" for each in type(error).__mro__}


def _is_from_http_client(error: BaseException) -> bool:
    return any(_package(each.__module__) in HTTP_CLIENTS for each in type(error).__mro__)


def _packages_passed(error: BaseException) -> Iterator[str]:
    """Yield the packages in the traceback of ``error``, from the one that caught it to the one that raised it."""
    return (_package(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__))
