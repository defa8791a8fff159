"""Nodes during and after slow syncs. The simulator's profiles `slow-hosts` and `bad-hosts` search at random."""

import pytest

from sidecar.consensus.messages import TYPE_PAYLOAD, Append, Appended, LogEntry
from sidecar.consensus.progress import WRITES_REMEMBERED
from tests.consensus.harness import Cluster


def record_writes(host, seconds):
    for _ in range(WRITES_REMEMBERED):
        host.raft.writes.record(seconds)


def begin_sync(cluster, host):
    """Leave the host in the sync of a new entry. Return a function that finishes the sync."""
    host.paused = True
    cluster.propose(b"slow")
    cycle = host.node.begin_cycle()

    def finish():
        cycle.durable()
        host.node.end_cycle(cycle)
        host.paused = False

    return finish


@pytest.mark.parametrize(("write_s", "limit_ms"), [(0, 800), (0.5, 2_800), (60, 4_000)])
def test_leader_waits_for_a_quorum_by_its_write_time(write_s, limit_ms):
    cluster = Cluster()
    leader = cluster.leader()
    cluster.propose(b"contact")
    for host in cluster.running():
        record_writes(host, write_s)
    cluster.drop = lambda *_: True
    cluster.run(limit_ms - 50)
    assert leader.node.is_leader()
    cluster.run(100)
    assert not leader.node.is_leader()
    cluster.run(300)
    assert not leader.raft.leads()


def test_slow_follower_waits_longer_but_campaigns_as_briefly():
    cluster = Cluster()
    follower = cluster.followers()[0]
    record_writes(follower, 0.5)
    cluster.run(300)
    cluster.drop = lambda *_: True
    cluster.run(2_500)
    assert follower.raft.leader()
    cluster.run(1_200)
    assert not follower.raft.leader()
    assert max(follower.raft.election_timeout_s() for _ in range(100)) <= follower.raft.settings.election_max_s


@pytest.mark.parametrize(("write_s", "is_applied"), [(0.001, False), (0.002, True)])
def test_follower_answers_before_its_sync_and_acknowledges_after(write_s, is_applied):
    cluster = Cluster()
    follower = cluster.followers()[0]
    cluster.run(50)
    record_writes(follower, write_s)
    cluster.log.clear()
    settled = follower.application.settled
    finish = begin_sync(cluster, follower)
    assert bool(follower.application.applied) == is_applied
    assert follower.application.settled == settled + 1 and not cluster.sent(Appended, follower.name)
    finish()
    assert cluster.sent(Appended, follower.name)


def test_follower_syncs_a_new_term_before_it_answers():
    cluster = Cluster()
    follower, other = cluster.followers()
    last, term, settled = follower.raft.last_index(), follower.raft.term(), follower.application.settled
    entry = LogEntry(term + 1, bytes([TYPE_PAYLOAD]))
    follower.inject(other.name, Append(last, term, last + 1, (entry,)), term=term + 1)
    follower.node.begin_cycle()
    assert follower.application.settled == settled


@pytest.mark.parametrize(("size", "leads"), [(1, True), (3, True), (3, False)])
def test_hung_node_names_its_disk_and_still_exchanges_reports(size, leads):
    cluster = Cluster(size, inbox_frames_max=10)
    hung = cluster.leader() if leads else cluster.followers()[0]
    finish = begin_sync(cluster, hung)
    cluster.run(5_000)
    assert hung.node.status().reason == "a disk write has not finished after 5.0 s"
    received = []
    for host in cluster.running():
        host.node.on_broadcast = lambda *report: received.append(report)
    for host in cluster.running():
        host.node.broadcast(b"report")
    assert len(received) == size * (size - 1)
    finish()
    cluster.run_until(lambda: hung.node.status().ready)


@pytest.mark.parametrize("ahead_ms", [0, 8_000, -8_000])
def test_slow_sync_does_not_change_a_clock_offset(ahead_ms):
    cluster = Cluster()
    leader, follower = cluster.leader(), cluster.followers()[0]
    follower.clock.wall_ahead_ms = ahead_ms
    cluster.run(500)
    finish = begin_sync(cluster, follower)
    cluster.run(3_000)
    finish()
    leader.cycle()
    assert dict(leader.node.clock_offsets_ms())[follower.name] == pytest.approx(ahead_ms, abs=10)
