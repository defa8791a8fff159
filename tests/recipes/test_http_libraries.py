"""Successes, rejections, lost replies and redirects in each observed library. `make test-http-oldest` runs this too."""

import asyncio
import functools
import http.client
import inspect
import itertools
import smtplib
import socket
import urllib.parse
import urllib.request
from contextlib import ExitStack, closing, suppress

import aiohttp
import boto3
import botocore.config
import httpx
import pytest
import requests
import slack_sdk
import tenure
import urllib3
from slack_sdk.web.async_client import AsyncWebClient
from tenure import testing

from tests.client.failing_servers import PATIENCE, TIMEOUT, Handler, Http, Smtp, not_accepting, refusing, serving

OK = 'json {"ok": true}'


def with_http_client(server):
    with closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=PATIENCE)) as connection:
        connection.request("POST", "/", b"hi")
        with connection.getresponse() as response:
            return response


def with_urllib(server):
    urllib.request.urlopen(server.url, b"hi", PATIENCE).close()


def with_urllib3(server):
    with urllib3.PoolManager(timeout=PATIENCE) as pool:
        return pool.request("POST", server.url, body=b"hi")


def with_requests(server):
    requests.post(server.url, json={}, timeout=PATIENCE).raise_for_status()


def with_httpx(server):
    httpx.post(server.url, json={}, timeout=PATIENCE).raise_for_status()


@functools.cache
def aws_session():
    return boto3.Session("id", "secret", region_name="us-east-1")


def aws_client(service, server):
    config = botocore.config.Config(retries={"max_attempts": 0})
    return closing(aws_session().client(service, endpoint_url=server.url, config=config))


def with_dynamodb(server):
    with aws_client("dynamodb", server) as client:
        client.put_item(TableName="orders", Item={"id": {"S": "7"}})


def with_s3(server):
    with aws_client("s3", server) as client:
        client.put_object(Bucket="orders", Key="7", Body=b"hi")  # This sends "Expect: 100-continue".


def with_slack(server):
    slack_sdk.WebClient(base_url=f"{server.url}/", retry_handlers=[]).chat_postMessage(channel="c", text="hi")


async def with_async_slack(server):
    await AsyncWebClient(base_url=f"{server.url}/", retry_handlers=[]).chat_postMessage(channel="c", text="hi")


async def with_async_httpx(server):
    async with httpx.AsyncClient(timeout=PATIENCE) as client:
        (await client.post(server.url, json={})).raise_for_status()


async def with_aiohttp(server):
    async with aiohttp.ClientSession() as session, session.post(server.url, json={}) as response:
        response.raise_for_status()


def send_email(server):
    with closing(smtplib.SMTP("127.0.0.1", server.port, "localhost", PATIENCE)) as smtp:
        smtp.sendmail("shop@example.test", "ann@example.test", "hi")


def run_effect(send, server, swallowed=()):
    @tenure.effect(one_write=True)
    def plain():
        with suppress(*swallowed):
            return send(server)

    @tenure.effect(one_write=True)
    async def awaited():
        with suppress(*swallowed):
            return await send(server)

    def plain_handler(run):
        plain()

    async def async_handler(run):
        await awaited()

    if inspect.iscoroutinefunction(send):
        return asyncio.run(testing.run(async_handler, attempts=2)).state
    return testing.run(plain_handler, attempts=2).state


@pytest.mark.parametrize("send", [each for name, each in globals().items() if name.startswith("with_")])
@pytest.mark.parametrize(
    ("first", "swallowed", "state", "count"),
    [
        (OK, (), "succeeded", 1),
        ("429", (), "succeeded", 2),
        ("reset", (), "held", 1),
        ("reset", (Exception,), "held", 1),
    ],
)
def test_only_a_lost_reply_is_in_doubt(send, first, swallowed, state, count, caplog):
    script = [each.replace(OK, "json") if send is with_s3 else each for each in (first, OK)]
    with serving(Http, *script) as server:
        assert (run_effect(send, server, swallowed), server.requests) == (state, count)
    assert "could not fully observe" not in caplog.text
    assert "twice" not in caplog.text


@pytest.mark.parametrize(
    ("first", "state", "count"), [("250", "succeeded", 1), ("451", "succeeded", 2), ("reset", "held", 1)]
)
def test_only_a_lost_smtp_reply_is_in_doubt(first, state, count):
    with serving(Smtp, f"message {first}", "message 250") as server:
        assert (run_effect(send_email, server), server.requests) == (state, count)


