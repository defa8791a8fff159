"""The node as a whole: elections, replication, reads, hand-over, snapshots, restarts."""

from __future__ import annotations

import contextlib
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sidecar.consensus.compaction import LOG_FRACTION
from sidecar.consensus.messages import (
    PROTOCOLS,
    Append,
    Appended,
    Body,
    Envelope,
    Forward,
    HandOver,
    HandOverRejected,
    Hello,
    LogEntry,
    MalformedFrame,
    PreVoteRequest,
    ReadReply,
    ReadRequest,
    SnapshotChunk,
    TimeoutNow,
    VoteRequest,
    decode,
    encode,
)
from sidecar.consensus.node import Cycle, NodeSettings
from sidecar.consensus.ports import Role, StoreError
from tests.consensus.harness import Cluster


@pytest.mark.parametrize("size", [1, 3, 5, 7])
def test_a_new_cluster_elects_one_leader_and_replicates(size: int) -> None:
    cluster = Cluster(size)
    leader = cluster.leader()
    for number in range(5):
        cluster.propose(b"%d" % number)
    cluster.run(300)
    assert cluster.converged()
    assert leader.application.applied == [b"0", b"1", b"2", b"3", b"4"]
    assert len(cluster.leaders()) == 1
    for host in cluster.running():
        assert host.node is not None
        status = host.node.status()
        assert status.ready, status.reason
        assert status.leader == leader.name
        assert status.role is (Role.LEADER if host is leader else Role.FOLLOWER)


def test_followers_learn_of_a_commit_without_waiting_for_a_heartbeat() -> None:
    cluster = Cluster(3)
    cluster.leader()
    cluster.propose(b"x")
    assert all(host.application.applied == [b"x"] for host in cluster.running())


def test_acknowledgement_is_sent_only_after_sync() -> None:
    """A leader's new entries leave at once, so that all disks work at the same time. Its followers' answers do not."""
    cluster = Cluster(3)
    leader = cluster.leader()
    followers = cluster.followers()
    leader.application.to_propose.append(b"x")
    cluster.log.clear()
    assert leader.node is not None
    leaders_cycle = leader.node.begin_cycle()
    assert leaders_cycle.durable is not None
    assert [item[1] for item in cluster.sent(Append)] == [host.name for host in followers]
    follower = followers[0]
    assert follower.node is not None
    cycle = follower.node.begin_cycle()
    assert cycle.durable is not None
    assert not cluster.sent(Appended)
    cycle.durable()
    follower.node.end_cycle(cycle)
    assert cluster.sent(Appended)
    assert leader.node.status().commit_index < leader.node.status().last_index, "its own copy is not durable yet"


def test_unready_node_reports_waiting_for_new_commit() -> None:
    cluster = Cluster(3)
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, Appended)
    for name in cluster.names:
        cluster.restart(name)
    cluster.run_until(lambda: all(host.raft.leader() for host in cluster.hosts.values()))
    for host in cluster.hosts.values():
        assert "waiting for the leader to commit a new entry" in host.node.status().reason


def test_failed_sync_stops_node_without_acknowledging() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    follower.store.disk.full = True
    leader.application.to_propose.append(b"x")
    leader.cycle()
    cluster.log.clear()
    with pytest.raises(StoreError):
        follower.cycle()
    assert not cluster.log


def test_exception_in_apply_stops_node_permanently() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    follower.application.raise_at = b"bad"
    with pytest.raises(RuntimeError, match="cannot apply"):
        cluster.propose(b"bad", leader)
    follower.application.raise_at = None  # it would go well now, but some of that cycle may have been done
    with pytest.raises(RuntimeError, match="cannot apply"):
        follower.cycle()


def test_invalid_settings_are_rejected() -> None:
    with pytest.raises(ValueError, match="distinct"):
        NodeSettings(cluster_id="c", node_id="n1", peers=("n1",))
    with pytest.raises(ValueError, match="heartbeat"):
        NodeSettings(cluster_id="c", node_id="n1", peers=("n2",), heartbeat_ms=500)
    with pytest.raises(ValueError, match="append_bytes_max"):
        NodeSettings(cluster_id="c", node_id="n1", peers=("n2",), entry_bytes_max=8 << 20)


