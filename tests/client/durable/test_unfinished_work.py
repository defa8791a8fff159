"""A run does not succeed if its result, its tasks or its threads show that work was left undone."""

import asyncio
import contextlib
import functools
import gc
import itertools
import math
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import tenure
import tenure.testing
from tenure._jobs import leftovers

from tests.client.durable.support import triggered
from tests.client.timed import settle
from tests.support.waiting import eventually

pytestmark = [pytest.mark.process, pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")]

NAMES = ("ann", "bob")


@pytest.fixture(autouse=True)
def collect_coroutines():
    yield
    gc.collect()  # Python's warnings would otherwise fail a later test.


def each(send):
    for to in NAMES:
        yield send(to)


async def each_async(send):
    for to in NAMES:
        yield send(to)


async def send_all(send):
    return list(each(send))


LAZY = {
    "generator": each,
    "async generator": each_async,
    "map": lambda send: map(send, NAMES),
    "filter": lambda send: filter(send, NAMES),
    "starmap": lambda send: itertools.starmap(send, [("ann",)]),
    "context manager": contextlib.asynccontextmanager(each_async),
    "coroutines in a list": lambda send: [send_all(send)],
    "generator beside data": lambda send: {"rows": list(range(100)), "sent": each(send)},
}


@pytest.mark.parametrize("kind", LAZY)
async def test_handler_that_returns_lazy_value_fails(start, mail, kind):
    async def handler(run):
        return LAZY[kind](mail.send)

    async with start(handler) as job:
        failed = await job.reaches("FAILED")
    assert "the handler returned" in failed.error
    assert (failed.attempt, mail.received) == (1, [])


async def test_returned_coroutine_is_named(mail):
    async def handler(run):
        return send_all(mail.send)

    ended = await tenure.testing.run(handler)
    assert ended.state == "failed"
    assert "send_all(...), whose work has not been done. Write `await`" in ended.error


def test_generator_handler_under_decorator_fails():
    def handler(run):
        yield

    assert tenure.testing.run(functools.wraps(handler)(lambda run: handler(run))).state == "failed"  # noqa: PLW0108


def test_explore_sees_returned_generator():
    with pytest.raises(AssertionError, match="whose work has not been done"):
        tenure.testing.explore(lambda run: each(print), effects={"email": []})


def test_finished_work_without_storable_result_succeeds():
    exhausted = each(str)
    list(exhausted)
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        for value in (exhausted, database.execute("select 1")):
            ended = tenure.testing.run(lambda run, value=value: value)
            assert (ended.state, bool(ended.not_kept)) == ("succeeded", True)


@pytest.mark.parametrize(("divisor", "state"), [(1, "succeeded"), (0, "retrying")])
async def test_returned_gather_decides_the_outcome(divisor, state):
    async def handler(run):
        return asyncio.gather(asyncio.to_thread(lambda: 1 / divisor))

    assert (await tenure.testing.run(handler)).state == state


@pytest.mark.parametrize("kind", LAZY)
async def test_step_whose_lazy_value_nobody_reads_fails_the_run(start, style, mail, kind):
    @style.step
    async def prepare():
        return LAZY[kind](mail.send)

    async def handler(run):
        with contextlib.suppress(Exception):
            await prepare()

    async with start(handler) as job:
        assert "step 'prepare' returned" in (await job.reaches("FAILED")).error


async def test_handler_may_read_part_of_a_steps_stream():
    @tenure.step
    async def ask():
        return each(str), each_async(str)

    async def handler(run):
        plain, asynchronous = await ask()
        return [next(plain), await anext(asynchronous)]

    assert (await tenure.testing.run(handler)).json() == ["ann", "ann"]


@pytest.mark.parametrize("kind", ["generator", "map", "coroutines in a list"])
async def test_effect_that_returns_lazy_value_is_in_doubt(start, style, mail, kind):
    @style.effect(one_write=True)
    async def notify():
        return LAZY[kind](mail.send)

    async def handler(run):
        await notify()

    async with start(handler) as job:
        assert "whose work has not been done" in (await job.doubt()).error


class Forgotten:
    """A handler that returns while its task is in a step. An effect follows the step."""

    def __init__(self, mail, pause="in the step"):
        self.go = asyncio.Event()
        self.has_returned = False
        self.tasks = []
        waits = asyncio.Event()

        async def wait():
            waits.set()
            await eventually(self.go.is_set, math.inf)

        @tenure.step
        async def draft():
            if pause == "in the step":
                await wait()

        @tenure.effect
        async def send_mail(to):
            return await asyncio.to_thread(mail.send, to)

        async def flow():
            await draft()
            await wait()
            await send_mail("ann")

        async def handler(run):
            self.tasks.append(asyncio.create_task(flow()))
            await waits.wait()
            self.has_returned = True

        self.handler = handler

    async def stop(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


PAUSES = pytest.mark.parametrize("pause", ["in the step", "after the step"])


@PAUSES
async def test_return_waits_for_task_with_steps(address, mail, monkeypatch, pause):
    monkeypatch.setattr(leftovers, "TASKS_WAIT_S", 0)
    forgotten = Forgotten(mail, pause)
    async with triggered(address, forgotten.handler) as job:
        await eventually(lambda: forgotten.has_returned)
        await settle(job.client)
        await job.occurrence()
        forgotten.go.set()
        assert (await job.reaches("SUCCEEDED")).attempt == 1
        assert mail.received == ["ann"]
    await forgotten.stop()


@PAUSES
async def test_unfinished_task_fails_the_run_at_its_deadline(address, mail, pause):
    forgotten = Forgotten(mail, pause)
    async with triggered(address, forgotten.handler, run_timeout=3, attempts_max=1) as job:
        assert "returned before its steps and effects had finished" in (await job.reaches("FAILED")).error
    await forgotten.stop()


@PAUSES
async def test_unfinished_task_continues_after_a_shutdown(address, mail, pause):
    forgotten = Forgotten(mail, pause)
    async with triggered(address, None) as job:
        async with tenure.connect(address) as stopping:
            stopping.job(job.name)(forgotten.handler)
            working = asyncio.create_task(stopping.work(finish_timeout=0))
            await eventually(lambda: forgotten.has_returned)
            await settle(stopping)
            stopping.stop_work()
            await working
        forgotten.go.set()
        job.client.job(job.name)(forgotten.handler)
        working = asyncio.create_task(job.client.work())
        await job.reaches("SUCCEEDED")
        job.client.stop_work()
        await working
    assert mail.received == ["ann"]
    await forgotten.stop()


async def test_idle_consumer_does_not_prevent_success(monkeypatch):
    monkeypatch.setattr(leftovers, "TASKS_WAIT_S", 0)
    queue = asyncio.Queue()
    consumers = []

    @tenure.step
    async def read(item):
        return item

    async def consume():
        while True:
            await read(await queue.get())
            queue.task_done()

    async def handler(run):
        queue.put_nowait(1)
        consumers.append(asyncio.create_task(consume()))
        await queue.join()

    assert (await tenure.testing.run(handler)).state == "succeeded"
    consumers[0].cancel()


@tenure.effect
def send(to):
    raise AssertionError("a plain thread belongs to no run")


def send_quietly(to, go=None):
    assert go is None or go.wait(60)
    with contextlib.suppress(RuntimeError):
        send(to)


def send_in_threads():
    threads = [threading.Thread(target=send_quietly, args=(to,)) for to in NAMES]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def in_plain_handler(run):
    send_in_threads()


def in_pool(run):
    with ThreadPoolExecutor() as pool:
        pool.submit(send_in_threads).result()


async def in_async_handler(run):
    send_in_threads()


async def in_to_thread(run):
    await asyncio.to_thread(send_in_threads)


async def in_waiting_task(run):
    go = threading.Event()
    thread = threading.Thread(target=send_quietly, args=("ann", go))
    thread.start()
    asyncio.get_running_loop().call_soon(go.set)
    await eventually(lambda: not thread.is_alive())


def in_step(run):
    tenure.step(send_in_threads)()


@pytest.mark.parametrize(
    "handler", [in_plain_handler, in_pool, in_async_handler, in_to_thread, in_waiting_task, in_step]
)
async def test_effect_in_plain_thread_fails_its_run(address, handler):
    async with triggered(address, handler) as job:
        assert "called outside a run" in (await job.reaches("FAILED")).error


def test_step_around_refused_effect_is_not_stored():
    with pytest.raises(AssertionError, match="crash_after=1 never happened"):
        tenure.testing.run(in_step, crash_after=1)


async def test_effect_in_another_thread_fails_no_run(address):
    """The thread could be that of a web request, or of another run."""
    waits = asyncio.Event()
    go = asyncio.Event()

    async def handler(run):
        waits.set()
        await go.wait()

    async with triggered(address, handler) as job:
        await waits.wait()
        send_in_threads()
        async with triggered(address, in_plain_handler) as other:
            await other.reaches("FAILED")
        go.set()
        assert (await job.reaches("SUCCEEDED")).attempt == 1
