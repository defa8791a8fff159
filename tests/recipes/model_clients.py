"""Calls to tests/recipes/provider_server.py through the real SDKs, LiteLLM and agent frameworks.

Each function imports its own library, so that an agent process loads only the one that it uses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from tests.recipes.provider_server import BEDROCK, CLAUDE, DEPLOYMENT, GEMINI, GPT, GPT_WITH_CACHE_WRITES, GROK, VLLM

KEY = "none"
OUTPUT_MAX = 1_000
SYSTEM = "Help the customers of a shop. " * 400
QUESTION = "Where are my orders?"
CACHED = {"type": "text", "text": SYSTEM, "cache_control": {"type": "ephemeral"}}


@dataclass(frozen=True)
class Call:
    """The settings of one call. ``http`` is an HTTP client for the SDK, or None for its default."""

    url: str
    model: str
    http: Any = None
    stream: bool = False
    retries: int = 0
    question: str = QUESTION
    fields: dict[str, Any] | None = None  # added to the body by the SDKs of OpenAI and Anthropic

    @property
    def messages(self) -> list[dict[str, Any]]:
        return [{"role": "user", "content": self.question}]


def order_status(order: int) -> str:
    """Return the status of an order."""
    return f"order {order} has shipped"


async def last(stream: Any) -> Any:
    return [each async for each in stream][-1]


def openai_client(call: Call) -> Any:
    import openai

    return openai.AsyncOpenAI(base_url=f"{call.url}/v1", api_key=KEY, http_client=call.http, max_retries=call.retries)


def anthropic_client(call: Call) -> Any:
    import anthropic

    return anthropic.AsyncAnthropic(base_url=call.url, api_key=KEY, http_client=call.http, max_retries=call.retries)


def gemini_client(call: Call) -> Any:
    from google import genai

    options = {"base_url": call.url, "httpx_async_client": call.http}
    if call.retries:
        options["retry_options"] = {"attempts": call.retries + 1, "initial_delay": 0.01}
    return genai.Client(api_key=KEY, vertexai=False, http_options=options)


# ---- one request each; the result carries the usage ------------------------------------------------------------------


async def chat(call: Call, sdk: Any = None) -> Any:
    options = {"stream": True, "stream_options": {"include_usage": True}} if call.stream else {}
    messages = [{"role": "system", "content": SYSTEM}, *call.messages]
    create = (sdk or openai_client(call)).chat.completions.create
    answer = await create(
        model=call.model, messages=messages, max_completion_tokens=OUTPUT_MAX, extra_body=call.fields, **options
    )
    return await last(answer) if call.stream else answer


async def azure(call: Call) -> Any:
    import openai

    address = {"azure_endpoint": call.url, "azure_deployment": DEPLOYMENT, "api_version": "2024-10-21"}
    return await chat(call, openai.AsyncAzureOpenAI(**address, api_key=KEY, http_client=call.http))


async def responses(call: Call) -> Any:
    answer = await openai_client(call).responses.create(
        model=call.model,
        instructions=SYSTEM,
        input=call.question,
        max_output_tokens=OUTPUT_MAX,
        stream=call.stream,
        extra_body=call.fields,
    )
    return (await last(answer)).response if call.stream else answer


async def messages(call: Call) -> Any:
    api = anthropic_client(call).messages
    request = {"model": call.model, "system": [CACHED], "messages": call.messages, "max_tokens": OUTPUT_MAX}
    request["extra_body"] = call.fields
    if not call.stream:
        return await api.create(**request)
    async with api.stream(**request) as stream:
        return await stream.get_final_message()


async def gemini(call: Call) -> Any:
    client = gemini_client(call)
    config = {"system_instruction": SYSTEM, "max_output_tokens": OUTPUT_MAX}
    request = {"model": call.model, "contents": call.question, "config": config}
    if call.stream:
        return await last(await client.aio.models.generate_content_stream(**request))
    return await client.aio.models.generate_content(**request)


async def converse(call: Call) -> Any:
    """Call Bedrock. boto3 accepts no HTTP client, so it can be metered only by a reservation around the call."""
    import boto3
    from botocore.config import Config

    def send() -> Any:
        request = {
            "modelId": call.model,
            "system": [{"text": SYSTEM}, {"cachePoint": {"type": "default"}}],
            "messages": [{"role": "user", "content": [{"text": call.question}]}],
            "inferenceConfig": {"maxTokens": OUTPUT_MAX},
        }
        client = boto3.client(
            "bedrock-runtime", "us-east-1", endpoint_url=call.url, aws_access_key_id=KEY, aws_secret_access_key=KEY,
            config=Config(retries={"total_max_attempts": call.retries + 1}),
        )  # fmt: skip
        with closing(client):
            if call.stream:
                return list(client.converse_stream(**request)["stream"])[-1]["metadata"]
            return client.converse(**request)

    return await asyncio.to_thread(send)


async def litellm(call: Call) -> Any:
    import litellm
    from litellm.llms.custom_httpx.http_handler import AsyncHTTPHandler

    route, path = {
        GPT: ("openai", "/v1"), CLAUDE: ("anthropic", ""), GEMINI: ("gemini", "/v1beta"), GROK: ("xai", "/v1"),
        VLLM: ("hosted_vllm", "/v1"), BEDROCK: ("bedrock/converse", ""),
    }[call.model]  # fmt: skip
    options: dict[str, Any] = {"api_key": KEY}
    if call.model == BEDROCK:
        options = {"aws_access_key_id": KEY, "aws_secret_access_key": KEY, "aws_region_name": "us-east-1"}
    if call.stream:
        options |= {"stream": True, "stream_options": {"include_usage": True}}
    system = [CACHED] if call.model in (CLAUDE, BEDROCK) else SYSTEM
    answer = await litellm.acompletion(
        f"{route}/{call.model}", [{"role": "system", "content": system}, *call.messages], api_base=call.url + path,
        max_tokens=OUTPUT_MAX, max_retries=call.retries,
        client=openai_client(call) if call.model == GPT else AsyncHTTPHandler(client=call.http), **options,
    )  # fmt: skip
    return await last(answer) if call.stream else answer


# ---- tool loops of three requests each; the result is a list of objects that carry the usage -------------------------


async def openai_agents(call: Call) -> list[Any]:
    import agents

    agent = agents.Agent(
        name="support", instructions=SYSTEM, tools=[agents.function_tool(order_status)],
        model=agents.OpenAIResponsesModel(call.model, openai_client(call)),
        model_settings=agents.ModelSettings(max_tokens=OUTPUT_MAX),
    )  # fmt: skip
    if call.stream:
        result = agents.Runner.run_streamed(agent, call.question)
        await last(result.stream_events())
    else:
        result = await agents.Runner.run(agent, call.question)
    return [result.context_wrapper.usage]


async def pydantic_ai(call: Call) -> list[Any]:
    from pydantic_ai import Agent

    model: Any
    if call.model == CLAUDE:
        from pydantic_ai.models.anthropic import AnthropicModel
        from pydantic_ai.providers.anthropic import AnthropicProvider

        model = AnthropicModel(call.model, provider=AnthropicProvider(anthropic_client=anthropic_client(call)))
    elif call.model == GEMINI:
        from pydantic_ai.models.google import GoogleModel
        from pydantic_ai.providers.google import GoogleProvider

        model = GoogleModel(call.model, provider=GoogleProvider(client=gemini_client(call)))
    else:
        from pydantic_ai.models.openai import OpenAIChatModel
        from pydantic_ai.providers.openai import OpenAIProvider

        model = OpenAIChatModel(call.model, provider=OpenAIProvider(openai_client=openai_client(call)))
    settings = {"max_tokens": OUTPUT_MAX, "anthropic_cache_instructions": True}
    agent = Agent(model, instructions=SYSTEM, tools=[order_status], model_settings=settings)
    if not call.stream:
        return [await agent.run(call.question)]
    async with agent.run_stream(call.question) as result:
        await result.get_output()
    return [result]


async def langgraph(call: Call) -> list[Any]:
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode, tools_condition

    options = {"model": call.model, "api_key": KEY, "http_async_client": call.http, "max_retries": call.retries}
    options |= {"max_tokens": OUTPUT_MAX, "streaming": call.stream, "stream_usage": True}
    if call.model == CLAUDE:
        from langchain_anthropic import ChatAnthropic

        model = ChatAnthropic(base_url=call.url, **options)
        system = [CACHED]
    else:
        from langchain_openai import ChatOpenAI

        model = ChatOpenAI(base_url=f"{call.url}/v1", **options)
        system = SYSTEM

    async def ask(state: dict[str, Any]) -> dict[str, Any]:
        return {"messages": [await model.bind_tools([order_status]).ainvoke(state["messages"])]}

    graph = StateGraph(MessagesState).add_node("model", ask).add_node("tools", ToolNode([order_status]))
    graph.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
    state = await graph.compile().ainvoke({"messages": [("system", system), ("user", call.question)]})
    return [message for message in state["messages"] if message.type == "ai"]


Client = Callable[[Call], Awaitable[Any]]

SDKS: list[tuple[Client, str]] = [
    *((chat, model) for model in (GPT, GPT_WITH_CACHE_WRITES, GROK, VLLM)),
    *((responses, model) for model in (GPT, GPT_WITH_CACHE_WRITES)),
    (messages, CLAUDE),
    (gemini, GEMINI),
]
LITELLM: list[tuple[Client, str]] = [(litellm, model) for model in (GPT, CLAUDE, GEMINI, GROK, VLLM, BEDROCK)]
FRAMEWORKS: list[tuple[Client, str]] = [
    (openai_agents, GPT),
    *((pydantic_ai, model) for model in (GPT, CLAUDE, GEMINI)),
    *((langgraph, model) for model in (GPT, CLAUDE)),
]
