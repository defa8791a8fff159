"""A minimal HTTP/1.1 client on h11: one POST per connection, directly or through a CONNECT proxy.

Time and memory are bounded, whatever the server does. No error message contains a URL's path, a proxy's credentials,
or bytes that a server has sent.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from urllib.parse import SplitResult

import h11

from sidecar.duties.proxies import Proxy
from sidecar.duties.webhook_urls import port_of
from sidecar.host.host_lookups import HostLookupError, HostLookups
from sidecar.tls.https import system_context

# A resolver waits 5 s for each dead name server. That time is not taken from the receiver.
LOOKUP_TIMEOUT_S = 30.0
# From connecting to the end of the final response's headers.
RESPONSE_TIMEOUT_S = 10.0
# The body only adds details to the status, so it gets little time and is truncated.
BODY_TIMEOUT_S = 1.0
BODY_BYTES_MAX = 4_096
HEAD_BYTES_MAX = 65_536  # includes all interim responses


@dataclass(frozen=True)
class Response:
    status: int
    headers: Mapping[str, str]  # by lower-case name
    body: bytes


class HttpError(Exception):
    """A request got no valid response. If ``was_sent`` is true, the server may have processed it."""

    def __init__(self, message: str, *, was_sent: bool = False) -> None:
        super().__init__(message)
        self.was_sent = was_sent


def describe_status(status: int) -> str:
    """Return a status with its standard phrase. The server's own phrase could repeat the URL."""
    try:
        return f"{status} {HTTPStatus(status).phrase}"
    except ValueError:
        return str(status)


class HttpClient:
    def __init__(self) -> None:
        self._lookups = HostLookups()

    async def post(
        self, url: SplitResult, headers: Sequence[tuple[str, str]], body: bytes, proxy: Proxy | None
    ) -> Response:
        """Send a request and return the final response. Raise HttpError if there is none."""
        target = url.path or "/"
        if url.query:
            target += f"?{url.query}"
        framing = [("Host", url.netloc), ("Connection", "close"), ("Content-Length", str(len(body)))]
        request = h11.Request(method="POST", target=target, headers=[*framing, *headers])

        connection = None
        was_sent = False
        error_prefix = "the proxy in HTTPS_PROXY: " if proxy else ""
        try:
            first_hop = proxy.url if proxy else url
            addresses = await self._lookups.addresses(first_hop.hostname or "", LOOKUP_TIMEOUT_S)
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                connection = await self._connect(addresses, port_of(first_hop))
                if proxy is not None:
                    await connection.start_tls(proxy.url)
                    await connection.open_tunnel(url, proxy)
                    error_prefix = ""  # The tunnel is open, so later errors are the receiver's.
                await connection.start_tls(url)
                was_sent = True  # From here on, the receiver may have the request even if no response arrives.
                head = await connection.exchange(request, body)
            found = {name.decode(): value.decode("latin-1") for name, value in head.headers}
            return Response(head.status_code, found, await connection.read_body())
        except (HttpError, OSError, ValueError, h11.RemoteProtocolError) as error:
            raise HttpError(error_prefix + _describe_error(error), was_sent=was_sent) from None
        finally:
            if connection is not None:
                connection.close()

    async def _connect(self, addresses: Sequence[str], port: int) -> _Connection:
        """Connect to the first address that accepts the connection."""
        failure: Exception = HttpError("the host has no address")
        for address in addresses:
            try:
                return _Connection(*await asyncio.open_connection(address, port))
            except OSError as error:
                failure = error
        raise failure


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._tcp = writer.transport
        self._http = h11.Connection(h11.CLIENT)

    async def start_tls(self, url: SplitResult) -> None:
        """Switch to TLS if ``url`` uses HTTPS."""
        if url.scheme == "https":
            await self._writer.start_tls(await asyncio.to_thread(system_context), server_hostname=url.hostname)

    async def open_tunnel(self, url: SplitResult, proxy: Proxy) -> None:
        """Ask the proxy for a tunnel to the host of ``url``. Raise HttpError if it rejects the request."""
        host = url.hostname or ""
        authority = f"[{host}]:{port_of(url)}" if ":" in host else f"{host}:{port_of(url)}"
        headers = [("Host", authority)]
        if proxy.authorization:
            headers.append(("Proxy-Authorization", proxy.authorization))
        status = (await self.exchange(h11.Request(method="CONNECT", target=authority, headers=headers))).status_code
        if not 200 <= status < 300:
            remedy = "check its user name and password" if status == 407 else "list internal hosts in NO_PROXY"
            raise HttpError(f"the answer was {describe_status(status)}; {remedy}")
        # Bytes after the proxy's response did not come through TLS, so they must not be taken for the receiver's.
        extra_bytes, _ = self._http.trailing_data
        if extra_bytes:
            raise HttpError("it sent data before the TLS handshake")

    async def exchange(self, request: h11.Request, body: bytes = b"") -> h11.Response:
        """Send a request and return the head of its final response."""
        self._http = http = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEAD_BYTES_MAX)
        # The write is not awaited, because a server may respond without reading the request.
        self._writer.write(http.send(request) + http.send(h11.Data(data=body)) + http.send(h11.EndOfMessage()))
        bytes_left = HEAD_BYTES_MAX
        while True:
            event = http.next_event()
            if isinstance(event, h11.Response):
                return event
            if event is not h11.NEED_DATA:
                continue  # an interim response, such as 100 Continue
            if not bytes_left:
                raise HttpError(f"the answer has more than {HEAD_BYTES_MAX // 1024} KiB of headers")
            data = await self._reader.read(bytes_left)
            if not data:
                raise HttpError("the connection was closed without a complete answer")
            bytes_left -= len(data)
            http.receive_data(data)

    async def read_body(self) -> bytes:
        """Return the start of the response's body. A slow or broken body does not invalidate the status."""
        body = b""
        with suppress(OSError, h11.RemoteProtocolError):
            async with asyncio.timeout(BODY_TIMEOUT_S):
                while len(body) < BODY_BYTES_MAX:
                    event = self._http.next_event()
                    if event is h11.NEED_DATA:
                        self._http.receive_data(await self._reader.read(BODY_BYTES_MAX))
                    elif isinstance(event, h11.Data):
                        body += event.data
                    else:
                        break
        return body[:BODY_BYTES_MAX]

    def close(self) -> None:
        self._writer.close()
        self._tcp.abort()  # Otherwise a server that does not read could keep the socket open.


def _describe_error(error: Exception) -> str:
    match error:
        case HttpError() | HostLookupError():
            return str(error)
        case TimeoutError():
            return f"no answer within {RESPONSE_TIMEOUT_S:.0f} s"
        case h11.RemoteProtocolError():
            return "the answer is not HTTP"
        case ssl.SSLCertVerificationError():
            return f"the certificate is not trusted ({error.verify_message}); SSL_CERT_FILE can name a private CA"
        case ssl.SSLError():
            return f"TLS failed ({error.reason})"
        case OSError():
            return f"the connection failed ({os.strerror(error.errno) if error.errno else 'closed by the server'})"
    return "the host name is not valid"
