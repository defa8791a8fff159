"""Leadership transfer: when it starts by itself, and that it starts at once."""

import pytest

from sidecar.consensus.progress import WRITES_REMEMBERED
from tests.consensus.harness import Cluster


def record_writes(leader, own_s, others_s):
    for _ in range(WRITES_REMEMBERED):
        leader.raft.writes.record(own_s)
        for progress in leader.raft.progress.values():
            progress.writes.record(others_s)


@pytest.mark.parametrize(
    ("own_s", "others_s", "transfers"), [(0.4, 0.09, True), (0.4, 0.11, False), (2.0, 0.4, True), (0.19, 0.001, False)]
)
def test_slow_disk_leader_transfers_to_much_faster_voter(own_s, others_s, transfers):
    cluster = Cluster()
    leader = cluster.leader()
    record_writes(leader, own_s, others_s)
    cluster.run(300)
    assert (cluster.leader() is not leader) == transfers


def test_a_transfer_works_right_after_the_machine_has_booted():
    """The monotonic clock is then close to zero."""
    cluster = Cluster(boot=False, heartbeat_ms=10, election_min_ms=40, election_max_ms=80, fast_election_max_ms=10)
    cluster.clock.now_s = 0.0
    for name in cluster.names:
        cluster.restart(name)
    leader = cluster.leader()
    results = []
    leader.node.transfer_leadership(None, results.append)
    cluster.run_until(lambda: results)
    assert results == [None]


@pytest.mark.parametrize(("own_s", "writes"), [(0.5, 13), (1.0, 3)])
def test_voter_that_was_slow_too_takes_over_only_on_more_evidence(own_s, writes):
    cluster = Cluster()
    leader = cluster.leader()

    def write(own_s, others_s):
        leader.raft.writes.record(own_s)
        for progress in leader.raft.progress.values():
            progress.writes.record(others_s)
        leader.node._handover.on_write(own_s)
        cluster.run(300)

    write(0.001, 0.5)
    for _ in range(50):
        write(0.001, 0.001)
    for _ in range(writes):
        assert cluster.leader() is leader
        write(own_s, 0.001)
    assert cluster.leader() is not leader
