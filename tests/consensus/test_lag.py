"""A follower that stays behind is not ready. One that is merely slow is."""

from sidecar.consensus.lag import Lag
from tests.consensus.harness import Cluster


def test_slow_follower_stays_ready_once_it_has_caught_up():
    lag = Lag(election_s=1)
    lag.on_message(9, 5, 0)
    assert "received 5 of 9" in lag.describe(5)
    lag.on_message(9, 9, 1)
    for second in range(100):
        own = 9 + second // 10
        lag.on_message(1000 + second, own, 2 + second)
        assert not lag.describe(own)


def test_partition_does_not_count_as_stuck():
    lag = Lag(election_s=1)
    lag.on_message(5, 5, 0)
    lag.on_message(900, 5, 3600)
    assert not lag.describe(5)


def test_follower_that_cannot_store_a_snapshot_is_stuck():
    cluster = Cluster(compact_entries=5)
    follower = cluster.followers()[0]
    cluster.isolate(follower.name)
    for _ in range(30):
        cluster.propose(b"write")
    follower.snapshots.disk.full = True
    cluster.narrow[cluster.leader().name, follower.name] = 10_000
    cluster.heal()
    cluster.run_until(follower.node.cannot_catch_up)
    assert follower.node.status().reason.startswith("cannot catch up")
    follower.snapshots.disk.full = False
    cluster.run_until(cluster.converged, 60_000)
    assert follower.node.status().ready and not follower.node.cannot_catch_up()
