"""Errors of the standard library, gRPC and Tenure are classified as in doubt or not done."""

from __future__ import annotations

import asyncio
import errno
import smtplib
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from tenure._base import errors
from tenure._base.marks import Mark
from tenure._base.stored_response import ErrorResponse, StoredResponse
from tenure._inspection.library_errors.error_outcomes import ERRORS_MAX, outcome_of, outcome_of_response

from sidecar.tls.issue import write_development_certificates
from tests.client.failing_servers import (
    PATIENCE,
    TIMEOUT,
    Handler,
    Http,
    Smtp,
    break_name_lookup,
    error_of,
    not_accepting,
    refusing,
    serving,
    timeout_for,
)
from tests.client.inspection.library_errors.real_errors import call_grpc, in_own_thread, judge, linked, post


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ValueError(), None),
        (FileNotFoundError(errno.ENOENT, "missing"), None),
        (TimeoutError(), "in_doubt"),
        (BrokenPipeError(), "in_doubt"),
        (OSError(errno.EHOSTUNREACH, "no route"), "in_doubt"),
        (asyncio.CancelledError(), "in_doubt"),
        (KeyboardInterrupt(), "in_doubt"),
        (subprocess.TimeoutExpired("sendmail", 1), "in_doubt"),
        (errors.Indefinite("no answer"), "in_doubt"),
        (errors.RunEnded("replaced"), "in_doubt"),
        (errors.Unavailable("no leader"), None),
        (ConnectionRefusedError(), "not_done"),
        (linked(errors.NotDone(), cause=TimeoutError()), "not_done"),
        (linked(ValueError(), cause=errors.NotDone()), "not_done"),
        (linked(ValueError(), context=errors.NotDone()), None),
        (ErrorResponse(StoredResponse(429, b"")), "not_done"),
        (ErrorResponse(StoredResponse(500, b"")), "in_doubt"),
        (ErrorResponse(None), "in_doubt"),
        (linked(ValueError(), cause=TimeoutError()), "in_doubt"),
        (linked(ValueError(), cause=KeyError(), context=TimeoutError()), "in_doubt"),
        (linked(ValueError(), cause=ConnectionRefusedError()), "not_done"),
        (linked(ValueError(), context=ConnectionRefusedError()), None),
        (RuntimeError("wrapped", ConnectionResetError()), "in_doubt"),
        (ExceptionGroup("", [ConnectionRefusedError(), ExceptionGroup("", [TimeoutError()])]), "in_doubt"),
        (ExceptionGroup("", [ConnectionRefusedError(), ConnectionRefusedError()]), "not_done"),
        (ExceptionGroup("", [ConnectionRefusedError(), ValueError()]), None),
    ],
    ids=repr,
)
def test_errors_are_classified_through_their_cause_chains(error: BaseException, expected: str | None) -> None:
    assert outcome_of(error) == expected


def test_request_stopped_by_budget_is_not_done() -> None:
    stopped = errors.Definite("over budget")
    Mark.STOPPED_A_REQUEST.put_on(stopped)
    for error in (stopped, linked(ValueError(), cause=stopped)):
        assert outcome_of(error) == "not_done"


def test_the_error_that_the_caller_was_handling_is_ignored() -> None:
    earlier = TimeoutError()
    assert outcome_of(linked(ValueError(), context=earlier), handled=earlier) is None


def test_cyclic_chain_terminates_and_oversized_one_is_in_doubt() -> None:
    error: BaseException = ValueError()
    assert outcome_of(linked(error, cause=linked(KeyError(), cause=error))) is None
    for _ in range(ERRORS_MAX):
        error = linked(ValueError(), context=error)
    assert outcome_of(error) == "in_doubt"


@pytest.mark.parametrize(("status", "expected"), [(502, "in_doubt"), (429, None), (200, None)])
def test_a_rejection_by_an_unknown_library_is_not_trusted(status: int, expected: str | None) -> None:
    class VendorError(Exception):
        status_code = status

        @property
        def response(self) -> None:
            raise RuntimeError("not set")

    assert outcome_of(VendorError()) == expected


