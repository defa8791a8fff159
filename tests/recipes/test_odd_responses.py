"""Responses with status 200 that are not an ordinary answer, through a metered client."""

import contextlib
import json

import httpx2
import pytest
import tenure
import tenure.metering
from tenure import testing
from tenure._models.providers.body_errors import BodyError

REQUEST = {"model": "gpt-4o", "max_tokens": 2_000, "messages": []}
TEXT = {"choices": [{"delta": {"content": "hi"}}]}
STOP = {"choices": [{"finish_reason": "stop"}]}
START = {"type": "message_start", "message": {"usage": {"input_tokens": 10, "output_tokens": 1}}}
USAGE = {"prompt_tokens": 10, "completion_tokens": 5}


def events(*each):
    return "".join(f"data: {json.dumps(event)}\n\n" for event in each)


def asking(body, times, **headers):
    def handler(run):
        transport = httpx2.MockTransport(lambda request: httpx2.Response(200, content=body, headers=headers))
        with tenure.metering.client(transport=transport) as http:
            for _ in range(times):
                with contextlib.suppress(BodyError):
                    http.post("http://127.0.0.1/v1/chat/completions", json=REQUEST)

    return handler


@pytest.mark.parametrize(
    ("body", "calls_needed"),
    [
        (events(START, {"type": "error", "error": {"type": "overloaded_error"}}), 1),
        (events(TEXT, {"error": {"code": 502}}), 1),
        (events({"type": "response.failed", "response": {"status": "failed", "usage": None}}), 1),
        (events(TEXT), 1),
        (json.dumps({"error": {"code": 502}}), 1),
        (events(TEXT, STOP), 2),
        (json.dumps(STOP), 2),
    ],
    ids=range(7),
)
def test_only_an_answer_without_usage_is_a_need(body, calls_needed):
    ended = testing.run(asking(body, 2), budget_usd=0.05)
    assert ended.state == "not_now"
    assert int(ended.exception.facts["needed_usd_micros"]) == calls_needed * ended.spent.usd_micros > 0


@pytest.mark.parametrize(
    ("usage", "headers"), [({"cost": 0.2}, {}), (USAGE, {"x-litellm-response-cost": "0.2"})], ids=["alone", "header"]
)
def test_reported_cost_counts(usage, headers):
    assert testing.run(asking(json.dumps({"usage": usage}), 1, **headers), budget_usd=1).spent.usd == 0.2
