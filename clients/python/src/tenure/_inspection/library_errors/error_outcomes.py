"""Decides from an effect's exception whether the effect was not done, or is in doubt (it may have happened).

Libraries are recognized by class and module names, so this module imports none of them. If the exception alone does not
show whether the request was sent, the frames of its traceback are examined. docs/guide/steps-and-effects.md has a
summary. If a library's attribute or local variable is not where this module expects it, the effect is in doubt.

A *rejection* proves that a request was not processed. A *restored* error was rebuilt for a replay. It has no traceback,
so it carries the outcomes of its original. `outcome_of` explains ``handled``, ``retries_known`` and ``trusts_503``.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator
from traceback import walk_tb
from types import FrameType
from typing import Any, Final, Literal

from tenure._base.errors import NotDone, RecordInProgress
from tenure._base.marks import Mark
from tenure._base.stored_response import ErrorResponse

Outcome = Literal["in_doubt", "not_done"]
IN_DOUBT: Final = "in_doubt"
NOT_DONE: Final = "not_done"

# At most this many errors of an exception chain or group are examined. If there are more, the effect is in doubt.
ERRORS_MAX = 1000
WRAPPERS_MAX = 20
# The attribute of a replayed error with the original's outcome for each pair of ``retries_known`` and ``trusts_503``.
_RESTORED = "_tenure_outcomes"
_MODES = ((False, True), (False, False), (True, True), (True, False))

# The SDKs of OpenAI and Anthropic count the earlier tries of a request in this header.
RETRY_HEADER = "x-stainless-retry-count"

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
HTTP_CLIENTS = {
    "aiohttp", "anthropic", "botocore", "httpx", "openai", "requests", "resend", "slack_sdk", "stripe", "urllib",
    "urllib3",
}  # fmt: skip
# When their library raises these errors, they always have an HTTP status.
STATUS_ERRORS = {
    "aiohttp.ClientResponseError",
    "anthropic.APIStatusError",
    "botocore.ClientError",
    "httpx.HTTPStatusError",
    "openai.APIStatusError",
    "requests.HTTPError",
    "resend.ResendError",
    "slack_sdk.SlackApiError",
    "urllib.HTTPError",
}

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
# SQLSTATE prefixes that leave the effect in doubt: a lost connection, an unknown completion, a server shutdown, a
# system error and an internal error.
SQLSTATES_IN_DOUBT = ("08", "40003", "57P", "58", "XX")


def outcome_of(
    error: BaseException, *, handled: BaseException | None = None, retries_known: bool = False, trusts_503: bool = False
) -> Outcome | None:
    """Return what ``error`` means for the effect that raised it, or None for an unknown kind of error.

    ``handled`` is the exception that the caller was already handling when the effect started. It is not examined.
    With ``retries_known``, the caller has seen a library's earlier tries itself, so they cause no doubt here.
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
            if outcome == IN_DOUBT:
                return True
            # A rejection, by the server or by a budget or a limit, says nothing about earlier tries of the request.
            rejected = outcome == NOT_DONE or Mark.STOPPED_A_REQUEST.is_on(error)
            if rejected and not retries_known and _may_hide_earlier_request(error, trusts_503):
                return True
            if _states_not_done(error):  # The function's statement overrides the errors behind it.
                continue
            connecting = outcome == NOT_DONE and _failed_to_connect(error)

        pending += [(other, connecting) for other in _linked_errors(error) if other is not handled]
        if not retries_known:
            pending += [(entry.error, False) for entry in _urllib3_history(error) if entry.error is not None]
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
    classes = _class_names(error)
    functions = _function_names(error)

    # How far the request has come counts first. Even a failure to connect is a doubt if it follows a redirect.
    if functions & AFTER_RESPONSE_FUNCTIONS:
        return IN_DOUBT
    if _failed_to_connect(error) or _states_not_done(error) or Mark.STOPPED_A_REQUEST.is_on(error):
        return NOT_DONE

    return _classify_by_protocol(error, classes, handled, trusts_503, depth)


def _classify_by_protocol(
    error: Exception, classes: set[str], handled: BaseException | None, trusts_503: bool, depth: int
) -> Outcome | None:
    """Classify an error by the codes of its protocol or SDK. HTTP is the default."""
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
        packages = {name.partition(".")[0] for name in classes}
        if packages & HTTP_CLIENTS or isinstance(error, ErrorResponse):
            return outcome
        # An unknown library may have retried unseen, so its status can show a doubt, but cannot prove a rejection.
        if status >= 400 and outcome == IN_DOUBT:
            return IN_DOUBT
    elif isinstance(error, ErrorResponse) or _has_unreadable_status(error, classes):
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


