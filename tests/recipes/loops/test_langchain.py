"""Behaviour specific to the adapter for LangChain and LangGraph."""

import asyncio
import contextlib
import dataclasses
import importlib
import operator
import sys
import uuid
from typing import Annotated
from unittest import mock
from urllib.error import HTTPError

import pydantic
import pytest
import tenure
from langchain.agents import AgentState, create_agent
from langchain.agents import middleware as built_in
from langchain.agents.structured_output import ProviderStrategy, ToolStrategy
from langchain.tools import BaseTool, ToolException, ToolRuntime, tool
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, RemoveMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import GraphRecursionError
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, Send, interrupt
from langsmith import tracing_context
from tenure import testing
from tenure._jobs import views
from tenure.frameworks.langchain import TenureMiddleware

from tests.recipes.loops.jobs import fail_first, triggered
from tests.recipes.loops.spec import AgentSpec
from tests.recipes.loops.with_langchain import model_for
from tests.recipes.loops.world import RESET, post

pytestmark = pytest.mark.process

HELLO = {"messages": ["Check order 2."]}
THREAD = {"configurable": {"thread_id": "ann"}}


class Model(BaseChatModel):
    """Calls the tools that ``plan`` has for each turn, in new words, and then repeats what they have told it."""

    plan: list
    asked: list = pydantic.Field(default_factory=list)
    call_id: str | None = None
    answer: str | None = None
    _llm_type = property(lambda _: "scripted")

    def bind_tools(self, tools, **_):
        return self

    def _generate(self, messages, *_, **__):
        turn = sum(each.type == "ai" for each in messages)
        self.asked.append(turn + 1)
        names = self.plan[turn].split() if turn < len(self.plan) else []
        ids = [uuid.uuid4().hex if self.call_id is None else self.call_id for _ in names]
        note = uuid.uuid4().hex
        calls = [{"name": name, "args": {"note": note}, "id": at} for name, at in zip(names, ids, strict=True)]
        text = "" if calls else self.answer or " | ".join(each.text for each in messages if each.type == "tool")
        return ChatResult(generations=[ChatGeneration(message=AIMessage(text, tool_calls=calls))])


@pytest.fixture
def done():
    return []


@pytest.fixture
def refund(done):
    def refund(note: str) -> str:
        """Refund an order."""
        done.append(note)
        return f"refunded {note}"

    return refund


def durable(model, tools, *middleware, key=None, one_write=(), **options):
    return create_agent(
        model, tools, middleware=[*middleware, TenureMiddleware(key=key, one_write=one_write)], **options
    )


def texts(state):
    return [(each.type, each.text) for each in state["messages"]]


async def twice(address, work):
    """Return the results of ``work`` in an attempt that fails afterwards, and in the next one."""
    results = []

    async def handler(run):
        results.append(await (work() if asyncio.iscoroutinefunction(work) else asyncio.to_thread(work)))
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("succeeded")
    assert len(results) == 2
    return results


async def replayed(address, work):
    first, second = await twice(address, work)
    assert first == second
    return first


def shop_agent(case, middleware=(), *, first=False, metered=False, wrap=lambda call: call(), **options):
    @tool
    def refund(case: str, note: str) -> str:
        """Refund an order."""
        try:
            return wrap(lambda: post(shop_url, "refund", note))
        except HTTPError as error:
            error.close()
            raise

    shop_url = case.shop_url
    ours = [TenureMiddleware(one_write=["refund"])]
    model = model_for(AgentSpec(case.base_url, metered=metered))
    ordered = [*ours, *middleware] if first else [*middleware, *ours]
    return create_agent(model, [refund.model_copy(update=options)], middleware=ordered)


def invoking(agent):
    async def handler(run):
        return (await agent.ainvoke(HELLO))["messages"][-1].text

    return handler


IS_OLD = not hasattr(built_in, "ModelRetryMiddleware")
needs_newer_middleware = pytest.mark.skipif(IS_OLD, reason="needs LangChain 1.1")
either_side = pytest.mark.parametrize("first", [True, False], ids=["tenure first", "tenure last"])

