"""The HTTP responses that effects return: their status, their errors, and a stand-in that can be stored."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

BODY_BYTES_MAX = 65_536
_LIBRARIES = ("requests", "httpx", "httpx2", "aiohttp", "urllib3", "http")


class ErrorResponse(Exception):
    """An HTTP response whose status is an error. It is raised if the response's library has no error of its own."""

    def __init__(self, response: Any) -> None:
        super().__init__(response)
        self.response = response
        self.status_code = status_of(response)

    def __str__(self) -> str:
        return f"the response has the HTTP status {self.status_code}"


@dataclass(frozen=True)
class StoredResponse:
    """The status of an HTTP response, and its body if that was read and has at most 64 KiB. Headers are not stored."""

    status_code: int
    content: bytes | None

    @property
    def status(self) -> int:
        return self.status_code

    @property
    def ok(self) -> bool:
        return self.status_code < 400

    @property
    def text(self) -> str:
        if self.content is None:
            raise ValueError("the body of this response was not stored. Let the effect return the data that you need")
        return self.content.decode("utf-8", "replace")

    def json(self) -> Any:
        return json.loads(self.text)

    def raise_for_status(self) -> StoredResponse:
        if not self.ok:
            raise ErrorResponse(self)
        return self


def status_of(value: object) -> int:
    """Return the status of an HTTP response, or 0 if the value is not a response."""
    # Recognize classes such as `httpx.Response` by name, so that no HTTP library has to be imported.
    response_classes = [kind for kind in type(value).__mro__ if kind.__name__.endswith("Response")]
    packages = {kind.__module__.partition(".")[0] for kind in response_classes}
    is_from_http_library = not packages.isdisjoint(_LIBRARIES)
    if not is_from_http_library and not isinstance(value, StoredResponse):
        return 0
    status = getattr(value, "status_code", None) or getattr(value, "status", None)
    return status if isinstance(status, int) else 0


def error_for(response: Any) -> Exception:
    """Return the error that the response's library raises for its status, so that the caller can catch it as usual."""
    try:
        getattr(response, "raise_for_status", lambda: None)()
    except RuntimeError:
        pass  # httpx cannot build its status error for a response that has no request.
    except Exception as error:  # noqa: BLE001  each library has its own error class
        return error
    return ErrorResponse(response)


def summarize_response(value: object) -> StoredResponse | None:
    """Return the storable part of an HTTP response, or None for a `StoredResponse` or any other value."""
    status = status_of(value)
    if not status or isinstance(value, StoredResponse):
        return None
    # The public attributes would consume a streamed body before the caller can read it. A body that was already read
    # is in `_content` (requests, httpx) or in `_body` (aiohttp, urllib3).
    body = getattr(value, "_content", None) or getattr(value, "_body", None)
    is_storable = isinstance(body, bytes) and len(body) <= BODY_BYTES_MAX
    return StoredResponse(status, body if is_storable else None)
