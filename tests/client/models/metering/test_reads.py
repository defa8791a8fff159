"""The failed GET requests that `patient` waits out, on real sockets."""

import asyncio
from contextlib import suppress

import httpx2
import pytest
import tenure
from tenure import metering, testing
from tenure.providers import patient

from tests.client.durable import support
from tests.client.failing_servers import Http, refusing, serving, timeout_for

pytestmark = pytest.mark.gate
PRICE = tenure.Price(input=1, output=1)


@pytest.fixture(params=[support.Async, support.Sync], ids=["async", "sync"])
def style(request):
    return request.param()


async def send(style, url, method="GET", timeout=20):
    if isinstance(style, support.Sync):
        with metering.client(price=PRICE) as http:
            return http.request(method, url, timeout=timeout).raise_for_status().json()
    async with metering.async_client(price=PRICE) as http:
        return (await http.request(method, url, timeout=timeout)).raise_for_status().json()


async def state_after(style, handler, **options):
    if isinstance(style, support.Sync):
        return (await asyncio.to_thread(testing.run, patient(style.handler(handler)), **options)).state
    return (await testing.run(patient(handler), **options)).state


@pytest.mark.parametrize(
    ("fault", "state"),
    [
        *[(each, "not_now") for each in ("500", "502", "408", "hang", "reset", "body close", "body hang")],
        *[(each, "retrying") for each in ("404", "not json")],
        ("200", "succeeded"),
    ],
)
async def test_unanswered_read_defers(style, fault, state):
    with serving(Http, fault) as server:

        async def handler(run):
            await send(style, f"{server.url}/v1/batches/1", timeout=timeout_for(fault))

        assert await state_after(style, handler) == state


async def test_refused_read_defers_unless_the_job_is_at_most_once(style):
    with refusing() as port:

        async def handler(run):
            await send(style, f"http://127.0.0.1:{port}/v1/batches/1")

        assert await state_after(style, handler) == "not_now"
        assert await state_after(style, handler, delivery="at_most_once") == "failed"


async def test_read_that_the_callers_timeout_cancels_defers():
    async def handler(run):
        async with asyncio.timeout(None) as timeout:

            async def hang(request):
                timeout.reschedule(0)
                await asyncio.Event().wait()

            await metering.async_client(transport=httpx2.MockTransport(hang)).get("http://provider.test/v1/batches/1")

    assert (await testing.run(patient(handler))).state == "not_now"


@pytest.mark.parametrize(
    ("before", "state"),
    [("upload", "not_now"), ("effect", "not_now"), *[(each, "retrying") for each in ("post", "spend", "reserve")]],
)
async def test_failed_read_defers_only_if_a_repeat_is_free(style, before, state):
    with serving(Http, "200") as shop, serving(Http, "502") as down:

        async def buy():
            await send(style, f"{shop.url}/v1/batches", "POST")

        async def handler(run):
            match before:
                case "upload":
                    await send(style, f"{shop.url}/v1/files", "POST")
                case "effect":
                    await style.effect(buy)()
                case "post":
                    await buy()
                case "spend":
                    run.spend(usd=0.01)
                case "reserve":  # A background response also keeps its reservation open.
                    assert run._account.take(10, None)
            await send(style, f"{down.url}/v1/batches/1")

        assert await state_after(style, handler) == state


@pytest.mark.parametrize("script", [("502", "200"), ("200", "200")])
async def test_answered_read_excuses_no_other_timeout(style, script):
    with serving(Http, *script) as server:

        async def handler(run):
            for _ in script:
                with suppress(httpx2.HTTPStatusError):
                    await send(style, f"{server.url}/v1/batches/1")
            raise httpx2.ReadTimeout("another client's request")

        assert await state_after(style, handler) == "retrying"


@pytest.mark.process
@pytest.mark.parametrize("place", ["handler", "step"])
async def test_batch_that_an_earlier_attempt_has_paid_for_is_collected(address, style, place):
    with serving(Http, "200") as shop, serving(Http, "502", "reset", "200") as provider:

        async def poll():
            return await send(style, f"{provider.url}/v1/batches/1")

        poll = style.step(poll) if place == "step" else poll

        async def handler(run):
            async def buy():
                await send(style, f"{shop.url}/v1/batches", "POST")
                run.spend(usd=0.5)

            await style.effect(buy)()
            if run.attempt == 1:
                raise tenure.NotNow
            await poll()

        async with support.triggered(address, patient(style.handler(handler)), attempts_max=1) as job:
            await job.reaches("SUCCEEDED")
        assert (shop.requests, provider.requests) == (1, 3)
