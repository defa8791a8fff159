"""Sick replicas and transfers, against a real sidecar."""

from __future__ import annotations

import asyncio
import sys
import threading

import pytest
import tenure
from tenure.v1 import election_pb2 as pb
from tenure.v1 import lease_pb2

from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED
from tests.client.election.test_leaders import Replica
from tests.client.election.test_leaders_sidecar import terminate, until_counts
from tests.client.jobs.sick import HANG_S, HungLeader, check_hung_leader_is_replaced, in_own_loop
from tests.client.sidecar_helpers import line
from tests.support.sidecars import leases, one
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

THREAD_BESIDE_AGENT = """
import sys, threading, tenure
agent = tenure.Agent("threaded", sys.argv[1])
serving = threading.Event()
agent.leader("other")(lambda lease: serving.set() or lease.wait_cancelled(None))

def hold():
    serving.wait()
    with agent.lease("thread") as lease:
        print("holds")
        try:
            while True:
                lease.raise_if_lost()
                lease.check()
        except tenure.LeaseLost:
            print("held:", lease.check().current)
    print("held:", lease.check().current)

threading.Thread(target=hold).start()
agent.run(finish_timeout=0.2)
"""


@pytest.mark.parametrize("level", [OLDEST_SERVED, LEVEL])
async def test_hung_leader_is_replaced_at_each_level(folder, level):
    node = one(folder, feature_level_max=level)
    node.start()
    try:
        await node.ready()
        await check_hung_leader_is_replaced(node.address, "blocking")
        async with node.channel() as channel:
            found = await leases(channel).GetLease(
                lease_pb2.GetLeaseRequest(tenant="default", name="poller"), timeout=30
            )
    finally:
        node.kill()
    ends = [term.end for term in found.lease.election.terms][-2:]
    assert ends == [pb.TERM_END_SHUTDOWN, pb.TERM_END_STALLED]


async def test_transfer_waits_for_the_cleanup(sidecar):
    await sidecar.ready()
    old = HungLeader("plain", sidecar.address)
    new = Replica("async", sidecar.address, host="b:80")
    async with in_own_loop(old.agent, old.cure), sidecar.channel() as channel:
        await eventually(lambda: old.leases)
        async with new.agent.lifespan():
            await until_counts(new.agent, 1, 1)
            (waiter,) = (await anext(new.agent.observe("poller"))).waiters
            assert (waiter.agent, waiter.host) == ("replica", "b:80")
            request = lease_pb2.TransferLeaseRequest(
                tenant="default", name="poller", token=old.leases[0].token, to_session_id=waiter.session_id,
                actor="tests", reason="maintenance", stop_timeout_ms=30_000,
            )  # fmt: skip
            transfer = leases(channel).TransferLease(request, timeout=60)
            await eventually(lambda: old.leases[0].cancelled)
            assert await asyncio.to_thread(old.leases[0].check)
            old.cure.set()
            assert (await transfer).holder_stopped
            await eventually(lambda: new.leads)


@pytest.mark.parametrize("is_async", [False, True])
async def test_hung_occurrence_does_not_stop_other_jobs(address, client, impatient, is_async):
    agent = tenure.Agent("stuck", address)
    cure, hangs = threading.Event(), threading.Event()
    bad, good = f"bad-{is_async}", f"good-{is_async}"

    def hang(run):
        hangs.set()
        cure.wait(HANG_S)

    async def block(run):
        hang(run)

    agent.job(bad)(block if is_async else hang)
    agent.job(good)(lambda run: "done")
    labels = {"owner": "tests", "runbook_url": "https://runbooks.test/job"}
    await client.apply_job(bad, run_timeout=1, interrupt_grace=1, **labels)
    await client.apply_job(good, **labels)
    async with in_own_loop(agent, cure):
        await client.trigger_job(bad)
        await eventually(hangs.is_set)
        assert await asyncio.wait_for(client.wait_for_result(await client.trigger_job(good)), 30) == "done"


async def test_thread_that_only_checks_ends_at_shutdown(address):
    command = [sys.executable, "-u", "-c", THREAD_BESIDE_AGENT, address]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        assert await line(process) == "holds"
        assert await terminate(process) == 0
        assert [await line(process), await line(process)] == ["held: True", "held: False"]
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
