"""A relay uses only voters of the cluster that it has served."""

from __future__ import annotations

import pytest
from tenure.v1.cluster_pb2 import GetStatusResponse, PeerStatus

from sidecar.relay.cluster import KnownCluster
from sidecar.services.calls.wire import RELAYED_COMMIT_INDEX, RELAYED_SEVERAL_MEMBERS


def status(**fields):
    usual = {"cluster_id": "c", "ready": True, "commit_index": 50, "peers": [PeerStatus(node_id="n2")]}
    return GetStatusResponse(**usual | {"last_index": 50, "voter": True} | fields)


@pytest.mark.parametrize(
    ("known", "found", "objection"),
    [
        ("a", {"cluster_identity": "a", "commit_index": 40}, ""),
        ("a", {"cluster_identity": "b"}, "its identity is b, not a"),
        ("a", {}, "probably belongs to another cluster"),
        ("a", {"ready": False, "not_ready_reason": "the store is empty"}, "(the store is empty)"),
        ("a", {"cluster_identity": "a", "cluster_id": "d"}, "it belongs to the cluster d"),
        ("", {"cluster_identity": "a"}, ""),
        ("", {"peers": []}, ""),
        ("", {"peers": [], "commit_index": 49}, "lacks entries"),
        ("", {"peers": [], "commit_index": 49, "ready": False}, ""),
        ("", {"ready": False, "voter": False, "last_index": 1}, "does not have the history"),
        ("", {"ready": False, "voter": False}, "does not have the history"),
        ("", {"ready": False, "last_index": 1}, "does not have the history"),
        ("", {"ready": False, "voter": False, "leader_id": "n2"}, ""),
        ("a", {"cluster_identity": "b"}, "or if the relay first used a second cluster"),
        ("", {"second_cluster": True, "not_ready_reason": "n1 runs a second cluster"}, "second cluster"),
    ],
)
def test_a_voter_is_used_unless_it_may_belong_to_another_cluster(known, found, objection):
    cluster = KnownCluster("c")
    cluster.learn(status(cluster_identity=known))
    result = cluster.find_objection(status(**found))
    assert objection in result and bool(result) == bool(objection)


def test_new_relay_may_use_voter_with_empty_log():
    cluster = KnownCluster("c")
    empty = status(ready=False, voter=False, last_index=1, commit_index=1)
    cluster.learn(empty)
    assert not cluster.find_objection(empty) and not cluster.describe_history()


def test_relay_reports_known_commit_index_until_cluster_has_identity():
    cluster = KnownCluster("c")
    cluster.learn(status(members=[{"node_id": "n1"}]))
    assert cluster.describe_history() == [(RELAYED_COMMIT_INDEX, "50")]
    cluster.learn(status(members=[{"node_id": "n1"}, {"node_id": "n2"}]))
    assert (RELAYED_SEVERAL_MEMBERS, "1") in cluster.describe_history()
    cluster.learn(status(cluster_identity="a"))
    assert not cluster.describe_history()


def test_first_cluster_identity_is_kept():
    cluster = KnownCluster("")
    for identity in ("", "a", "", "b"):
        cluster.learn(status(cluster_identity=identity))
    assert cluster.identity == "a"
