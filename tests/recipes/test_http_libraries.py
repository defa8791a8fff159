"""A success, a rejection and a lost reply through each observed library. `make test-http-oldest` runs this too."""

import asyncio
import functools
import http.client
import inspect
import smtplib
import urllib.request
from contextlib import closing, suppress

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

from tests.client.failing_servers import PATIENCE, Http, Smtp, serving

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
