"""A replay restores a pydantic-ai agent's dependencies, its usage, and only its own live turns."""

import asyncio
import contextlib
import dataclasses
import json

import httpx2
import openai
import pydantic_ai as ai
import pytest
import tenure
from pydantic_ai import capabilities
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.openai import OpenAIResponsesModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.providers.openai import OpenAIProvider
from tenure import testing
from tenure._jobs import views
from tenure.frameworks.pydantic_ai import TenureDurability

from tests.recipes.loops.jobs import fail_first, triggered
from tests.recipes.loops.test_pydantic_ai import Script, durable, twice

SHOPPING = (("add", {"item": "tea"}), ("add", {"item": "milk"}))


@dataclasses.dataclass
class Cart:
    items: list[str] = dataclasses.field(default_factory=list)


def add(ctx: ai.RunContext[Cart], item: str) -> int:
    ctx.deps.items.append(item)
    return len(ctx.deps.items)


async def ignore(ctx, events):
    pass


# ---- state -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("decorate", [lambda f: f, tenure.step, tenure.effect], ids=["plain", "step", "effect"])
async def test_tool_continues_with_restored_dependencies(decorate):
    async def fail_between(ctx, request_context):
        if ctx.run_step == 2:
            fail_first(views.current.get())
        return request_context

    script = Script(*SHOPPING)
    agent = durable(script, capabilities.Hooks(before_model_request=fail_between), tools=[decorate(add)])

    async def handler(run):
        return (await agent.run("hello", deps=Cart())).output

    assert ((await testing.run(handler, attempts=2)).result, script.asked) == (b"1 | 2", 3)


@pytest.mark.process
async def test_approved_order_has_the_whole_cart(address):
    orders = []

    @tenure.effect(approval=True)
    async def order(ctx: ai.RunContext[Cart]) -> None:
        orders.append(ctx.deps.items)

    agent = durable(Script(*SHOPPING, "order"), tools=[add, order])

    async def handler(run):
        await agent.run("hello", deps=Cart())

    async with triggered(address, handler) as job:
        await job.client.decide_approval(*await job.requests(), approve=True)
        await job.reaches("succeeded")
    assert orders == [["tea", "milk"]]


@pytest.mark.parametrize("build", [durable, ai.Agent], ids=["with adapter", "without"])
async def test_parallel_delegates_restore_dependencies_and_usage(build):
    buyer = build(Script(*SHOPPING), name="buyer", tools=[add])

    async def delegate(ctx: ai.RunContext[Cart]) -> None:
        await buyer.run("buy", deps=ctx.deps, usage=ctx.usage)

    agent = durable(TestModel(), tools=[ai.Tool(delegate, name=name) for name in "ab"])

    async def work():
        cart = Cart()
        usage = (await agent.run("hello", deps=cart)).usage
        return sorted(cart.items), usage

    items, usage = await twice(work)
    assert (items, usage.requests, usage.tool_calls) == (["milk", "milk", "tea", "tea"], 8, 6)


@pytest.mark.parametrize("build", [durable, ai.Agent], ids=["with adapter", "without"])
async def test_tool_that_ends_beside_a_delegate_counts_once(build):
    is_asked = asyncio.Event()
    is_counted = asyncio.Event()

    async def respond(messages, info):
        is_asked.set()
        await is_counted.wait()
        return ai.ModelResponse([ai.TextPart("done")])

    async def delegate(ctx: ai.RunContext) -> None:
        await build(FunctionModel(respond)).run("buy", usage=ctx.usage)

    async def look_up() -> None:
        await is_asked.wait()

    async def release(ctx, *, result, **_):
        is_counted.set()
        return result

    async def work():
        usage = (await agent.run("hello")).usage
        return usage.requests, usage.tool_calls

    agent = durable(TestModel(), capabilities.Hooks(after_tool_execute=release), tools=[delegate, look_up])
    assert await twice(work) == (3, 2)


async def test_parallel_plain_tools_count_once():
    def pick(ctx: ai.RunContext[Cart]) -> None:
        ctx.deps.items.append(ctx.tool_name)

    agent = durable(TestModel(), tools=[ai.Tool(pick, name=name) for name in "abcd"])

    async def work():
        cart = Cart()
        usage = (await agent.run("hello", deps=cart)).usage
        return sorted(cart.items), usage.tool_calls

    assert await twice(work) == (list("abcd"), 4)


@pytest.mark.skipif(not hasattr(capabilities, "CapabilityState"), reason="this version has no such state")
@pytest.mark.parametrize("name", [None, "shop"])
async def test_state_of_a_capability_is_restored(name):
    class Shop(capabilities.AbstractCapability):
        id = name
        cart = capabilities.CapabilityState(Cart, tool_access="copy")

        async def after_run(self, ctx, *, result):
            return ai.AgentRunResult(self.cart(ctx).items)

    async def add(ctx: ai.RunContext, item: str) -> None:
        shop.cart(ctx).items.append(item)

    async def work():
        return (await agent.run("hello")).output

    shop = Shop()
    agent = durable(Script(*SHOPPING), shop, tools=[add])
    assert await twice(work) == ["tea", "milk"]


# ---- prompts ---------------------------------------------------------------------------------------------------------


async def echo_prompt(messages, info):
    return ai.ModelResponse([ai.TextPart(f"{messages[0].parts[0].content} {info.instructions}")])


