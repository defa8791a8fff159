"""Webhook delivery against receivers and a proxy on loopback, on the event loop that the sidecar uses."""

from __future__ import annotations

import asyncio
import base64
import hmac
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from select import select
from types import SimpleNamespace
from typing import Any

import pytest
import uvloop

from sidecar.duties import http_client
from sidecar.duties.webhooks import Attempt, Message, Webhooks
from sidecar.tls.https import system_context
from sidecar.tls.issue import write_certificates
from tests.services.translate.test_webhooks import verified
from tests.support.name_server import name_server

WAIT_S = 30
OK = b"HTTP/1.1 204 No Content\r\n\r\n"
OLD, NEW, OTHER = (base64.b64encode(bytes([number]) * 32).decode() for number in range(3))
NOW_S = 1_800_000_000  # Fri, 15 Jan 2027 08:00:00 GMT
CLOCK: Any = SimpleNamespace(wall_ms=lambda: NOW_S * 1_000)
Handler = Callable[[socket.socket], object]
Serve = Callable[[Handler], int]


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Yield a function that serves a handler on a free port. The teardown waits for all connections to end."""
    with ExitStack() as stack:

        def start(handler: Handler) -> int:
            def handle(connection: socket.socket, *_: object) -> None:
                connection.settimeout(WAIT_S)
                with suppress(OSError):
                    handler(connection)

            server = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), handle))
            threading.Thread(target=server.serve_forever, args=(0.002,)).start()
            stack.callback(server.shutdown)
            return server.server_address[1]

        yield start


def read_request(connection: socket.socket) -> tuple[str, dict[str, str], bytes]:
    with connection.makefile("rb") as stream:
        first, *lines = iter(lambda: stream.readline().decode().strip(), "")
        headers = dict(line.split(": ", 1) for line in lines)
        return first, headers, stream.read(int(headers.get("Content-Length", 0)))


class Receiver:
    """Records each request, sends ``answer``, and then ``repeat`` until the client leaves."""

    def __init__(self, answer: bytes = OK, repeat: bytes = b"", *, hangs: bool = False) -> None:
        self._answer = answer
        self._repeat = repeat
        self._hangs = hangs
        self.requests: list[tuple[str, dict[str, str], bytes]] = []

    def __call__(self, connection: socket.socket) -> None:
        self.requests.append(read_request(connection))
        connection.sendall(self._answer)
        while self._repeat:
            connection.sendall(self._repeat)
        if self._hangs:
            connection.recv(1)


def attempt(url: str, key: Path | None = None, body: bytes = b"{}", **environment: str) -> Attempt:
    allowed = "/".join(url.split("/")[:3])
    return uvloop.run(Webhooks([allowed], key, CLOCK, environment).attempt(Message("m", url, body, key is not None)))


def answer_of(status: str, *headers: str, body: str = "") -> bytes:
    return "\r\n".join((f"HTTP/1.1 {status}", *headers, f"Content-Length: {len(body)}", "", body)).encode()


def rejected(status: str, **fields: Any) -> Attempt:
    return Attempt(f"the answer was {status}", **fields)


LIMITED = "429 Too Many Requests"
EARLY_HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
CLOSED = Attempt("the connection was closed without a complete answer", in_doubt=True)
TOO_LONG = Attempt("the answer has more than 64 KiB of headers", in_doubt=True)
TEAMS = "Webhook message delivery failed with error: Microsoft Teams endpoint returned HTTP error 429 with ContextId"
CASES = {
    "interim": (Receiver(b"HTTP/1.1 100 Continue\r\n\r\n" + EARLY_HINTS + OK), Attempt()),
    "HTTP 1.0": (Receiver(b"HTTP/1.0 200\n\nok"), Attempt()),
    "endless body": (Receiver(b"HTTP/1.1 200 OK\r\n\r\n", b"x" * 999), Attempt()),
    "broken body": (Receiver(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nno\r\n"), Attempt()),
    "endless interim": (Receiver(b"", EARLY_HINTS * 99), TOO_LONG),
    "endless header": (Receiver(b"HTTP/1.1 200 OK\r\nX: ", b"x" * 999), TOO_LONG),
    "only interim": (Receiver(EARLY_HINTS), CLOSED),
    "nothing": (Receiver(b""), CLOSED),
    "garbage": (Receiver(b"SSH-2.0-internal\r\n\r\n"), Attempt("the answer is not HTTP", in_doubt=True)),
    "upgrade": (Receiver(b"HTTP/1.1 101 Switching\r\n\r\n"), Attempt("the answer is not HTTP", in_doubt=True)),
    "echo": (Receiver(answer_of("500 /secret", body="/secret")), rejected("500 Internal Server Error")),
    "odd status": (Receiver(answer_of("599 x", body="[" * 4_000)), rejected("599")),
    "slack": (Receiver(answer_of("400 x", body="no_text")), rejected("400 Bad Request: no_text")),
    "archived": (
        Receiver(answer_of("410 Gone", body="channel_is_archived")),
        rejected("410 Gone: channel_is_archived", gone=True),
    ),
    "discord deleted": (
        Receiver(answer_of("404 x", body='{"message": "Unknown Webhook", "code": 10015}')),
        rejected("404 Not Found: unknown webhook", gone=True),
    ),
    "other 404": (Receiver(answer_of("404 x", body='{"code": []}')), rejected("404 Not Found")),
    "discord limit": (
        Receiver(answer_of(LIMITED, body='{"retry_after": 64.5, "global": false}')),
        rejected(LIMITED, retry_after_ms=64_500),
    ),
    "teams limit": (Receiver(answer_of("200 OK", body=TEAMS)), rejected(LIMITED)),
}


@pytest.mark.parametrize("case", CASES)
def test_http_response_determines_attempt_result(serve: Serve, case: str) -> None:
    receiver, expected = CASES[case]
    assert attempt(f"http://127.0.0.1:{serve(receiver)}/secret?a=b#routing_key=k") == expected
    first, headers, body = receiver.requests[-1]
    assert (first, body) == ("POST /secret?a=b HTTP/1.1", b"{}") and "Webhook-Signature" not in headers


@pytest.mark.parametrize(
    ("headers", "wait_ms"),
    [
        (["retry-after: 20"], 20_000),
        ([f"Retry-After: {'9' * 5_000}"], 3_600_000),
        (["Retry-After: Fri, 15 Jan 2027 08:01:00 GMT"], 60_000),
        (["Retry-After: Fri Jan 15 08:01:00 2027"], 60_000),
        (["Retry-After: Fri, 15 Jan 2027 07:00:05 GMT", "Date: Fri, 15 Jan 2027 07:00:00 GMT"], 5_000),
        (["Retry-After: Fri, 15 Jan 2027 07:00:00 GMT"], 0),
        (["Retry-After: -5"], 0),
        (["Retry-After: nan"], 0),
    ],
)
def test_retry_after_header_is_parsed(serve: Serve, headers: list[str], wait_ms: int) -> None:
    assert attempt(f"http://127.0.0.1:{serve(Receiver(answer_of('503 x', *headers)))}").retry_after_ms == wait_ms


def test_status_counts_even_if_body_never_arrives(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_client, "BODY_TIMEOUT_S", 0.01)
    receiver = Receiver(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n", hangs=True)
    assert attempt(f"http://127.0.0.1:{serve(receiver)}") == Attempt()


def test_a_receiver_that_never_answers_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_client, "RESPONSE_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert attempt(f"http://127.0.0.1:{silent.getsockname()[1]}").error.startswith("no answer within")


def test_hung_lookup_is_named_and_has_its_own_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_client, "RESPONSE_TIMEOUT_S", 0)
    monkeypatch.setattr(http_client, "LOOKUP_TIMEOUT_S", 0.05)
    with name_server("pager.test"):
        result = attempt("http://pager.test:1")
    assert result == Attempt("the DNS lookup of pager.test has taken more than 0.05 s; check this host's name servers")


def test_response_sent_before_request_body_is_read_is_still_used(serve: Serve) -> None:
    finished = threading.Event()
    port = serve(lambda connection: (connection.sendall(answer_of("401 x")), finished.wait(WAIT_S)))
    result = attempt(f"http://127.0.0.1:{port}", body=bytes(16_000_000))
    finished.set()
    assert result == rejected("401 Unauthorized")


def test_a_refused_connection_is_not_in_doubt() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        result = attempt(f"http://127.0.0.1:{unused.getsockname()[1]}")
    assert result == Attempt("the connection failed (Connection refused)")


# ---- signatures -----------------------------------------------------------------------------------------------------


def test_signing_keys_rotate_and_can_be_set_per_receiver(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("time.time", lambda: NOW_S)
    receiver = Receiver()
    file = tmp_path / "key"
    base = f"http://127.0.0.1:{serve(receiver)}"
    webhooks = Webhooks([base], file, CLOCK, {})

    def accepted_keys(content: str, path: str = "/a") -> list[str]:
        file.write_text(content)
        assert uvloop.run(webhooks.attempt(Message("m", base + path, b"{}", signed=True))) == Attempt()
        _, headers, body = receiver.requests[-1]
        return [key for key in (OLD, NEW, OTHER) if verified(headers, body, f"whsec_{key}")]

    assert accepted_keys(f" {OLD}\n") == [OLD]
    digest = hmac.digest(base64.b64decode(OLD), f"m.{NOW_S}.{{}}".encode(), "sha256")
    assert receiver.requests[0][1]["Webhook-Signature"] == f"v1,{base64.b64encode(digest).decode()}"
    assert accepted_keys(f"{OLD}\r\n\nwhsec_{NEW}") == [OLD, NEW]
    assert accepted_keys(NEW) == [NEW]
    own = f"{OLD}\n{NEW} {base}/a\n{OTHER} {base}/a/b/"
    assert [accepted_keys(own, path) for path in ("/ab", "/a/c", "/a/b")] == [[OLD], [NEW], [OTHER]]


@pytest.mark.parametrize(
    ("content", "error"),
    [
        ("\n", "hooks_key is empty"),
        (f"{OLD}\nnöt-base64", "line 2 of hooks_key must be base64"),
        ("c2hvcnQ=", "line 1 of hooks_key must have 24 bytes"),
        (f"{OLD} {NEW}", "line 1 of hooks_key must have one key"),
        (f"{OLD}\n" * 9_999, "hooks_key must not be larger"),
    ],
    ids=range(5),
)
def test_an_invalid_key_file_stops_only_signed_messages(serve: Serve, tmp_path: Path, content: str, error: str) -> None:
    (file := tmp_path / "key").write_text(content)
    url = f"http://127.0.0.1:{serve(Receiver())}"
    assert attempt(url, file).error.startswith(f"not sent: {error}")
    webhooks = Webhooks([url], file, CLOCK, {})
    assert error in webhooks.warnings()[0]
    assert uvloop.run(webhooks.attempt(Message("m", url, b"{}", signed=False))) == Attempt()


def test_a_signed_message_is_never_sent_without_a_key(serve: Serve, tmp_path: Path) -> None:
    receiver = Receiver()
    url = f"http://127.0.0.1:{serve(receiver)}"
    (file := tmp_path / "key").write_text(f"{OLD} {url}/other")
    assert "no key for this URL" in attempt(url, file).error
    result = uvloop.run(Webhooks([url], None, CLOCK, {}).attempt(Message("m", url, b"{}", signed=True)))
    assert "hooks_key is not set" in result.error and not receiver.requests


# ---- TLS and proxies ------------------------------------------------------------------------------------------------


@pytest.fixture
def with_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[Handler], Handler]]:
    """Yield a function that puts a handler behind a trusted certificate for hooks.test and 127.0.0.1."""
    write_certificates(tmp_path, "c", {"n": ["hooks.test", "127.0.0.1"]})
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "n.pem", tmp_path / "n.key")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    system_context.cache_clear()

    def wrap(handler: Handler) -> Handler:
        def handle(connection: socket.socket) -> None:
            with context.wrap_socket(connection, server_side=True) as secure:
                handler(secure)

        return handle

    yield wrap
    system_context.cache_clear()


class Proxy:
    """A CONNECT proxy that requires a password, and connects every tunnel to one port on loopback."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.requests: list[str] = []

    def __call__(self, client: socket.socket) -> None:
        first, headers, _ = read_request(client)
        self.requests.append(first)
        if headers.get("Proxy-Authorization") != f"Basic {base64.b64encode(b'ann:p@ss').decode()}":
            client.sendall(answer_of(f"407 {headers.get('Proxy-Authorization')}"))
            return
        with socket.create_connection(("127.0.0.1", self._port), WAIT_S) as server:
            client.sendall(b"HTTP/1.1 200 Connection established\r\n\r\n")
            while ready := select([client, server], [], [], WAIT_S)[0]:
                if not (data := ready[0].recv(65_536)):
                    return
                (server if ready[0] is client else client).sendall(data)


