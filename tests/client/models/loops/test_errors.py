"""A replay comes to the fallback that has followed a loop's error, and asks again for what nothing rests on."""

import asyncio
import contextlib
import itertools

import pytest
import tenure
import tenure.testing
from tenure._base.runtime.drivers import IN_LOOP
from tenure._models.loops.loop import Loop
from tenure._models.loops.tools import Kind

from tests.client.durable.support import fail_first
from tests.client.models.loops.framework import FRAMEWORK


def reraise(error):
    raise error


@pytest.fixture
def sent():
    return []


@pytest.fixture
def send(sent):
    @tenure.effect(key="text")
    async def send(text):
        sent.append(text)

    return send


@pytest.mark.parametrize("kind", [None, Kind.STEP, Kind.EFFECT], ids=["model", "step", "effect"])
async def test_replay_takes_the_same_fallback(kind, send, sent):
    async def handler(run):
        def work():
            if run.attempt == 1:
                raise tenure.NotDone("down")
            return "answer"

        loop = Loop.start(FRAMEWORK, "writer", [])
        try:
            text = await (loop.tool(IN_LOOP, 0, "tool", {}, kind, work, reraise) if kind else loop.turn(IN_LOOP, work))
        except tenure.NotDone:
            text = "apology"
        await send(text)
        fail_first(run)

    assert (await tenure.testing.run(handler, attempts=2)).state == "succeeded"
    assert sent == ["apology"]


async def test_replay_times_out_again(send, sent):
    async def handler(run):
        async def ask():
            if run.attempt == 1:
                timeout.reschedule(0)
                await asyncio.Future()
            return "answer"

        text = "apology"
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None if run.attempt == 1 else 0.2) as timeout:
                text = await Loop.start(FRAMEWORK, "writer", []).turn(IN_LOOP, ask)
        await send(text)
        fail_first(run)

    assert (await tenure.testing.run(handler, attempts=2)).state == "succeeded"
    assert sent == ["apology"]


@pytest.mark.parametrize("error", [ValueError, tenure.Retry])
async def test_reported_model_error_is_tried_again(error, send, sent):
    async def handler(run):
        loop = Loop.start(FRAMEWORK, "writer", [])
        try:
            with loop.watching():
                return await loop.turn(IN_LOOP, lambda: reraise(error("down")) if run.attempt == 1 else "answer")
        finally:
            await send("report")

    assert (await tenure.testing.run(handler, attempts=2)).result == b"answer"
    assert sent == ["report"]


async def research(responses, failing):
    """Ask for a background response and poll it."""
    loop = Loop.start(FRAMEWORK, "researcher", [])

    async def poll():
        if response in failing:
            await loop.discard_pending(IN_LOOP)
            raise ValueError("the response has failed")
        return f"report {response}"

    response = await loop.turn(IN_LOOP, lambda: next(responses), is_pending=lambda _: True)
    await loop.turn(IN_LOOP, lambda: response, is_pending=lambda _: True)
    return await loop.turn(IN_LOOP, poll)


async def test_failed_background_response_is_asked_again():
    responses = itertools.count()

    async def handler(run):
        with contextlib.suppress(ValueError):
            return await research(responses, {0, 1, 2})
        return await research(responses, {0, 1, 2})

    assert (await tenure.testing.run(handler, attempts=2)).result == b"report 3"


async def test_fallback_keeps_its_failed_background_response(send, sent):
    responses = itertools.count()

    async def handler(run):
        text = "apology"
        with contextlib.suppress(ValueError):
            text = await research(responses, {0})
        await send(text)
        fail_first(run)

    assert (await tenure.testing.run(handler, attempts=2)).state == "succeeded"
    assert sent == ["apology"]