# ---- ways to run an agent --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["updates", "values"])
async def test_streams_equal_those_without_the_adapter(address, refund, mode):
    def shape(agent):
        chunks = agent.stream(HELLO, stream_mode=mode)
        return [{name: len(each) for name, each in chunk.items()} for chunk in chunks]

    plain = create_agent(Model(plan=["refund"]), [refund])
    agent = durable(Model(plan=["refund"]), [refund])
    assert await replayed(address, lambda: shape(agent)) == shape(agent) == shape(plain)


async def test_tokens_are_live_and_then_replayed(address, world):
    case = world.case("refund")
    agent = shop_agent(case)
    live, stored = await twice(address, lambda: [each for each, _ in agent.stream(HELLO, stream_mode="messages")])
    assert sum(isinstance(each, AIMessageChunk) and bool(each.text) for each in live) == 2
    assert [each.type for each in stored] == ["ai", "tool", "ai"]
    assert "".join(each.text for each in live) == "".join(each.text for each in stored)
    assert (case.turns, case.done) == ([1, 2], ["refund"])


@dataclasses.dataclass
class Customer:
    name: str


@pytest.mark.parametrize("named_by", ["message", "context", "state", "configurable", "thread", "key"])
async def test_batched_customers_keep_their_own_turns(address, refund, done, named_by):
    class State(AgentState):
        customer: str

    key = (lambda state, runtime: state["messages"][0].text[:3]) if named_by == "key" else None
    agent = durable(model := Model(plan=["refund"]), [refund], state_schema=State, key=key)
    names = ["ann", "bob"]

    def serve():
        names.reverse()
        message = {"message": "{}", "key": f"{{}} {uuid.uuid4()}"}.get(named_by, "hello")
        inputs = [{"messages": message.format(each), "customer": each * (named_by == "state")} for each in names]
        field = {"configurable": "customer", "thread": "thread_id"}.get(named_by)
        configs = [{"configurable": {field: each} if field else {}} for each in names]
        if named_by == "context":
            states = [agent.invoke(HELLO, context=Customer(each)) for each in names]
        else:
            states = agent.batch(inputs, configs)
        return {name: texts(state)[-1] for name, state in zip(names, states, strict=True)}

    assert len(set((await replayed(address, serve)).values())) == 2
    assert (len(model.asked), len(done)) == (4, 2)


class Receipt(pydantic.BaseModel):
    note: str


@pytest.mark.parametrize("strategy", [ToolStrategy, ProviderStrategy])
async def test_structured_response_is_replayed(address, refund, strategy):
    model = Model(plan=["refund", "Receipt"] if strategy is ToolStrategy else ["refund"], answer='{"note": "ok"}')
    agent = durable(model, [refund], response_format=strategy(Receipt))
    assert isinstance(await replayed(address, lambda: agent.invoke(HELLO)["structured_response"]), Receipt)
    assert model.asked == [1, 2]


@pytest.mark.parametrize("call_id", ["", "same"])
async def test_equal_calls_are_separate_effects(address, refund, done, call_id):
    agent = durable(Model(plan=["refund refund", "refund"], call_id=call_id), [refund])
    await replayed(address, lambda: texts(agent.invoke(HELLO)))
    assert len(done) == 3


async def test_failed_graph_replays_within_its_attempt(address, refund, done):
    agent = durable(model := Model(plan=["refund"]), [refund])

    def work():
        with pytest.raises(GraphRecursionError):
            agent.invoke(HELLO, {"recursion_limit": 2})
        return texts(agent.invoke(HELLO))

    await replayed(address, work)
    assert (model.asked, len(done)) == ([1, 2], 1)


async def test_tracing_keeps_the_loop_together(address, refund, done, monkeypatch):
    monkeypatch.setattr("langsmith.run_trees._CLIENT", client := mock.MagicMock())
    agent = durable(model := Model(plan=["refund", "refund"]), [refund], built_in.ToolRetryMiddleware())

    def work():
        with tracing_context(enabled=True, client=client):
            return texts(agent.invoke(HELLO))

    await replayed(address, work)
    assert (model.asked, len(done)) == ([1, 2, 3], 2)
    assert client.create_run.called


@pytest.mark.parametrize("is_async", [False, True])
def test_explore_finds_no_duplicate(refund, done, is_async):
    agent = durable(Model(plan=["refund"]), [refund], one_write=["refund"])
    handler = invoking(agent) if is_async else lambda run: texts(agent.invoke(HELLO))
    testing.explore(handler, effects={"refund": done}).assert_ok()


