"""Loopback servers that hang, reset and reject as scripted, and count the requests that they receive."""

from __future__ import annotations

import json
import socket
import socketserver
import ssl
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import parse_headers
from typing import Any

import pytest
import tenure

# The timeout of a client whose server hangs. Other clients wait for PATIENCE, so a busy machine changes no outcome.
TIMEOUT = 0.25
PATIENCE = 20.0


def timeout_for(*script: str) -> float:
    return TIMEOUT if any("hang" in action for action in script) else PATIENCE


def error_of(call: Callable[[], object]) -> BaseException:
    with pytest.raises(Exception) as raised:
        call()
    return raised.value


@tenure.resource
class Server(socketserver.ThreadingTCPServer):
    """Answers each request with the next action of its script. The last action repeats."""

    def __init__(self, handler: type[Handler], script: tuple[str, ...], tls: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.script = script
        self.tls = tls
        self.requests = 0
        self.port = self.server_address[1]
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.port}"
        self.closing = threading.Event()

    def next_action(self) -> str:
        self.requests += 1
        return self.script[min(self.requests, len(self.script)) - 1]


class Handler(socketserver.BaseRequestHandler):
    """Fails after the first bytes from the client. Subclasses speak a protocol first."""

    server: Server

    def handle(self) -> None:
        with suppress(OSError), ExitStack() as stack:
            if self.server.tls:
                self.request = stack.enter_context(self.server.tls.wrap_socket(self.request, server_side=True))
            self.reader = stack.enter_context(self.request.makefile("rb"))
            self.converse()
        self.request.close()  # before socketserver's orderly shutdown, which would precede a reset

    def converse(self) -> None:
        self.reader.read(1)
        self.fail(self.server.next_action())

    def fail(self, action: str) -> bool:
        """Carry out ``action`` if it ends the connection, and return whether it did."""
        if action == "hang":
            self.server.closing.wait()
        elif action == "reset":
            self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif action == "garbage":  # sent below TLS, if there is any
            socket.socket.sendall(self.request, b"this is no protocol\r\n\r\n")
        return action in ("hang", "reset", "garbage", "close")


class Http(Handler):
    """Actions: a status, "303 URL", "not json", a failure, or "body" and a failure in the middle of a 200 response.

    "later" is a 503 with Retry-After, and "json BODY" is a 200 response.
    """

    def converse(self) -> None:
        if not self.reader.readline():
            return
        self.reader.read(int(parse_headers(self.reader).get("content-length", 0)))
        action, _, argument = self.server.next_action().partition(" ")
        if action == "body":
            self.respond("200", b"{", length=100)
            self.fail(argument)
        elif action == "not":
            self.respond("200", b"<html>")
        elif action == "json":
            self.respond("200", argument.encode())
        elif action == "later":
            self.respond("503", b'{"error": {"message": "scripted"}}', header="retry-after: 0\r\n")
        elif not self.fail(action):
            body = {"error": {"message": "scripted", "type": "api_error"}} if action != "200" else {"id": "1"}
            self.respond(action, json.dumps(body).encode(), location=argument or "/next")

    def respond(self, status: str, body: bytes, *, length: int = 0, location: str = "/", header: str = "") -> None:
        head = f"HTTP/1.1 {status} Scripted\r\nContent-Type: application/json\r\nConnection: close\r\n"
        head += f"{header}Location: {location}\r\nContent-Length: {length or len(body)}\r\n\r\n"
        self.request.sendall(head.encode() + body)


class Smtp(Handler):
    """Actions: a stage (greeting, rcpt, message, quit) and a reply code or failure. Rejects nobody@ addresses."""

    def converse(self) -> None:
        self.stage, _, self.action = self.server.next_action().partition(" ")
        connected = self.reply("greeting", "220")
        while connected and (line := self.reader.readline().lower()):
            command = line[:4].decode()
            if command == "data":
                self.reply("data", "354")
                while self.reader.readline() not in (b".\r\n", b""):
                    pass
                command = "message"
            usual = "550" if b"<nobody@" in line else "221" if command == "quit" else "250"
            connected = self.reply(command, usual)

    def reply(self, stage: str, usual: str) -> bool:
        action = self.action if stage == self.stage else usual
        if self.fail(action):
            return False
        self.request.sendall(f"{action} scripted\r\n".encode())
        return True


class Postgres(Handler):
    """Accepts a login, and answers the first query with a failure or an SQLSTATE."""

    def converse(self) -> None:
        self.reader.read(int.from_bytes(self.reader.read(4)) - 4)
        self.send(b"R", bytes(4))
        self.send(b"S", b"client_encoding\0UTF8\0")
        self.send(b"Z", b"I")
        self.reader.read(1)
        self.reader.read(int.from_bytes(self.reader.read(4)) - 4)
        if not self.fail(action := self.server.next_action()):
            self.send(b"E", f"SERROR\0C{action}\0Mscripted\0\0".encode())
            self.send(b"Z", b"I")
            self.reader.read()

    def send(self, kind: bytes, body: bytes) -> None:
        self.request.sendall(kind + (len(body) + 4).to_bytes(4) + body)


@contextmanager
def serving(handler: type[Handler], *script: str, tls: ssl.SSLContext | None = None) -> Iterator[Server]:
    with Server(handler, script, tls) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.005,))
        thread.start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()
            thread.join()


@contextmanager
def refusing() -> Iterator[int]:
    """Yield a port that is reserved and refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@contextmanager
def not_accepting() -> Iterator[int]:
    """Yield a port whose accept queue is full, so that connecting times out."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, ExitStack() as stack:
        with suppress(TimeoutError):
            for _ in range(8):
                stack.enter_context(socket.create_connection(listener.getsockname(), timeout=0.05))
        yield listener.getsockname()[1]


def break_name_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
