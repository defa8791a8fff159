"""Lease handles and the local queue of waiters, without a sidecar."""

from __future__ import annotations

import asyncio
import threading
from unittest.mock import Mock

import grpc
import pytest
import tenure
from tenure._api.client import state_of
from tenure._session.leases.state import LeaseState

from tests.client.double import refusal
from tests.client.timed import connected
from tests.support.waiting import eventually


async def test_local_queue_is_fair_and_survives_cancellations() -> None:
    from tenure._session.leases.local_queue import LocalQueue

    line = LocalQueue()
    assert await line.enter("a", 0)
    assert not await line.enter("a", 0)
    assert not await line.enter("a", 0.001)
    waiters = [asyncio.create_task(line.enter("a", 10)) for _ in range(3)]
    await asyncio.sleep(0)
    waiters[0].cancel()
    line.leave("a")  # to the second; the first has given up
    assert await waiters[1]
    waiters[2].cancel()
    await asyncio.wait(waiters)
    line.leave("a")
    assert line.try_enter("a")
    line.leave("a")
    assert not line._waiting


@pytest.fixture
def lease(connection):
    return LeaseState(connection, connection.session, "report", 1, already_held=False, freed=Mock())


@pytest.mark.parametrize("given_back", [False, True])
def test_loss_is_reported_once_and_never_during_release(lease, given_back):
    lease._register("lost", told := Mock())
    if given_back:
        lease.start_release()
    assert lease.valid != given_back
    for cause in ("revoked", "session_ended"):
        lease.lose(cause, 0)
    assert told.call_count == (0 if given_back else 1)


async def test_release_is_retried_until_confirmed(server, clock):
    # The delay is beyond the timeout, so no single call tries again.
    busy = iter([refusal(grpc.StatusCode.UNAVAILABLE, "NO_LEADER", retry_delay_ms=600_000)] * 2)
    async with connected(server, clock) as client:
        lease = await client.acquire("report")
        server.refuse = lambda _: next(busy, None)
        assert await lease.release(timeout=60)
        assert not server.leases


async def test_callback_runs_on_the_registering_thread(server, clock):
    threads = []
    async with connected(server, clock) as client:
        (await client.acquire("report")).on_lost(lambda _: threads.append(threading.current_thread()))
        server.expire(client.session_id)
        await eventually(lambda: threads)
    assert threads == [threading.current_thread()]


@pytest.mark.parametrize("noticed_by", ["valid", "lost"])
async def test_a_late_confirmation_does_not_revive_a_lease_that_was_seen_expired(server, clock, noticed_by):
    async with connected(server, clock) as client:
        lease = await client.acquire("report")
        before = clock.now
        clock.now = lease.safe_until
        assert bool(getattr(lease, noticed_by)) == (noticed_by == "lost")
        clock.now = before  # This has the same effect on `safe_until` as a late confirmation.
        assert not lease.valid
        await eventually(lambda: not server.leases)


async def test_an_acquire_right_after_a_rejected_one_reaches_the_cluster(server, clock, monkeypatch):
    async with connected(server, clock) as client:
        server.take("report", "another")
        io_thread = client._connection.io_thread
        late = []
        post = io_thread.post
        with monkeypatch.context() as patch:
            # Hold back the clean-up of the rejected call, as a busy I/O thread would.
            patch.setattr(io_thread, "post", lambda *call: late.append(call) if call[1:] == (None,) else post(*call))
            with pytest.raises(tenure.LeaseHeld):
                await client.acquire("report")
        server.free("report")
        await client.acquire("report")
        [(undo, nothing)] = late
        undo(nothing)
        assert not state_of(client).leases._queue.try_enter("report")
