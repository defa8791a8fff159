"""Upgrades, as the API tells of them and finishes them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio
from tenure.v1 import cluster_pb2

from sidecar.consensus.node import Node, NodeStatus
from sidecar.consensus.versions import VoterVersion
from sidecar.core.kernel.levels import LEVEL, RELEASES
from tests.services.api import DEADLINE_S, Code, refused
from tests.services.cluster import Cluster, running_cluster
from tests.support.waiting import eventually

OLD = VoterVersion(level=1, release=RELEASES[1])
NEW = VoterVersion(level=2, release=RELEASES[2])


class Voters:
    """A fake for the node's knowledge of the other voters."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.versions = {"n1": NEW, "n2": OLD}
        told = Node.status

        def status(node: Node) -> NodeStatus:
            common = min(voter.level for voter in self.versions.values())
            changes = {"versions": self.versions, "common_level": common, "common_for_ms": 3_600_000}
            return msgspec.structs.replace(told(node), **changes)

        monkeypatch.setattr(Node, "status", status)


@pytest.fixture
def voters(monkeypatch: pytest.MonkeyPatch) -> Voters:
    return Voters(monkeypatch)


@pytest_asyncio.fixture(loop_scope="function")
async def upgraded(voters: Voters, tmp_path: Path) -> AsyncIterator[Cluster]:
    """A node of the new release in a cluster that is not upgraded yet."""
    async with running_cluster(tmp_path) as cluster:
        yield cluster


def request(level: int = 2, **changes: str) -> cluster_pb2.RaiseFeatureLevelRequest:
    return cluster_pb2.RaiseFeatureLevelRequest(level=level, **{"actor": "ann", "reason": "all is well", **changes})


async def status(cluster: Cluster) -> cluster_pb2.GetStatusResponse:
    return await cluster.stubs().cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S)


async def test_upgrade_is_reported_from_first_node_to_finish(upgraded: Cluster, voters: Voters) -> None:
    stub = upgraded.stubs().cluster
    seen = await status(upgraded)
    assert [(v.node_id, v.release, v.feature_level) for v in seen.voters] == [("n1", "0.2.0", 2), ("n2", "0.1.0", 1)]
    assert (seen.feature_level.level, seen.next_feature_level.level, seen.next_feature_level.release) == (1, 2, "0.2.0")
    assert seen.way_back == "nodes can be rolled back to release 0.1.0; the upgrade waits for n2 (0.1.0, level 1)"
    assert seen.way_back_until_wall_ms == 0

    early = await refused(stub.RaiseFeatureLevel(request(), timeout=DEADLINE_S))
    assert (early.code, early.reason) == (Code.FAILED_PRECONDITION, "NOT_ENABLED_YET")
    assert "n2 (0.1.0, level 1)" in early.message

    voters.versions = {"n1": NEW, "n2": NEW}
    seen = await status(upgraded)
    assert 22 * 3_600_000 < seen.way_back_until_wall_ms - seen.wall_ms <= 23 * 3_600_000
    assert seen.way_back.startswith("nodes can be rolled back to release 0.1.0 until 2")

    for actor in ("ann", "bob"):  # a repeat changes nothing, whoever makes it
        done = await stub.RaiseFeatureLevel(request(actor=actor), timeout=DEADLINE_S)
        feature = done.feature_level
        assert (feature.level, feature.release, feature.actor, feature.reason) == (2, "0.2.0", "ann", "all is well")
        assert feature.raised_wall_ms > 0
    seen = await status(upgraded)
    assert seen.feature_level == feature and not seen.HasField("next_feature_level")
    assert seen.way_back == "nodes can run release 0.2.0 or a later one"


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        (request(level=0), "VALUE_OUT_OF_RANGE"),
        (request(level=99), "VALUE_OUT_OF_RANGE"),
        (request(actor=""), "FIELD_REQUIRED"),
        (request(reason=" "), "FIELD_REQUIRED"),
        (request(reason="x" * 2_000), "FIELD_TOO_LARGE"),
    ],
)
async def test_incomplete_finish_request_is_rejected(
    upgraded: Cluster, wrong: cluster_pb2.RaiseFeatureLevelRequest, reason: str
) -> None:
    answer = await refused(upgraded.stubs().cluster.RaiseFeatureLevel(wrong, timeout=DEADLINE_S))
    assert (answer.code, answer.reason) == (Code.INVALID_ARGUMENT, reason)


async def test_a_new_cluster_needs_no_upgrade(trio: Cluster) -> None:
    """All its nodes have the new release, and there is no older one to go back to."""
    await eventually(lambda: {each.runtime.proposer.machine.level for each in trio.sidecars} == {LEVEL})
