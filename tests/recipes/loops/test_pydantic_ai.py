"""Behaviour specific to the adapter for pydantic-ai."""

import asyncio
import importlib
import sys
import threading
import uuid

import pydantic
import pydantic_ai as ai
import pytest
import tenure
from fastmcp import FastMCP
from fastmcp.exceptions import ToolError
from pydantic_ai import capabilities
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel
from tenure import testing
from tenure.frameworks.pydantic_ai import TenureDurability

from tests.recipes.loops.jobs import fail_first, triggered
from tests.recipes.loops.with_pydantic_ai import model
from tests.recipes.loops.world import RESET, post

if hasattr(ai, "ToolAnnotations"):
    READ_ONLY = {"annotations": ai.ToolAnnotations(read_only=True)}
else:
    READ_ONLY = {"metadata": {"annotations": {"readOnlyHint": True}}}


class Script(FunctionModel):
    """Calls the named tools in one turn each, and then answers with what it was told."""

    def __init__(self, *plan):
        super().__init__(self.respond)
        self.plan = plan
        self.asked = 0

    async def respond(self, messages, info):
        self.asked += 1
        turn = sum(isinstance(each, ai.ModelResponse) for each in messages)
        if turn < len(self.plan):
            name, arguments = each if isinstance(each := self.plan[turn], tuple) else (each, {})
            return ai.ModelResponse([ai.ToolCallPart(name, arguments, tool_call_id="same")])
        told = [str(part.content) for each in messages for part in each.parts if isinstance(part, ai.ToolReturnPart)]
        return ai.ModelResponse([ai.TextPart(" | ".join(told))])


def durable(model=None, *more, key=None, one_write=(), **options):
    return ai.Agent(model, capabilities=[*more, TenureDurability(key=key, one_write=one_write)], **options)


async def twice(work):
    """Run ``work`` in two attempts, and return its result, which must be equal in both."""
    results = []

    async def handler(run):
        results.append(await work())
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    assert ended.state == "succeeded", ended.error
    assert results[0] == results[1]
    return results[0]


async def answer_twice(agent, **options):
    async def work():
        return (await agent.run("hello", **options)).output

    return await twice(work)


async def once(agent):
    async def handler(run):
        return (await agent.run("hello")).output

    return await testing.run(handler)


@pytest.fixture
def refund():
    def refund() -> str:
        refund.calls += 1
        return f"refund {refund.calls}"

    refund.calls = 0
    return refund


@pytest.mark.process
async def test_oversized_pdf_fails_the_first_replay(address):
    downloads = []

    def download() -> ai.BinaryContent:
        downloads.append(1)
        return ai.BinaryContent(bytes(3_000_000), media_type="application/pdf")

    @tenure.effect(approval=True)
    async def publish() -> None: ...

    script = Script("download", "publish")

    async def handler(run):
        await durable(script, tools=[download, publish]).run("hello")

    async with triggered(address, handler) as job:
        failed = await job.reaches("failed")
    assert (failed.attempt, script.asked, downloads) == (2, 2, [1])
    assert "the effect download" in failed.error
    assert "#large-results" in failed.error


# ---- ways to build and run an agent ----------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["toolset", "dynamic", "for the run", "prefixed", "added by a capability"])
async def test_tool_is_recorded_wherever_it_comes_from(refund, way):
    tools = ai.FunctionToolset([refund])

    class Adding(capabilities.AbstractCapability):
        def get_wrapper_toolset(self, toolset):
            return ai.CombinedToolset([toolset, tools])

    toolsets = {"toolset": [tools], "dynamic": [lambda ctx: tools], "prefixed": [tools.prefixed("a")]}.get(way)
    agent = durable(None, *([Adding()] if way == "added by a capability" else []), toolsets=toolsets)
    script = Script(*["a_refund" if way == "prefixed" else "refund"] * 2)
    answer = await answer_twice(agent, model=script, toolsets=[tools] if way == "for the run" else None)
    assert (answer, script.asked) == ("refund 1 | refund 2", 3)


async def test_adapter_can_be_added_for_one_run(refund):
    agent = ai.Agent(script := Script("refund"), tools=[refund])
    assert (await answer_twice(agent, capabilities=[TenureDurability()]), script.asked) == ("refund 1", 2)


class Verdict(pydantic.BaseModel):
    amount: int