# ---- reads ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 3])
def test_reads_on_the_leader_see_what_was_committed(size: int) -> None:
    cluster = Cluster(size)
    leader = cluster.leader()
    cluster.propose(b"x")
    assert leader.node is not None
    results: list[bool] = []
    leader.node.read_barrier(results.append)
    assert results == []  # never from within the call
    cluster.settle()
    assert results == [True]


def test_follower_read_waits_for_leader_commit_index() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    reader, other = cluster.followers()
    assert reader.node is not None
    cluster.drop = lambda source, target, envelope: target == reader.name and isinstance(envelope.body, Append)
    cluster.propose(b"x", leader)
    assert other.application.applied == [b"x"]
    assert reader.application.applied == []
    results: list[list[bytes]] = []
    reader.node.read_barrier(lambda known: results.append(list(reader.application.applied) if known else [b"unknown"]))
    cluster.settle()
    assert results == []
    cluster.drop = lambda source, target, envelope: False
    cluster.run(200)
    assert results == [[b"x"]]


def test_many_reads_share_one_round() -> None:
    cluster = Cluster(3)
    cluster.leader()
    reader = cluster.followers()[0]
    cluster.run(500)
    cluster.log.clear()
    results: list[bool] = []
    for _ in range(1_000):
        assert reader.node is not None
        reader.node.read_barrier(results.append)
    cluster.settle()
    assert results == [True] * 1_000
    assert len(cluster.sent(ReadRequest)) == 1
    assert len(cluster.log) <= 10


def test_reads_without_a_leader_end_within_an_election_timeout() -> None:
    cluster = Cluster(3)
    reader = cluster.followers()[0]
    cluster.isolate(reader.name)
    assert reader.node is not None
    results: list[bool] = []
    reader.node.read_barrier(results.append)
    cluster.run(1_700)
    assert results == [False]


def test_a_read_outlives_a_change_of_leader() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(1_000)
    reader = cluster.followers()[0]
    assert reader.node is not None
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, ReadRequest) and target == leader.name
    results: list[bool] = []
    reader.node.read_barrier(results.append)
    cluster.run(20)
    cluster.crash(leader.name)
    cluster.run(1_000)
    assert results == [True]


def test_read_is_retried_when_leader_is_busy() -> None:
    cluster = Cluster(3, reads_max=5)
    leader = cluster.leader()
    reader = cluster.followers()[0]
    cluster.run(500)
    assert leader.node is not None and reader.node is not None
    busy: list[bool] = []
    for _ in range(5):
        leader.node.read_barrier(busy.append)
    results: list[bool] = []
    reader.node.read_barrier(results.append)
    reader.cycle()  # its question arrives before the leader's own reads are answered
    cluster.run(300)
    assert busy == [True] * 5
    refusals = [envelope for _, _, envelope in cluster.sent(ReadReply) if envelope.body == ReadReply(1, 0)]
    assert refusals
    assert results == [True]


def test_read_fails_if_its_index_never_arrives() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    reader = cluster.followers()[0]
    cluster.run(500)
    assert reader.node is not None
    cluster.drop = lambda source, target, envelope: target == reader.name and isinstance(envelope.body, Append)
    cluster.propose(b"x", leader)
    results: list[bool] = []
    reader.node.read_barrier(results.append)
    cluster.run(20)
    cluster.isolate(reader.name)
    cluster.run(1_700)
    assert results == [False]
    assert reader.node._reads.count == 0


def test_follower_reports_time_since_leader_contact() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    assert follower.node is not None
    for number in range(20):
        cluster.propose(b"%d" % number, leader)  # never idle
        cluster.run(10)
        assert follower.node.status().leader_contact_ms <= 10
    cluster.isolate(follower.name)
    cluster.run(500)
    assert 490 <= follower.node.status().leader_contact_ms <= 520
    cluster.propose(b"missed", leader)
    cluster.run(10)
    cluster.drop = lambda _, target, envelope: (
        target == follower.name and isinstance(envelope.body, Append) and bool(envelope.body.entries)
    )
    cluster.heal()
    cluster.run(300)
    assert follower.node.status().leader_contact_ms >= 800, "it hears the leader, and lacks what is committed"
    cluster.drop = lambda *_: False
    cluster.run(300)
    assert follower.node.status().leader_contact_ms <= 200