async def test_agent_runs_on_the_fake_cluster(refund, done):
    assert (await testing.run(invoking(durable(Model(plan=["refund"]), [refund])))).state == "succeeded"
    assert len(done) == 1


def test_missing_feature_names_the_remedy(monkeypatch):
    monkeypatch.delattr("langchain.agents.middleware.types.ModelResponse")
    monkeypatch.delitem(sys.modules, TenureMiddleware.__module__)
    with pytest.raises(ImportError, match=r"pip install .langchain>="):
        importlib.import_module(TenureMiddleware.__module__)


# ---- tools -----------------------------------------------------------------------------------------------------------


async def test_artifact_and_direct_return_are_replayed(address, done):
    @tool(response_format="content_and_artifact", return_direct=True)
    def refund(note: str):
        """Refund an order."""
        done.append(note)
        return [{"type": "text", "text": "refunded"}], Receipt(note=note)

    agent = durable(model := Model(plan=["refund"]), [refund])
    last = await replayed(address, lambda: agent.invoke(HELLO)["messages"][-1].model_copy(update={"id": None}))
    assert (last.artifact, last.text, model.asked) == (Receipt(note=done[0]), "refunded", [1])
    assert len(done) == 1


@pytest.mark.parametrize("decorate", [lambda function: function, tenure.effect], ids=["plain", "decorated"])
async def test_state_update_is_replayed(address, done, decorate):
    class State(AgentState):
        refunds: Annotated[list, operator.add]

    @decorate
    async def refund(note: str, runtime: ToolRuntime) -> Command:
        """Refund an order."""
        done.append(note)
        return Command(update={"refunds": [note], "messages": [ToolMessage("ok", tool_call_id=runtime.tool_call_id)]})

    async def work():
        state = await durable(Model(plan=["refund", "refund"]), [refund], state_schema=State).ainvoke(HELLO)
        return state["refunds"], sorted(state)

    assert await replayed(address, work) == (done, ["messages", "refunds"])
    assert len(done) == 2


async def test_command_can_remove_an_earlier_message(address):
    def forget(note: str, runtime: ToolRuntime) -> Command:
        """Forget the request."""
        removed = RemoveMessage(runtime.state["messages"][0].id)
        return Command(update={"messages": [removed, ToolMessage("ok", tool_call_id=runtime.tool_call_id)]})

    agent = durable(Model(plan=["forget"]), [forget])
    assert await replayed(address, lambda: texts(agent.invoke(HELLO))) == [("ai", ""), ("tool", "ok"), ("ai", "ok")]


@pytest.mark.filterwarnings("ignore:This API is in beta")
async def test_only_acting_tools_are_effects(address, refund):
    class Decorated(BaseTool):
        name: str = "decorated"
        description: str = "Look up an order."

        @tenure.step
        def _run(self, note: str) -> str:
            return note

    def named(name, **metadata):
        return tool(name)(refund).model_copy(update={"metadata": metadata})

    def as_tool(name, middleware):
        class State(AgentState):
            note: str

        agent = create_agent(Model(plan=[]), middleware=middleware, state_schema=State, name=name)
        return agent.as_tool(arg_types={"note": str}, description="Ask an agent.")

    tools = [Decorated(), named("reads", readOnlyHint=True), named("handoff", __handoff_destination="billing")]
    tools += [named("acts"), as_tool("durable", [TenureMiddleware()]), as_tool("fragile", [])]
    agent = durable(Model(plan=[" ".join(each.name for each in tools)]), tools)
    async with triggered(address, invoking(agent)) as job:
        await job.reaches("succeeded")
        assert await job.effects() == ["acts", "fragile"]


def raising_from(call):
    try:
        return call()
    except OSError as error:
        raise ToolException("the shop has failed") from error


def misreading(call):
    return Receipt.model_validate(call())


@pytest.mark.parametrize(
    ("faults", "wrap", "options"),
    [
        ([RESET], raising_from, {"handle_tool_error": True}),
        ([], misreading, {}),
        ([], misreading, {"handle_validation_error": True}),
    ],
    ids=["wrapped reset", "invalid response", "handled invalid response"],
)
async def test_handled_error_after_acting_holds(address, world, faults, wrap, options):
    case = world.case("refund", "refund", refund=faults)
    async with triggered(address, invoking(shop_agent(case, wrap=wrap, **options))) as job:
        assert (await job.reaches("unknown")).held
    assert (case.told, case.done) == ([[]], ["refund"])


