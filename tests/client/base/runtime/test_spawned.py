"""How the tasks that handlers have left behind are found."""

import asyncio
import contextvars
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from tenure._base.runtime.spawned import SpawnTracker

from tests.client.timed import connected, settle
from tests.support.waiting import eventually


async def test_runs_ending_together_share_one_task_scan():
    loop = asyncio.get_running_loop()
    over = asyncio.Event()
    runs = [SpawnTracker() for _ in range(100)]
    for run in runs:
        run.set_loop(loop)

    def left_by(run, name):
        context = contextvars.Context()
        run.enter(context)
        return loop.create_task(over.wait(), name=name, context=context)

    first = left_by(SpawnTracker(parent=runs[0]), "first")
    ended_at = time.perf_counter()
    with mock.patch.object(asyncio, "all_tasks", wraps=asyncio.all_tasks) as looks:
        assert [run.list_unfinished(ended_at) for run in runs] == [["first"]] + [[]] * 99
    assert looks.call_count == 1

    later = left_by(runs[1], "later")
    assert runs[1].list_unfinished(time.perf_counter()) == ["later"]
    over.set()
    await asyncio.gather(first, later)
    assert runs[0].list_unfinished(time.perf_counter()) == []


def test_thread_pool_call_is_tracked_by_its_scope_and_outer_scopes():
    outer = SpawnTracker()
    other = SpawnTracker()
    context = contextvars.Context()
    go = threading.Event()
    inner = SpawnTracker(outer)
    inner.enter(context)
    with ThreadPoolExecutor(1) as pool:
        context.run(pool.submit, go.wait)
        going = [each.list_unfinished(0) for each in (inner, outer, other)]
        go.set()
    assert going == [["Event.wait"], ["Event.wait"], []]
    assert inner.list_unfinished(0) == outer.list_unfinished(0) == []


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
