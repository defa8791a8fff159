"""Clients with ``record=True`` on a real sidecar, and a local model that has no price and reports no usage."""

import asyncio
import itertools
import json
import time
from datetime import UTC, datetime

import httpx2
import pytest
import tenure
import tenure.metering
from tenure import testing
from tenure._models.metering.recording import steps, transport
from tenure._models.providers.body_errors import BodyError

from tests.client.durable.conftest import start, style  # noqa: F401
from tests.client.durable.support import Async, Sync, approve_all, fail_first, triggered
from tests.client.models.days import today
from tests.support.waiting import eventually

# ruff: noqa: F811
pytestmark = pytest.mark.process
both_forms = pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])


def event(**choice):
    return b"data: %s\n\n" % json.dumps({"choices": [choice]}).encode()


class Chunks(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __init__(self, chunks, gate=None):
        self.left = list(chunks)
        self.gate = gate

    def __iter__(self):
        while self.left:
            if isinstance(chunk := self.left.pop(0), Exception):
                raise chunk
            yield chunk

    async def __aiter__(self):
        if self.gate:
            await self.gate.wait()
        for chunk in self:
            yield chunk


@tenure.resource
class Model:
    """Answers each request with its number. ``faults`` spoils the next answers, and ``polls`` has the next statuses."""

    def __init__(self, style):
        self.style = style
        self.asked = 0
        self.faults = []
        self.polls = []
        self.gates = {}
        make = tenure.metering.client if isinstance(style, Sync) else tenure.metering.async_client
        self.http = make(record=True, transport=httpx2.MockTransport(self.answer))
        self.http.base_url = "http://model.invalid/v1"

    def answer(self, request):
        if request.method == "GET":
            status = self.polls.pop(0)
            body = {"id": request.url.path.rpartition("/")[2], "status": status}
            return httpx2.Response(status if isinstance(status, int) else 200, json=body)
        self.asked += 1
        body = json.loads(request.content)
        if body.get("background"):
            return httpx2.Response(200, json={"id": f"r{self.asked}", "status": "queued"})
        if body["stream"]:
            chunks = [event(text=f"<{self.asked}>"), event(finish_reason="stop"), b"data: [DONE]\n\n"]
            error = b'data: {"error": "no"}\n\ndata: [DONE]\n\n'
        else:
            chunks = [b'{"text": "<%d>", ' % self.asked, b'"finish_reason": "stop"}']
            error = b'"error": "no"}'
        fault = self.faults.pop(0) if self.faults else None
        rest = {None: chunks[1:], "error": [error], "reset": [httpx2.ReadError("reset")]}.get(fault, [])
        self.body = Chunks([chunks[0], *rest], self.gates.get(body["messages"][1]["content"]))
        return httpx2.Response(500 if fault == 500 else 200, stream=self.body)

    def request(self, question="hi", stream=False, system="Help."):
        messages = [{"role": "system", "content": system}, {"role": "user", "content": question}]
        body = {"model": "local", "stream": stream, "messages": messages}
        return self.http.build_request("POST", "/chat/completions", json=body)

    async def ask(self, *args, **kwargs):
        """Return the number of the answer, or None after a fault."""
        try:
            text = (await self.style.done(self.http.send(self.request(*args, **kwargs)))).text
        except (httpx2.ReadError, BodyError):
            return None
        return int(text.partition("<")[2].partition(">")[0]) if "stop" in text else None

    async def research(self, **fields):
        body = {"model": "local", "background": True, **fields}
        started = await self.style.done(self.http.post("/responses", json=body))
        started.raise_for_status()
        return (await self.style.done(self.http.get(f"/responses/{started.json()['id']}"))).json()


@pytest.fixture
def model(style):
    return Model(style)


@pytest.fixture
def twice(start):
    """Return a function that does some work in two attempts, and returns both results."""

    async def twice(work):
        results = []

        async def handler(run):
            results.append(await work(run))
            fail_first(run)

        async with start(handler) as job:
            await job.reaches("SUCCEEDED")
        await eventually(lambda: not steps._memories, 10, "the runs are forgotten")
        return results

    return twice


@both_forms
async def test_each_identical_request_replays_its_answer(twice, model, stream):
    async def work(run):
        return [await model.ask(stream=stream) for _ in range(run.attempt + 1)]

    assert await twice(work) == [[1, 2], [1, 2, 3]]


@both_forms
@pytest.mark.parametrize("fault", [500, "error", "cut", "reset"])
async def test_retry_takes_the_place_of_a_failure(twice, model, style, stream, fault):
    model.faults = [fault]
    send = style.effect(lambda: None, name="send")

    async def work(run):
        answers = [await model.ask(stream=stream) for _ in range(4 - run.attempt)]
        await send()
        return answers

    assert await twice(work) == [[None, 2, 3], [2, 3]]


async def test_request_inside_a_step_is_not_recorded(start, model, style):
    ask = style.step(model.ask, name="ask", key=lambda: 1)

    async def handler(run):
        await ask()
        raise tenure.Permanent("keep the steps")

    async with start(handler) as job:
        assert (await job.reaches("FAILED")).progress.steps == 1


async def test_todays_date_continues_with_a_notice(twice, model, caplog, monkeypatch):
    assert await twice(lambda run: model.ask(system=f"Now:\n{today(monkeypatch, run.attempt)}")) == [1, 1]
    assert steps.OTHER_TIME in caplog.text


@both_forms
@pytest.mark.parametrize("days", [[5], [5, 4], [4, 5]], ids=str)
async def test_moved_date_gets_its_own_answer(twice, model, stream, days):
    async def work(run):
        return [await model.ask("hi", stream, f"On 2041-03-0{day} at 09:30") for day in ([4], days)[run.attempt - 1]]

    assert await twice(work) == [[1], [day - 3 for day in days]]


async def test_moved_date_replays_in_any_order():
    model = Model(Async())
    answers = []

    async def handler(run):
        answers.append([await model.ask(system=f"On 2041-03-0{day}") for day in ([1], [2], [1, 2])[run.attempt - 1]])
        raise tenure.Retry

    await testing.run(handler, attempts=3)
    assert answers == [[1], [2], [1, 2]]


@pytest.mark.parametrize("now", [lambda: datetime.now(UTC).isoformat(), time.time], ids=["iso", "unix"])
async def test_current_time_continues_with_a_notice(twice, model, caplog, now):
    async def work(run):
        return [await model.ask(system=f"We open at 09:00. It is {now()}") for _ in range(2)]

    assert await twice(work) == [[1, 2], [1, 2]]
    assert steps.OTHER_TIME in caplog.text


@both_forms
@pytest.mark.parametrize("later", [[1, 2], [2], [3], [2, 3, 1]], ids=str)
async def test_appointment_gets_only_its_own_answer(twice, model, caplog, stream, later):
    times = {1: "09:00", 2: "14:30", 3: "9:00 PM"}

    async def work(run):
        return [await model.ask("hi", stream, f"At {times[each]}") for each in ([1, 2] if run.attempt == 1 else later)]

    assert await twice(work) == [[1, 2], later]
    assert steps.OTHER_TIME not in caplog.text


async def test_shorter_list_of_reminders_is_held(start, model, style):
    sent = {}
    send = style.effect(lambda at, text: sent.update({at: text}), name="send", key="at")

    async def handler(run):
        for at in sorted({"09:00", "14:30"} - sent.keys()):
            await send(at, await model.ask(system=f"At {at}"))
            fail_first(run)

    async with start(handler) as job:
        await job.doubt()
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert sent == {"09:00": 1, "14:30": 2}


async def test_answer_stored_without_clocks_replays_with_a_notice(twice, model, caplog, monkeypatch):
    async def work(run):
        with monkeypatch.context() as patch:
            if run.attempt == 1:
                identify = transport.identify
                patch.setattr(transport, "identify", lambda *request: identify(*request)._replace(clocks=()))
                patch.setattr(steps, "read_times", lambda *_: {})
            return [await model.ask(system=f"At {at}") for at in ("09:00", "14:30")]

    assert await twice(work) == [[1, 2], [1, 2]]
    assert steps.OTHER_TIME in caplog.text


@pytest.mark.parametrize(("later", "expected"), [("09:00", "r1"), ("14:30", "r2")])
async def test_pending_response_continues_only_for_its_time(twice, model, caplog, later, expected):
    model.polls = ["in_progress"] * 3
    results = await twice(lambda run: model.research(instructions=f"At {'09:00' if run.attempt == 1 else later}"))
    assert results[1]["id"] == expected
    assert steps.OTHER_TIME not in caplog.text


@pytest.mark.parametrize("days", [[2, 3], [2, 1, 3]])
async def test_dates_tell_requests_apart(twice, model, days):
    async def work(run):
        return [await model.ask(system=f"Report 2030-01-0{day}") for day in ([1, 2] if run.attempt == 1 else days)]

    assert await twice(work) == [[1, 2], days]


@both_forms
@pytest.mark.parametrize("change", ["key", "arguments", "skipped", "no request"])
async def test_unreached_request_is_a_lost_step(start, model, style, stream, change):
    sent = []
    send = style.effect(lambda to, text: sent.append(text), name="send", key="to")

    async def handler(run):
        is_first = run.attempt == 1
        answer = await model.ask(f"first: {is_first}", stream) if is_first or change != "no request" else 0
        if is_first or change != "skipped":
            await send(answer if change == "key" else "ann", answer)
        fail_first(run)

    async with start(handler) as job:
        await job.doubt()
        assert sent == [1]
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert model.asked <= 2


@both_forms
async def test_varies_still_excuses_after_reached_requests(twice, model, style, stream):
    send = style.effect(lambda to, text: text, name="send", key="to", varies="text")

    async def work(run):
        return [await send(await model.ask(name, stream), run.attempt) for name in ("ann", "bob")]

    assert await twice(work) == [[1, 1], [1, 1]]


async def test_changed_request_is_named_after_a_crash(caplog):
    model = Model(Async())

    async def handler(run):
        for question in ("roll", f"rolled {run.token}", "sum up"):
            await model.ask(question)

    assert (await testing.run(handler, crash_after=3, attempts=2)).state == "succeeded"
    assert "model request 2 differs from the recorded one" in caplog.text


async def test_model_is_not_told_of_a_hold(start, model, style):
    send = style.effect(lambda text: None, name="send")

    async def handler(run):
        try:
            await send(run.attempt)
        except tenure.RecordUnknown as error:
            await model.ask(str(error))
        fail_first(run)

    async with start(handler) as job:
        await job.doubt()
    assert model.asked == 0


@both_forms
async def test_approval_pays_for_nothing_twice(start, model, style, stream):
    send = style.effect(lambda text: None, name="send", approval=True)

    async def handler(run):
        await send(await model.ask("draft", stream))
        await model.ask("sum up", stream)

    async with start(handler) as job:
        assert await approve_all(job) == [{"text": 1}]
        await job.reaches("SUCCEEDED")
    assert model.asked == 2


async def test_changing_request_stops_asking_for_approval(start, model, style):
    send = style.effect(lambda text: None, name="send", approval=True)
    clock = itertools.count()

    async def handler(run):
        await send(await model.ask(f"at {next(clock)}"))

    async with start(handler) as job:
        await approve_all(job)
        assert "model request 1 differs from the recorded one" in (await job.reaches("FAILED")).error


@pytest.mark.parametrize(
    ("polls", "last"),
    [
        (["completed"], "r1"),
        (["queued", "in_progress", "completed"], "r1"),
        (["failed", "failed", "completed"], "r2"),
        (["queued", 404, "completed"], "r2"),
    ],
)
async def test_background_response_continues_unless_it_is_dead(twice, model, polls, last):
    model.polls = list(polls)
    assert (await twice(lambda _: model.research()))[1] == {"id": last, "status": "completed"}
    assert model.polls == []


@pytest.mark.parametrize("style", [Sync()])
@pytest.mark.parametrize(("until", "unread", "asked"), [(b"text", 2, 2), (b"stop", 0, 1)])
async def test_stream_is_live_and_stored_before_its_end(twice, model, until, unread, asked):
    async def work(run):
        response = model.http.send(model.request(stream=True), stream=True)
        next(each for each in response.iter_bytes() if until in each)
        response.close()
        return len(model.body.left)

    assert await twice(work) == [unread, unread]
    assert model.asked == asked


@both_forms
async def test_concurrent_requests_end_in_their_recorded_order(address, stream):
    model = Model(Async())
    model.gates = {name: asyncio.Event() for name in "abc"}
    ended = []

    async def ask(name, following):
        await model.ask(name, stream)
        ended.append(name)
        model.gates[following].set()

    async def handler(run):
        model.gates["c"].set()
        await asyncio.gather(ask("a", "a"), ask("b", "a"), ask("c", "b"))
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert ("".join(ended), model.asked) == ("cbacba", 3)