async def test_decorated_tool_cannot_wrap_a_doubt(address, world):
    @tool
    @tenure.effect(one_write=True)
    def refund(case: str, note: str) -> str:
        """Refund an order."""
        return raising_from(lambda: post(shop_url, "refund", note))

    case = world.case("refund", "refund", refund=[RESET])
    shop_url = case.shop_url
    refund.handle_tool_error = True
    async with triggered(address, invoking(durable(model_for(AgentSpec(case.base_url)), [refund]))) as job:
        assert (await job.reaches("unknown")).held
    assert (case.told, case.done) == ([[]], ["refund"])


@pytest.mark.parametrize("flag", [True, "sorry", lambda error: type(error).__name__], ids=["true", "text", "function"])
async def test_error_handlers_tell_what_they_would(address, flag):
    @tool
    def refund(note: str) -> str:
        """Refund an order."""
        raise ToolException("no such order")

    @tool
    def count(number: int) -> str:
        """Count orders."""

    refund.handle_tool_error = count.handle_validation_error = flag
    agent = durable(Model(plan=["refund", "count", "unknown"]), [refund, count])
    assert await replayed(address, lambda: texts(agent.invoke(HELLO))) == texts(agent.invoke(HELLO))
    assert refund.handle_tool_error is flag


async def test_mcp_timeout_holds(address):
    adapter = pytest.importorskip("langchain.mcp").MCPAdapter
    fastmcp = pytest.importorskip("fastmcp")
    server = fastmcp.FastMCP("shop")
    model = Model(plan=["notify", "notify"])

    @server.tool
    async def notify(note: str) -> str:
        await asyncio.Event().wait()

    async def handler(run):
        tools = await adapter(fastmcp.Client(server, timeout=1)).list_tools()
        await durable(model, tools, one_write=["notify"]).ainvoke(HELLO)

    async with triggered(address, handler) as job:
        assert (await job.reaches("unknown")).held
        assert await job.effects() == ["notify"]
    assert model.asked == [1]


# ---- larger graphs ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("by_send", [False, True])
async def test_handoff_there_and_back_is_replayed(address, refund, done, by_send):
    def handoff(to):
        @tool(f"to_{to}")
        def transfer(note: str, runtime: ToolRuntime) -> Command:
            """Hand the customer over."""
            state = {"messages": [*runtime.state["messages"], ToolMessage("ok", tool_call_id=runtime.tool_call_id)]}
            return Command(
                graph=Command.PARENT, **{"goto": [Send(to, state)]} if by_send else {"goto": to, "update": state}
            )

        return transfer

    model = Model(plan=["to_billing", "refund", "to_triage", "refund"])
    graph = StateGraph(MessagesState)
    for name, other in (("triage", "billing"), ("billing", "triage")):
        graph.add_node(name, durable(model, [refund, handoff(other)], name=name))
    compiled = graph.add_edge(START, "triage").compile()
    assert len(await replayed(address, lambda: texts(compiled.invoke(HELLO)))) == 10
    assert (model.asked, len(done)) == ([1, 2, 3, 4, 5], 2)


async def test_parallel_nodes_keep_their_own_turns(address, refund, done):
    names = ["ann", "bob", "cy"]
    graph = StateGraph(MessagesState)
    graph.add_node("support", durable(model := Model(plan=["refund"]), [refund]))
    graph.add_conditional_edges(START, lambda _: [Send("support", {"messages": [each]}) for each in names])

    async def work():
        names.reverse()
        found = texts(await graph.compile().ainvoke({"messages": []}))
        return {found[at][1]: found[at + 3][1] for at in range(0, 12, 4)}

    assert len(set((await replayed(address, work)).values())) == 3
    assert (len(model.asked), len(done)) == (6, 3)