@pytest.mark.process
def test_classifying_imports_nothing() -> None:
    program = """
import sys
from tenure._inspection.library_errors.error_outcomes import outcome_of
assert outcome_of(TimeoutError()) == "in_doubt"
print(*sorted({"aiohttp", "httpx", "requests", "smtplib", "urllib3"} & set(sys.modules)))
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout.strip() == b""


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        *[([each], "in_doubt") for each in ("hang", "reset", "close", "garbage", "body hang", "body close")],
        *[([each], "in_doubt") for each in ("408", "500", "502", "503", "504")],
        *[([each], "not_done") for each in ("400", "404", "429", "later", "529")],
        (["303", "404"], "in_doubt"),
    ],
    ids=str,
)
def test_urllib_errors_are_classified(script: list[str], expected: str) -> None:
    with serving(Http, *script) as server:
        assert judge(lambda: post(server.url, timeout_for(*script))) == expected


@pytest.mark.parametrize(("action", "expected"), [("503", "in_doubt"), ("later", "not_done")])
def test_503_is_not_done_only_with_retry_after(action: str, expected: str) -> None:
    with serving(Http, action) as server:
        error: Any = error_of(lambda: post(server.url))
    assert outcome_of(error, retries_known=True) == outcome_of_response(error.fp) == expected
    assert outcome_of(error, retries_known=True, trusts_503=True) == "not_done"
    assert outcome_of_response(error.fp, trusts_503=True) == "not_done"


def test_unobserved_http_error_is_in_doubt() -> None:
    with refusing() as port, serving(Http, "429") as server:
        for url in (server.url, f"http://127.0.0.1:{port}"):
            assert judge(partial(post, url)) == "not_done"
            assert judge(partial(in_own_thread, partial(post, url))) == "in_doubt"


def test_urllib_connect_failure_is_not_done(monkeypatch: pytest.MonkeyPatch) -> None:
    with not_accepting() as port:
        assert judge(lambda: post(f"http://127.0.0.1:{port}", TIMEOUT)) == "not_done"
    with refusing() as port:
        assert judge(lambda: post(f"http://127.0.0.1:{port}")) == "not_done"
        break_name_lookup(monkeypatch)
        assert judge(lambda: post(f"http://localhost:{port}")) == "not_done"


def test_timeout_stays_in_doubt_when_fallback_connection_is_refused() -> None:
    def send() -> None:
        try:
            post(server.url, TIMEOUT)
        except TimeoutError:
            post(f"http://127.0.0.1:{port}")

    with serving(Http, "hang") as server, refusing() as port:
        assert judge(send) == "in_doubt"


@pytest.mark.parametrize("action", ["hang", "reset", "garbage"])
def test_failed_tls_handshake_is_classified_not_done(action: str) -> None:
    with serving(Handler, action) as server:
        assert judge(lambda: post(f"https://127.0.0.1:{server.port}", timeout_for(action))) == "not_done"


def test_a_tls_error_is_in_doubt_only_after_the_handshake(tmp_path: Path) -> None:
    write_development_certificates(tmp_path, ["server"])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    trusting = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    trusting.check_hostname = False
    with serving(Http, "garbage", tls=tls) as server:
        assert judge(lambda: post(server.url)) == "not_done"
        assert server.requests == 0
        error = error_of(lambda: post(server.url, tls=trusting))
        assert isinstance(error, ssl.SSLError)
        assert (outcome_of(error), server.requests) == ("in_doubt", 1)


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        *[(each, "not_done") for each in ("greeting hang", "greeting 554")],
        *[(each, "in_doubt") for each in ("rcpt 550", "rcpt 421", "rcpt reset")],
        *[(each, "not_done") for each in ("message 451", "message 554")],
        *[(each, "in_doubt") for each in ("message hang", "message reset", "message close", "message ???")],
        ("quit 421", "in_doubt"),
    ],
)
def test_smtplib_errors_are_classified(action: str, expected: str) -> None:
    class Client(smtplib.SMTP):
        def data(self, msg: Any) -> tuple[int, bytes]:
            assert self.sock
            self.sock.settimeout(timeout_for(action))
            return super().data(msg)

    def send() -> None:
        with Client("127.0.0.1", server.port, "localhost", TIMEOUT if action == "greeting hang" else PATIENCE) as smtp:
            smtp.sendmail("shop@example.com", ["ada@example.com"], "Hello")

    with serving(Smtp, action) as server:
        assert judge(send) == expected
    if expected == "in_doubt":
        with serving(Smtp, action) as server:
            assert outcome_of(error_of(send)) == "in_doubt"


def test_an_email_that_some_recipients_got_is_in_doubt() -> None:
    def send() -> None:
        with smtplib.SMTP("127.0.0.1", server.port, "localhost", PATIENCE) as smtp:
            refused = smtp.sendmail("shop@example.com", ["ada@example.com", "nobody@example.com"], "Hello")
        raise smtplib.SMTPRecipientsRefused(refused)

    with serving(Smtp, "message 250") as server:
        assert judge(send) == "in_doubt"


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        *[(each, "in_doubt") for each in ("hang", "stop", "large", "INTERNAL", "UNKNOWN", "UNAVAILABLE")],
        *[(each, "not_done") for each in ("INVALID_ARGUMENT", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED")],
    ],
)
def test_grpc_errors_are_classified(action: str, expected: str) -> None:
    def pay(_: bytes, context: grpc.ServicerContext) -> bytes:
        if action.isupper():
            context.abort(grpc.StatusCode[action], "scripted")
        if action == "stop":
            server.stop(0)
        if action != "large":
            finished.wait()
        return bytes(1000)

    finished = threading.Event()
    handler = grpc.method_handlers_generic_handler("shop", {"Pay": grpc.unary_unary_rpc_method_handler(pay)})
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, [handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            assert outcome_of(error_of(lambda: call_grpc(port, action, timeout_for(action)))) == expected
        finally:
            finished.set()
            server.stop(0).wait()


async def test_grpc_connect_failure_is_not_done() -> None:
    with refusing() as port:
        assert outcome_of(error_of(lambda: call_grpc(port))) == "not_done"
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
            with pytest.raises(grpc.RpcError) as raised:
                await channel.unary_unary("/shop/Pay")(b"", timeout=PATIENCE)
    assert outcome_of(raised.value) == "not_done"
