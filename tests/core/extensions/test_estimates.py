"""A guess is charged only to a job that is known to cost something."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.jobs.specification import Retry
from sidecar.core.kernel.costs import NOTHING, Cost
from sidecar.services.translate import budget_views
from tests.core.budget_world import TEAM, BudgetWorld

CAPS = Cost(5_000, 900)
DOLLARS = Cost(5_000, 0)
ENDS = {
    "succeeds": BudgetWorld.succeed,
    "fails": lambda world: world.fail(retryable=False),
    "is lost": BudgetWorld.lose,
}


def warnings(world):
    return " ".join(budget_views.warnings(world.machine, "t", "j", world.machine.job("t", "j").spec))


def exhausted(caps=CAPS, **spec):
    """Return a world whose budget is spent by an earlier job of the same name."""
    world = BudgetWorld(caps)
    world.trigger()
    world.succeed(caps)
    world.delete()
    world.define(**spec)
    return world


@pytest.mark.gate
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize(
    ("options", "charged"),
    [
        ({}, NOTHING),
        ({"free": True, "budget": "team", "default_estimate": Cost(3, 4)}, NOTHING),
        ({"budget": "team"}, Cost(50, 9)),
        ({"estimated_cost_micros": 7}, Cost(7, 0)),
        ({"estimated_tokens": 7}, Cost(0, 7)),
        ({"default_estimate": Cost(3, 0)}, Cost(3, 0)),
        ({"level": 2}, Cost(50, 9)),
    ],
)
def test_run_without_report_is_charged_its_estimate(options, charged, end):
    world = BudgetWorld(CAPS, **options)
    world.trigger()
    assert world.machine.budgets.reserved(TEAM) == charged
    ENDS[end](world)
    assert world.spent == charged


def test_estimates_charged_before_upgrade_do_not_count_as_reported_costs():
    world = BudgetWorld(CAPS, level=2)
    for _ in range(2):
        world.trigger()
        world.succeed()
        if world.machine.level < 3:
            world.upgrade()
    assert world.spent == Cost(50, 9)


def test_lost_run_is_charged_default_estimate_after_one_cost_report():
    world = BudgetWorld(CAPS)
    world.trigger()
    world.fail(retryable=False, spent=Cost(1, 1))
    world.trigger()
    world.lose()
    assert world.spent == Cost(51, 10)


def test_a_first_run_reserves_within_the_cap_and_is_charged_if_it_is_lost():
    world = BudgetWorld(DOLLARS, retry=Retry(attempts_max=1))
    world.trigger()
    assert world.extend(Cost(5_001, 0)).refused_by == "team"
    assert not world.extend(Cost(20, 0)).refused_by
    world.lose()
    assert world.spent == Cost(20, 0)


def test_token_only_reservation_is_charged_under_usd_cap():
    world = BudgetWorld(DOLLARS)
    world.trigger()
    share = budget_views.run_allowance(world.machine, world.machine.run(world.row.run))
    assert share.HasField("tokens") and (share.tokens, share.fallback.usd_micros) == (0, 50)
    world.extend(Cost(0, 300))
    world.lose()
    assert world.spent == Cost(50, 300)


def test_next_run_reserves_usd_when_first_run_reported_only_tokens():
    world = BudgetWorld(DOLLARS)
    world.trigger()
    world.succeed(Cost(0, 300))
    assert "never report money" in warnings(world)
    world.trigger()
    assert world.share.granted.usd_micros == 50


def test_declaring_job_free_ends_unreported_cost_warning():
    world = BudgetWorld(CAPS)
    for _ in range(3):
        world.trigger()
        world.succeed()
    assert "they are not charged" in warnings(world)
    world.define(free=True)
    assert not warnings(world)


def test_a_job_waits_for_a_spent_budget_until_it_is_declared_free():
    world = exhausted()
    world.trigger()
    assert world.row.wait.budget == TEAM
    world.define(free=True)
    world.succeed()
    assert world.row.state is OccurrenceState.SUCCEEDED and world.spent == CAPS


def test_a_free_job_cannot_reserve_from_a_spent_budget():
    world = exhausted(free=True)
    world.trigger()
    assert world.extend(Cost(1, 0)).refused_by == "team"
    world.fail(not_now=True, needed=Cost(1, 0))
    world.wait(120_000)
    assert (world.row.attempt, world.row.wait.budget) == (1, TEAM)


def test_free_job_that_had_a_cost_waits_for_budget():
    world = exhausted(free=True)
    world.trigger()
    world.succeed(Cost(10, 0))
    assert world.spent == CAPS + Cost(10, 0) and "its last run had a cost" in warnings(world)
    world.trigger()
    assert world.row.wait.budget == TEAM
    world.do(c.RaiseBudget(tenant="t", name="team", by=Cost(100, 0), for_ms=5_000, actor="ann", reason="test"))
    world.succeed()
    world.wait(6_000)
    world.trigger()
    assert world.row.state is OccurrenceState.RUNNING and "had a cost" not in warnings(world)


def test_free_job_tokens_do_not_block_it_under_usd_cap():
    world = exhausted(DOLLARS, free=True)
    for _ in range(2):
        world.trigger()
        world.succeed(Cost(0, 300))
    assert world.row.state is OccurrenceState.SUCCEEDED


def test_lost_run_of_free_job_is_charged_tokens_but_no_usd():
    world = BudgetWorld(DOLLARS, free=True)
    world.trigger()
    assert not budget_views.run_allowance(world.machine, world.machine.run(world.row.run)).HasField("fallback")
    world.extend(Cost(0, 300))
    world.lose()
    assert world.spent == Cost(0, 300)


@pytest.mark.parametrize(("level", "attempts"), [(3, 1), (4, 2)])
def test_stopped_occurrence_waits_for_its_need_and_not_for_a_whole_run(level, attempts):
    world = BudgetWorld(CAPS, level=level, estimated_cost_micros=4_000, estimated_tokens=7)
    world.trigger()
    world.fail(not_now=True, spent=Cost(4_500, 1), needed=Cost(500, 0))
    world.wait(120_000)
    assert world.row.attempt == attempts
    assert level == 3 or world.share.granted == Cost(500, 7)
