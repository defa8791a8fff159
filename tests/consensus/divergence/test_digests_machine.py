"""The product's own state is damaged on one node, and repaired while an agent uses that node."""

from __future__ import annotations

import msgspec

from sidecar.consensus.messages import StateRequest
from sidecar.core.commands import Request
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.results import LeaseGranted, LeaseQueued
from tests.support.proposing import ProposingCluster, ProposingHost, acquire, release


def compare_after(host: ProposingHost, index: int) -> None:
    """As the proposer does at moments that follow from the log."""
    apply = host.proposer.apply

    def apply_and_compare(applied: int, payload: bytes) -> None:
        apply(applied, payload)
        if applied == index:
            assert host.node is not None
            host.node.compare(index, host.proposer.capture())

    host.proposer.apply = apply_and_compare  # type: ignore[assignment,method-assign]


def differs(host: ProposingHost) -> str:
    assert host.node is not None
    return host.node.status().differs


def test_agent_is_never_answered_from_diverged_state() -> None:
    cluster = ProposingCluster()
    leader = cluster.lead()
    follower = cluster.follow()[0]
    session = cluster.open_session(follower)
    other = cluster.open_session(leader)
    cluster.run_until(cluster.agree)
    # On this node alone another session has the lease.
    follower.machine.apply(follower.machine.stamp, Request(command=acquire(other)))
    for host in cluster.proposing.values():
        compare_after(host, leader.raft.last_index() + 1)
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, StateRequest)
    cluster.acquire(leader, other, "held")
    cluster.run_until(lambda: differs(follower))

    reads: list[bool] = []
    assert follower.node is not None
    follower.node.read_barrier(reads.append)
    call = follower.submit(acquire(session), "during", timeout_ms=15_000)
    cluster.run(1_000)
    assert leader.machine.revision > 0 and leader.applied_index() == follower.applied_index()
    assert not call.done and reads == [False]

    cluster.drop = lambda source, target, envelope: False
    cluster.run_until(lambda: not differs(follower))
    granted = cluster.await_call(call, 100)
    assert isinstance(granted, LeaseGranted)
    follower.node.read_barrier(reads.append)
    cluster.run(10)
    assert reads == [False, True] and cluster.agree()
    cluster.await_call(follower.submit(release(session, granted.token), "release"))


def test_watcher_misses_no_events_after_repair() -> None:
    """The damaged node had counted more events than there were, so it could take the next ones for known."""
    cluster = ProposingCluster()
    leader = cluster.lead()
    follower = cluster.follow()[0]
    session = cluster.open_session(follower)
    other = cluster.open_session(leader)
    token = cluster.acquire(leader, other)
    waiting = msgspec.structs.replace(acquire(session), waiter="w1", wait_ms=10_000)
    assert isinstance(cluster.await_call(follower.submit(waiting, "waits")), LeaseQueued)
    cluster.run_until(cluster.agree)
    for name in ("one", "two", "three"):
        _, events = follower.machine.apply(follower.machine.stamp, Request(command=acquire(other, name)))
        follower.proposer._events.extend(events)
    follower.proposer.settle()
    follower.events_seen.clear()
    for host in cluster.proposing.values():
        compare_after(host, leader.raft.last_index() + 1)
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, StateRequest)
    cluster.acquire(leader, other, "anything")
    cluster.run_until(lambda: differs(follower))
    cluster.await_call(leader.submit(release(other, token), "release"))
    cluster.drop = lambda source, target, envelope: False
    cluster.run_until(lambda: not differs(follower) and cluster.agree())
    granted = [event for event in follower.events_seen if event.kind is Kind.LEASE_GRANTED and event.session == session]
    assert granted or follower.gaps, "its agent waits for ever"
