"""A model server and a mail server on loopback. They keep their own logs, and misbehave as the plan prescribes.

Neither server removes duplicates: each accepted request is one more charge, or one more email.
"""

from __future__ import annotations

import asyncio
import contextlib
import email
import functools
import json
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from http import HTTPStatus
from typing import Any, NamedTuple

from chaos.emails.plan import PROCESS_FAULTS, Fault, Kind, Server

NOT_PROCESSED = (Kind.RESET_BEFORE, Kind.OVERLOADED, Kind.ERROR_BEFORE)
STATUSES: dict[Kind | None, HTTPStatus] = {
    Kind.OVERLOADED: HTTPStatus.TOO_MANY_REQUESTS,
    Kind.ERROR_BEFORE: HTTPStatus.INTERNAL_SERVER_ERROR,
    Kind.ERROR_AFTER: HTTPStatus.INTERNAL_SERVER_ERROR,
}


class Entry(NamedTuple):
    """A line in a server's log: a draft that was charged, or an email that was delivered."""

    customer: str
    text: str
    agent: str


class Connection(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def read_until(self, end: bytes) -> str:
        return (await self.reader.readuntil(end)).removesuffix(end).decode()

    def write_line(self, line: str) -> None:
        self.writer.write(f"{line}\r\n".encode())

    def reset(self) -> None:
        self.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.writer.transport.abort()


class Servers:
    def __init__(
        self, faults: Iterable[Fault] = (), strike: Callable[[Fault, str], Awaitable[None]] | None = None
    ) -> None:
        """Create the servers.

        They call ``strike`` to inject a fault into an agent or its sidecar while the agent waits for a response.
        """
        self.charges: list[Entry] = []
        self.emails: list[Entry] = []
        self.injected: list[Fault] = []
        self.ports: dict[Server, int] = {}
        self._planned = {(fault.server, fault.customer): fault for fault in faults}
        self._strike = strike
        self._handlers: set[asyncio.Task[None]] = set()

    @property
    def agent_arguments(self) -> list[str]:
        """The flags that point an agent at these servers."""
        return [f"--{server.name.lower()}-port={port}" for server, port in self.ports.items()]

    def has_delivered(self, customer: str) -> bool:
        return any(entry.customer == customer for entry in self.emails)

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        listeners = []
        try:
            for server in Server:
                listeners.append(await asyncio.start_server(functools.partial(self._accept, server), "127.0.0.1", 0))
                self.ports[server] = listeners[-1].sockets[0].getsockname()[1]
            yield
        finally:
            for listener in listeners:
                listener.close()
            for handler in self._handlers:
                handler.cancel()
            await asyncio.gather(*self._handlers, return_exceptions=True)

    def _accept(self, server: Server, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handler = asyncio.create_task(self._serve(server, Connection(reader, writer)))
        self._handlers.add(handler)
        handler.add_done_callback(self._handlers.discard)

    async def _serve(self, server: Server, connection: Connection) -> None:
        with contextlib.closing(connection.writer), contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            await (self._serve_smtp(connection) if server is Server.SMTP else self._serve_http(server, connection))

    async def _serve_http(self, server: Server, connection: Connection) -> None:
        await connection.read_until(b"\r\n")
        headers = email.message_from_string(await connection.read_until(b"\r\n\r\n"))
        request = json.loads(await connection.reader.readexactly(int(headers["Content-Length"])))
        status, answer = await self.respond(server, request, headers["User-Agent"], connection)
        body = json.dumps(answer)
        head = f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Length: {len(body)}\r\nConnection: close"
        connection.writer.write(f"{head}\r\nContent-Type: application/json\r\n\r\n{body}".encode())

    async def respond(self, server: Server, request: Any, agent: str, connection: Connection) -> tuple[HTTPStatus, Any]:
        """Return the status and the JSON body that answer an HTTP request."""
        if server is Server.MODEL:
            # The serial number makes every draft unique, like the output of a real model.
            customer = request["customer"]
            entry = Entry(customer, f"Offer {len(self.charges) + 1} for {customer}", agent)
        else:
            entry = Entry(request["to"], request["text"], agent)
        status = STATUSES.get(await self.process(server, entry, connection), HTTPStatus.OK)
        return status, {"text": entry.text} if status is HTTPStatus.OK else {"error": status.phrase}

    async def _serve_smtp(self, connection: Connection) -> None:
        agent = ""
        recipient = ""
        connection.write_line("220 ready")
        while True:
            verb, _, argument = (await connection.read_until(b"\r\n")).partition(" ")
            answer = "250 OK"
            match verb.upper():
                case "EHLO":
                    agent = argument
                case "RCPT":
                    recipient = argument.partition("<")[2].partition(">")[0]
                case "DATA":
                    connection.write_line("354 continue")
                    text = (await connection.read_until(b"\r\n.\r\n")).partition("\r\n\r\n")[2]
                    if await self.process(Server.SMTP, Entry(recipient, text, agent), connection) is Kind.OVERLOADED:
                        answer = "451 too many messages, try again later"
                case "QUIT":
                    connection.write_line("221 bye")
                    return
            connection.write_line(answer)

    async def process(self, server: Server, entry: Entry, connection: Connection) -> Kind | None:
        """Process a request, and return the kind of fault that was injected into it, if any.

        Raise ConnectionError if the request must get no response.
        """
        fault = self._planned.pop((server, entry.customer), None)
        if fault is None or fault.kind not in NOT_PROCESSED:
            (self.charges if server is Server.MODEL else self.emails).append(entry)
        if fault is None:
            return None
        if fault.kind in (*PROCESS_FAULTS, Kind.NEW_RELEASE):
            assert self._strike is not None, "a process fault needs `strike`"
            await self._strike(fault, entry.agent)
            return fault.kind
        self.injected.append(fault)
        if fault.kind is Kind.LATE:
            await connection.reader.read()  # wait until the client times out and closes the connection
            raise ConnectionAbortedError
        if fault.kind in (Kind.RESET_BEFORE, Kind.RESET_AFTER):
            connection.reset()
            raise ConnectionResetError
        return fault.kind
