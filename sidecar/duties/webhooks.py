"""Sends webhooks in the format of https://www.standardwebhooks.com: signed, with an id and a timestamp.

Webhooks go only to the URLs that this sidecar's ``hooks_allowed`` setting permits.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hmac
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from sidecar.consensus.ports import Clock
from sidecar.duties.host_lookups import HostLookups

# Timeout for a whole request, from the DNS lookup to the status line of the response.
RESPONSE_TIMEOUT_S = 10.0
STATUS_LINE_MAX = 1_024
SECRET_BYTES_MIN = 24
SECRET_PREFIX = "whsec_"
PORTS = {"http": 80, "https": 443}


@dataclass(frozen=True)
class Message:
    """A JSON body for one URL. The URL's fragment is never sent."""

    id: str
    url: str
    body: bytes
    signed: bool


@dataclass(frozen=True)
class Attempt:
    """The result of one delivery attempt."""

    error: str = ""  # empty if the receiver accepted the message
    retry_after_ms: int = 0  # the wait that the receiver asked for, if it rejected the message
    gone: bool = False  # The receiver wants no further attempts.


def read_secret(file: Path) -> bytes:
    """Read the signing key from a file. Raise ValueError, with a message for the user, if that fails."""
    try:
        text = file.read_text("ascii").strip().removeprefix(SECRET_PREFIX)
        secret = base64.b64decode(text, validate=True)
    except OSError as error:
        raise ValueError(f"hooks_key cannot be read: {error.strerror or error}") from error
    except (UnicodeDecodeError, binascii.Error) as error:
        raise ValueError("hooks_key must be base64, as 'openssl rand -base64 32' writes it") from error
    if len(secret) < SECRET_BYTES_MIN:
        raise ValueError(f"hooks_key must have {SECRET_BYTES_MIN} bytes or more")
    return secret


def signature(secret: bytes, name: str, at_s: int, content: bytes) -> str:
    signed = b".".join((name.encode(), str(at_s).encode(), content))
    return "v1," + base64.b64encode(hmac.digest(secret, signed, "sha256")).decode()


def check_url(target: str) -> str:
    """Return the reason why ``target`` is not a valid webhook URL, or "" if it is valid."""
    try:
        _split_url(target)
    except ValueError as error:
        return str(error)
    return ""


def check_allowed(target: str, allowed: Sequence[str]) -> str:
    """Return the reason why webhooks must not be sent to ``target``, or "" if they may.

    An entry of ``allowed`` permits URLs with the same scheme, host and port, at or below the entry's path.
    """
    if wrong := check_url(target):
        return wrong
    wanted = _split_url(target)
    for each in allowed:
        entry = _split_url(each)
        path = entry.path.rstrip("/")
        same = (entry.scheme, entry.hostname, _port(entry)) == (wanted.scheme, wanted.hostname, _port(wanted))
        if same and (wanted.path == path or wanted.path.startswith(f"{path}/")):
            return ""
    where = f"{wanted.scheme}://{wanted.netloc}"
    # The entries are not listed, because their paths may be secrets of other tenants.
    return f"the setting hooks_allowed does not cover {where}{' with this path' if allowed else ': it is empty'}"


def _split_url(url: str) -> SplitResult:
    """Split a webhook URL. Raise ValueError unless it is a plain HTTP or HTTPS URL."""
    parts = urlsplit(url)
    if parts.scheme not in PORTS or not parts.hostname or not url.isascii() or not url.isprintable() or " " in url:
        raise ValueError("it is not an http or https URL")
    if parts.username is not None or "/../" in f"{parts.path}/" or "/./" in f"{parts.path}/" or "%2e" in url.lower():
        raise ValueError("a webhook URL must not contain a user name, or '.' or '..' path segments")
    _port(parts)
    return parts


def _port(parts: SplitResult) -> int:
    return parts.port or PORTS[parts.scheme]


class Webhooks:
    """Sends each webhook in its own task, so that nothing else waits for the response."""

    def __init__(self, allowed: Sequence[str], secret: Path | None, clock: Clock) -> None:
        self._allowed, self._secret, self._clock = allowed, secret, clock
        self._tasks: set[asyncio.Task[str]] = set()
        self._lookups = HostLookups()

    def send(self, message: Message, done: Callable[[Attempt], None]) -> None:
        task = asyncio.create_task(self._attempt(message))
        self._tasks.add(task)

        def on_finished(_: asyncio.Task[str]) -> None:
            self._tasks.discard(task)
            if not task.cancelled():
                error = task.exception()
                done(Attempt(repr(error) if error is not None else task.result()))

        task.add_done_callback(on_finished)

    def warnings(self) -> list[str]:
        """Return a warning for the operator if the signing key is unusable."""
        try:
            if self._allowed and self._secret is not None:
                read_secret(self._secret)
        except ValueError as error:
            return [f"no webhooks are sent: {error}"]
        return []

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _attempt(self, message: Message) -> str:
        """Make one delivery attempt. Return an error message, or "" on success."""
        why_not = check_allowed(message.url, self._allowed)
        if why_not:
            return f"not sent: {why_not}"
        try:
            assert self._secret is not None, "hooks_allowed needs hooks_key"
            secret = read_secret(self._secret)
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                return await self._post(message, secret)
        except TimeoutError:
            return f"no answer within {RESPONSE_TIMEOUT_S:.0f} s"
        except (OSError, ValueError) as error:  # includes TLS errors and an overlong status line
            return str(error) or type(error).__name__

    async def _post(self, message: Message, secret: bytes) -> str:
        parts, content, name = urlsplit(message.url), message.body, message.id
        at_s = self._clock.wall_ms() // 1_000
        path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        lines = [
            f"POST {path} HTTP/1.1",
            f"Host: {parts.netloc}",
            "Connection: close",
            "User-Agent: tenure",
            "Content-Type: application/json",
            f"Content-Length: {len(content)}",
            f"Webhook-Id: {name}",
            f"Webhook-Timestamp: {at_s}",
            f"Webhook-Signature: {signature(secret, name, at_s, content)}",
        ]
        reader, writer = await self._connect(parts)
        try:
            writer.write("\r\n".join([*lines, "", ""]).encode() + content)
            await writer.drain()
            return _check_status_line(await reader.readline())
        finally:
            writer.close()

    async def _connect(self, url: SplitResult) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the first address of the URL's host that accepts the connection."""
        tls = await asyncio.to_thread(_tls) if url.scheme == "https" else None
        name = url.hostname if tls else None
        failure = OSError(f"{url.hostname} has no address")
        for address in await self._lookups.addresses(url.hostname or ""):
            try:
                return await asyncio.open_connection(
                    address, _port(url), ssl=tls, server_hostname=name, limit=STATUS_LINE_MAX
                )
            except ssl.SSLError:
                raise
            except OSError as error:
                failure = error
        raise failure


@cache
def _tls() -> ssl.SSLContext:
    return ssl.create_default_context()


def _check_status_line(line: bytes) -> str:
    """Return an error message for a response's status line, or "" if the status is 2xx."""
    version, _, rest = line.decode("latin-1").strip().partition(" ")
    status, rest = rest[:3], "".join(each if each.isprintable() else "?" for each in rest[:100])
    if not version.startswith("HTTP/") or not status.isdigit():
        return "the answer is not HTTP"
    if status.startswith("2"):
        return ""
    return f"the answer was {rest}" + (": redirects are not followed" if status.startswith("3") else "")
