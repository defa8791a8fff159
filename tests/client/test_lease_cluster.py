"""Leases by the client and three real sidecars: one of them stands still, or there is no leader for a while."""

from __future__ import annotations

import asyncio
import signal
from contextlib import AsyncExitStack

import pytest
import tenure

from tests.support.sidecars import Process
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


def address(node: Process) -> str:
    return f"unix:{node.socket}"


@pytest.mark.quick
async def test_next_holder_starts_after_stalled_holder_stops(nodes: list[Process]) -> None:
    """Rules out that renewals hang, and the holder works on; a sidecar without quorum keeps confirming requests.

    The holder's sidecar takes everything and answers nothing; the rest of the cluster goes on.
    """
    lost: list[tenure.Lease] = []
    async with tenure.connect(address(nodes[0]), ttl_ms=2_000) as one, tenure.connect(address(nodes[1])) as two:
        first = await one.acquire("job")
        first.on_lost(lost.append)
        waiting = asyncio.create_task(two.acquire("job", wait=30))

        async def in_line() -> bool:
            return len((await two.get_lease("job")).waiters) == 1

        await eventually(in_line)
        process = nodes[0].process
        assert process is not None
        process.send_signal(signal.SIGSTOP)
        second = await waiting
        granted_at = tenure.now()
        assert not first.valid
        assert first.safe_until < granted_at
        assert second.token > first.token
        await eventually(lambda: lost)
        process.send_signal(signal.SIGCONT)
        async with one.lease("other"):  # as a new session: the old one is told of nothing more
            assert not await two.check("job", first.token)
            assert not first.valid
        assert lost == [first]
        await second.release()


@pytest.mark.gate
async def test_leases_survive_a_leaderless_period(nodes: list[Process]) -> None:
    """Rules out that one Raft election costs every holder its lease.

    Until the majority is back every renewal fails, and then all of them go on under their tokens.
    """
    lost: list[tenure.Lease] = []
    leader = nodes[0].get("readyz")[1]["leader"]
    stays, *rest = sorted(nodes, key=lambda node: node.node == leader)
    async with AsyncExitStack() as stack:
        leases = []
        for number in range(20):
            client = await stack.enter_async_context(tenure.connect(address(stays), ttl_ms=60_000, keep_alive_ms=1_000))
            lease = await client.acquire(f"job-{number}")
            lease.on_lost(lost.append)
            leases.append((client, lease, client.session_id))
        for node in rest:
            node.kill()
        await eventually(lambda: all(lease.in_jeopardy for _, lease, _ in leases), timeout_s=20.0)
        with pytest.raises(tenure.Unavailable):
            await leases[0][0].check("job-0", 1, timeout=2)
        rest[0].start()
        await eventually(lambda: not any(lease.in_jeopardy for _, lease, _ in leases), timeout_s=30.0)
        for client, lease, session in leases:
            assert await lease.check()
            assert lease.valid
            assert client.session_id == session
        assert not lost