@pytest.mark.parametrize(
    ("script", "state"), [(("429", OK), "succeeded"), (("reset", "429"), "held"), (("reset", OK), "held")]
)
def test_each_try_of_urllib3_is_seen(script, state):
    def send(server):
        retry = urllib3.Retry(1, allowed_methods=["POST"], status_forcelist=[429])
        with requests.Session() as session:
            session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retry))
            session.post(server.url, json={}, timeout=PATIENCE).raise_for_status()

    with serving(Http, *script) as server:
        assert (run_effect(send, server), server.requests) == (state, 2)


# Redirects. Each of these clients follows them, and takes the timeout for connecting.


def follow_with_urllib(url, connect):
    urllib.request.urlopen(url, b"hi", connect).close()


def follow_with_urllib3(url, connect):
    retries = urllib3.Retry(connect=0, read=0, other=0, redirect=5, respect_retry_after_header=False)
    with urllib3.PoolManager(timeout=urllib3.Timeout(connect=connect, read=PATIENCE)) as pool:
        return pool.request("POST", url, body=b"hi", retries=retries)


def follow_with_requests(url, connect):
    requests.post(url, json={}, timeout=(connect, PATIENCE)).raise_for_status()


def httpx_options(connect):
    # Loading the default CA certificates would take most of each test's time.
    return {"timeout": httpx.Timeout(PATIENCE, connect=connect), "follow_redirects": True, "verify": False}


def follow_with_httpx(url, connect):
    httpx.post(url, json={}, **httpx_options(connect)).raise_for_status()


async def follow_with_async_httpx(url, connect):
    async with httpx.AsyncClient(**httpx_options(connect)) as client:
        (await client.post(url, json={})).raise_for_status()


async def follow_with_aiohttp(url, connect):
    connector = aiohttp.TCPConnector(resolver=aiohttp.ThreadedResolver())
    async with (
        aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(sock_connect=connect)) as session,
        session.post(url, json={}) as response,
    ):
        response.raise_for_status()


def follow_by_hand(url, connect):
    method = "POST"
    for _ in range(5):
        response = requests.request(method, url, timeout=(connect, PATIENCE), allow_redirects=False)
        if not response.is_redirect:
            return response
        method = method if response.status_code in (307, 308) else "GET"
        url = urllib.parse.urljoin(url, response.headers["location"])
    raise RuntimeError("too many redirects")


FOLLOWERS = [each for name, each in globals().items() if name.startswith("follow_")]
every_follower = pytest.mark.parametrize("follow", FOLLOWERS)


def run_follower(follow, url, connect=PATIENCE, swallowed=()):
    return run_effect(functools.partial(follow, connect=connect), url, swallowed)


