"""The Python blocks of "Wait for slow work" run as one program against the example's provider, in virtual time."""

import json
import os

import pytest
import tenure

from examples.nightly import stand_in
from tests.docs.page import block
from tests.docs.snippet import execute
from tests.recipes.nightly.support import FAULTS, HOUR_S, TIMEOUT_S, is_counted, lose_answer, serving, states_of
from tests.support.waiting import eventually

PART_USD = 0.065
TEXT = "x" * 1_000_000


@pytest.fixture
def reports():
    return []


@pytest.fixture
async def program(provider, clock, reports, monkeypatch):
    @tenure.step
    async def plan():
        return ["a", "b", "c", "d"]

    @tenure.step
    async def upload(part):
        line = json.dumps({"custom_id": part, "body": {"model": "text-embedding-3-large", "input": TEXT}})
        return (await program.openai.files.create(file=("part.jsonl", line.encode()), purpose="batch")).id, PART_USD

    async def store_results(batch):
        lines = (await program.openai.files.content(batch.output_file_id)).text.splitlines()
        return (
            sum(json.loads(line)["response"]["body"]["usage"]["total_tokens"] for line in lines)
            * stand_in.USD_PER_TOKEN
        )

    @tenure.effect
    async def send_report(report):
        reports.append(report)

    monkeypatch.setenv("OPENAI_BASE_URL", os.environ["PROVIDER_URL"])
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    blocks = [
        block("guide/slow-work.md", "async def submit").replace("import time\n", "").replace("sleep(5)", "sleep(0)"),
        block("guide/slow-work.md", "async def collect"),
        block("guide/slow-work.md", "async def on_webhook"),
        block("guide/slow-work.md", "async def join"),
    ]
    names = {"plan": plan, "upload": upload, "store_results": store_results, "send_report": send_report}
    program = await execute("\n".join(blocks), time=clock, **names)
    assert program.openai.base_url.host == "127.0.0.1"
    clock.advance_to_night()
    async with program.openai:
        yield program


def totals_of(reports):
    return [(report["usd"], report["unfinished"]) for report in reports]


async def test_night_reports_what_its_budget_has_bought(program, provider, clock, reports):
    async with serving(program.agent, 2.5 * PART_USD):
        await program.agent.trigger_job("night:start")
        await clock.run_until(program.agent, lambda: reports, step_s=HOUR_S / 2)

        async def have_all_parts_ended():
            return await states_of(program.agent, "night:submit") == {"succeeded": 4}

        await clock.run_until(program.agent, have_all_parts_ended, step_s=HOUR_S / 2)
        assert (await program.agent.get_budget("night")).spent.usd == 0, "the next day must start with its whole budget"
    assert totals_of(reports) == [(pytest.approx(2 * PART_USD), 2)]
    assert (len(provider.batches), provider.bill_usd) == (2, pytest.approx(2 * PART_USD))


async def test_lost_answer_buys_no_second_batch(program, provider, clock, reports):
    provider.on_purchase = [lose_answer]
    async with serving(program.agent, 1):
        await program.agent.trigger_job("night:start")
        await clock.run_until(program.agent, lambda: reports, step_s=HOUR_S / 2)
    assert totals_of(reports) == [(pytest.approx(4 * PART_USD), 0)]
    provider.assert_each_document_was_bought_at_most_once()


@pytest.mark.parametrize(("fault", "counts"), FAULTS)
async def test_failed_purchase_counts_only_if_it_may_be_billed(program, provider, fault, counts):
    assert await is_counted(program, provider, fault, {"part": "a"}) == counts


async def test_webhook_collects_before_the_next_poll(program, provider, clock):
    async with serving(program.agent, 1):
        submit = await program.agent.trigger_job("night:submit", payload={"part": "a", "until": clock.time() + HOUR_S})
        collect = await program.agent.wait_for_result(submit)
        (batch,) = provider.batches
        await eventually(lambda: provider.requests["GET", f"/v1/batches/{batch}"], TIMEOUT_S)
        provider.hours = lambda: clock.hours() + 2
        await program.on_webhook(batch)
        assert await program.agent.wait_for_result(collect, timeout=50) == pytest.approx(PART_USD)
        await program.on_webhook(batch)
        assert await states_of(program.agent, "night:collect") == {"succeeded": 1}


async def test_killing_submit_still_collects_and_reports(program, provider, cluster, clock, reports):
    async with serving(program.agent, 2.5 * PART_USD):
        await program.agent.trigger_job("night:start")
        await clock.run_until(program.agent, lambda: len(provider.batches) == 2)
        cluster.kill("night:submit")
        await clock.run_until(program.agent, lambda: reports, step_s=HOUR_S / 2)
        assert await states_of(program.agent, "night:submit") == {"succeeded": 2, "cancelled": 2}
    assert totals_of(reports) == [(pytest.approx(2 * PART_USD), 2)]
