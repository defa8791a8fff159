"""A budget for each customer: its bound, the cost of a change, and the gradual renewal of windows."""

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.budgets import budgets
from sidecar.core.extensions.budgets.specification import WhenSpent, Window
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Done, Reason
from tests.core.cost_world import HOUR_MS, CostWorld, usd
from tests.core.extensions.budget_helpers import budget
from tests.core.job_world import WHO, World
from tests.support.call_counts import count_lines
from tests.support.notifying import Notifying


def test_budgets_have_the_limit_and_quota_of_jobs(monkeypatch):
    monkeypatch.setattr(budgets, "BUDGETS_MAX", 2)
    world = World(c.Limits(jobs_max=4), level=LEVEL)
    world.do(c.SetQuotas(tenant="t", most=(("jobs", 1),), **WHO))
    assert [isinstance(world.do(budget(name)), Done) for name in "abc"] == [True, True, False]
    world.do(c.SetQuotas(tenant="t", most=(), **WHO))
    assert world.machine.budgets.refusal_of(map(budget, "cde")).reason is Reason.BUDGETS_FULL
    assert [isinstance(world.do(budget(name)), Done) for name in "cdea"] == [True, True, False, True]


def costs_beside(customers):
    world = Notifying(level=LEVEL, budget="own", estimated_cost_micros=1)
    session = world.join()
    world.serve(session, jobs=("task*",))
    for number in range(customers):
        world.do(budget(f"b{number}", 0))
        world.define(f"task{number}", budget=f"b{number}", estimated_cost_micros=1)
        world.do(c.TriggerJob(tenant="t", name=f"task{number}", **WHO))
    assert world.machine.count_budget_waiters(("t", "b0")) == 1
    steps = {
        "create": lambda: world.do(budget("own")),
        "change": lambda: world.do(budget("own", 2)),
        "raise": lambda: world.do(c.RaiseBudget(tenant="t", name="own", by=usd(1), for_ms=HOUR_MS, **WHO)),
        "run": world.end,
        "delete job": world.delete,
        "remove": lambda: world.do(c.SetBudget(tenant="t", name="own", spec=None, **WHO)),
        "renew": lambda: world.wait(HOUR_MS - world.now_ms),
    }
    return {name: count_lines(step, "sidecar/core") for name, step in steps.items()}


@pytest.mark.gate
def test_work_does_not_grow_with_other_budgets():
    few, many = costs_beside(60), costs_beside(190)
    assert {name: (few[name], lines) for name, lines in many.items() if lines > few[name] + 50} == {}


@pytest.mark.gate
@pytest.mark.parametrize("cost", [usd(0), usd(1)])
def test_budget_awaiting_renewal_has_its_new_window(monkeypatch, cost):
    monkeypatch.setattr(budgets, "RENEWALS_MAX", 1)
    world = CostWorld(level=LEVEL)
    for name in "01234567":
        world.do(budget(name, tenant="a"))
    world.budget("a", 5, Window.HOUR, when_spent=WhenSpent.SKIP)
    world.spend(usd(5))
    world.wait(HOUR_MS)
    holder = world.start()
    assert holder and world.account(window=Window.HOUR).spent == usd(5)
    world.do(c.CompleteRun(**holder, spent=cost))
    while world.machine.next_deadline_ms() == world.now_ms + 1:
        world.wait(0)
    assert len({row.period for row in world.machine.budgets.table.values()}) == 1
    world.correct(holder["run"], 3)
    assert (world.account(window=Window.HOUR).spent, world.account().spent) == (usd(3), usd(8))


@pytest.mark.parametrize(
    ("before", "change"),
    [
        ([], budget("own", tenant="")),
        ([budget("own", 0)], budget("own")),
        ([budget("top", 0), budget("own", parent="top")], budget("own")),
        ([budget("top", 0), budget("plan", parent="top"), budget("own", parent="plan")], budget("plan")),
        ([budget("top", 0), budget("all", parent="top", all_jobs=True), budget("own")], budget("all", parent="top")),
    ],
)
def test_change_resumes_the_work_that_it_frees(before, change):
    world = World(level=LEVEL, budget="own", estimated_cost_micros=1)
    for command in before:
        world.do(command)
    world.trigger()
    assert not world.row.run
    world.do(change)
    assert world.row.run


def test_new_grandparent_covers_an_active_run():
    world = World(level=LEVEL, budget="own", estimated_cost_micros=1)
    for command in (budget("plan"), budget("own", parent="plan")):
        world.do(command)
    world.trigger()
    world.do(budget("plan", 0, tenant=""))
    run = world.machine.run(world.row.run)
    assert ("", "plan") in run.share.budgets and not run.allowance


def test_renewal_takes_several_entries(monkeypatch):
    monkeypatch.setattr(budgets, "RENEWALS_MAX", 1)
    world = World(level=LEVEL)
    for name in "abc":
        world.do(budget(name))
    for renewed, wait_ms in enumerate((HOUR_MS, 0, 0), 1):
        world.wait(wait_ms)
        assert sum(bool(row.accounts[0].previous) for row in world.machine.budgets.table.values()) == renewed