@pytest.mark.parametrize("is_async", [False, True])
def test_hand_built_graph_continues_after_crashes(done, is_async):
    model = Model(plan=[], answer="Dear customer")

    @tenure.step
    def draft(conversation):
        return AIMessage(f"{model.invoke(conversation).text} {uuid.uuid4()}")

    @tenure.effect(one_write=True)
    def send(text):
        done.append(text)

    graph = StateGraph(MessagesState)
    graph.add_node("draft", lambda state: {"messages": [draft([each.text for each in state["messages"]])]})
    graph.add_node("send", lambda state: send(state["messages"][-1].text))
    compiled = graph.add_edge(START, "draft").add_edge("draft", "send").compile()
    handler = invoking(compiled) if is_async else lambda run: texts(compiled.invoke(HELLO))
    testing.explore(handler, effects={"send": done}).assert_ok()


async def test_only_given_message_ids_count(address):
    draft = tenure.step(lambda messages: uuid.uuid4().hex, name="draft")
    graph = StateGraph(MessagesState).add_node("draft", lambda state: {"messages": [draft(state["messages"])]})
    compiled = graph.add_edge(START, "draft").compile()
    await replayed(address, lambda: texts(compiled.invoke(HELLO)))
    given = [{"role": "user", "content": "", "id": each} for each in "12"]
    first, second = await twice(address, lambda: texts(compiled.invoke({"messages": [given.pop()]})))
    assert first != second


# ---- the user's own checkpointer -------------------------------------------------------------------------------------


@pytest.mark.parametrize("asked_by", ["tool", "middleware", "breakpoint"])
async def test_interrupted_agent_resumes_and_replays(address, refund, done, asked_by):
    def confirmed(note: str) -> str:
        """Refund an order."""
        if asked_by == "tool":
            interrupt("sure?")
        return refund(note)

    model = Model(plan=["refund", "confirmed refund", "refund"])
    middleware = [built_in.HumanInTheLoopMiddleware({"confirmed": asked_by == "middleware"})]
    resume = None if asked_by == "breakpoint" else Command(resume={"decisions": [{"type": "approve"}]})

    def work():
        options = {"checkpointer": InMemorySaver(), "interrupt_before": ["tools"] * (asked_by == "breakpoint")}
        agent = durable(model, [refund, confirmed], *middleware, system_prompt="Help.", **options)
        agent.invoke(HELLO, THREAD)
        while agent.get_state(THREAD).next:
            agent.invoke(resume, THREAD)
        assert "tenure" not in repr(list(agent.get_state_history(THREAD))).lower()
        return texts(agent.get_state(THREAD).values)

    await replayed(address, work)
    assert (model.asked, len(done)) == ([1, 2, 3, 4], 4)


@pytest.mark.parametrize("fault", ["refund", "turn_2"])
async def test_later_attempt_resumes_from_the_checkpoint(address, world, fault):
    case = world.case(["refund", "refund"], "refund", **{fault: [RESET]})
    agent = shop_agent(case).copy({"checkpointer": InMemorySaver()})

    async def handler(run):
        await agent.ainvoke(HELLO if run.attempt == 1 else None, THREAD)

    async with triggered(address, handler) as job:
        if fault == "refund":
            await job.reaches("unknown")
            await job.client.settle_effect(*await job.client.effects_in_doubt(job.name), happened=True, reason="seen")
        await job.reaches("succeeded")
    assert (case.turns, case.done) == ([1, 2, 3], ["refund"] * 3)


async def test_repeated_input_reaches_the_model_once(address, world):
    case = world.case("refund", "refund", turn_2=[RESET, RESET])
    prompts = []
    respond = case.respond
    case.respond = lambda chat: prompts.append([each["role"] for each in chat["messages"]]) or respond(chat)
    agent = shop_agent(case).copy({"checkpointer": InMemorySaver()})

    async def handler(run):
        await agent.ainvoke(HELLO, THREAD)

    async with triggered(address, handler) as job:
        assert (await job.reaches("succeeded")).attempt == 3
    assert [roles.count("user") for roles in prompts] == [1] * 5
    assert (case.turns, case.done) == ([1, 2, 3], ["refund"] * 2)


async def test_repeated_input_replays_the_saved_answer(address, refund, done):
    agent = durable(model := Model(plan=["refund"]), [refund], checkpointer=InMemorySaver())
    assert await replayed(address, lambda: texts(agent.invoke(HELLO, THREAD))[-1]) == ("ai", f"refunded {done[0]}")
    assert (model.asked, len(done)) == ([1, 2], 1)


# ---- other middleware ------------------------------------------------------------------------------------------------


