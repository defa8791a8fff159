"""Retries of occurrences whose steps a full store has evicted, as at level 10. The steps then return other words."""

import asyncio
import uuid

import pytest
import tenure

from tests.client.durable.own_sidecar import running
from tests.client.durable.support import OPTIONS, Async, serving, triggered
from tests.client.models.loops.framework import Agent
from tests.end_to_end.operating import command
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

PADDING = 20_000
style = Async()


@style.step
def draft(words=None):
    return [words or uuid.uuid4().hex, "x" * PADDING]


def forms(mail):
    """Return, for each way to send one email after a step, the handler's body."""
    plain = style.effect(mail.send, name="plain")
    keyed = style.effect(mail.send, name="keyed", key="to")

    async def effect(run):
        await plain(f"effect-{(await draft())[0]}")

    async def effect_with_key(run):
        words = (await draft())[0]
        if run.attempt == 2:  # The next attempt replays the new words, and sees no sign of a lost step.
            raise ValueError("a failure between the step and the effect")
        await keyed(f"key-{words}")

    async def loop(run):
        await Agent(style, lambda _, words: mail.send(f"loop-{words}"), padding=PADDING // 2).run()

    async def unchanged(run):
        await plain((await draft("same-words"))[0])

    return [effect, effect_with_key, loop, unchanged]


async def test_retry_after_eviction_repeats_no_effect(folder, mail):
    bodies = forms(mail)
    failed = asyncio.Barrier(len(bodies) + 1)
    evicted = asyncio.Event()

    async def retry(address, body):
        async def handler(run):
            await body(run)
            if run.attempt == 1:
                raise tenure.Permanent("a later failure")

        async with triggered(address, handler) as job:
            await job.reaches("FAILED")
            await failed.wait()
            await evicted.wait()
            lost = "3 step results (support)" if body.__name__ == "loop" else "1 step result (draft)"
            assert (await job.client.retry_job(job.name, dry_run=True)).lost_steps == lost
            if body.__name__ == "unchanged":
                for words in (["explain"], ["job", "retry", "--dry-run"], ["job", "retry", "--all", "--dry-run"]):
                    assert f"never stored: {lost}." in await command(*words, job.name, address=address)
            assert (await job.client.retry_job(job.name)).lost_steps == lost
            if body.__name__ == "unchanged":
                assert not (await job.reaches("SUCCEEDED")).lost_steps
            else:
                assert "has not reached" in (await job.doubt()).error

    async def fill(address):
        await failed.wait()
        async with triggered(address, fill_store) as job:
            await job.reaches("SUCCEEDED")
        evicted.set()

    async def fill_store(run):
        await style.step(lambda: "x" * 190_000, name="large")()

    node = sidecars.one(folder, limits_step_bytes_max=200_000, feature_level_max=10)
    async with running(node) as address, asyncio.TaskGroup() as tasks:
        for work in (*(retry(address, body) for body in bodies), fill(address)):
            tasks.create_task(work)
    assert sorted(each.partition("-")[0] for each in mail.received) == ["effect", "key", "loop", "same"]


async def test_backfill_names_lost_steps_and_repeats_no_effect(folder, mail):
    send = style.effect(mail.send)

    async def handler(run):
        await send((await draft())[0])
        raise tenure.Permanent("a later failure")

    async def fill_store(run):
        await style.step(lambda: "x" * 190_000, name="large")()

    backfill = ("job", "backfill", "yearly", "2020-01-01T00:00:00Z", "2021-01-01T00:00:00Z", "--reason", "an outage")
    node = sidecars.one(folder, limits_step_bytes_max=200_000, feature_level_max=10)
    async with running(node) as address, serving(address, "yearly", handler) as job:
        await job.client.apply_job("yearly", schedule="0 9 1 6 *", **OPTIONS)
        await command(*backfill, address=address)
        await job.reaches("FAILED")
        async with triggered(address, fill_store) as other:
            await other.reaches("SUCCEEDED")
        assert "never stored: 1 step result (draft)." in await command(*backfill, address=address)
        await eventually(lambda: job.client.effects_in_doubt("yearly"))
    assert len(mail.received) == 1
