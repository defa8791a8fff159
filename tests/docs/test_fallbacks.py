"""The guide's fallbacks make one choice, and later attempts keep it."""

import asyncio
import re
from unittest.mock import Mock

import pytest
import tenure
from tenure import testing

from tests.client.durable.support import triggered
from tests.docs.page import block
from tests.docs.snippet import execute

DECLINED = {"status": "declined", "reason": "no funds"}
PAID = {"status": "paid", "id": "receipt"}


async def load_billing(charges, bills=None, removed="", caught=""):
    """Return the guide's step, and the mocks of the bank's and the post office's requests."""
    charge = Mock(side_effect=charges)
    send_bill = Mock(side_effect=bills, return_value="bill")
    source = block("guide/steps-and-effects.md", "def charge_or_bill").replace(removed, "")
    if caught:
        source, count = re.subn(r"except .*:", caught, source)
        assert count
    program = await execute(source, tenure=tenure, bank=Mock(charge=charge), post=Mock(send_bill=send_bill))
    return program.charge_or_bill, charge, send_bill


async def test_retry_keeps_the_second_models_draft():
    large = Mock(**{"draft.side_effect": [TimeoutError(), "long"]})
    small = Mock(**{"draft.return_value": "short"})
    source = block("guide/steps-and-effects.md", "small_model")
    program = await execute(source, tenure=tenure, large_model=large, small_model=small)
    ended = await asyncio.to_thread(testing.run, lambda run: program.draft(7), crash_after=1, attempts=2)
    assert (ended.result, large.draft.call_count, small.draft.call_count) == (b"short", 1, 1)


@pytest.mark.parametrize("rejection", [DECLINED, ConnectionRefusedError])
@pytest.mark.parametrize("removed", ["", "@tenure.step"])
async def test_no_charge_follows_bill_after_crash(rejection, removed):
    """Without the step, the replay raises the caught error again."""
    charge_or_bill, charge, send_bill = await load_billing([rejection, PAID, PAID], removed=removed)
    note = tenure.step(name="note")(lambda outcome: outcome)

    def handler(run):
        return [note(charge_or_bill(7)), charge_or_bill(8)]

    ended = await asyncio.to_thread(testing.run, handler, crash_after=1, attempts=2)
    assert (ended.json(), send_bill.call_count) == (["bill", "receipt"], 1)
    assert [call.args for call in charge.call_args_list] == [(7,), (8,)]


@pytest.mark.parametrize("is_caught", [False, True])
@pytest.mark.parametrize("removed", ["", "@tenure.step"])
async def test_timeout_holds_without_a_bill(is_caught, removed):
    caught = "except Exception:" if is_caught else ""
    charge_or_bill, charge, send_bill = await load_billing([TimeoutError, PAID], removed=removed, caught=caught)
    ended = await asyncio.to_thread(testing.run, lambda run: charge_or_bill(7), attempts=2)
    assert (ended.state, ended.in_doubt, charge.call_count, send_bill.call_count) == ("held", ("charge",), 1, 0)


async def test_rejected_bill_lets_the_charge_retry():
    charge_or_bill, _, send_bill = await load_billing([DECLINED, PAID], [ConnectionRefusedError])
    ended = await asyncio.to_thread(testing.run, lambda run: charge_or_bill(7), attempts=2)
    assert (ended.result, ended.attempts, send_bill.call_count) == (b"receipt", 2, 1)


@pytest.mark.parametrize(
    ("rejection", "state", "in_doubt", "bills"),
    [(tenure.NotDone, "succeeded", (), 2), (tenure.NotDone(), "held", ("charge",), 1)],
)
async def test_not_done_object_is_proof_only_once(rejection, state, in_doubt, bills):
    charge_or_bill, _, send_bill = await load_billing(rejection)

    def handler(run):
        return [charge_or_bill(7), charge_or_bill(8)]

    ended = await asyncio.to_thread(testing.run, handler, attempts=2)
    assert (ended.state, ended.in_doubt, send_bill.call_count) == (state, in_doubt, bills)


@pytest.mark.gate
async def test_no_interruption_breaks_the_fallback():
    charge_or_bill, _, send_bill = await load_billing(lambda invoice: DECLINED)

    def handler(run):
        return charge_or_bill(7)

    (await asyncio.to_thread(testing.explore, handler, effects={"bill": send_bill})).assert_ok()


@pytest.mark.process
async def test_retried_success_keeps_the_fallback():
    charge_or_bill, charge, send_bill = await load_billing([DECLINED, PAID])
    with testing.sidecar() as sidecar:
        async with triggered(sidecar.address, lambda run: charge_or_bill(7)) as job:
            assert "effects_not_done" in (await job.reaches("SUCCEEDED")).reason
            (occurrence,) = await job.client.occurrences(job.name)
            assert await job.client.wait_for_result(await job.client.retry_job(occurrence)) == "bill"
            assert (await job.occurrence()).retries == 1
    assert (charge.call_count, send_bill.call_count) == (1, 1)
