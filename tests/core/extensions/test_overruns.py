"""A tenant's overrun of its own cap counts as spent, but does not block other tenants."""

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import WhenSpent, Window
from sidecar.core.jobs.specification import Decision
from sidecar.core.kernel.costs import Unit
from tests.core.cost_world import HOUR_MS, CostWorld, usd
from tests.core.job_world import EPOCH_MS, WHO


def fleet(level=3, window=Window.MONTH, **own):
    world = CostWorld(level=level)
    world.budget("", 100, all_jobs="parent" not in own)
    for tenant in "ab":
        world.budget(tenant, 10, window, **own)
    return world


def left(world):
    return [world.left(tenant).usd_micros // 10**6 for tenant in "abc"]


@pytest.mark.gate
@pytest.mark.parametrize("own", [{}, {"parent": "all"}])
def test_an_overrun_blocks_only_its_tenant_until_it_is_corrected(own):
    world = fleet(window=Window.HOUR, **own)
    run = world.spend(usd(5_000))
    assert (world.account("").spent, left(world)) == (usd(5_000), [0, 90, 90])
    holder = world.start("b")
    assert world.do(c.ExtendAllowance(**holder, needed=usd(9))).granted == usd(9)
    world.do(c.CompleteRun(**holder, spent=usd(9)))
    world.next_hour()
    assert world.start() is None
    assert "$0 left of $100 after this tenant's overrun of $4,990" in str(world.machine.waits_for(world.row))
    world.correct(run, 5)
    assert (world.account("").overruns, left(world)) == ((), [86, 86, 86])
    assert world.start(trigger=False)


def test_overrun_blocks_all_tenants_below_level_3():
    world = fleet(level=2)
    world.spend(usd(5_000))
    assert world.start("b") is None


def test_overrun_of_uncapped_tenant_blocks_all_tenants():
    world = fleet()
    world.spend(usd(40))
    world.spend(usd(5_000), "b")
    assert left(world) == [50, 0, 80]
    world.spend(usd(500), "c")
    assert (world.account("").spent, left(world)) == (usd(5_540), [0, 0, 0])


@pytest.mark.gate
def test_a_waiting_tenant_resumes_when_a_reservation_is_released():
    world = fleet()
    world.spend(usd(5_000))
    holder = world.start("c")
    world.do(c.ExtendAllowance(**holder, needed=usd(90)))
    assert world.start("b") is None
    world.do(c.CompleteRun(**holder, spent=usd(1)))
    assert world.start("b", trigger=False)


def test_a_lowered_fleet_cap_ignores_the_overrun_of_another_tenant():
    world = fleet()
    world.spend(usd(5_000))
    holder = world.start("b")
    world.budget("", 50)
    assert world.machine.run(holder["run"]).allowance == usd(1)


def test_spending_withdrawn_allowance_does_not_count_as_overrun():
    world = fleet()
    world.spend(usd(2))
    holder = world.start()
    world.budget("a", 2)
    assert world.machine.run(holder["run"]).allowance == usd(0)
    world.do(c.ExtendAllowance(**holder, spent=usd(1), needed=usd(0), wanted=usd(0)))
    assert (world.account("").spent, world.account("").overruns) == (usd(3), ())


def test_budget_raise_does_not_apply_retroactively():
    world = fleet()
    world.do(c.RaiseBudget(tenant="a", name="a", by=usd(20), for_ms=HOUR_MS, **WHO))
    world.spend(usd(50))
    world.do(c.RaiseBudget(tenant="a", name="a", by=usd(900), for_ms=HOUR_MS, **WHO))
    assert left(world) == [50, 70, 70]


@pytest.mark.gate
@pytest.mark.parametrize(("spent", "expected"), [(None, [70, 70, 70]), (usd(45), [55, 70, 70])])
def test_approved_overspend_reduces_fleet_budget_for_all_tenants(spent, expected):
    world = fleet(when_spent=WhenSpent.ASK)
    world.job("a", estimated_cost_micros=usd(30).usd_micros)
    assert world.start() is None
    world.do(c.DecideApproval(tenant="a", approval=world.row.question.approval, decision=Decision.APPROVE, actor="cy"))
    holder = world.start(trigger=False)
    if spent:
        world.do(c.CompleteRun(**holder, spent=spent))
    world.lose(holder)
    assert left(world) == expected


@pytest.mark.gate
@pytest.mark.parametrize("later", [False, True])
def test_a_late_report_of_a_lost_run_is_an_overrun_too(later):
    world = fleet(window=Window.HOUR)
    holder = world.start()
    world.lose(holder)
    if later:
        world.next_hour()
    world.do(c.SettleRun(tenant="a", run=holder["run"], session=holder["session"], spent=usd(5_000)))
    assert left(world) == [0, 90, 90]


def test_usd_overrun_is_applied_proportionally_to_fleet_token_cap():
    world = fleet()
    world.budget("", 2_000, unit=Unit.TOKENS)
    run = world.spend(usd(1_000, 10_000))
    assert [world.left(tenant).tokens for tenant in "ab"] == [0, 1_900]
    world.correct(run, 5)
    assert not world.left("b").tokens


def test_overrun_ends_with_window_and_returns_if_clock_rewinds():
    world = fleet()
    world.budget("", 100, Window.HOUR)
    world.spend(usd(5_000))
    world.machine.apply(c.Stamp(world.now_ms, EPOCH_MS + 2 * HOUR_MS), c.Request(command=c.Tick()))
    assert left(world) == [100, 100, 100]
    world.wait(1)
    assert left(world) == [0, 90, 90]
