"""A machine that is restored from a snapshot at any entry behaves like one that never stopped."""

import pytest
from msgspec.structs import replace

from chaos.sim.checkers.twin import Divergence, Twins
from chaos.sim.mutants import apply_mutant
from sidecar.core import commands as c
from sidecar.core.coordination import tenants
from sidecar.core.jobs.jobs import NOT_COMPUTED
from sidecar.core.jobs.specification import Mode, Schedule, ScheduleKind
from sidecar.core.kernel.levels import LEVEL
from tests.core import restart_logs as logs
from tests.core.job_world import DAY_MS, EPOCH_MS
from tests.core.restart_logs import RECORDS, Node
from tests.core.restart_walks import walk
from tests.core.scenarios import find_difference, restore

# In these, 0.5.0 itself loses the records, and its logs must keep their meaning.
LOST_BY_0_5 = (
    "snapshot right before the drain",
    "snapshot during the drain",
    "snapshot of the history",
    "snapshot after the pause",
)


def count_records(machine):
    return sum(machine.record("t", f"record-{number}") is not None for number in range(RECORDS))


def check_restart(node):
    digest = node.machine.digest()
    node.restart()
    assert count_records(node.machine) == RECORDS
    assert node.machine.digest() == digest


@pytest.mark.gate
@pytest.mark.parametrize("name", [name for name in logs.SITUATIONS if name.startswith(("snapshot", "restarted"))])
def test_restart_loses_no_write(name):
    check_restart(logs.play(name, LEVEL))


@pytest.mark.gate
@pytest.mark.parametrize("name", logs.SITUATIONS)
def test_log_of_0_5_keeps_its_meaning(name):
    scenario = logs.read_logs()[name]
    machine = restore(scenario.before)
    for entry in scenario.entries:
        machine.apply(entry.stamp, entry.request)
    assert count_records(machine) == (0 if name in LOST_BY_0_5 else RECORDS)
    assert not find_difference(scenario)


def test_upgrade_starts_a_stuck_retry():
    node = Node(level=5)
    logs.pause_with_retry(node)
    logs.drain(node)
    assert not node.machine.runs("t", "j", 0, 9)
    node.take_snapshot()
    node.upgrade()
    assert [run.attempt for run in node.machine.runs("t", "j", 0, 9)] == [2]
    node.write()
    check_restart(node)


def test_restart_before_upgrade_trims_alike():
    node = Node(level=5)
    logs.mixed_history(node)
    node.take_snapshot()
    node.upgrade()
    logs.shorten_history(node)
    node.write()
    check_restart(node)


@pytest.mark.parametrize(("level", "kept"), [(5, 0), (LEVEL, RECORDS)])
def test_rank_is_not_forgotten_while_assigning(level, kept, monkeypatch):
    monkeypatch.setattr(tenants, "RANKS_MAX", 1)
    node = Node(level)
    node.do(c.SetLimits(limits=c.Limits(starts_per_second_max=1)))
    for tenant in "tuv":
        node.define(tenant=tenant)
        node.serve(tenant)
        node.trigger(tenant=tenant)
    node.define("shadow", mode=Mode.SHADOW, priority=1)
    node.trigger("shadow")
    node.now_ms += 2_000
    node.do(c.Tick())  # u starts, which displaces the rank of t. v is held back.
    node.take_snapshot()
    node.write()
    assert len(node.machine.collect_state()[tenants.RANKS]) == 1
    node.restart()
    assert count_records(node.machine) == kept


# ---- new time zone rules ---------------------------------------------------------------------------------------------

ONCE_IN_BERLIN = Schedule(kind=ScheduleKind.ONCE, at_ms=EPOCH_MS + DAY_MS, zone="Europe/Berlin", exclude=("12-25",))


@pytest.mark.parametrize("level", [5, LEVEL])
@pytest.mark.parametrize(
    ("schedule", "is_recomputed"),
    [
        (logs.DAILY_IN_BERLIN, True),
        (replace(logs.HOURLY, zone="Europe/Berlin", exclude=("12-25",)), True),
        (ONCE_IN_BERLIN, True),
        (replace(ONCE_IN_BERLIN, at_ms=1), False),
        (replace(logs.DAILY_IN_BERLIN, zone="UTC"), False),
    ],
)
def test_zone_rules_or_the_upgrade_reset_due_times(schedule, is_recomputed, level):
    node = Node(level)
    logs.change_zone_rules(node, schedule)
    if level < LEVEL:
        assert node.machine.job("t", "j").next_due_ms != NOT_COMPUTED
        node.upgrade()
    assert (node.machine.job("t", "j").next_due_ms == NOT_COMPUTED) == is_recomputed


# ---- random walks, and the twin itself -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.gate if seed < 2 else pytest.mark.slow) for seed in range(60)]
)
@pytest.mark.parametrize("level", [5, LEVEL])
def test_twins_agree_on_a_random_walk(seed, level):
    walk(seed, level)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", ["sweep-without-a-mark", "trim-in-order-of-arrival"])
def test_random_walks_find_the_mutant(mutant):
    with apply_mutant(mutant), pytest.raises(Divergence):
        for seed in range(200):
            walk(seed)


def test_twin_compares_a_new_index_in_order(monkeypatch):
    machine = Node().machine
    monkeypatch.setattr(type(machine._jobs), "new_index", {"t": {"a": 1, "b": 2}}, raising=False)
    machine._jobs.new_index = {"t": {"b": 2, "a": 1}}
    with pytest.raises(Divergence, match=r"the order of Jobs.new_index\[\]"):
        Twins(machine).restart()
