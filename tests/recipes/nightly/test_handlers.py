"""The handlers and the webhook of examples/nightly, with the real SDK, in virtual time."""

import asyncio
import importlib
import math
import os
import socket
import sys
from urllib.error import HTTPError

import pytest
import uvicorn

from examples.nightly import documents, stand_in
from tests.recipes.nightly.support import (
    FAULTS,
    HOUR_S,
    TIMEOUT_S,
    delayed_purchase,
    is_counted,
    lose_answer,
    serving,
    states_of,
)
from tests.support.waiting import eventually


@pytest.fixture
async def night(provider, clock, monkeypatch):
    """Import the example afresh, since it reads its environment then."""
    for name in ("night", "webhook"):
        sys.modules.pop(f"examples.nightly.{name}", None)
    night = importlib.import_module("examples.nightly.night")
    monkeypatch.setattr(night, "time", clock)
    monkeypatch.setattr(night, "VALIDATION_POLL_S", 0)
    async with night.openai:
        yield night


async def buy_one_batch(night, provider, hours):
    documents.create(50, customers=1)
    payload = {"name": "part", "ids": list(range(1, 51)), "until": night.time.time() + HOUR_S}
    provider.needs_h = hours
    return await night.agent.wait_for_result(await night.agent.trigger_job("night:submit", payload=payload))


async def run_night(night, provider, clock):
    await night.agent.trigger_job("night:start")
    await clock.run_until(night.agent, lambda: provider.reports, step_s=HOUR_S / 2)
    (report,) = provider.reports
    return report


async def test_day_long_batch_survives_failed_polls(night, provider, clock):
    async with serving(night.agent, 1):
        await night.agent.edit_job("night:collect", attempts_max=1)  # A failed poll must use no attempt.
        ref = await buy_one_batch(night, provider, 24)

        async def has_ended():
            return (await night.agent.get_occurrence(ref)).state not in night.UNFINISHED

        await clock.run_until(night.agent, has_ended)
        result = await night.agent.wait_for_result(ref)
    assert provider.requests["GET", "/v1/batches/batch_00000000"] >= 24 * 60
    assert provider.failed_polls >= 10
    assert result["batches completed"] == len(provider.batches) == 1
    assert result["documents embedded"] == provider.assert_all_is_collected() > 45


async def test_lost_purchase_is_found_behind_older_batches(night, provider, clock):
    def lose_answer_and_fill_pages(headers):
        with provider.lock:
            order = {"input_file_id": provider._store(b""), "completion_window": "24h"}
            for _ in range(250):
                provider.batches[provider._create(order)[1]["id"]].shown["created_at"] = 0
        return lose_answer(headers)

    documents.create(50, customers=1)
    provider.on_purchase = [lose_answer_and_fill_pages]
    clock.advance_to_night()
    async with serving(night.agent, 1):
        report = await run_night(night, provider, clock)
        assert await states_of(night.agent, "night:submit") == {"succeeded": 1}
        spent = (await night.agent.get_budget("night")).spent.usd
    assert provider.requests["POST", "/v1/batches"] == 1
    assert sum(target.startswith("/v1/batches?") for _, target in provider.requests) == 3
    assert report["parts not bought"] == 0
    assert spent == pytest.approx(report["usd"], rel=0.1), "the batch must count once"


async def test_rejected_purchases_cost_nothing(night, provider, clock):
    documents.create(50, customers=1)
    provider.rejections = [429] * 4
    clock.advance_to_night()
    async with serving(night.agent, 1):
        report = await run_night(night, provider, clock)
        spent = (await night.agent.get_budget("night")).spent.usd
    assert (provider.requests["POST", "/v1/batches"], len(provider.batches)) == (5, 1)
    assert spent == pytest.approx(report["usd"], rel=0.1)


@pytest.mark.parametrize(("fault", "counts"), FAULTS)
async def test_failed_purchase_counts_only_if_it_may_be_billed(night, provider, fault, counts):
    documents.create(50, customers=1)
    assert await is_counted(night, provider, fault, {"name": "part", "ids": [1, 2]}) == counts


