"""The notifications that a budget has reached 80 % or 100 % of a cap."""

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.jobs.specification import WebhookTargets
from sidecar.core.kernel.costs import Cost, Unit
from tests.core.cost_world import HOUR_MS, CostWorld, usd
from tests.core.job_world import WHO

URL, TENANT_URL, FLEET_URL, JOB_URL = (f"https://hooks.example/{name}" for name in ("own", "tenant", "fleet", "job"))


def rows(world):
    return [row for row in world.machine.notifications.values() if row.budget]


def sent(world):
    return [row.what.removeprefix("budget_") for row in rows(world)]


def with_budget(window=Window.MONTH, **spec):
    world = CostWorld(**spec)
    world.budget("a", 100, window, notify=URL, owner="finance")
    return world


@pytest.mark.gate
def test_each_budget_window_sends_warning_exhausted_and_recovered_once():
    world = with_budget(Window.HOUR)
    for _ in range(2):
        world.budget("a", 100, Window.HOUR, notify=URL)
        before = len(sent(world))
        holder = world.start()
        for dollars, expected in ((79, 0), (80, 1), (99, 1), (100, 2), (101, 2)):
            world.do(c.ExtendAllowance(**holder, spent=usd(dollars), needed=Cost(), wanted=Cost()))
            assert len(sent(world)) == before + expected
        world.do(c.FailRun(**holder, error="no", retryable=False, spent=usd(101)))
        end_ms = (world.now_ms // HOUR_MS + 1) * HOUR_MS
        assert world.machine.next_deadline_ms() <= end_ms
        world.wait(end_ms - world.now_ms)
    assert sent(world) == ["warning", "exhausted", "recovered"] * 2


def test_each_cap_has_its_own_alert():
    world = CostWorld(estimated_tokens=1)
    caps = (Cap(Unit.USD_MICROS, Window.DAY, usd(10).usd_micros), Cap(Unit.TOKENS, Window.MONTH, 1_000))
    spec = BudgetSpec(caps=caps, all_jobs=True, notify=URL, owner="finance")
    world.do(c.SetBudget(tenant="a", name="team", spec=spec, actor="ann"))
    world.spend(usd(8, tokens=1_000))
    assert [(row.what, row.unit, row.window, row.spent, row.cap, row.reason) for row in rows(world)] == [
        ("budget_warning", "usd_micros", "day", 8_000_000, 10_000_000, "$8 of $10 per day is spent"),
        ("budget_exhausted", "tokens", "month", 1_000, 1_000, "1,000 tokens of 1,000 tokens per month is spent"),
    ]
    assert {(row.tenant, row.budget, row.owner) for row in rows(world)} == {("a", "team", "finance")}


def test_reservation_sends_no_alert():
    world = with_budget(estimated_cost_micros=usd(100).usd_micros)
    world.spend(usd(1))
    assert sent(world) == []


@pytest.mark.gate
@pytest.mark.parametrize(("spent", "expected"), [(60, []), (90, ["warning", "exhausted"])])
def test_budget_blocking_a_run_alerts_as_exhausted_once_80_percent_spent(spent, expected):
    world = with_budget(estimated_cost_micros=usd(50).usd_micros)
    world.spend(usd(spent))
    assert world.start() is None
    assert sent(world) == expected


@pytest.mark.gate
def test_only_large_correction_resets_alert():
    world = with_budget()
    run = world.spend(usd(80))
    for dollars in (79, 81, 100, 99, 100, 75):
        world.correct(run, dollars)
    assert sent(world) == ["warning", "exhausted"]
    world.correct(run, 5)
    assert sent(world)[2:] == ["recovered"]


def test_cap_changes_update_alert_state():
    world = with_budget()
    world.spend(usd(100))
    world.do(c.RaiseBudget(tenant="a", name="a", by=usd(100), for_ms=60_000, **WHO))
    assert sent(world) == ["exhausted", "recovered"]
    world.wait(60_000)
    world.budget("a", 90, notify=URL)
    assert sent(world)[2:] == ["exhausted"]
    world.budget("a", 110, notify=URL)
    world.budget("a", 111, notify=FLEET_URL)
    assert sent(world)[3:] == ["recovered", "warning"]
    world.do(c.SetBudget(tenant="a", name="a", spec=None, actor="ann"))
    assert (sent(world)[5:], rows(world)[-1].target) == (["recovered"], URL)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("tenant", "notify", "defaults", "expected"),
    [
        ("a", URL, {"a": TENANT_URL}, [URL]),
        ("a", "pager", {}, ["pager"]),
        ("a", "", {"a": TENANT_URL, "": FLEET_URL}, [TENANT_URL]),
        ("a", "", {"": FLEET_URL}, [FLEET_URL]),
        ("a", "", {}, [JOB_URL]),
        ("a", "j", {}, [JOB_URL]),  # the only spender would trigger itself
        ("", "", {"a": TENANT_URL, "": FLEET_URL}, [FLEET_URL]),
        ("", "pager", {"a": TENANT_URL, "": "pager"}, []),
    ],
)
def test_alert_target_is_chosen_by_budget_scope(tenant, notify, defaults, expected):
    world = CostWorld(on_missed=JOB_URL)
    for scope, target in defaults.items():
        world.do(c.SetWebhooks(tenant=scope, hooks=WebhookTargets(on_missed=target), **WHO))
    world.budget(tenant, 100, notify=notify)
    world.spend(usd(80))
    assert [(row.tenant, row.target) for row in rows(world)] == [(tenant, target) for target in expected]


@pytest.mark.gate
def test_parent_budget_alert_ignores_spending_above_tenant_cap():
    world = CostWorld()
    world.budget("", 100, notify=FLEET_URL, all_jobs=False)
    world.budget("a", 10, notify=URL, parent="all")
    world.spend(usd(500))
    assert [row.target for row in rows(world)] == [URL]
    world.budget("b", 100, parent="all")
    world.spend(usd(70), "b")
    assert [(row.target, row.what, row.spent) for row in rows(world)[1:]] == [(FLEET_URL, "budget_warning", 80_000_000)]


def test_budget_alert_is_not_resent_after_restore():
    world = with_budget()
    world.spend(usd(80))
    world.restore()
    world.budget("a", 100, notify=URL)
    assert sent(world) == ["warning"]


def test_nothing_is_sent_below_level_3():
    world = CostWorld(level=2, on_missed=JOB_URL)
    world.budget("a", 100)
    world.spend(usd(100))
    assert sent(world) == []
