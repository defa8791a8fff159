"""Describes the requests of every HTTP library, and the emails of smtplib, in one form."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

BODY_BYTES_MAX = 4_000_000
# The attribute of a connection, or of an aiohttp response, that has what was sent before the response is awaited.
_SENT = "_tenure_sent"
_RECIPIENTS = "_tenure_recipients"
_REQUEST_LINE = re.compile(rb"(?P<method>[A-Z]+) (?P<target>\S+) HTTP/1\.[01]\r\n")


@dataclass(slots=True, repr=False)
class SentRequest:
    """An empty method means that nothing is known. ``body`` is None if it is streamed or very large."""

    method: str = ""
    url: str = ""
    headers: dict[str, str] = field(default_factory=dict)  # with lowercase names
    body: bytes | bytearray | None = None


@dataclass(slots=True, repr=False)
class SentEmail(SentRequest):
    """The command DATA. ``recipients`` are those that the server has accepted."""

    recipients: list[str] = field(default_factory=list)
    is_lmtp: bool = False


class FailedConnection(SentRequest):
    """A request that was never sent, and of which nothing else is known."""


def start_email(connection: object) -> None:
    vars(connection)[_RECIPIENTS] = []


def note_recipient(connection: object, recipient: object, reply: object) -> None:
    if isinstance(reply, tuple) and reply[0] < 400:
        vars(connection).get(_RECIPIENTS, []).append(str(recipient))


def _describe_email(connection: object, message: object, *, is_lmtp: bool) -> SentEmail:
    recipients = vars(connection).pop(_RECIPIENTS, [])
    body = message.encode(errors="replace") if isinstance(message, str) else message
    # The same text for other recipients is no repeat, so the body identifies an email only together with them.
    known_body = body if recipients and isinstance(body, bytes | bytearray) else None
    return SentEmail("DATA", f"mailto:{','.join(recipients)}", {}, known_body, recipients, is_lmtp)


def note_bytes(connection: object, data: object) -> None:
    """Note the data that a connection of http.client sends. It keeps neither the URL nor the body itself."""
    request_line = _REQUEST_LINE.match(data) if isinstance(data, bytes) else None
    if request_line is None:
        _extend_body(connection, data)
    elif request_line["method"] != b"CONNECT":  # The tunnel to a proxy is opened in the middle of a request.
        vars(connection)[_SENT] = _parse_head(request_line, request_line.string)


def _extend_body(connection: object, data: object) -> None:
    """Append data to the body of the connection's last request."""
    request = vars(connection).get(_SENT)
    if request is None or request.body is None:
        return
    if isinstance(data, bytes | bytearray | memoryview) and len(request.body) + len(data) <= BODY_BYTES_MAX:
        request.body += data
    else:
        # A stream or a large body is not kept. None marks it as unknown, also for the data that follows.
        request.body = None


def _parse_head(line: re.Match[bytes], data: bytes) -> SentRequest:
    head, _, body = data.partition(b"\r\n\r\n")
    fields = (each.partition(": ") for each in head.decode("latin-1").split("\r\n")[1:])
    headers = {name.lower(): value for name, _, value in fields}
    target = line["target"].decode("latin-1")
    # A request to a proxy has the whole URL as its target. Any other has only the path.
    url = f"//{headers.get('host', '')}{target}" if target.startswith("/") else target
    return SentRequest(line["method"].decode(), url, headers, bytearray(body))


def note_body(response: object, request: object) -> None:
    """Attach an aiohttp request to its response, which does not know the body."""
    with suppress(Exception):
        vars(response)[_SENT] = _read(request)


def describe_request(sender: Any, request: object = None) -> SentRequest:
    """Describe the request whose response a library waits for. This never raises, whatever a library changes.

    ``sender`` is the ``self`` of the waiting method. ``request`` is its first argument, if it has one.
    """
    with suppress(Exception):
        if smtp_classes := [each.__name__ for each in type(sender).__mro__ if each.__module__ == "smtplib"]:
            return _describe_email(sender, request, is_lmtp="LMTP" in smtp_classes)
        # The requests of http.client and aiohttp were noted while they were sent.
        noted: SentRequest | None = vars(sender).pop(_SENT, None)
        if noted is not None:
            return noted
        # An aiohttp response has a summary of its request. httpx and botocore pass the request as the argument.
        return _read(getattr(sender, "request_info", request))
    # The request is unreadable, but a connection of http.client still knows the HTTP method.
    return SentRequest(method=str(getattr(sender, "_method", "")))


def _read(request: Any) -> SentRequest:
    headers = {str(name).lower(): str(value) for name, value in request.headers.items()}
    body = _read_body(request)
    return SentRequest(request.method.upper(), str(request.url), headers, body)


def _read_body(request: Any) -> bytes | bytearray | None:
    """Return the body of a request, or None if it is streamed or very large."""
    # botocore and aiohttp have ``body``. For httpx, read ``_content``, because its ``content`` raises for a stream.
    body = (request.body or b"") if hasattr(request, "body") else getattr(request, "_content", None)
    # aiohttp wraps its bytes in a payload object.
    body = getattr(body, "_value", body)
    if isinstance(body, str):
        body = body.encode(errors="replace")
    if isinstance(body, bytes | bytearray) and len(body) <= BODY_BYTES_MAX:
        return body
    return None