def test_paused_follower_does_not_count_old_messages_as_contact() -> None:
    """They waited in its sockets. Only the answer to a question that was asked since tells how current it is."""
    cluster = Cluster(3)
    leader = cluster.leader()
    sleeper = cluster.followers()[0]
    cluster.run(500)
    assert sleeper.node is not None
    way = (leader.name, sleeper.name)
    cluster.hold(*way)
    sleeper.paused = True
    cluster.run(3_000)
    sleeper.paused = False
    for _ in range(5):
        cluster._deliver(*way, cluster.held[way].pop(0))
        cluster.run(5)
        assert sleeper.node.status().leader_contact_ms >= 3_000
    cluster.release(*way)
    cluster.run(300)
    assert sleeper.node.status().leader_contact_ms <= sleeper.node.settings.idle_heartbeat_ms()


@pytest.mark.parametrize("delay_ms", [1_200, 3_000])
def test_follower_does_not_count_messages_that_the_network_held_as_contact(delay_ms: int) -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    cluster.run(500)
    assert follower.node is not None
    way = (leader.name, follower.name)
    cluster.hold(*way)
    cluster.run(delay_ms)
    for _ in range(3):
        cluster._deliver(*way, cluster.held[way].pop(0))
        cluster.run(5)
        assert follower.node.status().leader_contact_ms >= delay_ms
    cluster.release(*way)
    cluster.run(300)
    assert follower.node.status().leader_contact_ms <= follower.node.settings.idle_heartbeat_ms()


def test_reads_are_bounded() -> None:
    cluster = Cluster(3, reads_max=10)
    cluster.leader()
    reader = cluster.followers()[0]
    cluster.isolate(reader.name)
    results: list[bool] = []
    for _ in range(15):
        assert reader.node is not None
        reader.node.read_barrier(results.append)
    cluster.run(10)
    assert results == [False] * 5
    cluster.run(2_000)
    assert results == [False] * 15


# ---- handing leadership over ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("named", [True, False])
def test_leadership_transfer_needs_no_election_timeout(named: bool) -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(1_000)
    target = cluster.followers()[1]
    assert leader.node is not None
    results: list[str | None] = []
    leader.application.to_propose.append(b"last")
    leader.node.transfer_leadership(target.name if named else None, results.append)
    cluster.run(50)
    assert results == [None]
    assert [host is leader for host in cluster.leaders()] == [False]
    if named:
        assert target.raft.leads()
    cluster.propose(b"x")
    assert b"x" in leader.application.applied


def test_successor_campaigns_only_once_caught_up() -> None:
    """Told earlier, it would get no votes, and the cluster would have no leader for a while."""
    cluster = Cluster(3)
    leader = cluster.leader()
    target = cluster.followers()[1]
    assert leader.node is not None
    cluster.drop = lambda source, to, envelope: to == target.name and bool(getattr(envelope.body, "entries", ()))
    cluster.propose(b"x")
    results: list[str | None] = []
    leader.node.transfer_leadership(target.name, results.append)
    cluster.run(100)
    assert not cluster.sent(TimeoutNow) and not results
    cluster.drop = lambda source, to, envelope: False
    cluster.run_until(lambda: results)
    assert results == [None] and target.raft.leads()


def test_transfer_is_not_lost_to_heartbeat_in_same_cycle() -> None:
    """A heartbeat that arrives together with the word to take over says no more than that word does."""
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(1_000)
    target = cluster.followers()[1]
    results: list[str | None] = []
    assert leader.node is not None
    cluster.hold(leader.name, target.name)
    leader.node.transfer_leadership(target.name, results.append)
    cluster.run(3 * leader.node.settings.heartbeat_ms)
    cluster.release(leader.name, target.name)
    cluster.run(20)
    assert target.raft.leads()
    assert results == [None]


def test_impossible_transfer_is_rejected_with_reason() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    results: list[str | None] = []
    assert leader.node is not None
    assert follower.node is not None
    leader.node.transfer_leadership("n9", results.append)
    leader.node.transfer_leadership(leader.name, results.append)
    follower.node.transfer_leadership(None, results.append)
    cluster.crash(follower.name)
    cluster.run(20)
    leader.node.transfer_leadership(follower.name, results.append)
    cluster.run(20)
    assert len(results) == 3
    assert all(results)
    alone = Cluster(1)
    assert alone.leader().node is not None
    node = alone["n1"].node
    assert node is not None
    node.transfer_leadership(None, results.append)
    alone.settle()
    assert results[-1] is not None
    assert "no other node" in results[-1]