@pytest.mark.parametrize("scheme", ["http://", "https://", ""])
def test_tls_receiver_is_reached_through_proxy(serve: Serve, with_tls: Any, scheme: str) -> None:
    receiver = Receiver()
    proxy = Proxy(serve(with_tls(receiver)))
    port = serve(with_tls(proxy) if scheme == "https://" else proxy)
    assert attempt("https://hooks.test/secret", HTTPS_PROXY=f"{scheme}ann:p%40ss@127.0.0.1:{port}") == Attempt()
    ((first, headers, _),) = receiver.requests
    assert proxy.requests == ["CONNECT hooks.test:443 HTTP/1.1"]
    assert (first, headers["Host"]) == ("POST /secret HTTP/1.1", "hooks.test") and "Proxy-Authorization" not in headers


def test_a_proxy_weakens_no_check_and_is_not_used_for_loopback(serve: Serve, with_tls: Any) -> None:
    receiver = Receiver()
    proxy = Proxy(port := serve(with_tls(receiver)))
    address = f"127.0.0.1:{serve(proxy)}"
    assert attempt("https://hooks.test", https_proxy=f"ann:wrong@{address}") == Attempt(
        "the proxy in HTTPS_PROXY: the answer was 407 Proxy Authentication Required; check its user name and password"
    )
    environment = {"HTTPS_PROXY": f"ann:p%40ss@{address}", "HTTP_PROXY": address}
    assert attempt("https://other.test", **environment).error.startswith("the certificate is not trusted (Hostname")
    webhooks = Webhooks([f"http://{address}"], None, CLOCK, environment)
    assert "does not cover" in asyncio.run(webhooks.attempt(Message("m", "https://hooks.test", b"", False))).error
    assert not receiver.requests
    assert attempt(f"https://127.0.0.1:{port}", **environment) == Attempt()
    assert attempt(f"http://127.0.0.1:{serve(receiver)}", **environment) == Attempt()
    assert len(proxy.requests) == 2


