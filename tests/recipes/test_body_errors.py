"""Real SDKs on a metered client, whose provider sends errors with unusual statuses."""

import asyncio
import contextlib
import json
import socket
import urllib.error
from http.client import parse_headers

import anthropic
import openai
import pytest
import tenure
from tenure import metering, testing
from tenure._base import errors
from tenure._base.marks import Mark
from tenure._models.providers.body_errors import BodyError
from tenure.providers import not_now, patient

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


def raise_after(send, exception, *paths):
    """Return work that sends a request to each path, ignores missing answers, and then raises."""

    async def work(url):
        for path in paths:
            with contextlib.suppress(BodyError):
                await send(f"{url}/{path}")
        raise exception

    return work


def wrap(cause):
    wrapper = ValueError("no answer")
    wrapper.__cause__ = cause
    return wrapper


@pytest.mark.parametrize(
    ("paths", "codes", "text", "state"),
    [
        ("a", [502], "no answer", "not_now"),
        ("ab", [None, 429], "no answer", "not_now"),
        ("aa", [502, None], "no answer", "retrying"),
        ("ab", [502, None], "no answer", "retrying"),
        ("ab", [502, None], f"no answer: {error(502)}", "not_now"),
        ("ab", [400, 502], "no answer", "retrying"),
        ("ab", [502, "odd"], "no answer", "retrying"),
        ("abc", [400, None, 502], "no answer", "not_now"),
    ],
)
async def test_any_exception_defers_while_only_temporary_errors_stand(send, paths, codes, text, state):
    replies = [reply(error(code)) if code else GOOD for code in codes]
    assert (await run_patiently(raise_after(send, ValueError(text), *paths), *replies)).state == state


@pytest.mark.parametrize(
    "form", [lambda own: own, wrap, lambda own: ExceptionGroup("tasks", [ValueError("no answer"), own])]
)
async def test_exception_with_its_own_meaning_is_kept(send, form):
    async def work(url):
        with contextlib.suppress(BodyError):
            await send(url)
        assert not_now(form(KeyError("ann")))
        with urllib.error.HTTPError(url, 404, "Not Found", {}, None) as rejection:
            for own in (tenure.Permanent("no"), tenure.Retry("no"), errors.NotFound("no"), rejection):
                assert not_now(form(own)) is None
        assert not_now(asyncio.CancelledError()) is None

    assert (await run_patiently(work, reply(error(429)))).state == "succeeded"


async def test_bug_fails_once_the_provider_answers(send):
    ended = await run_patiently(raise_after(send, KeyError("ann"), "a"), reply(error(502)), GOOD, attempts=2)
    assert "KeyError" in ended.error


@pytest.mark.parametrize("code", [429, 500, 502, 503])
async def test_wait_is_bounded_as_in_an_outage(send, code):
    async def work(url):
        with contextlib.suppress(BodyError):
            await send(url)
        assert Mark.PROVIDER_FAILED.is_on(not_now(KeyError("ann")))

    assert (await run_patiently(work, reply(error(code)))).state == "succeeded"


@pytest.mark.parametrize("other", ["local", "other"])
async def test_answer_to_a_concurrent_request_leaves_the_error_standing(other):
    async def work(url):
        async with metering.async_client() as http:
            chat = openai.AsyncOpenAI(base_url=url, api_key="none", http_client=http).chat.completions
            slow = await chat.create(**ASK | {"model": other}, stream=True)
            missing = await chat.create(**ASK, stream=True)
            with contextlib.suppress(openai.APIError):
                await anext(missing)
            async for _ in slow:
                pass
        raise ValueError

    usage = {"choices": [], "usage": {"prompt_tokens": 1, "completion_tokens": 1}}
    assert (await run_patiently(work, reply([choice("stop"), usage]), reply([error(502)]))).state == "not_now"


async def test_patient_request_defers_a_pool_that_continues(send):
    async def work(url):
        turn = asyncio.Semaphore()

        @patient
        async def ask_one(path):
            async with turn:
                await send(f"{url}/{path}")

        first, _ = await asyncio.gather(ask_one("a"), ask_one("b"), return_exceptions=True)
        raise first

    assert (await run_patiently(work, reply(error(502)), GOOD)).state == "not_now"


async def test_bad_answer_of_a_fallback_fails(send):
    async def work(url):
        with contextlib.suppress(BodyError):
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
            with contextlib.suppress(BodyError):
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


@pytest.mark.parametrize("code", [400, "odd"])
async def test_error_shows_its_masked_reason(send, code):
    ended = await run_patiently(send, reply({"error": {"code": code, "message": "Bad URL /a?api_key=hunter2"}}))
    assert f"{code}: Bad URL" in str(ended.exception)
    assert "hunter2" not in str(ended.exception)


USAGE = {"usage": {"prompt_tokens": 10, "completion_tokens": 5}}
HALF_ANSWERS = {
    "body": ("chat", reply(choice("stop", "{}") | error("odd") | USAGE)),
    "finish": ("chat", reply(choice("error", "{}") | USAGE)),
    "choice": ("chat", reply(choice(None, "{}", **error("odd")) | USAGE)),
    "stream": ("stream", reply([choice(None, "{}"), choice("error", "{}"), {"choices": []} | USAGE])),
}


@pytest.mark.parametrize("case", HALF_ANSWERS)
async def test_half_an_answer_raises_counts_and_is_not_recorded(send, case):
    api, response = HALF_ANSWERS[case]

    async def work(url):
        with pytest.raises(BodyError):
            await send(url, api)
        raise ValueError("asked")

    ended = await run_patiently(work, response, response, attempts=2)
    assert ("asked" in ended.error, ended.spent.tokens) == (True, 15)


async def test_anthropic_does_not_take_the_error_for_a_lost_connection():
    async def work(url):
        async with metering.async_client() as http:
            await anthropic.AsyncAnthropic(base_url=url, api_key="none", http_client=http).messages.create(**ASK)

    assert "Sorry" in (await run_patiently(work, reply(error("odd")))).error
