"""The state, the prompts and the hand-built nodes of LangGraph and deepagents in a replay."""

import dataclasses
import sqlite3
import uuid
from contextlib import closing
from typing import Annotated

import pydantic
import pytest
import tenure
from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import dynamic_prompt
from langchain.tools import ToolException, ToolRuntime, tool
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, SystemMessage
from langchain_core.messages.content import create_text_block
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.graph.ui import push_ui_message, ui_message_reducer
from langgraph.prebuilt import ToolNode
from langgraph.runtime import Runtime
from langgraph.store.base import BaseStore
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, StreamWriter
from tenure import testing
from tenure._jobs import views
from tenure._models.loops.tools import Kind
from tenure.frameworks.langchain import TenureMiddleware

from tests.recipes.loops.jobs import fail_first, triggered
from tests.recipes.loops.test_langchain import HELLO, Model, durable, replayed, texts, twice

pytestmark = pytest.mark.process

decorators = pytest.mark.parametrize(
    "decorate", [lambda each: each, tenure.step, tenure.effect], ids=["plain", "step", "effect"]
)


@dataclasses.dataclass
class Cart:
    items: list = dataclasses.field(default_factory=list)


class Shop(AgentState):
    ui: Annotated[list, ui_message_reducer]
    seen: list


class Shopper(Model):
    """Gives parallel calls different notes."""

    def _generate(self, messages, *_, **__):
        result = super()._generate(messages)
        for call in result.generations[0].message.tool_calls:
            call["args"] = {"note": call["id"]}
        return result


def new_thread(**values):
    return {"configurable": {"thread_id": str(uuid.uuid4()), **values}}


# ---- what tools change -----------------------------------------------------------------------------------------------


@decorators
@pytest.mark.parametrize("plan", [["add", "add"], ["add add", "add"]], ids=["serial", "parallel"])
async def test_changes_of_tools_are_restored(address, decorate, plan):
    done = []

    @decorate
    async def add(note: str, runtime: ToolRuntime[Cart]) -> str:
        """Add an item."""
        done.append(note)
        runtime.context.items.append(note)
        runtime.state["seen"].append(note)
        runtime.config["configurable"]["log"].append(note)
        runtime.store.put(("cart",), note, {"count": 1})
        push_ui_message(note, {"_draft": True})
        return "ok"

    async def work():
        cart = Cart()
        log = []
        store = InMemoryStore()
        agent = durable(Shopper(plan=plan), [add], state_schema=Shop, context_schema=Cart, store=store)
        state = await agent.ainvoke(HELLO | {"seen": []}, new_thread(log=log), context=cart)
        shown = [each["name"] for each in state["ui"] if each["props"] == {"_draft": True}]
        return [
            sorted(each)
            for each in (cart.items, state["seen"], log, shown, [item.key for item in store.search(("cart",))])
        ]

    assert await replayed(address, work) == [sorted(done)] * 5


@decorators
async def test_parallel_threads_keep_writes_before_told_errors(address, decorate):
    @tool
    @decorate
    def add(note: str) -> str:
        """Add an item."""
        push_ui_message(note, {})
        raise ToolException("sold out")

    add.handle_tool_error = True
    agent = durable(Shopper(plan=["add add"]), [add], state_schema=Shop)
    assert len(await replayed(address, lambda: [each["name"] for each in agent.invoke(HELLO)["ui"]])) == 2


@decorators
async def test_sub_agent_changes_the_shared_context(address, decorate):
    def add(note: str, runtime: ToolRuntime[Cart]) -> str:
        """Add an item."""
        runtime.context.items.append(note)
        runtime.state["seen"].append("inner")
        push_ui_message("inner", {})
        return "ok"

    @decorate
    def delegate(note: str, runtime: ToolRuntime[Cart]) -> str:
        """Ask the buyer."""
        push_ui_message("outer", {})
        return buyer.invoke({"messages": [note], "seen": []}, context=runtime.context)["messages"][-1].text

    def work():
        cart = Cart()
        for message in ("Buy tea.", "Buy milk."):
            state = agent.invoke({"messages": [message], "seen": []}, context=cart)
        return cart.items, [each["name"] for each in state["ui"]], state["seen"]

    buyer = durable(Model(plan=["add"]), [add], state_schema=Shop)
    agent = durable(Model(plan=["delegate"]), [delegate], state_schema=Shop)
    items, shown, seen = await replayed(address, work)
    assert (len(items), shown, seen) == (2, ["outer"], [])


# ---- deepagents ------------------------------------------------------------------------------------------------------


