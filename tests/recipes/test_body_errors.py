"""Real SDKs on a metered client, whose provider sends errors with unusual statuses."""

import asyncio
import contextlib
import json
import socket
from http.client import parse_headers

import anthropic
import openai
import pytest
from tenure import metering, testing
from tenure.providers import patient

from tests.client.failing_servers import Handler, serving
from tests.recipes import model_clients
from tests.recipes.provider_server import GPT, sse

ASK = {"model": "local", "max_tokens": 5, "messages": [{"role": "user", "content": "hi"}]}


class Provider(Handler):
    def converse(self):
        self.reader.readline()
        self.reader.read(int(parse_headers(self.reader).get("content-length", 0)))
        self.request.sendall(self.server.next_action())


def reply(body, status=200, header="server: mock"):
    is_stream = isinstance(body, list)
    kind = "text/event-stream" if is_stream else "application/json"
    head = f"HTTP/1.0 {status} X\r\ncontent-type: {kind}\r\n{header}\r\n\r\n".encode()
    return head + (b"".join(map(sse, body)) if is_stream else json.dumps(body).encode())


def error(code):
    return {"error": {"code": code, "message": "Sorry"}}


def choice(reason, text="{", **more):
    message = {"role": "assistant", "content": text}
    return {"choices": [{"index": 0, "message": message, "delta": message, "finish_reason": reason, **more}]}


def failed(code):
    response = {"id": "r", "output": [], "status": "in_progress"}
    last = {"type": "response.failed", "response": response | error(code) | {"status": "failed"}}
    return reply([{"type": "response.created", "response": response}, last])


def ask(http, url, api):
    options = {"base_url": url, "api_key": "none", "http_client": http, "max_retries": 0}
    sdk = openai.OpenAI(**options)
    if api == "chat":
        return json.loads(sdk.chat.completions.create(**ASK).choices[0].message.content)
    if api == "stream":
        return [json.loads(each.choices[0].delta.content) for each in sdk.chat.completions.create(**ASK, stream=True)]
    if api == "messages":
        return list(anthropic.Anthropic(**options).messages.create(**ASK, stream=True))
    with sdk.responses.stream(model="local", input="hi") as stream:
        return stream.get_final_response()


async def ask_async(http, url, api):
    options = {"base_url": url, "api_key": "none", "http_client": http, "max_retries": 0}
    sdk = openai.AsyncOpenAI(**options)
    if api == "chat":
        return json.loads((await sdk.chat.completions.create(**ASK)).choices[0].message.content)
    if api == "stream":
        chunks = await sdk.chat.completions.create(**ASK, stream=True)
        return [json.loads(each.choices[0].delta.content) async for each in chunks]
    if api == "messages":
        return [each async for each in await anthropic.AsyncAnthropic(**options).messages.create(**ASK, stream=True)]
    async with sdk.responses.stream(model="local", input="hi") as stream:
        return await stream.get_final_response()


@pytest.fixture(params=["sync", "async", "sync recorded", "async recorded"])
async def send(request):
    record = "recorded" in request.param
    if "async" in request.param:
        async with metering.async_client(record=record) as http:
            yield lambda url, api="chat": ask_async(http, url, api)
    else:
        with metering.client(record=record) as http:
            yield lambda url, api="chat": asyncio.to_thread(ask, http, url, api)


async def run_patiently(work, *replies, attempts=1):
    @patient
    async def handler(run):
        await work(server.url)

    with serving(Provider, *replies) as server:
        return await testing.run(handler, attempts=attempts)


