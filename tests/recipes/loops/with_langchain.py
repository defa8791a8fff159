"""An AgentSpec as a LangChain agent."""

import tenure
from langchain.agents import create_agent
from langchain.mcp import MCPAdapter
from langchain.tools import ToolException
from langchain_core.tools import tool as as_tool
from langchain_openai import ChatOpenAI
from tenure.frameworks.langchain import TenureMiddleware

ANSWER = ToolException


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
    middleware = [TenureMiddleware(key=spec.key)]
    options = {"system_prompt": spec.instructions, "name": spec.name, "middleware": middleware}
    return create_agent(model_for(spec), [*tools, *more_tools], **options)


async def run(spec, message, data=None):
    agent = build(spec, await MCPAdapter(spec.mcp_url).list_tools() if spec.mcp_url else ())
    if not spec.stream:
        history = [("ai", spec.question)] if spec.question else []
        return (await agent.ainvoke({"messages": [*history, message]}, context=data))["messages"][-1].text
    stream = agent.astream({"messages": [message]}, context=data, stream_mode="messages")
    return "".join([each.text async for each, about in stream if about["langgraph_node"] == "model"])


def run_sync(spec, message, data=None):
    return build(spec).invoke({"messages": [message]}, context=data)["messages"][-1].text
