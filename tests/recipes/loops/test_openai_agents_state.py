"""A replay restores the context, usage, session and own turns of an agent of the OpenAI Agents SDK."""

import asyncio
import contextlib
import dataclasses
import uuid

import agents
import pytest
import tenure
from agents import Agent, RunContextWrapper, function_tool
from agents.testing import ModelStep, ScriptedModel, assistant_message
from tenure import testing
from tenure._models.loops.loop import Loop

from tests.recipes.loops.jobs import fail_first
from tests.recipes.loops.test_openai_agents import both_modes, call, run_agent, script


@dataclasses.dataclass
class Booking:
    table: str | None = None
    dishes: list[str] = dataclasses.field(default_factory=list)


def add(context: RunContextWrapper[Booking], note: str) -> str:
    context.context.dishes.append(note)
    return "added"


def answering(answer):
    """Return a model whose text is a function of the request."""
    return ScriptedModel([ModelStep.respond(lambda request: ModelStep([assistant_message(answer(request))]))] * 9)


async def twice(work):
    """Return the result of ``work``, which must be equal in a replay."""
    results = []

    async def handler(run):
        results.append(await work())
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    assert ended.state == "succeeded", ended.error
    assert results[0] == results[1]
    return results[0]


# ---- the context -----------------------------------------------------------------------------------------------------


@both_modes
@pytest.mark.parametrize("decorate", [lambda f: f, tenure.step, tenure.effect], ids=["plain", "step", "effect"])
async def test_conversation_keeps_what_tools_and_handoffs_stored(stream, decorate):
    def assign_table(context):
        context.context.table = uuid.uuid4().hex

    model = script(call("add", note="soup"), "more?", call("add", note="tea"), "done")
    waiter = Agent("waiter", model=model, tools=[function_tool(decorate(add))])
    handoff = agents.handoff(waiter, on_handoff=assign_table)
    host = Agent("host", model=script(call("transfer_to_waiter")), handoffs=[handoff])

    async def work():
        booking = Booking()
        first = await run_agent(host, stream, context=booking)
        messages = [*first.to_input_list(), {"role": "user", "content": "tea"}]
        await run_agent(first.last_agent, stream, messages, context=booking)
        return booking

    assert (await twice(work)).dishes == ["soup", "tea"]


async def test_handoff_hook_without_changes_runs_again():
    seen = []
    handoff = agents.handoff(Agent("waiter", model=script("done")), on_handoff=seen.append)
    host = Agent("host", model=script(call("transfer_to_waiter")), handoffs=[handoff])

    async def work():
        await run_agent(host, context=Booking())

    await twice(work)
    assert len(seen) == 2


@both_modes
async def test_parallel_inner_agents_restore_context_and_usage(stream):
    def cook(dish):
        agent = Agent(dish, model=script(call("add", note=dish), "ready"), tools=[function_tool(add)])
        return agent.as_tool(dish, "Cook.")

    model = ScriptedModel([[call("soup", input="go"), call("tea", input="go")], [assistant_message("done")]])
    waiter = Agent("waiter", model=model, tools=[cook("soup"), cook("tea")])

    async def work():
        context = (await run_agent(waiter, stream, context=Booking())).context_wrapper
        return sorted(context.context.dishes), context.usage.requests

    assert await twice(work) == (["soup", "tea"], 6)


async def test_report_on_searches_by_completion_is_paid_once():
    searcher = Agent("searcher", model=script("first", "second"))
    writer = Agent("writer", model=script("report"))
    has_result = asyncio.Event()
    get_response = searcher.model.get_response

    async def delay_one(**request):
        if request["input"][0]["content"] == "slow":
            await has_result.wait()
        return await get_response(**request)

    async def work():
        found = []
        searches = [asyncio.create_task(run_agent(searcher, message=each)) for each in ("slow", "quick")]
        for search in asyncio.as_completed(searches):
            found.append((await search).final_output)
            has_result.set()
        return (await run_agent(writer, message=str(found))).final_output

    searcher.model.get_response = delay_one
    assert await twice(work) == "report"


