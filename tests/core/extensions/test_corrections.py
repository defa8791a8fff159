"""Corrections of the costs of ended runs."""

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.budgets import run_caps, run_costs
from sidecar.core.extensions.budgets.specification import WhenSpent, Window
from sidecar.core.jobs.specification import Retry
from sidecar.core.kernel.costs import Cost
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.results import Done, Reason
from tests.core.cost_world import CostWorld, usd
from tests.core.job_world import DAY_MS, WHO


@pytest.fixture
def world():
    world = CostWorld()
    world.budget("a", 100)
    return world


@pytest.mark.gate
@pytest.mark.parametrize("how", [None, {"retryable": False}, {"retryable": True}, {"retryable": True, "not_now": True}])
def test_ended_run_cost_is_corrected_up_and_down_per_unit(world, how):
    holder = world.start()
    spent = usd(5_000, 70)
    world.do(c.FailRun(**holder, error="no", spent=spent, **how) if how else c.CompleteRun(**holder, spent=spent))
    for amounts, total in [((2, None), usd(2, 70)), ((9, None), usd(9, 70)), ((None, 0), usd(9)), ((0, 5), usd(0, 5))]:
        assert world.correct(holder["run"], *amounts).after == total
        spenders = [each.spent for each in world.machine.budgets.spenders["a", "a"].values()]
        assert {world.account().spent, world.row.cost, world.costs.total, world.costs.last, *spenders} == {total}
        assert world.costs.recent == (() if how else (total,))


def test_an_earlier_attempt_is_corrected():
    world = CostWorld(retry=Retry(attempts_max=3, initial_ms=1, max_ms=1))
    first = world.start()
    world.do(c.FailRun(**first, error="no", retryable=True, spent=usd(50)))
    world.wait(10)
    world.do(c.CompleteRun(**world.start(trigger=False), spent=usd(3)))
    world.correct(first["run"], 1)
    assert (world.row.cost, world.costs.last, world.costs.recent) == (usd(4), usd(3), (usd(3),))


def test_correction_adds_cost_to_run_without_cost_or_budget():
    world = CostWorld()
    run = world.spend(None)
    assert not world.machine.run_costs.table and not any(world.machine.run_costs.unsettled.values())
    world.correct(run, 3)
    world.correct(run, 2)
    assert (world.row.cost, world.costs.total, world.costs.recent) == (usd(2), usd(2), (usd(2),))


@pytest.mark.gate
def test_correction_changes_only_its_run_in_recent_costs(world):
    runs = [world.spend(usd(2)) for _ in range(9)]
    world.correct(runs[0], 1)
    world.correct(runs[2], 5)
    assert world.costs.recent == (usd(2), usd(5), *[usd(2)] * 6)


def test_running_unknown_and_foreign_runs_are_rejected(world):
    ended = world.spend(usd(5))
    running = world.start()["run"]
    assert world.correct(running, 1).reason is Reason.RUN_ACTIVE
    for run, tenant in [("r99", "a"), (ended, "b"), (running, "b")]:
        assert world.correct(run, 1, tenant=tenant).reason is Reason.RUN_NOT_FOUND
    assert world.correct(ended, -1).reason is Reason.INVALID_COMMAND
    assert world.account().spent == usd(5)


def test_correction_does_not_affect_later_window(world):
    run = world.spend(usd(50))
    world.next_hour()
    world.spend(usd(7))
    for dollars in (1, 80):
        world.correct(run, dollars)
        assert (world.account("a", Window.HOUR).spent, world.account().spent) == (usd(7), usd(7 + dollars))


@pytest.mark.gate
def test_correction_refunds_each_window_only_what_it_was_charged(world):
    holder = world.start()
    world.do(c.ExtendAllowance(**holder, spent=usd(50)))
    world.next_hour(holder)
    world.spend(usd(7), "b")
    world.do(c.CompleteRun(**holder, spent=usd(52)))
    for dollars, in_hour in [(3, 2), (1, 1), (0, 0), (60, 10), (52, 2)]:
        world.correct(holder["run"], dollars)
        assert (world.account("a", Window.HOUR).spent, world.account().spent) == (usd(in_hour), usd(dollars))


def test_correction_does_not_affect_recreated_budget_or_job(world):
    run = world.spend(usd(50))
    world.do(c.SetBudget(tenant="a", name="a", spec=None, actor="ann"))
    world.delete("a")
    world.job("a")
    world.budget("a", 100)
    world.spend(usd(7))
    assert world.correct(run, 1).after == usd(1)
    assert world.account().spent == world.costs.total == usd(7)


