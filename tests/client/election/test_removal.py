"""`Agent.remove_leader`, against the fake sidecar."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest
import tenure
from tenure.v1 import election_pb2 as pb

from tests.client.election.test_leaders import Replica
from tests.client.election.test_terms import ends
from tests.client.jobs.sick import HungLeader, in_own_loop, stalls
from tests.support.waiting import eventually


@pytest.mark.parametrize("form", ["async", "plain", "wrapped"])
async def test_removed_leader_hands_over_and_standby_leaves(server, form):
    leader, standby = Replica(form, server.address), Replica(form, server.address)
    async with leader.agent.lifespan():
        await eventually(lambda: leader.leads)
        async with standby.agent.lifespan():
            await eventually(lambda: server.waiting.get("poller"))
            await asyncio.to_thread(leader.agent.remove_leader, "poller")
            await eventually(lambda: standby.leads)
            assert not leader.leads
            assert ends(server) == [pb.TERM_END_UNSPECIFIED]
            leader.agent.leader("poller")(leader._lead)
            await eventually(lambda: server.waiting.get("poller"))
            leader.agent.remove_leader("poller")
            await eventually(lambda: not server.waiting.get("poller"))


@pytest.mark.gate
@pytest.mark.parametrize("is_async", [False, True])
async def test_functions_remove_themselves_and_are_freed(server, is_async):
    agent = tenure.Agent("mail", server.address)
    functions = weakref.WeakSet()

    def add(name):
        def lead(lease):
            agent.remove_leader(name)
            agent.remove_leader(name)

        async def lead_async(lease):
            lead(lease)

        functions.add(agent.leader(name)(lead_async if is_async else lead))

    add("unserved")
    agent.remove_leader("unserved")
    async with agent.lifespan():
        for number in range(10):
            add(f"box-{number}")
            await eventually(lambda number=number: len(ends(server)) > number)
        await eventually(lambda: gc.collect() >= 0 and len(functions) <= 1)
        with pytest.raises(ValueError, match="not registered"):
            agent.remove_leader("box-0")
    assert ends(server) == [pb.TERM_END_UNSPECIFIED] * 10


async def test_new_function_waits_for_the_removed_one(server, impatient):
    hung = HungLeader("plain", server.address, heartbeat_timeout=0.05)
    standby = Replica("async", server.address)
    was_cured = []
    async with in_own_loop(hung.agent, hung.cure):
        await eventually(lambda: hung.leases)
        hung.agent.remove_leader("poller")
        hung.agent.leader("poller")(lambda lease: was_cured.append(hung.cure.is_set()))
        async with standby.agent.lifespan():
            await eventually(lambda: standby.leads and stalls(server))
            assert not server.waiting.get("poller")
        hung.cure.set()
        await eventually(lambda: was_cured)
    assert all(was_cured)


def test_unknown_name_lists_the_known_ones():
    with pytest.raises(ValueError, match=r"'poler', which is not registered\. This agent has: 'poller'"):
        Replica().agent.remove_leader("poler")
