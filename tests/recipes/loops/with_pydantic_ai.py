"""An `AgentSpec` in pydantic-ai."""

import openai
from pydantic_ai import Agent, ModelResponse, ModelRetry, TextPart
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from tenure import metering
from tenure.frameworks.pydantic_ai import TenureDurability

ANSWER = ModelRetry
DATA = "deps"


def model(base_url, metered=False):
    http_client = metering.async_client() if metered else None
    client = openai.AsyncOpenAI(base_url=base_url, api_key="none", max_retries=0, http_client=http_client)
    return OpenAIChatModel("stand-in", provider=OpenAIProvider(openai_client=client), settings={"max_tokens": 100})


def build(spec):
    return Agent(
        model(spec.base_url, spec.metered),
        name=spec.name,
        instructions=spec.instructions,
        tools=spec.tools,
        toolsets=[MCPToolset(spec.mcp_url)] if spec.mcp_url else [],
        capabilities=[TenureDurability(key=spec.key, one_write=spec.one_write, varies=spec.varies)],
    )


async def run(spec, message, data=None):
    agent = build(spec)
    async with agent.model.client:
        if not spec.stream:
            history = [ModelResponse([TextPart(spec.question)])] if spec.question else None
            return (await agent.run(message, deps=data, message_history=history)).output
        async with agent.run_stream(message, deps=data) as result:
            return "".join([text async for text in result.stream_text(delta=True, debounce_by=None)])


def run_sync(spec, message, data=None):
    return build(spec).run_sync(message, deps=data).output


def sub_agent(spec):
    agent = build(spec)

    async def ask(message):
        async with agent.model.client:
            return (await agent.run(message)).output

    return ask