def test_stalled_transfer_times_out() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    target = cluster.followers()[0]
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, TimeoutNow)
    results: list[str | None] = []
    assert leader.node is not None
    leader.node.transfer_leadership(target.name, results.append)
    leader.application.to_propose.append(b"waits")
    cluster.run(1_000)
    assert results == []
    assert leader.application.applied == []
    cluster.run(3_000)
    assert results
    assert results[0] is not None
    assert "not taken over in time" in results[0]
    assert leader.application.applied == [b"waits"]


@pytest.mark.parametrize("target", ["itself", "third", "anybody"])
def test_follower_forwards_transfer_request(target: str) -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    asked, other = cluster.followers()
    to = {"itself": asked.name, "third": other.name, "anybody": None}[target]
    results: list[str | None] = []
    assert asked.node is not None
    asked.node.transfer_leadership(to, results.append)
    cluster.run(50)
    assert results == [None]
    assert not leader.raft.leads()
    assert asked.raft.leader() in ([to] if to else [asked.name, other.name])
    cluster.propose(b"x")
    cluster.run(200)
    assert leader.application.applied == [b"x"]


def test_follower_reports_why_leader_rejected_transfer() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    asked, other = cluster.followers()
    results: list[str | None] = []
    assert asked.node is not None
    asked.node.transfer_leadership(leader.name, results.append)
    cluster.run(20)
    assert results == [f"{leader.name} is already the leader"]
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, TimeoutNow)
    asked.node.transfer_leadership(other.name, results.append)
    asked.node.transfer_leadership(other.name, results.append)
    cluster.run(20)
    assert results[1] == "this node has already requested a leadership transfer"
    cluster.run(4_000)
    assert results[2] == f"{other.name} has not taken over in time"
    cluster.isolate(asked.name)
    cluster.run(20)
    asked.node.transfer_leadership(None, results.append)
    cluster.run(20)
    assert "no leader is known" in str(results[3])


def test_forwarded_transfer_request_always_completes() -> None:
    """The question or its answer may be lost, or the leader; an answer of the past answers nothing."""
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    asked, other = cluster.followers()
    results: list[str | None] = []
    assert asked.node is not None
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, HandOver)
    asked.node.transfer_leadership(other.name, results.append)
    cluster.run(20)
    asked.inject(leader.name, HandOverRejected(number=77, reason="of another question"), term=leader.raft.term())
    asked.inject(other.name, HandOverRejected(number=1, reason="of another node"), term=leader.raft.term())
    cluster.run(6_000)
    assert results == ["another node has not taken over in time"]
    asked.inject(leader.name, HandOverRejected(number=1, reason="too late"), term=leader.raft.term())
    asked.node.transfer_leadership(other.name, results.append)
    cluster.crash(leader.name)
    cluster.run(6_000)
    assert results[1:] == [None]  # another leads, which is what was asked for


def test_transfer_request_is_not_forwarded_twice() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    one, other = cluster.followers()
    cluster.log.clear()
    one.inject(other.name, HandOver(number=5, to=other.name), term=leader.raft.term())
    cluster.run(20)
    said = [envelope.body for _, _, envelope in cluster.log if isinstance(envelope.body, HandOver | HandOverRejected)]
    assert said == [HandOverRejected(number=5, reason=f"{one.name} is not the leader")]


# ---- snapshots of the node's own ------------------------------------------------------------------------------------


def test_the_log_is_compacted_by_entries_and_keeps_a_tail() -> None:
    cluster = Cluster(3, compact_entries=50)
    leader = cluster.leader()
    for number in range(200):
        cluster.propose(b"%d" % number)
    assert leader.store.snapshot is not None
    assert len(leader.store) <= 51
    assert leader.raft.first_index() < leader.store.snapshot.index - 3
    assert len(leader.snapshots.files) == 1
    for name in cluster.names:
        cluster.crash(name, keep=1_000)
    for name in cluster.names:
        cluster.restart(name)
    cluster.leader()
    cluster.run(500)
    assert cluster.converged()
    assert len(leader.application.applied) == 200


