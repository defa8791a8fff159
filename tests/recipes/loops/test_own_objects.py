"""The frameworks' own tools, state and messages need no mark."""

import agents
import pydantic_ai as ai
import pytest
from langchain.agents import middleware as built_in
from langgraph.types import Command, Send
from tenure import testing
from tenure._base.runtime.drivers import IN_LOOP
from tenure._durable.inputs import Inputs, Sources
from tenure._inspection.identity.captured import find_instance, list_captured
from tenure.frameworks._langchain.tools import find_function

from tests.recipes.loops.test_langchain import Model, durable, invoking


def look_up(order: int) -> str:
    """Return the state of an order."""
    return "sent"


def test_tools_of_a_deep_agent_need_no_mark():
    create = pytest.importorskip("deepagents").create_deep_agent
    local = {"name": "local", "description": "A.", "system_prompt": "A.", "model": Model(plan=[]), "tools": [look_up]}
    remote = {"name": "remote", "description": "B.", "graph_id": "b"}
    agent = create(Model(plan=[]), subagents=[local, remote], middleware=[built_in.TodoListMiddleware()])
    for name, tool in agent.nodes["tools"].bound.tools_by_name.items():
        function = find_function(tool, IN_LOOP)
        Inputs(Sources({}, find_instance(function), list_captured(function))).check_declared(name)


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # The middleware leaves its shell's pipes open.
async def test_state_of_the_shell_middleware_needs_no_mark(tmp_path):
    agent = durable(Model(plan=[], answer="done"), [], built_in.ShellToolMiddleware(tmp_path))
    ended = await testing.run(invoking(agent))
    assert ended.state == "succeeded", ended.error


async def test_results_commands_and_tools_need_no_mark():
    result = await ai.Agent("test", tools=[look_up]).run("hello")
    tools = [ai.Tool(look_up), agents.function_tool(look_up), agents.Agent("a").as_tool("a", "Ask.")]
    Inputs(Sources({"result": result, "tools": tools, "next": Command(goto=[Send("a", 1)])})).check_declared("a step")
