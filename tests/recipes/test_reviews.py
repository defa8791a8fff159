"""The manual's agent loops need a person only after a crash inside an effect, or when a graph resumes by itself."""

from unittest.mock import AsyncMock, Mock

import pytest
import tenure
from tenure import testing

from tests.client.models.days import today
from tests.docs.page import block
from tests.docs.reader import ROOT
from tests.docs.reviews import assert_no_avoidable_review


def scripted_model(*calls):
    pytest.importorskip("pydantic_ai", reason="make test-frameworks")
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import FunctionModel

    async def respond(messages, _):
        turn = len(messages) // 2
        return ModelResponse([ToolCallPart(*calls[turn]) if turn < len(calls) else TextPart("done")])

    return FunctionModel(respond)


@pytest.fixture
def model():
    """A model that asks for its refund twice."""
    refund = ("refund", {"order": 7, "usd": 240})
    return scripted_model(("look_up", {"order": 7}), ("reply", {"text": "Sorry"}), refund, refund)


@pytest.mark.slow
def test_tutorial_needs_no_avoidable_review(model, monkeypatch):
    for name in ("SHOP_URL", "CHAT_URL", "OPENAI_BASE_URL"):
        monkeypatch.setenv(name, "http://127.0.0.1:8025")
    monkeypatch.setenv("OPENAI_API_KEY", "none")

    def build(load):
        response = Mock(**{"raise_for_status.return_value.text": "ok"})
        shop = Mock(get=AsyncMock(return_value=response), post=AsyncMock(return_value=response))
        load(block("start/tutorial.md", "def look_up"), "triage", shop=shop).assistant.model = model
        service = load(block("start/tutorial.md", "def answer"))
        return service.answer, {"id": "1", "text": "Refund 7"}, shop.post

    assert_no_avoidable_review(build, limit=16)


@pytest.mark.slow
def test_support_example_needs_no_avoidable_review(model):
    def build(load):
        program = load((ROOT / "examples/support_agent.py").read_text(), print=Mock())
        program.support.model = model
        return program.resolve, "Refund 7", program.print

    assert_no_avoidable_review(build, limit=16)


@pytest.mark.parametrize(
    ("resumes", "state", "actions"), [(True, "held", ["charge"]), (False, "succeeded", ["charge", "ship"])]
)
def test_graph_resumed_from_its_checkpointer_is_held(resumes, state, actions):
    pytest.importorskip("langgraph", reason="make test-frameworks")
    from langgraph.checkpoint.memory import InMemorySaver
    from langgraph.graph import START, StateGraph

    done = []
    act = tenure.effect(name="act", key="action", one_write=True)(lambda action: done.append(str(action)))
    pack = Mock(side_effect=[tenure.Retry(), None])
    nodes = {"charge": lambda _: act("charge"), "pack": lambda _: pack(), "ship": lambda _: act("ship")}
    builder = StateGraph(dict).add_sequence(list(nodes.items())).add_edge(START, "charge")
    graph = builder.compile(checkpointer=InMemorySaver())

    def order(run):
        if not resumes:
            graph.checkpointer.delete_thread(run.idempotency_key)
        start = None if resumes and run.attempt > 1 else {"order": 7}
        graph.invoke(start, {"configurable": {"thread_id": run.idempotency_key}})

    assert (testing.run(order, attempts=2).state, done) == (state, actions)


async def test_loop_continues_on_another_date(monkeypatch):
    model = scripted_model(("refund", {"order": 7}))
    from pydantic_ai import Agent
    from tenure.frameworks.pydantic_ai import TenureDurability

    refunds = []

    async def refund(order: int) -> None:
        refunds.append(order)

    async def answer(run):
        prompt = f"Today is {today(monkeypatch, run.attempt)}."
        await Agent(model, instructions=prompt, tools=[refund], capabilities=[TenureDurability()]).run("Refund 7")
        if run.attempt == 1:
            raise tenure.Retry

    assert ((await testing.run(answer, attempts=2)).state, refunds) == ("succeeded", [7])
