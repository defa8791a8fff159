"""Which result a step returns, and what follows if a result is lost."""

import asyncio
import dataclasses
import datetime
import uuid

import pytest
import tenure
from tenure.v1 import job_pb2

from tests.client.durable.support import fail_first, triggered

pytestmark = pytest.mark.process


async def test_second_lost_step_does_not_hide_the_first(start, style, mail, monkeypatch):
    plan = style.step(lambda: uuid.uuid4().hex, name="plan")
    report = style.step(lambda: "done", name="report")
    pay = style.effect(lambda order: mail.send("bank"), name="pay", key="order")

    async def handler(run):
        order = await plan()
        if run.attempt == 1:
            await pay(order)
        await report()
        monkeypatch.setattr("tenure._inspection.codec.codec.decode", lambda *_: 1 / 0)
        fail_first(run)
        await pay(order)

    async with start(handler) as job:
        await job.doubt()
    assert mail.received == ["bank"]


@pytest.mark.parametrize("value", ["x" * 1_000_000, iter(("a", "stream"))], ids=["large", "stream"])
async def test_unstorable_result_reaches_its_caller(address, caplog, value):
    seen = []
    make = tenure.step(lambda: value, name="make", varies="value")
    async with triggered(address, lambda run: seen.append(make())) as job:
        (entry,) = (await job.reaches("SUCCEEDED")).progress.entries
    assert seen[0] is value and entry.state == job_pb2.PROGRESS_STATE_NOT_STORED
    assert "the result of step 'make' is not stored" in caplog.text


@dataclasses.dataclass
class Answer:
    number: int
    day: datetime.date = datetime.date(2026, 1, 1)


async def test_reordered_concurrent_steps_get_their_own_results(address):
    asked = []
    seen = []

    @tenure.step
    async def ask(number, *, image):
        asked.append(number)
        return Answer(number)

    async def handler(run):
        numbers = [1, 2, 3] if run.attempt == 1 else [3, 2, 1]
        seen.append(await asyncio.gather(*(ask(number, image=b"png") for number in numbers)))
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert (sorted(asked), seen[1]) == ([1, 2, 3], [Answer(3), Answer(2), Answer(1)])


async def test_concurrent_steps_can_take_cyclic_arguments(address):
    order = {}
    order["lines"] = [{"order": order} for _ in range(1_000)]

    @tenure.step(key="number")
    async def count(order, number):
        return len(order)

    async def handler(run):
        return await asyncio.gather(*(count(order, number) for number in range(2)))

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