@pytest.mark.gate
@pytest.mark.parametrize("policy", WhenSpent)
def test_correction_releases_occurrence_blocked_by_wrong_estimate(world, policy):
    world.budget("a", 100, when_spent=policy)
    run = world.spend(usd(5_000))
    assert world.start() is None
    world.correct(run, 5)
    assert world.machine.run(world.start(trigger=False)["run"]).share.granted == usd(5)


def test_a_run_that_the_budget_stopped_continues_after_a_correction(world):
    holder = world.start()
    world.do(c.FailRun(**holder, error="over", retryable=True, not_now=True, spent=usd(5_000), needed=usd(5_001)))
    world.wait(60_000)
    assert world.start(trigger=False) is None
    world.correct(holder["run"], 5)
    assert world.machine.run(world.start(trigger=False)["run"]).share.granted == usd(6)


def test_cost_unit_omitted_from_correction_stays_unconfirmed(world):
    holder = world.start()
    world.do(c.CompleteRun(**holder, spent=usd(5, 50), in_doubt=usd(2, 20)))
    world.correct(holder["run"], 4)
    assert (world.account().spent, world.account().in_doubt) == (usd(4, 50), usd(0, 20))
    assert list(world.machine.run_costs.unsettled["a"]) == [holder["run"]]
    world.correct(holder["run"], tokens=30)
    assert (world.account().spent, world.account().in_doubt) == (usd(4, 30), Cost())
    assert not world.machine.run_costs.unsettled["a"]


def test_cost_unit_omitted_from_correction_keeps_its_estimate():
    world = CostWorld(estimated_tokens=70)
    world.budget("a", 100)
    world.correct(world.spend(None), 3)
    assert world.costs.recent == (usd(3, 70),)


def test_correcting_lost_run_frees_its_reservation_under_cost_cap(world):
    world.job("a", max_cost_micros=usd(5).usd_micros, estimated_tokens=70)
    holder = world.start()
    world.lose(holder)
    assert world.row.lost_allowance == usd(1, 70)
    for amounts, lost in [((9, None), usd(0, 70)), ((2, None), usd(0, 70)), ((None, 5), usd(0))]:
        world.correct(holder["run"], *amounts)
        assert world.row.lost_allowance == lost
    assert run_caps.remaining(world.machine.job("a", "j").spec, world.row).usd_micros == usd(3).usd_micros


@pytest.mark.gate
def test_free_job_runs_again_after_correction_to_zero(world):
    world.job("a", free=True, estimated_cost_micros=0)
    run = world.spend(usd(5))
    world.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="a", name="k", spec=world.machine.job("b", "j").spec),), **WHO))
    world.do(c.TriggerJob(tenant="a", name="k", **WHO))
    world.do(c.CompleteRun(**world.start(trigger=False, job="k"), spent=usd(200)))
    assert world.start() is None
    world.correct(run, 0)
    assert world.start(trigger=False)


@pytest.mark.gate
def test_budget_created_during_run_is_refunded_only_what_it_was_charged(world):
    holder = world.start()
    world.do(c.ExtendAllowance(**holder, spent=usd(30), needed=Cost(), wanted=Cost()))
    world.budget("", 1_000)
    world.do(c.CompleteRun(**holder, spent=usd(40)))
    world.spend(usd(7))
    world.correct(holder["run"], 0)
    assert world.account().spent == world.account("").spent == usd(7)


def settle_as_agent(world, holder, dollars, **more):
    return world.do(c.SettleRun(tenant="a", run=holder["run"], session=holder["session"], spent=usd(dollars), **more))


def test_an_agent_settles_only_its_own_lost_run_once(world):
    ended = world.start()
    world.do(c.CompleteRun(**ended, spent=usd(5), in_doubt=usd(4)))
    lost = world.start()
    world.do(c.ExtendAllowance(**lost, spent=usd(3), needed=usd(9)))
    world.lose(lost)
    assert settle_as_agent(world, ended, 0).reason is Reason.RUN_NOT_FOUND
    assert settle_as_agent(world, {**lost, "session": ended["session"]}, 0).reason is Reason.RUN_STALE
    assert settle_as_agent(world, lost, 0, usd_micros=0).reason is Reason.INVALID_COMMAND
    assert isinstance(settle_as_agent(world, lost, 6, in_doubt=usd(2)), Done)
    assert (world.account().spent, world.account().in_doubt) == (usd(11), usd(6))
    assert settle_as_agent(world, lost, 7).reason is Reason.RUN_NOT_FOUND
    world.correct(lost["run"], 1)
    assert (world.account().spent, world.account().in_doubt, world.row.cost) == (usd(6), usd(4), usd(1))


