"""Real errors of HTTP clients, SDKs and psycopg are classified as not done or in doubt."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import cache, partial
from typing import Any

import pytest
import tenure
from tenure import testing
from tenure._inspection.library_errors.error_outcomes import outcome_of, outcome_of_response

from tests.client.durable.support import triggered
from tests.client.failing_servers import (
    PATIENCE,
    TIMEOUT,
    Handler,
    Http,
    Postgres,
    break_name_lookup,
    error_of,
    not_accepting,
    refusing,
    serving,
    timeout_for,
)
from tests.client.inspection.library_errors.real_errors import in_own_thread, judge


def package(name: str) -> Any:
    return pytest.importorskip(name, reason="make test-frameworks")


@pytest.fixture(autouse=True)
def isolated(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the machine's proxies and cloud settings away from the clients."""
    for name in list(os.environ):
        if name.upper().endswith("_PROXY") or name.startswith(("AWS_", "OPENAI_", "ANTHROPIC_")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)


@pytest.fixture(autouse=True, scope="module")
def imported() -> None:
    """Import the libraries before the first effect, as a program does."""
    for name in ("aiohttp", "boto3", "httpx", "openai", "requests"):
        package(name)


@pytest.fixture
def no_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda _: None)


def with_httpx(url: str, timeout: float) -> None:
    package("httpx").post(url, json={}, timeout=timeout, follow_redirects=True).raise_for_status().json()


def with_async_httpx(url: str, timeout: float, *, connect: float = PATIENCE) -> None:
    async def send() -> None:
        httpx = package("httpx")
        async with httpx.AsyncClient(timeout=httpx.Timeout(timeout, connect=connect), follow_redirects=True) as client:
            (await client.post(url, json={})).raise_for_status().json()

    asyncio.run(send())


def with_requests(url: str, timeout: float, retries: Any = 0) -> None:
    requests = package("requests")
    with requests.Session() as session:
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retries))
        response = session.post(url, json={}, timeout=timeout)
        response.raise_for_status()
        response.json()


def with_aiohttp(url: str, timeout: float, *, connect: float = PATIENCE) -> None:
    async def send() -> None:
        aiohttp = package("aiohttp")
        limits = aiohttp.ClientTimeout(sock_connect=connect, sock_read=timeout)
        connector = aiohttp.TCPConnector(resolver=aiohttp.ThreadedResolver())
        async with (
            aiohttp.ClientSession(connector=connector, timeout=limits, raise_for_status=True) as session,
            session.post(url, json={}) as response,
        ):
            await response.json()

    asyncio.run(send())


def with_openai(url: str, timeout: float, *, retry: bool = False) -> None:
    options = {} if retry else {"max_retries": 0}
    with package("openai").OpenAI(base_url=url, api_key="dummy", timeout=timeout, **options) as client:
        client.chat.completions.create(model="model", messages=[])


def with_anthropic(url: str, timeout: float, *, retry: bool = False) -> None:
    options = {} if retry else {"max_retries": 0}
    with package("anthropic").Anthropic(base_url=url, api_key="dummy", timeout=timeout, **options) as client:
        client.messages.create(model="model", messages=[], max_tokens=1)


def with_stripe(url: str, timeout: float, *, retry: bool = False) -> None:
    stripe = package("stripe")
    with package("requests").Session() as session:
        client = stripe.StripeClient(
            "sk_test_dummy",
            base_addresses={"api": url},
            http_client=stripe.RequestsClient(timeout=timeout, session=session),
            max_network_retries=stripe.max_network_retries if retry else 0,
        )
        client.v1.refunds.create({"charge": "ch_1"})


@cache
def aws_session() -> Any:
    return package("boto3").Session("dummy", "dummy", region_name="us-east-1")


def with_boto3(url: str, timeout: float, *, retry: bool = False) -> None:
    retries = None if retry else {"total_max_attempts": 1}
    config = package("botocore.config").Config(connect_timeout=timeout, read_timeout=timeout, retries=retries)
    client = aws_session().client("sqs", endpoint_url=url, config=config)
    try:
        client.delete_queue(QueueUrl=f"{url}/queue")
    finally:
        client.close()