# ---- sessions --------------------------------------------------------------------------------------------------------


class ListSession:
    def __init__(self, session_id):
        self.session_id = session_id
        self.items = []

    async def get_items(self, limit=None):
        return self.items[-(limit or 0) :]

    async def add_items(self, items):
        self.items += items

    def close(self):
        pass


@both_modes
@pytest.mark.parametrize("seeded", [0, 1])
@pytest.mark.parametrize("kind", [agents.SQLiteSession, ListSession])
async def test_session_in_memory_keeps_its_history(stream, kind, seeded):
    agent = Agent("support", model=answering(lambda request: str(len(request.input))))

    async def handler(run):
        with contextlib.closing(kind("chat")) as session:
            await session.add_items([{"role": "user", "content": "earlier"}] * seeded)
            for _ in range(run.attempt + 1):
                result = await run_agent(agent, stream, session=session)
        if run.attempt < 3:
            raise ValueError("a later failure")
        return result.final_output

    assert int((await testing.run(handler, attempts=3)).result) == 7 + seeded
    assert len(agent.model.calls) == 4


async def test_session_of_another_process_gets_earlier_messages():
    agent = Agent("support", model=script("done"))
    earlier = [{"role": "user", "content": "earlier"}]

    async def work():
        with contextlib.closing(agents.SQLiteSession("chat")) as session:
            await session.add_items(earlier)
            earlier.clear()
            await run_agent(agent, session=session)
            return await session.get_items()

    assert len(await twice(work)) == 3


async def test_interrupted_write_to_memory_needs_no_review():
    agent = Agent("support", model=script("done"))
    failures = [OSError("interrupted")]

    class Failing(agents.SQLiteSession):
        async def add_items(self, items):
            await super().add_items(items)
            if failures:
                raise failures.pop()

    async def handler(run):
        with contextlib.closing(Failing("chat")) as session:
            await run_agent(agent, session=session)
            return str(len(await session.get_items()))

    assert (await testing.run(handler, attempts=2)).result == b"2"


async def test_session_recorded_without_a_prompt_continues(monkeypatch):
    """Release 0.4.0 gave a loop with a session no prompt."""
    model = script("one", "two")
    session = ListSession("chat")

    async def work():
        for message in ("hello", "thanks"):
            await run_agent(Agent("support", instructions="Help.", model=model), message=message, session=session)
        monkeypatch.undo()
        return len(session.items)

    monkeypatch.setattr(Loop, "enter", lambda *_: asyncio.sleep(0))
    assert await twice(work) == 4


# ---- prompts ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("has_session", [False, True])
@pytest.mark.parametrize("way", ["clone", "function", "message", "assignment"])
async def test_next_customer_never_gets_a_finished_loop(way, has_session):
    pending = ["ann", "bob"]
    writer = Agent("writer", model=answering(lambda asked: asked.system_instructions or asked.input[0]["content"]))
    writer.instructions = (lambda context, agent: pending[0]) if way == "function" else None
    statements = {}

    async def handler(run):
        name = pending[0]
        if way == "assignment":
            writer.instructions = f"Write to {name}"
        agent = writer.clone(instructions=name) if way == "clone" else writer
        messages = [{"role": "system", "content": name}] * (way == "message") + [{"role": "user", "content": "Write."}]
        result = await run_agent(agent, message=messages, session=ListSession("chat") if has_session else None)
        statements[pending.pop(0)] = result.final_output[-3:]
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    if has_session:  # Its writes are effects, which the second attempt has not reached.
        assert (ended.state, statements) == ("held", {"ann": "ann"})
    else:
        assert (ended.state, statements) == ("succeeded", {"ann": "ann", "bob": "bob"})


@pytest.mark.slow
@pytest.mark.parametrize("has_session", [False, True])
async def test_deployed_constant_prompt_continues(has_session):
    model = script("done")
    releases = [Agent("support", instructions=each, model=model) for each in ("Help.", "Be brief.")]

    async def work():
        return (await run_agent(releases.pop(), session=ListSession("chat") if has_session else None)).final_output

    assert await twice(work) == "done"
