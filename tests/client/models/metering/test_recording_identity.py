import json

import pytest
import tenure.metering
from tenure._models.metering.recording.identity import identify


def is_same(body):
    """Return whether a request keeps its identity when each # stands for another digit."""
    first, second = (identify("host/messages", json.dumps(body).replace("#", digit).encode()) for digit in "12")
    return first.digest == second.digest


@pytest.mark.parametrize(
    "body",
    [
        {"model": "m", "metadata": {"trace": "#"}, "prompt_cache_key": "#"},
        {"system": [{"text": "Now:\n2030-01-0# 10:0#"}]},
        {"input": [{"role": "developer", "content": "It is 10:0#"}]},
        {"messages": [{"tool_calls": [{"id": "#", "function": {}}]}, {"tool_call_id": "#", "content": "ok"}]},
        {"contents": [{"parts": [{"functionCall": {"id": "#", "name": "roll"}}]}]},
    ],
)
def test_generated_values_do_not_count(body):
    assert is_same(body)


@pytest.mark.parametrize(
    "body",
    [
        "no object #",
        {"system": "Help customer #"},
        {"previous_response_id": "#"},
        {"input": [{"type": "item_reference", "id": "#"}]},
        {"messages": [{"role": "user", "content": "Book 2030-01-0#"}]},
        {"messages": [{"content": [{"name": "refund", "input": {"id": "#", "name": "ann"}}]}]},
        {"input": [{"call_id": "1", "name": "a"}, {"call_id": "2", "name": "b"}, {"call_id": "#", "output": "ok"}]},
    ],
)
def test_input_counts(body):
    assert not is_same(body)


def test_record_must_be_a_flag():
    with pytest.raises(tenure.InvalidArgument, match="record must be True or False"):
        tenure.metering.client(record="no")