@pytest.mark.slow
@pytest.mark.parametrize("way", ["argument", "instructions", "system_prompt", "override", "new agent"])
async def test_next_customer_gets_a_loop_of_their_own(way):
    pending = ["ann", "bob"]
    writer = durable(FunctionModel(echo_prompt), instructions="Be kind.")
    if way in ("instructions", "system_prompt"):
        getattr(writer, way)(lambda: pending[0])

    async def handler(run):
        name = pending[0]
        agent = durable(writer.model, instructions=name) if way == "new agent" else writer
        with agent.override(instructions=name) if way == "override" else contextlib.nullcontext():
            result = await agent.run("Write.", instructions=name if way == "argument" else None)
        pending.remove(name)
        fail_first(run)
        return result.output

    assert b"bob" in (await testing.run(handler, attempts=2)).result


@pytest.mark.slow
@pytest.mark.parametrize("way", ["instructions", "system_prompt", "adapter for one call"])
async def test_deployed_constant_prompt_continues(way):
    is_added = way == "adapter for one call"
    build = ai.Agent if is_added else durable
    option = "instructions" if is_added else way
    releases = [build(FunctionModel(echo_prompt), **{option: each}) for each in ("Help.", "\n Be kind.\n\n Sign.\n")]

    async def work():
        added = [TenureDurability()] if is_added else []
        return (await releases.pop().run("hello", instructions="It is for Ann.", capabilities=added)).output

    await twice(work)


# ---- errors of the model ---------------------------------------------------------------------------------------------


class Background(OpenAIResponsesModel):
    """A model on a stand-in for the Responses API. The second poll of its first response meets ``fate``."""

    def __init__(self, fate):
        http_client = httpx2.AsyncClient(transport=httpx2.MockTransport(self.respond))
        client = openai.AsyncOpenAI(base_url="http://127.0.0.1", api_key="none", max_retries=0, http_client=http_client)
        super().__init__("gpt-5", provider=OpenAIProvider(openai_client=client), settings={"openai_background": True})
        self.fate = fate
        self.created = 0
        self.polls = 0

    def continuation_delay(self, response):
        return super().continuation_delay(response) and 0.001

    def respond(self, request):
        if request.url.path == "/responses":
            self.created += 1
            return self.describe(str(self.created), "queued", json.loads(request.content).get("stream"))
        self.polls += 1
        which = request.url.path.split("/")[2]
        status = "in_progress" if self.polls == 1 else self.fate if which == "1" else "completed"
        if isinstance(status, int):
            return httpx2.Response(status, json={})
        return self.describe(which, status, request.url.params.get("stream") == "true")

    def describe(self, which, status, stream):
        response = {"id": which, "created_at": 1, "model": "gpt-5", "background": True, "status": status, "output": []}
        events = [{"type": "response.created", "response": response | {"status": "queued"}}]
        if status == "failed":
            response["error"] = {"code": "server_error", "message": "lost"}
        if status == "completed":
            content = [{"type": "output_text", "text": "report", "annotations": []}]
            response["output"] = [{"type": "message", "id": "m", "role": "assistant", "content": content}]
            events.append({"type": "response.output_text.delta", "item_id": "m", "content_index": 0, "delta": "report"})
        if not stream:
            return httpx2.Response(200, json=response)
        events.append({"type": f"response.{status.replace('cancelled', 'failed')}", "response": response})
        text = "".join(f"data: {json.dumps(each | {'sequence_number': n})}\n\n" for n, each in enumerate(events))
        return httpx2.Response(200, text=text, headers={"content-type": "text/event-stream"})


@pytest.mark.parametrize("way", ["plain", "stream", "fallback"])
@pytest.mark.parametrize("fate", ["completed", "failed", "cancelled", 404, 500])
async def test_only_a_lost_background_response_is_asked_again(fate, way):
    model = Background(fate)
    agent = durable(FallbackModel(model) if way == "fallback" else model)

    async def handler(run):
        result = await agent.run("hello", event_stream_handler=ignore if way == "stream" else None)
        if run.attempt < 3:
            raise ValueError("a later failure")
        return result.output

    ended = await testing.run(handler, attempts=3)
    assert (ended.result, model.created) == (b"report", 1 if fate == "completed" else 2), ended.error


@pytest.mark.parametrize("way", ["handler", "capability"])
async def test_fallback_after_a_lost_background_response_is_replayed(way):
    model = Background("failed")
    script = Script(*SHOPPING)
    agent = durable(model, *([capabilities.ModelFallback(script)] if way == "capability" else []), tools=[add])

    async def work():
        try:
            return (await agent.run("hello", deps=Cart())).output, model.created
        except ai.ModelAPIError:
            return (await agent.run("hello", deps=Cart(), model=script)).output, model.created

    await twice(work)


async def test_caught_error_of_a_stream_is_replayed():
    failures = [ai.ModelHTTPError(400, "stand-in")]

    async def stream(messages, info):
        yield "first "
        if failures:
            raise failures.pop()

    @tenure.effect
    async def reply(text):
        return text

    agent = durable(FunctionModel(stream_function=stream))

    async def work():
        try:
            return await reply((await agent.run("hello", event_stream_handler=ignore)).output)
        except ai.ModelHTTPError:
            return await reply("sorry")

    assert await twice(work) == "sorry"
