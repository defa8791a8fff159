"""Real SDKs and frameworks on a client with ``record=True``, and the space that a long loop takes (``-rP``)."""

import json
import random

import grpc
import pytest
import tenure
import tenure.metering
from tenure.v1 import tenant_pb2, tenant_pb2_grpc

from tests.recipes.model_clients import FRAMEWORKS, Call
from tests.recipes.test_bill import ONE_PER_FORMAT, budget, each_of, only_loopback, server, sidecar  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.filterwarnings("ignore:Model .* is deprecated by its provider")

CALLS = 100
CONVERSATION_BYTES = 840_000
TOOL_BYTES = 5_000
ANSWER_BYTES = 500


@pytest.mark.parametrize("stream", [False, True])
@each_of(ONE_PER_FORMAT + FRAMEWORKS)
async def test_replay_costs_nothing(budget, send, model, stream):
    billed = []

    async def handler(run):
        async with tenure.metering.async_client(record=True) as http:
            await send(Call(budget.server.url, model, http, stream))
        billed.append(len(budget.server.charges))
        if run.attempt == 1:
            raise ValueError("a later failure")

    await budget.define(attempts_max=2, retry_initial=0.01)
    await budget.run(handler)
    assert len(billed) == 2
    await budget.assert_equals_bill(requests=billed[0])


def noise(size, seed):
    return random.Random(seed).randbytes(size // 2).hex()


def answer_of(number):
    message = {"role": "assistant", "content": noise(ANSWER_BYTES, number)}
    if number < CALLS:
        function = {"name": "read", "arguments": json.dumps({"page": number})}
        message["tool_calls"] = [{"id": f"call_{number}", "type": "function", "function": function}]
    choices = [{"index": 0, "message": message, "finish_reason": "stop"}]
    return {
        "id": f"c{number}",
        "model": "local",
        "choices": choices,
        "usage": {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2},
    }


async def step_bytes(address):
    async with grpc.aio.insecure_channel(address) as channel:
        listed = await tenant_pb2_grpc.TenantServiceStub(channel).ListTenants(
            tenant_pb2.ListTenantsRequest(), timeout=10
        )
    return sum(each.used for each in listed.cluster.uses if each.kind == "step_bytes")


@pytest.mark.parametrize("record", [False, True], ids=["adapter", "record"])
async def test_long_loop_stores_no_prompts(budget, record):
    import agents
    import httpx2
    import openai
    from tenure.frameworks.openai_agents import Runner

    sent = []
    stored = []

    def answer(request):
        sent.append(len(request.content))
        return httpx2.Response(200, json=answer_of(len(sent)))

    @agents.function_tool
    @tenure.step
    async def read(page: int) -> str:
        return noise(TOOL_BYTES, page)

    price = tenure.Price(input=0, output=0)
    http = tenure.metering.async_client(price=price, record=record, transport=httpx2.MockTransport(answer))
    sdk = openai.AsyncOpenAI(base_url=budget.server.url, api_key="none", http_client=http)
    agent = agents.Agent(name="reader", tools=[read], model=agents.OpenAIChatCompletionsModel("local", sdk))
    before = await step_bytes(budget.address)

    async def handler(run):
        await (agents.Runner if record else Runner).run(agent, noise(CONVERSATION_BYTES, 0), max_turns=CALLS)
        stored.append(await step_bytes(budget.address) - before)

    await budget.run(handler)
    print(f"{len(sent)} requests of {sum(sent):,} bytes; {stored[0]:,} bytes stored")
    assert len(sent) == CALLS
    assert CALLS * TOOL_BYTES < stored[0] < 2 * CALLS * TOOL_BYTES