@pytest.fixture
def target(request, monkeypatch):
    """A URL that fails in the way that the parameter names."""
    look_up = socket.getaddrinfo

    def look_up_loopback(host, *args, **kwargs):
        if host not in ("127.0.0.1", b"127.0.0.1"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", look_up_loopback)
    with ExitStack() as stack:
        match request.param:
            case "refused":
                yield f"http://127.0.0.1:{stack.enter_context(refusing())}/"
            case "unresolved":
                yield f"http://localhost:{stack.enter_context(refusing())}/"
            case "no TLS":
                yield f"https://127.0.0.1:{stack.enter_context(serving(Handler, 'garbage')).port}/"
            case action:
                yield stack.enter_context(serving(Http, action)).url


@every_follower
@pytest.mark.parametrize(
    ("status", "target"),
    [
        *[(status, "refused") for status in (301, 302, 308)],
        *itertools.product((303, 307), ("refused", "unresolved", "no TLS", "401", "404", "429", "later")),
    ],
    indirect=["target"],
)
def test_failure_after_a_redirect_is_held(follow, status, target):
    with serving(Http, f"{status} {target}") as bank:
        assert (run_follower(follow, bank.url), bank.requests) == ("held", 1)


@every_follower
@pytest.mark.parametrize("status", [303, 307])
def test_hold_names_the_redirect(follow, status, caplog):
    with refusing() as port, serving(Http, f"{status} http://127.0.0.1:{port}/") as bank:
        assert run_follower(follow, bank.url) == "held"
    assert "answered the write with a redirect" in caplog.text
    assert "Move what follows" not in caplog.text


@every_follower
def test_connect_timeout_after_a_redirect_is_held(follow):
    with not_accepting() as port, serving(Http, f"303 http://127.0.0.1:{port}/") as bank:
        assert (run_follower(follow, bank.url, TIMEOUT), bank.requests) == ("held", 1)


@every_follower
@pytest.mark.parametrize("statuses", [(307, 303), (303, 307), (308, 307)], ids=str)
def test_refusal_after_two_redirects_is_held(follow, statuses):
    with (
        refusing() as port,
        serving(Http, f"{statuses[1]} http://127.0.0.1:{port}/") as second,
        serving(Http, f"{statuses[0]} {second.url}") as bank,
    ):
        assert (run_follower(follow, bank.url), bank.requests) == ("held", 1)


@every_follower
@pytest.mark.parametrize("status", [303, 307])
def test_endless_redirects_are_held(follow, status):
    with serving(Http, str(status)) as loop, serving(Http, f"{status} {loop.url}") as bank:
        assert (run_follower(follow, bank.url), bank.requests) == ("held", 1)


@every_follower
@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_success_after_a_redirect_counts(follow, status, caplog):
    is_followed = follow is not follow_with_urllib or status < 307  # urllib never sends a POST again.
    with serving(Http, str(status), OK) as bank:
        assert (run_follower(follow, bank.url), bank.requests) == (("succeeded", 2) if is_followed else ("held", 1))
    assert "twice" not in caplog.text


@every_follower
@pytest.mark.parametrize(("status", "state"), [(303, "succeeded"), (307, "held")])
def test_swallowed_refusal_succeeds_only_after_an_accepted_write(follow, status, state):
    with refusing() as port, serving(Http, f"{status} http://127.0.0.1:{port}/") as bank:
        assert (run_follower(follow, bank.url, swallowed=[Exception]), bank.requests) == (state, 1)


@every_follower
@pytest.mark.parametrize("target", ["refused", "unresolved", "no TLS"], indirect=True)
def test_failed_first_connection_is_retried(follow, target):
    assert run_follower(follow, target) == "retrying"


@pytest.mark.parametrize("send", [with_http_client, with_httpx, with_async_httpx, with_dynamodb, with_slack])
@pytest.mark.parametrize("status", [303, 307, 308])
def test_redirect_is_never_a_rejection(send, status):
    with refusing() as port, serving(Http, f"{status} http://127.0.0.1:{port}/") as bank:
        is_returned_success = send is with_http_client and status == 303
        assert (run_effect(send, bank), bank.requests) == ("succeeded" if is_returned_success else "held", 1)


def test_redirected_login_is_no_failed_write():
    def read(server):
        httpx.post(f"{server.url}/login", json={}, **httpx_options(PATIENCE)).raise_for_status()
        httpx.get(server.url, **httpx_options(PATIENCE)).raise_for_status()

    with serving(Http, "307 /login/", OK) as server:
        assert (run_effect(read, server), server.requests) == ("succeeded", 3)


@pytest.mark.parametrize(
    ("first", "state", "count"),
    [("401", "retrying", 2), ("500", "held", 1), (OK, "held", 1)],
    ids=["401", "500", "200"],
)
def test_request_that_an_auth_flow_resends_counts(first, state, count):
    def send(server):
        class Resend(httpx.Auth):
            def auth_flow(self, request):
                yield request
                request.url = request.url.copy_with(port=port)
                yield request

        httpx.post(server.url, json={}, auth=Resend(), **httpx_options(PATIENCE))

    with refusing() as port, serving(Http, first) as bank:
        assert (run_effect(send, bank), bank.requests) == (state, count)


@pytest.mark.parametrize("send", [with_httpx, with_async_httpx])
def test_swallowed_loss_of_an_httpx_body_is_held(send):
    with serving(Http, "body close") as bank:
        assert (run_effect(send, bank, [httpx.TransportError]), bank.requests) == ("held", 1)


def test_repeat_after_a_lost_httpx_body_is_held():
    def send(server):
        with suppress(httpx.TransportError):
            with_httpx(server)
        with_httpx(server)

    with serving(Http, "body close", OK) as bank:
        assert (run_effect(send, bank), bank.requests) == ("held", 2)
