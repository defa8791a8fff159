"""Leases that a session holds although no caller has received them, against real sidecars."""

from __future__ import annotations

import asyncio

import pytest
import tenure
from tenure._api.client import state_of

from tests.client.sidecar_helpers import nothing_left
from tests.support.sidecars import Process
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

# No session may end during a test, because that would also free its leases.
LONG_TTL = {"ttl_ms": 600_000, "disconnect_grace_ms": 600_000, "timeout": 60}


def connect(sidecar: Process):
    return tenure.connect(f"unix:{sidecar.socket}", **LONG_TTL)


async def test_lease_transferred_and_killed_while_offline_is_released(nodes: list[Process]) -> None:
    async with connect(nodes[0]) as receiver, connect(nodes[1]) as giver:
        lease = await giver.acquire("report")
        session = receiver.session_id
        nodes[0].kill()
        await lease.transfer(session)
        switch = await giver.set_switch("kill", "drill")
        await giver.clear_switch(switch.switch_id, "over")
        assert [holder.session_id for holder in (await giver.get_lease("report")).holders] == [session]
        nodes[0].start()
        await nodes[0].ready()
        await nothing_left(f"unix:{nodes[1].socket}")
        assert receiver.session_id == session


async def test_lease_transferred_during_failing_acquire_is_released(sidecar: Process) -> None:
    async with connect(sidecar) as receiver, connect(sidecar) as giver:
        lease = await giver.acquire("report")
        # Take the name that an acquire has until its caller has processed the rejection.
        assert state_of(receiver).leases._queue.try_enter("report")
        await lease.transfer(receiver.session_id)
        await eventually(lambda: state_of(receiver).leases._unclaimed._waiting)
        assert (await giver.get_lease("report")).held
        state_of(receiver).leases._queue.leave("report")
        await nothing_left(sidecar.address)


async def test_transferred_lease_claimed_by_acquire_is_kept(sidecar: Process) -> None:
    async with connect(sidecar) as receiver, connect(sidecar) as giver:
        lease = await giver.acquire("report")
        assert state_of(receiver).leases._queue.try_enter("report")
        waiting = asyncio.ensure_future(receiver.acquire("report", wait=60))
        await eventually(lambda: state_of(receiver).leases._queue._waiting["report"])
        token = await lease.transfer(receiver.session_id)
        await eventually(lambda: state_of(receiver).leases._unclaimed._waiting)
        state_of(receiver).leases._queue.leave("report")
        held = await waiting
        assert held.token == token
        assert not state_of(receiver).leases._unclaimed._waiting
        assert await held.check()
