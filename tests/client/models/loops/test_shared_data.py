"""Sub-agents and tools that share the state of their loop."""

import pytest
from tenure import testing
from tenure._base.runtime.drivers import IN_LOOP
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind, reraise

from tests.client.durable.support import Log, fail_first


async def start_loop(name, state):
    async def ask():
        return state["customer"]

    loop = Loop.start(Framework(), name, ["go"], state, state={"deps": state})
    return loop, await loop.turn(IN_LOOP, ask)


async def test_field_that_its_tool_assigns_identifies_a_sub_agent():
    pending = ["ann", "bob"]
    written = {}

    async def handler(run):
        state = {"customer": "nobody"}

        async def write_to_all():
            for name in list(pending):
                state["customer"] = name
                _, written[name] = await start_loop("writer", state)
                pending.remove(name)
                fail_first(run)

        loop, _ = await start_loop("planner", state)
        await loop.tool(IN_LOOP, 0, "write_to_all", {}, Kind.STEP, write_to_all, reraise)

    assert (await testing.run(handler, attempts=2)).state == "succeeded"
    assert written == {"ann": "ann", "bob": "bob"}


@pytest.mark.parametrize(("second", "state"), [("ann", "succeeded"), ("bob", "held")])
@pytest.mark.parametrize("part", ["state", "list"])
@pytest.mark.parametrize("kind", [Kind.STEP, Kind.EFFECT])
async def test_tool_may_capture_the_state_of_its_loop(kind, part, second, state):
    added = Log()

    async def handler(run):
        cart = {"customer": "nobody", "items": []}
        captured = cart if part == "state" else cart["items"]
        to = "ann" if run.attempt == 1 else second

        async def add():
            added.append(to)
            (captured["items"] if part == "state" else captured).append(to)

        loop, _ = await start_loop("shop", cart)
        with loop.watching():
            for index in range(2):
                await loop.tool(IN_LOOP, index, "add", {}, kind, add, reraise, function=add)
        assert cart["items"] == ["ann", "ann"]
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    assert (ended.state, added) == (state, ["ann", "ann"]), ended.error
    assert state == "succeeded" or "another value of to," in ended.error
