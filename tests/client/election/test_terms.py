"""Leaders that hang, fail or must step down, against the fake sidecar."""

from __future__ import annotations

import asyncio
import threading

import pytest
import tenure
from tenure._election import leaders
from tenure._election.terms import Term
from tenure._session.leases.lease import state_of
from tenure.v1 import election_pb2 as pb
from tenure.v1 import session_pb2

from tests.client.election.test_leaders import Replica
from tests.client.jobs.sick import HANG_S, HungLeader, check_hung_leader_is_replaced, in_own_loop, requests, stalls
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("impatient")


def ends(server):
    return [each.end for each in requests(server, "release_lease")]


def ask_to_step_down(server, token):
    server.push(session_pb2.Push(step_down=session_pb2.StepDown(name="poller", token=token)))


@pytest.fixture
def next_check(monkeypatch):
    """Return a function that waits for a whole check of a term's progress."""
    checks = []
    check = Term._check_progress
    monkeypatch.setattr(Term, "_check_progress", lambda term: checks.append(check(term)))
    return lambda: checks.clear() or eventually(lambda: len(checks) > 1)


@pytest.mark.parametrize("form", ["plain", "blocking", "executor", "deaf"])
async def test_hung_leader_loses_lease_but_keeps_session(server, form):
    await check_hung_leader_is_replaced(server.address, form)
    assert pb.TERM_END_STALLED in ends(server)


async def test_stalled_leader_without_standby_keeps_lease(server):
    hung = HungLeader("plain", server.address, heartbeat_timeout=0.05)
    async with in_own_loop(hung.agent, hung.cure):
        await eventually(lambda: len(server.operations("get_lease")) > 2 and stalls(server))
        assert server.leases["poller"].token == hung.leases[0].token
        assert stalls(server) == [(pb.STALL_CAUSE_MISSED_HEARTBEAT, "poller", "")]
        assert "sick.py:" in requests(server, "report_stalls")[0].stalls[0].detail
        server.expire(hung.leases[0].session_id)
        await eventually(lambda: len(server.operations("report_stalls")) == 2 and stalls(server))
        hung.cure.set()
        await eventually(lambda: not stalls(server))


async def test_each_heartbeat_restarts_the_timeout(server, next_check):
    hung = HungLeader("plain", server.address, heartbeat_timeout=100)
    async with in_own_loop(hung.agent, hung.cure):
        await eventually(lambda: hung.leases)
        lease = hung.leases[0]
        for _ in range(2):
            lease.heartbeat()
            state_of(lease._lease).heartbeat_at -= 60
            await next_check()
            assert not lease.cancelled
        state_of(lease._lease).heartbeat_at -= 60
        await eventually(lambda: lease.cancelled)


async def test_cleanup_at_shutdown_needs_no_heartbeat(server, next_check, caplog):
    hung = HungLeader("plain", server.address, heartbeat_timeout=100)
    stop = asyncio.Event()
    working = asyncio.create_task(hung.agent.work(stop=stop))
    await eventually(lambda: hung.leases)
    stop.set()
    await eventually(lambda: hung.leases[0].cancelled)
    state_of(hung.leases[0]._lease).heartbeat_at -= 200
    await next_check()
    hung.cure.set()
    await working
    await hung.agent.close()
    assert "has stalled" not in caplog.text
    assert ends(server)[-1] == pb.TERM_END_SHUTDOWN


async def test_blocked_leader_without_heartbeats_is_only_reported(server, caplog, monkeypatch):
    monkeypatch.setattr("tenure._base.runtime.stalls.STALL_THRESHOLD_S", 0.1)
    hung = HungLeader("blocking", server.address)
    async with in_own_loop(hung.agent, hung.cure):
        await eventually(lambda: hung.leases and stalls(server) == [(pb.STALL_CAUSE_BLOCKED_LOOP, "poller", "")])
        await eventually(lambda: " s in blocking (" in caplog.text)
        assert hung.leases[0].valid


