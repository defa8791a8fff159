"""Which call owns a change that a thread makes while another call has the event loop."""

import asyncio
import threading

import anyio
import pytest
from tenure._durable.changes.slices import watch_function
from tenure._durable.changes.tracker import Root, Tracker, Watch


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
