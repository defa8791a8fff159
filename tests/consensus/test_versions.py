"""Nodes of different releases in one cluster: who runs what, for how long all have understood it, and that each pair
finds a version of the messages that both speak."""

from __future__ import annotations

from typing import Any

import pytest

from sidecar.consensus.messages import agreed_protocol
from sidecar.consensus.node import Node, NodeStatus
from sidecar.consensus.ports import Introduction
from sidecar.consensus.versions import Versions, VoterVersion
from tests.consensus.harness import Cluster, ManualClock, MemoryStore

HOUR_S = 3_600
OLD: dict[str, Any] = {"level": 1, "release": "", "protocols": (1, 1)}
NEW: dict[str, Any] = {"level": 2, "release": "0.2.0", "protocols": (1, 2)}
NEXT: dict[str, Any] = {"level": 3, "release": "0.3.0", "protocols": (2, 3)}  # has dropped the first version


def cluster_of(*releases: dict[str, Any]) -> Cluster:
    cluster = Cluster(size=len(releases), boot=False)
    for name, release in zip(cluster.names, releases, strict=True):
        cluster[name].boot(**release)
    return cluster


def node(cluster: Cluster, name: str) -> Node:
    found = cluster[name].node
    assert found is not None
    return found


def status(cluster: Cluster, name: str) -> NodeStatus:
    return node(cluster, name).status()


def common(cluster: Cluster, name: str) -> tuple[int, int]:
    """Level, and for how many whole hours."""
    seen = status(cluster, name)
    return seen.common_level, seen.common_for_ms // (HOUR_S * 1000)


def test_node_reports_peer_versions() -> None:
    cluster = cluster_of(NEW, OLD, NEW)
    cluster.connect("n1", "n2")
    seen = status(cluster, "n1")
    assert seen.versions == {"n1": VoterVersion(2, "0.2.0"), "n2": VoterVersion(1, ""), "n3": VoterVersion(0, "")}
    assert (seen.common_level, seen.common_for_ms) == (0, 0)  # the one that was never heard may run anything
    cluster.connect_all()
    assert status(cluster, "n1").versions["n3"] == VoterVersion(2, "0.2.0")
    assert {common(cluster, name) for name in cluster.names} == {(1, 0)}


def test_unreachable_node_counts_with_last_reported_level() -> None:
    cluster = cluster_of(NEW, NEW, NEW)
    cluster.connect_all()
    cluster.isolate("n3")
    cluster.clock.now_s += HOUR_S
    assert common(cluster, "n1") == (2, 1)


def test_single_node_uses_its_own_level() -> None:
    assert status(cluster_of(NEW), "n1").common_level == 2


def test_node_restart_does_not_reset_upgrade_timer() -> None:
    cluster = cluster_of(NEW, NEW, NEW)
    cluster.connect_all()
    for restarted in ("n1", "n2", "n3", "n1"):  # also when those that tell it have been told themselves
        cluster.clock.now_s += 5 * HOUR_S
        cluster.restart(restarted, **NEW)
        cluster.settle()
    assert {common(cluster, name) for name in cluster.names} == {(2, 20)}


@pytest.mark.parametrize("size", [1, 3])
def test_cluster_restart_does_not_reset_upgrade_timer(size: int) -> None:
    cluster = cluster_of(*[NEW] * size)
    cluster.connect_all()
    cluster.leader()
    cluster.propose(b"what is remembered is written with something else")
    cluster.clock.now_s += 5 * HOUR_S
    for name in cluster.names:
        cluster.crash(name)
    cluster.clock.now_s += HOUR_S
    for name in cluster.names:
        cluster[name].boot(**NEW)
    cluster.connect_all()
    assert {common(cluster, name) for name in cluster.names} == {(2, 6)}


