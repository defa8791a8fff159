"""Elections, graceful transfers and observers, through the API."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from tenure.v1 import election_pb2, lease_pb2, overview_pb2, overview_pb2_grpc

from sidecar.core.coordination import election_health
from sidecar.core.kernel.levels import LEVEL
from sidecar.services import leases
from tests.services.api import (
    DEADLINE_S,
    Code,
    acquire,
    agent,
    get_lease,
    open_session,
    refused,
    release,
)
from tests.services.cluster import Cluster, Stubs
from tests.support.waiting import eventually

in_module_loop = pytest.mark.asyncio(loop_scope="module")
BY: dict[str, Any] = {"tenant": "default", "actor": "ann", "reason": "test"}


async def connect(cluster: Cluster) -> Stubs:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    return cluster.stubs()


def transfer(stubs: Stubs, name: str, token: int, target: str, stop_timeout_ms: int = 600_000) -> Any:
    request = lease_pb2.TransferLeaseRequest(
        name=name, token=token, to_session_id=target, stop_timeout_ms=stop_timeout_ms, request_id=name + target, **BY
    )
    return stubs.lease.TransferLease(request, timeout=DEADLINE_S)


@in_module_loop
async def test_abandoned_election_is_shown_until_retired(shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election_health, "NO_LEADER_MS", 0)
    stubs = await connect(shared)
    session = await open_session(stubs, info={"agent": "app", "host": "h", "labels": {"pid": "7"}})
    token = (await acquire(stubs, session, "my poller", election={"owner": "team"})).token
    await release(stubs, session, "my poller", token, end="TERM_END_FAILED", error="KeyError")
    listing = lease_pb2.ListLeasesRequest(tenant="default", prefix="my")
    (lease,) = (await stubs.lease.ListLeases(listing, timeout=DEADLINE_S)).leases
    assert [(term.replica.pid, term.token, term.error) for term in lease.election.terms] == [(7, token, "KeyError")]
    assert lease.election.explanation == (
        f"it has no leader and no standby: the last leader, app on h (session {session}), ended with an error; "
        "if it is no longer needed, run `tenure lease retire 'my poller' --reason unused`"
    )
    overviews = overview_pb2_grpc.OverviewServiceStub(stubs.channel)
    overview = await overviews.GetOverview(overview_pb2.GetOverviewRequest(), timeout=DEADLINE_S)
    assert [each.name for each in overview.troubled_elections] == ["my poller"]
    assert [(each.kind, *each.names) for each in overview.attention] == [
        (overview_pb2.ATTENTION_KIND_ELECTIONS, "default/my poller")
    ]
    await stubs.lease.RetireElection(lease_pb2.RetireElectionRequest(name="my poller", **BY), timeout=DEADLINE_S)
    assert not (await get_lease(stubs, "my poller")).HasField("election")
    entry = next(iter(shared[0].runtime.proposer.machine.audit_entries()))
    assert (entry.call, *entry.objects) == ("RetireElection", "my poller")


@in_module_loop
@pytest.mark.parametrize(("end", "stopped"), [("TERM_END_RETURNED", True), ("TERM_END_STALLED", False)])
async def test_transfer_waits_for_the_release(shared: Cluster, end: str, stopped: bool) -> None:
    stubs = await connect(shared)
    target = await open_session(stubs)
    async with agent(stubs) as holder:
        token = (await holder.acquire(1, end, steps_down=True)).token
        call = transfer(stubs, end, token, target)
        assert (await holder.push("step_down")).token == token
        async with agent(stubs, holder.session) as resumed:
            assert (await resumed.push("step_down")).token == token and not call.done()
            await resumed.do(2, release_lease={"name": end, "token": token, "end": end})
    moved = await call
    (successor,) = (await get_lease(stubs, end)).holders
    assert (successor.session_id, successor.token, moved.holder_stopped) == (target, moved.token, stopped)
    assert await transfer(stubs, end, token, target) == moved


@in_module_loop
async def test_later_transfer_wins_at_its_timeout(shared: Cluster) -> None:
    stubs = await connect(shared)
    async with agent(stubs) as holder:
        token = (await holder.acquire(1, "deaf", steps_down=True)).token
        first = transfer(stubs, "deaf", token, await open_session(stubs))
        far = await holder.push("step_down")
        second = transfer(stubs, "deaf", token, await open_session(stubs), stop_timeout_ms=300_000)
        await holder.until(lambda: len(holder.pushed("step_down")) == 2)
        assert 300_000 <= holder.pushed("step_down")[1].deadline_ms < far.deadline_ms
        moved = await transfer(stubs, "deaf", token, await open_session(stubs), stop_timeout_ms=1)
        assert (await holder.push("lease_lost")).current_token == moved.token and not moved.holder_stopped
        assert "another transfer" in (await refused(first)).message
        assert "another transfer" in (await refused(second)).message


@in_module_loop
async def test_transfer_reports_a_lost_target(shared: Cluster) -> None:
    stubs = await connect(shared)
    async with agent(stubs) as holder, agent(stubs) as target:
        token = (await holder.acquire(1, "lost", steps_down=True)).token
        call = transfer(stubs, "lost", token, target.session)
        await holder.push("step_down")
        await target.do(1, close_session={})
        await release(stubs, holder.session, "lost", token)
        assert "because it has ended. The old holder no longer has" in (await refused(call)).message


@in_module_loop
async def test_observer_sees_metadata_and_stalls(shared: Cluster) -> None:
    stubs = await connect(shared)
    async with agent(stubs) as holder:
        await holder.acquire(1, "seen", election={}, metadata="old")
        request = lease_pb2.ObserveLeaseRequest(tenant="default", name="seen")
        stream = stubs.lease.ObserveLease(request, timeout=DEADLINE_S)
        await stream.read()
        await holder.acquire(2, "seen", metadata="new")
        assert (await stream.read()).lease.holders[0].metadata == "new"
        stall = {"cause": "STALL_CAUSE_MISSED_HEARTBEAT", "lease": "seen", "detail": "app.py:7"}
        await holder.do(3, report_stalls={"stalls": [stall]})
        election = (await stream.read()).lease.election
        assert (election.problem, election.stall.detail) == (election_pb2.ELECTION_PROBLEM_STALLED, "app.py:7")
        await holder.do(4, report_stalls={})
        assert not (await stream.read()).lease.election.problem
        stream.cancel()


@in_module_loop
async def test_stubs_tell_no_checkpoint_from_an_unknown_one(shared: Cluster) -> None:
    stubs = await connect(shared)
    session, successor = await open_session(stubs), await open_session(stubs)
    assert not (await acquire(stubs, session, "cursor")).HasField("checkpoint")
    grant = await acquire(stubs, session, "cursor", election={})
    assert grant.HasField("checkpoint") and not grant.checkpoint.HasField("state")

    def write(sequence, state):
        holder = {"tenant": "default", "name": "cursor", "session_id": session, "token": grant.token}
        request = lease_pb2.CheckpointLeaseRequest(sequence=sequence, state=state, **holder)
        return stubs.lease.CheckpointLease(request, timeout=DEADLINE_S)

    await write(2, b"42")
    assert "higher sequence" in (await refused(write(1, b"41"))).message
    assert "sequence" in (await refused(write(0, b"43"))).message
    assert "at most 16384" in (await refused(write(3, bytes(16_385)))).message
    await transfer(stubs, "cursor", grant.token, successor)
    assert "not current" in (await refused(write(3, b"43"))).message
    assert (await acquire(stubs, successor, "cursor")).checkpoint.state == b"42"
    assert (await get_lease(stubs, "cursor")).election.checkpoint_bytes == 2


@pytest.mark.gate
@pytest.mark.asyncio
@pytest.mark.parametrize("leads", [True, False])
async def test_observer_ends_without_a_majority(trio: Cluster, monkeypatch: pytest.MonkeyPatch, leads: bool) -> None:
    monkeypatch.setattr(leases, "OBSERVE_CHECK_MS", 100)
    node = trio.leader if leads else trio.follower
    stream = trio.stubs(node).lease.ObserveLease(lease_pb2.ObserveLeaseRequest(tenant="default", name="x"), timeout=30)
    await stream.read()
    await asyncio.gather(*(each.stop() for each in trio.sidecars if each is not node))
    assert (await refused(stream.read())).code is Code.UNAVAILABLE
