"""A relay uses only voters of the cluster that it has served."""

from __future__ import annotations

import pytest
from tenure.v1.cluster_pb2 import GetStatusResponse

from sidecar.relay.cluster import KnownCluster


def status(**fields):
    return GetStatusResponse(**{"cluster_id": "c", "ready": True} | fields)


@pytest.mark.parametrize(
    ("known", "found", "objection"),
    [
        ("a", {"cluster_identity": "a"}, ""),
        ("a", {"cluster_identity": "b"}, "its identity is b, not a"),
        ("a", {}, "probably belongs to another cluster"),
        ("a", {"ready": False, "not_ready_reason": "the store is empty"}, "(the store is empty)"),
        ("a", {"cluster_identity": "a", "cluster_id": "d"}, "it belongs to the cluster d"),
        ("", {"cluster_identity": "a"}, ""),
        ("", {}, "its cluster has no identity yet"),
        ("", {"ready": False}, ""),
        ("a", {"cluster_identity": "b"}, "or if the relay first used a second cluster"),
        ("", {"second_cluster": True, "not_ready_reason": "n1 runs a second cluster"}, "second cluster"),
    ],
)
def test_a_voter_is_used_unless_it_may_belong_to_another_cluster(known, found, objection):
    cluster = KnownCluster("c")
    cluster.learn(status(cluster_identity=known))
    result = cluster.find_objection(status(**found))
    assert objection in result and bool(result) == bool(objection)


def test_first_cluster_identity_is_kept():
    cluster = KnownCluster("")
    for identity in ("", "a", "", "b"):
        cluster.learn(status(cluster_identity=identity))
    assert cluster.identity == "a"
