"""The checker for sweeps accepts a late event only if it repeats what reads have shown."""

import pytest
from msgspec.structs import replace

from chaos.sim import thresholds
from chaos.sim.checkers.sweeps import SweepChecker
from chaos.sim.profiles import Shape
from chaos.sim.world.world import World
from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import row_key
from sidecar.core.kernel.levels import LEVEL
from tests.core import job_world


@pytest.mark.parametrize(("outcome", "violations"), [("skipped", []), ("succeeded", ["outcome-changed"])])
def test_late_event_must_have_the_decided_outcome(outcome, violations):
    cluster = job_world.World(level=LEVEL)
    cluster.leave()
    keys = []
    for payload in (b"1", b"2"):
        cluster.trigger(payload=payload)
        keys.append(row_key(cluster.row))
    checkers = World(0, Shape()).checkers
    checker = SweepChecker(checkers)

    def apply(at_ms, command):
        return cluster.machine.apply(c.Stamp(at_ms, job_world.EPOCH_MS + at_ms), c.Request(command=command))[1]

    with thresholds.applied({"jobs.sweeps.ROWS_PER_SLICE": 1}):
        decided = apply(2_000, c.SetSwitch(mode=c.SwitchMode.KILL, tenant="t", job="j", **job_world.WHO))
        assert [each.cause for each in checker.early_ends(decided, keys, cluster.machine)] == ["skipped"] * 2
        (late,) = apply(2_100, c.Tick())
    assert checker.without_late_ends("n1", [replace(late, cause=outcome)]) == []
    assert list(checker.awaited) == keys[1:]
    assert list(checkers.violations) == violations