def _has_unreadable_status(error: BaseException, classes: set[str]) -> bool:
    """Return whether an error in which the caller has found no HTTP status should have had one."""
    if "stripe.StripeError" in classes:
        # Stripe always sets this attribute, to None if there was no response.
        return not hasattr(error, "http_status")
    for name in classes & STATUS_ERRORS:
        library = name.partition(".")[0]
        # The library always gives this class a status. An application may raise the same class without one.
        is_raised_by_library = library in _libraries(error)
        if is_raised_by_library:
            return True
    return False


def outcome_of_status(status: int) -> Outcome:
    """Return what an HTTP status other than success means for the request that it answers."""
    if status in (408, 499):  # A timeout or a closed connection can follow the work.
        return IN_DOUBT
    rejected = 400 <= status < 500 or status in (*RESEND_STATUSES, 501, 503, 505, 529)
    return NOT_DONE if rejected else IN_DOUBT


def outcome_of_response(response: object, *, trusts_503: bool = False) -> Outcome:
    """Return what the response of any HTTP library means for its request. Anything but a rejection is in doubt."""
    return outcome_of(ErrorResponse(response), trusts_503=trusts_503) or IN_DOUBT


def _outcome_of_answer(status: int, error: BaseException | None, trusts_503: bool) -> Outcome:
    """Return the outcome for an HTTP status. ``error`` has the headers of the response, if they are known."""
    # A server can act and then redirect with any status, so whatever follows a redirect proves nothing.
    if status in RESEND_STATUSES and not trusts_503:
        return IN_DOUBT
    # A proxy can answer 503 after it has forwarded the request, so a 503 alone proves no rejection.
    if status == 503 and not trusts_503 and not _has_retry_after(error):
        return IN_DOUBT
    return outcome_of_status(status)


def _has_retry_after(error: BaseException | None) -> bool:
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
    if "smtplib.SMTPRecipientsRefused" in _class_names(error):
        # If smtplib raised this error, no recipient got the message. If the application raised it, some may have.
        return NOT_DONE if "smtplib.sendmail" in _function_names(error) else IN_DOUBT
    # smtplib itself makes up code 500 for an overlong reply. That code is not a rejection by the server.
    invented = "smtplib.getreply" in _function_names(error)
    return NOT_DONE if 400 <= error.smtp_code < 600 and not invented else IN_DOUBT


# Retries and redirects


def _may_hide_earlier_request(error: BaseException, trusts_503: bool) -> bool:
    """Return whether a library may have sent an earlier request that was processed."""
    # The SDKs of OpenAI and Anthropic count their retries in this header.
    if _get(error, "request", "headers", RETRY_HEADER) not in (None, "0") or Mark.STOPPED_A_RETRY.is_on(error):
        return True
    # A response history means that the library followed a redirect, so the server answered an earlier request.
    if _get(error, "response", "history") or _get(error, "response", "ResponseMetadata", "RetryAttempts"):
        return True
    for earlier in _urllib3_history(error):
        if earlier.status and _outcome_of_answer(earlier.status, error=None, trusts_503=trusts_503) == IN_DOUBT:
            return True
    return _may_library_have_retried(error)


def _may_library_have_retried(error: BaseException) -> bool:
    """Return whether a library has counted an earlier try, or has raised the error without a readable count."""
    defining_packages = {name.partition(".")[0] for name in _class_names(error)}
    # slack_sdk and tenacity must show a count too, because they pass on the errors of other libraries.
    must_have_count = defining_packages | {"slack_sdk", "tenacity"}
    libraries = _libraries(error)
    if "stripe" in defining_packages:  # Stripe's errors can be judged without a traceback, by their status.
        libraries.add("stripe")
    for library in libraries:
        readable_signs = [sign for sign in _signs_of_earlier_tries(error, library) if sign is not None]
        if any(readable_signs):
            return True
        if not readable_signs and library in must_have_count:
            return True
    return False