@built_in.wrap_model_call
async def apologize(request, handler):
    with contextlib.suppress(Exception):
        return await handler(request)
    return AIMessage("Sorry")


@either_side
@pytest.mark.parametrize("name", ["retry", "fallback", "catch all"])
@needs_newer_middleware
async def test_budget_stop_passes_other_middleware(address, world, first, name):
    case = world.case()
    fallback = Model(plan=[])
    retry = built_in.ModelRetryMiddleware(retry_on=(Exception,), initial_delay=500)
    middleware = {"retry": retry, "fallback": built_in.ModelFallbackMiddleware(fallback), "catch all": apologize}[name]
    async with triggered(
        address, invoking(shop_agent(case, [middleware], first=first, metered=True)), max_tokens=1
    ) as job:
        assert "over_cap" in (await job.reaches("failed")).reason
    assert (case.turns, fallback.asked) == ([], [])


@either_side
@pytest.mark.parametrize("name", ["retry", "fallback"])
@needs_newer_middleware
async def test_second_try_of_a_model_is_replayed(address, world, first, name):
    case = world.case("refund", turn_1=[500])
    retry = built_in.ModelRetryMiddleware(initial_delay=0)
    other = model_for(AgentSpec(case.base_url))
    agent = shop_agent(case, [retry if name == "retry" else built_in.ModelFallbackMiddleware(other)], first=first)
    await replayed(address, lambda: texts(agent.invoke(HELLO)))
    assert (case.turns, case.done) == ([1, 2], ["refund"])


def tool_retry():
    return [built_in.ToolRetryMiddleware(max_retries=1, retry_on=(Exception,), initial_delay=0)]


@either_side
async def test_tool_retry_never_repeats_a_doubt(address, world, first):
    case = world.case("refund", "refund", refund=[RESET])
    async with triggered(address, invoking(shop_agent(case, tool_retry(), first=first))) as job:
        assert (await job.reaches("unknown")).held
    assert (case.told, case.done) == ([[]], ["refund"])


@either_side
@pytest.mark.parametrize(("rejections", "told"), [(1, "refund done"), (2, "HTTPError" if IS_OLD else "429")])
async def test_retried_rejection_is_replayed_as_told(address, world, first, rejections, told):
    case = world.case("refund", "refund", refund=[429] * rejections)
    agent = shop_agent(case, tool_retry(), first=first)
    assert told in (await replayed(address, lambda: texts(agent.invoke(HELLO))))[2][1]
    assert len(case.done) == 3 - rejections


@either_side
async def test_deferral_passes_the_tool_retry(address, world, first):
    case = world.case("refund")
    attempts = []

    def defer(call):
        attempts.append(views.current.get().attempt)
        if len(attempts) == 1:
            raise tenure.NotNow("busy")
        return call()

    async with triggered(address, invoking(shop_agent(case, tool_retry(), first=first, wrap=defer))) as job:
        await job.reaches("succeeded")
    assert (attempts, case.told) == ([1, 2], [[], ["refund done"]])


async def test_inner_middleware_cannot_repeat_an_action(address, world):
    @built_in.wrap_tool_call
    async def repeat(request, handler):
        await handler(request)
        return await handler(request)

    case = world.case("refund")
    async with triggered(address, invoking(shop_agent(case, [repeat], first=True))) as job:
        assert "TenureMiddleware last" in (await job.reaches("unknown")).error
    assert case.done == ["refund"]


@either_side
@needs_newer_middleware
async def test_new_summaries_keep_the_loop(address, refund, done, first):
    class Summarizer(Model):
        def _generate(self, messages, *_, **__):
            self.answer = uuid.uuid4().hex
            return super()._generate(messages)

    class Counting(Model):
        def _generate(self, messages, *_, **__):
            return super()._generate([AIMessage("")] * len(self.asked))

    summarizer = Summarizer(plan=[])
    model = Counting(plan=["refund"] * 3)
    middleware = [built_in.SummarizationMiddleware(summarizer, trigger=("messages", 3), keep=("messages", 2))]
    middleware.insert(0 if first else 1, TenureMiddleware())
    agent = create_agent(model, [refund], middleware=middleware)
    await replayed(address, lambda: texts(agent.invoke({"messages": ["one", "two", "three"]}))[1:])
    assert (model.asked, len(done), len(summarizer.asked)) == ([1, 2, 3, 4], 3, 8)
