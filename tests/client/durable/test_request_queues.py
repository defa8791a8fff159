"""Neither a queue nor a fault of the observer fails a delivered request, or has it sent again."""

import asyncio
import threading
from collections import Counter, defaultdict, deque
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import httpx2
import pytest
import tenure
from tenure import testing
from tenure._base.runtime.host_process import requests as technique
from tenure._durable import observed_requests
from tenure._inspection.library_errors import request_outcomes

from tests.client.durable.http_libraries import every_library, run_effect
from tests.client.failing_servers import PATIENCE, Http, serving

URL = "http://127.0.0.1/"


class ChatError(Exception):
    """An SDK's own error, which Tenure does not recognize."""


@tenure.resource
class Chat:
    """Answers the first try of each message as scripted, and any other with 200."""

    def __init__(self, script=()):
        self.script = dict(script)
        self.delivered = Counter()
        self.started = defaultdict(asyncio.Event)
        self.gates = {}
        self.tasks = []
        self.client = httpx2.AsyncClient(transport=httpx2.MockTransport(self._handle))

    async def _handle(self, request):
        number = int(request.content)
        self.started[number].set()
        await (self.gates[number].wait() if number in self.gates else asyncio.sleep(0))
        return self.answer(number)

    def answer(self, number):
        status = self.script.pop(number, 200)
        self.delivered[number] += status != 429
        if status == "lost":
            raise httpx2.ReadTimeout("no reply")
        return httpx2.Response(status)

    async def post(self, number):
        (await self.client.post(URL, content=str(number))).raise_for_status()

    def spawn(self, coroutine):
        self.tasks.append(asyncio.create_task(coroutine))
        return self.tasks[-1]


@tenure.resource
class Worker:
    """Sends all messages in the context of the first. It starts when ``size`` are queued, and keeps their order."""

    def __init__(self, chat, size):
        self.chat, self.size = chat, size
        self.queued = deque()
        self.is_full = asyncio.Event()
        self.ended = defaultdict(asyncio.Event)

    async def send(self, number):
        if self.is_full.is_set():
            return await self.chat.post(number)
        if number:
            await self.ended["queued", number - 1].wait()
            self.chat.gates[number] = self.ended[number - 1]  # Each request outlives the previous effect.
        self.ended["queued", number].set()
        self.queued.append((number, done := asyncio.Future()))
        if number == 0:
            self.chat.spawn(self.work())
        if number == self.size - 1:
            self.is_full.set()
        try:
            return await done
        finally:
            await self.finish(number)
            self.ended[number].set()

    async def work(self):
        await self.is_full.wait()
        while self.queued:
            await self.send_next()

    async def send_next(self):
        number, done = self.queued.popleft()
        try:
            done.set_result(await self.chat.post(number))
        except httpx2.HTTPError as error:
            done.set_exception(error)

    async def finish(self, number): ...


class Chain(Worker):
    """Starts each request in the context of the effect before it."""

    async def work(self):
        await self.is_full.wait()
        await self.send_next()

    async def finish(self, number):
        if self.queued:
            self.chat.spawn(self.send_next())
            await self.chat.started[number + 1].wait()


async def run_all(function, count, **options):
    effect = tenure.effect(function, **options)

    async def handler(run):
        for result in await asyncio.gather(*map(effect, range(count)), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    return await testing.run(handler, attempts=2)


@pytest.mark.gate
@pytest.mark.parametrize("options", [{}, {"one_write": True}])
@pytest.mark.parametrize(
    ("kind", "script", "state"),
    [
        (Worker, {}, "succeeded"),
        (Chain, {}, "succeeded"),
        (Chain, {3: 429}, "held"),  # The effect before it has seen only that rejection.
        (Worker, {3: "lost"}, "held"),
        (Chain, {3: "lost"}, "held"),
    ],
)
async def test_queue_delivers_each_message_at_most_once(kind, script, state, options):
    chat = Chat(script)
    assert (await run_all(kind(chat, 6).send, 6, **options)).state == state
    assert max(chat.delivered.values()) == 1
    assert state == "held" or chat.delivered.total() == 6


@pytest.mark.gate
@pytest.mark.parametrize("one_write", [False, True])
async def test_rejection_behind_a_queue_is_in_doubt(one_write):
    chat = Chat({1: 429, 3: 429})
    assert (await run_all(Worker(chat, 6).send, 6, one_write=one_write)).state == "held"
    assert (max(chat.delivered.values()), chat.delivered.total()) == (1, 4)


async def test_swallowed_loss_behind_a_queue_is_one_doubt():
    queue = Worker(Chat({3: "lost"}), 6)

    async def send(number):
        with suppress(httpx2.ReadTimeout):
            await queue.send(number)

    result = await run_all(send, 6)
    assert (result.state, len(result.in_doubt)) == ("held", 1)


async def test_rejection_of_another_message_proves_nothing():
    chat = Chat({2: 429})
    queue = Chain(chat, 3)

    async def send(number):
        await queue.send(number)
        if number == 1 and chat.delivered[1] == 1:
            await queue.ended[2].wait()
            raise ChatError("unreadable reply")

    assert (await run_all(send, 3, one_write=True)).state == "held"
    assert chat.delivered[1] == 1


@pytest.mark.gate
async def test_concurrent_rejections_retry_even_after_a_queue():
    chat = Chat()
    post = Chain(chat, 3).send

    async def send(number):
        try:
            return await asyncio.wait_for(post(number), PATIENCE)
        except httpx2.HTTPStatusError:
            pass
        raise ChatError

    await run_all(send, 3)
    chat = Chat(dict.fromkeys(range(8), 429))
    chat.gates = {each: chat.started[7 - each] for each in range(8)}
    post = chat.post
    assert (await run_all(send, 8, one_write=True)).state == "succeeded"
    assert chat.delivered == Counter(range(8))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("earlier", "status", "state"),
    [(None, 200, "succeeded"), (None, 429, "held"), (None, "lost", "held"), (429, 200, "held"), ("lost", 200, "held")],
)
async def test_request_open_at_the_return_is_awaited(earlier, status, state):
    chat = Chat({0: earlier})

    async def post():
        with suppress(httpx2.HTTPError):
            await chat.post(0)

    async def send(_):
        if earlier:
            await post()
        chat.script[0] = status
        chat.started.clear()
        chat.gates[0] = asyncio.Event()
        chat.spawn(post())
        await chat.started[0].wait()
        chat.gates[0].set()

    assert (await run_all(send, 1, one_write=True)).state == state