def test_writes_during_catch_up_need_no_second_snapshot() -> None:
    cluster = Cluster(3, compact_bytes=4_000)
    cluster.leader()
    away = cluster.followers()[0]
    cluster.crash(away.name)
    for _ in range(50):
        cluster.propose(b"x" * 2_000)
    away.hold_background = True
    cluster.restart(away.name)
    cluster.run_until(lambda: away.tasks)
    for _ in range(35):
        cluster.propose(b"x" * 2_000)
    away.hold_background = False
    away.run_first_background()
    cluster.run_until(cluster.converged)
    assert away.application.restored == 1


def test_compaction_by_bytes_scales_with_snapshot_size() -> None:
    cluster = Cluster(3, compact_bytes=10_000)
    leader = cluster.leader()
    longest = 0
    for _ in range(100):
        cluster.propose(b"x" * 2_000)
        written = leader.store.snapshot
        longest = max(longest, leader.store.size_bytes)
        snapshot_bytes = written.size_bytes if written else 0
        assert leader.store.size_bytes < max(10_000, snapshot_bytes // LOG_FRACTION) + 2 * snapshot_bytes + 2_500
    assert longest > 15_000
    snapshots = leader.store.snapshot
    cluster.run(500)
    assert leader.store.snapshot == snapshots  # not again and again while nothing is new


def test_snapshots_are_spaced_under_load_and_log_stays_bounded() -> None:
    cluster = Cluster(3, compact_bytes=10_000, compact_rest_ms=5_000)
    leader = cluster.leader()
    written: dict[int, float] = {}
    for _ in range(70):
        cluster.propose(b"x" * 500)
        assert leader.store.size_bytes < 41_000
        if leader.store.snapshot is not None:
            written.setdefault(leader.store.snapshot.index, cluster.clock.now_s)
    assert len(written) == 1, "one was just written"
    cluster.run(5_000)
    assert leader.store.snapshot is not None
    assert leader.store.snapshot.index not in written, "it has rested"


def test_snapshot_is_taken_on_request() -> None:
    cluster = Cluster(3)
    host = cluster.followers()[0]
    results: list[tuple[int, int, str | None]] = []
    assert host.node is not None
    cluster.propose(b"x")
    host.node.take_snapshot(lambda *result: results.append(result))
    cluster.settle()
    assert host.store.snapshot is not None
    assert results == [(host.raft.applied_index(), host.store.snapshot.size_bytes, None)]
    host.node.take_snapshot(lambda *result: results.append(result))
    cluster.settle()
    assert results[1] == results[0]


def test_failed_snapshot_write_is_reported_and_retried() -> None:
    cluster = Cluster(1, compact_entries=10)
    host = cluster.leader()
    host.snapshots.disk.full = True
    results: list[tuple[int, int, str | None]] = []
    assert host.node is not None
    for number in range(20):
        cluster.propose(b"%d" % number)
    host.node.take_snapshot(lambda *result: results.append(result))
    cluster.settle()
    assert results
    assert results[0][2] is not None
    host.snapshots.disk.full = False
    cluster.run(3_000)
    cluster.propose(b"x")
    assert host.store.snapshot is not None


# ---- few cycles, and what matters first
# -------------------------------------------------------------------------------


def test_redundant_responses_do_not_wake_leader() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    cycles = leader.application.settled
    cluster.run(1_000)
    assert leader.application.settled - cycles <= 11, "answers to heartbeats need no cycles of their own"
    leader.application.to_propose.append(b"x")
    leader.woken = True
    cycles = leader.application.settled
    cluster.settle()
    assert leader.application.applied == [b"x"]
    assert leader.application.settled - cycles == 2, "propose, and apply at the first answer; the second one waits"


def test_disconnected_follower_does_not_wake_leader() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    away = cluster.followers()[0]
    cluster.isolate(away.name)
    cluster.propose(b"x", leader)
    cluster.run(500)
    cycles = leader.application.settled
    cluster.run(1_000)
    assert leader.application.settled - cycles <= 11


def test_commit_index_is_piggybacked_unless_agents_wait() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    waiting, other = cluster.followers()
    cluster.run(500)
    waiting.inject(leader.name, Forward(b"unused"), term=1)  # only leaders take them
    leader.inject(waiting.name, Forward(b"on behalf of an agent"), term=leader.raft.term())
    leader.application.to_propose.append(b"x")
    cluster.settle()
    assert (waiting.application.applied, other.application.applied) == ([b"x"], [])
    cluster.log.clear()
    leader.application.to_propose.append(b"y")
    leader.woken = True
    cluster.settle()
    assert waiting.application.applied == other.application.applied == [b"x"]
    assert len(cluster.sent(Append)) == 2, "an entry to each, and nothing that only tells of a commit"


def test_large_commit_is_announced_before_leader_applies_it(monkeypatch) -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    told = []
    cluster.run(500)

    def apply(index, payload):
        told.extend(target for _, target, sent in cluster.sent(Append) if sent.body.commit_index >= index)

    monkeypatch.setattr(leader.application, "apply", apply)
    leader.application.to_propose.append(bytes(10_000))
    leader.woken = True
    cluster.settle()
    assert sorted(told) == sorted(host.name for host in cluster.followers())


def test_a_follower_acknowledges_before_it_applies() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    cluster.run(500)
    assert follower.node is not None
    for payload in (b"x", b"y"):  # the second tells that the first is committed
        cluster.hold(leader.name, follower.name)
        leader.application.to_propose.append(payload)
        leader.woken = True
        cluster.settle()
        cluster.release(leader.name, follower.name)
        cluster.log.clear()
        follower.cycle()
        assert cluster.sent(Appended, follower.name)
        assert follower.application.applied == []
    cluster.settle()
    assert follower.application.applied == [b"x"]


def test_results_do_not_wait_for_sync_of_later_entries() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    followers = cluster.followers()
    assert leader.node is not None
    for payload in (b"x", b"y"):
        leader.application.to_propose.append(payload)
    leader.cycle()
    for follower in followers:
        follower.cycle()
    settled = leader.application.settled
    cycle = leader.node.begin_cycle()
    assert cycle.durable is not None, "the second entry is to be written"
    assert (leader.application.applied, leader.application.settled) == ([b"x"], settled + 1)
    cycle.durable()
    leader.node.end_cycle(cycle)
    assert leader.application.settled == settled + 1


# ---- restarts, late wake-ups, slow disks ----------------------------------------------------------------------------


def test_isolated_node_replays_committed_entries_but_is_unready() -> None:
    cluster = Cluster(3)
    cluster.leader()
    cluster.propose(b"x")
    cluster.propose(b"y")
    host = cluster.followers()[0]
    known = host.store.commit_index
    for name in cluster.names:
        cluster.crash(name, keep=1_000)
    host.boot()
    cluster.run(3_000)
    assert host.application.applied == [b"x", b"y"]
    assert host.node is not None
    status = host.node.status()
    assert status.applied_index == known
    assert not status.ready
    assert status.reason == "no leader is known"


def test_acknowledged_entries_survive_crash_of_all_nodes() -> None:
    for seed in range(5):
        cluster = Cluster(3, seed=seed)
        cluster.leader()
        for number in range(10):
            cluster.propose(b"%d" % number)
        for name in cluster.names:
            cluster.crash(name)
        for name in cluster.names:
            cluster.restart(name)
        cluster.leader()
        cluster.run(300)
        assert cluster.converged()
        assert len(cluster["n1"].application.applied) == 10


def test_resumed_follower_does_not_start_election() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    follower = cluster.followers()[0]
    follower.paused = True
    cluster.run(700)
    cluster.hold(leader.name, follower.name)  # what came in is still in the kernel when it wakes up
    follower.node._inbox.clear()  # type: ignore[union-attr]
    cluster.run(3_000)
    follower.paused = False
    cluster.log.clear()
    cluster.settle()
    assert not cluster.sent(PreVoteRequest)


def test_a_paused_leader_finds_its_successor_and_follows() -> None:
    cluster = Cluster(3)
    old = cluster.leader()
    cluster.run(500)
    old.paused = True
    old.application.to_propose.append(b"late")
    cluster.run_until(lambda: [host for host in cluster.leaders() if host is not old])
    cluster.propose(b"x", next(host for host in cluster.leaders() if host is not old))
    old.paused = False
    cluster.run(500)
    assert len(cluster.leaders()) == 1
    assert not old.raft.leads()
    cluster.propose(b"y")
    assert cluster.converged()


def test_a_slow_disk_changes_no_leader() -> None:
    """300 ms for each sync, cycles as long: answers are late, but nobody is silent."""
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    term = leader.raft.term()
    open_cycles: dict[str, tuple[Cycle, float]] = {}
    for step in range(1_500):
        cluster.clock.now_s += 0.01
        if step % 20 == 0:
            leader.application.to_propose.append(b"%d" % step)
        for host in cluster.running():
            assert host.node is not None
            if host.name in open_cycles:
                cycle, ready_s = open_cycles[host.name]
                if cluster.clock.now_s < ready_s:
                    continue
                assert cycle.durable is not None
                cycle.durable()
                host.node.end_cycle(cycle)
                del open_cycles[host.name]
            if host.due() or host.application.to_propose:
                host.woken = False
                cycle = host.node.begin_cycle()
                if cycle.durable is None:
                    host.node.end_cycle(cycle)
                else:
                    open_cycles[host.name] = cycle, cluster.clock.now_s + 0.3
    assert leader.raft.leads()
    assert leader.raft.term() == term
    assert len(leader.application.applied) > 20


def test_same_seed_gives_same_run() -> None:
    def trace(seed: int) -> list[tuple[str, str, Envelope]]:
        cluster = Cluster(5, seed=seed)
        cluster.propose(b"x")
        cluster.crash(cluster.leader().name)
        cluster.run(3_000)
        return cluster.log

    assert trace(7) == trace(7)
    assert trace(7) != trace(8)


# ---- bad input, bounds, offsets, forwarding -------------------------------------------------------------------------


def test_malformed_frames_are_counted_and_dropped() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    good = encode(1, 0, 0, TimeoutNow())
    frames = [b"", b"garbage", b"\x80\x04\x95", good[:-1], b"\xc1" * 100, os.urandom(200)]
    frames.append(encode(1, 0, 0, TimeoutNow(), PROTOCOLS[1] + 1))
    frames.append(b"x" * (follower.node.settings.frame_bytes_max() + 1))  # type: ignore[union-attr]
    for frame in frames:
        assert follower.events is not None
        follower.events.frame_received(leader.name, frame)
    cluster.run(300)
    assert follower.node is not None
    assert follower.node.frames_malformed == len(frames)
    cluster.propose(b"x")
    assert cluster.converged()


@given(st.binary(max_size=300))
def test_decode_raises_only_malformed_frame(frame: bytes) -> None:
    with contextlib.suppress(MalformedFrame):
        decode(frame, 1_000)


@pytest.mark.parametrize(
    "body",
    [
        Append(0, 0, 1),
        Append(1, 0, 1, (LogEntry(9, b"\x01"),)),  # of a later term than the message
        Append(5, 3, 1, (LogEntry(2, b"\x01"),)),  # terms that go back
        Append(5, 1, 1, (LogEntry(3, b"\x01"), LogEntry(2, b"\x01"))),
        SnapshotChunk(5, 1, 1, 1_000, "0" * 64, 0, bytes(1_000)),  # a frame that is too long
        Append(1, 0, 1, (LogEntry(1, b""),)),
        Append(1, 0, 1, (LogEntry(1, b"\x01x"),)),
        SnapshotChunk(1, 1, 1, 10, "0" * 64, 0, b"x"),
        SnapshotChunk(5, 1, 1, 10, "0" * 64, 8, b"xxx"),
        SnapshotChunk(5, 1, 1, 10, "0" * 64, 0, b""),
        SnapshotChunk(5, 9, 1, 10, "0" * 64, 0, b"x"),
        SnapshotChunk(5, 1, 1, 10, "../../etc", 0, b"x"),
    ],
)
def test_invalid_messages_are_rejected(body: Body) -> None:
    with pytest.raises(MalformedFrame):
        decode(encode(4, 1, 0, body), 1_000)


def test_inbox_is_bounded_and_dropped_frames_are_recovered() -> None:
    cluster = Cluster(3, inbox_frames_max=5)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    follower.paused = True
    for number in range(50):
        cluster.propose(b"%d" % number, leader)
    assert follower.node is not None
    assert len(follower.node._inbox) <= 5
    assert follower.node.frames_dropped > 0
    follower.paused = False
    cluster.run(1_000)
    assert cluster.converged()


def test_clock_offsets_are_measured_on_heartbeats() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    ahead, behind = cluster.followers()
    ahead.clock.wall_ahead_ms = 5_000
    behind.clock.wall_ahead_ms = -3_000
    cluster.run(500)
    assert leader.node is not None
    assert dict(leader.node.clock_offsets_ms()) == {ahead.name: 5_000, behind.name: -3_000}
    leader.clock.wall_ahead_ms = 1_000  # Its own jump needs no heartbeat.
    assert dict(leader.node.clock_offsets_ms()) == {ahead.name: 4_000, behind.name: -4_000}
    assert ahead.node is not None
    assert ahead.node.clock_offsets_ms() == []


def test_messages_of_the_application_reach_the_leader() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    assert follower.node is not None
    assert leader.node is not None
    assert follower.node.forward(b"please")
    assert not leader.node.forward(b"to myself")
    with pytest.raises(ValueError, match="at most"):
        follower.node.forward(b"x" * ((1 << 20) + 1))
    cluster.settle()
    assert leader.application.forwarded_payloads == [(follower.name, b"please")]
    cluster.cut(leader.name, follower.name)
    cluster.settle()
    assert not follower.node.forward(b"please")


def test_application_learns_role_before_proposing() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    assert leader.application.roles[-1] == (Role.LEADER, leader.raft.term(), leader.name)
    follower = cluster.followers()[0]
    cluster.run(10)
    assert follower.application.roles[-1] == (Role.FOLLOWER, leader.raft.term(), leader.name)
    cluster.propose(b"x")
    assert leader.application.heard == follower.application.heard == [b"x"]


def test_frame_limit_exceeds_append_limit() -> None:
    settings = NodeSettings(cluster_id="c", node_id="n1", peers=("n2",))
    assert settings.frame_bytes_max() > settings.append_bytes_max


def test_a_leader_sends_nothing_but_entries_before_its_sync():
    cluster = Cluster()
    leader = cluster.leader()
    follower = cluster.followers()[0]
    leader.application.to_propose.append(b"x")
    leader.inject(follower.name, Hello(1, True), term=leader.raft.term())
    cluster.log.clear()
    cycle = leader.node.begin_cycle()
    assert not cluster.sent(Hello)
    cycle.durable()
    leader.node.end_cycle(cycle)
    assert cluster.sent(Hello)


def test_a_node_that_has_never_met_a_leader_reports_no_contact() -> None:
    assert Cluster(boot=False)["n1"].boot().status().leader_contact_ms == -1


def test_inbox_drops_and_counts_frames_beyond_its_size() -> None:
    frame = encode(0, 0, 0, Forward(b"x"))
    node = Cluster(boot=False)["n1"].boot(inbox_bytes_max=2 * len(frame))
    dropped = []
    for _ in range(4):
        node.frame_received("n2", frame)
        dropped.append(node.frames_dropped)
    assert dropped == [0, 0, 1, 2]


def test_follower_ignores_vote_requests_for_minimum_election_timeout() -> None:
    cluster = Cluster()
    follower, other = cluster.followers()
    cluster.drop = lambda *_: True
    raft = follower.raft
    term = raft.term()
    seen_s = raft.leader_seen_s()
    for silent_ms, expected in ((799.7, term), (800.3, term + 1)):
        cluster.clock.now_s = seen_s + silent_ms / 1000
        follower.inject(other.name, VoteRequest(raft.last_index(), term, False), term=term + 1)
        follower.cycle()
        assert raft.term() == expected


def test_clock_offsets_leave_out_a_voter_that_is_disconnected() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    away, present = cluster.followers()
    cluster.run(300)
    cluster.crash(away.name)
    cluster.run(5)
    assert [peer for peer, _ in leader.node.clock_offsets_ms()] == [present.name]


def test_resumed_follower_sends_one_read_request_at_a_time() -> None:
    cluster = Cluster()
    follower = cluster.followers()[0]
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, ReadReply)
    follower.paused = True
    cluster.run(2_000)
    follower.paused = False
    cluster.run(1_000)
    assert len(cluster.sent(ReadRequest, follower.name)) == 1


def test_captured_state_records_index_term_and_previous_term() -> None:
    leader = Cluster().leader()
    captured = leader.node.capture_state()
    assert (captured.index, captured.term, captured.previous_term) == (2, leader.raft.term(), 0)


def test_lost_quorum_is_not_blamed_on_disk_without_write_timings() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    assert leader.raft.writes.usual_s is None
    cluster.clock.now_s += 1
    assert leader.node.status().reason == "a quorum has not responded recently"
