"""An effect's writes decide its outcome, whichever other requests it makes."""

import contextlib
import subprocess
import sys

import pytest
import requests
import tenure
from tenure import testing

from tests.client.durable.failing_effects import post
from tests.client.durable.http_libraries import every_library, run_effect, with_requests
from tests.client.durable.support import Async
from tests.client.failing_servers import Http, refusing, serving
from tests.client.models.loops.framework import Agent, TryAgain

OTHER_REQUESTS = {
    "lookup": ("GET", "/orders/7"),
    "login": ("POST", "/oauth/token"),
    "grant": ("POST", "/sso", b"client_id=shop&grant_type=client_credentials"),
    "span": ("POST", "/v1/traces", b"", {"User-Agent": "OTel-OTLP-Exporter-Python/1"}),
    "log": ("POST", "/v1/logs", b"", {"User-Agent": "OTel-OTLP-Exporter-Python/1"}),
}


async def send_others(send, server, names=OTHER_REQUESTS):
    for method, path, *rest in map(OTHER_REQUESTS.get, names):
        await send(method, server.url + path, *rest)


@pytest.mark.gate
@every_library
async def test_rejection_beside_other_requests_is_retried(send):
    async def refund():
        await send_others(send, other)
        (await send("POST", bank.url)).raise_for_status()

    with serving(Http, "200") as other, serving(Http, "429", "200") as bank:
        assert await run_effect(refund) == "succeeded"
    assert bank.requests == 2


@pytest.mark.parametrize(
    ("status", "of_others", "state"), [("429", "200", "held"), ("500", "200", "held"), ("200", "500", "succeeded")]
)
async def test_only_the_write_decides_about_a_return(status, of_others, state):
    async def refund():
        await with_requests("POST", bank.url)
        await send_others(with_requests, other)

    with serving(Http, of_others) as other, serving(Http, status) as bank:
        assert await run_effect(refund) == state
    assert bank.requests == 1


async def test_refused_connection_after_a_login_is_retried():
    async def refund():
        await send_others(with_requests, other, ["login", "span"])
        await with_requests("POST", f"http://127.0.0.1:{port}")

    with serving(Http, "200") as other, refusing() as port:
        assert await run_effect(refund) == "retrying"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("method", "path"),
    [
        *[("POST", each) for each in ("/v1/tokens", "/users/7/token", "/v1/logs", "/pay?next=/login")],
        *[("POST", each) for each in ("/token", "/login", "/v1/traces")],
        ("GET", "/sms"),
    ],
)
async def test_success_before_a_rejection_is_never_repeated(method, path):
    async def act():
        await with_requests(method, server.url + path)
        return await with_requests(method, f"{server.url}/crm")

    with serving(Http, "200", "429") as server:
        assert await run_effect(act) == "held"
    assert server.requests == 2


@pytest.mark.parametrize(
    ("sent", "state"),
    [
        ("POST /token 200", "succeeded"),
        ("POST /token 429", "held"),
        ("POST /login 200, POST /refunds 200", "succeeded"),
        ("POST /login 200, POST /refunds 429", "held"),
        ("POST /login 200, POST /token 429", "held"),
        ("POST /login 200, GET /sms 429", "held"),
        ("POST /login 429, POST /login 200, GET /sms 200", "succeeded"),
        ("POST /token 429, GET /orders 200", "held"),
    ],
)
async def test_login_excuses_no_other_failure(sent, state):
    steps = [each.split() for each in sent.split(", ")]

    async def act():
        for method, path, _ in steps:
            await with_requests(method, server.url + path)

    with serving(Http, *(status for *_, status in steps)) as server:
        assert await run_effect(act) == state
    assert server.requests == len(steps)


@pytest.mark.gate
@every_library
@pytest.mark.parametrize(
    ("path", "body", "status", "is_repeat"),
    [
        ("/refunds", b"ann", "200", True),
        ("/refunds", b"bob", "200", False),
        ("/notes", b"ann", "200", False),
        ("/refunds", b"ann", "409", False),
    ],
)
async def test_only_its_own_repeat_counts_as_a_duplicate(send, path, body, status, is_repeat, caplog):
    async def refund():
        await send("POST", f"{bank.url}/refunds", b"ann")
        await send("POST", bank.url + path, body)

    with serving(Http, "504", status) as bank:
        assert await run_effect(refund) == "held"
    assert ("may have happened twice" in caplog.text) == is_repeat


@pytest.mark.parametrize(
    ("method", "headers", "status"), [("POST", {"Idempotency-Key": "7"}, "200"), ("DELETE", {}, "404")]
)
async def test_idempotent_repeat_needs_no_warning(method, headers, status, caplog):
    async def act():
        for _ in range(2):
            with contextlib.suppress(requests.ConnectionError):
                await with_requests(method, server.url, headers=headers)

    with serving(Http, "reset", status) as server:
        assert await run_effect(act) == "succeeded"
    assert "twice" not in caplog.text


@pytest.mark.gate
@pytest.mark.parametrize("form", ["raises", "returns", "decorated"])
@pytest.mark.parametrize(("status", "state", "refunds"), [("504", "held", 1), ("429", "succeeded", 2)])
async def test_model_is_told_of_rejections_but_not_of_doubts(form, status, state, refunds):
    async def refund(context, words):
        await send_others(with_requests, other)
        response = await with_requests("POST", bank.url)
        if not response.ok and form != "returns":
            raise TryAgain
        return response.status_code

    async def handler(run):
        await Agent(Async(), tenure.effect(refund) if form == "decorated" else refund, turns=2).run()

    with serving(Http, "200") as other, serving(Http, status, "200") as bank:
        assert (await testing.run(handler, attempts=2)).state == state
    assert bank.requests == refunds


@pytest.mark.parametrize("has_status", [True, False])
async def test_failed_lookup_is_held_and_names_the_remedy(has_status):
    async def find(context, words):
        response = await with_requests("GET", shop.url)
        if has_status:
            response.raise_for_status()
        if not response.ok:
            raise LookupError("no such order")

    async def handler(run):
        await Agent(Async(), find, turns=2).run()

    with serving(Http, "404", "200") as shop:
        result = await testing.run(handler, attempts=2)
    assert result.state == "held"
    assert "@tenure.step" in str(result.error)


@pytest.mark.process
def test_requests_are_observed_after_a_cassette():
    program = """
import http.client, sys
from unittest import mock
from tenure._base.runtime.host_process.requests import watch_requests

with mock.patch("http.client.HTTPConnection"):
    watch_requests(lambda request: print(request.method))
connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]))
connection.request("POST", "/")
connection.getresponse()
"""
    with serving(Http, "200") as server:
        assert subprocess.check_output([sys.executable, "-c", program, str(server.port)]).strip() == b"POST"


@pytest.mark.parametrize("decorate", [tenure.step, lambda inner: tenure.effect(inner, one_write=True)])
def test_rejection_of_an_inner_call_is_observed(decorate):
    @decorate
    def inner():
        post(server)

    @tenure.effect(one_write=True)
    def outer():
        inner()

    with serving(Http, "429", "200") as server:
        assert testing.run(lambda run: outer(), attempts=2).state == "succeeded"
