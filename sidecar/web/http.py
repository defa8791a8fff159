"""A minimal HTTP server that handles one request per connection and does not stream responses.

Its connections are bounded. A new one displaces the oldest that is not being served, so that silent connections cannot
make a health probe fail.
"""

from __future__ import annotations

import asyncio
import socket
from abc import ABC, abstractmethod
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import urlsplit

import h11

from sidecar.host.open_files import OpenFiles
from sidecar.observability.logs import Log

log = Log("tenure.web")

# The time limit from accepting a connection to the end of the response. All valid requests are small and fast.
CONNECTION_MAX_S = 15.0
HEAD_BYTES_MAX = 16_384


class Response(NamedTuple):
    status: int
    content_type: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()


class HttpServer(ABC):
    """A server on one TCP address. Subclasses implement ``handle`` to serve requests."""

    body_bytes_max = 0

    def __init__(self) -> None:
        self._server: asyncio.Server | None = None
        self._serving: set[asyncio.Task[None]] = set()
        self._waiting: dict[asyncio.StreamWriter, None] = {}  # the connections not being served, oldest first
        self._requests_max = OpenFiles().requests_max
        self.host = ""
        self.port = 0

    @abstractmethod
    async def handle(self, request: h11.Request, body: bytes, client: str) -> Response:
        """Return the response to a request. ``client`` is the remote address as "host:port"."""

    async def start(self, host: str, port: int) -> None:
        """Start listening and store the bound address in ``host`` and ``port``. Raise OSError if it is unavailable."""
        if host == "::" and socket.has_dualstack_ipv6():  # Accept IPv4 too, as the agent and peer listeners do.
            listener = socket.create_server((host, port), family=socket.AF_INET6, dualstack_ipv6=True)
            self._server = await asyncio.start_server(self._accept, sock=listener)
        else:
            self._server = await asyncio.start_server(self._accept, host, port)
        self.host, self.port = self._server.sockets[0].getsockname()[:2]

    async def stop(self) -> None:
        """Stop listening and close all open connections."""
        server = self._server
        self._server = None
        if server is not None:
            try:
                # An accepted connection reaches ``_accept`` two loop iterations later, and asyncio leaks it if the
                # server is closed in between.
                for listener in server.sockets:
                    asyncio.get_running_loop().remove_reader(listener.fileno())
                for _ in range(2):
                    await asyncio.sleep(0)
            finally:
                server.close()
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._serving) >= 2 * self._requests_max and self._waiting:
            oldest = next(iter(self._waiting))
            del self._waiting[oldest]
            oldest.transport.abort()
        self._waiting[writer] = None
        task = asyncio.create_task(self._serve(reader, writer))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)
        task.add_done_callback(lambda _: self._waiting.pop(writer, None))
        # A task that is cancelled before its first step never runs a ``finally`` block.
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = h11.Connection(h11.SERVER, HEAD_BYTES_MAX)
        try:
            async with asyncio.timeout(CONNECTION_MAX_S):
                try:
                    request, body = await self._read_request(connection, reader)
                except h11.RemoteProtocolError as error:
                    writer.write(
                        _encode(connection, text_response(error.error_status_hint, f"malformed request: {error}"))
                    )
                else:
                    if request is not None:
                        response = await self._respond(request, body, writer)
                        writer.write(_encode(connection, response, head_only=request.method == b"HEAD"))
                writer.close()
                await writer.wait_closed()
        except (OSError, TimeoutError):
            pass  # The client has disconnected or is too slow.

    async def _respond(self, request: h11.Request, body: bytes, writer: asyncio.StreamWriter) -> Response:
        if len(self._serving) - len(self._waiting) >= self._requests_max:
            return text_response(503, f"this port already serves {self._requests_max} requests. Try again later")
        self._waiting.pop(writer, None)
        try:
            host, port = writer.get_extra_info("peername")[:2]
            return await self.handle(request, body, f"{host}:{port}")
        except Exception:  # An unhandled exception from the core's modules would end the node.
            log.exception("an HTTP request failed", path=path_of(request))
            return text_response(500, "internal error; see the sidecar's log for details")

    async def _read_request(
        self, connection: h11.Connection, reader: asyncio.StreamReader
    ) -> tuple[h11.Request | None, bytes]:
        """Read a request and its body. The request is None if the client closes the connection without sending one."""
        request = None
        body = bytearray()
        while True:
            event = connection.next_event()
            if event is h11.NEED_DATA:
                connection.receive_data(await reader.read(HEAD_BYTES_MAX))
            elif isinstance(event, h11.Request):
                request = event
                try:
                    path_of(request)  # only to validate the target
                except ValueError as error:
                    raise h11.RemoteProtocolError(f"invalid target: {error}") from None
                if not self.body_bytes_max:  # This server ignores bodies.
                    return request, b""
            elif isinstance(event, h11.Data):
                body += event.data
                if len(body) > self.body_bytes_max:
                    raise h11.RemoteProtocolError(f"more than {self.body_bytes_max} bytes", error_status_hint=413)
            else:
                return request, bytes(body)


def path_of(request: h11.Request) -> str:
    """Return the path of a request. A proxy may send an absolute URL as the target (RFC 9112, section 3.2.2)."""
    target = request.target.decode("latin-1")
    return target.split("?")[0] if target.startswith("/") else urlsplit(target).path


def text_response(status: int, message: str) -> Response:
    return Response(status, "text/plain; charset=utf-8", message.encode() + b"\n")


def _encode(connection: h11.Connection, response: Response, *, head_only: bool = False) -> bytes:
    headers = [
        ("Content-Type", response.content_type),
        ("Content-Length", str(len(response.body))),
        ("Connection", "close"),
        *response.headers,
    ]
    reason = HTTPStatus(response.status).phrase
    head = connection.send(h11.Response(status_code=response.status, headers=headers, reason=reason))
    assert head is not None
    return head if head_only else head + response.body