def with_resend(url: str, timeout: float) -> None:
    resend = package("resend")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(resend, "api_url", url)
        patch.setattr(resend, "default_http_client", resend.RequestsClient(timeout=timeout))
        resend.Emails.send({"from": "shop@example.com", "to": "ann@example.com", "subject": "Hi", "text": "Hi"})


def with_slack(url: str, timeout: float, *, retry: bool = False) -> None:
    client = package("slack_sdk").WebClient("dummy", url, timeout, retry_handlers=None if retry else [])
    client.chat_postMessage(channel="C1", text="Hi")


def with_async_slack(url: str, timeout: float) -> None:
    client = package("slack_sdk.web.async_client").AsyncWebClient("dummy", url, timeout, retry_handlers=[])
    asyncio.run(client.chat_postMessage(channel="C1", text="Hi"))


Send = Callable[..., None]
HTTP_CLIENTS = [with_httpx, with_async_httpx, with_requests, with_aiohttp]
SDKS = [with_openai, with_anthropic, with_stripe, with_boto3]
every_client = pytest.mark.parametrize("send", [*HTTP_CLIENTS, *SDKS, with_resend, with_slack])


def outcome(send: Send, url: str, timeout: float = PATIENCE) -> str | None:
    return judge(lambda: send(url, timeout))


@every_client
@pytest.mark.parametrize("action", ["hang", "reset", "close", "garbage", "body close", "408", "500", "502", "504"])
def test_a_request_that_may_have_been_processed_is_in_doubt(send: Send, action: str) -> None:
    with serving(Http, action) as server:
        assert outcome(send, server.url, timeout_for(action)) == "in_doubt"


@every_client
@pytest.mark.parametrize("status", ["400", "429", "later", "529"])
def test_rejected_request_is_classified_not_done(send: Send, status: str) -> None:
    with serving(Http, status) as server:
        assert (outcome(send, server.url), server.requests) == ("not_done", 1)


@every_client
def test_503_without_retry_after_is_in_doubt_unless_trusted(send: Send) -> None:
    with serving(Http, "503") as server:
        assert (outcome(send, server.url), server.requests) == ("in_doubt", 1)
        error = error_of(lambda: send(server.url, PATIENCE))
    assert outcome_of(error, retries_known=True, trusts_503=True) == "not_done"


@pytest.mark.parametrize("library", ["httpx", "requests", "urllib3"])
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        *[([each], "not_done") for each in ("429", "later")],
        *[(each, "in_doubt") for each in (["200"], ["500"], ["503"])],
    ],
    ids=str,
)
def test_returned_response_is_classified(library: str, script: list[str], expected: str) -> None:
    options = {"follow_redirects": True} if library == "httpx" else {}
    with serving(Http, *script) as server:
        response = package(library).request("POST", server.url, **options)
    assert outcome_of_response(response) == expected


@every_client
def test_unsent_request_is_classified_not_done(send: Send, monkeypatch: pytest.MonkeyPatch) -> None:
    # An event loop on a busy machine can miss a short connect timeout, so only this test sets one.
    impatient = partial(send, connect=TIMEOUT) if send in (with_async_httpx, with_aiohttp) else send
    with not_accepting() as port:
        assert outcome(impatient, f"http://127.0.0.1:{port}", TIMEOUT) == "not_done"
    for action in ("garbage", "reset"):
        with serving(Handler, action) as server:
            assert outcome(send, f"https://127.0.0.1:{server.port}") == "not_done", action
    with refusing() as port:
        assert outcome(send, f"http://127.0.0.1:{port}") == "not_done"
        break_name_lookup(monkeypatch)
        assert outcome(send, f"http://localhost:{port}") == "not_done"


@pytest.mark.parametrize("send", [*HTTP_CLIENTS, with_openai, with_anthropic, with_stripe, with_resend, with_slack])
def test_an_unreadable_success_is_in_doubt(send: Send) -> None:
    with serving(Http, "not json") as server:
        assert outcome(send, server.url) == "in_doubt"


