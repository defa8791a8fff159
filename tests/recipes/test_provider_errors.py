"""Real SDKs and frameworks get each provider's error responses from a local server (``make test-frameworks``)."""

from __future__ import annotations

import asyncio
import binascii
import json
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from tenure import providers
from tenure._inspection.codec.exceptions import decode_error, encode_error
from tenure._jobs.library_errors.provider_errors import classify

QUESTION: Any = [{"role": "user", "content": "hi"}]
FAILS = None
# LiteLLM warns while it is imported.
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def package(name: str) -> Any:
    return pytest.importorskip(name, reason="make test-frameworks")


@dataclass
class Reply:
    status: int
    body: Any
    headers: dict[str, str] = field(default_factory=dict)


class Server(ThreadingHTTPServer):
    reply: Reply
    requests = 0


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests += 1
        reply = self.server.reply
        body = reply.body if isinstance(reply.body, bytes) else json.dumps(reply.body).encode()
        self.send_response(reply.status)
        for name, value in {"content-type": "application/json", "content-length": len(body), **reply.headers}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args: Any) -> None:
        pass


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """A server on loopback. The clients cannot reach any other address."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name in ("LITELLM_LOCAL_MODEL_COST_MAP", "AWS_EC2_METADATA_DISABLED", "OPENAI_AGENTS_DISABLE_TRACING"):
        monkeypatch.setenv(name, "true")
    resolve = socket.getaddrinfo

    def resolve_loopback(host: Any, *args: Any, **options: Any) -> Any:
        if host not in ("127.0.0.1", b"127.0.0.1"):
            raise socket.gaierror(f"{host} is not on loopback")
        return resolve(host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_loopback)
    with Server(("127.0.0.1", 0), Handler) as started:
        thread = threading.Thread(target=started.serve_forever, args=(0.01,))
        thread.start()
        yield started
        started.shutdown()
        thread.join()


def events(*sent: dict[str, Any]) -> Reply:
    text = "".join(
        (f"event: {each['type']}\n" if "type" in each else "") + f"data: {json.dumps(each)}\n\n" for each in sent
    )
    # The headers of a stream report its limits as they were before the error.
    headers = {"x-ratelimit-remaining-requests": "0", "x-ratelimit-reset-requests": "30s"}
    return Reply(200, text.encode(), {"content-type": "text/event-stream", **headers})


def openai_error(code: str | None, message: str = "No.", kind: str = "requests") -> dict[str, Any]:
    return {"error": {"message": message, "type": kind, "param": None, "code": code}}


def anthropic_error(kind: str, **more: Any) -> dict[str, Any]:
    return {"type": "error", "error": {"type": kind, "message": "No.", **more}}


def gemini_error(status: int, name: str, message: str, *details: Any) -> Reply:
    return Reply(status, {"error": {"code": status, "message": message, "status": name, "details": details}})


def bedrock_stream_error(kind: str) -> Reply:
    """Return an exception in AWS's binary event stream."""
    fields = {b":message-type": b"exception", b":exception-type": kind.encode(), b":content-type": b"application/json"}
    headers = b"".join(bytes([len(k)]) + k + b"\x07" + struct.pack(">H", len(v)) + v for k, v in fields.items())
    payload = b'{"message": "No."}'
    message = struct.pack(">II", len(headers) + len(payload) + 16, len(headers))
    message += struct.pack(">I", binascii.crc32(message)) + headers + payload
    message += struct.pack(">I", binascii.crc32(message))
    return Reply(200, message, {"content-type": "application/vnd.amazon.eventstream"})


# Clients. Each takes the server's address and whether to stream.


def consume(answer: Any, stream: bool) -> None:
    if stream:
        list(answer)


def openai_chat(url: str, stream: bool) -> None:
    with package("openai").OpenAI(base_url=url, api_key="k", max_retries=0) as client:
        consume(client.chat.completions.create(model="gpt-5", messages=QUESTION, stream=stream), stream)


