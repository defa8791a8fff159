"""An effect with ``scope="job"`` happens once across the occurrences of its job."""

import contextlib

import pytest
import tenure

from tests.client.durable.support import asked, fail_first, wait_for_doubts, wait_for_successes

pytestmark = pytest.mark.process


@pytest.mark.parametrize("options", [{"scope": "job"}, {"scope": "day", "key": "to"}])
def test_invalid_scope_is_rejected(options):
    with pytest.raises(tenure.InvalidArgument, match="scope"):
        tenure.effect(lambda to: None, **options)


@pytest.mark.parametrize("first_scope", ["job", "occurrence"])
async def test_next_occurrence_skips_only_the_held_item(start, style, mail, first_scope):
    mail.faults = {"b": ["reset"]}

    async def handler(run):
        pay = style.effect(mail.send, key="to", scope="job" if mail.received else first_scope)
        for invoice in "abc":
            with contextlib.suppress(tenure.RecordInProgress):
                await pay(invoice)

    async with start(handler) as job:
        doubt = await job.doubt()
        await job.client.trigger_job(job.name)
        await wait_for_successes(job, 1)
        assert mail.received == ["a", "b", "c"]
        await job.client.settle_effect(doubt, happened=True, reason="checked")
        await wait_for_successes(job, 2)
    assert mail.received == ["a", "b", "c"]


async def test_replay_gets_another_occurrences_result_without_a_hold(start, style, mail):
    pay = style.effect(mail.send, name="pay", key="to", scope="job")
    report = style.effect(lambda receipt: mail.send(receipt.replace(" ", "-")), name="report")

    async def handler(run):
        await report(await pay("a"))
        fail_first(run)

    async with start(handler) as job:
        await wait_for_successes(job, 1)
        await job.client.trigger_job(job.name)
        await wait_for_successes(job, 2)
    assert mail.received == ["a", "to-a", "to-a"]


async def test_only_one_occurrence_asks_for_approval(start, style, mail):
    refund = style.effect(lambda to, usd=5: mail.send(to), key="to", scope="job", approval=True)

    async def handler(run):
        with contextlib.suppress(tenure.RecordInProgress):
            await refund("a")

    async with start(handler) as job:
        await asked(job)
        await job.client.trigger_job(job.name)
        await wait_for_successes(job, 1)
        (request,) = await job.client.list_approvals(job.name)
        await job.client.decide_approval(request, approve=True)
        await wait_for_successes(job, 2)
        await job.client.trigger_job(job.name)
        await wait_for_successes(job, 3)
    assert mail.received == ["a"]


async def test_other_arguments_in_a_later_occurrence_are_held(start, style, mail):
    create = style.effect(lambda to, password: mail.send(to), name="create", key="to", scope="job")

    async def handler(run):
        await create("ann", run.token)

    async with start(handler) as job:
        await wait_for_successes(job, 1)
        await job.client.trigger_job(job.name)
        (doubt,) = await wait_for_doubts(job)
        assert "create (ann) has a stored outcome for another value of password" in doubt.error
        await job.client.settle_effect(doubt, happened=True, reason="checked")
        await wait_for_successes(job, 2)
    assert mail.received == ["ann"]
