"""A cancellation reaches its owner as it was, however often it comes, and what has ended is reported all the same."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
import tenure

from tests.client.double import Double
from tests.client.timed import connected
from tests.support.waiting import eventually


async def cancel_at_every_iteration(task: asyncio.Future[Any], done: asyncio.Event) -> None:
    """As anyio does until the task has left its scope."""
    while not task.done():
        task.cancel("from a scope")
        await asyncio.sleep(0)
    done.set()


async def test_cancelling_threaded_call_keeps_cancel_message_and_result(server: Double) -> None:
    async with connected(server) as client:
        begun = threading.Event()
        go = threading.Event()

        @client.idempotent(key=lambda: "refund/7")
        def refund() -> str:
            begun.set()
            assert go.wait(30)
            return "refunded"

        task = asyncio.ensure_future(refund())
        await eventually(begun.is_set)
        done = asyncio.Event()
        cancelling = asyncio.create_task(cancel_at_every_iteration(task, done))
        go.set()
        with pytest.raises(asyncio.CancelledError, match="from a scope"):
            await task
        await cancelling
        assert server.records["refund/7"].result == b'"refunded"'
        assert await refund() == "refunded"


async def test_run_result_is_reported_despite_repeated_cancellation(server: Double) -> None:
    async with connected(server) as client:
        begun = asyncio.Event()

        @client.job("digest")
        async def handler(run: tenure.Run) -> str:
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.01)  # it cleans up
            return "never"

        task = asyncio.ensure_future(client.work())
        await eventually(lambda: server.served)
        run = server.assign(client.session_id)
        await begun.wait()
        done = asyncio.Event()
        cancelling = asyncio.create_task(cancel_at_every_iteration(task, done))
        with pytest.raises(asyncio.CancelledError, match="from a scope"):
            await task
        await cancelling
        what, request = await server.until_reported(run)
        assert (what, request.error, request.worker_stopped) == ("fail", "cancelled: its agent was stopping", True)


async def test_cancellation_at_any_point_leaks_no_lease(server: Double) -> None:
    """At each iteration of the loop on the way into a body, through it and out of it."""
    async with connected(server) as client:

        async def body() -> None:
            async with client.lease("ledger", wait=5):
                await asyncio.sleep(0)

        for iterations in range(60):
            task = asyncio.create_task(body())
            for _ in range(iterations):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait({task})
        async with client.lease("ledger", wait=5) as lease:
            assert lease.valid
        await eventually(lambda: not server.leases)


async def test_cancelled_close_still_completes(server: Double) -> None:
    client = await tenure.connect(server.address)
    await client.acquire("ledger")
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait({closing})
    await eventually(lambda: server.closed_sessions == ["s1"])
    await client.close()


async def test_a_client_does_not_outlive_the_event_loop_it_was_opened_in(server: Double) -> None:
    async def forget() -> None:
        client = await tenure.connect(server.address)
        await client.acquire("ledger")

    await asyncio.to_thread(lambda: asyncio.run(forget()))
    await eventually(lambda: server.closed_sessions == ["s1"])
    assert not server.leases