GOOD = reply(choice("stop", "{}"))
TEMPORARY = {
    "502 in a stream": ("stream", reply([error(502) | choice("error")])),
    "429 in the body": ("chat", reply(error(429))),
    "502 in the body": ("chat", reply(error(502))),
    "502 in a choice": ("chat", reply(choice("error", None, **error(502)))),
    "timeout": ("messages", reply([{"type": "error", "error": {"type": "timeout_error", "message": "Late"}}])),
    "in flight": ("chat", reply(error(402), 402, "retry-after: 7")),
    "failed response": ("responses", failed("server_error")),
    "throttled response": ("responses", failed("rate_limit_exceeded")),
    "cut answer": ("chat", reply(choice("insufficient_system_resource"))),
    "cut stream": ("stream", reply([choice("insufficient_system_resource")])),
}
PERMANENT = {
    "400 in a stream": ("stream", reply([{"error": {"code": 400, "type": "server_error"}}])),
    "402 in the body": ("chat", reply(error(402))),
    "unknown code": ("chat", reply(error("odd"))),
    "no credits": ("chat", reply(error(402), 402)),
    "no quota": ("chat", reply(error("insufficient_quota"), 402, "retry-after: 7")),
    "invalid prompt": ("responses", failed("invalid_prompt")),
    "bad answer": ("chat", reply(choice("stop"))),
}


@pytest.mark.parametrize("case", TEMPORARY | PERMANENT)
async def test_only_temporary_errors_defer(send, case):
    api, response = (TEMPORARY | PERMANENT)[case]
    ended = await run_patiently(lambda url: send(url, api), response)
    assert ended.error
    assert (ended.state == "not_now") == (case in TEMPORARY), ended.error


@pytest.mark.filterwarnings(
    "ignore:Model .* is deprecated by its provider", "ignore:Items? .* the `ReadOnly` qualifier"
)
@pytest.mark.parametrize("name", ["pydantic_ai", "langgraph", "litellm"])
@pytest.mark.parametrize("case", ["502 in a stream", "502 in the body", "429 in the body", "in flight", "no credits"])
async def test_framework_does_not_hide_the_error(name, case):
    api, response = (TEMPORARY | PERMANENT)[case]
    call = getattr(model_clients, name)
    async with metering.async_client() as http:
        ended = await run_patiently(lambda url: call(model_clients.Call(url, GPT, http, api == "stream")), response)
    assert (ended.state == "not_now") == (case in TEMPORARY), ended.error
    assert "Sorry" in ended.error


@pytest.mark.parametrize("bug", [lambda: {}["ann"], lambda: {}.get("ann")[0], lambda: json.loads("{")])
async def test_own_error_after_a_caught_one_fails(send, bug):
    async def work(url):
        with contextlib.suppress(TypeError):
            await send(url)
        bug()

    assert (await run_patiently(work, reply(error(502)))).state == "retrying"


async def test_bad_answer_of_a_fallback_fails(send):
    async def work(url):
        with contextlib.suppress(ValueError):
            await send(url)
        await send(f"{url}/fallback")

    ended = await run_patiently(work, TEMPORARY["cut answer"][1], PERMANENT["bad answer"][1])
    assert ended.state == "retrying"


async def test_cut_answer_is_asked_again(send):
    assert (await run_patiently(send, TEMPORARY["cut answer"][1], GOOD, attempts=2)).state == "succeeded"


@pytest.mark.parametrize(
    "replies", [[reply({}, 303, "location: /result"), GOOD], [reply(error(400))]], ids=["redirect", "rejection"]
)
async def test_healthy_model_is_not_paused(send, replies):
    async def work(url):
        for _ in range(4):
            with contextlib.suppress(TypeError):
                await send(url)

    assert (await run_patiently(work, *replies * 4)).state == "succeeded"


@pytest.mark.parametrize("library", ["httpx", "httpx2"])
async def test_connections_are_kept_alive(library):
    def is_kept_alive(response):
        connection = response.extensions["network_stream"].get_extra_info("socket")
        return connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)

    with serving(Provider, GOOD) as server:
        with metering.client(library=library) as http, http.stream("GET", server.url) as response:
            assert is_kept_alive(response)
        async with metering.async_client(library=library) as http, http.stream("GET", server.url) as response:
            assert is_kept_alive(response)
