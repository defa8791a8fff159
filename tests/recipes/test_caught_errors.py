"""The real errors of the libraries that error_outcomes.py knows are rebuilt for a replay."""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial
from typing import Any

import pytest
from tenure._inspection.codec.exceptions import decode_error, encode_error

from tests.client.failing_servers import (
    PATIENCE,
    TIMEOUT,
    Http,
    Postgres,
    error_of,
    not_accepting,
    refusing,
    serving,
    timeout_for,
)
from tests.client.inspection.codec.round_trips import describe, replayed
from tests.client.inspection.library_errors.real_errors import post
from tests.recipes import test_error_outcomes as clients
from tests.recipes.test_error_outcomes import Send, package

SENDERS = [*clients.HTTP_CLIENTS, *clients.SDKS, clients.with_resend, clients.with_slack, clients.with_async_slack]
NEW_PROCESS = """
import json, sys
from tenure._inspection.codec.exceptions import decode_error
from tenure._inspection.library_errors.error_outcomes import list_outcomes
errors = map(decode_error, json.load(sys.stdin))
print(json.dumps([[type(e).__module__, type(e).__qualname__, str(e), list_outcomes(e)] for e in errors]))
"""


def error_from(send: Send, action: str) -> Any:
    if action == "refused":
        with refusing() as port:
            return error_of(lambda: send(f"http://127.0.0.1:{port}", PATIENCE))
    with serving(Http, action) as server:
        return error_of(lambda: send(server.url, timeout_for(action)))


@pytest.mark.parametrize("send", SENDERS)
@pytest.mark.parametrize("action", ["400", "later", "hang", "reset", "garbage", "body close", "refused"])
def test_error_keeps_its_data_but_no_key(send: Send, action: str) -> None:
    error = error_from(send, action)
    rebuilt = replayed(error)
    assert "dummy" not in encode_error(error)
    for name in vars(error).keys() & {"status", "status_code", "http_status", "code", "body", "json_body"}:
        assert getattr(rebuilt, name) == getattr(error, name)
    response = getattr(error, "response", None)
    if hasattr(response, "raise_for_status") and action in ("400", "later"):
        assert rebuilt.response.json() == response.json()
        assert rebuilt.response.headers == response.headers


def test_message_keeps_the_connection_that_it_shows() -> None:
    with not_accepting() as port:
        replayed(error_of(lambda: clients.with_requests(f"http://127.0.0.1:{port}", TIMEOUT)))


def test_new_process_rebuilds_errors_of_unloaded_libraries() -> None:
    errors = [error_from(send, action) for send in [*SENDERS, post] for action in ("429", "refused")]
    errors.append(package("mcp").MCPError(-32602, "scripted"))
    with serving(Postgres, "23505") as server, refusing() as port:
        errors += [error_of(partial(clients.insert, each)) for each in (server.port, port)]
    stored = json.dumps(list(map(encode_error, errors)))
    assert "dummy" not in stored
    child = subprocess.run(
        [sys.executable, "-c", NEW_PROCESS], input=stored, capture_output=True, text=True, check=True
    )
    assert json.loads(child.stdout) == [describe(each)[:4] for each in errors]


def test_psycopg_error_keeps_its_diagnostics() -> None:
    with serving(Postgres, "23505") as server:
        assert replayed(error_of(lambda: clients.insert(server.port))).diag.message_primary == "scripted"


def test_aws_error_matches_the_class_of_another_session() -> None:
    def connect() -> Any:
        return package("boto3").Session("dummy", "dummy", region_name="us-east-1").client("sqs")

    error = connect().exceptions.QueueDoesNotExist({"Error": {"Code": "QueueDoesNotExist"}}, "DeleteQueue")
    client = connect()
    rebuilt: Any = decode_error(encode_error(error))
    assert isinstance(rebuilt, client.exceptions.QueueDoesNotExist)
    assert rebuilt.response == error.response


def test_tenacity_error_keeps_its_last_attempt() -> None:
    tenacity = package("tenacity")
    error = error_from(tenacity.retry(stop=tenacity.stop_after_attempt(2))(clients.with_httpx), "429")
    rebuilt: Any = decode_error(encode_error(error))
    assert rebuilt.last_attempt.exception().response.status_code == 429


@pytest.mark.parametrize("library", ["requests", "httpx"])
def test_each_redirect_is_stored_once(library: str) -> None:
    module = package(library)
    hops: list[Any] = []
    for status in [303] * 12 + [404]:
        response = module.Response(status) if library == "httpx" else module.Response()
        response.status_code, response.history = status, list(hops)
        hops.append(response)
    error = RuntimeError("not found", hops[-1])
    stored = encode_error(error)
    assert len(stored) < 10_000
    _, restored = decode_error(stored).args
    assert [each.status_code for each in (*restored.history, restored)] == [303] * 12 + [404]
