"""A fallback stays final although a full store of level 10 has evicted the journal that says why it happened."""

import pytest
import tenure

from tests.client.durable.own_sidecar import running
from tests.client.durable.support import Async, triggered
from tests.support import sidecars

pytestmark = pytest.mark.process


async def test_first_choice_is_held_after_an_eviction(folder, mail, style):
    cards = [tenure.NotDone("the card was declined")]
    draft = style.step(lambda: "x" * 20_000, name="draft")
    bill = style.effect(mail.send, name="bill", key="to")

    @style.effect(key="to")
    def charge(to):
        if cards:
            raise cards.pop()
        mail.send(to)

    @style.effect
    async def pay():
        try:
            await charge("charge")
        except tenure.NotDone:
            await bill("bill")
            raise TimeoutError("no response") from None

    async def handler(run):
        await draft()
        await pay()

    async def fill_store(run):
        await Async().step(lambda: "x" * 190_000, name="large")()

    node = sidecars.one(folder, limits_step_bytes_max=200_000, feature_level_max=10)
    async with running(node) as address, triggered(address, style.handler(handler)) as job:
        assert (await job.doubt()).name == "pay"
        async with triggered(address, fill_store) as other:
            await other.reaches("SUCCEEDED")
        assert (await job.occurrence()).lost_steps == "1 step result (draft)"

        await job.settle(happened=False)
        assert (await job.reaches("UNKNOWN")).held
        errors = [each.error for each in await job.client.effects_in_doubt(job.name)]
    assert any("has not reached the earlier effect bill (bill), so charge" in each for each in errors)
    assert mail.received == ["bill"]
