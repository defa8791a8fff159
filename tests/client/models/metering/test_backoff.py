"""Runs whose metered model is down."""

import asyncio
from contextlib import suppress

import httpx2
import pytest
import tenure
from tenure import metering, testing
from tenure._models.providers import outages
from tenure.providers import not_now, patient

from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.occurrences import Occurrences
from tests.client.budget_helpers import cluster, metric, serving, set_budget  # noqa: F401
from tests.services.work import apply, definition, trigger
from tests.support.waiting import eventually

# ruff: noqa: F811
URL = "http://model.invalid/v1/chat/completions"
UNCONFIRMED = [502, 504, 408, "page", "timeout", "reset", "hang"]


@pytest.fixture(autouse=True)
def long_pauses(monkeypatch):
    monkeypatch.setattr(outages, "PAUSE_MIN_S", 600)


@tenure.resource
class Provider:
    """Answers the requests that contain "good", and gives ``fault`` to all others."""

    def __init__(self, fault):
        self.fault = fault
        self.failures = 0
        self.http = metering.async_client(price=tenure.Price(input=1, output=1), transport=httpx2.MockTransport(self))

    async def __call__(self, request):
        if b"good" in request.content:
            return httpx2.Response(200, json={"usage": {"prompt_tokens": 3, "completion_tokens": 4}})
        self.failures += 1
        match self.fault:
            case "page":
                return httpx2.Response(500, html="<h1>Error</h1>")
            case "timeout":
                raise httpx2.ReadTimeout("late")
            case "reset":
                raise httpx2.ReadError("reset")
            case "refused":
                raise httpx2.ConnectError("refused")
            case "hang":
                self.timeout.reschedule(0)
                await asyncio.Event().wait()
        return httpx2.Response(self.fault, json={"error": {"message": "down"}})

    async def ask(self, text="hi", model="m"):
        async with asyncio.timeout(None) as self.timeout:
            response = await self.http.post(URL, json={"model": model, "max_tokens": 5, "prompt": text})
        response.raise_for_status()

    async def ask_often(self):
        for number in range(10):
            with suppress(httpx2.HTTPError, TimeoutError):
                await self.ask(str(number))


@pytest.mark.gate
@pytest.mark.parametrize("fault", [500, "refused", *UNCONFIRMED])
async def test_patient_run_waits_and_only_unconfirmed_failures_pause(fault):
    provider = Provider(fault)

    async def handler(run):
        with pytest.raises(tenure.NotNow), patient:
            await provider.ask()
        await provider.ask_often()
        assert bool(run.spent.tokens) == (fault in UNCONFIRMED)
        await provider.ask("good", model="fallback")

    ended = await testing.run(handler)
    assert ended.state == "succeeded", ended.error
    assert provider.failures == (3 if fault in UNCONFIRMED else 11)


@pytest.mark.parametrize(
    ("url", "status", "waits"), [(URL, 500, True), (URL, 504, False), ("http://shop.azure.com/orders", 500, False)]
)
def test_without_metering_only_a_models_500_waits(url, status, waits):
    with pytest.raises(httpx2.HTTPStatusError) as raised:
        httpx2.Response(status, request=httpx2.Request("POST", url)).raise_for_status()
    assert (not_now(raised.value) is not None) == waits


def occurrences(cluster):
    return list(cluster[0].runtime.proposer.machine._context.part(Occurrences).table.values())


async def ends_as(cluster, state):
    await eventually(lambda: occurrences(cluster)[-1].state.name == state)


@pytest.mark.slow
async def test_request_that_fails_among_answers_ends_as_failure(cluster):
    provider = Provider(500)
    await apply(cluster.stubs(), definition("ask", budget="lab", retry={"attempts_max": 1, "multiplier_percent": 100}))

    @patient
    async def handler(run):
        await provider.ask("good")
        await provider.ask()

    async with serving(cluster, handler):
        await ends_as(cluster, "FAILED")
    assert provider.failures == 4
    assert metric(cluster, "budget_spent") == 4 * 7


async def test_500_inside_an_effect_holds_at_once(cluster):
    provider = Provider(500)

    @tenure.effect
    async def act():
        await provider.ask()

    @patient
    async def handler(run):
        await act()

    async with serving(cluster, handler):
        await ends_as(cluster, "UNKNOWN")
    assert (provider.failures, occurrences(cluster)[0].attempt) == (1, 1)


@pytest.mark.gate
async def test_replica_joins_the_pause_and_defers_untried_runs(cluster):
    provider = Provider(502)
    await set_budget(cluster.stubs(), amount=100_000)
    machine = cluster[0].runtime.proposer.machine

    async def handler(run):
        for _ in range(5):
            with suppress(httpx2.HTTPError):
                await provider.ask()
        await provider.ask()

    async with serving(cluster, handler):
        await ends_as(cluster, "FAILED")
        await eventually(lambda: machine._context.part(SharedLimits).table)
    async with serving(cluster, handler):
        for failures in (4, 5, 6):
            await trigger(cluster.stubs(), "ask")
            await ends_as(cluster, "FAILED")
            assert provider.failures == failures
        await trigger(cluster.stubs(), "ask")
        await eventually(lambda: occurrences(cluster)[-1].is_deferred)
    assert provider.failures == 6


@pytest.mark.gate
@pytest.mark.parametrize(("is_metered", "tokens"), [(True, 7), (False, 100)])
async def test_failed_replays_cost_nothing(cluster, is_metered, tokens):
    retry = {"attempts_max": 3, "initial_ms": 1}
    await apply(cluster.stubs(), definition("ask", budget="lab", estimated_tokens=100, retry=retry))

    @tenure.step
    async def think():
        if is_metered:
            await Provider(500).ask("good")

    async def handler(run):
        await think()
        raise ValueError("a tool has failed")

    async with serving(cluster, handler):
        await ends_as(cluster, "FAILED")
    assert (occurrences(cluster)[0].attempt, metric(cluster, "budget_spent")) == (3, tokens)
