"""Runs whose replica stops between their calls. worker/test_begun_effects.py has the real signals."""

import asyncio
import contextlib

import pytest
import tenure
from tenure._api.run import state_of
from tenure._durable.attachment import attach
from tenure._durable.journal.journal_pages import JournalPages
from tenure._jobs import views

from tests.client.durable.support import triggered
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


def stop_replica(run):
    state_of(run).stopping.wants_hand_over = run.attempt == 1


@pytest.fixture
def acts():
    return []


@pytest.fixture
def act(style, acts):
    @style.effect(key="what")
    def act(what):
        acts.append((views.current.get().attempt, what))

    return act


async def test_swallowed_hand_over_starts_and_saves_nothing(start, style, act, acts):
    async def handler(run):
        assert run.last_checkpoint is None
        await act("a")
        stop_replica(run)
        try:
            await act("b")
        except BaseException:  # noqa: BLE001
            with contextlib.suppress(BaseException):
                await act("fallback")
            with contextlib.suppress(BaseException):
                await style.done(run.checkpoint("done"))

    async with start(handler, attempts_max=1) as job:
        await job.reaches("SUCCEEDED")
    assert acts == [(1, "a"), (2, "b")]


@pytest.mark.parametrize("fails_between", [False, True])
async def test_dropped_half_done_item_is_held(start, act, acts, fails_between):
    async def handler(run):
        if not acts:
            await act("mark a")
            stop_replica(run)
            await act("mail a")
        if fails_between and run.attempt == 2:
            raise ValueError("a later failure")

    async with start(handler) as job:
        error = (await job.doubt()).error
        assert "handed over before" in error and "mail a" in error and "mark a" in error
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert acts == [(1, "mark a")]


async def test_hand_over_excuses_no_item_that_left_the_list(start, act, acts):
    async def handler(run):
        for item in [each for each in "ab" if all(what != each for _, what in acts)]:
            await act(item)
            stop_replica(run)

    async with start(handler) as job:
        assert "Make the work list a step" in (await job.doubt()).error
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert acts == [(1, "a"), (3, "b")]


@pytest.mark.parametrize("why", ["unstored", "lost error", "full store", "inside an effect"])
async def test_run_that_cannot_move_finishes(start, style, act, acts, why, monkeypatch):
    @style.effect
    async def outer():
        stop_replica(views.current.get())
        await act("a")

    async def reject(_):
        raise tenure.LimitReached("the store is full")

    async def handler(run):
        if why == "inside an effect":
            return await outer()
        if why == "unstored":
            await style.step(lambda: lambda: 1, name="connect")()
        elif why == "lost error":
            monkeypatch.setattr("tenure._durable.hand_overs.decode_error", lambda _: None)
            with contextlib.suppress(ValueError):
                await style.step(lambda: int("x"), name="parse")()
        else:
            monkeypatch.setattr(JournalPages, "send", reject)
        stop_replica(run)
        return await act("a")

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert acts == [(1, "a")]


async def test_handler_without_effects_finishes(start, style):
    async def handler(run):
        stop_replica(run)
        await style.step(lambda: 1, name="ask")()
        await style.step(lambda: 2, name="ask_again")()

    async with start(handler) as job:
        assert (await job.reaches("SUCCEEDED")).attempt == 1


async def test_own_stop_work_finishes_the_run(address, style, act, acts):
    async def handler(run):
        await act("a")
        job.client.stop_work()
        await act("b")
        await act("c")

    async with triggered(address, None) as job:
        job.client.job(job.name)(style.handler(handler))
        await job.client.work()
    assert acts == [(1, "a"), (1, "b"), (1, "c")]


async def test_task_group_cancels_no_begun_effect(address, acts):
    begun = asyncio.Event()

    @tenure.effect
    async def send(to):
        run = views.current.get()
        if to == "ann":
            stop_replica(run)
            begun.set()
            await eventually(lambda: attach(state_of(run)).replay.journal.stopped_before)
        acts.append((run.attempt, to))

    async def handler(run):
        async with asyncio.TaskGroup() as group:
            group.create_task(send("ann"))
            await begun.wait()
            group.create_task(send("bob"))

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert acts == [(1, "ann"), (2, "bob")]


@pytest.mark.parametrize("shape", ["gather", "wait", "thread", "blocking", "cleanup"])
async def test_async_handler_sees_no_failed_task(address, acts, shape):
    def send(to):
        acts.append((views.current.get().attempt, to))

    @tenure.effect
    async def send_async(to):
        send(to)

    send_sync = tenure.effect(send)

    async def one():
        try:
            if shape == "blocking":
                return send_sync("bob")
            return await (asyncio.to_thread(send_sync, "bob") if shape == "thread" else send_async("bob"))
        finally:
            if shape == "cleanup":
                await asyncio.create_task(send_async("cy"))

    async def handler(run):
        await send_async("ann")
        stop_replica(run)
        task = asyncio.create_task(one())
        detached = asyncio.create_task(asyncio.sleep(600 if run.attempt == 1 else 0))
        detached.add_done_callback(lambda done: done.cancelled() and acts.append("leftover cancelled"))
        await (asyncio.wait([task]) if shape == "wait" else asyncio.gather(task, return_exceptions=True))
        acts.append((run.attempt, "ended"))

    async with triggered(address, handler, attempts_max=1) as job:
        await job.reaches("SUCCEEDED")
    cleanup = [(2, "cy")] if shape == "cleanup" else []
    assert acts == [(1, "ann"), "leftover cancelled", (2, "bob"), *cleanup, (2, "ended")]


async def test_key_of_another_task_prevents_a_hand_over(address, acts):
    begun, sent = asyncio.Event(), asyncio.Event()

    @tenure.effect
    async def send():
        acts.append(views.current.get().attempt)
        sent.set()

    async def charge():
        begun.set()
        await sent.wait()

    async def handler(run):
        charging = asyncio.create_task(job.client.idempotent(key=lambda: job.name)(charge)())
        await begun.wait()
        stop_replica(run)
        await asyncio.gather(charging, send())

    async with triggered(address, None) as job:
        job.client.job(job.name)(handler)
        working = asyncio.create_task(job.client.work())
        await job.reaches("SUCCEEDED")
        job.client.stop_work()
        await working
    assert acts == [1]
