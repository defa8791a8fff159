"""A reservation is freed only if no request in its block was processed. tests/recipes tries other HTTP libraries."""

from contextlib import suppress
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import httpx2
import pytest
import tenure
from tenure import testing

from tests.client.failing_servers import PATIENCE, Http, refusing, serving
from tests.client.inspection.library_errors.real_errors import in_own_thread

# What the server does with each request of one block, and the dollars that the block costs.
SCRIPTS = [
    (["429"], 0),
    (["429", "404"], 0),
    (["200", "429"], 1),
    (["200", "404"], 1),
    (["reset", "429"], 1),
    (["502", "503"], 1),
]


def with_urllib(url, timeout):
    try:
        build_opener(ProxyHandler({})).open(url, b"{}", timeout).close()
    except HTTPError as error:
        error.close()
        raise


def cost_of_block(send, *urls):
    """Return the dollars charged for one reservation around a request to each URL. Only the last error escapes."""

    def handler(run):
        with run.reserve(usd=1):
            for url in urls[:-1]:
                with suppress(Exception):
                    send(url, PATIENCE)
            send(urls[-1], PATIENCE)

    ended = testing.run(handler, budget_usd=5)
    assert ended.exception is not None
    return ended.spent.usd


@pytest.mark.gate
@pytest.mark.parametrize(("script", "usd"), SCRIPTS)
def test_reservation_is_charged_if_earlier_request_may_be_billed(script, usd):
    with serving(Http, *script) as server:
        assert cost_of_block(with_urllib, *[server.url] * len(script)) == usd
        assert server.requests == len(script)


def test_refused_connection_is_free_unless_earlier_request_ran():
    with refusing() as port, serving(Http, "200") as server:
        assert cost_of_block(with_urllib, f"http://127.0.0.1:{port}") == 0
        assert cost_of_block(with_urllib, server.url, f"http://127.0.0.1:{port}") == 1


@pytest.mark.gate
@pytest.mark.parametrize(("status", "usd"), [(303, 1), (307, 0)])
def test_refusal_after_a_redirect_to_the_result_is_charged(status, usd):
    def with_httpx(url, timeout):
        httpx2.post(url, timeout=timeout, follow_redirects=True, trust_env=False)

    with refusing() as port, serving(Http, f"{status} http://127.0.0.1:{port}/") as server:
        assert cost_of_block(with_httpx, server.url) == usd


def test_request_under_earlier_reservation_is_not_charged_to_later_one():
    def handler(run):
        with run.reserve(usd=1) as call:
            with_urllib(server.url, PATIENCE)
            call.settle(usd=0.25)
        with run.reserve(usd=1):
            with_urllib(server.url, PATIENCE)

    with serving(Http, "200", "429") as server:
        assert testing.run(handler, budget_usd=5).spent.usd == 0.25


def test_deferral_after_paid_request_still_charges_reservation():
    def handler(run):
        with run.reserve(usd=1):
            with_urllib(server.url, PATIENCE)
            raise tenure.NotNow("later")

    with serving(Http, "200") as server:
        ended = testing.run(handler, budget_usd=5)
    assert (ended.state, ended.spent.usd) == ("not_now", 1)


def test_unobserved_rejection_is_charged():
    with serving(Http, "429") as server:
        assert cost_of_block(lambda *args: in_own_thread(lambda: with_urllib(*args)), server.url) == 1