@pytest.mark.parametrize("fallback", [False, True])
@pytest.mark.parametrize("way", ["run_stream", "run_stream_events", "iter"])
async def test_structured_output_is_replayed(refund, way, fallback):
    scripted = TestModel()
    agent = durable(FallbackModel(scripted) if fallback else scripted, tools=[refund], output_type=Verdict)

    async def work():
        async with getattr(agent, way)("hello") as running:
            output = await running.get_output() if way == "run_stream" else [each async for each in running]
            result = running if way == "run_stream" else running.result
        scripted.seed += 1
        return output if way == "run_stream" else result.output, result.usage

    output, usage = await twice(work)
    assert (output, usage.requests, refund.calls) == (Verdict(amount=0), 2, 1)


async def test_output_function_and_validator_see_recorded_turns():
    booked = []

    @tenure.effect
    def book(amount: int) -> int:
        booked.append(amount)
        return amount

    agent = durable(
        script := Script(("final_result", {"amount": 1}), ("final_result", {"amount": 2})),
        output_type=ai.ToolOutput(book, name="final_result"),
    )

    @agent.output_validator
    def check(amount: int) -> int:
        if amount < 2:
            raise ai.ModelRetry("too little")
        return amount

    assert (await answer_twice(agent), booked, script.asked) == (2, [1, 2], 2)


async def test_tokens_arrive_live_and_unread_streams_repeat():
    seen = asyncio.Event()
    streams = []

    async def stream(messages, info):
        streams.append(1)
        yield "first "
        await asyncio.wait_for(seen.wait(), 60)
        yield "second"

    agent = durable(FunctionModel(stream_function=stream))

    async def handler(run):
        async with agent.run_stream("hello") as result:
            async for text in result.stream_text(debounce_by=None):
                if run.attempt == 1:
                    raise ValueError(text)
                seen.set()
        if run.attempt == 2:
            raise ValueError("a later failure")
        return text

    assert ((await testing.run(handler, attempts=3)).result, len(streams)) == (b"first second", 2)


async def test_conversation_continues_with_its_history(refund):
    agent = durable(script := Script("refund"), tools=[refund])

    async def work():
        first = await agent.run("hello")
        return (
            await agent.run(
                ["again", ai.BinaryContent(b"\xff", media_type="image/png")], message_history=first.all_messages()
            )
        ).output

    assert (await twice(work), script.asked) == ("refund 1", 3)


async def test_key_function_separates_customers(refund):
    agent = durable(Script("refund"), tools=[refund], key=lambda ctx: ctx.deps())
    names = ["ann", "bob"]

    async def work():
        names.reverse()
        return {name: (await agent.run("hello", deps=name.upper)).output for name in names}

    assert await twice(work) == {"bob": "refund 1", "ann": "refund 2"}


async def test_tools_of_one_turn_run_together():
    barrier = threading.Barrier(2)
    tools = [ai.Tool(lambda: barrier.wait(60), name=name) for name in "ab"]
    assert (await once(durable(TestModel(), tools=tools))).state == "succeeded"


@pytest.mark.parametrize("is_durable", [False, True])
def test_explore_finds_duplicates_only_without_the_adapter(is_durable):
    refunds = []

    async def refund(order: int) -> None:
        refunds.append(order)

    adapters = [TenureDurability(one_write=["refund"])] if is_durable else []
    agent = ai.Agent(TestModel(), tools=[refund], capabilities=adapters)

    async def handler(run):
        return (await agent.run("hello")).output

    assert bool(testing.explore(handler, effects={"refund": refunds}).problems) != is_durable


# ---- tools -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "value",
    [Verdict(amount=3), ai.BinaryContent(b"\xff", media_type="image/png"), ai.ToolReturn("done", content=["more"])],
    ids=lambda value: type(value).__name__,
)
async def test_rich_result_is_replayed(value):
    calls = []
    await answer_twice(durable(Script("get"), tools=[ai.Tool(lambda: calls.append(1) or value, name="get")]))
    assert calls == [1]


@pytest.mark.parametrize("is_async", [False, True])
async def test_decorated_tool_takes_the_context(is_async):
    calls = []

    def refund(ctx: ai.RunContext[str]) -> None:
        calls.append(ctx.deps)

    async def refund_async(ctx: ai.RunContext[str]) -> None:
        refund(ctx)

    tool = ai.Tool(tenure.effect(refund_async if is_async else refund), name="refund")
    toolsets = [ai.FunctionToolset([tool]).prefixed("a")]
    await answer_twice(durable(Script("a_refund"), toolsets=toolsets), deps="ann")
    assert calls == ["ann"]

    async def call_twice(run):
        await durable(Script("a_refund", "a_refund"), toolsets=toolsets).run("hello", deps="bob")

    # Wrapped twice, it would not be the same effect in both turns.
    assert "called again with identical arguments" in (await testing.run(call_twice)).error
    assert calls == ["ann", "bob"]