async def test_report_accounts_for_a_failed_batch(night, provider, clock):
    def fail_validation(headers):
        provider.batches["batch_00000000"].is_valid = False

    documents.create(100, customers=1)
    provider.on_purchase = [fail_validation]
    clock.advance_to_night()
    async with serving(night.agent, 1):
        report = await run_night(night, provider, clock)
        spent = (await night.agent.get_budget("night")).spent.usd
    assert (report["documents planned"], report["documents in failed or missing batches"]) == (100, 50)
    assert report["documents embedded"] + report["errors"] == 50
    assert report["batches failed: invalid_request"] == 1
    assert spent == pytest.approx(provider.bill_usd, rel=0.1), "the failed batch must not count"


async def test_full_queue_delays_parts(night, provider, clock):
    documents.create(600, customers=1)
    size = sum(len(text.encode()) for text in documents.read(range(1, 601)).values())
    provider.queued_tokens_max = 3.5 * size / 12
    clock.advance_to_night()
    async with serving(night.agent, 1):
        report = await run_night(night, provider, clock)
        spent = (await night.agent.get_budget("night")).spent.usd
    turned_away = provider.count_errors()["token_limit_exceeded"]
    assert turned_away >= 9
    assert report["batches completed"] == len(provider.batches) - turned_away == 12
    assert report["documents embedded"] == provider.assert_all_is_collected() == 600 - report["errors"]
    provider.assert_each_document_was_bought_at_most_once()
    assert spent == pytest.approx(size * stand_in.USD_PER_TOKEN, abs=12e-6)
    assert spent == pytest.approx(provider.bill_usd, rel=0.03)  # One request in a hundred fails, and is not billed.


async def test_part_that_never_fits_goes_to_the_next_night(night, provider, clock):
    documents.create(50, customers=1)
    provider.queued_tokens_max = 0
    clock.advance_to_night()
    async with serving(night.agent, 1):
        report = await run_night(night, provider, clock)
        assert report["batches failed: token_limit_exceeded"] == 1
        assert (await night.agent.get_budget("night")).spent.usd == 0

        async def has_given_up():
            return await states_of(night.agent, "night:submit") == {"succeeded": 1}

        await clock.run_until(night.agent, has_given_up, step_s=HOUR_S / 2)
        provider.reports.clear()
        provider.queued_tokens_max = math.inf
        report = await run_night(night, provider, clock)
    assert (report["documents planned"], report["batches completed"]) == (50, 1)


@pytest.mark.parametrize(("delay_h", "state"), [(3, "succeeded"), (15, "unknown")])
@pytest.mark.parametrize("fault", [504, "timeout"])
async def test_late_purchase_is_collected_and_not_repeated(night, provider, clock, fault, delay_h, state):
    documents.create(50, customers=1)
    clock.advance_to_night()
    arrival_h = clock.hours() + delay_h
    async with serving(night.agent, 1):
        with delayed_purchase(night, provider, fault):
            await night.agent.trigger_job("night:start")
            await clock.run_until(night.agent, lambda: provider.delayed, step_s=0)
            await clock.run_until(night.agent, lambda: clock.hours() >= arrival_h, step_s=HOUR_S / 2)
        provider.deliver()
        await clock.run_until(night.agent, lambda: provider.reports, step_s=HOUR_S / 2)
        assert await states_of(night.agent, "night:submit") == {state: 1}
    assert provider.requests["POST", "/v1/batches"] == len(provider.batches) == 1
    assert provider.reports[0]["documents embedded"] == provider.assert_all_is_collected() > 45


async def test_purchase_without_budget_to_continue_is_collected(night, provider, clock):
    documents.create(50, customers=1)
    provider.on_purchase = [lose_answer]
    clock.advance_to_night()
    async with serving(night.agent, 1):
        await night.agent.trigger_job("night:start")
        await eventually(lambda: provider.batches, TIMEOUT_S)
        await night.agent.set_budget("night", usd="0.001/day")
        await clock.run_until(night.agent, lambda: provider.reports, step_s=HOUR_S / 2)
        assert await states_of(night.agent, "night:submit") == {"retrying": 1}
        assert provider.reports[0]["documents embedded"] == provider.assert_all_is_collected() > 0

        await night.agent.set_budget("night", usd="1/day")
        (submit,) = await night.agent.occurrences("night:submit")
        await night.agent.wait_for_result(submit)
        assert await states_of(night.agent, "night:collect") == {"succeeded": 1}
    assert (len(provider.batches), len(provider.reports)) == (1, 1)