def anthropic_messages(url: str, stream: bool) -> None:
    with package("anthropic").Anthropic(base_url=url, api_key="k", max_retries=0) as client:
        consume(client.messages.create(model="claude", max_tokens=9, messages=QUESTION, stream=stream), stream)


def genai(url: str, stream: bool) -> None:
    with package("google.genai").Client(api_key="k", http_options={"base_url": url}) as client:
        call = client.models.generate_content_stream if stream else client.models.generate_content
        consume(call(model="gemini-2.5-pro", contents="hi"), stream)


def bedrock_client(url: str) -> Any:
    config = package("botocore.config").Config(retries={"total_max_attempts": 1})
    keys = {"aws_access_key_id": "k", "aws_secret_access_key": "s", "region_name": "us-east-1"}
    return package("boto3").client("bedrock-runtime", endpoint_url=url, config=config, **keys)


def boto3(url: str, stream: bool) -> None:
    client = bedrock_client(url)
    request = {"modelId": "m", "messages": [{"role": "user", "content": [{"text": "hi"}]}]}
    consume(client.converse_stream(**request)["stream"] if stream else client.converse(**request), stream)


def litellm(model: str) -> Callable[[str, bool], None]:
    def call(url: str, stream: bool) -> None:
        options = {"api_base": url, "api_key": "k", "max_retries": 0, "stream": stream}
        consume(package("litellm").completion(model=model, messages=QUESTION, **options), stream)

    return call


def langchain(module: str, name: str, **options: Any) -> Callable[[str, bool], None]:
    def call(url: str, stream: bool) -> None:
        model = getattr(package(module), name)(base_url=url, api_key="k", **{"max_retries": 0, **options})
        consume(model.stream("hi") if stream else model.invoke("hi"), stream)

    return call


def pydantic_ai(vendor: str, name: str) -> Callable[[str, bool], None]:
    async def call(url: str, stream: bool) -> None:
        make = getattr(package(vendor.lower()), f"Async{vendor}")
        async with make(base_url=url, api_key="k", max_retries=0) as client:
            provider = getattr(package(f"pydantic_ai.providers.{vendor.lower()}"), f"{vendor}Provider")
            model = getattr(package(f"pydantic_ai.models.{vendor.lower()}"), name)
            agent = package("pydantic_ai").Agent(model("m", provider=provider(**{f"{vendor.lower()}_client": client})))
            if stream:
                async with agent.run_stream("hi") as result:
                    await result.get_output()
            else:
                await agent.run("hi")

    return lambda url, stream: asyncio.run(call(url, stream))


def openai_agents(url: str, stream: bool) -> None:
    async def call() -> None:
        agents = package("agents")
        async with package("openai").AsyncOpenAI(base_url=url, api_key="k", max_retries=0) as client:
            agent = agents.Agent(name="a", model=agents.OpenAIResponsesModel("gpt-5", client))
            config = agents.RunConfig(tracing_disabled=True)
            if stream:
                async for _ in agents.Runner.run_streamed(agent, "hi", run_config=config).stream_events():
                    pass
            else:
                await agents.Runner.run(agent, "hi", run_config=config)

    asyncio.run(call())


def plain_http(name: str) -> Callable[[str, bool], None]:
    return lambda url, stream: package(name).post(f"{url}/v1/chat/completions", timeout=10).raise_for_status()


# Replies, each with the expected delay in seconds. 0 is a deferral that names no delay.

