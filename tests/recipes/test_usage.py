"""The usage that real SDKs and frameworks return for canned responses in each provider's wire format.

Expected amounts are millionths of a dollar: tokens times the price per million.
"""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from tenure._base import notices
from tenure._base.errors import UnsupportedType
from tenure._models.metering.usage import Price, read_usage

pytest.importorskip("anthropic", reason="make test-frameworks")

HELLO = [{"role": "user", "content": "hello"}]
SONNET = "claude-sonnet-4-5"
BEDROCK_SONNET = "us.anthropic.claude-sonnet-4-5-20250929-v1:0"
GPT_4O_PRICE = Price(input=2.5, output=10, cache_read=1.25)
GROK_PRICE = Price(input=3, output=15, cache_read=0.75)
SONNET_PRICE = Price(input=3, output=15, cache_read=0.3)
FLASH_PRICE = Price(input=0.3, output=2.5, cache_read=0.03)
BEDROCK_PRICE = Price(input=3.3, output=16.5, cache_read=0.33)


def completion(model, usage, **more):
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "hi"}}
    return {
        "id": "1",
        "object": "chat.completion",
        "created": 1,
        "model": model,
        "choices": [choice],
        "usage": usage,
        **more,
    }


def chat_usage(total):
    return {
        "prompt_tokens": 1000,
        "completion_tokens": 100,
        "total_tokens": total,
        "prompt_tokens_details": {"cached_tokens": 600},
        "completion_tokens_details": {"reasoning_tokens": 40},
    }


CHAT = completion("gpt-4o-2024-08-06", chat_usage(1100))
CHAT_COST = (1000 + 750 + 1000, 1100)
PRIORITY = {**CHAT, "service_tier": "priority"}
PRIORITY_COST = (1700 + 1275 + 1700, 1100)
GROK = completion("grok-4-0709", chat_usage(1140))
GROK_COST = (1200 + 450 + 2100, 1140)
TEXT = {"type": "output_text", "text": "hi", "annotations": []}
RESPONSE = {
    "id": "resp_1",
    "object": "response",
    "created_at": 1,
    "status": "completed",
    "model": "gpt-4o-2024-08-06",
    "output": [{"type": "message", "id": "msg_1", "role": "assistant", "status": "completed", "content": [TEXT]}],
    "usage": {
        "input_tokens": 1000,
        "output_tokens": 100,
        "total_tokens": 1100,
        "input_tokens_details": {"cached_tokens": 600, "cache_write_tokens": 0},
        "output_tokens_details": {"reasoning_tokens": 40},
    },
}
SEARCH = {"type": "web_search_call", "id": "ws_1", "status": "completed", "action": {"type": "search", "query": "a"}}
SEARCHED = {**RESPONSE, "output": [SEARCH, *RESPONSE["output"]]}
SEARCHED_COST = (2750 + 10_000, 1100)
CLAUDE = {
    "id": "msg_1",
    "type": "message",
    "role": "assistant",
    "model": "claude-sonnet-4-5-20250929",
    "content": [{"type": "text", "text": "hi"}],
    "stop_reason": "end_turn",
    "usage": {
        "input_tokens": 100,
        "output_tokens": 10,
        "cache_read_input_tokens": 1000,
        "cache_creation_input_tokens": 400,
        "cache_creation": {"ephemeral_5m_input_tokens": 300, "ephemeral_1h_input_tokens": 100},
        "service_tier": "standard",
    },
}
CLAUDE_COST = (300 + 150 + 300 + 1125 + 600, 1510)
COMPACTION = {
    "type": "compaction",
    "input_tokens": 180_000,
    "output_tokens": 3_500,
    "cache_read_input_tokens": 0,
    "cache_creation_input_tokens": 0,
}
COMPACTED = {
    **CLAUDE,
    "usage": {
        **CLAUDE["usage"],
        "iterations": [COMPACTION, {**CLAUDE["usage"], "type": "message"}],
        "server_tool_use": {"web_search_requests": 2, "web_fetch_requests": 0},
    },
}
COMPACTED_COST = (2475 + 540_000 + 52_500 + 20_000, 1510 + 183_500)
GEMINI = {
    "modelVersion": "gemini-2.5-flash",
    "candidates": [{"content": {"role": "model", "parts": [{"text": "hi"}]}, "finishReason": "STOP"}],
    "usageMetadata": {
        "promptTokenCount": 1000,
        "cachedContentTokenCount": 600,
        "candidatesTokenCount": 20,
        "thoughtsTokenCount": 80,
        "totalTokenCount": 1100,
        "promptTokensDetails": [{"modality": "TEXT", "tokenCount": 1000}],
    },
}
GEMINI_COST = (120 + 18 + 250, 1100)
CONVERSE = {
    "output": {"message": {"role": "assistant", "content": [{"text": "hi"}]}},
    "stopReason": "end_turn",
    "metrics": {"latencyMs": 1},
    "usage": {
        "inputTokens": 100,
        "outputTokens": 10,
        "cacheReadInputTokens": 1000,
        "cacheWriteInputTokens": 400,
        "totalTokens": 1510,
    },
}
CONVERSE_COST = (330 + 165 + 330 + 1650, 1510)
AWS = {"aws_access_key_id": "none", "aws_secret_access_key": "none"}