def _signs_of_earlier_tries(error: BaseException, library: str) -> list[object]:
    """Return the values in which a library records its retries and redirects, such as counters and histories.

    A true value shows an earlier try, a false one shows the first try, and None could not be read.
    """
    frames = [frame.f_locals for frame in _frames(error) if _frame_package(frame) == library]

    def local(name: str, *path: str) -> list[Any]:
        """Return a local variable, or its part at ``path``, from each of the library's frames that has it."""
        values = (_get(variables.get(name), *path) for variables in frames)
        return [value for value in values if value is not None]

    classes = _class_names(error)
    match library:
        case "anthropic" | "openai":
            count = _get(error, "request", "headers", RETRY_HEADER)
            return [None if count is None else count != "0"]
        case "aiohttp" | "httpx":
            return [_get(error, "history"), _get(error, "response", "history"), *local("history")]
        case "botocore":
            return [_get(error, "response", "ResponseMetadata", "RetryAttempts"), *(n > 1 for n in local("attempts"))]
        case "requests" if "requests.HTTPError" in classes:
            return [_get(error, "response", "history")]
        case "slack_sdk" if "slack_sdk.SlackApiError" in classes:
            return [_slack_may_have_retried(error)]
        case "slack_sdk":
            return local("retry_state", "current_attempt")
        case "stripe" if _get(error, "http_status") is not None:
            return [_stripe_may_have_retried(error)]
        case "stripe" if frames:
            return local("num_retries")
        case "tenacity":
            return [number > 1 for number in local("retry_state", "attempt_number")]
        case "urllib3":
            # Report only that a history is readable. The callers of `_urllib3_history` judge its entries.
            return [False for _ in local("retries", "history")]
    # No hidden retries are known for any other case.
    return [False]


def _urllib3_history(error: BaseException) -> list[Any]:
    """Return the earlier tries of a urllib3 ``Retry``, which records the error or status of each."""
    responses = (_get(error, "response"), _get(error, "response", "raw"))
    policies = [each.retries for each in responses if _package(type(each).__module__) == "urllib3"]
    histories = [policy.history for policy in policies if policy is not None]
    frames = (frame for frame in _frames(error) if _frame_package(frame) == "urllib3")
    histories += [_get(frame.f_locals.get("retries"), "history") or () for frame in frames]
    # Each try extends a copy of the last history, so the longest one has all tries.
    return list(max(histories, key=len, default=()))


def _slack_may_have_retried(error: Any) -> bool:
    """Return whether Slack may have processed an earlier try of the request that it has now rejected.

    The error does not record whether there was a retry. That matters only for a rate limit or overload, because any
    other cause would have rejected the earlier try too.
    """
    is_limit_or_overload = error.response.status_code >= 429 or "limited" in error.response.data["error"]
    if not is_limit_or_overload:
        return False
    # A retry handler for rate limits repeats only requests that Slack has rejected.
    return any("RateLimit" not in type(handler).__name__ for handler in error.response._client.retry_handlers)


def _stripe_may_have_retried(error: Any) -> bool:
    """Return whether Stripe may have processed an earlier try of the request that it has now rejected.

    A retry by Stripe's library has the same idempotency key, so it normally receives the stored response of the first
    try. The exceptions are conflicts, rate limits and overload. The error does not record whether there was a retry, so
    assume one in these three cases, unless retries were disabled.
    """
    status = error.http_status
    may_differ_between_tries = status >= 500 or status in (409, 429) or error.code == "rate_limit"
    if not may_differ_between_tries:
        return False
    if status == 409:  # another request with this idempotency key is in progress
        return True
    return _are_stripe_retries_enabled(error)


def _are_stripe_retries_enabled(error: BaseException) -> bool:
    """Read the setting of the failed request, or else of its client. Return True if neither is readable."""
    for frame in _frames(error):
        if _frame_module(frame) == "stripe._api_requestor" and "options" in frame.f_locals:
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


def _frames(error: BaseException) -> Iterator[FrameType]:
    """Yield the frames from the one that caught ``error`` to the one that raised it."""
    return (frame for frame, _ in walk_tb(error.__traceback__))


def _frame_module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _frame_package(frame: FrameType) -> str:
    return _package(_frame_module(frame))


def _libraries(error: BaseException) -> set[str]:
    """Return the packages in the traceback of ``error``.

    The frames of httpx's transports do not count, because only its clients follow redirects.
    """
    return {_frame_package(frame) for frame in _frames(error) if "._transports" not in _frame_module(frame)}


def _function_names(error: BaseException) -> set[str]:
    return {f"{_frame_package(frame)}.{frame.f_code.co_name}" for frame in _frames(error)}
