"""The mechanism behind the adapters, driven by the smallest possible framework."""

import asyncio
import contextlib
import itertools
import uuid
from datetime import UTC, datetime

import pytest
import tenure
from tenure._base.runtime.drivers import IN_LOOP
from tenure._models.loops.loop import Loop
from tenure._models.loops.tools import kind_of

from tests.client.durable.support import Log, Sync, approve_all, fail_first, triggered
from tests.client.models.loops.framework import FRAMEWORK, Agent, Context, TryAgain, as_tool

pytestmark = pytest.mark.process


async def test_later_attempt_replays_turns_and_tools(start, style, mail):
    agent = Agent(style, lambda _, words: mail.send(words), turns=3)
    results = []

    async def handler(run):
        results.append(await agent.run(prompt=f"It is 10:{run.attempt:02}. Request {uuid.uuid4()}"))
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert (len(agent.asked), len(mail.received)) == (4, 3)
    assert results[0] == results[1]


async def test_identical_loops_are_numbered(start, style, mail):
    agent = Agent(style, lambda _, words: mail.send(words))

    async def handler(run):
        for _ in range(1 + run.attempt):
            await agent.run()
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert (len(agent.asked), len(mail.received)) == (6, 3)


@pytest.mark.parametrize("padding", [0, 1_000_000], ids=["stored", "too large"])
async def test_failed_loop_replays_within_its_attempt(start, style, mail, padding):
    class Failing(list):
        def append(self, item):
            super().append(item)
            if len(self) == 2:
                raise ConnectionError

    agent = Agent(style, lambda _, words: mail.send(words), padding=padding, asked=Failing())

    async def handler(run):
        with contextlib.suppress(ConnectionError):
            await agent.run()
        await agent.run()

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).attempt == 1
    assert (len(agent.asked), len(mail.received)) == (3, 1)


class Customer:
    def __init__(self, name):
        self.name = name
        self.visits = [uuid.uuid4()]

    def __repr__(self):
        return self.name


CUSTOMERS = {
    "message": lambda name, now: {"message": name, "prompt": name},
    "prompt": lambda name, now: {"prompt": f"{name} at {datetime.now(UTC).isoformat()}"},
    "data": lambda name, now: {"data": {"customer": name}},
    "list": lambda name, now: {"data": {"orders": [name]}},
    "nested object": lambda name, now: {"data": Context(Customer(name))},
    "plain object": lambda name, now: {"data": Customer(name)},
    "key": lambda name, now: {"message": str(now), "prompt": name, "key": name},
}


@pytest.mark.parametrize("named_by", CUSTOMERS)
@pytest.mark.parametrize("first", [("ann", "bob"), ("ann",)], ids=["both started", "one started"])
async def test_concurrent_customers_keep_their_own_turns(address, mail, named_by, first):
    agent = Agent(None, lambda _, words: mail.send(words))
    seen = []

    async def serve(run, name):
        written_for, _ = await agent.run(**CUSTOMERS[named_by](name, run.attempt))
        seen.append((name, str(written_for)))

    async def handler(run):
        await asyncio.gather(*(serve(run, name) for name in (first if run.attempt == 1 else ("bob", "ann"))))
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert all(name in written_for for name, written_for in seen)
    assert (len(agent.asked), len(mail.received)) == (4, 2)


async def test_next_customer_never_continues_a_finished_loop(start, style, mail):
    agent = Agent(style, lambda context, _: mail.send(context.data))

    async def handler(run):
        await agent.run(data="ann" if run.attempt == 1 else "bob")
        fail_first(run)

    async with start(handler) as job:
        assert (await job.doubt()).stands_for
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob"]


async def test_mistaken_prompt_fails_the_run(start, style):
    agent = Agent(style, None, turns=0)

    async def handler(run):
        for name in ("ann",) if run.attempt == 1 else ("bob", "ann"):
            await agent.run(prompt=name)
        fail_first(run)

    async with start(handler) as job:
        assert "Pass key=" in (await job.reaches("FAILED")).error