@pytest.fixture(autouse=True)
def without_warnings(caplog):
    caplog.set_level("WARNING", "tenure")  # Celery's test worker raises the level of the root logger.
    notices.warn_once.cache_clear()
    yield
    assert not [record.getMessage() for record in caplog.get_records("call") if record.name == "tenure"]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        answer = self.server.answer
        if streams := isinstance(answer, list):
            names = [f"event: {each['type']}\n" if "type" in each else "" for each in answer]
            body = "".join(f"{name}data: {json.dumps(each)}\n\n" for name, each in zip(names, answer, strict=True))
        else:
            body = json.dumps(answer)
        self.send_response(200)
        self.send_header("content-type", "text/event-stream" if streams else "application/json")
        self.send_header("content-length", str(len(body)))
        for name, value in self.server.extra_headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def serve():
    """Return a function that sets the next response, or a list of events, and returns the server's URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()

        def answer_with(answer, headers=None):
            server.answer = answer
            server.extra_headers = headers or {}
            return f"http://127.0.0.1:{server.server_port}"

        yield answer_with
        server.shutdown()


def check(cost, price, response, *usages, model=None):
    """Check a response by the price list and by an explicit price, and then the parts of it that name no model."""
    assert read_usage(response, None, model=model) == cost
    for usage in (response, *usages):
        assert read_usage(usage, price, model=model) == cost


def test_openai_usage_is_priced(serve):
    from openai import OpenAI

    with OpenAI(base_url=serve(CHAT), api_key="none") as client:
        for answer, cost, price in ((CHAT, CHAT_COST, GPT_4O_PRICE), (GROK, GROK_COST, GROK_PRICE)):
            serve(answer)
            response = client.chat.completions.create(model="any", messages=HELLO)
            check(cost, price, response, response.usage, response.model_dump())
        serve([{**PRIORITY, "object": "chat.completion.chunk", "choices": []}])
        *_, last = client.chat.completions.create(model="any", messages=HELLO, stream=True)
        assert read_usage(last, None) == PRIORITY_COST
        serve(SEARCHED)
        check(SEARCHED_COST, GPT_4O_PRICE, client.responses.create(model="any", input="hello"))
        serve([{"type": "response.completed", "sequence_number": 1, "response": SEARCHED}])
        *_, last = client.responses.create(model="any", input="hello", stream=True)
        check(SEARCHED_COST, GPT_4O_PRICE, last)
        data = [{"object": "embedding", "index": 0, "embedding": [0.5]}]
        serve({"model": "text-embedding-3-small", "data": data, "usage": {"prompt_tokens": 1000, "total_tokens": 1000}})
        check((20, 1000), Price(input=0.02, output=0), client.embeddings.create(model="any", input="hello"))


CLAUDE_EVENTS = [
    {"type": "message_start", "message": {**CLAUDE, "content": [], "usage": {**CLAUDE["usage"], "output_tokens": 1}}},
    {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": "hi"}},
    {"type": "content_block_stop", "index": 0},
    {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 10}},
    {"type": "message_stop"},
]


def test_anthropic_usage_is_priced(serve):
    from anthropic import Anthropic

    request = {"model": "any", "max_tokens": 10, "messages": HELLO}
    with Anthropic(base_url=serve(CLAUDE), api_key="none") as client:
        response = client.messages.create(**request)
        check(CLAUDE_COST, SONNET_PRICE, response, response.usage, response.model_dump())
        serve(COMPACTED)
        check(COMPACTED_COST, SONNET_PRICE, client.beta.messages.create(**request))
        serve(CLAUDE_EVENTS)
        with client.messages.stream(**request) as stream:
            *_, last = stream
            check(CLAUDE_COST, SONNET_PRICE, last, stream.get_final_message())
        for event in client.messages.create(**request, stream=True):
            with pytest.raises(UnsupportedType, match="final message"):
                read_usage(event, SONNET_PRICE)


def test_gemini_usage_is_priced(serve):
    from google import genai

    with genai.Client(api_key="none", vertexai=False, http_options={"base_url": serve(GEMINI)}) as client:
        response = client.models.generate_content(model="any", contents="hello")
        check(GEMINI_COST, FLASH_PRICE, response, response.usage_metadata, response.model_dump())
        grounded = {**GEMINI["candidates"][0], "groundingMetadata": {"webSearchQueries": ["a", "b"]}}
        serve({**GEMINI, "candidates": [grounded]})
        check((388 + 35_000, 1100), FLASH_PRICE, client.models.generate_content(model="any", contents="hello"))


@pytest.fixture
def bedrock(serve):
    import boto3

    client = boto3.client("bedrock-runtime", region_name="us-east-1", endpoint_url=serve(CONVERSE), **AWS)
    yield client
    client.close()


def test_bedrock_usage_is_priced(serve, bedrock):
    response = bedrock.converse(modelId=BEDROCK_SONNET, messages=[{"role": "user", "content": [{"text": "hello"}]}])
    check(CONVERSE_COST, BEDROCK_PRICE, response, response["usage"], model=BEDROCK_SONNET)
    counts = {"input": "100", "output": "10", "cache-read-input": "1000", "cache-write-input": "400"}
    serve(CLAUDE, {f"X-Amzn-Bedrock-{name}-Token-Count": count for name, count in counts.items()})
    response = bedrock.invoke_model(modelId=BEDROCK_SONNET, body=b"{}")
    check(CONVERSE_COST, BEDROCK_PRICE, response, model=BEDROCK_SONNET)
    # Only the body shows that 100 of the writes are kept for an hour.
    check((330 + 165 + 330 + 1238 + 660, 1510), BEDROCK_PRICE, json.load(response["body"]), model=BEDROCK_SONNET)


@pytest.mark.parametrize(
    ("model", "answer", "cost", "price"),
    [
        ("openai/gpt-4o", CHAT, CHAT_COST, GPT_4O_PRICE),
        ("openai/gpt-4o", PRIORITY, PRIORITY_COST, Price(input=4.25, output=17, cache_read=2.125)),
        ("xai/grok-4", GROK, GROK_COST, GROK_PRICE),
        ("hosted_vllm/gpt-4o", CHAT, CHAT_COST, GPT_4O_PRICE),
        (f"anthropic/{SONNET}", CLAUDE, CLAUDE_COST, SONNET_PRICE),
        (f"anthropic/{SONNET}", COMPACTED, COMPACTED_COST, SONNET_PRICE),
        ("gemini/gemini-2.5-flash", GEMINI, GEMINI_COST, FLASH_PRICE),
        (f"bedrock/converse/{BEDROCK_SONNET}", CONVERSE, CONVERSE_COST, BEDROCK_PRICE),
    ],
)
def test_litellm_usage_is_priced(serve, model, answer, cost, price):
    import litellm

    keys = {**AWS, "aws_region_name": "us-east-1"} if answer is CONVERSE else {"api_key": "none"}
    response = litellm.completion(model=model, messages=HELLO, api_base=serve(answer), **keys)
    check(cost, price, response, response.model_dump())


def test_langchain_usage_is_priced(serve, bedrock):
    from langchain_anthropic import ChatAnthropic
    from langchain_aws import ChatBedrockConverse
    from langchain_google_genai import ChatGoogleGenerativeAI
    from langchain_openai import ChatOpenAI

    local = {"base_url": serve(CHAT), "api_key": "none"}
    openai = ChatOpenAI(model="gpt-4o", **local)
    claude = ChatAnthropic(model=SONNET, **local)
    converse = ChatBedrockConverse(model=BEDROCK_SONNET, client=bedrock, bedrock_client=bedrock)
    for model, answer, cost, price in (
        (openai, CHAT, CHAT_COST, GPT_4O_PRICE),
        (openai, PRIORITY, PRIORITY_COST, Price(input=4.25, output=17, cache_read=2.125)),
        (openai, GROK, GROK_COST, GROK_PRICE),
        (claude, CLAUDE, CLAUDE_COST, SONNET_PRICE),
        (ChatGoogleGenerativeAI(model="gemini-2.5-flash", **local), GEMINI, GEMINI_COST, FLASH_PRICE),
        (converse, CONVERSE, CONVERSE_COST, BEDROCK_PRICE),
    ):
        serve(answer)
        message = model.invoke("hello")
        check(cost, price, message, message.usage_metadata, message.model_dump())
    serve(COMPACTED)
    check(COMPACTED_COST, SONNET_PRICE, claude.invoke("hello"))
    serve(SEARCHED)
    check(SEARCHED_COST, GPT_4O_PRICE, ChatOpenAI(model="gpt-4o", use_responses_api=True, **local).invoke("hello"))


def pydantic_ai_model(name, url, bedrock):
    from pydantic_ai.models import anthropic, google, openai
    from pydantic_ai.models.bedrock import BedrockConverseModel
    from pydantic_ai.providers.anthropic import AnthropicProvider
    from pydantic_ai.providers.bedrock import BedrockProvider
    from pydantic_ai.providers.google import GoogleProvider
    from pydantic_ai.providers.openai import OpenAIProvider

    if name == BEDROCK_SONNET:
        return BedrockConverseModel(name, provider=BedrockProvider(bedrock_client=bedrock))
    kind, provider = {
        "gpt-4o": (openai.OpenAIChatModel, OpenAIProvider),
        SONNET: (anthropic.AnthropicModel, AnthropicProvider),
        "gemini-2.5-flash": (google.GoogleModel, GoogleProvider),
    }[name]
    return kind(name, provider=provider(base_url=url, api_key="none"))


@pytest.mark.parametrize(
    ("model", "answer", "cost", "price"),
    [
        ("gpt-4o", CHAT, CHAT_COST, GPT_4O_PRICE),
        (SONNET, CLAUDE, CLAUDE_COST, SONNET_PRICE),
        (SONNET, COMPACTED, COMPACTED_COST, SONNET_PRICE),
        ("gemini-2.5-flash", GEMINI, GEMINI_COST, FLASH_PRICE),
        (BEDROCK_SONNET, CONVERSE, CONVERSE_COST, BEDROCK_PRICE),
    ],
)
async def test_pydantic_ai_usage_is_priced(serve, bedrock, model, answer, cost, price):
    from pydantic_ai import Agent

    agent = Agent(pydantic_ai_model(model, serve(answer), bedrock), model_settings={"max_tokens": 100})
    result = await agent.run("hello")
    check(cost, price, result, result.response)
    check(cost, price, result.usage, result.response.usage, model=model)
    assert read_usage(result.usage, None) == cost
    # The earlier responses in a history were paid for by the run that made them.
    check(cost, price, await agent.run("again", message_history=result.all_messages()))


async def test_pydantic_ai_prices_xai_behind_proxy(serve, bedrock, caplog):
    from pydantic_ai import Agent

    result = await Agent(pydantic_ai_model("gpt-4o", serve(GROK), bedrock)).run("hello")
    check(GROK_COST, GROK_PRICE, result, result.response)
    assert "includes reasoning" in caplog.text
    caplog.clear()


def chunks(answer):
    choice = {"index": 0, "finish_reason": "stop", "delta": {"role": "assistant", "content": "hi"}}
    chunk = {**answer, "object": "chat.completion.chunk"}
    return [{**chunk, "choices": [choice], "usage": None}, {**chunk, "choices": []}]


# As in Anthropic's API, the last counts repeat the input without the retention of its cache writes.
LAST_COUNTS = {name: count for name, count in CLAUDE["usage"].items() if name.endswith("tokens")}
CLAUDE_STREAM = [{**each, "usage": LAST_COUNTS} if "usage" in each else each for each in CLAUDE_EVENTS]


@pytest.mark.parametrize(
    ("model", "events", "cost"),
    [
        ("gpt-4o", chunks(CHAT), CHAT_COST),
        (SONNET, CLAUDE_STREAM, CLAUDE_COST),
        ("gemini-2.5-flash", [GEMINI], GEMINI_COST),
    ],
)
@pytest.mark.parametrize("framework", ["litellm", "langchain", "pydantic-ai"])
async def test_framework_stream_usage_is_priced(serve, bedrock, caplog, framework, model, events, cost):
    provider = {"gpt-4o": "openai", SONNET: "anthropic"}.get(model)
    url = serve(events)
    if framework == "litellm":
        import litellm

        options = {"api_base": url, "api_key": "none", "stream": True, "stream_options": {"include_usage": True}}
        *_, last = litellm.completion(model=f"{provider or 'gemini'}/{model}", messages=HELLO, **options)
    elif framework == "langchain":
        from langchain_anthropic import ChatAnthropic
        from langchain_google_genai import ChatGoogleGenerativeAI
        from langchain_openai import ChatOpenAI

        kind = {"openai": ChatOpenAI, "anthropic": ChatAnthropic, None: ChatGoogleGenerativeAI}[provider]
        first, *others = kind(model=model, base_url=url, api_key="none").stream("hello")
        last = sum(others, first)
    else:
        from pydantic_ai import Agent

        async with Agent(pydantic_ai_model(model, url, bedrock)).run_stream("hello") as last:
            await last.get_output()
    if (framework, model) == ("langchain", SONNET):  # LangChain drops the event that shows the retention
        assert read_usage(last, None) == (300 + 150 + 300 + 1500, 1510)
        assert "omits one-hour cache writes" in caplog.text
        caplog.clear()
    else:
        assert read_usage(last, None) == cost


def test_langchain_stream_without_input_usage_is_rejected(serve):
    from langchain_anthropic import ChatAnthropic

    first, *others = ChatAnthropic(model=SONNET, base_url=serve(CLAUDE_EVENTS), api_key="none").stream("hello")
    with pytest.raises(UnsupportedType, match="without its input"):
        read_usage(sum(others, first), None)


async def test_pydantic_ai_counts_an_agent_that_a_tool_calls(serve, bedrock):
    from pydantic_ai import Agent, RunContext
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import FunctionModel
    from pydantic_ai.usage import RequestUsage

    def respond(messages, _):
        part = ToolCallPart("delegate") if len(messages) == 1 else TextPart("done")
        return ModelResponse([part], usage=RequestUsage(input_tokens=1000, output_tokens=100))

    agent = Agent(FunctionModel(respond, model_name="gpt-4o-mini"))

    @agent.tool
    async def delegate(context: RunContext) -> str:
        inner = Agent(pydantic_ai_model("gpt-4o", serve(CHAT), bedrock))
        return (await inner.run("hello", usage=context.usage)).output

    assert read_usage(await agent.run("hello"), None) == (2 * (150 + 60) + 2750, 3300)


async def test_openai_agents_sdk_usage_is_priced(serve):
    from agents import Agent, OpenAIChatCompletionsModel, OpenAIResponsesModel, RunConfig, Runner
    from agents.usage import Usage
    from openai import AsyncOpenAI

    async with AsyncOpenAI(base_url=serve(CHAT), api_key="none") as client:

        async def run(kind, answer):
            serve(answer)
            agent = Agent(name="test", model=kind("any", client))
            return await Runner.run(agent, "hello", run_config=RunConfig(tracing_disabled=True))

        result = await run(OpenAIChatCompletionsModel, GROK)
        check(GROK_COST, GROK_PRICE, result, result.context_wrapper.usage, result.raw_responses[0], model="grok-4")
        check(SEARCHED_COST, GPT_4O_PRICE, await run(OpenAIResponsesModel, SEARCHED), model="gpt-4o")
        with pytest.raises(UnsupportedType):
            read_usage(await run(OpenAIChatCompletionsModel, {**CHAT, "usage": None}), GPT_4O_PRICE)

    # Together, but not each alone, these requests exceed the threshold for long prompts.
    usage = Usage()
    for _ in range(2):
        usage.add(Usage(requests=1, input_tokens=200_000, output_tokens=100, total_tokens=200_100))
    assert read_usage(usage, None, model="gpt-5.4") == (2 * (500_000 + 1500), 400_200)
