"""The limits that a cluster gets from the memory of its smallest member."""

from types import SimpleNamespace as Fake

import pytest
from msgspec.structs import asdict, replace

from sidecar.config.settings import Settings
from sidecar.core.coordination.record_space import limit_for_keys
from sidecar.core.fullness import Fullness
from sidecar.core.kernel.defaults import as_of_level
from sidecar.core.kernel.levels import LEVEL, required_level
from sidecar.core.machine import Machine
from sidecar.duties.vitals import PeerReport, Vitals
from sidecar.server.memory_guard import MemoryGuard
from sidecar.server.sizing import MB, OTHER_ROW_BYTES, WEIGHTS, Footprint, list_limits
from sidecar.text.warnings import NEARLY_FULL

DEFAULTS = Settings().limits
MEMORY = 1_000 * MB
FULL_0_10 = {
    "jobs": 20_000,
    "job_bytes": 256 << 20,
    "occurrences": 500_000,
    "step_bytes": 384 << 20,
    "live_records": 1_300_000,
    "effects": 1_300_000,
    "live_record_bytes": 520 * MB,
}


class Cluster:
    def __init__(self, memory=MEMORY, level=LEVEL, **used):
        self.used = dict.fromkeys((*WEIGHTS, "effects", "call_bytes"), 0) | used
        self.machine = Fake(level=level, limits=as_of_level(level, DEFAULTS), count_in_memory=lambda: dict(self.used))
        self.machine.fullness = lambda _: [Fullness(kind, self.used[kind], self.most(kind), "") for kind in WEIGHTS]
        self.members = ["n1", "n2", "n3"]
        self.vitals = Fake(sent=Vitals(memory_max_bytes=64 * MEMORY), reports={})
        self.report("n2", memory)
        self.report("n3", 64 * MEMORY)
        self.status = Fake(applied_index=1, snapshot_index=1)
        self.snapshots = []
        node = Fake(
            latest_roster=lambda: Fake(addresses=self.members, voters=self.members),
            status=lambda: self.status,
            take_snapshot=self.snapshots.append,
        )
        settings = Fake(node_id="n1", limits=DEFAULTS, limits_events_max=DEFAULTS.events_max)
        clock = Fake(wall_ms=lambda: 0)
        self.guard = MemoryGuard(Fake(proposer=self, vitals=self.vitals, node=node, settings=settings, clock=clock))

    def report(self, node, memory):
        self.vitals.reports[node] = PeerReport(Vitals(memory_max_bytes=memory), 0)

    def settle(self, configured=DEFAULTS):
        configured = as_of_level(self.machine.level, configured)
        self.machine.limits = self.guard.fit(configured)
        assert self.guard.fit(configured) == self.machine.limits
        assert required_level(self.machine.limits) <= self.machine.level
        return list_limits(self.machine.limits)

    def most(self, kind):
        """Return the amount at which a store rejects new work."""
        limit = list_limits(self.machine.limits)[kind]
        return limit_for_keys(limit) if kind.startswith("live_") else limit

    def fill(self, kind):
        """Fill a store. Return the amount at which the first warning appeared."""
        warned_at = None
        while self.settle() and self.used[kind] < self.most(kind):
            self.used[kind] = min(self.most(kind), self.used[kind] + self.used[kind] // 50 + WEIGHTS[kind] // 100)
            self.used["effects"] = self.used["live_records"]
            if warned_at is None and self.guard.warnings():
                warned_at = self.used[kind]
        return warned_at

    def need(self):
        footprint = Footprint(DEFAULTS.events_max, has_peers=True)
        return footprint.fixed + footprint.size_of(self.used)


def test_full_stores_fit_and_change_no_limit():
    cluster = Cluster()
    limits = cluster.settle()
    assert not cluster.guard.warnings()
    for kind in WEIGHTS:
        cluster.fill(kind)
        assert cluster.settle() == limits
    assert 0.95 * MEMORY < cluster.need() <= MEMORY


@pytest.mark.parametrize("kind", WEIGHTS)
def test_warning_comes_well_before_a_store_rejects(kind):
    cluster = Cluster(512 * MB)
    assert 0.75 * cluster.settle()[kind] * 7 / 8 < cluster.fill(kind) < 0.85 * cluster.most(kind)
    assert "512 MB of memory of n2" in cluster.guard.warnings()[0]


def test_512_mb_hold_ten_thousand_jobs_that_are_due_together():
    cluster = Cluster(512 * MB)
    limits = cluster.settle()
    assert NEARLY_FULL * limits["jobs"] > 10_000 < limits["occurrences"] and limits["job_bytes"] > 10_000 * 1_200
    # Thirty events a second, whose runs take ten seconds, each with a key, three effects and their results.
    assert cluster.most("live_records") > 30 * 10 * 4 and cluster.most("live_record_bytes") > 30 * 10 * 8_000
    assert limits["requests"] > 30 * DEFAULTS.request_retention_ms / 1_000


@pytest.mark.parametrize("kind", OTHER_ROW_BYTES)
def test_tables_without_a_share_count_in_the_warning_and_the_need(kind):
    assert kind in Machine().count_in_memory()
    empty = Cluster(512 * MB)
    grown = Cluster(512 * MB, **{kind: 200_000})
    assert grown.settle() == empty.settle()
    assert grown.guard.warnings() and grown.guard.track_need() > 512 * MB > empty.guard.track_need()


def test_no_lower_memory_is_called_safe_while_a_store_is_nearly_full():
    cluster = Cluster(512 * MB)
    assert 0 < cluster.guard.track_need() < 512 * MB
    cluster.fill("leases")
    assert cluster.guard.track_need() == 0


def test_large_machine_keeps_its_settings():
    assert Cluster(20 * MEMORY).settle() == list_limits(DEFAULTS)


def test_lower_setting_applies_and_leaves_memory_to_the_others():
    cluster = Cluster()
    before = cluster.settle()
    changes = {"records_max": 5, "events_max": 7, "occurrences_max": 100}
    assert cluster.settle(replace(DEFAULTS, **changes))["step_bytes"] > 1.3 * before["step_bytes"]
    assert asdict(cluster.machine.limits).items() >= changes.items()


def test_absent_voter_keeps_its_limits_and_the_warning():
    cluster = Cluster()
    cluster.fill("live_records")
    limits = cluster.settle()
    del cluster.vitals.reports["n2"]
    assert cluster.settle() == limits
    assert "1,000 MB of memory of n2" in cluster.guard.warnings()[0]
    cluster.report("n3", MEMORY // 2)
    assert cluster.settle() and cluster.machine.limits.memory_bytes_max == MEMORY // 2


@pytest.mark.parametrize(
    "relieve",
    [lambda cluster: cluster.report("n2", 4 * MEMORY // 3), lambda cluster: cluster.members.remove("n2")],
    ids=["more memory", "member removed"],
)
def test_limits_rise_again(relieve):
    cluster = Cluster()
    cluster.fill("live_records")
    relieve(cluster)
    assert cluster.settle()["live_records"] > 1.5 * cluster.used["live_records"] and not cluster.guard.warnings()


@pytest.mark.parametrize("first", ["live_records", "occurrences", "step_bytes"])
def test_level_10_holds_any_mix_and_warns_early(first):
    cluster = Cluster(level=10)
    assert cluster.settle() == list_limits(as_of_level(10, DEFAULTS))
    assert cluster.fill(first) < 0.8 * cluster.used[first]
    assert cluster.need() > 0.75 * MEMORY
    for kind in WEIGHTS.keys() - {"elections", "checkpoint_bytes"}:
        cluster.fill(kind)
    assert cluster.need() < 1.2 * MEMORY


@pytest.mark.parametrize("memory", [13 << 30, 10 * MEMORY])
def test_full_state_of_0_10_works_while_it_is_sealed(memory):
    cluster = Cluster(memory, level=10, **FULL_0_10)
    cluster.settle()
    cluster.machine.level = LEVEL
    for percent in range(99, 0, -1):
        cluster.used |= {kind: amount * percent // 100 for kind, amount in FULL_0_10.items()}
        cluster.settle()
        assert all(cluster.used[kind] < cluster.most(kind) for kind in WEIGHTS), percent
    assert cluster.settle() == Cluster(memory).settle()


@pytest.mark.parametrize("used", [{"elections": 20_000}, {"call_bytes": 20 * MB}])
def test_store_beyond_its_share_is_not_cut(used):
    assert Cluster(**used).settle() == list_limits(DEFAULTS)


def test_oversized_state_grows_only_once():
    cluster = Cluster(occurrences=200_000)
    limits = cluster.settle()
    assert 220_000 < limits["occurrences"] < 250_000 and limits["step_bytes"] > MB and limits["live_records"] > 400
    cluster.fill("occurrences")
    assert cluster.settle() == limits


def test_need_falls_only_with_a_snapshot_of_the_smaller_state():
    cluster = Cluster(13 << 30, **FULL_0_10)
    before = cluster.guard.track_need()
    assert before > 10 * MEMORY and not cluster.snapshots
    cluster.used |= dict.fromkeys(FULL_0_10, 0) | {"jobs": 10_000}
    cluster.status.applied_index = 9
    assert cluster.guard.track_need() == cluster.guard.track_need() == before
    assert len(cluster.snapshots) == 1
    cluster.status.snapshot_index = 9
    after = cluster.guard.track_need()
    assert after < 512 * MB
    cluster.report("n2", after + MB)
    assert cluster.settle()["jobs"] > 10_000 and not cluster.guard.warnings()
