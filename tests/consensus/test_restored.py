"""Nodes that were restored from a backup. The rules are at the top of bootstrap.py and restored.py."""

from __future__ import annotations

import pytest

from sidecar.consensus.backup import write_restored_log
from sidecar.consensus.messages import (
    Action,
    Append,
    Appended,
    ChangeOutcome,
    Envelope,
    Hello,
    PreVote,
    PreVoteRequest,
    SnapshotChunk,
    Vote,
    VoteRequest,
)
from sidecar.duties.vitals import TEXT_MAX
from tests.consensus.harness import CapturedList, Cluster, Host
from tests.consensus.test_members import ask, learner

SAVED = b"saved"
# Short timeouts keep the number of simulated cycles low.
TIMING = {"heartbeat_ms": 50, "election_min_ms": 200, "election_max_ms": 300}
LONG_MS = 2_000  # several times the wait of a node that has lost its store


def restore(
    cluster: Cluster, name: str, content: bytes = SAVED, *, index: int = 17, term: int = 3, **settings: object
) -> Host:
    """Replace a node's disk with a restored one, and start the node."""
    cluster.lose_disk(name)
    host = cluster[name]
    payload = CapturedList([content]).encode()
    write_restored_log(host.store, host.snapshots.write(index, term, term, payload), payload)
    host.store.take()()
    cluster.restart(name, **settings)
    return host


def empty_cluster(seed: int = 1) -> Cluster:
    return Cluster(3, boot=False, seed=seed, bootstrap=False, **TIMING)


def moved_on() -> Cluster:
    """Return a restored cluster that has committed an entry since."""
    cluster = empty_cluster()
    for name in cluster.names:
        restore(cluster, name)
    cluster.propose(b"since")
    return cluster


def reason(host: Host) -> str:
    assert host.node is not None
    text = host.node.status().reason
    assert len(text) <= TEXT_MAX  # otherwise peers would report it without the remedy
    return text


def voters(cluster: Cluster) -> list[str]:
    return [host.name for host in cluster.running() if host.raft.is_voter()]


def assert_recovers(cluster: Cluster, *applied: bytes) -> None:
    cluster.run_until(lambda: not any(reason(host) for host in cluster.running()))
    cluster.propose(b"last")
    assert [host.application.applied for host in cluster.running()] == [[*applied, b"last"]] * 3


def test_restored_nodes_wait_for_all_peers_even_after_a_restart() -> None:
    cluster = empty_cluster()
    restore(cluster, "n1")
    restore(cluster, "n2")
    cluster.run(LONG_MS, step_ms=20)
    cluster.restart("n1", bootstrap=True)
    cluster.run(LONG_MS, step_ms=20)
    assert not voters(cluster) and not cluster.sent(PreVoteRequest)
    assert "waiting for n3 to confirm the same backup" in reason(cluster["n1"])
    restore(cluster, "n3")
    cluster.run(50)
    assert voters(cluster) == cluster.names
    assert_recovers(cluster, SAVED)


def test_node_restored_from_old_backup_does_not_vote_for_stale_peer() -> None:
    cluster = moved_on()
    leader = cluster.leader()
    lost, behind = cluster.followers()
    cluster.crash(behind.name)
    cluster.propose(b"confirmed")
    cluster.crash(leader.name)
    restore(cluster, lost.name)
    cluster.restart(behind.name)
    cluster.log.clear()
    cluster.run(LONG_MS, step_ms=20)
    assert "the cluster has moved on" in reason(lost)
    lost.inject(behind.name, VoteRequest(99, 9, True), term=9)
    cluster.settle()
    assert not (cluster.leaders() or cluster.sent(Vote) or cluster.sent(PreVote))
    cluster.restart(leader.name)
    assert_recovers(cluster, SAVED, b"since", b"confirmed")
    assert not cluster.sent(SnapshotChunk)


def test_a_restored_node_does_not_count_for_a_commit() -> None:
    cluster = moved_on()
    leader = cluster.leader()
    lost, other = cluster.followers()
    cluster.crash(other.name)
    restore(cluster, lost.name)
    cluster.propose(b"by two", leader)
    cluster.run(LONG_MS, step_ms=20)
    assert leader.application.applied == lost.application.applied == [SAVED, b"since"]
    assert not lost.raft.is_voter()


def test_restored_nodes_outvote_survivor_only_if_all_are_restored() -> None:
    cluster = moved_on()
    cluster.crash("n1")
    restore(cluster, "n2")
    restore(cluster, "n3")
    cluster.run(LONG_MS, step_ms=20)
    cluster.restart("n1")
    cluster.run(LONG_MS, step_ms=20)
    assert voters(cluster) == ["n1"] and not cluster.leaders()
    restore(cluster, "n1")
    assert_recovers(cluster, SAVED)


def test_restored_node_waits_two_timeouts_if_peers_are_in_later_term() -> None:
    cluster = empty_cluster()
    host = restore(cluster, "n1")
    assert host.raft.restored.checksum()
    for wait_ms, expected in ((0, []), (2 * TIMING["election_max_ms"] + 20, ["n1"])):
        cluster.run(wait_ms, step_ms=20)
        for peer, term in (("n2", 3), ("n3", 4)):
            host.inject(peer, Hello(17, False, host.raft.restored.checksum()), term=term)
        cluster.settle()
        assert voters(cluster) == expected


