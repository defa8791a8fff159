"""The most expensive runs that a budget's details list."""

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import Window
from sidecar.services.translate import budget_views
from tests.core.cost_world import CostWorld, usd


def costliest(world, tenants="a"):
    keys = budget_views.keys_after(world.machine, tenants)
    (budget,) = budget_views.budgets(world.machine, keys, list(tenants), world.machine.stamp.wall_ms, details=True)
    return [run.run_id for run in budget.costliest_runs]


@pytest.mark.gate
def test_costliest_runs_follow_corrections_and_tenants():
    world = CostWorld()
    world.budget("", 1_000)
    runs = {dollars: world.spend(usd(dollars)) for dollars in (4, 7, 1, 6, 3, 5, 2)}
    foreign = world.spend(usd(9), "b")
    assert costliest(world) == [runs[dollars] for dollars in (7, 6, 5, 4, 3)]
    world.correct(runs[1], 8)
    world.correct(runs[7], 0)
    assert costliest(world, "ab") == [foreign, *(runs[dollars] for dollars in (1, 6, 5, 4))]


@pytest.mark.gate
def test_costs_of_earlier_windows_hide_no_run():
    world = CostWorld()
    world.budget("", 1_000, Window.HOUR)
    world.spend(usd(90))
    mostly_earlier = world.start()
    world.do(c.ExtendAllowance(**mostly_earlier, spent=usd(50), needed=usd(1)))
    world.next_hour(mostly_earlier)
    world.do(c.CompleteRun(**mostly_earlier, spent=usd(51)))
    runs = [world.spend(usd(dollars)) for dollars in (6, 5, 4, 3, 2)]
    assert costliest(world) == runs