@pytest.mark.parametrize("is_granted", [True, False])
async def test_blocked_standby_never_starts_with_its_grant(server, monkeypatch, is_granted):
    if is_granted:
        monkeypatch.setattr(leaders._Campaign, "_is_blocked", False)
    standby = Replica("async", server.address)
    cure, blocked = threading.Event(), threading.Event()
    async with tenure.connect(server.address) as other:
        held = await other.acquire("poller")
        async with in_own_loop(standby.agent, cure) as loop:
            await eventually(lambda: server.waiting.get("poller"))
            loop.call_soon_threadsafe(lambda: blocked.set() or cure.wait(HANG_S))
            await eventually(blocked.is_set)
            await eventually(lambda: is_granted or not server.waiting.get("poller"))
            await held.release()
            await eventually(lambda: (pb.TERM_END_NOT_STARTED in ends(server)) == is_granted)
            released = {each.token for each in requests(server, "release_lease")}
            cure.set()
            await eventually(lambda: standby.leads)
            assert released.isdisjoint(standby.tokens)


async def test_step_down_releases_only_after_the_function(server):
    hung = HungLeader("plain", server.address)
    async with in_own_loop(hung.agent, hung.cure):
        await eventually(lambda: hung.leases)
        token = hung.leases[0].token
        ask_to_step_down(server, token)
        await eventually(lambda: stalls(server) == [(pb.STALL_CAUSE_IGNORED_STOP, "poller", "")])
        assert hung.leases[0].cancelled
        assert server.leases["poller"].token == token
        hung.cure.set()
        await eventually(lambda: len(hung.leases) > 1)


async def test_step_down_can_overtake_its_grant(server):
    standby = Replica("async", server.address)
    async with tenure.connect(server.address) as other:
        held = await other.acquire("poller")
        async with standby.agent.lifespan():
            await eventually(lambda: server.waiting.get("poller"))
            ask_to_step_down(server, held.token + 1)
            await held.release()
            await eventually(lambda: standby.leads)
    assert standby.tokens[0] > held.token + 1


async def test_election_is_declared_with_the_acquire(server):
    hung = HungLeader("plain", server.address, owner="team-a")
    async with in_own_loop(hung.agent, hung.cure):
        await eventually(lambda: hung.leases)
        (request,) = requests(server, "acquire_lease")
        assert request.steps_down and request.election.owner == "team-a"


@pytest.mark.parametrize(
    ("lasted_s", "expected"),
    [(0, [1, 2, 4, 8, 16, 30, 30, 1, 1, 2]), (20, [1, 1, 1, 1, 1, 10, 10, 1, 1, 1]), (45, [1] * 10)],
)
async def test_failing_terms_back_off_until_a_success(server, monkeypatch, lasted_s, expected):
    delays = []

    async def record(campaign, seconds):
        delays.append(seconds)

    monkeypatch.undo()
    monkeypatch.setattr(leaders._Campaign, "_back_off", record)
    monkeypatch.setattr(Term, "age_s", lasted_s)
    agent = tenure.Agent("failing", server.address)
    agent.leader("poller")(lambda lease: len(delays) == 7 or {}["secret"])
    async with agent.lifespan():
        await eventually(lambda: len(delays) >= 10)
    assert delays[:10] == expected
    assert ends(server)[6:8] == [pb.TERM_END_FAILED, pb.TERM_END_RETURNED]
    assert requests(server, "release_lease")[0].error == "KeyError: 'secret'"


async def test_quick_returns_and_leftovers_warn_once(server, caplog):
    agent = tenure.Agent("hasty", server.address)
    tasks = []

    @agent.leader("poller")
    async def lead(lease):
        tasks.append(asyncio.create_task(asyncio.Event().wait(), name="spend-log"))

    async with agent.lifespan():
        await eventually(lambda: len(tasks) > 5 and "may now run on every replica" in caplog.text)
    assert caplog.text.count("keeps returning at once") == 1
    assert caplog.text.count("has left: Event.wait (spend-log)") == 1


@pytest.mark.parametrize(
    ("option", "value"),
    [("heartbeat_timeout", 0), ("owner", " "), ("owner", 7), ("owner", "é" * 129), ("runbook_url", "wiki")],
)
def test_invalid_option_is_rejected_at_once(option, value):
    with pytest.raises(tenure.InvalidArgument, match=f"{option} must be"):
        tenure.Agent().leader("poller", **{option: value})
