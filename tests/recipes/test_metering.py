"""The edge cases of metered clients, with the real SDKs and a scripted server (``make test-frameworks``)."""

from __future__ import annotations

import asyncio
import gc
import gzip
import json
import re
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
import tenure
from tenure import metering, testing
from tenure._api.run import state_of
from tenure._base import notices
from tenure._models.metering import prices
from tenure._models.metering.usage import Cost

from tests.client.failing_servers import refusing
from tests.support.waiting import wait_until

openai = pytest.importorskip("openai", reason="make test-frameworks")
anthropic = pytest.importorskip("anthropic", reason="make test-frameworks")
httpx2 = pytest.importorskip("httpx2", reason="make test-frameworks")

PRICE = tenure.Price(input=2, output=10)
ASK = {"model": "m", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 50}
USAGE = {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15}
PAID = Cost(70, 15)
NOTHING = Cost()
CHAT = {"id": "c", "model": "m", "choices": [{"index": 0, "message": {"content": "hi"}}], "usage": USAGE}
MESSAGE = {"type": "message", "model": "m", "content": [], "usage": {"input_tokens": 10, "output_tokens": 5}}
RESPONSE = {"id": "resp_1", "model": "m", "status": "completed", "output": [], "usage": MESSAGE["usage"]}
CHUNKS = [
    {"model": "m", "choices": [{"index": 0, "delta": {"content": "hi"}}]},
    {"model": "m", "choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]},
    {"model": "m", "choices": [], "usage": USAGE},
    "[DONE]",
]
PATIENCE = 30

Step = Callable[["Handler"], None]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Provider

    def do_POST(self) -> None:
        content = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.bodies.append(json.loads(content or "null"))
        with suppress(ConnectionError):
            (self.server.script.pop(0) if self.server.script else answer(CHAT))(self)

    do_GET = do_POST

    def start(self, status: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {"connection": "close", **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


class Provider(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.script: list[Step] = []
        self.bodies: list[Any] = []
        self.proceed = threading.Event()


def answer(body: object, status: int = 200, **headers: str) -> Step:
    def step(handler: Handler) -> None:
        data = json.dumps(body).encode()
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        data = gzip.compress(data) if "content_encoding" in headers else data
        handler.start(status, {"content-type": "application/json", "content-length": str(len(data)), **named})
        handler.wfile.write(data)

    return step


def refuse(status: int, message: str = "no", **headers: str) -> Step:
    return answer({"error": {"message": message}}, status, **(headers or {"retry_after_ms": "1"}))


def reset(handler: Handler) -> None:
    handler.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    handler.close_connection = True
    handler.rfile.close()
    handler.connection.close()


def hang(handler: Handler) -> None:
    handler.server.proceed.wait(PATIENCE)
    handler.close_connection = True


def stream(*events: Any, compressed: bool = False) -> Step:
    """Send server-sent events. A function among them is called instead."""

    def step(handler: Handler) -> None:
        handler.start(
            200, {"content-type": "text/event-stream", **({"content-encoding": "gzip"} if compressed else {})}
        )
        with gzip.GzipFile(fileobj=handler.wfile, mode="wb") if compressed else nullcontext() as packed:
            for event in events:
                if callable(event):
                    event(handler)
                    continue
                name = f"event: {event['type']}\n" if isinstance(event, dict) and "type" in event else ""
                data = event if isinstance(event, str) else json.dumps(event)
                (packed or handler.wfile).write(f"{name}data: {data}\n\n".encode())
                (packed or handler.wfile).flush()

    return step


@pytest.fixture
def provider() -> Iterator[Provider]:
    with Provider() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.proceed.set()
        server.shutdown()
        thread.join()


def sync_openai(url: str, retries: int = 0, **options: Any) -> Any:
    http = metering.client(price=PRICE, **options)
    return openai.OpenAI(base_url=url, api_key="k", max_retries=retries, http_client=http)


def async_openai(url: str, retries: int = 0, **options: Any) -> Any:
    http = metering.async_client(price=PRICE, **options)
    return openai.AsyncOpenAI(base_url=url, api_key="k", max_retries=retries, http_client=http)


def measure(call: Callable[[Any], object], url: str, retries: int = 0, **options: Any) -> tuple[Cost, Cost]:
    """Make a call in a run. Return the cost that is certain, and the cost that is in doubt."""
    doubts = []

    def handler(run: tenure.SyncRun) -> None:
        with sync_openai(url, retries, **options) as sdk, suppress(openai.APIError, httpx2.HTTPError):
            call(sdk)
        doubts.append(state_of(run).account._in_doubt)
        assert state_of(run).account._total() == run.spent, "a reservation is still open"

    ended = testing.run(handler)
    assert ended.state == "succeeded", ended.error
    return Cost(*(total - doubt for total, doubt in zip(ended.spent, doubts[0], strict=True))), doubts[0]


def ask(sdk: Any) -> Any:
    return sdk.chat.completions.create(**ASK)


def ask_stream(sdk: Any) -> list[str]:
    return [chunk.choices[0].delta.content for chunk in sdk.chat.completions.create(**ASK, stream=True)]


def covers_the_maximum(doubt: Cost) -> bool:
    return doubt.tokens > 60 and doubt.usd_micros > 520


@pytest.mark.parametrize("library", ["httpx", "httpx2"])
@pytest.mark.parametrize("step", [answer(CHAT), answer(CHAT, content_encoding="gzip")])
def test_response_usage_settles_the_reservation(provider: Provider, library: str, step: Step) -> None:
    provider.script = [step]
    texts: list[str] = []
    cost = measure(lambda sdk: texts.append(ask(sdk).choices[0].message.content), provider.url, library=library)
    assert (cost, texts, provider.bodies) == ((PAID, NOTHING), ["hi"], [ASK])


@pytest.mark.parametrize("status", [400, 401, 429, 500, 503, 529])
def test_rejected_request_costs_nothing(provider: Provider, status: int) -> None:
    provider.script = [refuse(status)]
    assert measure(ask, provider.url) == (NOTHING, NOTHING)


@pytest.mark.parametrize("library", ["httpx", "httpx2"])
def test_a_refused_connection_is_free_also_in_a_retry(provider: Provider, library: str) -> None:
    with refusing() as port:
        assert measure(ask, f"http://127.0.0.1:{port}", retries=1, library=library) == (NOTHING, NOTHING)


@pytest.mark.parametrize("step", [refuse(502), refuse(504), refuse(408), reset, hang, answer({"choices": []})])
def test_unknown_outcome_has_unconfirmed_cost(provider: Provider, step: Step) -> None:
    provider.script = [step]
    timeout = httpx2.Timeout(PATIENCE, read=0.1 if step is hang else PATIENCE)
    certain, doubt = measure(lambda sdk: ask(sdk.with_options(timeout=timeout)), provider.url)
    assert certain == NOTHING and covers_the_maximum(doubt)


def test_each_retry_and_redirect_is_metered_separately(provider: Provider) -> None:
    provider.script = [refuse(504)]
    _, one = measure(ask, provider.url)
    provider.script = [refuse(504), refuse(429), refuse(307, location="/b/chat/completions"), refuse(502)]
    assert measure(ask, provider.url, retries=3) == (PAID, Cost(2 * one.usd_micros, 2 * one.tokens))


@pytest.mark.parametrize("library", ["httpx", "httpx2"])
@pytest.mark.parametrize("compressed", [False, True])
def test_a_stream_is_not_delayed_and_hides_the_added_usage(provider: Provider, library: str, compressed: bool) -> None:
    released = []
    texts = []

    def wait(handler: Handler) -> None:
        released.append(provider.proceed.wait(PATIENCE))

    def call(sdk: Any) -> None:
        for chunk in sdk.chat.completions.create(**ASK, stream=True):
            texts.append(chunk.choices[0].delta.content)
            provider.proceed.set()

    provider.script = [stream(CHUNKS[0], wait, *CHUNKS[1:], compressed=compressed)]
    assert measure(call, provider.url, library=library) == (PAID, NOTHING)
    assert (released, texts) == ([True], ["hi", None])
    assert provider.bodies == [{**ASK, "stream": True, "stream_options": {"include_usage": True}}]


def test_a_caller_that_asks_for_usage_receives_it(provider: Provider) -> None:
    provider.script = [stream(*CHUNKS)]
    chunks = []
    options = {"stream": True, "stream_options": {"include_usage": True}}
    cost = measure(lambda sdk: chunks.extend(sdk.chat.completions.create(**ASK, **options)), provider.url)
    assert cost == (PAID, NOTHING) and chunks[-1].usage.total_tokens == 15


def test_server_rejecting_stream_options_gets_original_request(provider: Provider) -> None:
    own_usage = stream(CHUNKS[0], {**CHUNKS[1], "usage": USAGE}, "[DONE]")
    provider.script = [refuse(422, "extra input: stream_options"), own_usage, own_usage]
    texts = []
    cost = measure(lambda sdk: texts.extend([ask_stream(sdk), ask_stream(sdk)]), provider.url)
    assert cost == (Cost(140, 30), NOTHING) and texts == [["hi", None]] * 2
    assert ["stream_options" in body for body in provider.bodies] == [True, False, False]


def test_other_400_error_reaches_caller_unchanged(provider: Provider) -> None:
    def call(sdk: Any) -> None:
        with pytest.raises(openai.BadRequestError) as raised:
            ask_stream(sdk)
        assert raised.value.body == {"message": "x" * 200_000}

    provider.script = [refuse(400, "x" * 200_000)]
    assert measure(call, provider.url) == (NOTHING, NOTHING) and len(provider.bodies) == 1


@pytest.mark.parametrize("rest", [[reset], [], [{"error": {"message": "no"}}], [CHUNKS[1], "[DONE]"]])
def test_stream_without_usage_has_unconfirmed_cost(provider: Provider, rest: list[Any]) -> None:
    provider.script = [stream(CHUNKS[0], *rest)]
    certain, doubt = measure(ask_stream, provider.url)
    assert certain == NOTHING and covers_the_maximum(doubt)


def test_streamed_usage_above_reservation_is_charged_in_full(provider: Provider) -> None:
    provider.script = [stream({**CHUNKS[0], "usage": {"prompt_tokens": 9_000, "completion_tokens": 1_000}})]
    assert measure(ask_stream, provider.url) == (NOTHING, Cost(28_000, 10_000))


@pytest.mark.parametrize("how", ["closed", "dropped", "kept"])
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_abandoned_stream_has_unconfirmed_cost(provider: Provider, how: str) -> None:
    provider.script = [stream(CHUNKS[0], hang)]
    kept = []

    def handler(run: tenure.SyncRun) -> None:
        kept.append(sdk.chat.completions.create(**ASK, stream=True))
        if how == "closed":
            kept[0].close()
        elif how == "dropped":
            kept.clear()
            gc.collect()
        if how != "kept":
            wait_until(lambda: covers_the_maximum(state_of(run).account._in_doubt))

    with sync_openai(provider.url) as sdk:
        assert covers_the_maximum(testing.run(handler).spent)
        for each in kept:
            each.close()


async def test_cancelled_stream_has_unconfirmed_cost(provider: Provider) -> None:
    provider.script = [stream(CHUNKS[0], hang)]

    async def handler(run: tenure.Run) -> None:
        started = asyncio.Event()

        async def call() -> None:
            async for _ in await sdk.chat.completions.create(**ASK, stream=True):
                started.set()

        task = asyncio.create_task(call())
        await started.wait()
        task.cancel()
        await asyncio.wait([task])
        assert covers_the_maximum(state_of(run).account._in_doubt)

    async with async_openai(provider.url) as sdk:
        assert (await testing.run(handler)).state == "succeeded"


def test_free_requests_are_not_counted(provider: Provider) -> None:
    def call(sdk: Any) -> None:
        sdk.responses.create(model="m", input="hello")
        sdk.responses.retrieve("resp_1")
        sdk.responses.cancel("resp_1")
        sdk.responses.input_tokens.count(model="m", input="hello")

    provider.script = [answer(RESPONSE)] * 4
    assert measure(call, provider.url) == (PAID, NOTHING)
    with sync_openai(provider.url) as sdk:  # outside a run
        sdk.models.retrieve("m")
    assert len(provider.bodies) == 5


def test_an_unknown_endpoint_is_sent_with_one_warning(provider: Provider, caplog: pytest.LogCaptureFixture) -> None:
    assert measure(lambda sdk: [sdk.images.generate(prompt="a") for _ in range(2)], provider.url) == (NOTHING, NOTHING)
    assert caplog.text.count("POST /images/generations is not metered") == 1


def test_reserved_unknown_endpoint_gets_no_warning(provider: Provider, caplog: pytest.LogCaptureFixture) -> None:
    def handler(run: tenure.SyncRun) -> None:
        with sync_openai(provider.url) as sdk:
            with run.reserve(usd=1) as call:
                sdk.batches.create(input_file_id="f", endpoint="/v1/embeddings", completion_window="24h")
                call.settle(usd=1)
            sdk.images.generate(prompt="a")

    assert testing.run(handler).spent.usd == 1
    assert re.findall(r"POST (\S+) is not metered", caplog.text) == ["/images/generations"]


@pytest.mark.parametrize(
    ("budget", "price", "sent"),
    [
        ({"budget_usd": 1}, None, 0),
        ({"budget_usd": 1}, tenure.Price(input=0, output=0), 1),
        ({"budget_tokens": 999}, None, 1),
    ],
)
def test_unpriced_model_is_rejected_under_usd_cap(provider: Provider, budget: Any, price: Any, sent: int) -> None:
    def handler(run: tenure.SyncRun) -> None:
        with openai.OpenAI(base_url=provider.url, api_key="k", http_client=metering.client(price=price)) as sdk:
            ask(sdk)

    ended = testing.run(handler, **budget)
    assert (len(provider.bodies), ended.spent) == (sent, Cost(0, 15 * sent))
    assert ended.state == "succeeded" if sent else "the price of model 'm' is unknown" in ended.error


def test_unknown_deployment_error_advises_a_mapping(provider: Provider) -> None:
    def handler(run: tenure.SyncRun) -> None:
        with openai.OpenAI(base_url=provider.url, api_key="k", http_client=metering.client()) as sdk:
            ask(sdk)

    assert "models={'m': " in testing.run(handler, budget_usd=1).error
    with pytest.raises(tenure.InvalidArgument, match="models maps 'm' to 'gtp-4o', which is not in the price list"):
        metering.client(models={"m": "gtp-4o"})


def test_the_price_list_is_loaded_before_the_first_request():
    prices.library.cache_clear()
    with metering.client():
        assert prices.library.cache_info().currsize == 1


def test_nested_transports_count_once(provider: Provider) -> None:
    assert measure(ask, provider.url, transport=metering.transport(price=PRICE)) == (PAID, NOTHING)


def test_a_proxy_from_the_environment_is_used_and_metered(provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", provider.url)
    with refusing() as port:
        assert measure(ask, f"http://127.0.0.1:{port}") == (PAID, NOTHING)


def test_request_with_previous_response_id_reserves_known_token_count(provider: Provider) -> None:
    provider.script = [answer(RESPONSE)] * 2

    def handler(run: tenure.SyncRun) -> None:
        with sync_openai(provider.url) as sdk:
            for previous in (None, "resp_1", "resp_unknown"):
                sdk.responses.create(model="m", input="hello", max_output_tokens=50, previous_response_id=previous)

    ended = testing.run(handler, budget_tokens=1_000)
    assert isinstance(ended.exception, tenure.OverBudget) and len(provider.bodies) == 2


# ---- the current run ---------------------------------------------------------------------------------------------


async def test_one_client_charges_each_run_in_its_tasks_and_threads(provider: Provider) -> None:
    def calling(times: int) -> Any:
        async def handler(run: tenure.Run) -> None:
            for number in range(times):
                await asyncio.create_task(ask(sdk))
                await asyncio.to_thread(ask, blocking)
                await asyncio.get_running_loop().run_in_executor(pool, ask, blocking)
                await asyncio.to_thread(ask_in_step, number)
                await ask_in_effect(number)
                ask(blocking)

        return handler

    @tenure.step
    def ask_in_step(number: int) -> str:
        return ask(blocking).id

    @tenure.effect
    async def ask_in_effect(number: int) -> str:
        return (await ask(sdk)).id

    with ThreadPoolExecutor(1) as pool, sync_openai(provider.url) as blocking:
        async with async_openai(provider.url) as sdk:
            with testing.cluster():
                ended = await asyncio.gather(testing.run(calling(1), job="a"), testing.run(calling(2), job="b"))
        assert [each.spent.tokens for each in ended] == [90, 180]
        # The pool's thread does not keep the run of an earlier call.
        assert "outside a run" in str(pool.submit(ask, blocking).exception())


def test_request_outside_run_raises_or_warns(provider: Provider, caplog: pytest.LogCaptureFixture) -> None:
    with sync_openai(provider.url) as sdk, pytest.raises(tenure.InvalidArgument, match="outside_run='allow'"):
        ask(sdk)
    assert not provider.bodies
    with sync_openai(provider.url, outside_run="allow") as sdk:
        assert ask(sdk).id == ask(sdk).id == "c"
    assert caplog.text.count("outside a run") == 1


@pytest.mark.parametrize("where", ["handler", "pool"])
def test_a_request_inside_a_reservation_is_rejected_and_not_counted(provider: Provider, where: str) -> None:
    def handler(run: tenure.SyncRun) -> None:
        with sync_openai(provider.url, retries=2) as sdk, ThreadPoolExecutor(1) as pool:
            with pytest.raises(tenure.InvalidArgument, match=r"inside a run\.reserve block"), run.reserve(usd=1):
                ask(sdk) if where == "handler" else pool.submit(ask, sdk).result()
            ask(sdk)

    ended = testing.run(handler)
    assert (ended.state, ended.spent, len(provider.bodies)) == ("succeeded", PAID, 1)


async def test_open_reservation_in_another_task_does_not_block_request(provider: Provider) -> None:
    async def handler(run: tenure.Run) -> None:
        asking = asyncio.ensure_future(ask(sdk))
        async with run.reserve(usd=1) as search:
            await asking
            search.settle(usd=0.001)

    async with async_openai(provider.url) as sdk:
        assert (await testing.run(handler)).spent == (1_070, 15)


def test_calling_spend_on_metered_response_warns_of_double_counting(
    provider: Provider, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(run: tenure.SyncRun) -> None:
        with sync_openai(provider.url) as sdk:
            response = ask(sdk)
        run.spend(usd=0.001)
        assert "counts twice" not in caplog.text
        run.spend(response, price=PRICE)

    notices.warn_once.cache_clear()
    assert testing.run(handler).state == "succeeded" and "counts twice" in caplog.text


# ---- Tenure's errors ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("sdk", ["openai", "anthropic"])
async def test_over_budget_can_be_caught_and_is_not_retried(provider: Provider, sdk: str) -> None:
    sent = []

    async def count(request: Any) -> None:
        sent.append(request)

    async def handler(run: tenure.Run) -> None:
        transport = metering.async_transport(price=PRICE)
        async with httpx2.AsyncClient(transport=transport, event_hooks={"request": [count]}) as http:
            options = {"base_url": provider.url, "api_key": "k", "http_client": http}
            if sdk == "openai":
                await ask(openai.AsyncOpenAI(**options))
            else:
                await anthropic.AsyncAnthropic(**options).messages.create(**ASK)

    ended = await testing.run(handler, budget_tokens=40)
    assert isinstance(ended.exception, tenure.OverBudget)
    assert (ended.state, len(sent), provider.bodies) == ("not_now", 1, [])


@pytest.mark.filterwarnings("ignore:.*ReadOnly:UserWarning")
def test_over_budget_defers_the_run_through_litellm(provider: Provider) -> None:
    litellm = pytest.importorskip("litellm")

    def handler(run: tenure.SyncRun) -> None:
        with sync_openai(provider.url) as sdk:
            litellm.completion(**{**ASK, "model": "openai/m"}, client=sdk, api_base=provider.url, api_key="k")

    ended = testing.run(handler, budget_tokens=40)
    assert ended.state == "not_now" and isinstance(metering.rejection_in(ended.exception), tenure.OverBudget)


@pytest.mark.parametrize(
    ("wrapper", "chained", "state"),
    [(RuntimeError, True, "not_now"), (RuntimeError, False, "retrying"), (tenure.Permanent, True, "failed")],
)
def test_wrapped_over_budget_error_counts_unless_handler_overrides_it(
    provider: Provider, wrapper: type[Exception], chained: bool, state: str
) -> None:
    def handler(run: tenure.SyncRun) -> None:
        with sync_openai(provider.url) as sdk:
            try:
                ask(sdk)
            except tenure.OverBudget as error:
                raise ExceptionGroup("tasks", [wrap(error)]) from None

    def wrap(error: Exception) -> Exception:
        outer = wrapper("wrapped")
        outer.__cause__ = error if chained else None
        outer.__context__ = error
        return outer

    assert testing.run(handler, budget_tokens=40).state == state


@pytest.mark.parametrize(("budget", "in_doubt"), [(40, ()), (300, ("ask",))])
def test_an_effect_is_in_doubt_if_the_budget_stops_only_its_retry(
    provider: Provider, budget: int, in_doubt: tuple[str, ...]
) -> None:
    provider.script = [refuse(502)]

    def handler(run: tenure.SyncRun) -> None:
        with sync_openai(provider.url, retries=1) as sdk:
            tenure.effect(lambda: ask(sdk).id, name="ask", one_write=True)()

    ended = testing.run(handler, budget_tokens=budget)
    assert isinstance(ended.exception, tenure.OverBudget) and ended.in_doubt == in_doubt


def test_a_killed_run_sends_nothing(provider: Provider) -> None:
    def handler(run: tenure.SyncRun) -> None:
        run.checkpoint("one")
        run.wait_cancelled(PATIENCE)
        with anthropic.Anthropic(base_url=provider.url, api_key="k", http_client=metering.client()) as sdk:
            sdk.messages.create(**ASK)

    ended = testing.run(handler, kill_after=1)
    assert isinstance(ended.exception, tenure.RunEnded) and (ended.state, provider.bodies) == ("stopped", [])


@pytest.mark.parametrize("form", ["sync", "async"])
async def test_http_429_backs_off_the_limit(provider: Provider, form: str) -> None:
    provider.script = [refuse(429, retry_after="50")]

    async def handler(run: tenure.Run) -> None:
        if form == "sync":
            with sync_openai(provider.url, limit="model") as sdk:
                with pytest.raises(openai.RateLimitError):
                    ask(sdk)
                ask(sdk)
        async with async_openai(provider.url, limit="model") as sdk:
            with pytest.raises(openai.RateLimitError):
                await ask(sdk)
            await ask(sdk)

    ended = await testing.run(handler, timeout=60)
    assert isinstance(ended.exception, tenure.LimitReached)
    assert (ended.state, ended.spent, len(provider.bodies)) == ("not_now", NOTHING, 1)


async def test_http_429_backs_off_only_the_client_limit(provider: Provider) -> None:
    provider.script = [refuse(429, retry_after="200000")]

    async def handler(run: tenure.Run) -> None:
        async with async_openai(provider.url, limit="model") as sdk:
            with pytest.raises(openai.RateLimitError):
                async with agent.limit("db"):
                    await ask(sdk)
        await agent.limit("db").take(wait=0)
        with pytest.raises(tenure.LimitReached):
            await agent.limit("model").take(wait=0)

    agent = tenure.Agent("test")
    ended = await testing.run(agent.job("ask")(handler))
    assert ended.state == "succeeded", ended.error


def test_billing_error_does_not_back_off_limit(provider: Provider) -> None:
    provider.script = [answer({"error": {"code": "insufficient_quota"}}, 429, retry_after="5000")]

    def call(sdk: Any) -> None:
        with pytest.raises(openai.RateLimitError) as raised:
            ask(sdk)
        assert raised.value.code == "insufficient_quota"
        ask(sdk)

    assert measure(call, provider.url, limit="model") == (PAID, NOTHING)


@pytest.mark.parametrize(
    "options",
    [
        {"limit": 5},
        {"price": 3},
        {"assumed_output_tokens": 0},
        {"assumed_input_tokens": "9"},
        {"outside_run": "ignore"},
        {"provider": 1},
        {"models": ["gpt-4o"]},
        {"models": {"prod-chat": PRICE}},
        {"models": {"": "gpt-4o"}},
        {"wait": -1},
        {"library": "requests"},
        {"transport": object()},
    ],
)
def test_a_bad_option_is_named(options: dict[str, Any]) -> None:
    with pytest.raises(tenure.InvalidArgument, match=f"{next(iter(options))} must be"):
        metering.client(**options)