def test_node_learns_upgrade_timer_from_peers() -> None:
    cluster = cluster_of(NEW, NEW, NEW)
    cluster.connect("n1", "n2")
    cluster.connect("n1", "n3")
    cluster.clock.now_s += 5.5 * HOUR_S
    cluster.restart("n3", **NEW)
    cluster.settle()
    assert common(cluster, "n3") == (2, 5)


def test_upgrade_timer_of_another_level_is_ignored() -> None:
    """A node that was away still says that all understand the next level, for long."""
    cluster = cluster_of(NEW, NEW, NEW)
    cluster.connect_all()
    cluster.clock.now_s += 20 * HOUR_S
    cluster.isolate("n3")
    cluster.restart("n2", **OLD)
    cluster.restart("n1", **NEW)
    cluster.cuts.discard(frozenset(("n1", "n3")))
    cluster.connect("n1", "n3")
    cluster.settle()
    assert common(cluster, "n1") == (1, 0)
    cluster.clock.now_s += HOUR_S
    cluster.restart("n2", **NEW)
    cluster.settle()
    assert common(cluster, "n1") == (2, 0)


def test_older_release_resets_upgrade_timer() -> None:
    cluster = cluster_of(NEW, NEW, NEW)
    cluster.connect_all()
    cluster.clock.now_s += 20 * HOUR_S
    cluster.restart("n2", **OLD)
    cluster.settle()
    assert {common(cluster, name) for name in cluster.names} == {(1, 0)}
    cluster.clock.now_s += HOUR_S
    cluster.restart("n2", **NEW)
    cluster.settle()
    assert {common(cluster, name) for name in cluster.names} == {(2, 0)}
    cluster.clock.now_s += HOUR_S
    assert {common(cluster, name) for name in cluster.names} == {(2, 1)}


def test_rolling_protocol_upgrade_isolates_no_node() -> None:
    """One node after the other gets the next version, and every pair goes on talking in one that both speak."""
    cluster = cluster_of(OLD, OLD, OLD)
    cluster.connect_all()
    releases = dict.fromkeys(cluster.names, OLD)
    written = 0
    for release in (NEW, NEXT):
        for upgraded in cluster.names:
            releases[upgraded] = release
            cluster.restart(upgraded, **release)
            cluster.log.clear()
            for host in cluster.hosts.values():
                written += 1
                cluster.leader()
                assert host.node is not None
                host.node.transfer_leadership(None, lambda _: None)  # each version leads each other
                cluster.run(50)
                cluster.propose(b"%d" % written)
            cluster.run_until(cluster.converged)
            assert len(cluster[upgraded].application.applied) == written
            for source, target, envelope in cluster.log:
                ours = releases[source]["protocols"]
                theirs = releases[target]["protocols"]
                assert envelope.version == agreed_protocol(ours, theirs), (source, target)
    assert {each.version for _, _, each in cluster.log} == {3}
    assert all(node(cluster, name).frames_malformed == 0 for name in cluster.names)


@pytest.mark.parametrize(
    ("one", "other", "agreed"),
    [((1, 1), (1, 1), 1), ((1, 2), (1, 1), 1), ((1, 2), (1, 3), 2), ((2, 3), (1, 2), 2), ((2, 3), (1, 1), None)],
)
def test_two_nodes_agree_on_highest_common_protocol_version(
    one: tuple[int, int], other: tuple[int, int], agreed: int | None
) -> None:
    assert agreed_protocol(one, other) == agreed_protocol(other, one) == agreed


@pytest.mark.parametrize(("reported_ms", "stored_ms"), [(30_000, 0), (90_000, 90_000)])
def test_earlier_upgrade_start_time_from_peer_is_adopted(reported_ms: int, stored_ms: int) -> None:
    clock = ManualClock()
    store = MemoryStore()
    versions = Versions("n1", VoterVersion(2, ""), ["n2"], clock, store)
    versions.record_peer("n2", Introduction(level=2))
    versions.record_peer("n2", Introduction(level=2, common_level=2, common_for_ms=reported_ms))
    assert store.common == (2, clock.wall_ms() - stored_ms)
