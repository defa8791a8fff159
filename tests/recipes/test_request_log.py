"""Reservations around the requests of real HTTP clients and SDKs (``make test-frameworks``)."""

from functools import partial

import pytest

from tests.client.failing_servers import Http, refusing, serving
from tests.client.inspection.library_errors.real_errors import in_own_thread
from tests.client.models.metering.test_request_log import SCRIPTS, cost_of_block
from tests.recipes import test_error_outcomes as clients

imported = clients.imported
isolated = clients.isolated
no_backoff = clients.no_backoff
SDKS = [clients.with_openai, clients.with_anthropic, clients.with_boto3]


@pytest.mark.parametrize("send", clients.HTTP_CLIENTS + SDKS)
@pytest.mark.parametrize(("script", "usd"), SCRIPTS)
def test_reservation_is_charged_if_earlier_request_may_be_billed(send, script, usd):
    with serving(Http, *script) as server:
        assert cost_of_block(send, *[server.url] * len(script)) == usd


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize("send", SDKS)
@pytest.mark.parametrize(("script", "usd"), [(["503"], 0), (["reset", "503"], 1)])
def test_the_retries_of_an_sdk_are_free_if_each_was_rejected(send, script, usd):
    with serving(Http, *script) as server:
        assert cost_of_block(partial(send, retry=True), server.url) == usd
        assert server.requests > 2


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize("send", clients.HTTP_CLIENTS + [partial(each, retry=True) for each in SDKS])
def test_a_refused_connection_costs_nothing(send):
    with refusing() as port:
        assert cost_of_block(send, f"http://127.0.0.1:{port}") == 0


@pytest.mark.usefixtures("no_backoff")
@pytest.mark.parametrize("send", SDKS)
def test_retry_in_own_thread_is_charged(send):
    with serving(Http, "reset", "429") as server:
        assert cost_of_block(lambda *args: in_own_thread(partial(send, *args, retry=True)), server.url) == 1
