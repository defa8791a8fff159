"""The ends and stalls that a leader reports for cancellations, outages and blocked loops, against the fake sidecar."""

from __future__ import annotations

import asyncio
import threading

import pytest
import tenure
from tenure._base.clock import Validity
from tenure._base.runtime.stalls import StallDetector
from tenure._election.leaders import Leaders
from tenure.v1 import election_pb2 as pb

from tests.client.election.test_leaders import Replica
from tests.client.election.test_terms import ask_to_step_down, ends
from tests.client.jobs.sick import HANG_S, HungLeader, in_own_loop, requests, stalls
from tests.support.waiting import eventually


async def await_cancelled_task(lease):
    task = asyncio.create_task(asyncio.Event().wait())
    task.cancel()
    await task


async def cancel_own_task(lease):
    asyncio.current_task().cancel()
    await asyncio.Event().wait()


def cancel_in_own_loop(lease):
    asyncio.run(cancel_own_task(lease))


@pytest.mark.parametrize("function", [await_cancelled_task, cancel_own_task, cancel_in_own_loop])
async def test_unrequested_cancellation_is_a_failure(server, caplog, function):
    agent = tenure.Agent("leaky", server.address)
    agent.leader("poller")(function)
    async with agent.lifespan():
        await eventually(lambda: ends(server) and f"in {function.__name__}" in caplog.text)
    assert ends(server)[0] == pb.TERM_END_FAILED
    assert "not asked to stop" in requests(server, "release_lease")[0].error


@pytest.mark.parametrize("pause_s", [0, HANG_S])
async def test_end_of_the_event_loop_is_a_shutdown(server, pause_s):
    agent = tenure.Agent("ending", server.address)
    leads = asyncio.Event()

    @agent.leader("poller")
    async def lead(lease):
        while True:
            leads.set()
            await asyncio.sleep(pause_s)

    async def work():
        try:
            await agent.work()
        finally:
            await agent.close()

    async def main():
        working = asyncio.create_task(work())
        await leads.wait()
        assert not working.done()

    await asyncio.to_thread(asyncio.run, main())
    assert ends(server) == [pb.TERM_END_SHUTDOWN]


async def test_imminent_expiry_is_reported(server, monkeypatch):
    monkeypatch.setattr("tenure._session.connection.connection.TICK_INTERVAL_MAX_S", 0.01)
    replica = Replica("plain", server.address)
    async with replica.agent.lifespan():
        await eventually(lambda: replica.leads)
        monkeypatch.setattr(Validity, "cancel_at", 0)
        await eventually(lambda: ends(server))
    assert ends(server)[0] == pb.TERM_END_SESSION_EXPIRED


@pytest.fixture
def two_ttls(impatient, monkeypatch):
    """Return a function that waits for the stall checks of two TTLs."""
    checks = []
    check = Leaders.check_stalls
    monkeypatch.setattr(Leaders, "check_stalls", lambda leaders: checks.append(None) or check(leaders))
    return lambda: checks.clear() or eventually(lambda: len(checks) > 8)


async def test_block_within_the_timeout_is_no_stall(server, two_ttls, monkeypatch):
    hung = HungLeader("blocking", server.address, heartbeat_timeout=100)
    async with in_own_loop(hung.agent, hung.cure):
        await eventually(lambda: hung.leases)
        ask_to_step_down(server, hung.leases[0].token)
        await two_ttls()
        assert not requests(server, "report_stalls")
        monkeypatch.setattr(StallDetector, "blocked_s", 101)
        await eventually(lambda: stalls(server) == [(pb.STALL_CAUSE_BLOCKED_LOOP, "poller", "")])


async def test_each_standby_of_a_blocked_loop_has_its_own_limit(server, two_ttls):
    agent = tenure.Agent("standby", server.address)
    cure = threading.Event()
    timeouts = {"patient": 100, "hasty": 0.001, "default": None}
    async with tenure.connect(server.address) as other:
        for name, timeout in timeouts.items():
            await other.acquire(name)
            agent.leader(name, heartbeat_timeout=timeout)(cancel_own_task)
        async with in_own_loop(agent, cure) as loop:
            await eventually(lambda: all(map(server.waiting.get, timeouts)))
            loop.call_soon_threadsafe(cure.wait, HANG_S)
            await eventually(lambda: not any(map(server.waiting.get, timeouts)))
            await two_ttls()
            await eventually(lambda: [lease for _, lease, _ in stalls(server)] == ["hasty", "default"])


async def test_grant_waits_for_a_block_within_the_timeout(server, two_ttls, monkeypatch):
    monkeypatch.setattr("tenure._election.leaders._Campaign._is_blocked", False)
    hung = HungLeader("blocking", server.address, heartbeat_timeout=100)
    second = Replica()
    async with in_own_loop(hung.agent, hung.cure):
        await eventually(lambda: hung.leases)
        hung.agent.leader("second", heartbeat_timeout=100)(second._lead)
        await eventually(lambda: "second" in server.leases)
        await two_ttls()
        assert not ends(server)
        hung.cure.set()
        await eventually(lambda: second.leads)
