"""Hundreds of leaders in one agent: their pace, their rest, their logs and their retirement."""

import asyncio
import logging
from collections import Counter

import pytest
import tenure
from tenure._election import pacing
from tenure._election.leaders import TALKING_MAX, _Campaign
from tenure._election.terms import Term

from tests.end_to_end.test_catch_up import cli
from tests.support.waiting import eventually

COUNT = 4 * pacing.RELEASES_MAX


class Connectors:
    def __init__(self, address, count=COUNT, **options):
        self.agent = tenure.Agent("connectors", address)
        self.leases = {}
        self.started_together = self.most_together = 0
        for number in range(count):
            self.agent.leader(f"connector:{number}", **options)(self.lead)

    async def lead(self, lease):
        self.leases[lease.name] = lease
        self.started_together += 1
        self.most_together = max(self.most_together, self.started_together)
        try:
            await asyncio.sleep(0)  # until the event loop's next iteration
            self.started_together -= 1
            await asyncio.Event().wait()
        finally:
            del self.leases[lease.name]

    async def until_leading(self, count=COUNT):
        await eventually(lambda: len(self.leases) == count, 60)


async def until_waiting(client, name, waiters):
    async def matches():
        return (await client.get_lease(name)).waiter_count == waiters

    await eventually(matches, 60)


@pytest.mark.process
async def test_failover_starts_terms_a_few_at_a_time(sidecar):
    await sidecar.ready()
    standby = Connectors(sidecar.address)
    async with tenure.connect(sidecar.address) as holder:
        await asyncio.gather(*(holder.acquire(f"connector:{number}") for number in range(COUNT)))
        async with standby.agent.lifespan():
            for number in range(COUNT):
                await until_waiting(holder, f"connector:{number}", 1)
            await holder.close()
            await standby.until_leading()
    assert standby.most_together <= 3 * pacing.TURNS_MAX


@pytest.mark.gate
async def test_shutdown_keeps_leading_until_releases_are_confirmed(server, monkeypatch):
    replica = Connectors(server.address)
    release = server._release_lease
    held_back = []

    def hold_back(session, number, request):
        held_back.append((session, number, "release_lease", request))

    monkeypatch.setattr(server, "_release_lease", hold_back)
    stop = asyncio.Event()
    working = asyncio.create_task(replica.agent.work(stop=stop))
    await replica.until_leading()
    stop.set()
    await eventually(lambda: len(held_back) >= pacing.RELEASES_MAX)
    await replica.agent.get_lease("connector:0")
    assert len(replica.leases) > COUNT / 2
    monkeypatch.setattr(server, "_release_lease", release)
    for operation in held_back:
        server._perform(*operation)
    await working
    assert not replica.leases
    await replica.agent.close()


@pytest.mark.gate
async def test_healthy_terms_rest_but_notice_their_own_release(server, monkeypatch):
    rests = {}
    compute = Term._compute_rest_s
    monkeypatch.setattr(Term, "_compute_rest_s", lambda self: rests.__setitem__(self, compute(self)) or rests[self])
    monkeypatch.setattr("tenure._election.terms.CHECKS_PER_S", 0.001)
    replica = Connectors(server.address, 1)
    async with replica.agent.lifespan():
        await replica.until_leading(1)
        lease = replica.leases["connector:0"]
        assert min(rests.values()) > 10
        await lease.release()
        await eventually(lambda: replica.leases.get("connector:0") is not lease, 5)


@pytest.mark.process
async def test_paused_family_neither_polls_nor_floods_the_log(sidecar, monkeypatch, caplog):
    await sidecar.ready()
    timeouts = Counter()
    wait = _Campaign._wait_for_change
    monkeypatch.setattr(
        _Campaign, "_wait_for_change", lambda self, timeout: timeouts.update([timeout]) or wait(self, timeout)
    )
    replica = Connectors(sidecar.address)
    await cli(sidecar, "pause", "--fleet", "--reason", "maintenance")
    async with replica.agent.lifespan():
        await eventually(lambda: timeouts.total() >= COUNT and "cannot lead" in caplog.text, 60)
        await cli(sidecar, "resume", "--fleet", "--reason", "done")
        await replica.until_leading()
    assert set(timeouts) == {None}
    assert sum(record.levelno == logging.WARNING for record in caplog.records) <= TALKING_MAX + 1


@pytest.mark.process
async def test_last_replica_retires_the_election_with_its_checkpoint(sidecar):
    await sidecar.ready()
    leader, standby = Connectors(sidecar.address, 1), Connectors(sidecar.address, 1)
    async with leader.agent.lifespan():
        await leader.until_leading(1)
        await leader.leases["connector:0"].checkpoint(7)
        async with standby.agent.lifespan():
            await until_waiting(leader.agent, "connector:0", 1)
            assert not await standby.agent.retire_election("connector:0")
            standby.agent.remove_leader("connector:0")
            assert not await standby.agent.retire_election("connector:0")
        leader.agent.remove_leader("connector:0")
        assert await leader.agent.retire_election("connector:0")
        assert await leader.agent.retire_election("connector:0")
        leader.agent.leader("connector:0")(leader.lead)
        await leader.until_leading(1)
        assert leader.leases["connector:0"].last_checkpoint is None


async def test_fake_retires_an_election(server):
    replica = Connectors(server.address, 1)
    async with replica.agent.lifespan(), tenure.connect(server.address) as other:
        await replica.until_leading(1)
        assert not await other.retire_election("connector:0")
        replica.agent.remove_leader("connector:0")
        assert await replica.agent.retire_election("connector:0")
    assert not server.elections


async def test_first_customer_can_arrive_after_the_start(server):
    replica = Connectors(server.address, 0)
    async with replica.agent.lifespan():
        await asyncio.to_thread(replica.agent.leader("connector:0"), replica.lead)
        await replica.until_leading(1)
    assert not replica.leases
