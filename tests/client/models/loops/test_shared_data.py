"""A sub-agent that gets the state of its enclosing loop."""

from tenure import testing
from tenure._base.runtime.drivers import IN_LOOP
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind, reraise

from tests.client.durable.support import fail_first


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