@pytest.mark.parametrize("skips_first", [False, True])
async def test_lost_turn_before_an_effect_holds(start, style, mail, skips_first):
    agent = Agent(style, lambda _, words: mail.send(words), padding=1_000_000)

    async def handler(run):
        await agent.run()
        fail_first(run)

    async with start(handler) as job:
        assert "support (turn 1) has no stored response" in (await job.doubt()).error
        assert (len(agent.asked), len(mail.received)) == (2, 1)
        if skips_first:
            await job.settle(happened=True)
            assert (await job.doubt()).name == "tool"
            assert len(mail.received) == 1
            return
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert (len(agent.asked), len(mail.received)) == (4, 2)


@pytest.mark.parametrize("form", ["plain", "effect", "step", "nested"])
@pytest.mark.parametrize("fault", [TryAgain, 429])
async def test_told_error_is_replayed_without_the_tool(start, style, mail, form, fault):
    calls = Log()
    results = []
    mail.faults["ann"] = [429]

    def tool(context, words):
        calls.append(words)
        if len(calls) == 1 and fault is TryAgain:
            raise TryAgain("no such order")
        return mail.send("ann" if fault == 429 else "bob")

    forms = {
        "plain": tool,
        "effect": as_tool(style, style.effect(tool, one_write=True)),
        "step": as_tool(style, style.step(tool)),
        "nested": lambda _, words: style.effect(tool, one_write=True)(None, words),
    }
    agent = Agent(style, forms[form], turns=2, one_write=form in ("plain", "nested"))

    async def handler(run):
        results.append(await agent.run())
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert results[0] == results[1]
    assert ("429" if fault == 429 else "no such order") in results[0][1][0]
    assert (len(calls), len(mail.received)) == (2, 1)


@pytest.mark.parametrize("form", ["raises", "returns text", "catches an effect", "decorated"])
async def test_doubt_stops_the_loop(start, style, mail, form):
    mail.faults["ann"] = ["reset"]
    send = style.effect(lambda context, words: mail.send("ann"), name="send", one_write=True)

    def returns_text(*_):
        with contextlib.suppress(OSError):
            return mail.send("ann")
        return "failed, try again"

    async def catches(*args):
        with contextlib.suppress(OSError):
            return await send(*args)
        return "failed, try again"

    forms = {"raises": lambda *_: mail.send("ann"), "returns text": returns_text, "catches an effect": catches}
    agent = Agent(style, forms.get(form) or as_tool(style, send), turns=2, one_write=True)

    async def handler(run):
        await agent.run()

    async with start(handler) as job:
        assert (await job.reaches("UNKNOWN")).held
    assert (len(agent.asked), mail.received) == (1, ["ann"])


@pytest.mark.parametrize("decorated", [False, True], ids=["plain", "effect"])
@pytest.mark.parametrize(("fault", "state"), [(429, "SUCCEEDED"), ("reset", "UNKNOWN"), (500, "UNKNOWN")])
async def test_answer_hides_no_unknown_outcome(start, style, mail, decorated, fault, state):
    mail.faults["ann"] = [fault]

    def tool(context, words):
        try:
            return mail.send("ann")
        except OSError:
            raise TryAgain("that did not work") from None

    function = as_tool(style, style.effect(tool, one_write=True)) if decorated else tool
    agent = Agent(style, function, turns=2, one_write=True)

    async def handler(run):
        await agent.run()

    async with start(handler) as job:
        await job.reaches(state)
    assert mail.received == ["ann"]


async def test_tool_may_report_a_clear_rejection(start, style, mail):
    mail.faults["ann"] = [429]
    agent = Agent(style, lambda *_: f"status {mail.post('ann').status_code}", turns=2, one_write=True)

    async def handler(run):
        return (await agent.run())[1]

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).result == b'["status 429","status 200"]'


async def test_tool_defers_the_run(start, style, mail):
    calls = itertools.count()

    def tool(*_):
        if next(calls) == 0:
            raise tenure.NotNow("busy")
        return mail.send("ann")

    agent = Agent(style, tool, one_write=True)

    async def handler(run):
        await agent.run()

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).attempt == 2
    assert (len(agent.asked), mail.received) == (2, ["ann"])


async def test_context_stands_for_its_loop(start, style, mail):
    send = style.effect(lambda context: mail.send(context.data), name="send")
    agent = Agent(style, as_tool(Sync(), lambda context, _: send(context)))

    async def handler(run):
        for name in ("ann", "bob"):
            await agent.run(data=name)
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob"]