SOON = {"retry-after": "7"}
RESETS = {
    "x-ratelimit-remaining-requests": "7000",
    "x-ratelimit-reset-requests": "7h12m",
    "x-ratelimit-remaining-tokens": "41",
    "x-ratelimit-reset-tokens": "1.8s",
}
TOO_LARGE = "Request too large for gpt-5 on tokens per min (TPM): Limit 30000, Requested 45000."
NO_CREDITS = "Your team has either used all available credits or reached its monthly spending limit."
OPENAI = {
    "throttled": (Reply(429, openai_error("rate_limit_exceeded"), SOON), 7),
    "no quota": (Reply(429, openai_error("insufficient_quota"), SOON), FAILS),
    "no quota by type": (Reply(429, openai_error(None, kind="insufficient_quota")), FAILS),
    "spend limit": (Reply(429, openai_error("project_spend_limit_exceeded")), FAILS),
    "too large": (Reply(429, openai_error("rate_limit_exceeded", TOO_LARGE, "tokens"), RESETS), FAILS),
    "do not retry": (Reply(429, openai_error("rate_limit_exceeded"), {"x-should-retry": "false"}), FAILS),
    "bad request": (Reply(400, openai_error("invalid_value", "Unknown type: overloaded_error")), FAILS),
    "server error": (Reply(500, openai_error("server_error")), 0),
    "groq unavailable": (Reply(503, openai_error(None), RESETS), 0),
    "groq tokens": (Reply(429, openai_error("rate_limit_exceeded", kind="tokens"), RESETS), 1.8),
    "groq too large": (Reply(413, openai_error("rate_limit_exceeded", TOO_LARGE, "tokens"), SOON), FAILS),
    "xai no credits": (Reply(429, {"code": "Some resource has been exhausted", "error": NO_CREDITS}), FAILS),
    "vllm full": (Reply(503, {"error": {"message": "Full.", "type": "Service Unavailable", "code": 503}}), 0),
}
CHUNK = {
    "id": "c",
    "object": "chat.completion.chunk",
    "created": 1,
    "model": "m",
    "choices": [{"index": 0, "delta": {"role": "assistant", "content": "a"}}],
}
CHAT_STREAM = {
    "throttled in a stream": (events(CHUNK, openai_error("rate_limit_exceeded")), 0),
    "overloaded in a stream": (events(CHUNK, openai_error("server_is_overloaded", kind="server_error")), 0),
    "no quota in a stream": (events(CHUNK, openai_error("insufficient_quota")), FAILS),
    "error in a stream": (events(CHUNK, openai_error("server_error", kind="server_error")), 0),
}
RESPONSE = {"id": "r", "object": "response", "created_at": 1, "model": "m", "output": [], "status": "in_progress"}
CREATED = {"type": "response.created", "sequence_number": 0, "response": RESPONSE}


def failed_response(code: str, message: str = "No.") -> Reply:
    failed = {**RESPONSE, "status": "failed", "error": {"code": code, "message": message}}
    return events(CREATED, {"type": "response.failed", "sequence_number": 1, "response": failed})