class Caller(Model):
    """Makes one call in each turn. ``plan`` has its name and its arguments."""

    def _generate(self, messages, *_, **__):
        turn = sum(each.type == "ai" for each in messages)
        self.asked.append(turn + 1)
        calls = [{"name": name, "args": args, "id": uuid.uuid4().hex} for name, args in self.plan[turn : turn + 1]]
        message = AIMessage("" if calls else str(messages[-1].text), tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=message)])


def writing(path):
    return "write_file", {"file_path": path, "content": f"about {path}"}


def deep_agent(check=lambda: None, *, is_durable=True):
    @tenure.step
    def search() -> str:
        """Return so much that deepagents moves it into a file."""
        return "word " * 20_000

    def publish() -> str:
        """Publish the notes."""
        check()
        return "ok"

    inner = Caller(plan=[writing("/notes"), ("publish", {}), ("read_file", {"file_path": "/notes"})])
    task = ("task", {"description": "Research.", "subagent_type": "researcher"})
    outer = Caller(plan=[writing("/secret"), ("search", {}), task])
    researcher = {"name": "researcher", "description": "Researches.", "system_prompt": "Research.", "model": inner}
    researcher["middleware"] = [TenureMiddleware(one_write=["publish"])] * is_durable
    create = pytest.importorskip("deepagents").create_deep_agent
    agent = create(outer, [search, publish], subagents=[researcher], middleware=[TenureMiddleware()])

    async def research():
        state = await agent.ainvoke(HELLO)
        assert "about /notes" in state["messages"][-1].text
        return [state["files"][path]["content"] for path in ("/secret", "/notes")]

    return research, inner.asked


async def test_interrupted_sub_agent_continues_with_its_files(address):
    def defer():
        if views.current.get().attempt == 1:
            raise tenure.NotNow("busy")

    research, asked = deep_agent(defer)

    async def handler(run):
        assert await research() == ["about /secret", "about /notes"]

    async with triggered(address, handler) as job:
        assert (await job.reaches("succeeded")).attempt == 2
        assert await job.effects() == ["publish"]
    assert asked == [1, 2, 3, 4]


async def test_sub_agent_without_middleware_is_one_effect(address):
    research, asked = deep_agent(is_durable=False)

    async def handler(run):
        await research()
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("succeeded")
        assert await job.effects() == ["task"]
    assert asked == [1, 2, 3, 4]


async def test_task_that_was_an_effect_is_replayed(address, monkeypatch):
    research, asked = deep_agent()
    monkeypatch.setattr(
        "tenure.frameworks.langchain.find_kind",
        lambda tool, *_, **__: Kind.DECORATED if tool.name == "search" else Kind.EFFECT,
    )

    async def work():
        files = await research()
        monkeypatch.undo()
        return files

    await replayed(address, work)
    assert asked == [1, 2, 3, 4]


# ---- prompts ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("named_by", ["new agent", "middleware", "message", "thread"])
async def test_next_customer_gets_new_turns(address, named_by):
    pending = ["ann", "bob"]
    model = Model(plan=[])
    shared = TenureMiddleware()
    constant = durable(model, [], system_prompt="Write.")
    dynamic = durable(model, [], dynamic_prompt(lambda _: f"Write to {model.answer}."))

    def work():
        name = model.answer = pending.pop(0)
        ways = {
            "new agent": lambda: create_agent(model, system_prompt=name, middleware=[shared]).invoke(HELLO),
            "middleware": lambda: dynamic.invoke(HELLO),
            "message": lambda: constant.invoke({"messages": [SystemMessage(name), "Write."]}),
            "thread": lambda: constant.invoke(HELLO, {"configurable": {"thread_id": name}}),
        }
        return ways[named_by]()["messages"][-1].text

    assert await twice(address, work) == ["ann", "bob"]


@pytest.mark.parametrize("is_async", [False, True])
async def test_changed_constant_prompt_keeps_the_turns(address, is_async):
    model = Model(plan=[])
    extend = dynamic_prompt(lambda request: f"{request.system_prompt} Be brief.")
    releases = [durable(model, [], extend, system_prompt=each) for each in ("Help.", "Assist.")]

    async def work():
        await releases.pop().ainvoke(HELLO)

    await twice(address, work if is_async else lambda: releases.pop().invoke(HELLO))
    assert model.asked == [1]


async def test_direct_return_finishes_the_loop(address):
    pending = ["ann", "bob"]
    answer = tool("answer", return_direct=True, description="Answer.")(tenure.step(lambda note: note, name="answer"))

    async def work():
        return texts(await durable(Model(plan=["answer"]), [answer], system_prompt=pending.pop()).ainvoke(HELLO))

    first, second = await twice(address, work)
    assert first != second