def test_proxy_cannot_forge_receiver_response(serve: Serve) -> None:
    port = serve(Receiver(b"HTTP/1.1 200 OK\r\n\r\n" + OK))
    assert "before the TLS handshake" in attempt("https://hooks.test", HTTPS_PROXY=f"127.0.0.1:{port}").error


def test_credentials_go_only_to_their_prefix(serve: Serve, tmp_path: Path) -> None:
    elsewhere = Receiver()
    other = f"http://127.0.0.1:{serve(elsewhere)}"
    receiver = Receiver(answer_of("307 x", f"Location: {other}", body="Bearer s3cret"))
    url = f"http://127.0.0.1:{serve(receiver)}"
    key = tmp_path / "key"
    key.write_text(f"{OLD}\nBasic a:b {url}/in\nbearer s3cret {url}/in/deep\n")
    results = [attempt(f"{url}{path}", key) for path in ("/in/deep/x", "/in", "/inner")]
    sent = [headers.get("Authorization") for _, headers, _ in receiver.requests]
    assert sent == ["Bearer s3cret", "Basic YTpi", None] and not elsewhere.requests
    assert [each.excerpt for each in results] == ["", "", "Bearer s3cret"]
    assert all(len(headers["Webhook-Signature"].split()) == 1 for _, headers, _ in receiver.requests)
    assert not attempt(other, key).error and "Authorization" not in elsewhere.requests[0][1]


