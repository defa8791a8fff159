"""An AgentSpec as a LangChain agent."""

import mcp
import tenure
from langchain.agents import create_agent
from langchain.tools import ToolException
from langchain_core.tools import StructuredTool
from langchain_core.tools import tool as as_tool
from langchain_openai import ChatOpenAI
from tenure.frameworks.langchain import TenureMiddleware

ANSWER = ToolException
DATA = "context"


def model_for(spec):
    options = {}
    if spec.metered:
        clients = {"http_client": tenure.metering.client(), "http_async_client": tenure.metering.async_client()}
        options = {"max_completion_tokens": 100, **clients}
    return ChatOpenAI(
        model="gpt-5",
        base_url=spec.base_url,
        api_key="none",
        max_retries=0,
        stream_usage=True,
        use_responses_api=False,
        **options,
    )


def build(spec, more_tools=()):
    tools = [as_tool(each) for each in spec.tools]
    for each in tools:
        each.handle_tool_error = True
    middleware = [TenureMiddleware(key=spec.key, one_write=spec.one_write, varies=spec.varies)]
    options = {"system_prompt": spec.instructions, "name": spec.name, "middleware": middleware}
    return create_agent(model_for(spec), [*tools, *more_tools], **options)


async def list_mcp_tools(url):
    async def call(name, **arguments):
        async with mcp.Client(url) as client:
            result = await client.call_tool(name, arguments)
        if result.is_error:
            raise ToolException(result.content[0].text)
        return result.content[0].text

    def convert(tool):
        hints = tool.annotations.model_dump() if tool.annotations else {}
        options = {"args_schema": tool.input_schema, "metadata": hints, "handle_tool_error": True}
        return StructuredTool(name=tool.name, coroutine=lambda **given: call(tool.name, **given), **options)

    try:
        from langchain.mcp import MCPAdapter
    except ImportError:  # Older versions leave MCP to other packages.
        async with mcp.Client(url) as client:
            return list(map(convert, (await client.list_tools()).tools))
    return await MCPAdapter(url).list_tools()


async def run(spec, message, data=None):
    agent = build(spec, await list_mcp_tools(spec.mcp_url) if spec.mcp_url else ())
    if not spec.stream:
        history = [("ai", spec.question)] if spec.question else []
        return (await agent.ainvoke({"messages": [*history, message]}, context=data))["messages"][-1].text
    stream = agent.astream({"messages": [message]}, context=data, stream_mode="messages")
    return "".join([each.text async for each, about in stream if about["langgraph_node"] == "model"])


def run_sync(spec, message, data=None):
    return build(spec).invoke({"messages": [message]}, context=data)["messages"][-1].text


def sub_agent(spec):
    agent = build(spec)

    async def ask(message):
        return (await agent.ainvoke({"messages": [message]}))["messages"][-1].text

    return ask