@pytest.mark.skipif(not hasattr(ai.ToolDefinition, "durable"), reason="this version has no such tools")
async def test_tool_that_is_not_durable_runs_again():
    cart = []

    def add() -> None:
        cart.append(1)

    await answer_twice(durable(Script("add"), tools=[ai.Tool(add, durable=False)]))
    assert cart == [1, 1]


@pytest.mark.parametrize("way", ["declared", "raised"])
async def test_approval_of_the_framework_is_replayed(refund, way):
    def ask_first(ctx: ai.RunContext) -> str:
        if not ctx.tool_call_approved:
            raise ai.ApprovalRequired({"why": "large"})
        return refund()

    tool = ai.Tool(ask_first, requires_approval=way == "declared")
    agent = durable(script := Script("ask_first"), tools=[tool], output_type=[str, ai.DeferredToolRequests])

    async def work():
        first = await agent.run("hello")
        results = first.output.build_results(approve_all=True)
        last = await agent.run(message_history=first.all_messages(), deferred_tool_results=results)
        return last.output, first.output.metadata

    assert ((await twice(work))[0], script.asked) == ("refund 1", 2)


async def test_loaded_capability_is_loaded_again(refund):
    refunds = capabilities.Capability(id="refunds", description="Refunds.", tools=[refund], defer_loading=True)
    agent = durable(Script(("load_capability", {"id": "refunds"}), "refund"), refunds)
    assert (await answer_twice(agent)).endswith("refund 1")


async def test_workspace_is_written_once(tmp_path):
    async def append(ctx: ai.RunContext) -> None:
        await ctx.workspace.run(["sh", "-c", "echo tool >> log"])

    async def before_run(ctx):
        await ctx.workspace.run(["sh", "-c", "echo hook >> log"])

    more = capabilities.LocalWorkspace(tmp_path), capabilities.Hooks(before_run=before_run)
    await answer_twice(durable(Script("append"), *more, tools=[append]))
    assert (tmp_path / "log").read_text() == "hook\ntool\n"


async def test_call_that_no_model_made_is_rejected(refund):
    async def relay(ctx: ai.RunContext) -> str:
        return await ctx.tool_manager.handle_call(ai.ToolCallPart("refund"))

    ended = await once(durable(Script("relay"), tools=[refund, ai.Tool(relay, **READ_ONLY)]))
    assert ("cannot record the call of 'refund'" in ended.error, refund.calls) == (True, 0)


# ---- errors ----------------------------------------------------------------------------------------------------------


async def apologize(ctx, *, error, **_):
    return f"sorry: {error}"


@pytest.mark.parametrize("error", [ai.ToolFailed("closed"), tenure.NotDone("closed")], ids=["ToolFailed", "hook"])
async def test_told_error_is_replayed(error):
    errors = [error]

    def refund() -> str:
        raise errors.pop()

    agent = durable(Script("refund"), capabilities.Hooks(tool_execute_error=apologize), tools=[refund])
    assert "closed" in await answer_twice(agent)


@pytest.mark.parametrize("way", ["error hook", "retrying hook", "run hook", "invalid data"])
async def test_no_handler_hides_a_doubt(world, way):
    case = world.case(refund=[] if way == "invalid data" else [RESET])

    def refund() -> Verdict:
        return Verdict(amount=post(case.shop_url, "refund", ""))

    async def retry(ctx, *, args, handler, **_):
        try:
            return await handler(args)
        except Exception:  # noqa: BLE001
            return await handler(args)

    async def recover(ctx, *, error):
        return ai.AgentRunResult("all is well")

    hooks = {"error hook": {"tool_execute_error": apologize}, "retrying hook": {"tool_execute": retry}}
    hooks = capabilities.Hooks(**hooks.get(way, {"run_error": recover} if way == "run hook" else {}))
    agent = durable(script := Script("refund", "refund"), hooks, tools=[refund], one_write=["refund"])
    answers = []

    async def handler(run):
        answers.append(await agent.run("hello"))

    assert (await testing.run(handler)).in_doubt == ("refund",)
    assert (script.asked, case.done, answers) == (1, ["refund"], [])


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("form", ["plain", "effect", "step", "read-only"])
async def test_timeout_is_told_only_without_a_doubt(form, is_async):
    release = threading.Event()

    def slow() -> None:
        release.wait(60)

    async def slow_async() -> None:
        await asyncio.Event().wait()

    function = {"effect": tenure.effect, "step": tenure.step}.get(form, lambda f: f)(slow_async if is_async else slow)
    tool = ai.Tool(function, name="slow", timeout=0.5, **(READ_ONLY if form == "read-only" else {}))
    agent = durable(script := Script("slow"), tools=[tool])

    async def handler(run):
        try:
            return (await agent.run("hello")).output
        finally:
            release.set()

    ended = await testing.run(handler)
    assert (script.asked, b"Timed out" in ended.result) == ((1, False) if form in ("plain", "effect") else (2, True))


