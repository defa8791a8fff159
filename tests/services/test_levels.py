"""Upgrades, as the API tells of them and finishes them."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio
from tenure.v1 import cluster_pb2, dedup_pb2, lease_pb2, session_pb2

from sidecar.consensus.node import Node, NodeStatus
from sidecar.consensus.versions import VoterVersion
from sidecar.core.commands import ApplyJobs, Limits, OpenSession, Request
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.dev.ports import free_ports
from sidecar.proposer import Proposer
from tests.services.api import DEADLINE_S, Code, agent, get_lease, open_session, refused
from tests.services.cluster import Cluster, Sidecar, running_cluster
from tests.services.test_members import change, unused
from tests.services.work import apply, definition, machine
from tests.support.waiting import eventually

OLD = VoterVersion(level=10, release=RELEASES[10])
NEW = VoterVersion(level=11, release=RELEASES[11])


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


def request(level: int = NEW.level, **changes: str) -> cluster_pb2.RaiseFeatureLevelRequest:
    return cluster_pb2.RaiseFeatureLevelRequest(level=level, **{"actor": "ann", "reason": "all is well", **changes})


async def status(cluster: Cluster) -> cluster_pb2.GetStatusResponse:
    return await cluster.stubs().cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S)


async def test_upgrade_is_reported_from_first_node_to_finish(upgraded: Cluster, voters: Voters) -> None:
    stub = upgraded.stubs().cluster
    seen = await status(upgraded)
    listed = [(v.node_id, v.release, v.feature_level) for v in seen.voters]
    assert listed == [
        ("n1", "0.11.0", 11),
        ("n2", "0.10.0", 10),
    ]
    assert (seen.feature_level.level, seen.next_feature_level.level) == (10, 11)
    assert seen.next_feature_level.release == "0.11.0"
    assert seen.way_back == "nodes can be rolled back to release 0.10.0; the upgrade waits for n2 (0.10.0, level 10)"
    assert seen.way_back_until_wall_ms == 0

    early = await refused(stub.RaiseFeatureLevel(request(), timeout=DEADLINE_S))
    assert (early.code, early.reason) == (Code.FAILED_PRECONDITION, "NOT_ENABLED_YET")
    assert "n2 (0.10.0, level 10)" in early.message

    voters.versions = {"n1": NEW, "n2": NEW}
    seen = await status(upgraded)
    assert 22 * 3_600_000 < seen.way_back_until_wall_ms - seen.wall_ms <= 23 * 3_600_000
    assert seen.way_back.startswith("nodes can be rolled back to release 0.10.0 until 2")

    for actor in ("ann", "bob"):  # a repeat changes nothing, whoever makes it
        done = await stub.RaiseFeatureLevel(request(actor=actor), timeout=DEADLINE_S)
        feature = done.feature_level
        assert (feature.level, feature.release, feature.actor, feature.reason) == (11, "0.11.0", "ann", "all is well")
        assert feature.raised_wall_ms > 0
    seen = await status(upgraded)
    assert seen.feature_level == feature and not seen.HasField("next_feature_level")
    assert seen.way_back == "nodes can run release 0.11.0 or a later one"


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


async def test_new_feature_waits_for_its_level(
    upgraded: Cluster, voters: Voters, monkeypatch: pytest.MonkeyPatch
) -> None:
    stubs = upgraded.stubs()
    monkeypatch.setattr(ApplyJobs, "LEVEL", NEW.level)
    async with agent(stubs) as one:
        assert one.attached.switches.feature_level == OLD.level
        refusal = await refused(apply(stubs, definition("mail")))
        assert (refusal.reason, refusal.definite) == ("NOT_ENABLED_YET", True)
        assert machine(upgraded).job("default", "mail") is None
        voters.versions = {"n1": NEW}
        await stubs.cluster.RaiseFeatureLevel(request(), timeout=DEADLINE_S)
        assert (await one.push("switches")).feature_level == NEW.level
        await apply(stubs, definition("mail"))


@contextlib.asynccontextmanager
async def first_of(size: int, folder: Path) -> AsyncIterator[Cluster]:
    """Start only the first node of a new cluster, and do not wait until it is ready."""
    ports = {f"n{number}": port for number, port in enumerate(free_ports(size), 1)}
    cluster = Cluster([Sidecar("n1", ports, folder, Limits())])
    try:
        await cluster[0].start()
        yield cluster
    finally:
        await cluster.close()


async def test_old_level_serves_only_reads_and_renewals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Proposer, "_must_raise", lambda _: False)  # like a leader of the previous release
    async with first_of(1, tmp_path) as cluster:
        await eventually(cluster[0].runtime.node.is_current_leader)
        stubs = cluster.stubs()
        inherited = Request(command=OpenSession(tenant="default", suffix="old", ttl_ms=600_000))
        session = machine(cluster).apply(machine(cluster).stamp, inherited)[0].session
        assert "tenure cluster upgrade --finish" in (await status(cluster)).not_ready_reason
        for call in (
            open_session(stubs),
            apply(stubs, definition("mail"), dry_run=True),
            change(cluster, "ADD", "n2", unused()),
        ):
            refusal = await refused(call)
            assert (refusal.code, refusal.reason, refusal.definite) == (Code.UNAVAILABLE, "NO_LEADER", True)
            assert "tenure cluster upgrade --finish" in refusal.message
        assert not (await get_lease(stubs, "a")).holders
        renewal = session_pb2.RenewSessionRequest(tenant="default", session_id=session)
        await stubs.session.RenewSession(renewal, timeout=DEADLINE_S)

        await stubs.cluster.RaiseFeatureLevel(request(OLD.level), timeout=DEADLINE_S)
        await cluster.ready()
        await open_session(stubs)


async def test_empty_node_reports_missing_peers_and_not_its_level(tmp_path: Path) -> None:
    """The command line advises to restore a majority only if a stale read works."""
    async with first_of(3, tmp_path) as cluster:
        stubs = cluster.stubs()
        reason = (await status(cluster)).not_ready_reason
        assert reason and "level" not in reason
        refusal = await refused(open_session(stubs))
        assert refusal.reason == "NO_LEADER" and "no leader with a quorum" in refusal.message
        assert not (await get_lease(stubs, "a", consistency=lease_pb2.CONSISTENCY_LOCAL)).holders


@pytest.mark.parametrize("other", [NEW, VoterVersion(level=10, release=NEW.release)])
async def test_upgrade_names_the_cap_that_holds_it_back(voters: Voters, tmp_path: Path, other: VoterVersion) -> None:
    voters.versions = {"n1": VoterVersion(level=10, release=NEW.release), "n2": other}
    async with running_cluster(tmp_path, feature_level_max=10) as cluster:
        await eventually(lambda: machine(cluster).level == 10)
        assert "n1 (0.11.0, held at level 10 by its feature_level_max)" in (await status(cluster)).way_back


async def test_long_fingerprint_is_invalid_at_level_10(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, feature_level_max=10) as cluster:
        stubs = cluster.stubs()
        begin = dedup_pb2.BeginRecordRequest(tenant="default", key="k", session_id=await open_session(stubs))
        begin.fingerprint = bytes(65)
        refusal = await refused(stubs.dedup.BeginRecord(begin, timeout=DEADLINE_S))
        assert (refusal.code, refusal.reason) == (Code.INVALID_ARGUMENT, "FIELD_TOO_LARGE")
        assert refusal.facts["field"] == "fingerprint"
        begin.fingerprint = bytes(64)
        assert (await stubs.dedup.BeginRecord(begin, timeout=DEADLINE_S)).outcome == dedup_pb2.BEGIN_OUTCOME_NEW
