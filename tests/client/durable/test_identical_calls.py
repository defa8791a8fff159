"""An operator can let a second identical call of an effect without a key happen, exactly once."""

import asyncio
import contextlib

import pytest
import tenure
from tenure.v1 import dedup_pb2, job_pb2

from sidecar.story.doubts import ask_group
from tests.client.durable.support import approve_all, triggered, wait_for_doubts

pytestmark = pytest.mark.process

_, CALL_AGAIN = ask_group(job_pb2.DOUBT_CAUSE_IDENTICAL_CALL, "charge").actions


@pytest.fixture
def define(style, mail):
    def charge(amount):
        if not mail.post(str(amount)).ok:
            raise tenure.NotDone("rejected")
        return len(mail.received)

    return lambda **options: style.effect(charge, name="charge", **options)


async def allow(job):
    assert "was called again" in (await job.doubt()).error
    await job.answer(resolution=CALL_AGAIN.resolve_record.resolution, error=CALL_AGAIN.resolve_record.error)


@pytest.mark.parametrize("third", ["allowed", "merged"])
async def test_each_further_call_needs_its_own_answer(start, define, mail, third):
    charge = define()
    results = []

    async def handler(run):
        results.append([await charge(5) for _ in range(3)])
        if len(results) < 3:
            raise ValueError("a later failure")

    async with start(handler, attempts_max=10) as job:
        await allow(job)
        await job.doubt()
        assert mail.received == ["5", "5"]
        await (allow(job) if third == "allowed" else job.accept_new_path())
        await job.reaches("SUCCEEDED")
    last = 3 if third == "allowed" else 2
    assert results == [[1, 2, last]] * 3
    assert mail.received == ["5"] * last


async def test_hold_names_the_record_and_no_value(start, define):
    charge = define()

    async def handler(run):
        await charge("ann.smith")
        await charge("ann.smith")

    async with start(handler) as job:
        hold = await job.doubt()
    assert hold.stands_for in hold.error and "ann.smith" not in hold.error
    assert hold.error.endswith("#a-tool-that-is-called-twice")


async def test_other_answers_never_make_the_call(start, define, mail):
    charge = define()

    async def handler(run):
        await charge(5)
        await charge(5)

    async with start(handler) as job:
        await job.answer(resolution=dedup_pb2.RESOLUTION_FAILED, error="no")
        await job.settle(happened=False)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["5"]


@pytest.mark.parametrize("first", ["in a step", "in a failed step", "before a checkpoint"])
async def test_allowed_call_happens_if_the_replay_skips_the_first(start, style, define, mail, first):
    charge = define()

    @style.step
    async def deposit():
        await charge(5)
        if first == "in a failed step":
            raise KeyError

    async def handler(run):
        if first != "before a checkpoint":
            with contextlib.suppress(KeyError):
                await deposit()
        elif not run.last_checkpoint:
            await charge(5)
            await style.done(run.checkpoint(b"deposited"))
        await charge(5)
        if run.attempt == 2:
            raise ValueError("a later failure")

    async with start(handler) as job:
        await allow(job)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["5", "5"]


async def test_allowed_call_happens_beside_the_first(address, mail):
    @tenure.effect
    async def charge(amount):
        return mail.send(amount)

    async def handler(run):
        await asyncio.gather(charge("5"), charge("5"))
        if run.attempt == 2:
            raise ValueError("a later failure")

    async with triggered(address, handler) as job:
        await allow(job)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["5", "5"]


async def test_rejected_calls_are_tried_again_without_a_question(start, define, mail):
    mail.faults = {"5": [429, 200, 429]}
    charge = define()

    async def handler(run):
        for _ in range(2):
            try:
                await charge(5)
            except tenure.NotDone:
                await charge(5)
        if run.attempt == 2:
            raise ValueError("a later failure")

    async with start(handler) as job:
        await allow(job)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["5", "5"]


async def test_allowed_call_has_its_own_approval_and_doubt(start, define, mail):
    mail.faults = {"5": [200, "reset"]}
    charge = define(approval=True)

    async def handler(run):
        return [await charge(5), await charge(5)]

    async with start(handler) as job:
        await approve_all(job)
        await allow(job)
        await approve_all(job)
        assert (await job.settle(happened=True, result=2)).key.endswith("-2")
        await job.reaches("SUCCEEDED")
    assert mail.received == ["5", "5"]


async def test_retry_of_a_settled_doubt_is_no_second_call(address, mail):
    mail.faults = {"5": ["reset"]}
    settled = asyncio.Event()

    @tenure.effect
    async def charge(amount):
        return mail.send(amount)

    async def handler(run):
        try:
            await charge("5")
        except OSError:
            await settled.wait()
            await charge("5")

    async with triggered(address, handler) as job:
        (doubt,) = await wait_for_doubts(job)
        await job.client.settle_effect(doubt, happened=True, reason="checked")
        settled.set()
        await job.reaches("SUCCEEDED")
    assert mail.received == ["5"]
