"""Which call owns a change that a task or a thread makes, and what it costs to know."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest
import uvloop
from tenure._inspection.changes.slices import watch_function
from tenure._inspection.changes.tracker import Root, Tracker, Watch

from tests.support.call_counts import counting_calls


@pytest.mark.parametrize("to_thread", [asyncio.to_thread, anyio.to_thread.run_sync], ids=["asyncio", "anyio"])
async def test_call_owns_a_change_in_the_thread_of_its_task(to_thread):
    cart = []
    tracker = Tracker(token=1)
    root = Root("0:deps", cart, tracker.identity, is_counter=False)
    has_started = asyncio.Event()
    may_add = threading.Event()
    has_added = threading.Event()

    def add(loop):
        loop.call_soon_threadsafe(has_started.set)
        assert may_add.wait(30)
        cart.append("tea")
        has_added.set()

    async def delegate():
        await asyncio.create_task(to_thread(add, asyncio.get_running_loop()))

    async def block_the_loop():
        await has_started.wait()
        may_add.set()
        assert has_added.wait(30)

    async def list_changes(function, *, is_wrapper):
        watch = Watch(function.__name__, [root], None, is_wrapper, {}, function.__name__)
        tracker.open(watch)
        await watch_function(tracker, watch, function)()
        return [change.values for change in watch.list_own_changes()]

    calls = [list_changes(delegate, is_wrapper=False), list_changes(block_the_loop, is_wrapper=True)]
    assert await asyncio.gather(*calls) == [['[["tea"]]'], []]


async def run_watched(function, state):
    """Run a call, and return the changes to ``state`` that it owns."""
    tracker = Tracker(token=1)
    watch = Watch("tool", [Root("0:deps", state, tracker.identity, is_counter=False)], None, False, {}, "tool")
    tracker.open(watch)
    await watch_function(tracker, watch, function)()
    return [change.values for change in watch.list_own_changes()]


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("start", [asyncio.create_task, asyncio.Task])
def test_call_owns_only_the_changes_of_its_own_tasks(new_loop, start):
    cart = []
    is_alone = asyncio.Event()
    has_added = asyncio.Event()

    async def add(item):
        cart.append(item)

    async def tool():
        await start(add("tea"))
        is_alone.set()
        await has_added.wait()
        await start(add("milk"))

    async def handler():
        call = start(run_watched(tool, cart))
        await is_alone.wait()
        await start(add("bag"))
        has_added.set()
        return await call

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(handler()) == ['[["tea"]]', '[["milk"]]']


async def count_calls_of_a_tool():
    async def tool():
        for _ in range(5):
            await asyncio.sleep(0)
            await asyncio.create_task(asyncio.sleep(0))

    await run_watched(tool, [])
    with counting_calls() as calls:
        await run_watched(tool, [])
    return calls.total()


async def test_idle_tasks_add_no_calls_to_a_tool():
    alone = await count_calls_of_a_tool()
    over = asyncio.Event()
    idle = asyncio.gather(*(over.wait() for _ in range(300)))
    beside = await count_calls_of_a_tool()
    over.set()
    await idle
    assert beside < alone + 300


async def test_idle_threads_add_no_calls_to_a_tool():
    alone = await count_calls_of_a_tool()
    over = threading.Event()
    with ThreadPoolExecutor(100) as pool:
        try:
            pool.map(over.wait, [60] * 100)
            beside = await count_calls_of_a_tool()
        finally:
            over.set()
    assert beside < alone + 300
