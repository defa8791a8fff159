"""Handlers that defer to wait for slow work, and the bounds on what they can spend. All times are virtual."""

import asyncio
import itertools
import random
from collections import Counter

import httpx2
import pytest
import tenure
from tenure.providers import patient

from tests.client.jobs.slow_world import JOB, SlowWorld, in_virtual_time

pytestmark = pytest.mark.slow
HOUR_S = 3_600
CHAT = {"model": "m", "max_tokens": 10, "messages": []}


@pytest.fixture
def world():
    return SlowWorld()


@tenure.resource
class Provider:
    """Counts requests by the last part of their path. ``status_of`` gets that part."""

    def __init__(self, status_of=lambda _: 200, **options):
        self.requests = Counter()
        self._status_of = status_of
        price = tenure.Price(input=1, output=1)
        self._http = tenure.metering.async_client(price=price, transport=httpx2.MockTransport(self._answer), **options)

    def _answer(self, request):
        name = request.url.path.rpartition("/")[2]
        self.requests[name] += 1
        return httpx2.Response(self._status_of(name), json={"usage": {"prompt_tokens": 1, "completion_tokens": 1}})

    async def send(self, method, path):
        body = CHAT if method == "POST" else None
        response = await self._http.request(method, f"http://provider.test/v1/{path}", json=body)
        response.raise_for_status()


async def until_end(world, handler, **options):
    """Serve the job, and return its occurrence once that has ended."""
    async with world.serving(handler, **options):
        while (found := await world.occurrence()).state in ("pending", "running", "retrying"):  # noqa: ASYNC110
            await asyncio.sleep(30)
    return found


@in_virtual_time
async def test_batch_survives_scattered_failed_polls(world):
    """It outlasts the hour that an outage may take. tests/core/jobs/test_deferrals.py has a whole day."""
    chance = random.Random(1)
    failures = []

    def status_of(name):
        if name == "poll" and chance.random() < 0.1:
            failures.append(world.now)
            return 502
        return 200

    provider = Provider(status_of)

    @tenure.effect
    async def buy():
        await provider.send("POST", "batches")

    @patient
    async def handler(run):
        await buy()
        await provider.send("GET", "batches/poll")
        if world.now < 2 * HOUR_S:
            raise tenure.NotNow(after=60)

    found = await until_end(world, handler, attempts_max=1)
    assert (found.state, provider.requests["batches"]) == ("succeeded", 1)
    assert failures[-1] - failures[0] > HOUR_S


@pytest.mark.parametrize("is_step", [False, True])
@in_virtual_time
async def test_constant_failed_polls_fail_after_an_hour(world, is_step):
    provider = Provider(lambda _: 502)

    async def poll():
        await provider.send("GET", "batches/poll")

    poll = tenure.step(poll) if is_step else poll

    @patient
    async def handler(run):
        await poll()

    assert (await until_end(world, handler)).state == "failed"
    assert HOUR_S - 60 < world.attempts[-1] < HOUR_S + 300


@in_virtual_time
async def test_failed_batch_is_bought_only_once_per_attempt(world):
    async def handler(run):
        if run.attempt % 2:
            await world.call("batch", 1)
            raise tenure.NotNow(after=60)
        raise ValueError("the batch has failed")

    assert (await until_end(world, handler)).state == "failed"
    assert world.requests == {"batch": 3}


@in_virtual_time
async def test_throttling_between_paid_failures_resets_no_attempts(world):
    statuses = itertools.cycle([200, 429])
    provider = Provider(lambda _: next(statuses))

    @patient
    async def handler(run):
        await provider.send("POST", "chat/completions")
        raise ValueError("the answer is useless")

    assert (await until_end(world, handler)).state == "failed"
    assert provider.requests == {"completions": 3 + 2}


@pytest.mark.parametrize(("paid", "failing"), [("images", "images"), ("images", "poll"), ("chat/completions", "poll")])
@in_virtual_time
async def test_attempt_that_pays_does_not_wait_out_a_502(world, paid, failing):
    provider = Provider(lambda name: 502 if name == failing else 200)

    @patient
    async def handler(run):
        await provider.send("POST", paid)
        await provider.send("GET", "batches/poll")

    assert (await until_end(world, handler)).state == "failed"
    assert provider.requests[paid.rpartition("/")[2]] == 3


@in_virtual_time
async def test_deferred_occurrences_need_a_budget_to_continue(world):
    await world.set_budget(1)

    @tenure.effect
    async def acknowledge():
        pass

    async def handler(run):
        await acknowledge()
        if run.attempt == 1:
            raise tenure.NotNow(after=60)
        await world.call("paid", 1)
        run.spend(usd=0.4)

    async with world.serving(handler, estimated_cost_micros=400_000, overlap_policy="allow", concurrent_max=50):
        for _ in range(49):
            await world.client.trigger_job("research")
        await asyncio.sleep(600)
    assert world.requests == {"paid": 2}


@in_virtual_time
async def test_paid_polls_stop_at_the_cap(world):
    await world.set_budget(1)

    async def handler(run):
        await world.call("poll", 1)
        run.spend(usd=0.05)
        raise tenure.NotNow(after=10)

    async with world.serving(handler, estimated_cost_micros=50_000):
        await asyncio.sleep(600)
    assert world.requests == {"poll": 20}


@pytest.mark.parametrize("poll_s", [0, 20])
@in_virtual_time
async def test_stuck_poll_is_missed_at_its_deadline_and_skips_no_later_night(world, poll_s):
    @tenure.effect
    async def request_export():
        await world.call("export", 0)

    @world.client.job("export")
    async def export(run):
        await request_export()
        await asyncio.sleep(poll_s)
        raise tenure.NotNow(after=300)

    await world.client.apply_job("export", **JOB | {"schedule": "every 90m", "starting_deadline": "1h"})
    working = asyncio.ensure_future(world.client.work(stop=world.stop))
    while len(nights := await world.client.occurrences("export")) < 3:  # noqa: ASYNC110
        await asyncio.sleep(60)
    world.stop.set()
    await working
    assert [each.state for each in nights[1:]] == ["missed", "missed"]


@in_virtual_time
async def test_interrupted_handler_can_cancel_its_background_response(world):
    await world.set_limit(60)
    provider = Provider(limit="model")

    async def handler(run):
        try:
            await asyncio.sleep(HOUR_S)
        finally:
            await provider.send("POST", "responses/resp_1/cancel")

    assert (await until_end(world, handler, run_timeout=20, attempts_max=1)).state != "succeeded"
    assert provider.requests == {"cancel": 1}


@in_virtual_time
async def test_only_model_requests_take_from_the_limit(world):
    await world.set_limit(1)
    provider = Provider(limit=world.client.limit("model", wait=0))

    async def handler(run):
        await provider.send("POST", "files")
        await provider.send("POST", "chat/completions")
        await provider.send("DELETE", "files/file_1")
        with pytest.raises(tenure.LimitReached):
            await provider.send("POST", "chat/completions")

    assert (await until_end(world, handler)).state == "succeeded"
    assert provider.requests == {"files": 1, "completions": 1, "file_1": 1}
