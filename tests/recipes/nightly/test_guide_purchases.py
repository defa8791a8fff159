"""Late and rejected purchases in "Wait for slow work". The last release's guide must pass only test_guide.py."""

import pytest

from tests.recipes.nightly.support import HOUR_S, delayed_purchase, serving, states_of
from tests.recipes.nightly.test_guide import PART_USD, TEXT, program, reports

__all__ = ["program", "reports"]


async def run_night(program, clock, reports):
    """Return the report, and what the budget has counted."""
    async with serving(program.agent, 1):
        await program.agent.trigger_job("night:start")
        await clock.run_until(program.agent, lambda: reports, step_s=HOUR_S / 2)
        return reports[0], (await program.agent.get_budget("night")).spent.usd


@pytest.mark.parametrize("fault", [504, "timeout"])
async def test_late_purchase_is_found_and_not_repeated(program, provider, clock, fault):
    arrival_h = clock.hours() + 6
    async with serving(program.agent, 1):
        with delayed_purchase(program, provider, fault):
            part = {"part": "a", "until": clock.time() + 22 * HOUR_S}
            submit = await program.agent.trigger_job("night:submit", payload=part)
            await clock.run_until(program.agent, lambda: provider.delayed, step_s=0)
            await clock.run_until(program.agent, lambda: clock.hours() >= arrival_h, step_s=HOUR_S / 2)
        provider.deliver()
        await clock.run_until(program.agent, lambda: provider.downloaded, step_s=HOUR_S / 2)
        assert await program.agent.wait_for_result(await program.agent.wait_for_result(submit)) == provider.bill_usd
        assert (await program.agent.get_budget("night")).spent.usd == pytest.approx(PART_USD)
    assert provider.requests["POST", "/v1/batches"] == len(provider.batches) == 1


@pytest.mark.parametrize("arrives", [False, True])
async def test_held_purchase_is_settled_without_buying(program, provider, clock, arrives):
    async def is_submit(state):
        return await states_of(program.agent, "night:submit") == {state: 1}

    async with serving(program.agent, 1):
        with delayed_purchase(program, provider, 504):
            part = {"part": "a", "until": clock.time() + HOUR_S}
            submit = await program.agent.trigger_job("night:submit", payload=part)
            await clock.run_until(program.agent, lambda: provider.delayed, step_s=0)
            await clock.run_until(program.agent, lambda: is_submit("unknown"), step_s=HOUR_S / 2)
        if arrives:
            provider.deliver()
        operator = await program.agent.connect()
        (effect,) = await operator.effects_in_doubt("night:submit")
        await operator.settle_effect(effect, happened=False, reason="look again")
        await clock.run_until(program.agent, lambda: is_submit("succeeded"))
        assert bool(await program.agent.wait_for_result(submit)) == arrives
    assert provider.requests["POST", "/v1/batches"] == 1


async def test_throttled_purchase_is_sent_again(program, provider, clock, reports):
    provider.rejections = [429] * 4
    report, spent = await run_night(program, clock, reports)
    assert (report["unfinished"], provider.requests["POST", "/v1/batches"], len(provider.batches)) == (0, 8, 4)
    assert spent == pytest.approx(provider.bill_usd)


async def test_full_queue_delays_parts(program, provider, clock, reports):
    provider.queued_tokens_max = len(TEXT)
    report, spent = await run_night(program, clock, reports)
    assert report == {"usd": pytest.approx(4 * PART_USD), "unfinished": 0, "errors": []}
    assert provider.count_errors()["token_limit_exceeded"] == len(provider.batches) - 4 >= 6
    provider.assert_each_document_was_bought_at_most_once()
    assert spent == pytest.approx(provider.bill_usd)


async def test_report_names_the_code_of_a_failed_batch(program, provider, clock, reports):
    provider.on_purchase = [lambda _: setattr(provider.batches["batch_00000000"], "is_valid", False)]
    report, spent = await run_night(program, clock, reports)
    (error,) = report["errors"]
    assert "invalid_request" in error
    assert (len(provider.batches), spent) == (4, pytest.approx(3 * PART_USD))
