"""The agent of an `AgentSpec` in the OpenAI Agents SDK."""

import asyncio
import contextlib
import functools
import json

import agents
import openai
import tenure
from agents.mcp import MCPServerStreamableHttp
from tenure import metering
from tenure.frameworks.openai_agents import Runner

ANSWER = tenure.NotDone
DATA = "context"
# Older versions drop the hints of MCP tools, which are then all effects.
HAS_MCP_HINTS = tuple(map(int, agents.__version__.split(".")[:2])) >= (0, 24)


def explain(_, error):
    # The SDK keeps the details of invalid arguments from its errors, unless tool data may be logged.
    return f"{error}. Pass a case and a note."


async def invoke(function, _, arguments):
    return function(**json.loads(arguments))


def as_tool(function):
    if isinstance(function, functools.partial):  # `function_tool` rejects it.
        return agents.FunctionTool(function.__name__, function.__doc__, {}, functools.partial(invoke, function))
    return agents.function_tool(function, failure_error_function=explain)


def build(spec, client, servers=()):
    return agents.Agent(
        name=spec.name,
        instructions=spec.instructions,
        model=agents.OpenAIChatCompletionsModel("gpt-5", client),
        model_settings=agents.ModelSettings(max_tokens=100, include_usage=True),
        tools=list(map(as_tool, spec.tools)),
        mcp_servers=list(servers),
    )


def options_of(spec):
    return {"key": spec.key, "one_write": spec.one_write, "varies": spec.varies}


def connect(spec):
    http_client = metering.async_client() if spec.metered else None
    return openai.AsyncOpenAI(base_url=spec.base_url, api_key="test", max_retries=0, http_client=http_client)


async def run(spec, message, data=None):
    async with connect(spec) as client, contextlib.AsyncExitStack() as stack:
        servers = [MCPServerStreamableHttp({"url": spec.mcp_url}, client_session_timeout_seconds=60)]
        agent = build(spec, client, [await stack.enter_async_context(each) for each in servers if spec.mcp_url])
        if not spec.stream:
            if spec.question:
                message = [{"role": "assistant", "content": spec.question}, {"role": "user", "content": message}]
            return (await Runner.run(agent, message, context=data, **options_of(spec))).final_output
        result = Runner.run_streamed(agent, message, data, **options_of(spec))
        raw = [each.data async for each in result.stream_events() if each.type == "raw_response_event"]
        assert "".join(each.delta for each in raw if each.type == "response.output_text.delta") == result.final_output
        return result.final_output


def run_sync(spec, message, data=None):
    # The SDK leaves open the event loop that it creates for a thread.
    with asyncio.Runner() as runner:
        runner.get_loop()
        client = connect(spec)
        try:
            return Runner.run_sync(build(spec, client), message, context=data, **options_of(spec)).final_output
        finally:
            runner.run(client.close())


def sub_agent(spec):
    client = connect(spec)
    agent = build(spec, client)

    async def ask(message):
        async with client:
            return (await Runner.run(agent, message)).final_output

    return ask
