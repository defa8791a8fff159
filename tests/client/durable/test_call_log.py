"""The reports of a run's calls, read from a real sidecar."""

import asyncio
import contextlib
import json
import threading
import uuid

import grpc
import httpx2
import pytest
import tenure
from tenure._inspection.identity.arguments import describe_arguments
from tenure._jobs import call_log, views
from tenure._session.connection.session import Session
from tenure.metering import async_client
from tenure.v1 import job_pb2, limit_pb2, limit_pb2_grpc, story_pb2, story_pb2_grpc

from tests.client.durable.support import fail_first, triggered
from tests.client.models.loops.framework import Agent, as_tool
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def read_calls(job, attempt=1):
    found = await job.occurrence()
    request = story_pb2.GetStoryRequest(
        tenant="default", job=job.name, due_wall_ms=found.due_wall_ms, sequence=found.sequence
    )
    story = (await story_pb2_grpc.StoryServiceStub(job.channel).GetStory(request, timeout=10)).story
    return [call for period in story.periods if period.attempt == attempt for call in period.calls]


def outline(calls):
    """Return one line for each call, such as "  step draft failed!". The mark means fatal."""
    return [
        f"{'  ' * each.depth}{job_pb2.CallKind.Name(each.kind)[10:].lower()} {each.name} "
        f"{job_pb2.CallState.Name(each.state)[11:].lower()}{'!' * each.fatal}"
        for each in calls
    ]


async def shows(job, lines):
    async def matches():
        return outline(await read_calls(job)) == lines

    with contextlib.suppress(AssertionError, TimeoutError):
        await eventually(matches, 15, "the calls are reported")
    calls = await read_calls(job)
    assert outline(calls) == lines
    return calls


async def test_retry_shows_reused_calls_without_cost(start, style, mail):
    @style.step
    def draft(topic):
        views.current.get().spend(usd=0.25, tokens=7)

    @style.step
    async def research():
        await draft("a")
        views.current.get().spend(tokens=3)

    async def handler(run):
        await research()
        await style.effect(mail.send, name="send")("ann")
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
        first = await read_calls(job)
        second = await read_calls(job, 2)
    names = ["step research", "  step draft", "effect send"]
    assert sorted(outline(first)) == sorted([*(f"{name} done" for name in names), "handler handler failed!"])
    assert outline(second) == [f"{name} reused" for name in names if "draft" not in name]
    costs = {each.name: (each.cost.usd_micros, each.cost.tokens) for each in first if each.HasField("cost")}
    assert costs == {"research": (0, 3), "draft": (250_000, 7)} and not any(each.HasField("cost") for each in second)
    (own,) = (each for each in first if each.fatal)
    assert own.error == "ValueError: a later failure" and "in fail_first" in own.traceback


async def test_innermost_cause_is_fatal_and_caught_errors_show(start, style):
    @tenure.resource
    class Hostile:
        def __repr__(self):
            raise RuntimeError

    @style.step(key="user")
    def fetch(user, password, client):
        raise KeyError(user)

    @style.step
    async def outer():
        await fetch("bob", "hunter2", Hostile())

    async def my_handler(run):
        with contextlib.suppress(KeyError):
            await fetch("ann", "hunter2", Hostile())
        try:
            await outer()
        except KeyError as error:
            raise tenure.Permanent("no user") from error

    async with start(my_handler) as job:
        await job.reaches("FAILED")
        caught, _, fatal = await shows(job, ["step fetch failed", "step outer failed", "  step fetch failed!"])
    assert caught.error == "KeyError: 'ann'" and "raise KeyError(user)" in caught.traceback
    assert json.loads(fatal.arguments) == {"user": "bob", "password": "***", "client": "<Hostile>"}
    assert all(each in fatal.traceback for each in ("in my_handler", "in outer", "in fetch", "Permanent: no user"))
    assert "/src/tenure/" not in fatal.traceback + caught.traceback and "contextlib" not in fatal.traceback


async def test_caught_error_is_not_blamed_for_a_similar_one(start, style):
    @style.step
    def check():
        raise ValueError("bad")

    async def handler(run):
        with contextlib.suppress(ValueError):
            await check()
        raise ValueError("bad")

    async with start(handler, attempts_max=1) as job:
        await job.reaches("FAILED")
        assert sorted(outline(await read_calls(job))) == ["handler handler failed!", "step check failed"]


async def test_unprintable_and_huge_errors_stay_the_handlers(start, style):
    class Unprintable(Exception):
        def __str__(self):
            raise RuntimeError

    @style.step
    def fail(text):
        raise ValueError(text) if text else Unprintable()

    async def handler(run):
        with pytest.raises(Unprintable):
            await fail("")
        with pytest.raises(ValueError, match="é"):
            await fail("é" * 100_000)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
        odd, huge = await shows(job, ["step fail failed"] * 2)
    assert odd.error == "Unprintable" and "in fail" in huge.traceback and json.loads(huge.arguments)["text"][0] == "é"


async def test_doubt_and_deferral_name_their_calls(start, style, mail):
    mail.faults["ann"] = ["reset"]

    @style.step
    def poll():
        if views.current.get().attempt == 1:
            raise tenure.NotNow("not ready", after=0.01)

    async def handler(run):
        await poll()
        await style.effect(mail.send, name="send")("ann")

    async with start(handler) as job:
        await job.doubt()
        assert outline(await read_calls(job)) == ["step poll deferred!"]
        _, send = await read_calls(job, 2)
    assert send.fatal and json.loads(send.arguments) == {"to": "ann"} and "ConnectionError" in send.traceback


