"""Rule 9 of raft.py: no node depends on applying old entries again."""

import pytest

from sidecar.consensus.messages import SnapshotChunk
from sidecar.core.commands import SetLevel
from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED, RELEASES
from tests.consensus.divergence.test_mismatches import add_learner, damage, is_healthy, start, write


def finish_upgrade(cluster):
    leader = cluster.lead()
    cluster.await_call(leader.submit(SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor="ann")))
    return leader.raft.applied_index()


@pytest.mark.parametrize("size", [1, 3])
def test_every_node_takes_one_snapshot_of_a_new_level(size):
    cluster = start(size, OLDEST_SERVED)
    index = finish_upgrade(cluster)
    cluster.run(50)
    for name in cluster.names:
        write(cluster)
        cluster.restart(name)
    write(cluster)
    assert {host.store.snapshot.index for host in cluster.running()} == {index}


@pytest.mark.parametrize("size", [1, 3])
def test_node_killed_before_its_snapshot_takes_it_later(size):
    cluster = start(size, OLDEST_SERVED)
    host = cluster["n1"]
    host.hold_background = True
    index = finish_upgrade(cluster)
    write(cluster)
    cluster.restart("n1")
    assert host.store.snapshot.index < index
    host.hold_background = False
    cluster.run_until(lambda: host.store.snapshot.index >= index)


def test_failed_snapshot_is_reported_and_retried(caplog):
    cluster = start(1, OLDEST_SERVED)
    host = cluster["n1"]
    host.snapshots.disk.full = True
    index = finish_upgrade(cluster)
    cluster.run(5_000)
    assert 2 <= caplog.text.count("cannot write the snapshot") <= 4
    assert "n1 cannot replace its outdated snapshot" in host.node.warnings()[0]
    host.snapshots.disk.full = False
    cluster.run_until(lambda: host.store.snapshot.index >= index)
    assert not host.node.warnings()


def test_wrong_replay_is_not_stored(monkeypatch):
    monkeypatch.setattr("sidecar.consensus.raft.APPLY_ENTRIES_PER_CYCLE", 1)
    cluster = start(3, OLDEST_SERVED)
    host = cluster.follow()[0]
    host.hold_background = True
    index = finish_upgrade(cluster)
    write(cluster, 4)
    cluster.isolate(host.name)
    cluster.restart(host.name)
    damage(host)
    host.hold_background = False
    cluster.run(15_000, step_ms=50)
    assert host.node.mismatches.is_caused_by_restart() and host.store.snapshot.index < index
    cluster.heal()
    cluster.run_until(lambda: host.store.snapshot.index >= index and is_healthy(cluster))


@pytest.mark.gate
@pytest.mark.parametrize("is_wiped", [False, True])
def test_empty_node_gets_a_state_that_no_replay_gives(is_wiped):
    cluster = start()
    for host in cluster.running():
        damage(host)
    write(cluster)
    assert cluster.lead().raft.first_index() == 1
    if is_wiped:
        host = cluster.follow()[0]
        cluster.lose_disk(host.name)
        cluster.restart(host.name)
    else:
        host = add_learner(cluster)
    write(cluster)
    cluster.run_until(cluster.agree)
    assert host.proposer.digest() == cluster.lead().proposer.digest()
    assert not host.raft.replacements and not host.node.warnings()


@pytest.mark.gate
def test_leader_with_a_full_disk_sends_its_stored_snapshot():
    cluster = start()
    leader = cluster.lead()
    stored = leader.store.snapshot.index
    leader.snapshots.disk.full = True
    assert add_learner(cluster).store.snapshot.index == stored


def test_snapshot_of_an_older_level_is_not_sent():
    cluster = start(3, OLDEST_SERVED)
    leader, wiped = cluster.lead(), cluster.follow()[0]
    leader.snapshots.disk.full = True
    finish_upgrade(cluster)
    cluster.lose_disk(wiped.name)
    cluster.restart(wiped.name)
    cluster.run(4_000)
    assert not cluster.bodies(SnapshotChunk) and wiped.raft.last_index() == 1
    leader.snapshots.disk.full = False
    cluster.run_until(cluster.agree)
