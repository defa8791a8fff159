"""A second attempt does what the guides predict, also in the variants that they describe only in words."""

import asyncio
import re
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import tenure
from tenure import testing

from tests.client.durable.support import triggered
from tests.docs.page import block
from tests.docs.snippet import execute


async def test_second_attempt_prints_the_shown_lines(capsys):
    program = await execute(block("guide/steps-and-effects.md", "something broke"))
    await asyncio.to_thread(testing.run, program.remind, attempts=2)
    assert capsys.readouterr().out.strip() == block("guide/steps-and-effects.md", "attempt 2")


@pytest.mark.parametrize(("usd", "state"), [(20, "succeeded"), (50, "held")])
async def test_marked_refund_is_compared_by_its_private_amount(usd, state):
    program = await execute(block("guide/steps-and-effects.md", "class Refund"), tenure=tenure)

    def handler(run):
        bank = program.Bank()
        bank.calls = run.attempt
        bank.pay(program.Refund(7, 20 if run.attempt == 1 else usd))
        if run.attempt == 1:
            raise ValueError("something broke")

    assert (await asyncio.to_thread(testing.run, handler, attempts=2)).state == state


async def test_declined_charge_is_tried_again():
    answers = [{"status": "declined", "reason": "no funds"}, {"status": "paid", "id": "receipt"}]
    bank = Mock(**{"charge.side_effect": answers})
    program = await execute(block("guide/steps-and-effects.md", "declined"), tenure=tenure, bank=bank)
    ended = await asyncio.to_thread(testing.run, lambda run: program.charge(7), attempts=2)
    assert (ended.result, ended.attempts) == (b"receipt", 2)


async def test_idempotent_charge_is_never_repeated():
    bank = Mock(**{"charge.side_effect": ["receipt", KeyError("id")]})
    (definition,) = re.findall(r"(?s)@agent.idempotent.*?return ", block("guide/python.md", "def charge"))
    with testing.cluster():
        program = await execute(f"{definition}bank.charge(order)", agent=tenure.Agent("billing"), bank=bank)
        assert [await asyncio.to_thread(program.charge, 7) for _ in range(2)] == ["receipt"] * 2
        for error in (KeyError, tenure.RecordUnknown):
            with pytest.raises(error):
                await asyncio.to_thread(program.charge, 8)
    assert bank.charge.call_count == 2


@pytest.mark.parametrize(
    ("removed", "printed"),
    [
        ("", ["8 Please pay", "succeeded"]),
        ('varies="text", ', ["held"]),
        ('key="invoice", |varies="text", ', ["held"]),
        ('name="send", ', ["held"]),
    ],
)
def test_renamed_effect_needs_all_its_options(removed, printed, capsys):
    exec(re.sub(removed, "", block("guide/changing-handlers.md", "def send_reminder")), {"__name__": __name__})
    assert capsys.readouterr().out.splitlines() == ["7 Pay now", *printed]


async def load_fulfil():
    """Return the design page's program, and the list of the functions that it has called."""
    called = []

    def service(name, first_error=None):
        def function(*_):
            called.append(name)
            if first_error and called.count(name) == 1:
                raise first_error

        return SimpleNamespace(**{name: function})

    services = {"carrier": service("ship", ConnectionRefusedError), "bank": service("refund")}
    services |= {"model": service("draft"), "mail": service("send", TimeoutError)}
    return await execute(block("design/replay.md", "def fulfil"), tenure=tenure, **services), called


async def test_design_handler_is_held_after_crash():
    program, called = await load_fulfil()
    ended = await asyncio.to_thread(testing.run, program.fulfil, crash_after=1, attempts=3)
    assert (ended.state, ended.attempts, ended.in_doubt) == ("held", 2, ("send",))
    assert called == ["ship", "refund", "draft", "send"]


@pytest.mark.process
async def test_settled_design_handler_only_replays():
    program, called = await load_fulfil()
    with testing.sidecar() as sidecar:
        async with triggered(sidecar.address, program.fulfil) as job:
            await job.settle(happened=True)
            assert (await job.reaches("SUCCEEDED")).attempt == 2
    assert called == ["ship", "refund", "draft", "send"]


async def test_design_handler_holds_a_replaced_refund():
    program, called = await load_fulfil()

    def deploy(run):
        if run.attempt == 2:
            program.fulfil.__globals__["refund"] = tenure.effect(lambda order: called.append("voucher"), name="voucher")
        program.fulfil(run)

    ended = await asyncio.to_thread(testing.run, deploy, crash_after=1, attempts=2)
    assert (ended.state, called) == ("held", ["ship", "refund", "draft"])