@pytest.mark.parametrize("is_async", [True, False])
async def test_hung_call_runs_and_then_is_unfinished(address, is_async):
    release = threading.Event()

    async def wait_in_loop(url):
        await asyncio.Event().wait()

    hang = tenure.step(wait_in_loop if is_async else lambda url: release.wait(), name="hang")

    async def in_loop(run):
        await hang("https://slow.example")

    async with triggered(address, in_loop if is_async else lambda run: hang("https://slow.example")) as job:
        try:
            await shows(job, ["step hang running"])
            await job.interrupt()
            (call,) = await shows(job, ["step hang unfinished!"])
        finally:
            release.set()
    assert json.loads(call.arguments) == {"url": "https://slow.example"} and "had to stop" in call.error


async def test_loop_shows_turns_and_each_tool_once(start, style):
    def broken(context, words):
        raise tenure.NotDone("no such order")

    async def handler(run):
        await Agent(style, lambda context, words: 1).run("plain")
        await Agent(style, as_tool(style, style.step(lambda context, words: 1, name="own"))).run("decorated")
        await Agent(style, broken).run("broken")

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
        calls = await read_calls(job)
    assert outline(calls[::3] + calls[2::3]) == ["model support done"] * 6
    assert outline(calls[1::3]) == ["effect tool done", "step tool done", "effect tool failed"]
    assert calls[-2].error == "NotDone: no such order"


async def test_concurrent_model_requests_keep_their_costs(address):
    both = asyncio.Barrier(2)

    async def respond(request):
        if (tokens := json.loads(request.content)["seed"]) == 0:
            return httpx2.Response(400, json={})
        await both.wait()
        return httpx2.Response(200, json={"model": "m", "usage": {"prompt_tokens": tokens, "completion_tokens": 0}})

    http = async_client(transport=httpx2.MockTransport(respond), price=tenure.Price(input=1, output=1))

    @tenure.step
    async def ask(seed):
        await http.post("http://models.test/v1/chat/completions", json={"model": "m", "messages": [], "seed": seed})

    async def handler(run):
        await ask(0)
        await asyncio.gather(ask(5), ask(9))

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
        calls = await read_calls(job)
    assert outline(calls[:2]) == ["step ask done", "  model m failed"] and calls[1].error == "HTTP 400 Bad Request"
    costs = [(each.name, each.depth, each.cost.tokens, each.cost.usd_micros) for each in calls if each.HasField("cost")]
    assert sorted(costs) == [("m", 1, 5, 5), ("m", 1, 9, 9)]


async def test_only_a_real_wait_for_a_limit_shows(address, monkeypatch):
    name = f"limit-{uuid.uuid4().hex[:8]}"

    async def handler(run):
        monkeypatch.setattr(call_log, "WAIT_MIN_S", 60)
        await client.limit(name).take()
        monkeypatch.undo()
        await client.limit(name).hold(1)
        await client.limit(name).take()

    async with tenure.connect(address) as client, grpc.aio.insecure_channel(address) as channel:
        request = limit_pb2.SetLimitRequest(tenant="default", name=name, actor="ann", reason="test")
        request.bounds.requests_per_minute = 6_000
        await limit_pb2_grpc.LimitServiceStub(channel).SetLimit(request, timeout=10)
        async with triggered(address, handler) as job:
            await job.reaches("SUCCEEDED")
            (call,) = await shows(job, [f"wait limit {name} done"])
    assert call.number == 1


@pytest.fixture
def sent(monkeypatch):
    requests = []
    submit = Session.submit

    def spy(self, operation, request):
        requests.extend([request] * (operation.kind.field == "report_calls"))
        submit(self, operation, request)

    monkeypatch.setattr(Session, "submit", spy)
    return requests


async def test_run_without_calls_or_errors_sends_nothing(start, sent):
    async def handler(run):
        if run.attempt == 1:
            raise tenure.NotNow(after=0.01)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert not sent


async def test_unsent_calls_are_bounded(connection, sent, monkeypatch):
    monkeypatch.setattr(call_log, "INTERVAL_S", 3_600)  # The timer would send a part during the loop.
    log = call_log.CallLog(connection, connection.session, job_pb2.Run())
    for _ in range(20_000):
        log.start(job_pb2.CALL_KIND_STEP, "n" * 100).end()
    log.send()
    log.close()
    assert sum(each.ByteSize() for each in sent) <= 800_000
    assert all(len(each.calls) <= 1_000 for each in sent) and sent[-1].calls[-1].number == 20_000


def test_long_arguments_stay_json():
    shown = json.loads(describe_arguments({"messages": [{"text": "x" * 5_000}] * 50, "api_key": "k"}))
    assert shown["messages"][0]["text"].startswith("xxx") and shown["messages"][-1] == "..."
    assert shown["api_key"] == "***"


@pytest.mark.parametrize("is_step", [True, False])
async def test_timeout_shows_where_the_handler_waited(address, is_step):
    async def wait_forever():
        await asyncio.Event().wait()

    async def handler(run):
        await (tenure.step(wait_forever) if is_step else wait_forever)()

    async with triggered(address, handler, run_timeout=2, attempts_max=1) as job:
        await job.ended()
        (call,) = await shows(job, [f"{'step wait_forever' if is_step else 'handler handler'} unfinished!"])
    assert "in handler" in call.traceback and "in wait_forever" in call.traceback