async def test_report_goes_out_during_an_outage(night, provider, clock):
    def go_down(headers):
        provider.is_down = True
        return lose_answer(headers)

    documents.create(50, customers=1)
    provider.on_purchase = [go_down]
    async with serving(night.agent, 1):
        report = await run_night(night, provider, clock)
    counts = {"documents planned": 50, "documents in failed or missing batches": 50}
    assert report == {"parts not bought": 0, "parts not known to be bought": 1, "usd": 0, **counts}
    assert 22 <= clock.hours() < 23


async def test_next_night_leaves_an_unfinished_batch_alone(night, provider, clock):
    documents.create(50, customers=1)
    async with serving(night.agent, 1):
        provider.needs_h = 24
        first = await night.agent.trigger_job("night:start")
        await clock.run_until(night.agent, lambda: provider.reports, step_s=HOUR_S / 2)
        assert (await night.agent.wait_for_result(first))["batches not collected"] == 1
        await night.agent.wait_for_result(await night.agent.trigger_job("night:start"))
        await clock.run_until(night.agent, lambda: provider.downloaded, step_s=HOUR_S / 2)
    assert provider.assert_all_is_collected() > 0
    assert len(provider.batches) == 1


@pytest.mark.parametrize("status", ["failed", "cancelled", "expired"])
async def test_unsuccessful_batch_is_not_bought_again(night, provider, clock, status):
    async with serving(night.agent, 1):
        provider.on_purchase = [lambda _: setattr(provider.batches["batch_00000000"], "is_valid", status != "failed")]
        ref = await buy_one_batch(night, provider, 30)
        (id,) = provider.batches
        await clock.run_until(night.agent, lambda: True)  # The first poll must end before the clock jumps.
        clock.advance(15 * HOUR_S)
        if status == "cancelled":
            assert (await night.openai.batches.cancel(id)).status == "cancelling"

        async def has_succeeded():
            return await states_of(night.agent, "night:collect") == {"succeeded": 1}

        await clock.run_until(night.agent, has_succeeded, step_s=HOUR_S)
        result = await night.agent.wait_for_result(ref)
    outcome = "failed: invalid_request" if status == "failed" else status
    assert result[f"batches {outcome}"] == len(provider.batches) == 1
    assert result["documents embedded"] == provider.assert_all_is_collected()
    if status != "failed":
        assert 10 <= result["errors"] == 50 - result["documents embedded"] <= 30


@pytest.fixture
async def send_event(night, provider):
    """Serve the example's webhook, and return a function with which the provider calls it."""
    app = importlib.import_module("examples.nightly.webhook").app
    server = uvicorn.Server(uvicorn.Config(app, log_level="warning", lifespan="off"))
    provider.notify = lambda batch, status: None
    provider.failing_polls = 0
    with socket.create_server(("127.0.0.1", 0)) as listener:
        provider.webhook_url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        task = asyncio.create_task(server.serve([listener]))
        yield lambda batch: asyncio.to_thread(provider.send_event, batch, "completed")
        server.should_exit = True
        await task


async def test_webhook_may_be_early_repeated_or_late(night, provider, send_event):
    """The cluster's clock stands still, so only a webhook can bring the next poll before a minute is over."""
    async with serving(night.agent, 1):
        ref = await buy_one_batch(night, provider, 1)
        (batch,) = provider.batches
        await send_event(batch)
        provider.hours = lambda: 2
        await asyncio.gather(send_event(batch), send_event(batch))
        result = await night.agent.wait_for_result(ref, timeout=50)
        attempts = (await night.agent.get_occurrence(ref)).attempt
        await send_event(batch)
        (collect,) = await night.agent.occurrences("night:collect")
    assert (collect.state, collect.attempt) == ("succeeded", attempts)
    assert result["documents embedded"] == provider.assert_all_is_collected()
    assert provider.requests["GET", f"/v1/files/{provider.batches[batch].shown['output_file_id']}/content"] == 1


async def test_webhook_ignores_foreign_batches_and_wrong_signatures(night, provider, send_event):
    async with serving(night.agent, 1):
        file = await night.openai.files.create(file=("other.jsonl", b""), purpose="batch")
        other = await night.openai.batches.create(
            input_file_id=file.id, endpoint="/v1/embeddings", completion_window="24h"
        )
        await send_event(other.id)
        provider.webhook_secret = stand_in.Provider(provider.hours).webhook_secret
        assert provider.webhook_secret != os.environ["WEBHOOK_SECRET"]
        with pytest.raises(HTTPError, match="400") as rejected:
            await send_event(other.id)
        rejected.value.close()
        assert await night.agent.occurrences("night:collect") == []