@pytest.mark.parametrize("confirming", [["n1"], ["n1", "n2"], ["n1", "n2", "n3"]])
@pytest.mark.parametrize("lost", [VoteRequest, Vote, Append, Appended])
def test_cluster_crash_during_first_election_does_not_block_it(confirming: list[str], lost: type) -> None:
    cluster = empty_cluster()

    def is_lost(source: str, target: str, envelope: Envelope) -> bool:
        body = envelope.body
        # The target receives no report, but its own report reaches the source.
        if isinstance(body, Hello) and target not in confirming:
            if body.answer and source in confirming:
                cluster[source].inject(target, Hello(17, False, body.origin), term=3)
            return True
        return isinstance(body, lost)

    cluster.drop = is_lost
    for name in cluster.names:
        restore(cluster, name)
    cluster.run(500, step_ms=20)
    assert voters(cluster) == confirming
    for name in cluster.names:
        cluster.crash(name)
    cluster.drop = lambda source, target, envelope: False
    for name in cluster.names:
        cluster.restart(name)
    assert_recovers(cluster, SAVED)


@pytest.mark.parametrize("index", [9, 17, 40])
def test_nodes_with_different_backups_wait_and_report_the_remedy(index: int, caplog: pytest.LogCaptureFixture) -> None:
    cluster = empty_cluster()
    restore(cluster, "n1")
    restore(cluster, "n2")
    restore(cluster, "n3", b"other", index=index, term=5)
    cluster.run(LONG_MS, step_ms=20)
    assert not voters(cluster)
    for host in cluster.running():
        assert "different backups" in reason(host) and "What to do" in reason(host)
        assert reason(host) in caplog.messages
    assert len(caplog.messages) < 10
    restore(cluster, "n3")
    assert_recovers(cluster, SAVED)


def test_an_empty_node_and_restored_nodes_do_not_start_a_cluster_together() -> None:
    cluster = empty_cluster()
    restore(cluster, "n1")
    restore(cluster, "n2")
    cluster.restart("n3", bootstrap=True)
    cluster.run(LONG_MS, step_ms=20)
    assert not voters(cluster)
    assert "n3 started empty. What to do" in reason(cluster["n1"])
    restore(cluster, "n3")
    assert_recovers(cluster, SAVED)


def assert_serves_nothing(cluster: Cluster, host: Host) -> None:
    assert host.node is not None
    results: list[bool] = []
    host.node.read_barrier(results.append)
    cluster.run(LONG_MS, step_ms=20)
    assert results == [False]
    assert host.node.status().leader_contact_ms == -1 and not host.raft.is_voter()


@pytest.mark.parametrize("index", [9, 17, 40])
def test_a_node_with_another_backup_does_not_follow_a_running_cluster(index: int) -> None:
    cluster = moved_on()
    host = restore(cluster, cluster.followers()[0].name, b"other", index=index)
    assert_serves_nothing(cluster, host)
    assert "different backups" in reason(host) and host.application.applied == [b"other"]
    restore(cluster, host.name)
    assert_recovers(cluster, SAVED, b"since")


def test_a_restored_node_does_not_follow_a_cluster_that_was_never_restored() -> None:
    cluster = Cluster(3, **TIMING)
    cluster.propose(b"first")
    host = restore(cluster, cluster.followers()[0].name, index=2, term=1)
    assert_serves_nothing(cluster, host)
    assert "was not. What to do" in reason(host)
    cluster.lose_disk(host.name)
    cluster.restart(host.name)
    assert_recovers(cluster, b"first")


@pytest.mark.gate
@pytest.mark.parametrize("index", [9, 17, 40])
def test_leader_lacking_backup_checksum_overwrites_restored_follower(index: int) -> None:
    cluster = moved_on()
    cluster.leader().store.set_origin(None)
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, SnapshotChunk)
    host = restore(cluster, cluster.followers()[0].name, b"other", index=index)
    assert_serves_nothing(cluster, host)
    cluster.drop = lambda source, target, envelope: False
    assert_recovers(cluster, SAVED, b"since")
    cluster.restart(host.name)
    assert_recovers(cluster, SAVED, b"since", b"last")


def test_a_node_that_is_restored_several_times_in_a_row_catches_up() -> None:
    cluster = moved_on()
    name = cluster.followers()[0].name
    for _ in range(3):
        host = restore(cluster, name)
        cluster.run_until(lambda host=host: host.application.applied == [SAVED, b"since"], LONG_MS)  # type: ignore[misc]
        assert not host.raft.is_voter()
    assert_recovers(cluster, SAVED, b"since")


def test_restored_initial_nodes_rejoin_added_members() -> None:
    cluster = moved_on()
    for name in ("n4", "n5", "n6", "n7"):
        learner(cluster, name)
        assert ask(cluster, Action.PROMOTE, name)[0] is ChangeOutcome.APPENDED
    for name in ("n1", "n2", "n3"):
        cluster.crash(name)
    cluster.leader()
    for name in ("n1", "n2", "n3"):
        restore(cluster, name, peers=tuple(sorted({"n1", "n2", "n3"} - {name})))
    cluster.run_until(lambda: len(voters(cluster)) == 7)
    cluster.propose(b"last")
    assert all(host.application.applied == [SAVED, b"since", b"last"] for host in cluster.running())


@pytest.mark.parametrize(("last_index", "differs"), [(16, True), (17, True), (18, False)])
def test_peer_lacking_backup_checksum_is_accepted_only_with_longer_log(last_index: int, differs: bool) -> None:
    cluster = empty_cluster()
    host = restore(cluster, "n1", index=17)
    host.inject("n2", Hello(last_index, False), term=3)
    cluster.settle()
    assert ("restored from different backups" in reason(host)) == differs
