"""When the cluster's feature level rises, on a real log with voters that tell what a test wants."""

from __future__ import annotations

from typing import NamedTuple

import pytest

from sidecar.consensus.versions import VoterVersion
from sidecar.core.commands import SetLevel
from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED, RELEASES
from sidecar.duties.levels import BOOTSTRAP_ENTRIES_MAX, Levels
from tests.support.proposing import ProposingCluster, ProposingHost

DAY_MS = 86_400_000
OLD = VoterVersion(OLDEST_SERVED, RELEASES[OLDEST_SERVED])
NEW = VoterVersion(LEVEL, RELEASES[LEVEL])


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
        self.versions = dict.fromkeys(host.cluster.names, NEW)
        self.common_for_ms = 0
        self.away: str | None = None

    def is_leader(self) -> bool:
        return self._host.node is not None and self._host.node.is_leader()

    def is_current_leader(self) -> bool:
        return self._host.node is not None and self._host.node.is_current_leader()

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
        if used:
            for _ in range(3):
                self.cluster.open_session(self.cluster.lead())
        self.attach(self.cluster.lead())

    def attach(self, host: ProposingHost) -> None:
        self.host = host
        self.node = Told(host)
        self.duty = Levels(host.proposer, self.node, self.cluster.clock, DAY_MS, "name", identity="a")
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
    assert upgrading.level() == OLD.level
    upgrading.node.common_for_ms = DAY_MS
    assert upgrading.level() == NEW.level
    feature = upgrading.host.machine.feature
    assert (feature.release, feature.actor) == (NEW.release, "the leader") and feature.reason
    upgrading.cluster.agree()


def test_name_and_identity_do_not_wait_for_the_upgrade(upgrading: Upgrading) -> None:
    machine = upgrading.host.machine
    assert (upgrading.level(), machine.is_named, machine.cluster_identity) == (OLD.level, True, "a")
    upgrading.cluster.agree()


def test_old_or_silent_voter_blocks_level_increase(upgrading: Upgrading) -> None:
    upgrading.node.common_for_ms = 10 * DAY_MS
    for behind, said in (
        (OLD, f"n2 ({OLD.release}, level {OLD.level})"),
        (VoterVersion(0, ""), "n2 (not heard yet)"),
    ):
        upgrading.node.versions["n2"] = behind
        assert upgrading.level() == OLD.level
        assert upgrading.duty.behind(LEVEL) == [said]
        assert said in upgrading.duty.why_not_enabled(LEVEL) and NEW.release in upgrading.duty.why_not_enabled(LEVEL)


def test_level_increase_waits_for_unreachable_voter(upgrading: Upgrading) -> None:
    """It may come back with the older release."""
    upgrading.node.common_for_ms = DAY_MS
    upgrading.node.away = next(iter(upgrading.node.status().peers))
    assert upgrading.level() == OLD.level
    upgrading.node.away = None
    assert upgrading.level() == NEW.level


def test_a_follower_proposes_nothing(upgrading: Upgrading) -> None:
    """But it tells the same of the upgrade."""
    follower = next(host for host in upgrading.cluster.proposing.values() if host is not upgrading.host)
    node = Told(follower)
    node.common_for_ms = 10 * DAY_MS
    duty = Levels(follower.proposer, node, upgrading.cluster.clock, DAY_MS)
    duty.attach(lambda when_s: None)
    duty.poll()
    upgrading.cluster.run(500)
    assert follower.machine.level == OLD.level
    told = duty.upgrade()
    assert told is not None and told.level == NEW.level and told.finishes_wall_ms > 0


def test_new_cluster_starts_at_highest_level() -> None:
    assert Upgrading(used=False).level() == NEW.level


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("used", "level"), [(False, NEW.level), (True, OLD.level)])
def test_later_leader_raises_at_once_only_if_unused(used: bool, level: int, restarts: bool) -> None:
    """The leader changes before the third voter connects. After a restart, its state lags its log at the election."""
    upgrading = Upgrading(used=False)
    cluster = upgrading.cluster
    upgrading.node.away = cluster.follow()[0].name
    assert upgrading.level() == OLD.level and upgrading.host.raft.last_index() >= BOOTSTRAP_ENTRIES_MAX
    if used:
        cluster.open_session(upgrading.host)
    cluster.run_until(cluster.agree)
    cluster.crash(upgrading.host.name)
    duties = {}
    for host in cluster.running():
        if restarts:
            cluster.restart(host.name)
        upgrading.attach(cluster[host.name])
        duties[host.name] = upgrading.duty
    leader = cluster.lead()
    duties[leader.name].poll()
    cluster.run(500)
    assert leader.machine.level == level


def test_a_new_cluster_with_an_older_node_is_upgraded_like_any_other() -> None:
    upgrading = Upgrading(used=False)
    upgrading.node.versions["n3"] = OLD
    assert upgrading.level() == OLD.level
    upgrading.node.versions["n3"] = NEW
    assert upgrading.level() == OLD.level


def test_upgrade_status_reports_level_release_and_time(upgrading: Upgrading) -> None:
    upgrading.node.common_for_ms = DAY_MS // 2
    told = upgrading.duty.upgrade()
    assert told is not None and (told.level, told.release, told.behind) == (NEW.level, NEW.release, [])
    left_ms = told.finishes_wall_ms - upgrading.cluster.clock.wall_ms()
    assert DAY_MS // 2 - 1_000 <= left_ms <= DAY_MS // 2
    upgrading.node.versions["n3"] = VoterVersion(LEVEL + 1, "9.0.0")  # later than this node knows
    upgrading.host.submit(SetLevel(level=NEW.level, release=NEW.release, actor="a person"))
    upgrading.cluster.run(500)
    told = upgrading.duty.upgrade()
    assert told is not None and (told.level, told.release, told.finishes_wall_ms) == (LEVEL + 1, "9.0.0", 0)
    assert len(told.behind) == 2
    upgrading.node.versions["n3"] = NEW
    assert upgrading.duty.upgrade() is None
