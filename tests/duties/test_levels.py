"""When the cluster's feature level rises, on a real log with voters that tell what a test wants."""

from __future__ import annotations

from typing import NamedTuple

import pytest

from sidecar.consensus.versions import VoterVersion
from sidecar.core.commands import OpenSession, SetLevel
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.duties.levels import Levels
from tests.support.proposing import ProposingCluster, ProposingHost

DAY_MS = 86_400_000
NEW = RELEASES[2]


class Status(NamedTuple):
    last_index: int
    versions: dict[str, VoterVersion]
    common_level: int
    common_for_ms: int
    peers: dict[str, tuple[bool, int, int]]


class Told:
    """A real node, but for what it has heard of the voters."""

    def __init__(self, host: ProposingHost) -> None:
        self._host = host
        self.versions = {"n1": VoterVersion(2, NEW), "n2": VoterVersion(2, NEW), "n3": VoterVersion(2, NEW)}
        self.common_for_ms = 0
        self.away: str | None = None

    def is_leader(self) -> bool:
        return self._host.node is not None and self._host.node.is_leader()

    def status(self) -> Status:
        assert self._host.node is not None
        real = self._host.node.status()
        common = min(voter.level for voter in self.versions.values())
        peers = {peer: (peer != self.away, 0, 0) for peer in real.peers}
        return Status(real.last_index, self.versions, common, self.common_for_ms, peers)


class Upgrading:
    """A cluster, and the duty on the node that leads it."""

    def __init__(self, *, used: bool = True) -> None:
        self.cluster = ProposingCluster()
        self.host = self.cluster.lead()
        if used:  # by a release that knew no levels
            for _ in range(3):
                self.cluster.await_call(self.host.submit(OpenSession(tenant="default", suffix="a")))
        self.node = Told(self.host)
        self.duty = Levels(self.host.proposer, self.node, self.cluster.clock, DAY_MS, identity="a")
        self.duty.attach(lambda when_s: None)

    def level(self) -> int:
        """After a look."""
        self.duty.poll()
        self.cluster.run(500)
        return self.host.machine.level


@pytest.fixture
def upgrading() -> Upgrading:
    return Upgrading()


def test_level_rises_a_day_after_all_voters_support_it(upgrading: Upgrading) -> None:
    upgrading.node.common_for_ms = DAY_MS - 1
    assert upgrading.level() == 1
    upgrading.node.common_for_ms = DAY_MS
    assert upgrading.level() == 2
    feature = upgrading.host.machine.feature
    assert (feature.release, feature.actor) == (NEW, "the leader") and feature.reason
    upgrading.cluster.agree()


def test_an_existing_cluster_gets_its_identity_at_level_three(upgrading: Upgrading) -> None:
    upgrading.node.common_for_ms = DAY_MS
    assert (upgrading.level(), upgrading.level(), upgrading.host.machine.cluster_identity) == (2, 2, "")
    upgrading.node.versions = dict.fromkeys(upgrading.node.versions, VoterVersion(3, "0.3.0"))
    assert (upgrading.level(), upgrading.level(), upgrading.host.machine.cluster_identity) == (3, 3, "a")
    upgrading.cluster.agree()


def test_old_or_silent_voter_blocks_level_increase(upgrading: Upgrading) -> None:
    upgrading.node.common_for_ms = 10 * DAY_MS
    for behind, said in (
        (VoterVersion(1, ""), "n2 (0.1.0, level 1)"),
        (VoterVersion(0, ""), "n2 (not heard yet)"),
    ):
        upgrading.node.versions["n2"] = behind
        assert upgrading.level() == 1
        assert upgrading.duty.behind(2) == [said]
        assert said in upgrading.duty.why_not_enabled(2) and NEW in upgrading.duty.why_not_enabled(2)


def test_level_increase_waits_for_unreachable_voter(upgrading: Upgrading) -> None:
    """It may come back with the older release."""
    upgrading.node.common_for_ms = DAY_MS
    upgrading.node.away = next(iter(upgrading.node.status().peers))
    assert upgrading.level() == 1
    upgrading.node.away = None
    assert upgrading.level() == 2


def test_a_follower_proposes_nothing(upgrading: Upgrading) -> None:
    """But it tells the same of the upgrade."""
    follower = next(host for host in upgrading.cluster.proposing.values() if host is not upgrading.host)
    node = Told(follower)
    node.common_for_ms = 10 * DAY_MS
    duty = Levels(follower.proposer, node, upgrading.cluster.clock, DAY_MS)
    duty.attach(lambda when_s: None)
    duty.poll()
    upgrading.cluster.run(500)
    assert follower.machine.level == 1
    told = duty.upgrade()
    assert told is not None and told.level == 2 and told.finishes_wall_ms > 0


def test_new_cluster_starts_at_highest_level() -> None:
    assert Upgrading(used=False).level() == 2


def test_a_new_cluster_with_an_older_node_is_upgraded_like_any_other() -> None:
    upgrading = Upgrading(used=False)
    upgrading.node.versions["n3"] = VoterVersion(1, "")
    assert upgrading.level() == 1
    upgrading.node.versions["n3"] = VoterVersion(2, NEW)
    assert upgrading.level() == 1


def test_upgrade_status_reports_level_release_and_time(upgrading: Upgrading) -> None:
    upgrading.node.common_for_ms = DAY_MS // 2
    told = upgrading.duty.upgrade()
    assert told is not None and (told.level, told.release, told.behind) == (2, NEW, [])
    left_ms = told.finishes_wall_ms - upgrading.cluster.clock.wall_ms()
    assert DAY_MS // 2 - 1_000 <= left_ms <= DAY_MS // 2
    upgrading.node.versions["n3"] = VoterVersion(LEVEL + 1, "9.0.0")  # later than this node knows
    upgrading.host.submit(SetLevel(level=2, release=NEW, actor="a person"))
    upgrading.cluster.run(500)
    told = upgrading.duty.upgrade()
    assert told is not None and (told.level, told.release, told.finishes_wall_ms) == (LEVEL + 1, "9.0.0", 0)
    assert len(told.behind) == 2
    upgrading.node.versions["n3"] = VoterVersion(2, NEW)
    assert upgrading.duty.upgrade() is None
