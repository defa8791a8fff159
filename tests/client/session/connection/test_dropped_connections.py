"""Over TCP a connection can be forgotten on the way: the sidecar hears of it before the agent does, if that ever does.

Two agents never both believe, each by its own clock, that they hold one lease."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import tenure
from tenure.v1 import session_pb2

from tests.services.api import Agent
from tests.services.cluster import Cluster, Stubs, running_cluster
from tests.support.proxy import DroppingProxy
from tests.support.waiting import eventually

TTL_MS = 2_400


@pytest.fixture
async def cluster(folder: Path) -> AsyncIterator[Cluster]:
    async with running_cluster(folder) as running:
        yield running


@pytest.fixture
async def relay(cluster: Cluster) -> AsyncIterator[DroppingProxy]:
    relay = DroppingProxy(int(cluster[0].address.rpartition(":")[2]))
    await relay.start()
    yield relay
    await relay.stop()


@pytest.mark.slow
@pytest.mark.parametrize("silently", [False, True], ids=["reset at the next packet", "silent"])
@pytest.mark.parametrize("grace_ms", [None, 0, 300])
async def test_next_holder_starts_after_disconnected_client_stops(
    cluster: Cluster, relay: DroppingProxy, silently: bool, grace_ms: int | None
) -> None:
    far = f"127.0.0.1:{relay.port}"
    async with (
        tenure.connect(far, ttl_ms=TTL_MS, disconnect_grace_ms=grace_ms) as one,
        tenure.connect(cluster[0].socket, ttl_ms=TTL_MS) as two,
    ):
        lease = await one.acquire("job")
        waiting = asyncio.create_task(two.acquire("job", wait=30))
        await eventually(lambda: (row := cluster[0].runtime.proposer.machine.lease("default", "job")) and row.waiters)
        assert relay.forget(silently=silently)
        relay.refuse()  # else it would be back, and hold it on, before anybody could be granted it
        await waiting
        assert not lease.valid


@pytest.mark.gate
async def test_next_holder_starts_after_raw_grpc_client_stops(cluster: Cluster, relay: DroppingProxy) -> None:
    """It counts as the comment at KeepAliveAck says, with plain stubs."""
    stubs = Stubs(f"127.0.0.1:{relay.port}")
    one = Agent(stubs)
    loop = asyncio.get_running_loop()
    await one.attach(ttl_ms=TTL_MS)
    await one.acquire(1, "job")
    sent_s = loop.time()
    await one.send(keep_alive=session_pb2.KeepAlive(id=1))
    await one.until(lambda: 1 in one.acks)
    assert relay.forget(silently=True)
    async with tenure.connect(cluster[0].socket, ttl_ms=TTL_MS) as two:
        await two.acquire("job", wait=30)
        assert loop.time() > sent_s + one.acks[1] / 1000 * 0.99
    await one.hang_up()
    await stubs.channel.close()


async def test_agent_reconnecting_in_time_keeps_its_lease(cluster: Cluster, relay: DroppingProxy) -> None:
    async with tenure.connect(f"127.0.0.1:{relay.port}", ttl_ms=TTL_MS) as one:
        lease = await one.acquire("job")
        connection = cluster[0].runtime.proposer.machine.session(one.session_id)
        assert connection is not None
        assert relay.forget(silently=False)
        await eventually(
            lambda: (
                (row := cluster[0].runtime.proposer.machine.session(one.session_id))
                and row.connection != connection.connection
            )
        )
        assert lease.valid
        assert await one.check("job", lease.token)