@pytest.mark.parametrize("send", [*HTTP_CLIENTS, with_openai, with_anthropic])
def test_a_failure_after_a_redirect_is_in_doubt(send: Send) -> None:
    with serving(Http, "303", "404") as server:
        assert outcome(send, server.url) == "in_doubt"
    with refusing() as port, serving(Http, f"303 http://127.0.0.1:{port}/") as server:
        assert outcome(send, server.url) == "in_doubt"


@every_client
@pytest.mark.parametrize("status", [303, 307])
def test_effect_is_held_after_a_redirect(send: Send, status: int) -> None:
    @tenure.effect(one_write=True)
    def pay() -> None:
        send(bank.url, PATIENCE)

    def handler(run: tenure.SyncRun) -> None:
        pay()

    with refusing() as port, serving(Http, f"{status} http://127.0.0.1:{port}/") as bank:
        assert (testing.run(handler, attempts=2).state, bank.requests) == ("held", 1)


@pytest.mark.parametrize("send", HTTP_CLIENTS)
def test_timeout_stays_in_doubt_when_fallback_connection_is_refused(send: Send) -> None:
    def send_with_fallback() -> None:
        try:
            send(server.url, TIMEOUT)
        except Exception:  # noqa: BLE001 - every library has its own classes
            send(f"http://127.0.0.1:{port}", PATIENCE)

    with serving(Http, "hang") as server, refusing() as port:
        assert judge(send_with_fallback) == "in_doubt"


def test_pool_timeout_is_classified_not_done() -> None:
    httpx = package("httpx")
    limits = httpx.Limits(max_connections=1)
    timeout = httpx.Timeout(PATIENCE, pool=0.01)
    with (
        serving(Http, "body hang") as server,
        httpx.Client(limits=limits, timeout=timeout) as client,
        client.stream("POST", server.url),
    ):
        assert (judge(lambda: client.post(server.url)), server.requests) == ("not_done", 1)


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize("send", SDKS)
@pytest.mark.parametrize("first", ["hang", "reset", "500"])
def test_default_retries_do_not_hide_doubt_behind_a_429(send: Send, first: str) -> None:
    with serving(Http, first, "429") as server:
        assert outcome(partial(send, retry=True), server.url, timeout_for(first)) == "in_doubt"
    assert server.requests > 1


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize("send", SDKS)
def test_retries_that_were_all_refused_are_not_done(send: Send) -> None:
    with refusing() as port:
        assert outcome(partial(send, retry=True), f"http://127.0.0.1:{port}") == "not_done"


@pytest.mark.parametrize("send", SDKS)
def test_rejected_first_try_is_classified_not_done(send: Send) -> None:
    with serving(Http, "400") as server:
        assert (outcome(partial(send, retry=True), server.url), server.requests) == ("not_done", 1)


@pytest.mark.usefixtures("no_backoff")
def test_stripes_global_client_retries_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    stripe = package("stripe")
    refund = partial(stripe.Refund.create, charge="ch_1", api_key="sk_test_dummy")
    with serving(Http, "reset", "429") as server:
        monkeypatch.setattr(stripe, "api_base", server.url)
        assert (judge(refund), server.requests) == ("in_doubt", 2)
        assert judge(partial(refund, max_network_retries=0)) == "not_done"


def test_a_stripe_client_without_a_retry_setting_sends_once() -> None:
    with serving(Http, "429") as server:
        client = package("stripe").StripeClient("sk_test_dummy", base_addresses={"api": server.url})
        assert (judge(client.v1.refunds.create), server.requests) == ("not_done", 1)


@pytest.mark.parametrize("send", [with_openai, with_anthropic])
def test_a_timeout_while_reading_the_body_is_in_doubt(send: Send) -> None:
    with serving(Http, "body hang") as server:
        assert outcome(send, server.url, TIMEOUT) == "in_doubt"


