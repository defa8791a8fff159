"""The errors of undecorated tools, and each adapter's option ``one_write``."""

import asyncio

import mcp
import pytest
import tenure
from langchain.agents import create_agent
from tenure import testing
from tenure.frameworks.langchain import TenureMiddleware

from tests.recipes.loops.handlers import all_modes, handler_for, tool
from tests.recipes.loops.spec import AgentSpec
from tests.recipes.loops.test_langchain import HELLO, tool_retry
from tests.recipes.loops.with_langchain import model_for
from tests.recipes.loops.world import RESET


async def run(framework, case, tools=(), mode="async", **options):
    handler = handler_for(framework, mode, case, tools, **options)
    ended = await asyncio.to_thread(testing.run, handler, attempts=2)
    return ended if mode == "sync" else await ended


@all_modes
@pytest.mark.parametrize(
    ("fault", "named", "is_held"), [(429, "refund", False), (429, "email", True), (RESET, "refund", True)]
)
async def test_only_a_named_tools_rejection_is_trusted(framework, world, mode, fault, named, is_held):
    case = world.case("refund", refund=[fault])
    ended = await run(framework, case, [tool(case, "refund")], mode, one_write=[named])
    assert ended.in_doubt == (("refund",) if is_held else ())
    assert ("pass one_write=['refund'] to its adapter" in str(ended.exception)) == (named != "refund")
    if is_held:
        assert case.turns == [1]


@pytest.mark.parametrize("one_write", [[], ["refund"]])
async def test_tool_defers_only_with_one_write(framework, world, one_write):
    def defer():
        raise tenure.NotNow

    case = world.case("refund")
    ended = await run(framework, case, [tool(case, "refund", defer)], one_write=one_write)
    assert ended.in_doubt == (() if one_write else ("refund",))


async def test_answers_and_invalid_arguments_need_no_option(framework, world):
    def answer():
        raise framework.ANSWER("not today")

    case = world.case("refund", ("email", {"note": [7]}), "notify", notify=[429])
    ended = await run(framework, case, [tool(case, "refund", answer), tool(case, "email")], mcp_url=case.mcp_url)
    assert (ended.state, case.done) == ("succeeded", [])


@pytest.mark.parametrize(
    ("code", "one_write", "doubts"),
    [(-32602, [], ()), (-32021, [], ("notify",)), (-32021, ["notify"], ()), (-32603, ["notify"], ("notify",))],
)
@pytest.mark.parametrize("framework", ["openai_agents", "pydantic_ai"], indirect=True)
async def test_mcp_rejection_needs_one_write_unless_invalid(framework, world, code, one_write, doubts):
    def reject():
        raise mcp.MCPError(code, "rejected")

    case = world.case("notify")
    case.before["notify"] = reject
    assert (await run(framework, case, mcp_url=case.mcp_url, one_write=one_write)).in_doubt == doubts


@pytest.mark.parametrize("value", [True, None, "refund", [print], [""], {"refund": False}])
async def test_option_must_list_names(framework, world, value):
    with pytest.raises(tenure.InvalidArgument, match="one_write must be a list of tool names"):
        await framework.run(AgentSpec(world.case().base_url, one_write=value), "Hello")


@pytest.mark.parametrize("one_write", [[], ["refund"]])
async def test_budget_stops_a_tool_only_with_one_write(framework, world, one_write):
    def ask_model():
        with tenure.metering.client() as client:
            client.post(f"{case.base_url}/chat/completions", json={"model": "gpt-5", "messages": [], "max_tokens": 900})

    case = world.case("refund")
    handler = handler_for(framework, "async", case, [tool(case, "refund", ask_model)], one_write=one_write)
    ended = await testing.run(handler, budget_tokens=10)
    assert isinstance(ended.exception, tenure.OverBudget)
    assert ended.in_doubt == (() if one_write else ("refund",))


async def run_langchain(case, tools, *middleware):
    async def handler(run):
        await create_agent(model_for(AgentSpec(case.base_url)), tools, middleware=middleware).ainvoke(HELLO)

    return await testing.run(handler)


@pytest.mark.parametrize("one_write", [[], ["refund"]])
async def test_inner_middleware_retries_only_with_one_write(world, one_write):
    case = world.case("refund", refund=[429])
    ended = await run_langchain(case, [tool(case, "refund")], TenureMiddleware(one_write=one_write), *tool_retry())
    assert (ended.state, case.done) == ("succeeded" if one_write else "held", one_write)


@pytest.mark.parametrize(
    ("over_http", "one_write", "is_held"),
    [(False, [], True), (False, ["notify"], False), (True, [], True), (True, ["notify"], True)],
)
async def test_langchain_trusts_an_mcp_rejection_without_accepted_requests(world, over_http, one_write, is_held):
    """LangChain connects inside each call, so over HTTP the tool has made requests that the server has accepted."""

    def reject():
        raise mcp.MCPError(-32021, "rejected")

    adapter = pytest.importorskip("langchain.mcp").MCPAdapter
    case = world.case("notify")
    case.before["notify"] = reject
    tools = await adapter(case.mcp_url if over_http else world.mcp_server()).list_tools()
    ended = await run_langchain(case, tools, TenureMiddleware(one_write=one_write))
    assert (ended.in_doubt, case.before) == (("notify",) if is_held else (), {})
