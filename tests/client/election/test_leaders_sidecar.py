"""`Agent.leader` against a real sidecar: outages, signals, switches and operators."""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import asynccontextmanager

import pytest
import tenure

from tests.client.election.test_leaders import Replica
from tests.client.sidecar_helpers import line
from tests.support.sidecars import ROOT, one
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def until_counts(client, holders, waiters):
    async def matches():
        lease = await client.get_lease("poller")
        return (lease.holder_count, lease.waiter_count) == (holders, waiters)

    await eventually(matches, 30, f"{holders} holders and {waiters} waiters", poll_s=0.05)


@asynccontextmanager
async def replica_process(address, function):
    command = [sys.executable, "-u", "-m", "tests.client.election.leading", address, function]
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=asyncio.subprocess.PIPE)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def terminate(process):
    process.terminate()
    return await asyncio.wait_for(process.wait(), 30)


async def test_election_survives_late_sidecar_and_long_outage(folder, caplog):
    node = one(folder)
    first, second = (Replica(form, node.address, ttl_ms=3_000, connect_timeout=0.1) for form in ("async", "plain"))
    try:
        async with first.agent.lifespan(), second.agent.lifespan():
            await eventually(lambda: "the leaders of replica are waiting for a sidecar" in caplog.text)
            for _ in range(2):
                node.start()
                await node.ready()
                async with tenure.connect(node.address, session=False) as observer:
                    await eventually(lambda: first.leads != second.leads, 30)
                    await until_counts(observer, 1, 1)
                caplog.clear()
                node.kill()
                await eventually(lambda: caplog.text.count("its leases and runs are lost") >= 2)
                await eventually(lambda: not first.leads and not second.leads)
    finally:
        node.kill()


@pytest.mark.parametrize("function", ["coroutine", "plain", "forking"])
async def test_sigterm_hands_over_or_leaves_the_queue(address, client, function):
    successor = Replica("async", address)
    async with replica_process(address, function) as leader:
        assert await line(leader) == "leads"
        async with replica_process(address, function) as standby, successor.agent.lifespan():
            await until_counts(client, 1, 2)
            assert await terminate(standby) == 0
            assert await line(standby) == ""
            await until_counts(client, 1, 1)
            assert await terminate(leader) == 0
            assert await line(leader) == "stopped"
            await eventually(lambda: successor.leads)


@pytest.mark.parametrize("function", ["stuck_coroutine", "stuck_plain"])
async def test_stuck_leader_exits_without_releasing(address, client, function):
    async with replica_process(address, function) as leader:
        assert await line(leader) == "leads"
        assert await terminate(leader) == 128 + signal.SIGTERM
        output = (await leader.stdout.read()).decode()
        assert "the handlers of poller are still running; exiting now" in output
        assert "loses its lease" not in output
        await until_counts(client, 0, 0)


@pytest.mark.parametrize("scope", [{"job": "poller"}, {}, {"fleet": True}], ids=["name", "tenant", "fleet"])
@pytest.mark.parametrize("mode", ["kill", "pause", "drain"])
async def test_nobody_is_elected_under_a_switch(address, client, mode, scope):
    first, second = (Replica(form, address) for form in ("async", "plain"))
    async with first.agent.lifespan():
        await eventually(lambda: first.leads)
        async with second.agent.lifespan():
            await until_counts(client, 1, 1)
            switch = await client.set_switch(mode, "a test", **scope)
            try:
                if mode != "kill":
                    await until_counts(client, 1, 0)
                    assert first.leads
                    await client.revoke_lease("poller", first.tokens[0], "a test")
                await until_counts(client, 0, 0)
                await eventually(lambda: not first.leads)
                assert len(first.tokens + second.tokens) == 1
            finally:
                await client.clear_switch(switch.switch_id, "over", fleet="fleet" in scope)
            await until_counts(client, 1, 1)
            await eventually(lambda: first.leads != second.leads)


async def test_operator_release_swaps_leader_and_standby(address, client):
    first, second = (Replica(form, address) for form in ("plain", "async"))
    async with first.agent.lifespan():
        await eventually(lambda: first.leads)
        async with second.agent.lifespan():
            await until_counts(client, 1, 1)
            await client.revoke_lease("poller", first.tokens[0], "a test")
            await eventually(lambda: second.leads and not first.leads)
            await until_counts(client, 1, 1)
        await eventually(lambda: first.leads)
    assert first.tokens[0] < second.tokens[0] < first.tokens[1]


async def test_failed_leader_passes_the_lease_on(address, client):
    agent = tenure.Agent("failing", address)
    successor = Replica("async", address)

    @agent.leader("poller")
    async def lead(lease):
        await until_counts(client, 1, 1)
        raise RuntimeError("a bug")

    async with agent.lifespan():
        await until_counts(client, 1, 0)
        async with successor.agent.lifespan():
            await eventually(lambda: successor.leads)
            await until_counts(client, 1, 1)
