"""Decides whether waiting helps after a provider's error, without importing the provider's client.

A *chain* is an exception with its causes, outermost first. A *deferral* makes the run wait, and uses up no attempt.

Rules:

* A billing error, a request that can never fit, and a response with ``x-should-retry: false`` are failures, whatever
  their HTTP status. A 402 is a billing error, unless it has ``Retry-After``.
* Overload and throttling are deferrals. They are recognized by the error's type or code, or else by its HTTP status.
  An error inside a stream has only the type or code.
* A model provider's own 500 is a deferral too. The request may have caused it, so that wait is bounded (providers.py).
* All causes of an exception count, because frameworks wrap a provider's error and often drop its code and headers.
* A message is matched only where a provider sends no distinct code. Many messages of ordinary rate limits mention
  billing, so the phrases are specific.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from traceback import walk_tb
from typing import Any, Literal
from urllib.parse import urlsplit

from tenure._base import errors
from tenure._base.raised import first_error
from tenure._jobs.library_errors.provider_names import Provider, identify_provider, is_model_request
from tenure._jobs.library_errors.retry_after import (
    OVERLOAD_STATUSES,
    Answer,
    Delay,
    attribute,
    headers_of,
    read_delay,
    status_of,
)

PERMANENT_CODES = frozenset(
    {"insufficient_quota", "billing_hard_limit_reached", "budget_exceeded", "context_length_exceeded"}
)
# Codes, types and class names are compared in lowercase and without separators. This pattern matches whole families,
# such as OpenAI's project_spend_limit_exceeded and Anthropic's enforced_spend_limit_reached.
_PERMANENT_CODE = re.compile(
    "|".join(code.replace("_", "") for code in PERMANENT_CODES)
    + r"|insufficient(credits|balance|funds)|billing|spend(ing)?limit|usagelimitexceeded|creditbalance"
    + r"|requesttoolarge|requestoverdeploymenttpm"
)
_PERMANENT_MESSAGE = re.compile(
    r"request too large"  # OpenAI and Groq: one request exceeds the tokens per minute
    r"|used all available credits|credits are depleted|credit balance is too low"
    r"|(reached|exceeded) its (monthly )?spend(ing)? (limit|cap)"
    r"|budget has been exceeded"  # LiteLLM's proxy
    r"|quota exceeded for metric: \S+ limit: 0\b"  # Gemini: the plan does not include the model
    r"|message larger than max",  # gRPC uses RESOURCE_EXHAUSTED for this, too
    re.IGNORECASE,
)
# The codes with which a provider blames the request, inside a response with status 200.
_REJECTION_CODE = re.compile(r"4(?!08|29|99)\d\d$|invalid|authentication|permission|notfound|content(filter|policy)")
# Maps a code to the HTTP status that the same error has outside a stream.
_OVERLOAD_CODES = {
    **dict.fromkeys(("ratelimiterror", "ratelimitexceeded", "toomanyrequests", "resourceexhausted"), 429),
    **dict.fromkeys(("throttling", "throttlingexception", "toomanyrequestsexception", "modelnotreadyexception"), 429),
    **dict.fromkeys(("overloadederror", "serverisoverloaded", "slowdown", "capacityexceeded"), 503),
    **dict.fromkeys(("serviceunavailable", "serviceunavailableerror", "serviceunavailableexception"), 503),
    **{str(status): status for status in OVERLOAD_STATUSES},
}
# The codes of a 500 inside a stream.
_SERVER_CODES = frozenset({"500", "servererror", "apierror", "internalservererror", "internalserverexception"})
# The codes of a timeout, of a gateway's error and of an answer that was cut off. Unlike a 500, these may be billed.
_UNANSWERED_CODE = re.compile(r"408|499|5(?!01|05)\d\d|timeout(error)?|insufficientsystemresource")
_UNANSWERED_CLASS = re.compile(r"Timeout|^(Connection|Network|RemoteProtocol)Error$")
# The codes of the response to a request that a metered client has withheld, before and after a failure in the same run.
WITHHELD = "tenure_request_withheld"
RETRY_WITHHELD = "tenure_retry_withheld"
_CODE_FIELDS = ("type", "code", "status", "error_code", "Code", "__type")
_NESTED_FIELDS = ("error", "Error", "details", "response")
# A code in an error that a framework has turned into text: "code='x'", '"type": "x"', "x: message" or "(x) when".
_CODE_IN_TEXT = re.compile(r"""(?:code|type|status)\\?["']?\s*[=:]\s*\\?["']?(\w+)|^([a-z_]+):|\((\w+)\) when""")
_FRAMEWORK = re.compile(r"(litellm|pydantic_ai|agents|langchain_(?!core)\w+)(\.|$)")
_BEDROCK_OPERATIONS = ("Converse", "ConverseStream", "InvokeModel", "InvokeModelWithResponseStream")
# The attribute of an error, or the extension of an httpx response, that a shared limit has already handled.
LEFT_LIMIT = "_tenure_left_limit"
# The attribute of a replayed error that stands for its traceback.
_ORIGIN = "_tenure_origin"
_OWN_MODULES = ("tenure._base.errors", "tenure._jobs.handler_errors")
ERRORS_MAX = 20
NESTING_MAX = 4
TEXT_MAX = 16_384
MESSAGE_MAX = 300


@dataclass(frozen=True)
class Verdict:
    """The meaning of a provider's error. ``after`` is the delay in seconds, if the error is a deferral and has one."""

    defer: bool
    after: float | None
    reason: str
    # True if ``after`` was derived from a rate limit's reset time, and not requested by the provider.
    guessed: bool = False
    # True if the error itself shows that waiting cannot help.
    permanent: bool = False
    provider: Provider = field(default_factory=Provider)
    # True if the error is a model provider's own 500.
    failed: bool = False
    withheld: str = ""  # WITHHELD or RETRY_WITHHELD


@dataclass(frozen=True)
class _Facts:
    """The facts of one response, or of one exception in a chain of causes."""

    status: int | None
    headers: Mapping[str, str]
    codes: frozenset[str]
    text: str
    url: str = ""
    module: str = ""

    @property
    def is_permanent(self) -> bool:
        if self.status == 413 or self.headers.get("x-should-retry") == "false":
            return True
        return any(map(_PERMANENT_CODE.search, self.codes)) or bool(_PERMANENT_MESSAGE.search(self.text))

    @property
    def overload_status(self) -> int | None:
        """429, 503 or 529 if the error reports throttling or overload, and otherwise None."""
        if self.status in OVERLOAD_STATUSES:
            return self.status
        if self.status == 402 and "retry-after" in self.headers:  # OpenRouter's limit on requests in flight
            return 429
        return min((_OVERLOAD_CODES[code] for code in self.codes if code in _OVERLOAD_CODES), default=None)

    @property
    def blames_request(self) -> bool:
        return any(map(_REJECTION_CODE.match, self.codes))

    @property
    def is_model_failure(self) -> bool:
        in_stream = self.status in (None, 200) and bool(self.codes & _SERVER_CODES) and not self.blames_request
        is_server_error = in_stream or is_own_error(self.status, self.headers)
        return is_server_error and is_model_request(self.url, self.module)


def is_own_error(status: int | None, headers: Mapping[str, str]) -> bool:
    """Return whether a model's response is the provider's own 500, which is not billed.

    A 500 with an HTML page does not count, because it comes from a gateway in front of the provider.
    """
    return status == 500 and "html" not in headers.get("content-type", "").lower()


def is_unanswered(error: BaseException) -> bool:
    """Return whether an error comes from a timeout, a failed connection or a gateway."""
    # The innermost cause is closest to the provider, so it decides first.
    for each in reversed(list(causes_of(error))):
        status = status_of(each) or 0
        if status >= 400:
            # 408 is a request timeout, and 499 is a proxy's status for a closed connection.
            return status >= 500 or status in (408, 499)
        if _is_network_error(each):
            return True
    return False


def classify_response(
    status: int, headers: Mapping[str, str], body: Mapping[str, Any] | None, url: str = ""
) -> Verdict:
    """Classify an error response. For an error inside a stream, ``status`` is 200 and ``body`` is the event."""
    return _decide([_Facts(status, headers_of(headers) or {}, _normalize(_codes_in(body)), _format_body(body), url)])


def judge_body_error(error: Mapping[str, Any]) -> Literal["temporary", "rejection", "unknown"]:
    """Return the kind of an error inside a response with status 200."""
    facts = _Facts(200, {}, _normalize(_codes_in(error)), _format_body(error))
    if facts.is_permanent or (facts.blames_request and not facts.overload_status):
        return "rejection"
    is_outage = facts.codes & _SERVER_CODES or any(map(_UNANSWERED_CODE.fullmatch, facts.codes))
    return "temporary" if facts.overload_status or is_outage else "unknown"


def classify(error: BaseException) -> Verdict | None:
    """Classify an exception and its causes. Return None if none of them is the answer of a provider.

    A group is a deferral only if all its errors are, and then has the longest delay.
    """
    try:
        return _classify(error, NESTING_MAX)
    except Exception:  # noqa: BLE001 - a malformed error must not replace the original one
        return None


def _classify(error: BaseException, depth: int) -> Verdict | None:
    """Return the verdict, or None if no cause has a status or a code. ``depth`` limits the nesting of groups."""
    chain = list(causes_of(error))
    if chain and isinstance(chain[-1], BaseExceptionGroup):
        return _classify_group(chain[-1], depth)
    facts = [each for each in map(_read_error, chain) if each.status is not None or each.codes]
    if not facts:
        return None
    # LiteLLM makes up status 500 for a lost connection, after which the request may have been billed.
    return _decide(facts, has_response=not any(map(_is_network_error, chain)))


def _classify_group(group: BaseExceptionGroup[BaseException], depth: int) -> Verdict | None:
    """Return the longest deferral if all members are deferrals, and otherwise the first failure, if any."""
    if not depth:
        return None
    members = [_classify(each, depth - 1) for each in errors.flatten_group(group)]
    verdicts = [each for each in members if each is not None]
    deferrals = [each for each in verdicts if each.defer]
    # pydantic-ai raises this group for alternative models. One of them is enough for the next attempt.
    if deferrals and type(group).__name__ == "FallbackExceptionGroup":
        return min(deferrals, key=lambda each: each.after or 0)
    if len(deferrals) == len(members):
        return max(deferrals, key=lambda each: each.after or 0)
    return next((each for each in verdicts if not each.defer), None)


def _is_network_error(error: BaseException) -> bool:
    return any(_UNANSWERED_CLASS.search(kind.__name__) for kind in type(error).__mro__)


def _decide(chain: Sequence[_Facts], *, has_response: bool = True) -> Verdict:
    """Decide from the facts of a chain of causes, outermost first. The innermost are closest to the provider."""
    provider = _identify_sender(chain)
    permanent = next((each for each in chain if each.is_permanent), None)
    # A framework's wrapper keeps the status and drops the headers, so any cause can have the delay.
    if permanent is None and not any("retry-after" in each.headers for each in chain):
        permanent = next((each for each in chain if each.status == 402), None)
    overload = next((each for each in chain if each.overload_status), None)
    reason = _describe(provider, permanent or overload or chain[0])

    # A metered client makes up a response with one of these codes for a request that it has not sent.
    for code in (RETRY_WITHHELD, WITHHELD):
        if any(code in each.text or code in each.headers.values() for each in chain):
            reason = "the model has not answered recent requests, so this one waits"
            return Verdict(defer=True, after=None, reason=reason, withheld=code)

    # ``failed`` means the model provider's own server error, for which the wait is bounded.
    failed = has_response and not overload and chain[-1].is_model_failure
    is_temporary = overload or failed
    if permanent or not is_temporary:
        return Verdict(defer=False, after=None, reason=reason, permanent=permanent is not None, provider=provider)
    verdict = Verdict(defer=True, after=None, reason=reason, provider=provider, failed=failed)
    delay = _best_delay(chain)
    return verdict if delay is None else replace(verdict, after=delay.seconds, guessed=delay.guessed)


def _identify_sender(chain: Sequence[_Facts]) -> Provider:
    innermost_url = next((each.url for each in reversed(chain) if each.url), "")
    header_names = [name for each in chain for name in each.headers]
    return identify_provider(innermost_url, [each.module for each in chain], header_names)


def _describe(provider: Provider, facts: _Facts) -> str:
    # Name only the host, because the full URL could contain an API key.
    sender = provider.host or "the provider"
    message = facts.text[:MESSAGE_MAX]
    if facts.status is not None and facts.status >= 400:
        return f"{sender} answers {facts.status}: {message}"
    return f"{sender} reports an error: {message}"


def _best_delay(chain: Sequence[_Facts]) -> Delay | None:
    """Return the innermost delay that the provider has asked for, or else the innermost guessed delay."""
    # An error with status 200 arose inside a stream. The headers were sent before the error, so they are ignored.
    in_stream = any(each.status == 200 for each in chain)
    found = [read_delay(each.status, {} if in_stream else each.headers, each.text) for each in reversed(chain)]
    delays = [each for each in found if each is not None]
    for delay in delays:
        if not delay.guessed:
            return delay
    return delays[0] if delays else None


def find_delay(answer: Answer) -> tuple[Delay | None, Verdict | None]:
    """Return the delay in an exception, a response or headers, whether or not it is a deferral, and the verdict."""
    if isinstance(answer, BaseException):
        chain = [_read_error(each) for each in causes_of(answer)]
        verdict = classify(answer)
    elif headers_of(answer) is not None:
        facts = _read(answer, response=answer)
        # Headers alone have no status. Callers pass them after a 429.
        chain = [replace(facts, status=facts.status or 429)]
        verdict = _decide(chain)
    else:
        message = f"expected a provider's exception, response or headers, not {answer!r}"
        raise errors.UnsupportedType(message)
    if verdict is not None and verdict.after is not None:
        return Delay(verdict.after, verdict.guessed), verdict
    # A successful response can ask its caller to poll again later. Clear its status, because `_best_delay` takes a 200
    # for a stream and ignores its headers.
    chain = [replace(each, status=0) if each.status == 200 else each for each in chain]
    return _best_delay(chain), verdict


def retry_after(answer: Answer) -> float | None:
    """Return the number of seconds that the provider asks callers to wait, or None if it names no delay.

    This reads the headers ``retry-after-ms`` and ``retry-after``, and a delay in the error's body. Otherwise, for an
    HTTP 429, it returns the time until the exhausted rate limit resets, but at most 60 seconds. Raises UnsupportedType
    if ``answer`` is not an exception, a response or headers.
    """
    delay, _ = find_delay(answer)
    return None if delay is None else delay.seconds


def mark_left_limit(error: BaseException) -> None:
    """Record that ``error`` has left the block of a shared limit, so that it holds no other limit."""
    for each in errors.flatten_group(error):
        vars(each)[LEFT_LIMIT] = True


def has_left_limit(error: BaseException) -> bool:
    """Return whether ``error`` or one of its causes has left a limit's block, or a metered client with a limit."""
    chain = [each for cause in (error, *causes_of(error)) for each in errors.flatten_group(cause)]
    # A limit's block marks the exception. A metered client sees only the response, and marks its ``extensions``.
    extensions = [attribute(attribute(each, "response"), "extensions") for each in chain]
    return any(isinstance(marks, dict) and LEFT_LIMIT in marks for marks in (*map(vars, chain), *extensions))


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and its causes, up to a group or one of Tenure's own exceptions."""
    for _ in range(ERRORS_MAX):
        if any(cls.__module__ in _OWN_MODULES for cls in type(error).__mro__):
            return
        yield error
        cause = _find_cause(error)
        if isinstance(error, BaseExceptionGroup) or not isinstance(cause, BaseException):
            return
        error = cause


def _find_cause(error: BaseException) -> object:
    """Return an error's stated cause, or else its context if a framework has caught that, or else None.

    A context that the application has caught is unrelated to the later error.
    """
    cause = first_error(error.__cause__, attribute(error, "original_exception"))
    if cause is not None:
        return cause
    if error.__context__ is None:
        return None
    catching_module = _frame_modules(error.__context__)[0]
    return error.__context__ if _FRAMEWORK.match(catching_module) else None


def _read_error(error: BaseException) -> _Facts:
    """Return the facts of one exception, including the codes that a library has left only in its text or class."""
    facts = _read(error, attribute(error, "response"))
    codes = set(facts.codes)
    text = str(error)[:TEXT_MAX]
    if facts.text not in text:
        text = f"{facts.text} {text}"
    raising_module = _frame_modules(error)[-1]
    module = raising_module if _FRAMEWORK.match(raising_module) else type(error).__module__

    # Search the text only in an HTTP error or a framework's error. Any other message could match by chance.
    if facts.status is not None or _FRAMEWORK.match(module):
        codes |= _find_codes_in_text(text, facts.status)
    codes |= _find_library_codes(error, module, text, facts.status)
    # botocore raises the errors of all AWS services, so only the operation shows that this one is a model's.
    if attribute(error, "operation_name") in _BEDROCK_OPERATIONS:
        module = "bedrock"
    return replace(facts, codes=frozenset(codes), text=text.strip(), module=module)


def _find_codes_in_text(text: str, status: int | None) -> set[str]:
    found = _normalize("".join(groups) for groups in _CODE_IN_TEXT.findall(text))
    # The message of a rejected request may quote that request, so it cannot turn the rejection into a deferral.
    is_rejected = status is not None and 400 <= status < 500
    temporary_codes = () if is_rejected else (*_OVERLOAD_CODES, *_SERVER_CODES)
    return {code for code in found if _PERMANENT_CODE.search(code) or code in temporary_codes}


def _find_library_codes(error: BaseException, module: str, text: str, status: int | None) -> set[str]:
    """Return the codes that LiteLLM and gRPC express in their own ways."""
    codes: set[str] = set()
    class_name = type(error).__name__.lower()
    if module.startswith("litellm") and _PERMANENT_CODE.search(class_name):
        codes.add(class_name)
    # LiteLLM keeps only the message of an error inside an Anthropic stream.
    if type(error).__name__ == "AnthropicError" and status == 500 and text.startswith("Overloaded"):
        codes.add("overloadederror")
    if module.startswith("grpc"):
        get_code = attribute(error, "code")
        if callable(get_code):
            codes |= _normalize([attribute(get_code(), "name")])
    return codes


def _read(answer: object, response: object) -> _Facts:
    """Read an exception with its response, or a response by itself."""
    # Both httpx and requests keep a body that they have read in ``_content``. The public attributes could block.
    candidates = (attribute(answer, "body"), attribute(answer, "details"), attribute(response, "_content"), response)
    body = next(filter(None, map(_parse_body, candidates)), None)
    status = status_of(answer)
    codes = list(_codes_in(body))
    if status is not None:
        # Unrelated exceptions have these attributes too, so they count only beside an HTTP status.
        codes += [attribute(answer, "code"), attribute(answer, "type")]
    url = _find_url(answer, response)
    return _Facts(status, headers_of(answer) or {}, _normalize(codes), _format_body(body), url)


def _find_url(answer: object, response: object) -> str:
    """Return the host and the path of the request, or "" if they are unknown."""
    requests = (attribute(response, "request"), attribute(answer, "request_info"), attribute(answer, "request"), answer)
    urls = (attribute(each, "url") for each in requests)
    url = next(filter(None, urls), "")
    if type(answer).__module__.startswith("litellm"):  # LiteLLM makes up the request of its exceptions.
        return ""
    return _format_url(url)


def _format_url(url: object) -> str:
    """Return the host and the path of a URL."""
    if host := attribute(url, "host"):
        return f"{host}{attribute(url, 'path') or ''}"
    try:
        parts = urlsplit(str(url))
    except ValueError:
        return ""
    return f"{parts.hostname or ''}{parts.path}"


def _parse_body(body: object) -> object:
    """Return a body as JSON data, or as text if it is no JSON. Return None for an object that is no body."""
    if not isinstance(body, (str, bytes)):
        return body if isinstance(body, (dict, list)) else None
    try:
        return json.loads(body[:TEXT_MAX])
    except (ValueError, RecursionError):
        return body[:TEXT_MAX] if isinstance(body, str) else body[:TEXT_MAX].decode(errors="replace")


def _format_body(body: object) -> str:
    """Return the text of the error in a body, without the request or the output that a failed response repeats."""
    for name in ("response", "error", "Error"):
        if isinstance(body, Mapping) and isinstance(body.get(name), Mapping):
            body = body[name]
    return "" if body is None else str(body)[:TEXT_MAX]


def _codes_in(body: object, depth: int = NESTING_MAX) -> Iterator[object]:
    """Yield the values of all fields of a body that may hold an error code, including None for missing ones."""
    if depth == 0:
        return
    if isinstance(body, list):
        for each in body[:ERRORS_MAX]:
            yield from _codes_in(each, depth - 1)
    elif isinstance(body, Mapping):
        yield from (body.get(name) for name in _CODE_FIELDS)
        for name in _NESTED_FIELDS:
            yield from _codes_in(body.get(name), depth - 1)


def _normalize(codes: Iterable[object]) -> frozenset[str]:
    texts = (str(code) for code in codes if code and isinstance(code, (str, int)))
    return frozenset(re.sub(r"[\W_]", "", text).lower() for text in texts)


def framework_origin(error: BaseException) -> list[str]:
    """Return the modules that caught and raised ``error`` if either is a framework's, and otherwise an empty list."""
    modules = _frame_modules(error)
    ends = [modules[0], modules[-1]]
    return ends if any(map(_FRAMEWORK.match, ends)) else []


def restore_origin(error: BaseException, origin: list[str]) -> None:
    vars(error)[_ORIGIN] = origin


def _frame_modules(error: BaseException) -> list[str]:
    """Return the modules from the one that caught ``error`` to the one that raised it."""
    if _ORIGIN in vars(error):
        return list(vars(error)[_ORIGIN])
    return [str(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__)] or [""]