RESPONSES_STREAM = {
    "failed response": (failed_response("rate_limit_exceeded", "Please try again in 2.5s."), 2.5),
    "too large a response": (failed_response("rate_limit_exceeded", TOO_LARGE), FAILS),
    "broken response": (failed_response("server_error"), 0),
    "error event": (events(CREATED, {"type": "error", "code": "rate_limit_exceeded", "message": "No."}), 0),
}
SPENT = anthropic_error("rate_limit_error", details={"error_code": "enforced_spend_limit_reached"})
MESSAGE = {"id": "m", "type": "message", "role": "assistant", "model": "m", "content": []}
START = {"type": "message_start", "message": {**MESSAGE, "usage": {"input_tokens": 1, "output_tokens": 1}}}
ANTHROPIC = {
    "throttled": (Reply(429, anthropic_error("rate_limit_error"), SOON), 7),
    "overloaded": (Reply(529, anthropic_error("overloaded_error")), 0),
    "spend limit": (Reply(429, SPENT, SOON), FAILS),
    "server error": (Reply(500, anthropic_error("api_error")), 0),
    "overloaded in a stream": (events(START, anthropic_error("overloaded_error", message="Overloaded")), 0),
    "error in a stream": (events(START, anthropic_error("api_error")), 0),
}
QUOTA = "You exceeded your current quota, please check your plan and billing details."
RETRY_INFO = {"@type": "type.googleapis.com/google.rpc.RetryInfo", "retryDelay": "34s"}
NOT_IN_PLAN = f"{QUOTA}\n* Quota exceeded for metric: generativelanguage.googleapis.com/requests, limit: 0"
GEMINI = {
    "throttled": (gemini_error(429, "RESOURCE_EXHAUSTED", QUOTA, RETRY_INFO), 34),
    "overloaded": (gemini_error(503, "UNAVAILABLE", "The model is overloaded."), 0),
    "not in the plan": (gemini_error(429, "RESOURCE_EXHAUSTED", NOT_IN_PLAN, RETRY_INFO), FAILS),
    "overloaded in a stream": (events(gemini_error(503, "UNAVAILABLE", "The model is overloaded.").body), 0),
}
BEDROCK = {
    "throttled": (Reply(429, {"message": "No."}, {"x-amzn-errortype": "ThrottlingException"}), 0),
    "throttled with 400": (Reply(400, {"message": "No."}, {"x-amzn-errortype": "ThrottlingException"}), 0),
    "invalid": (Reply(400, {"message": "No."}, {"x-amzn-errortype": "ValidationException"}), FAILS),
    "throttled in a stream": (bedrock_stream_error("throttlingException"), 0),
    "error in a stream": (bedrock_stream_error("modelStreamErrorException"), FAILS),
}
CLIENTS: dict[str, tuple[Callable[[str, bool], None], dict[str, Any]]] = {
    "openai": (openai_chat, OPENAI | CHAT_STREAM),
    "httpx": (plain_http("httpx"), OPENAI),
    "requests": (plain_http("requests"), OPENAI),
    "litellm openai": (litellm("openai/gpt-5"), OPENAI | CHAT_STREAM),
    "litellm groq": (litellm("groq/llama"), OPENAI),
    "langchain openai": (langchain("langchain_openai", "ChatOpenAI", model="m"), OPENAI | CHAT_STREAM),
    "langchain responses": (langchain("langchain_openai", "ChatOpenAI", use_responses_api=True), RESPONSES_STREAM),
    "pydantic-ai openai": (pydantic_ai("OpenAI", "OpenAIChatModel"), OPENAI | CHAT_STREAM),
    "pydantic-ai responses": (pydantic_ai("OpenAI", "OpenAIResponsesModel"), RESPONSES_STREAM),
    "agents": (openai_agents, OPENAI | RESPONSES_STREAM),
    "anthropic": (anthropic_messages, ANTHROPIC),
    "litellm anthropic": (litellm("anthropic/claude-sonnet-4-5"), ANTHROPIC),
    "langchain anthropic": (langchain("langchain_anthropic", "ChatAnthropic", model="m"), ANTHROPIC),
    "pydantic-ai anthropic": (pydantic_ai("Anthropic", "AnthropicModel"), ANTHROPIC),
    "genai": (genai, GEMINI),
    "litellm gemini": (litellm("gemini/gemini-2.5-pro"), GEMINI),
    "langchain gemini": (
        langchain("langchain_google_genai", "ChatGoogleGenerativeAI", model="m", max_retries=1),
        GEMINI,
    ),
    "boto3": (boto3, BEDROCK),
}


@pytest.mark.parametrize(("client", "case"), [(name, case) for name, (_, cases) in CLIENTS.items() for case in cases])
def test_an_error_defers_the_run_only_if_waiting_helps(server: Server, client: str, case: str) -> None:
    call, cases = CLIENTS[client]
    server.reply, expected = cases[case]
    with pytest.raises(Exception) as raised:
        call(f"http://127.0.0.1:{server.server_port}", server.reply.status == 200)
    assert server.requests, raised.value
    deferral = providers.not_now(raised.value)
    assert (None if deferral is None else deferral.after) == expected, repr(raised.value)
    replayed = decode_error(encode_error(raised.value))
    assert isinstance(replayed, type(raised.value))
    assert classify(replayed) == classify(raised.value)
    if deferral is not None:
        verdict = classify(raised.value)
        assert verdict is not None and verdict.provider.find_limit(["db", "model"]) == "model"
