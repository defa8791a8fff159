"""The calls that a step makes for each earlier message of its conversation, with LangChain imported."""

import asyncio
import sys
import uuid

import pydantic
import pytest
import tenure
from langchain_core.messages import AIMessage
from tenure import testing

from tests.support.call_counts import counting_calls


class Settings(pydantic.BaseModel):
    model: str = "small"


@tenure.step
def ask(conversation, settings):
    return "Hello"


@tenure.step
async def ask_async(conversation, settings):
    return "Hello"


@pytest.fixture(params=["sync", "async"])
def count_calls(request):
    """Return a function that counts the calls of a step whose conversation has grown by one message to 200."""

    def count(write_message):
        conversation = [write_message() for _ in range(200)]
        counts = []

        def handler(run):
            ask(conversation[:-1], Settings())
            with counting_calls() as calls:
                ask(conversation, Settings())
            counts.append(calls.total())

        async def async_handler(run):
            await ask_async(conversation[:-1], Settings())
            with counting_calls() as calls:
                await ask_async(conversation, Settings())
            counts.append(calls.total())

        if request.param == "sync":
            testing.run(handler)
        else:
            asyncio.run(testing.run(async_handler))
        (total,) = counts
        return total

    return count


@pytest.mark.parametrize("has_blocks", [False, True])
def test_import_adds_few_calls_for_plain_messages(count_calls, has_blocks, monkeypatch):
    def write_message():
        return {"role": "user", "content": [{"type": "text", "text": "Hello"}] if has_blocks else "Hello"}

    imported = count_calls(write_message)
    monkeypatch.delitem(sys.modules, "langchain_core.messages.base")
    assert (imported - count_calls(write_message)) / 200 < 20


def test_langchain_messages_stay_within_the_target(count_calls):
    assert count_calls(lambda: AIMessage("Hello", id=str(uuid.uuid4()))) < 44_000
