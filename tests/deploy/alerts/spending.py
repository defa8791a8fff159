"""Scenarios for the alerts about budgets, approvals and shared limits."""

from functools import partial

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import Cap, WhenSpent, Window
from sidecar.core.jobs.specification import ApprovalCondition, ApprovalPolicy, Overlap
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.server.budget_metrics import BUDGETS_MAX
from sidecar.server.limit_metrics import LIMITS_MAX
from tests.core.job_world import WHO
from tests.deploy.alerts.fleet import JOB, MINUTE_MS, every, scenario
from tests.deploy.alerts.jobs import QUOTED, job_alert, late
from tests.deploy.alerts.recording import alert


def set_budget(fleet, tenant="t", name="models", unit=Unit.USD_MICROS, **options):
    spec = c.BudgetSpec(caps=(Cap(unit, Window.DAY, 1_000),), owner="finance", **options)
    fleet.do(c.SetBudget(tenant=tenant, name=name, spec=spec, actor="ann"))


def crowd(fleet, count):
    """Return the tenants and names of entries that take all series, in the run that is beyond the cap."""
    return [] if fleet.has_series else [(f"a{number}", "idle") for number in range(count)]


def spend(fleet, amount, tenant="t", **options):
    for other in crowd(fleet, BUDGETS_MAX):
        set_budget(fleet, *other)
    fleet.join()
    fleet.expect(after=1)
    set_budget(fleet, tenant, **options)
    fleet.define(budget="models")
    fleet.handlers[JOB] = partial(c.CompleteRun, spent=Cost(amount, amount))
    fleet.trigger()
    fleet.work()


def raise_budget(fleet, tenant="t", unit="usd_micros"):
    fleet.do(c.RaiseBudget(tenant=tenant, name="models", by=Cost(**{unit: 100_000}), for_ms=60 * MINUTE_MS, **WHO))


def budget_alert(name, severity, summary, tenant="t"):
    labels = {"budget": "models", "owner": "finance"} | ({"tenant": tenant} if tenant else {})
    return alert(
        name, severity, summary, "tenure budget ls" + (" --tenant t" if tenant else ""), labels, page="budgets"
    )


def nearly_spent(percent, tenant="t"):
    return budget_alert("BudgetNearlySpent", "warning", f"budget models is {percent}% spent", tenant)


EXHAUSTED = budget_alert("BudgetSpent", "critical", "jobs are blocked because budget models is exhausted")


@scenario("BudgetNearlySpent")
def fleet_nearly_spends_its_tokens(fleet):
    spend(fleet, 400, tenant="", unit=Unit.TOKENS)
    fleet.expect(after=1)
    fleet.trigger()
    fleet.expect(nearly_spent(80, tenant=""), after=1)
    raise_budget(fleet, "", "tokens")
    fleet.expect(after=1)


@scenario("BudgetNearlySpent", "BudgetSpent", "JobLate", beyond_cap=True)
def work_waits_for_budget(fleet):
    spend(fleet, 1_000)
    fleet.trigger()
    fleet.expect(nearly_spent(100), after=4)
    fleet.expect(nearly_spent(100), EXHAUSTED, late(fleet.has_series, "6m 0s"), after=2)
    raise_budget(fleet)
    fleet.expect(after=1)


@scenario("BudgetNearlySpent", "BudgetSpent", beyond_cap=True)
def new_budget_skips_work(fleet):
    spend(fleet, 1_000, when_spent=WhenSpent.SKIP)
    fleet.define(schedule=every(4), budget="models")
    fleet.expect(nearly_spent(100), EXHAUSTED, after=2)
    raise_budget(fleet)
    fleet.expect(after=10)
    fleet.restart("n1")
    fleet.expect(after=2)


@scenario("CostNotReported", beyond_cap=True)
def runs_report_no_cost(fleet):
    summary = "{} has a budget and reports no cost"
    firing = job_alert(
        fleet.has_series,
        "CostNotReported",
        "warning",
        summary,
        f"tenure job show {QUOTED}",
        "tenure job ls --tenant t --json",
    )
    set_budget(fleet)
    fleet.join()
    fleet.define(budget="models")
    fleet.define("healthy-silent", budget="models")
    for name in (JOB, JOB, "healthy-silent"):
        fleet.trigger(name)
    fleet.expect(after=1)
    fleet.trigger()
    fleet.expect(firing, after=1)
    for remedy in ({"budget": "models", "free": True}, {"budget": ""}):
        fleet.define(**remedy)
        fleet.expect(after=1)
        fleet.define(budget="models")
        fleet.expect(firing, after=1)
    fleet.handlers[JOB] = partial(c.CompleteRun, spent=Cost(1))
    fleet.trigger()
    fleet.expect(after=1)


def approve_oldest(fleet):
    oldest = next(fleet.machine.approvals(["t"]))
    fleet.do(c.DecideApproval(tenant="t", approval=oldest.question.approval, decision=c.Decision.APPROVE, **WHO))


def neglect_approval(fleet):
    fleet.expect(after=14)
    fleet.expect(
        job_alert(
            fleet.has_series, "ApprovalWaits", "warning", "{} waits for an approval", "tenure approval ls --tenant t"
        ),
        after=2,
    )
    fleet.handlers.clear()
    approve_oldest(fleet)
    fleet.expect(after=1)


@scenario("ApprovalWaits", beyond_cap=True)
def prompt_approvers_leave(fleet):
    fleet.join()
    fleet.define(approval=ApprovalPolicy(required=ApprovalCondition.ALWAYS), overlap=Overlap.ALLOW, concurrent_max=5)
    fleet.trigger()
    for _ in range(2):  # A request is always open, but none for long.
        fleet.wait(9)
        fleet.trigger()
        approve_oldest(fleet)
    neglect_approval(fleet)


@scenario("ApprovalWaits", beyond_cap=True)
def action_waits_for_approval(fleet):
    fleet.join()
    fleet.define()
    action = c.ActionRequest(key="k", function="refund", arguments="{}")
    fleet.handlers[JOB] = partial(c.FailRun, error="", retryable=True, actions=(action,))
    fleet.trigger()
    neglect_approval(fleet)


def back_off(fleet, subject, labels):
    hold = partial(c.HoldSharedLimit, tenant="t", name="openai", held_by="agent")
    for _ in range(4):
        fleet.do(hold(for_ms=70_000))
        fleet.expect(after=5)
    fleet.do(hold(for_ms=23 * MINUTE_MS))
    fleet.expect(after=15)
    summary = f"{subject} is backing off most of the time"
    fleet.expect(
        alert("SharedLimitHeld", "warning", summary, "tenure limit ls --tenant t", labels, page="budgets"), after=7
    )
    fleet.expect(after=7)


@scenario("SharedLimitHeld", beyond_cap=True)
def provider_is_overloaded(fleet):
    for tenant, name in (*crowd(fleet, LIMITS_MAX), ("t", "openai")):
        fleet.do(c.SetSharedLimit(tenant=tenant, name=name, actor="ann", runs_max=5))
    back_off(fleet, "limit openai", {"tenant": "t", "limit": "openai"})


@scenario("SharedLimitHeld")
def provider_without_maximum_is_overloaded(fleet):
    fleet.delete("healthy-1")  # Nothing else moves the cluster's time on.
    fleet.delete("healthy-2")
    back_off(fleet, "a limit without a maximum", {"tenant": "t"})
