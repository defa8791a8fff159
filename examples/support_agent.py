"""A support agent on pydantic-ai. It survives crashes, has a budget, and asks a person before a large refund.

python examples/support_agent.py                                    # run it on every replica
tenure job trigger support --payload "Order 7 arrived broken" --reason ticket
tenure approval ls                                                  # then: tenure approval approve ID

Without OPENAI_API_KEY, a scripted model answers.
"""

import json
import os
from typing import Any

import httpx2
import tenure
import tenure.metering
import tenure.providers
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from tenure.frameworks.pydantic_ai import TenureDurability


@tenure.step  # only reads, so it may run again after a crash
async def look_up(order: int) -> str:
    """Return the state of an order."""
    return f"order {order} cost $240, and was damaged in transit"


@tenure.effect(key=("order", "usd"), one_write=True, approval=lambda order, usd: usd > 100)
async def refund(order: int, usd: int) -> str:
    """Refund an order."""
    print(f"refunded ${usd} for order {order}", flush=True)  # call the bank here
    return f"refunded ${usd}"


async def reply(text: str) -> str:  # a tool without a decorator is an effect
    """Write to the customer."""
    print(f"email: {text}", flush=True)  # call the mail server here
    return "sent"


def scripted_model(request: httpx2.Request) -> httpx2.Response:
    told = [each["content"] for each in json.loads(request.content)["messages"] if each["role"] == "tool"]
    plan = [("look_up", {"order": 7}), ("refund", {"order": 7, "usd": 240}), ("reply", {"text": f"Sorry! {told[1:]}"})]
    message: dict[str, Any] = {"role": "assistant", "content": "The ticket is closed."}
    for name, arguments in plan[len(told) :][:1]:
        call = {"id": name, "type": "function", "function": {"name": name, "arguments": json.dumps(arguments)}}
        message = {"role": "assistant", "tool_calls": [call]}
    usage = {"prompt_tokens": 900, "completion_tokens": 100, "total_tokens": 1_000}
    head = {"id": "scripted", "object": "chat.completion", "created": 1, "model": "gpt-5.5", "usage": usage}
    return httpx2.Response(200, json=head | {"choices": [{"index": 0, "message": message, "finish_reason": "stop"}]})


api_key = os.environ.get("OPENAI_API_KEY")
http = tenure.metering.async_client(transport=None if api_key else httpx2.MockTransport(scripted_model))
support = Agent(
    OpenAIChatModel("gpt-5.5", provider=OpenAIProvider(api_key=api_key or "none", http_client=http)),
    name="support",
    instructions="Resolve the customer's ticket, and then reply to the customer.",
    model_settings={"max_tokens": 2_000},
    tools=[look_up, refund, reply],
    capabilities=[TenureDurability(one_write=["reply"])],  # the one line
)
agent = tenure.Agent("support", slots=8)


@agent.job(
    "support",
    owner="support-team",
    runbook_url="https://wiki.example/support",
    max_cost_micros=250_000,  # the budget of one ticket is $0.25
)
@tenure.providers.patient  # a 429 defers the run
async def resolve(run: tenure.Run) -> str:
    return str((await support.run(run.payload.decode())).output)


if __name__ == "__main__":
    agent.run()
