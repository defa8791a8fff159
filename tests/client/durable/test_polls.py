"""The warning about a handler that polls with a step."""

import json
from types import SimpleNamespace

import httpx2
import pytest
import tenure
from tenure._durable.polls import is_pending_poll

from tests.support.sidecars import ROOT

WARNING = "poll with a plain function"
CASES = json.loads((ROOT / "clients/conformance/polls.json").read_text())


@pytest.mark.parametrize("kind", ["warns", "silent"])
def test_only_a_pending_answer_is_a_poll(kind):
    assert [case for case in CASES[kind] if is_pending_poll(*case, ["b1"]) != (kind == "warns")] == []


def test_results_need_not_be_json():
    assert is_pending_poll("look", SimpleNamespace(id="b1", processing_status="in_progress"), ["b1"])
    assert not any(is_pending_poll("poll", each, []) for each in ({1: 2}, int))


@pytest.mark.process
async def test_step_is_recognized_by_its_name(start, style, caplog):
    poll = style.step(lambda: {"id": "b1", "processing_status": "in_progress"}, name="poll")

    async def handler(run):
        await poll()
        if run.attempt < 3:
            raise tenure.NotNow

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert caplog.text.count(WARNING) == 1


@pytest.mark.process
@pytest.mark.parametrize("form", ["trigger", "purchase", "effect", "metered poll"])
async def test_correct_polling_logs_no_warning(start, style, caplog, form):
    http = tenure.metering.client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200)))
    results = {"trigger": None, "purchase": {"id": "b1", "status": "validating"}}
    first = style.step(lambda: results.get(form, False))
    buy = style.effect(lambda: "pending", name="buy")

    async def handler(run):
        await first()
        if form == "effect":
            await buy()
        if form == "metered poll":
            http.get("http://provider.test/v1/batches/b1")
        if run.attempt < 3:
            raise tenure.NotNow

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert WARNING not in caplog.text
