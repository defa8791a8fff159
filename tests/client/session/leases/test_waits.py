"""A wait for a lease lasts as long as it was told to, from a late sidecar to a shutdown."""

from __future__ import annotations

import asyncio

import grpc
import pytest
import tenure
from tenure._api.agent import _before_fork

from tests.client.double import double, refusal
from tests.support.sidecars import one
from tests.support.waiting import eventually

HOUR = 3_600


async def in_task(agent, wait):
    async with agent.lease("poller", wait=wait) as lease:
        return lease.token


async def in_thread(agent, wait):
    def hold():
        with agent.lease("poller", wait=wait) as lease:
            return lease.token

    return await asyncio.to_thread(hold)


each_form = pytest.mark.parametrize("hold", [in_task, in_thread])


@pytest.fixture
async def make_agent(folder, monkeypatch):
    monkeypatch.setattr("tenure._api.agent.WARN_AFTER_S", 0.05)
    agents = []

    def make(address=f"unix:{folder}/double.sock", **options):
        agents.append(tenure.Agent("standby", address, **options))
        return agents[-1]

    yield make
    for agent in agents:
        for opened in agent._opened.values():
            await opened.client.close()


@each_form
@pytest.mark.parametrize("wait", [None, HOUR])
async def test_wait_covers_late_sidecar_and_fork(folder, make_agent, caplog, hold, wait):
    holding = asyncio.create_task(hold(make_agent(connect_timeout=0.01), wait))
    await eventually(lambda: "a lease is waiting for a sidecar" in caplog.text)
    await asyncio.to_thread(_before_fork)
    async with double(folder):
        assert await holding


@each_form
async def test_wait_without_sidecar_ends_when_told(make_agent, hold):
    with pytest.raises(tenure.ConnectError, match=r"within 0\.05 s"):
        await hold(make_agent(connect_timeout=HOUR), 0.05)


@each_form
async def test_shortest_wait_still_connects(server, make_agent, hold):
    assert await hold(make_agent(), 1e-6)


@each_form
async def test_rejected_agent_does_not_wait(server, make_agent, monkeypatch, hold):
    async def reject(attach, context):
        await server._abort(context, refusal(grpc.StatusCode.NOT_FOUND, "TENANT_UNKNOWN"))

    monkeypatch.setattr(server, "_attach", reject)
    with pytest.raises(tenure.NotFound):
        await hold(make_agent(), None)


@each_form
async def test_shutdown_ends_wait_for_sidecar(make_agent, caplog, hold):
    agent = make_agent()
    async with agent.lifespan():
        holding = asyncio.create_task(hold(agent, None))
        await eventually(lambda: "a lease is waiting for a sidecar" in caplog.text)
    with pytest.raises(tenure.ClientClosed):
        await holding


@each_form
async def test_shutdown_leaves_the_queue(server, make_agent, hold):
    agent = make_agent()
    server.take("poller", "other")
    async with agent.lifespan():
        holding = asyncio.create_task(hold(agent, None))
        await eventually(lambda: server.waiting.get("poller"))
    with pytest.raises(tenure.ClientClosed):
        await holding
    await eventually(lambda: not server.waiting["poller"])


async def test_shutdown_wakes_holder_in_thread(server, make_agent):
    agent = make_agent()
    leases = []

    def hold():
        with agent.lease("poller") as lease:
            leases.append(lease)
            return lease.wait_cancelled(30)

    async with agent.lifespan():
        holding = asyncio.create_task(asyncio.to_thread(hold))
        await eventually(lambda: leases)
        assert not leases[0].cancelled
    assert await holding
    assert not server.leases


async def test_wait_ends_when_told_during_outage(folder, make_agent):
    agent = make_agent(timeout=HOUR)
    async with double(folder):
        client = await agent.connect()
    await eventually(lambda: not client.node_id)
    with pytest.raises(tenure.ConnectError, match=r"within 0\.1 s"):
        await client.acquire("poller", wait=0.1)


@pytest.mark.process
async def test_waits_survive_an_outage_beyond_the_ttl(folder, make_agent, caplog):
    node = one(folder)
    agent = make_agent(node.address, ttl_ms=2_000, connect_timeout=0.01, timeout=HOUR)
    try:
        holding = asyncio.create_task(in_task(agent, None))
        node.start()
        assert await holding
        async with tenure.connect(node.address, ttl_ms=120_000, disconnect_grace_ms=120_000) as other:
            held = await other.acquire("poller")
            standbys = asyncio.gather(in_task(agent, None), in_thread(agent, HOUR))

            async def both_wait():
                return (await other.get_lease("poller")).waiter_count == 2

            await eventually(both_wait)
            node.kill()
            await eventually(lambda: caplog.text.count("its leases and runs are lost") >= 2)
            node.start()
            await node.ready()
            await held.release()
            assert min(await standbys) > held.token
    finally:
        node.kill()


async def test_request_states_only_the_remaining_wait(folder, make_agent):
    async with double(folder):
        client = await make_agent().connect()
    await eventually(lambda: not client.node_id)
    connection = client._connection
    connection.io_thread.post(connection.session.end, "expired")
    await eventually(lambda: not client.session_id)
    acquiring = asyncio.create_task(client.acquire("poller", wait=HOUR))
    await eventually(lambda: connection.session.in_flight)
    (pending,) = connection.session._pending.values()
    at_first = pending.request.wait_ms
    async with double(folder):
        await asyncio.wait({acquiring})
    assert pending.request.wait_ms < at_first
