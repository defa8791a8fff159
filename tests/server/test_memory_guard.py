"""The limits that a cluster gets when its smallest member is short of memory."""

from types import SimpleNamespace as Fake

import pytest
from msgspec.structs import asdict, replace

from sidecar.config.settings import Settings
from sidecar.core.coordination.tenants import KINDS
from sidecar.core.kernel.levels import LEVEL
from sidecar.duties.vitals import PeerReport, Vitals
from sidecar.server.memory_guard import COUNTED, LOWERED, MemoryGuard
from sidecar.server.sizing import MB, memory_needed

DEFAULTS = Settings().limits
# The limits on what is in memory. Finished records are not.
IN_MEMORY = {name: f"live_{name}" if name.startswith("record") else name for name in COUNTED}
MEMORY = 1_000 * MB


class Cluster:
    def __init__(self):
        self.usage = {kind: Fake(total=0) for kind in KINDS}
        self.effects = 0
        self.machine = Fake(level=LEVEL, limits=DEFAULTS, usage=self.usage, count_effects=lambda: self.effects)
        self.members = dict.fromkeys(("n1", "n2", "n3"), "")
        self.vitals = Fake(sent=Vitals(memory_max_bytes=64 * MEMORY), reports={})
        self.report("n2", MEMORY)
        self.report("n3", 0)
        node = Fake(latest_roster=lambda: Fake(addresses=self.members))
        settings = Fake(node_id="n1", limits=DEFAULTS, explicit_limits=())
        self.guard = MemoryGuard(
            Fake(proposer=Fake(machine=self.machine), vitals=self.vitals, node=node, settings=settings)
        )

    def report(self, node, memory):
        self.vitals.reports[node] = PeerReport(Vitals(memory_max_bytes=memory), 0)

    def settle(self):
        self.machine.limits = self.guard.fit(DEFAULTS)
        assert self.guard.fit(DEFAULTS) == self.machine.limits
        return self.machine.limits

    def fill(self, name, *, as_effects=False):
        name = IN_MEMORY[name]
        store = self.usage[name.removesuffix("_max")]
        while store.total < (most := getattr(self.settle(), name)):
            store.total = min(most, store.total + getattr(DEFAULTS, name) // 1_000)
            self.effects = store.total if as_effects else self.effects

    def need(self):
        used = {name: self.usage[name.removesuffix("_max")].total for name in IN_MEMORY.values()}
        return memory_needed(replace(DEFAULTS, **used), self.effects, has_peers=True)


@pytest.mark.parametrize("first", LOWERED)
def test_full_stores_fit_the_smallest_member(first):
    cluster = Cluster()
    assert cluster.settle() == DEFAULTS and not cluster.guard.warnings()
    for name in (first, *LOWERED):
        cluster.fill(name, as_effects=name == "records_max")
    assert 0.75 * MEMORY < cluster.need() < 1.02 * MEMORY
    assert "1,000 MB of memory of n2" in cluster.guard.warnings()[0]


def test_oversized_state_keeps_everything_and_can_finish_its_work():
    cluster = Cluster()
    cluster.usage["occurrences"].total = 400_000
    limits = cluster.settle()
    assert 400_000 < limits.occurrences_max < DEFAULTS.occurrences_max
    assert limits.step_bytes_max > MB and limits.live_records_max > 10_000
    cluster.fill("occurrences_max")
    assert cluster.settle() == limits


@pytest.mark.parametrize(
    "relieve",
    [
        lambda cluster: cluster.report("n2", 4 * MEMORY // 3),
        lambda cluster: cluster.members.pop("n2"),
        lambda cluster: cluster.usage.update(live_records=Fake(total=0)),
    ],
    ids=["more memory", "member removed", "smaller state"],
)
def test_configured_limits_return(relieve):
    cluster = Cluster()
    cluster.fill("records_max")
    assert cluster.settle() != DEFAULTS
    relieve(cluster)
    assert cluster.settle() == DEFAULTS and not cluster.guard.warnings()


def test_finished_records_lower_no_limit():
    cluster = Cluster()
    cluster.usage |= {"records": Fake(total=30_000_000), "record_bytes": Fake(total=10_000 * MB)}
    assert cluster.settle() == DEFAULTS


def test_settings_still_lower_the_limits():
    cluster = Cluster()
    cluster.fill("records_max")
    changes = {"records_max": 5, "events_max": 7}
    assert asdict(cluster.guard.fit(replace(DEFAULTS, **changes))).items() >= changes.items()
