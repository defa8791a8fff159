"""A node that has lost its history listens before it bootstraps, and clusters with the same id reject each other."""

from __future__ import annotations

import pytest

from sidecar.config.settings import SETTINGS
from sidecar.consensus.connection import TransportSettings
from sidecar.consensus.history import WARN_FOR_S, are_different_clusters
from sidecar.consensus.messages import Action, Change
from sidecar.consensus.ports import SILENT_RELEASE, Introduction
from tests.consensus.harness import Cluster
from tests.consensus.test_restored import restore

LISTEN_MS = 3_000
FOUNDER = {"peers": (), "bootstrap": True, "listen_ms": LISTEN_MS}


def change(cluster, action, name):
    def is_done():
        roster = cluster["n1"].node.roster()
        cluster["n1"].node.change_members(Change(roster.index, action, name), lambda *_: None)
        cluster.run(200)
        roster = cluster["n1"].node.roster()
        return name in (roster.voters if action is Action.PROMOTE else roster.addresses)

    assert any(is_done() for _ in range(50)), cluster.describe()


def grow(identity=b""):
    """Return a cluster that n1 has bootstrapped alone, and that now has three voters."""
    cluster = Cluster(boot=False)
    cluster["n1"].boot(**FOUNDER)
    cluster.run_until(cluster.leaders)
    cluster.propose(identity or b"first")
    for name in ("n2", "n3"):
        cluster[name].boot(peers=("n1",), bootstrap=False)
        change(cluster, Action.ADD, name)
        cluster.connect_all()
        change(cluster, Action.PROMOTE, name)
    cluster.connect_all()
    cluster.run_until(cluster.converged)
    return cluster


def replace_disk(cluster, **settings):
    cluster.crash("n1")
    cluster.lose_disk("n1")
    return cluster["n1"].boot(**FOUNDER | settings)


@pytest.mark.parametrize("bootstrap", [True, False])
def test_emptied_bootstrap_node_is_admitted_by_existing_members(bootstrap):
    cluster = grow(b"identity a")
    node = replace_disk(cluster, bootstrap=bootstrap)
    cluster.run(LISTEN_MS - 500)
    cluster.connect_all()
    cluster.run_until(lambda: node.status().ready)
    assert (node.roster().voters, node.cluster_identity()) == (("n1", "n2", "n3"), "identity a")


def test_one_member_connection_prevents_bootstrap():
    cluster = grow()
    cluster.crash("n3")
    node = replace_disk(cluster)
    cluster.connect_all()
    cluster.crash("n2")
    cluster.run(2 * LISTEN_MS)
    assert "the cluster already exists (n2 has connected)" in node.status().reason


def test_connection_from_empty_node_does_not_prevent_bootstrap():
    cluster = Cluster(1, bootstrap=True, listen_ms=LISTEN_MS)
    assert cluster["n1"].node.peer_introduced("n2", Introduction()) == ""
    cluster.run(LISTEN_MS - 500)
    assert "listening for members" in cluster["n1"].node.status().reason
    cluster.run_until(cluster.leaders)


def test_emptied_nodes_do_not_bootstrap_once_a_member_connects():
    cluster = Cluster(bootstrap=True, listen_ms=LISTEN_MS)
    for host in cluster.running():
        host.node.peer_introduced("n4", Introduction(roster_index=7))
    cluster.run(2 * LISTEN_MS)
    assert not any(host.node.status().voter for host in cluster.running())


def test_process_pause_does_not_shorten_wait_before_bootstrap():
    cluster = Cluster(1, bootstrap=True, listen_ms=LISTEN_MS)
    cluster.run(100)
    cluster.run(10 * LISTEN_MS, step_ms=10 * LISTEN_MS)
    assert not cluster["n1"].node.status().voter


def test_default_listen_time_covers_two_failed_dials():
    dialing = TransportSettings(cluster_id="c", node_id="n", listen=("", 0), peers={})
    listen_s = SETTINGS["bootstrap_listen_ms"].default / 1000
    assert listen_s >= max(2 * (dialing.backoff_max_s + dialing.connect_timeout_s), dialing.silence_s + 1)


@pytest.mark.gate
@pytest.mark.parametrize(("old", "new"), [(b"identity a", b"identity b"), (b"identity a", b""), (b"", b"")])
def test_second_cluster_from_partition_is_rejected_and_reported(old, new):
    cluster = grow(old)
    node = replace_disk(cluster)
    member = cluster["n2"].node
    cluster.run_until(lambda: node.status().ready)
    cluster.propose(new or b"other", cluster["n1"])
    cluster.run(3_000)
    cluster.connect_all()
    assert not cluster.is_connected("n1", "n2") and member.status().ready
    assert "n1 runs a second cluster" in node.status().reason and not node.is_leader()
    node.other_clusters.suspect("")  # A call from a member outweighs the end of the listening time.
    assert "stop n1, move its data directory" in member.other_clusters.warnings()[0]
    cluster.run(int(WARN_FOR_S * 1000) + 500, step_ms=500)
    assert not member.other_clusters.warnings() and not node.status().ready


def test_node_knows_cluster_identity_before_replaying_its_log():
    cluster = grow(b"identity a")
    cluster.crash("n2")
    assert cluster["n2"].boot(peers=("n1",)).introduction().identity == "identity a"


def test_peer_of_another_cluster_is_rejected_once_identity_is_known():
    cluster = Cluster(bootstrap=True)
    announced = []
    cluster["n1"].node.on_contacts = announced.append
    cluster.run_until(cluster.leaders)
    cluster.propose(b"identity a")
    cluster.run_until(lambda: announced)
    admits = [announced[-1].admits("n2", Introduction(identity=each)) for each in ("identity a", "", "identity b")]
    assert admits == [True, True, False]


@pytest.mark.parametrize(
    ("one", "other", "different"),
    [
        (Introduction(identity="a"), Introduction(identity="b"), True),
        (Introduction(identity="a"), Introduction(identity="a"), False),
        (Introduction(identity="a", has_entries=True), SILENT_RELEASE, False),
        (Introduction(alone=True), Introduction(), False),
        (Introduction(alone=True), Introduction(has_entries=True), True),
        (Introduction(alone=True, identity="a"), Introduction(roster_index=5, identity="a"), True),
    ],
)
def test_two_nodes_agree_on_whether_their_clusters_differ(one, other, different):
    assert are_different_clusters(one, other) == are_different_clusters(other, one) == different


def test_single_node_stays_leader_when_restored_peer_connects():
    cluster = Cluster(boot=False)
    n1 = cluster["n1"].boot(**FOUNDER)
    cluster.run_until(cluster.leaders)
    n2 = restore(cluster, "n2", peers=("n1",), bootstrap=False).node
    assert n1.peer_introduced("n2", n2.introduction()) == ""
    assert n1.is_leader()