async def test_loop_recorded_without_its_system_message_continues(address, monkeypatch):
    model = Model(plan=[])
    agent = durable(model, [])
    monkeypatch.setattr("tenure.frameworks._langchain.prompts._is_instruction", lambda _: False)

    def work():
        for message in ("one", "two"):
            agent.invoke({"messages": [SystemMessage("Help."), message]})
        monkeypatch.undo()

    await twice(address, work)
    assert model.asked == [1, 1]


# ---- hand-built nodes ------------------------------------------------------------------------------------------------


def chain(schema, *nodes, **options):
    return StateGraph(schema).add_sequence(nodes).add_edge(START, nodes[0].__name__).compile(**options)


@tenure.data
class Account:
    def __init__(self, name):
        self.name = name


@dataclasses.dataclass
class Context:
    account: Account
    api_key: str = "hunter2"


@pytest.mark.parametrize("named_by", ["state", "config", "context"])
async def test_node_counts_by_the_applications_data(address, named_by, caplog):
    class State(pydantic.BaseModel):
        messages: Annotated[list, add_messages]
        account: object
        database: object

    @tenure.step
    async def draft(state, config: RunnableConfig, runtime: Runtime, store: BaseStore, writer: StreamWriter):
        return {"messages": [AIMessage(uuid.uuid4().hex)]}

    names = ["ann", "bob"]

    async def serve(name):
        accounts = {each: Account(name * (each == named_by)) for each in ("state", "config", "context")}
        graph = chain(State, draft, store=InMemoryStore())
        message = HumanMessage(content_blocks=[create_text_block("Hello")])
        with closing(sqlite3.connect(":memory:")) as database:
            state = {"messages": [message], "account": accounts["state"], "database": database}
            return texts(
                await graph.ainvoke(state, new_thread(account=accounts["config"]), context=Context(accounts["context"]))
            )

    async def work():
        names.reverse()
        return {name: await serve(name) for name in names}

    await replayed(address, work)
    assert "draft" not in caplog.text


@pytest.mark.parametrize("decorate", [tenure.step, tenure.effect])
async def test_result_refers_to_the_present_messages(address, decorate):
    @decorate
    def answer(state):
        return {"messages": [*state["messages"], AIMessage(uuid.uuid4().hex)]}

    @decorate
    async def forget(state):
        return Command(update={"messages": [RemoveMessage(state["messages"][0].id)]})

    async def work():
        graph = chain(MessagesState, answer, forget, checkpointer=InMemorySaver())
        return texts(await graph.ainvoke({"messages": ["one", "two"]}, new_thread()))

    assert (await replayed(address, work))[:-1] == [("human", "two")]


def test_graph_with_tool_node_survives_every_crash():
    done = []
    model = Model(plan=["send"])

    @tenure.step
    def decide(state):
        return {"messages": [model.invoke(state["messages"])]}

    @tenure.effect(one_write=True)
    def send(note: str, runtime: ToolRuntime) -> str:
        """Send a note."""
        done.append("sent")
        return "ok"

    graph = chain(MessagesState, decide, ("tools", ToolNode([send])), ("answer", decide))
    testing.explore(lambda run: texts(graph.invoke(HELLO)), effects={"send": done}).assert_ok()


async def test_node_asks_for_one_approval(address):
    @tenure.effect(approval=True)
    def send(state, runtime: Runtime):
        return {}

    async def handler(run):
        await chain(MessagesState, send).ainvoke(HELLO, context=Context(Account("ann")))

    async with triggered(address, handler) as job:
        (request,) = await job.requests()
        assert "ann" in str(request.arguments)
        assert "hunter2" not in str(request.arguments)
        await job.client.decide_approval(request, approve=True)
        await job.reaches("succeeded")


async def test_two_threads_never_share_an_effect(address):
    @tenure.effect
    def send(state, config: RunnableConfig):
        return {}

    async def handler(run):
        for _ in range(2):
            await chain(MessagesState, send).ainvoke(HELLO, new_thread())

    async with triggered(address, handler) as job:
        assert "key=" in (await job.reaches("failed")).error


@pytest.mark.parametrize(("decorate", "calls"), [(tenure.step, 2), (tenure.effect, 1)])
async def test_record_with_generated_ids_is_found(address, monkeypatch, decorate, calls):
    saved = HumanMessage("Hello", id=str(uuid.uuid4()))
    monkeypatch.setattr("tenure._durable.definitions.stabilize", lambda value: value)

    def work():
        draft = decorate(lambda message: uuid.uuid4().hex, name="draft")
        monkeypatch.undo()
        return [draft(saved) for _ in range(calls)]

    await replayed(address, work)
