"""A row says which work it is, a trigger key finds it, and no success hides unsettled work."""

import asyncio
import json
import uuid

import pytest
from tenure.v1 import job_pb2

from sidecar.story.story import build_story
from tests.cli.agent import agent
from tests.cli.shell import Output
from tests.services.work import BY, definition

pytestmark = pytest.mark.process


class Shop:
    def __init__(self, terminal, worker):
        self.terminal = terminal
        self.worker = worker
        self.job = f"j{uuid.uuid4().hex[:8]}"

    async def trigger(self, order, words=9_000):
        payload = json.dumps({"body": "Hello. " * words, "order": order, "token": "hunter2"}).encode()
        request = job_pb2.TriggerJobOnceRequest(
            tenant="default", name=self.job, key=f"order-{order}", payload=payload, **BY
        )
        return (await self.worker.stub.TriggerJobOnce(request, timeout=10)).occurrence

    async def start(self, order):
        await self.trigger(order)
        return await self.worker.claim(self.job)

    async def hold(self, order):
        run = await self.start(order)
        key = await self.worker.doubt(run, "email", "x", "TimeoutError")
        await self.worker.complete(run)
        return key

    async def fail(self, order):
        await self.worker.fail(await self.start(order), "broken", retryable=False)

    async def read(self, command, status=0):
        ended = await self.terminal.paste(command.replace("JOB", self.job), status)
        return ended.out + ended.err


@pytest.fixture
async def shop(terminal):
    async with agent(terminal.address()) as worker:
        made = Shop(terminal, worker)
        await worker.stub.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=[definition(made.job)]), timeout=10)
        yield made


async def test_lists_name_held_and_failed_work(shop):
    key = await shop.hold(11)
    commands = ["job occurrences JOB", "job show JOB", "job held JOB", "dedup resolve --job JOB", "dedup ls"]
    for command in (*commands, f"dedup get {key}", "explain JOB --json"):
        text = await shop.read(command)
        assert "order=11" in text and "hunter2" not in text, command
    for order in (12, 13, 14):
        await shop.hold(order)
    grouped = await shop.read("job held JOB")
    assert "for order=11" in grouped and "and 3 more" in grouped
    await shop.fail(15)
    assert "order=15" in await shop.read("job retry JOB --all --state failed --dry-run")


async def test_excerpt_ends_with_the_stored_payload(shop):
    run = await shop.start(21)
    assert "order=21" in await shop.read("job occurrences JOB")
    await shop.worker.complete(run)
    assert "payload" not in await shop.read("job occurrences JOB")


async def test_large_payloads_shorten_pages_and_lose_no_row(shop):
    for order in range(100, 130):
        assert not (await shop.trigger(order)).payload_excerpt  # Applications log this response.
    page = await shop.worker.stub.ListOccurrences(job_pb2.ListOccurrencesRequest(job=shop.job), timeout=10)
    assert len(page.occurrences) < 30
    assert (await shop.read("job occurrences JOB --state pending")).count("order=1") == 30
    assert "triggers with a payload or key are queued" in await shop.read("job show JOB")


async def test_key_finds_its_occurrence(shop):
    for order in (31, "31-refund", 32, 33):
        await shop.fail(order)
    for options, order in (("JOB --key order-31", 31), ("--key 32", 32), ("--key REFUND", "31-refund")):
        [found] = json.loads(await shop.read(f"explain {options} --json"))["occurrences"]
        assert found["payload_excerpt"].startswith(f"order={order},")
    listed = await shop.read("job occurrences --key 31")
    assert listed.count("order=") == 2 and "job retry" not in listed
    assert (await shop.read("explain JOB --key 31", 2)).count("tenure explain") == 2
    assert "may still have run" in await shop.read("explain JOB --key 34", 1)
    assert "may still have run" in await shop.read("job occurrences --key 34")
    for command in ("explain", "explain --key ''", "job occurrences --key ''", "explain JOB now --key 32"):
        assert "--key" in await shop.read(command, 2)


async def test_key_tells_simultaneous_triggers_apart(shop):
    orders = range(60, 68)
    await asyncio.gather(*(shop.trigger(order, words=1) for order in orders))
    for order in orders:
        [found] = json.loads(await shop.read(f"explain JOB --key {order} --json"))["occurrences"]
        assert found["payload_excerpt"].startswith(f"order={order},")


async def test_success_does_not_hide_unsettled_work(shop):
    key = await shop.hold(41)
    await shop.fail(42)
    await shop.worker.complete(await shop.start(43))
    for command in ("job ls JOB", "job show JOB", "job occurrences JOB --limit 1"):
        assert "1 held for review, 1 failed" in await shop.read(command)
    await shop.read(f"dedup resolve {key} --attempt 1 --as completed --reason sent --yes")
    await shop.read("job retry JOB --all --reason fixed --yes")
    assert not json.loads(await shop.read("job show JOB --json"))["caveat"]


@pytest.mark.parametrize("notice", [job_pb2.CALL_NOTICE_MERGED, job_pb2.CALL_NOTICE_UNSPECIFIED])
async def test_merged_effects_are_no_plain_success(shop, notice):
    run = await shop.start(51)
    await shop.worker.report(
        run, job_pb2.Call(number=1, kind="CALL_KIND_EFFECT", state="CALL_STATE_REUSED", notice=notice)
    )
    await shop.worker.complete(run)
    for command in ("job ls JOB", "job show JOB", "job occurrences JOB"):
        assert ("identical effects merged" in await shop.read(command)) == bool(notice)


async def test_key_in_place_of_a_job_or_time_is_suggested(shop):
    await shop.worker.complete(await shop.start(771))
    for command, status in (("explain order-771", 1), ("explain JOB order-771", 2)):
        suggested = Output(status, await shop.read(command, status)).command("explain")
        assert "key       order-771" in await shop.read(suggested.removeprefix("tenure "))
    assert "key       contains 771" in await shop.read("explain --key 771")


async def test_views_of_a_doubt_are_short(shop):
    key = await shop.hold(781)
    views = ("explain JOB", "job held JOB", f"dedup get {key}")
    [answer] = {Output(0, await shop.read(each)).command("dedup resolve") for each in views}
    table = (await shop.read("dedup resolve --job JOB")).partition("1 effect selected")[0]
    assert "TimeoutError" in table and max(map(len, table.splitlines())) <= 100
    assert "continues" in await shop.read(answer.removeprefix("tenure "))


def test_verdict_names_merged_effects():
    merged = job_pb2.Occurrence(state="OCCURRENCE_STATE_SUCCEEDED", effects_merged=True)
    assert build_story(merged, job_pb2.Job(), [], 0).status == "Succeeded (identical effects merged)"