@pytest.mark.parametrize(("fault", "behavior"), [("timeout", "retry"), ("isError", "failed"), ("isError", "error")])
async def test_mcp_timeout_is_the_only_doubt(fault, behavior):
    server = FastMCP("shop")
    calls = []

    @server.tool
    async def notify() -> None:
        calls.append(1)
        if fault == "timeout":
            await asyncio.Event().wait()
        raise ToolError("closed")

    toolset = MCPToolset(server, tool_error_behavior=behavior, read_timeout=2 if fault == "timeout" else 60)
    hooks = capabilities.Hooks(tool_execute_error=apologize)
    agent = durable(script := Script("notify"), hooks, toolsets=[toolset], one_write=["notify"])
    if fault == "timeout":
        assert ((await once(agent)).in_doubt, script.asked) == (("notify",), 1)
    else:
        assert "closed" in await answer_twice(agent)
    assert calls == [1]


@pytest.mark.process
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("way", ["model", "capability"])
@pytest.mark.parametrize("fault", ["outage", "budget"])
async def test_fallback_covers_outages_but_no_budget(address, world, way, fault, stream):
    first = world.case(turn_1=[400])
    second = world.case()
    models = model(first.base_url, metered=fault == "budget"), model(second.base_url)
    if way == "model":
        agent = durable(FallbackModel(*models, fallback_on=Exception))
    else:
        agent = durable(models[0], capabilities.ModelFallback(models[1], fallback_on=Exception))

    async def ignore(ctx, events):
        pass

    async def handler(run):
        await agent.run("hello", event_stream_handler=ignore if stream else None)
        fail_first(run)

    async with models[0].client, models[1].client, triggered(address, handler, max_tokens=10) as job:
        found = await job.reaches("failed" if fault == "budget" else "succeeded")
    assert (first.turns, second.turns) == ([], [] if fault == "budget" else [1])
    assert ("over_cap" in found.reason) == (fault == "budget")


def test_only_a_missing_feature_is_rejected(monkeypatch):
    monkeypatch.setattr(ai, "__version__", "9.0.0")
    monkeypatch.delitem(sys.modules, TenureDurability.__module__)
    importlib.import_module(TenureDurability.__module__)

    monkeypatch.delitem(sys.modules, TenureDurability.__module__)
    monkeypatch.delattr(capabilities.AbstractCapability, "get_wrapper_model")
    with pytest.raises(ImportError, match=r"get_wrapper_model is missing.*pip install .pydantic-ai-slim>="):
        importlib.import_module(TenureDurability.__module__)


@pytest.mark.parametrize("way", ["cancellation token", "external event"])
async def test_unrecorded_input_is_rejected(way):
    external_events = pytest.importorskip("pydantic_ai.external_events") if way == "external event" else None

    async def wait(ctx):
        await external_events.wait_for_external_event("answer", ask=print)

    agent = durable(Script(), capabilities.Hooks(before_run=wait if way == "external event" else None))

    async def handler(run):
        await agent.run("hello", cancellation_token=ai.CancellationToken() if way == "cancellation token" else None)

    assert isinstance((await testing.run(handler)).exception, ai.UserError)


def test_sync_stream_is_replayed(refund):
    agent = durable(TestModel(), tools=[refund])
    answers = []

    def handler(run):
        with agent.run_stream_sync("hello") as result:
            answers.append(result.get_output())
        fail_first(run)

    assert testing.run(handler, attempts=2).state == "succeeded"
    assert answers == ['{"refund":"refund 1"}'] * 2


async def test_invalid_data_in_a_step_is_told():
    def look_up() -> Verdict:
        return Verdict(amount=uuid.uuid4().hex + "x")

    assert "amount" in await answer_twice(durable(Script("look_up"), tools=[ai.Tool(look_up, **READ_ONLY)]))
