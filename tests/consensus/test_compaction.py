"""When the log is compacted, and how much of it is kept."""

import pytest

from sidecar.consensus import compaction
from tests.consensus.harness import Cluster

RESULT = b"x" * 2_000


def test_compaction_keeps_half_of_the_entry_limit_for_slow_followers():
    cluster = Cluster(1, compact_entries=40)
    host = cluster.leader()
    while host.store.snapshot is None:
        cluster.propose(b"x")
    # The entry before the snapshot's last one is always kept, too.
    assert host.store.snapshot.index - host.raft.first_index() == 20 + 1


def cluster_with_snapshot(**settings):
    """Return a cluster and its leader, which has just written a snapshot of 100 kB."""
    cluster = Cluster(1, compact_bytes=4_000, **settings)
    host = cluster.leader()
    for _ in range(50):
        cluster.propose(RESULT)
    host.node.take_snapshot(lambda *_: None)
    cluster.settle()
    return cluster, host


def bytes_until_next_snapshot(cluster, host):
    """Propose short-lived results, which leave the state's size unchanged."""
    snapshot = host.store.snapshot
    proposed = 0
    while host.store.snapshot == snapshot:
        host.application.applied.pop()
        cluster.propose(RESULT)
        proposed += len(RESULT)
    return proposed


def test_snapshots_of_a_growing_state_write_little_more_than_its_size():
    cluster = Cluster(1, compact_bytes=8_000)
    host = cluster.leader()
    snapshots = set()
    for count in range(1, 200):
        cluster.propose(RESULT)
        snapshots.add(host.store.snapshot)
        assert sum(each.size_bytes for each in snapshots if each) <= 1.55 * count * len(RESULT)


def test_snapshots_of_a_steady_state_write_half_a_byte_per_byte():
    cluster, host = cluster_with_snapshot()
    assert 200_000 <= bytes_until_next_snapshot(cluster, host) <= 215_000


def test_log_of_many_requests_stays_short_until_the_next_snapshot():
    cluster, host = cluster_with_snapshot()
    host.application.requests += compaction.QUICK_WORK_MAX
    assert bytes_until_next_snapshot(cluster, host) <= 12_500
    assert bytes_until_next_snapshot(cluster, host) >= 200_000


def test_extra_log_has_an_upper_limit(monkeypatch):
    monkeypatch.setattr(compaction, "EXTRA_BYTES_MAX", 30_000)
    cluster, host = cluster_with_snapshot()
    assert 30_000 <= bytes_until_next_snapshot(cluster, host) <= 42_500


def test_log_limit_follows_a_state_that_has_shrunk():
    cluster, host = cluster_with_snapshot()
    del host.application.applied[5:]
    bytes_until_next_snapshot(cluster, host)
    assert bytes_until_next_snapshot(cluster, host) <= 24_000


def limit_disk(host, total_bytes):
    """Make the log and the snapshot share a small disk. Return a list of the requests to shrink the log's file."""
    store = host.store
    shrinks = []
    store.free_bytes = lambda: total_bytes - store.size_bytes - store.snapshot.size_bytes
    store.shrink = shrinks.append
    return shrinks


@pytest.mark.parametrize("reason", ["quick log", "rest", "comparison", "transfer"])
def test_snapshot_is_not_postponed_on_a_small_disk(reason):
    cluster, host = cluster_with_snapshot(compact_rest_ms=1_000_000 if reason == "rest" else 0)
    host.node._compaction.held = lambda: reason == "comparison"
    host.raft.transfers = lambda: reason == "transfer"
    limit_disk(host, 220_000)
    assert 8_000 <= bytes_until_next_snapshot(cluster, host) <= 12_500


def test_follower_that_catches_up_may_use_the_reserve():
    cluster, host = cluster_with_snapshot(disk_reserve_bytes=60_000)
    host.raft.transfers = lambda: True
    limit_disk(host, 300_000)
    assert 35_000 <= bytes_until_next_snapshot(cluster, host) <= 45_000


def test_postponed_snapshot_of_a_growing_state_leaves_twice_the_reserve():
    cluster, host = cluster_with_snapshot(disk_reserve_bytes=20_000)
    limit_disk(host, 400_000)
    snapshot = host.store.snapshot
    while host.store.snapshot == snapshot:
        free_bytes = host.store.free_bytes()
        cluster.propose(RESULT)
    assert 40_000 <= free_bytes - host.store.snapshot.size_bytes <= 50_000


@pytest.mark.parametrize(("total_bytes", "is_short"), [(110_000, True), (400_000, False)])
def test_log_file_shrinks_after_a_snapshot_only_on_a_small_disk(total_bytes, is_short):
    cluster, host = cluster_with_snapshot()
    shrinks = limit_disk(host, total_bytes)
    bytes_until_next_snapshot(cluster, host)
    cluster.run(1_000)
    assert len(shrinks) == is_short


def test_log_file_shrinks_at_a_start_on_a_small_disk():
    cluster, host = cluster_with_snapshot()
    cluster.crash(host.name)
    shrinks = limit_disk(host, 200_000)
    cluster.restart(host.name)
    cluster.run(1_000)
    assert len(shrinks) == 1