async def test_request_that_stays_open_is_in_doubt(monkeypatch):
    monkeypatch.setattr(observed_requests, "OPEN_WAIT_S", 0.01)
    chat = Chat()
    chat.gates[0] = asyncio.Event()

    @tenure.effect
    async def send():
        chat.spawn(chat.post(0))
        await chat.started[0].wait()

    async def handler(run):
        try:
            await send()
        finally:
            chat.gates[0].set()

    result = await testing.run(handler)
    assert len(result.in_doubt) == 1
    assert "still open" in result.error


async def test_cancellation_during_the_wait_keeps_the_success():
    chat = Chat()
    chat.gates[0] = asyncio.Event()

    @tenure.effect(key=lambda: "greeting")
    async def send():
        chat.spawn(chat.post(0))
        await chat.started[0].wait()
        asyncio.current_task().cancel()
        chat.gates[0].set()

    async def handler(run):
        with pytest.raises(asyncio.CancelledError):
            await chat.spawn(send())
        await send()

    assert (await testing.run(handler)).state == "succeeded"
    assert chat.delivered[0] == 1


@pytest.mark.gate
@pytest.mark.parametrize(("status", "state"), [(200, "succeeded"), (429, "held"), ("lost", "held")])
def test_pool_started_by_a_plain_effect_sends_once(status, state, monkeypatch):
    chat = Chat({1: status})
    is_queued, is_open, has_returned = (threading.Event() for _ in range(3))
    second = Future()
    wait = observed_requests.ObservedRequests.wait_for_responses
    monkeypatch.setattr(
        observed_requests.ObservedRequests, "wait_for_responses", lambda self: has_returned.set() or wait(self)
    )

    def handle(request):
        if request.content == b"1":
            is_open.set()
            assert has_returned.wait(PATIENCE)
        return chat.answer(int(request.content))

    def post(number):
        httpx2.Client(transport=httpx2.MockTransport(handle)).post(URL, content=str(number)).raise_for_status()

    @tenure.effect(one_write=True, varies="second")
    def send(number):
        if has_returned.is_set():
            post(number)
        elif number == 0:
            assert is_queued.wait(PATIENCE)
            second.set_result(pool.submit(lambda: (post(0), post(1))))
            assert is_open.wait(PATIENCE)
        else:
            is_queued.set()
            second.result(PATIENCE).result(PATIENCE)

    with ThreadPoolExecutor(3) as pool:
        assert testing.run(lambda run: list(pool.map(send, (0, 1))), attempts=2).state == state
    assert chat.delivered == Counter({0: 1, 1: status != 429})


def break_down(*_, **__):
    raise ZeroDivisionError


@pytest.mark.gate
@every_library
@pytest.mark.parametrize(
    ("module", "name"),
    [
        (technique, "note_bytes"),
        (technique, "describe_request"),
        (request_outcomes, "hashlib"),
        (request_outcomes, "outcome_of_response"),
    ],
)
async def test_faulty_observer_fails_no_request_and_repeats_none(send, module, name, monkeypatch):
    async def pay():
        (await send("POST", bank.url)).raise_for_status()

    async def pay_twice():
        await pay()
        await pay()

    monkeypatch.setattr(module, name, break_down)
    with serving(Http, "200", "200", "429") as bank:
        assert await run_effect(pay) == "succeeded"
        assert await run_effect(pay_twice) == "held"
    assert bank.requests == 3


async def test_async_method_behind_a_plain_wrapper_succeeds(monkeypatch):
    original = httpx2.AsyncClient.send
    monkeypatch.setattr(httpx2.AsyncClient, "send", lambda self, sent, **kwargs: original(self, request=sent, **kwargs))
    monkeypatch.setattr(technique, "_unwrapped_senders", {"httpx2": [("AsyncClient", "send"), ("Client", "gone")]})
    assert (await run_all(Chat().post, 1)).state == "succeeded"
