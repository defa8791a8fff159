"""The responses with which a web route answers its caller.

Any object with a status and headers is a response, whatever its framework. Building one again needs that framework, so
the stored form names an entry of ``_BUILDERS``. Nothing else is imported or called for it.
"""

from __future__ import annotations

import json
import sys
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

from tenure._base.stored_response import status_of
from tenure._inspection.codec import codec
from tenure._inspection.codec.results import ResultSerializer

# Older clients take this for a newer tagged format, and do not misread it.
_PREFIX = b"tenure-value:response:"
Headers = list[tuple[str, str]]


def route_status_of(value: Any) -> int:
    """Return the status of a route's response, or 0 for any other value, such as the response of an HTTP client."""
    with suppress(Exception):  # A property can raise anything.
        if _is_flask_tuple(value):
            status = value[1].partition(" ")[0] if isinstance(value[1], str) else value[1]
            number = int(status) if isinstance(status, int | str) else route_status_of(value[0])
        elif hasattr(value, "headers") and not status_of(value):
            number = value.status_code if hasattr(value, "status_code") else value.status
        else:
            return 0
        return number if isinstance(number, int) and 100 <= number < 600 else 0
    return 0


def _is_flask_tuple(value: Any) -> bool:
    """Return whether Flask is handling a request, and would read the value as a body with a status or headers."""
    is_in_request = "flask" in sys.modules and sys.modules["flask"].has_request_context()
    if not is_in_request or type(value) is not tuple or len(value) not in (2, 3):
        return False
    return isinstance(value[0], str | bytes | dict | list) or bool(route_status_of(value[0]))


class RouteSerializer(ResultSerializer):
    """The default serializer of idempotent functions, which also stores a route's response."""

    def dumps(self, value: Any, /) -> bytes:
        if _is_flask_tuple(value):
            if not route_status_of(value[0]):
                return codec.encode(value)  # JSON would make it a list, which Flask takes for the body.
            value = sys.modules["flask"].make_response(value)
        packages = (kind.__module__.partition(".")[0] for kind in type(value).__mro__)
        framework = next((each for each in packages if each in _BUILDERS), "")
        if not framework or not route_status_of(value):
            return super().dumps(value)
        body = b64encode(_read_body(framework, value)).decode()
        return _PREFIX + json.dumps([framework, value.status_code, _list_headers(value), body]).encode()

    def loads(self, data: bytes, /) -> Any:
        if not data.startswith(_PREFIX):
            return super().loads(data)
        try:
            framework, status, headers, body = json.loads(data.removeprefix(_PREFIX))
            return _BUILDERS[framework](status, [(name, text) for name, text in headers], b64decode(body))
        except Exception as error:  # Damaged data can fail in any constructor.
            raise ValueError(f"The stored response cannot be read: {type(error).__name__}: {error}") from error


def _read_body(framework: str, response: Any) -> bytes:
    """Return the body without changing the response, which its caller still has to send."""
    if framework == "rest_framework":  # Its renderer is chosen later, for each request.
        return bytes(import_module("rest_framework.renderers").JSONRenderer().render(response.data))
    if not getattr(response, "is_rendered", True):
        return bytes(response.make_bytes(response.rendered_content))
    name = {"starlette": "body", "django": "content", "werkzeug": "data"}[framework]
    if getattr(response, "is_streamed", False) or not hasattr(response, name):
        raise TypeError("the response is a stream or a file. Return its content, or a redirect to it")
    return bytes(getattr(response, name))


def _list_headers(response: Any) -> Headers:
    cookies = getattr(response, "cookies", {}).values()  # Django keeps them apart.
    return [*response.headers.items(), *(("Set-Cookie", each.OutputString()) for each in cookies)]


def _build_starlette(status: int, headers: Headers, body: bytes) -> Any:
    response = import_module("starlette.responses").Response(body, status)
    response.raw_headers = [(name.encode("latin-1"), text.encode("latin-1")) for name, text in headers]
    return response


def _build_werkzeug(status: int, headers: Headers, body: bytes) -> Any:
    return import_module("werkzeug.wrappers").Response(body, status, headers)


def _build_django(status: int, headers: Headers, body: bytes) -> Any:
    return _add_django_headers(import_module("django.http").HttpResponse(body, status=status), headers)


def _build_rest_framework(status: int, headers: Headers, body: bytes) -> Any:
    response = import_module("rest_framework.response").Response(json.loads(body or b"null"), status)
    return _add_django_headers(response, headers)


def _add_django_headers(response: Any, headers: Headers) -> Any:
    for name, text in headers:
        if name == "Set-Cookie":
            response.cookies.load(text)
        else:
            response[name] = text
    return response


_BUILDERS: dict[str, Callable[[int, Headers, bytes], Any]] = {
    "starlette": _build_starlette,
    "werkzeug": _build_werkzeug,
    "django": _build_django,
    "rest_framework": _build_rest_framework,
}
