"""A hand-written loop on a plain SDK needs only the two decorators."""

import json

import openai
import pytest
import tenure

from tests.recipes.loops.jobs import triggered
from tests.recipes.loops.world import post

pytestmark = pytest.mark.process


async def test_hand_written_loop_continues(address, world):
    case = world.case("refund", ["refund", "refund"], turn_2=[429])

    @tenure.step
    async def ask(messages):
        async with openai.AsyncOpenAI(base_url=case.base_url, api_key="none", max_retries=0) as client:
            return (await client.chat.completions.create(model="gpt-5", messages=messages)).choices[0].message

    @tenure.effect
    def refund(note):
        return post(case.shop_url, "refund", note)

    @tenure.providers.patient
    async def handler(run):
        messages = [{"role": "user", "content": "Check order 2."}]
        while (message := await ask(messages)).tool_calls:
            messages.append(message)
            for call in message.tool_calls:
                result = refund(json.loads(call.function.arguments)["note"])
                messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
        if run.attempt == 2:
            raise ValueError("a later failure")

    async with triggered(address, handler) as job:
        assert (await job.reaches("succeeded")).attempt == 3
    assert (case.turns, case.done) == ([1, 2, 3], ["refund"] * 3)
