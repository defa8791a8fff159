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


# ---- after a burst ---------------------------------------------------------------------------------------------------

BURST = 10_000  # the work of 2,000 plain runs


def calm_cluster(size=1, **settings):
    """Return a cluster with the sidecar's default limits, and its leader."""
    cluster = Cluster(size, **{"compact_bytes": 8 << 20, **settings})
    return cluster, cluster.leader()


def apply_work(cluster, work, per_s=5_000):
    """Apply ``work`` on every running node, in one entry per second."""
    for _ in range(work // per_s):
        for host in cluster.running():
            host.application.requests += per_s - 1
        cluster.propose(b"x")
        cluster.run(1_000, step_ms=100)


def rest(cluster):
    cluster.run(30_000, step_ms=100)


def test_one_snapshot_follows_a_burst_once_it_has_ended():
    cluster, host = calm_cluster()
    apply_work(cluster, 10 * BURST)
    assert host.store.snapshot is None
    cluster.run(3_000)
    snapshot = host.store.snapshot
    assert snapshot.index == host.raft.applied_index()
    apply_work(cluster, BURST // 2)
    rest(cluster)
    assert host.store.snapshot == snapshot


def test_steady_renewals_never_add_up_to_a_burst():
    cluster, host = calm_cluster()
    apply_work(cluster, 3 * BURST, per_s=100)  # Five nodes propose this many batches for sessions with a TTL of 1 s.
    rest(cluster)
    assert host.store.snapshot is None


def test_steady_work_beside_sealed_rows_gets_snapshots():
    cluster, host = calm_cluster()
    host.application.sealed.written = 1
    host.application.prepare = lambda payload: True
    apply_work(cluster, BURST // 2, per_s=100)
    assert host.store.snapshot is None
    apply_work(cluster, BURST // 2, per_s=100)
    assert host.store.snapshot is not None


def test_small_bursts_never_add_up_to_a_large_one():
    cluster, host = calm_cluster()
    for _ in range(10):
        apply_work(cluster, BURST // 2)
        rest(cluster)
    assert host.store.snapshot is None


@pytest.mark.parametrize("raised", [{"compact_entries": 500_000}, {"compact_bytes": 50_000_000}])
def test_raised_limit_needs_a_longer_burst(raised):
    cluster, host = calm_cluster(**raised)
    apply_work(cluster, 4 * BURST)
    rest(cluster)
    assert host.store.snapshot is None
    apply_work(cluster, 6 * BURST)
    rest(cluster)
    assert host.store.snapshot is not None


def store_large_snapshot(cluster, size_bytes):
    cluster.propose(b"x")
    for host in cluster.running():
        host.application.applied.append(bytes(size_bytes))
        host.node.take_snapshot(lambda *_: None)
    cluster.settle()


def test_large_state_is_rewritten_only_after_enough_work():
    cluster, host = calm_cluster()
    store_large_snapshot(cluster, 12_000_000)
    snapshots = []
    for _ in range(6):
        apply_work(cluster, BURST)
        rest(cluster)
        snapshots.append(host.store.snapshot)
    assert [snapshots.index(each) for each in snapshots] == [0, 0, 2, 2, 2, 5]


def test_voters_take_turns_that_grow_with_the_state():
    cluster, _ = calm_cluster(3)
    store_large_snapshot(cluster, compaction.TURN_BYTES_PER_S)
    apply_work(cluster, 3 * BURST)
    times_s = []
    for host in cluster.running():
        cluster.run_until(lambda host=host: host.store.snapshot.index == host.raft.applied_index())
        times_s.append(cluster.clock.now_s)
    assert [round(each - times_s[0]) for each in times_s] == [0, 2, 4]


@pytest.mark.parametrize("reason", ["overload", "comparison", "transfer", "mismatch"])
def test_snapshot_after_a_burst_waits_for_other_trouble(reason):
    cluster, host = calm_cluster()
    reasons = {reason}
    host.node.detect_overload_with(lambda: "overload" in reasons)
    host.node._compaction.held = lambda: "comparison" in reasons
    host.raft.transfers = lambda: "transfer" in reasons
    host.raft.mismatch_index = lambda: int("mismatch" in reasons)
    apply_work(cluster, BURST)
    rest(cluster)
    assert host.store.snapshot is None
    reasons.clear()
    rest(cluster)
    assert host.store.snapshot is not None


def test_follower_that_missed_a_burst_catches_up_from_the_log():
    cluster, leader = calm_cluster(3, compact_entries=40)
    follower = cluster.followers()[0]
    cluster.crash(follower.name)
    apply_work(cluster, 30 * 5_000)  # more entries than a compaction keeps
    rest(cluster)
    assert leader.store.snapshot.index == leader.raft.applied_index()
    cluster.restart(follower.name)
    cluster.run_until(cluster.converged)
    assert follower.snapshots.received_bytes == 0


@pytest.mark.parametrize("disk", ["nearly full", "failing"])
def test_burst_is_forgotten_if_its_snapshot_does_not_fit(disk):
    cluster, host = calm_cluster()
    host.store.free_bytes = lambda: 1 << 20 if disk == "nearly full" else 1 << 30
    host.snapshots.disk.full = disk == "failing"
    apply_work(cluster, BURST)
    rest(cluster)
    host.store.free_bytes = lambda: 1 << 30
    host.snapshots.disk.full = False
    rest(cluster)
    assert host.store.snapshot is None
