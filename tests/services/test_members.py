"""The rejections and responses of ChangeMember. tests/end_to_end/test_members.py tests complete changes."""

import dataclasses

import pytest
from tenure.v1 import cluster_pb2

from sidecar.config.loading import ConfigError, load
from sidecar.core.commands import Limits
from sidecar.dev.ports import free_ports
from tests.services.api import DEADLINE_S, refused
from tests.services.cluster import Sidecar, running_cluster
from tests.support.waiting import eventually


def change(cluster, action, node, address="", reason="why"):
    request = cluster_pb2.ChangeMemberRequest(
        action=f"MEMBER_ACTION_{action}", node_id=node, address=address, actor="ann", reason=reason
    )
    return cluster.stubs().cluster.ChangeMember(request, timeout=DEADLINE_S)


def unused():
    return f"127.0.0.1:{free_ports(1)[0]}"


async def test_invalid_membership_change_is_rejected_with_cause(tmp_path):
    async with running_cluster(tmp_path) as cluster:
        taken = unused()
        assert not cluster[0].assembly.peer_port
        added = await change(cluster, "ADD", "n2", taken)
        assert added.changed and [(m.node_id, m.voter) for m in added.members] == [("n1", True), ("n2", False)]
        assert "tenure cluster promote n2" in added.warnings[0]
        assert not (await change(cluster, "ADD", "n2", taken)).changed
        for asked, reason, words in (
            (("UNSPECIFIED", "n2"), "FIELD_INVALID", "action"),
            (("ADD", "n 3", unused()), "FIELD_INVALID", "node_id"),
            (("ADD", "n3", "127.0.0.1"), "FIELD_INVALID", "host:port"),
            (("ADD", "n3", "127.0.0.1:0"), "FIELD_INVALID", "host:port"),
            (("REMOVE", "n2", taken), "FIELD_INVALID", "address"),
            (("REMOVE", "n2", "", ""), "FIELD_REQUIRED", "reason"),
            (("REMOVE", "n9"), "NODE_NOT_FOUND", "n9"),
            (("REMOVE", "n1"), "MEMBERS_NOT_CHANGED", "the only voter"),
            (("ADD", "n2", unused()), "MEMBERS_NOT_CHANGED", "tenure cluster move"),
            (("ADD", "n3", taken), "MEMBERS_NOT_CHANGED", "n2 has the address"),
        ):
            answer = await refused(change(cluster, *asked))
            assert answer.reason == reason and words in answer.message, asked
        for number in range(3, 9):
            await change(cluster, "ADD", f"n{number}", unused())
        assert "--join" in (await refused(change(cluster, "ADD", "n9", unused()))).message


async def test_node_without_certificate_does_not_open_peer_port(tmp_path):
    async with running_cluster(tmp_path) as cluster:
        await cluster[0].stop()
        cluster[0].settings = dataclasses.replace(cluster[0].settings, insecure=False)
        await cluster[0].start()
        await cluster.ready()
        assert "tenure certs" in (await refused(change(cluster, "ADD", "n2", unused()))).message
        assert not cluster[0].assembly.peer_port


async def test_separately_bootstrapped_node_cannot_join(tmp_path):
    async with running_cluster(tmp_path) as cluster:
        other = Sidecar("n2", {"n2": free_ports(1)[0]}, tmp_path / "n2", Limits())
        cluster.sidecars.append(other)
        await other.start()
        await cluster.ready()
        assert not other.runtime.prepare_for_peer(unused())
        await change(cluster, "ADD", "n2", unused())
        await change(cluster, "MOVE", "n2", other.settings.peers["n2"])
        await eventually(lambda: cluster[0].assembly.transport.counters.refused.get("history"), DEADLINE_S)
        assert other.runtime.node.roster().voters == ("n2",)


@pytest.mark.parametrize(
    ("count", "bootstrap", "words"), [(9, True, "--join"), (10, False, "--join"), (2, True, "must not set bootstrap")]
)
def test_wrong_peer_count_error_includes_remedy(count, bootstrap, words):
    peers = {f"n{number}": unused() for number in range(count)}
    with pytest.raises(ConfigError, match=words):
        load({"node_id": "n1", "peers": peers, "bootstrap": bootstrap})