@pytest.mark.parametrize("raise_on_status", [True, False])
@pytest.mark.parametrize(("first", "expected"), [("reset", "in_doubt"), ("500", "in_doubt"), ("429", "not_done")])
def test_outcome_considers_every_attempt_of_urllib3_retry(first: str, expected: str, raise_on_status: bool) -> None:
    retry = package("urllib3").Retry(
        2, allowed_methods=None, status_forcelist=[429, 500], raise_on_status=raise_on_status
    )
    with serving(Http, first, "429") as server:
        assert (outcome(partial(with_requests, retries=retry), server.url), server.requests) == (expected, 3)


def test_retried_503_is_in_doubt() -> None:
    retry = package("urllib3").Retry(1, allowed_methods=None, status_forcelist=[503])
    with serving(Http, "503", "429") as server:
        assert outcome(partial(with_requests, retries=retry), server.url) == "in_doubt"


def test_urllib3_retries_that_never_connect_are_not_done() -> None:
    for unreachable, timeout in ((refusing, PATIENCE), (not_accepting, TIMEOUT)):
        with unreachable() as port:
            assert outcome(partial(with_requests, retries=1), f"http://127.0.0.1:{port}", timeout) == "not_done"


@pytest.mark.parametrize("reraise", [True, False])
def test_tenacity_does_not_hide_doubt_behind_a_429(reraise: bool) -> None:
    tenacity = package("tenacity")
    send = tenacity.retry(stop=tenacity.stop_after_attempt(2), reraise=reraise)(with_httpx)
    with serving(Http, "reset", "429") as server:
        assert (outcome(send, server.url), server.requests) == ("in_doubt", 2)


def test_tenacity_does_not_hide_doubt_behind_a_rejected_query() -> None:
    tenacity = package("tenacity")
    with serving(Postgres, "reset") as lossy, refusing() as port:
        ports = iter((lossy.port, port))
        send = tenacity.retry(stop=tenacity.stop_after_attempt(2), reraise=True)(lambda: insert(next(ports)))
        assert (judge(send), lossy.requests) == ("in_doubt", 1)


def outcome_in_own_thread(send: Send, url: str) -> str:
    return judge(lambda: in_own_thread(partial(send, url, PATIENCE)))


@every_client
def test_rejection_in_own_thread_is_in_doubt(send: Send) -> None:
    with serving(Http, "429") as server:
        assert outcome_in_own_thread(send, server.url) == "in_doubt"


@pytest.mark.parametrize("send", [*HTTP_CLIENTS, with_openai, with_stripe, with_slack])
def test_refusal_after_a_redirect_in_own_thread_is_in_doubt(send: Send) -> None:
    with refusing() as port, serving(Http, f"303 http://127.0.0.1:{port}/") as server:
        assert outcome_in_own_thread(send, server.url) == "in_doubt"


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize("send", [*SDKS, with_slack])
def test_retry_in_own_thread_is_in_doubt(send: Send) -> None:
    with serving(Http, "reset", "429") as server:
        assert outcome_in_own_thread(partial(send, retry=True), server.url) == "in_doubt"
    assert server.requests > 1


@pytest.mark.parametrize(
    ("send", "path"),
    [
        (with_httpx, "response.status_code"),
        (with_requests, "response.status_code"),
        (with_aiohttp, "status"),
        (with_stripe, "http_status"),
        (with_boto3, "response.ResponseMetadata.HTTPStatusCode"),
        (with_resend, "code"),
        (with_slack, "response.status_code"),
    ],
)
def test_error_without_its_status_is_no_rejection(send: Send, path: str) -> None:
    with serving(Http, "429") as server:
        error = error_of(lambda: send(server.url, PATIENCE))
    assert outcome_of(error, retries_known=True) == "not_done"
    *parents, name = path.split(".")
    fields = vars(error)
    for parent in parents:
        fields = getattr(fields[parent], "__dict__", fields[parent])
    fields["renamed"] = fields.pop(name)
    assert outcome_of(error, retries_known=True) != "not_done"
    assert outcome_of(error) == "in_doubt"


