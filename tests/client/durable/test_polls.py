"""The warning about a handler that polls with a step."""

from types import SimpleNamespace

import httpx2
import pytest
import tenure
from tenure._durable.polls import is_pending_poll

WARNING = "poll with a plain function"


@pytest.mark.parametrize(
    ("result", "is_poll"),
    [
        *[(each, True) for each in (False, "pending", "IN_PROGRESS", {"status": "running"})],
        (SimpleNamespace(id="b1", processing_status="in_progress"), True),
        ({"id": "b1", "status": "completed"}, False),
        ({"id": "new", "input_file_id": "b1", "status": "validating"}, False),
        ({"batch_id": "new", "status": "queued"}, False),
        *[(each, False) for each in (None, 0, True, "batch_1", ["pending"], {1: 2}, int)],
    ],
)
def test_only_a_pending_answer_is_a_poll(result, is_poll):
    assert is_pending_poll(result, ["b1"]) == is_poll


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
