"""An agent that does not pass ``strict`` logs one warning."""

import asyncio
import uuid

import pytest
import tenure
from tenure import testing

from tests.client.durable.support import OPTIONS

SAFE = {"on_owner_loss": "unknown", "other_errors": "in_doubt"}
MODES = [({}, 1), ({"strict": False}, 0), ({"strict": True}, 0)]


@pytest.fixture
def name():
    return uuid.uuid4().hex


def count(caplog):
    return sum("does not set strict" in each and "strict=True" in each for each in caplog.messages)


def pay(order):
    return order


async def pay_async(order):
    return order


@pytest.mark.process
@pytest.mark.parametrize(("mode", "warnings"), MODES)
async def test_first_effect_warns_once(address, style, name, caplog, mode, warnings):
    agent = tenure.Agent(name, address, **mode)

    async def handler(run):
        await style.step(pay)(0)
        counts = [count(caplog)]
        for order in (1, 2):
            await style.effect(pay)(order)
            counts.append(count(caplog))
        return counts

    await agent.apply_job(name, **OPTIONS)
    agent.job(name)(style.handler(handler))
    async with agent.lifespan():
        assert await agent.wait_for_result(await agent.trigger_job(name)) == [0, warnings, warnings]
        await asyncio.to_thread(agent.idempotent(key=str)(pay), name)  # through another connection
    await agent.close()
    assert count(caplog) == warnings


@pytest.mark.process
@pytest.mark.parametrize("form", ["agent", "sync agent", "client", "sync client"])
@pytest.mark.parametrize(
    ("mode", "options", "warnings"),
    [*((mode, {}, warnings) for mode, warnings in MODES), ({}, {"on_owner_loss": "unknown"}, 1), ({}, SAFE, 0)],
)
async def test_unsafe_idempotent_call_warns_once(address, name, caplog, form, mode, options, warnings):
    owner = agent = tenure.Agent(name, address, **mode)
    is_sync = form.startswith("sync")
    if form.endswith("client"):
        owner = await (asyncio.to_thread(agent.connect_sync) if is_sync else agent.connect())
    once = owner.idempotent(key=lambda order: f"{name}/{order}", **options)(pay if is_sync else pay_async)
    assert count(caplog) == 0
    await asyncio.gather(*(asyncio.to_thread(once, order) if is_sync else once(order) for order in range(4)))
    await agent.close()
    assert count(caplog) == warnings


def test_doubles_do_not_warn(name, caplog):
    agent = tenure.Agent(name)
    once = agent.idempotent(key=str)(pay)
    effect = tenure.effect(pay)
    with testing.cluster():
        assert once(1) == 1
    assert testing.run(agent.job("pay")(lambda run: effect(1))).json() == 1
    assert count(caplog) == 0
