"""The forms that docs/guide/agent-loops.md teaches for tools that a model repeats, or that an operator settles."""

import dataclasses
import uuid
from typing import Annotated
from unittest.mock import AsyncMock, Mock

import pytest
import tenure
from tenure import testing

from tests.client.durable.support import triggered
from tests.docs.page import block
from tests.docs.snippet import execute

pydantic_ai = pytest.importorskip("pydantic_ai", reason="make test-frameworks")
pytestmark = pytest.mark.process

SEATS = ["14C", "12A", "14C"]


@dataclasses.dataclass
class Trip:
    seat: str = "1A"


@pytest.fixture(scope="module")
def address():
    with testing.sidecar() as sidecar:
        yield sidecar.address


def seat_agent(tool, **options):
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import FunctionModel

    def model(messages, info):
        calls = [ToolCallPart("change_seat", {"seat": seat}) for seat in SEATS]
        return ModelResponse([[*calls, TextPart("done")][len(messages) // 2]])

    return pydantic_ai.Agent(FunctionModel(model), name="seats", tools=[tool], **options)


@pytest.mark.parametrize("happened", [True, False])
async def test_step_assigns_a_settled_result(address, happened):
    from tenure.frameworks.pydantic_ai import TenureDurability

    book = AsyncMock(side_effect=["14C", "12A", TimeoutError, "14C"])
    names = {"tenure": tenure, "RunContext": pydantic_ai.RunContext, "Trip": Trip, "airline": Mock(book=book)}
    program = await execute(block("guide/agent-loops.md", "def change_seat"), **names)
    agent = seat_agent(program.change_seat, capabilities=[TenureDurability()])

    async def handler(run):
        trip = Trip()
        await agent.run("Move me", deps=trip)
        return trip.seat

    async with triggered(address, handler) as job:
        await job.settle(happened=happened, result="14C" if happened else None)
        assert (await job.reaches("SUCCEEDED")).result == b"14C"
    assert book.call_count == (3 if happened else 4)


async def test_hold_shows_arguments_before_the_context(address):
    @tenure.effect
    async def change_seat(ctx: pydantic_ai.RunContext[Trip], seat: str):
        raise TimeoutError

    async def handler(run):
        await seat_agent(change_seat).run("Move me", deps=Trip())

    async with triggered(address, handler) as job:
        assert (await job.doubt()).detail.startswith('{"seat": "14C", "ctx": ')


@pytest.mark.parametrize("happened", [True, False])
async def test_graph_answers_a_settled_tool(address, happened):
    from langchain_core.messages import AIMessage
    from langchain_core.tools import InjectedToolCallId, tool
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode, tools_condition

    book = Mock(side_effect=["14C", TimeoutError, "booked", "booked"])

    @tool
    @tenure.effect(one_write=True)
    def change_seat(seat: str, call_id: Annotated[str, InjectedToolCallId]) -> str:
        """Book a seat."""
        return book(seat)

    @tenure.step
    def ask(state):
        seats = SEATS[len(state["messages"]) // 2 :][:1]
        calls = [{"name": "change_seat", "args": {"seat": seat}, "id": str(uuid.uuid4())} for seat in seats]
        return {"messages": [AIMessage("", tool_calls=calls)]}

    graph = StateGraph(MessagesState).add_node(ask).add_node(ToolNode([change_seat]))
    graph.add_edge(START, "ask").add_conditional_edges("ask", tools_condition).add_edge("tools", "ask")

    def handler(run):
        return sum(each.type == "tool" for each in graph.compile().invoke({"messages": ["Move me"]})["messages"])

    async with triggered(address, handler) as job:
        assert (await job.settle(happened=happened)).detail.startswith('{"seat": "12A"')
        assert (await job.reaches("SUCCEEDED")).result == b"3"
    assert book.call_count == (3 if happened else 4)