def test_an_agent_cannot_undo_a_correction(world):
    lost = world.start()
    world.lose(lost)
    world.correct(lost["run"], tokens=4)
    assert settle_as_agent(world, lost, 50).reason is Reason.RUN_NOT_FOUND
    assert world.account().spent == usd(1, 4)


def test_the_audit_log_has_the_old_and_the_new_amounts(world):
    run = world.spend(usd(5_000, 70))
    world.correct(run, 2, by=Author(identity="ann", role=Role.OPERATOR, address="", call="SettleRun", object=run))
    assert next(world.machine.audit_entries()).detail == "j: $5,000 -> $2, 70 tokens"


@pytest.mark.gate
def test_only_lost_runs_from_before_upgrade_can_be_corrected():
    world = CostWorld(level=2)
    world.budget("a", 100)
    ended = world.spend(usd(5))
    lost = world.start()
    world.do(c.ExtendAllowance(**lost, spent=usd(3), needed=usd(9)))
    world.lose(lost)
    world.upgrade()
    assert "before the cluster's upgrade" in world.correct(ended, 1).message
    world.correct(lost["run"], 4)
    assert (world.account().spent, world.account().in_doubt) == (usd(9), Cost())


@pytest.mark.gate
def test_cost_history_is_bounded_and_keeps_expensive_runs(monkeypatch):
    monkeypatch.setattr(run_costs, "RETIRED_PER_JOB", 2)
    world = CostWorld(history_count=1)
    empty = world.machine.counts()["job_bytes"]
    dear = world.spend(usd(5_000))
    wordy = world.spend(usd(0, 10**9))
    cheap = [world.spend(usd(2, 2)) for _ in range(4)]
    assert world.machine.run_costs.table.keys() == {dear, wordy, cheap[-1]}
    assert world.machine.counts()["job_bytes"] == empty + run_costs.ROW_BYTES
    world.correct(dear, 0)
    world.spend(usd(2, 2))
    assert world.correct(dear, 1).after == usd(1)
    world.wait(33 * DAY_MS)
    recent = [world.spend(usd(1)) for _ in range(3)]
    assert world.machine.run_costs.table.keys() == set(recent)


@pytest.mark.gate
def test_cost_history_evicts_cheapest_run_of_largest_tenant(monkeypatch):
    monkeypatch.setattr(run_costs, "RETIRED_MAX", 3)
    world = CostWorld(history_count=1)
    small = [world.spend(usd(1), "b") for _ in range(2)]
    large = [world.spend(usd(dollars)) for dollars in (9, 5, 8, 7)]
    assert world.machine.run_costs.table.keys() == {*small, *large} - {large[1]}


def second_attempt(world, first_cost):
    """Fail the first attempt with this report, and return its run and the holder of the next one."""
    world.budget("a", 100)
    first = world.start()
    world.do(c.FailRun(**first, error="mail", retryable=True, spent=first_cost))
    world.wait(5_000)
    return first["run"], world.start(trigger=False)


@pytest.mark.gate
@pytest.mark.parametrize(("level", "total"), [(3, usd(3)), (2, usd(4))])
def test_an_attempt_that_only_reuses_results_is_free(level, total):
    world = CostWorld(level)
    _, second = second_attempt(world, usd(3))
    world.do(c.CompleteRun(**second))
    assert (world.account().spent, world.account().in_doubt) == (total, usd(0))
    assert world.machine.budgets.reserved(("a", "a")) == usd(0)
    assert (world.costs.recent, world.costs.unreported) == ((), int(level < 3))


def test_unreported_failed_attempt_has_unconfirmed_cost():
    world = CostWorld()
    _, second = second_attempt(world, usd(3))
    world.do(c.FailRun(**second, error="timeout", retryable=False))
    assert (world.account().spent, world.account().in_doubt) == (usd(4), usd(1))


def test_unreported_attempt_is_charged_after_earlier_one_is_corrected():
    world = CostWorld()
    first, second = second_attempt(world, None)
    world.correct(first, 3)
    world.do(c.CompleteRun(**second))
    assert (world.account().spent, world.account().in_doubt) == (usd(4), usd(1))
