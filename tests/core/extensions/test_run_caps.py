"""All attempts of an occurrence share the job's cap, and an occurrence that reaches it does not wait."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.jobs.specification import Delivery, HolderLoss, Retry
from sidecar.core.kernel.costs import NOTHING, Cost
from sidecar.core.kernel.levels import required_level
from sidecar.core.kernel.results import Reason
from sidecar.services.translate import budget_views
from tests.core.budget_world import BudgetWorld
from tests.core.jobs.test_specification import spec

OVER_CAP = (OccurrenceState.FAILED, "over_cap", False)
AT_MOST_ONCE = {"delivery": Delivery.AT_MOST_ONCE, "retry": Retry(attempts_max=1), "on_holder_loss": HolderLoss.SKIP}


def usd(micros):
    return Cost(micros, 0)


def started(caps=NOTHING, **options):
    world = BudgetWorld(caps, **{"max_cost_micros": 100, **options})
    world.trigger()
    return world


@pytest.mark.gate
@pytest.mark.parametrize("options", [{}, {"free": True}, {"budget": "team"}, AT_MOST_ONCE])
def test_run_fails_at_its_cap_despite_remaining_budget(options):
    world = started(usd(1_000_000), **options)
    assert world.extend(usd(100), wanted=usd(200)).granted == usd(100)
    refusal = world.extend(usd(101), spent=usd(60))
    assert (refusal.refused_by, refusal.held_by_others, refusal.granted) == ("max_cost_micros", False, usd(100))
    assert "Raise max_cost_micros" in refusal.explanation and world.spent == usd(60)
    world.extend(usd(70), spent=usd(70))  # a mere report
    world.fail(not_now=True, needed=usd(101), spent=usd(70))
    assert world.outcome == OVER_CAP and world.spent == usd(70)


def test_a_cap_needs_no_budget_and_limits_only_its_unit():
    world = started(max_cost_micros=0, max_tokens=100)
    share = budget_views.run_allowance(world.machine, world.machine.run(world.row.run))
    assert [field.name for field, _ in share.ListFields()] == ["tokens"]
    assert not world.extend(Cost(10**9, 100)).refused_by
    assert world.extend(Cost(0, 101)).refused_by == "max_tokens"


@pytest.mark.gate
@pytest.mark.parametrize("how", [{}, {"not_now": True}, {"worker_stopped": True}])
def test_later_attempt_gets_remaining_cap(how):
    world = started()
    world.fail(spent=usd(70), **how)
    world.wait(120_000)
    assert world.extend(usd(31)).refused_by and not world.extend(usd(30)).refused_by
    world.fail(spent=usd(30), **how)
    world.wait(120_000)
    assert world.outcome == OVER_CAP and world.row.attempt == 2


def test_a_retry_by_command_continues_only_after_the_cap_is_raised():
    world = started()
    world.fail(spent=usd(100))
    world.retry()
    assert world.outcome == OVER_CAP and "Earlier attempts have spent $0.0001" in world.row.error
    world.define(max_cost_micros=150)
    world.retry()
    assert world.share.cap.usd_micros == 50


def test_each_occurrence_has_the_whole_cap():
    world = started()
    world.succeed(usd(100))
    world.trigger()
    assert not world.extend(usd(100)).refused_by


@pytest.mark.parametrize("caps", [NOTHING, usd(1_000)])
def test_allowance_of_lost_attempt_counts_against_cap_until_settled(caps):
    world = started(caps)
    run = world.row.run
    world.extend(usd(100), spent=usd(10))
    world.lose()
    assert world.outcome == (OccurrenceState.UNKNOWN, "holder_lost: over_cap", False)
    world.do(c.SettleRun(tenant="t", run=run, spent=usd(40), actor="ann", reason="the bill"))
    world.retry()
    assert world.share.cap.usd_micros == 60


def test_restore_charges_open_allowance_against_run_cap():
    world = started()
    world.extend(usd(80))
    world.restore()
    assert world.row.lost_allowance == usd(80)


def test_run_stopped_by_budget_before_its_own_cap_is_deferred():
    world = started(usd(50))
    assert world.extend(usd(101)).refused_by == "max_cost_micros"
    assert world.extend(usd(60)).refused_by == "team"
    world.fail(not_now=True, needed=usd(60))
    assert world.row.state is OccurrenceState.RETRYING


@pytest.mark.parametrize(
    ("level", "spent", "needed", "fails"),
    [(8, 40, 0, False), (8, 40, 60, False), (8, 40, 61, True), (8, 100, 0, True), (7, 40, 0, True)],
)
def test_deferral_after_a_denial_fails_only_if_too_little_is_left(level, spent, needed, fails):
    world = started(level=level)
    world.extend(usd(100))
    assert world.extend(usd(150)).refused_by  # a call behind the run's own reservations
    world.fail(not_now=True, spent=usd(spent), needed=usd(needed))
    assert world.outcome == OVER_CAP if fails else world.row.state is OccurrenceState.RETRYING


def test_run_that_handles_cap_rejection_succeeds():
    world = started()
    world.extend(usd(101))
    world.succeed(usd(90))
    assert world.row.state is OccurrenceState.SUCCEEDED


def test_a_run_of_a_deleted_job_keeps_its_cap():
    world = started()
    holder = world.holder
    world.delete()
    assert world.do(c.ExtendAllowance(**holder, needed=usd(101))).refused_by == "max_cost_micros"
    assert not world.do(c.FailRun(**holder, error="no", retryable=True, not_now=True, spent=usd(5))).retrying


@pytest.mark.parametrize("option", [{"free": True}, {"max_cost_micros": 1}, {"max_tokens": 1}])
def test_run_cap_options_require_level_3(option):
    assert (required_level(spec()), required_level(spec(**option))) == (1, 3)


@pytest.mark.parametrize("options", [{"free": True}, {"max_tokens": 4}, {"max_cost_micros": -1}])
def test_contradictory_options_are_rejected(options):
    assert BudgetWorld().define(estimated_tokens=5, **options).reason is Reason.INVALID_COMMAND