async def test_context_is_identical_in_every_turn(start, style, mail):
    send = style.effect(lambda context: mail.send(context.data), name="send")
    agent = Agent(style, as_tool(Sync(), lambda context, _: send(context)), turns=2)

    async def handler(run):
        await agent.run(data="ann")

    async with start(handler) as job:
        assert "called again with identical arguments" in (await job.reaches("UNKNOWN")).error
    assert mail.received == ["ann"]


async def test_plain_tools_file_their_requests_together(address, mail):
    @tenure.effect(approval=True)
    async def pay(to):
        return await asyncio.to_thread(mail.send, to)

    async def handler(run):
        loop = Loop.start(FRAMEWORK, "support", [])
        await loop.turn(IN_LOOP, dict)
        kind = kind_of(None, one_write=True)
        calls = (loop.tool(IN_LOOP, n, "tool", n, kind, lambda n=n: pay(str(n)), repr) for n in range(3))
        await asyncio.gather(*calls)

    async with triggered(address, handler) as job:
        assert len(await approve_all(job)) == 3
        await job.reaches("SUCCEEDED")
    assert sorted(mail.received) == ["0", "1", "2"]


async def test_failing_tool_lets_its_siblings_finish(address, mail):
    failed = asyncio.Event()

    async def slow():
        await failed.wait()
        return await asyncio.to_thread(mail.send, "ann")

    async def broken():
        failed.set()
        raise tenure.Permanent("broken") from tenure.NotDone()

    async def handler(run):
        loop = Loop.start(FRAMEWORK, "support", [])
        async with asyncio.TaskGroup() as group:
            for index, tool in enumerate((slow, broken)):
                group.create_task(loop.tool(IN_LOOP, index, "tool", {}, kind_of(tool), tool, repr))

    async with triggered(address, handler) as job:
        await job.reaches("FAILED")
    assert mail.received == ["ann"]


@pytest.mark.parametrize("has_begun", [False, True])
async def test_timed_out_tool_never_acts_unnoticed(address, mail, has_begun):
    reached = asyncio.Event()
    release = asyncio.Event()
    tasks = []
    told = []

    async def pause():
        reached.set()
        await release.wait()

    @tenure.effect
    async def send():
        await pause()
        await asyncio.to_thread(mail.send, "ann")

    async def work():
        if not has_begun:
            await pause()
        await send()

    async def tool(*_):
        tasks.append(asyncio.create_task(work()))
        await reached.wait()
        raise TryAgain("timed out")

    async def handler(run):
        try:
            told.append(await Agent(None, as_tool(Sync(), tool)).run())
        finally:
            release.set()
            await asyncio.gather(*tasks, return_exceptions=True)

    async with triggered(address, handler, attempts_max=1) as job:
        await job.ended()
    assert (len(told), mail.received) == ((0, ["ann"]) if has_begun else (1, []))


async def test_restored_conversation_skips_its_turns(address, mail):
    asked = []

    async def ask():
        asked.append(len(asked) + 1)
        return asked[-1]

    async def handler(run):
        loop = Loop.start(FRAMEWORK, "support", [])
        if run.attempt == 2:
            loop.restored = lambda response: [(0, "send", 1)] if response == 1 else None
        words = await loop.turn(IN_LOOP, ask)
        await loop.tool(IN_LOOP, 0, "send", words, kind_of(None), lambda: mail.send(str(words)), repr)
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert (asked, mail.received) == ([1, 2], ["1", "2"])


async def test_parallel_first_tools_take_one_number(address, mail):
    def send(loop, index):
        return loop.tool(IN_LOOP, index, "send", {}, kind_of(None), lambda: mail.send(str(index)), repr)

    async def handler(run):
        loop = Loop.start(FRAMEWORK, "support", [])
        if run.attempt == 1:
            await asyncio.gather(send(loop, 0), send(loop, 1))
        else:
            await send(loop, 0), await send(loop, 1)
        await send(Loop.start(FRAMEWORK, "support", []), 2)
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert sorted(mail.received) == ["0", "1", "2"]