@pytest.mark.parametrize(
    "line", ["Bearer s3cret", "Basic s3cret http://h", "Bearer s3cret x http://h", "Basic a:s3cret h"]
)
def test_invalid_credentials_warn_and_silence_no_chat(line: str, serve: Serve, tmp_path: Path) -> None:
    url = f"http://127.0.0.1:{serve(Receiver())}"
    key = tmp_path / "key"
    key.write_text(line)
    webhooks = Webhooks([url], key, CLOCK, {})
    (warning,) = webhooks.warnings()
    assert "line 1 of hooks_key must be 'Basic" in warning and "s3cret" not in warning
    assert uvloop.run(webhooks.attempt(Message("m", url, b"{}", signed=False))) == Attempt()


def test_rejected_request_names_the_line_that_disabled_its_credentials(serve: Serve, tmp_path: Path) -> None:
    url = f"http://127.0.0.1:{serve(Receiver(answer_of('401 x')))}"
    key = tmp_path / "key"
    key.write_text(f"Basic a:b {url}\nBearer s3cret\n")
    error = uvloop.run(Webhooks([url], key, CLOCK, {}).attempt(Message("m", url, b"{}", signed=False))).error
    assert error.startswith("the answer was 401, and line 2 of hooks_key") and "s3cret" not in error
