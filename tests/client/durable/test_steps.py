"""Steps whose stored results are lost."""

import uuid

import pytest

from tests.client.durable.support import fail_first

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
