"""How the tasks that handlers have left behind are found."""

import asyncio
import contextvars
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
from tenure._base.runtime.host_process import tasks
from tenure._base.runtime.spawned import SpawnTracker

from tests.client.timed import connected, settle
from tests.support.call_counts import counting_calls
from tests.support.waiting import eventually


@pytest.fixture(params=["registry", "all_tasks"])
def either_source(request, monkeypatch):
    if request.param == "all_tasks":
        monkeypatch.setattr(tasks, "_registry", None)


def create_tracker(parent=None):
    tracker = SpawnTracker(parent)
    tracker.set_loop(asyncio.get_running_loop())
    return tracker


def start_in(tracker, name):
    context = contextvars.Context()
    tracker.enter(context)
    return asyncio.create_task(asyncio.Event().wait(), name=name, context=context)


async def stop(*started):
    for task in started:
        task.cancel()
    await asyncio.wait(started)


async def test_runs_ending_together_do_not_read_each_others_tasks():
    async def count_calls_per_run(count):
        runs = [create_tracker() for _ in range(count)]
        started = [start_in(run, "left") for run in runs]
        with counting_calls() as calls:
            assert [run.list_unfinished() for run in runs] == [["left"]] * count
        await stop(*started)
        return calls.total() / count

    assert await count_calls_per_run(200) < 2 * await count_calls_per_run(10)


async def test_task_is_found_in_place_of_a_freed_one(either_source):
    run = create_tracker()
    other = create_tracker()
    for name in "abc":
        task = start_in(SpawnTracker(parent=run), name)
        assert (other.list_unfinished(), run.list_unfinished()) == ([], [name])
        await stop(task)
        freed = weakref.ref(task)
        del task
        await eventually(lambda freed=freed: freed() is None)
    assert run.list_unfinished() == []


async def test_known_task_belongs_to_a_tracker_while_inside(either_source):
    outer = create_tracker()
    inner = create_tracker(outer)
    assert outer.tasks() == []
    leave = inner.enter()
    assert inner.tasks() == await asyncio.to_thread(outer.tasks) == [asyncio.current_task()]
    assert not inner.has_other_tasks()
    leave()
    assert inner.tasks() == outer.tasks() == []


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
async def test_eager_task_is_found_before_it_waits(either_source):
    run = create_tracker()
    context = contextvars.Context()
    run.enter(context)

    async def look():
        return run.tasks()

    task = asyncio.Task(look(), loop=asyncio.get_running_loop(), context=context, eager_start=True)
    assert task.result() == [task]


def test_thread_pool_call_is_tracked_by_its_scope_and_outer_scopes():
    outer = SpawnTracker()
    other = SpawnTracker()
    context = contextvars.Context()
    go = threading.Event()
    inner = SpawnTracker(outer)
    inner.enter(context)
    with ThreadPoolExecutor(1) as pool:
        context.run(pool.submit, go.wait)
        going = [each.list_unfinished() for each in (inner, outer, other)]
        go.set()
    assert going == [["Event.wait"], ["Event.wait"], []]
    assert inner.list_unfinished() == outer.list_unfinished() == []


async def test_lease_is_held_until_thread_started_in_its_block_finishes(server, clock):
    go = threading.Event()
    async with connected(server, clock) as client:
        try:
            async with client.lease("report"):
                call = asyncio.get_running_loop().run_in_executor(None, go.wait)
            await settle(client)
            assert "report" in server.leases
        finally:
            go.set()
        await call
        await eventually(lambda: not server.leases)
