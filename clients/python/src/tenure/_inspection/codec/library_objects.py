"""The objects inside libraries' errors that hold connections or credentials: which parts are stored, and how.

A request keeps its method and its URL. A response keeps its status, its headers, and its body if that was read.
"""

from __future__ import annotations

import http.client
import io
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple

from tenure._inspection.codec.loaded_classes import find_loaded

UNREAD_BYTES_MAX = 1_000_000


class Form(NamedTuple):
    """``build(cls, *split(value))`` recreates a value. Stored errors outlive a deployment, so parts never change."""

    split: Callable[[Any], list[Any]]
    build: Callable[..., Any]
    is_request: bool = False


def find_form(cls: type) -> tuple[type, Form] | None:
    """Return the nearest base class that has a form, and that form."""
    for each in cls.__mro__:
        package = str(each.__module__).partition(".")[0]
        if form := _FORMS.get(f"{_ALIASES.get(package, package)}.{each.__name__}"):
            return each, form
    return None


def find_result_form(cls: type) -> Form | None:
    """Return the form of a Slack response, which can be a step's result too, or None for any other class."""
    is_slack = cls.__name__.endswith("SlackResponse") and find_form(cls) == (cls, _SLACK_RESPONSE)
    return _SLACK_RESPONSE if is_slack else None


def _construct(cls: Any, *parts: Any) -> Any:
    return cls(*parts)


def _split_items(headers: Any) -> list[Any]:
    return [[(str(name), value) for name, value in headers.items()]]


def _split_request(request: Any) -> list[Any]:
    return [request.method, str(request.url)]


def _select(*names: str) -> Callable[[Any], list[Any]]:
    """Return a ``split`` function whose only part is a dict of these attributes."""
    return lambda value: [{name: getattr(value, name, None) for name in names}]


def _assign(value: Any, attributes: dict[str, Any]) -> Any:
    for name, each in attributes.items():
        setattr(value, name, each)
    return value


def _build_empty(cls: Any, attributes: dict[str, Any]) -> Any:
    return _assign(cls(), attributes)


def _list_redirects(response: Any) -> list[Any]:
    """Return copies of the responses that were followed. Each has its own history, which would double with each hop."""
    followed = getattr(response, "history", ())
    return [_assign(object.__new__(type(each)), vars(each) | {"history": []}) for each in followed]


def _split_requests_response(response: Any) -> list[Any]:
    kept = ("status_code", "reason", "headers", "url", "encoding", "elapsed", "request", "_content")
    (fields,) = _select(*kept)(response)
    return [fields | {"history": _list_redirects(response)}]


def _split_httpx_response(response: Any) -> list[Any]:
    kept = ("headers", "_request", "_content", "_elapsed", "_encoding")
    attributes = {name: each for name, each in vars(response).items() if name in kept}
    extensions = {name: each for name, each in response.extensions.items() if isinstance(each, bytes | bool)}
    return [response.status_code, attributes | {"extensions": extensions, "history": _list_redirects(response)}]


def _split_http_response(response: Any) -> list[Any]:
    # urllib raises before it reads the body. The handler may still read it, so it is put back.
    if (response.length or 0) > UNREAD_BYTES_MAX:
        raise ValueError("the body is too large to read")
    body = response.read()
    if body:
        _put_body(response, body)
    (attributes,) = _select("status", "code", "reason", "headers", "msg", "url", "version")(response)
    return [body, attributes]


def _build_http_response(cls: Any, body: bytes, attributes: dict[str, Any]) -> Any:
    fake_socket = SimpleNamespace(makefile=lambda _: None)
    response = cls(fake_socket)
    _put_body(response, body)
    return _assign(response, attributes)


def _put_body(response: http.client.HTTPResponse, body: bytes) -> None:
    _assign(response, {"fp": io.BufferedReader(io.BytesIO(body)), "chunked": False, "length": len(body)})


def _build_message(cls: Any, items: list[tuple[str, str]]) -> Any:
    message = cls()
    for name, value in items:
        message[name] = value
    return message


def _build_multidict(cls: Any, items: list[tuple[str, str]]) -> Any:
    return cls(find_loaded("multidict", "CIMultiDict")(items))


def _build_request_info(cls: Any, method: str, url: Any) -> Any:
    no_headers = _build_multidict(find_loaded("multidict", "CIMultiDictProxy"), [])
    return cls(url, method, no_headers, url)


def _split_future(future: Any) -> list[Any]:
    """Return the arguments of tenacity's ``Future.construct``. The last one is whether the value is an error."""
    error = future.exception(timeout=0)
    if error is None:
        return [future.attempt_number, future.result(timeout=0), False]
    return [future.attempt_number, error, True]


_ALIASES = {"httpx2": "httpx", "psycopg_binary": "psycopg", "psycopg_c": "psycopg"}
_URL = Form(lambda url: [str(url)], _construct)
_HEADERS = Form(_split_items, _construct)
_SLACK_RESPONSE = Form(
    _select("http_verb", "api_url", "data", "headers", "status_code"),
    lambda cls, fields: cls(client=None, req_args={}, **fields),
)
_FORMS = {
    "_io.BytesIO": Form(lambda file: [b"" if file.closed else file.getvalue()[file.tell() :]], _construct),
    "aiohttp.RequestInfo": Form(lambda info: [info.method, info.real_url], _build_request_info, is_request=True),
    "builtins.ellipsis": Form(lambda _: [], _construct),
    "email.Message": Form(_split_items, _build_message),
    "grpc._RPCState": Form(
        _select("initial_metadata", "trailing_metadata", "code", "details", "debug_error_string"),
        lambda cls, fields: _assign(cls((), None, None, None, None), fields),
    ),
    "http.HTTPMessage": Form(_split_items, _build_message),
    "http.HTTPResponse": Form(_split_http_response, _build_http_response),
    "httpx.Headers": Form(lambda headers: [headers.multi_items()], _construct),
    "httpx.Request": Form(_split_request, _construct, is_request=True),
    "httpx.Response": Form(_split_httpx_response, lambda cls, status, fields: _assign(cls(status), fields)),
    "httpx.URL": _URL,
    "multidict.CIMultiDict": _HEADERS,
    "multidict.CIMultiDictProxy": Form(_split_items, _build_multidict),
    # psycopg's errors accept a dictionary of diagnostics in place of a result.
    "psycopg.PGresult": Form(
        lambda result: [{int(each): result.error_field(each) for each in find_loaded("psycopg.pq", "DiagnosticField")}],
        lambda _, fields: fields,
    ),
    "requests.CaseInsensitiveDict": _HEADERS,
    "requests.PreparedRequest": Form(
        _select("method", "url"), lambda cls, fields: _assign(cls(), fields | {"headers": {}}), is_request=True
    ),
    "requests.Response": Form(
        _split_requests_response,
        lambda cls, fields: _assign(cls(), fields | {"_content_consumed": fields["_content"] is not False}),
    ),
    "slack_sdk.AsyncSlackResponse": _SLACK_RESPONSE,
    "slack_sdk.SlackResponse": _SLACK_RESPONSE,
    "tenacity.Future": Form(_split_future, lambda cls, *parts: cls.construct(*parts)),
    "urllib3.HTTPHeaderDict": _HEADERS,
    "urllib3.HTTPResponse": Form(_select("status", "reason", "headers", "_body"), _build_empty),
    "yarl.URL": Form(_URL.split, lambda cls, text: cls(text, encoded=True)),
}