@pytest.mark.parametrize("send", [with_slack, with_async_slack])
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        *[(each, "in_doubt") for each in ("internal_error", "fatal_error", "request_timeout", "service_unavailable")],
        *[(each, "not_done") for each in ("ratelimited", "invalid_arguments", "channel_not_found", "not_authed")],
        ("something_new", None),
    ],
)
def test_slack_error_is_classified_by_code(send: Send, code: str, expected: str | None) -> None:
    with serving(Http, f"json {json.dumps({'ok': False, 'error': code})}") as server:
        assert outcome_of(error_of(lambda: send(server.url, PATIENCE)), retries_known=True) == expected


@pytest.mark.usefixtures("no_backoff")
def test_slack_default_retry_keeps_outcome_in_doubt() -> None:
    send = partial(with_slack, retry=True)
    with serving(Http, "reset", "429") as server:
        assert (outcome(send, server.url), server.requests) == ("in_doubt", 2)


MCP_SERVER = """
import os
from mcp import MCPError
from mcp.server.mcpserver import MCPServer

server = MCPServer("mail")

@server.tool()
def send(code: int) -> None:
    if not code:
        os._exit(1)
    raise MCPError(code, "scripted")

server.run()
"""


@pytest.mark.parametrize(("code", "expected"), [(0, "in_doubt"), (-32603, "in_doubt"), (-32602, "not_done")])
def test_mcp_error_is_classified_by_code(code: int, expected: str) -> None:
    mcp = package("mcp")

    async def send() -> None:
        server = mcp.StdioServerParameters(command=sys.executable, args=["-c", MCP_SERVER])
        async with mcp.Client(mcp.stdio_client(server, errlog=sys.__stderr__)) as client:
            await client.call_tool("send", {"code": code})

    assert outcome_of(error_of(lambda: asyncio.run(send()))) == expected


def insert(port: int) -> None:
    address = f"host=127.0.0.1 port={port} user=shop password=dummy sslmode=disable gssencmode=disable"
    with package("psycopg").connect(address, autocommit=True) as connection:
        connection.execute("INSERT INTO payments VALUES (1)")


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        *[(each, "in_doubt") for each in ("reset", "close", "57P01", "08007", "40003")],
        *[(each, "not_done") for each in ("23505", "40001", "57014")],
    ],
)
def test_psycopg_errors_are_classified(action: str, expected: str) -> None:
    with serving(Postgres, action) as server:
        assert (outcome_of(error_of(lambda: insert(server.port))), server.requests) == (expected, 1)


def test_psycopg_connect_failure_is_not_done() -> None:
    with refusing() as port:
        assert outcome_of(error_of(lambda: insert(port))) == "not_done"
    with serving(Handler, "reset") as server:
        assert outcome_of(error_of(lambda: insert(server.port))) == "not_done"


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    package("openai")
    with testing.sidecar() as sidecar:
        yield sidecar.address


@pytest.mark.parametrize(
    ("form", "send"), [("effect", with_httpx), ("effect", with_openai), ("idempotent", with_stripe)]
)
@pytest.mark.parametrize("first", ["hang", "reset", "500", "429"])
async def test_only_a_rejected_request_is_sent_again(address: str, form: str, send: Send, first: str) -> None:
    raised: list[Exception] = []
    serving_client: Future[tenure.Client] = Future()

    def pay() -> None:
        send(server.url, timeout_for(first))

    async def handler(run: Any) -> None:
        client = await asyncio.wrap_future(serving_client)
        forms = {
            "effect": partial(asyncio.to_thread, tenure.effect(pay, key=lambda: "invoice", one_write=True)),
            "idempotent": client.idempotent(key=lambda: run.key("pay"), one_write=True)(pay),
        }
        for _ in range(3):
            try:
                await forms[form]()
            except Exception as error:  # noqa: BLE001 - every library has its own classes
                raised.append(error)

    with serving(Http, first, "200") as server:
        async with triggered(address, handler) as job:
            serving_client.set_result(job.client)
            await job.reaches("SUCCEEDED" if first == "429" else "UNKNOWN")
    original, *later = raised
    assert not isinstance(original, tenure.TenureError)
    expected = (2, []) if first == "429" else (1, [tenure.RecordUnknown] * 2)
    assert (server.requests, [type(error) for error in later]) == expected
