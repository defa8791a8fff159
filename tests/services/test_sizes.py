"""Thousands of customers: reads take turns with other work, and full tables lose nothing silently."""

import asyncio
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry
from tenure.v1 import budget_pb2, budget_pb2_grpc, cluster_pb2, job_pb2, lease_pb2

from sidecar.core import commands as c
from sidecar.core.jobs.specification import ApprovalCondition, ApprovalPolicy
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Reason, SwitchIsSet
from sidecar.server import budget_metrics
from sidecar.services.calls.caller import Access, Peer
from sidecar.services.translate import webhooks
from tests.core.cost_world import CostWorld, usd
from tests.core.extensions.budget_helpers import budget
from tests.core.job_world import DAY_MS, WHO, World
from tests.services.api import DEADLINE_S
from tests.services.filling import put
from tests.services.overview.reading import overview
from tests.services.work import apply, definition, machine, trigger
from tests.support.call_counts import count_lines, counting_calls
from tests.support.notifying import Notifying
from tests.support.waiting import eventually

ASKING = ApprovalPolicy(required=ApprovalCondition.ALWAYS, notify="https://hooks.example/in")


async def most_per_turn(work, function):
    """Return the result of ``work``, and the most calls of a function in one turn of the event loop."""
    task = asyncio.ensure_future(work)
    most = 0
    with counting_calls() as calls:
        while not task.done():
            await asyncio.sleep(0)
            most = max(most, calls.pop(function, 0))
    return task.result(), most


@pytest.mark.slow
async def test_reads_take_turns_with_other_work(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    for number in range(200):
        for tenant in ("", "default", "other"):
            put(cluster, budget(f"b{number}", 0 if number == 199 else 1, tenant))
    await apply(stubs, *(definition(f"j{number}") for number in range(200)))

    stub = budget_pb2_grpc.BudgetServiceStub(stubs.channel)
    listed, most = await most_per_turn(stub.ListBudgets(budget_pb2.ListBudgetsRequest(), timeout=60), "Budget.at")
    assert len(listed.budgets) == 600 and 0 < most <= 200
    seen, most = await most_per_turn(overview(cluster), "Budget.at")
    assert (seen.budgets_total, seen.budgets[0].name) == (600, "b199") and 0 < most <= 200
    assert "3 budgets exhausted" in [each.text for each in seen.attention]
    seen, most = await most_per_turn(overview(cluster, page_size=200), "Overviews._summary")
    assert len(seen.jobs) == 200 and 0 < most <= 50
    runtime = cluster[0].runtime
    metrics = budget_metrics.BudgetMetrics(CollectorRegistry(), lambda: machine(cluster), runtime.clock.wall_ms, 1)
    runtime.metrics.before_scrape.append(metrics.scan)
    _, most = await most_per_turn(runtime.metrics.render_async(), "Budget.at")
    assert 0 < most <= 200


def call_together(cluster, count, name, request, *writer):
    """Start calls in one turn of the event loop, as after a read barrier that has taken long."""
    api = cluster[0].api
    operation = api.operations[name]
    caller = api.admission.admit(operation, request, Peer("unix:", Access("ann", Role.OPERATOR, "")), 60_000)
    return asyncio.gather(*(operation.serve(request, caller, *writer) for _ in range(count)), return_exceptions=True)


async def test_concurrent_reads_share_their_turns(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    for number in range(50):
        put(cluster, budget(f"b{number}", 1, "default"))
    calls = call_together(cluster, 6, "ListBudgets", budget_pb2.ListBudgetsRequest())
    pages, most = await most_per_turn(calls, "Budgets._describe")
    assert [len(page.budgets) for page in pages] == [50] * 6 and 0 < most <= 3

    await apply(cluster.stubs(), definition("j"))
    row = await trigger(cluster.stubs(), "j")
    request = job_pb2.GetOccurrenceRequest(
        tenant="default", job="j", due_wall_ms=row.due_wall_ms, sequence=row.sequence
    )
    answers, most = await most_per_turn(call_together(cluster, 60, "GetOccurrence", request), "Views.occurrence_at")
    assert all(each.occurrence.job == "j" for each in answers) and 0 < most <= 40


async def test_observers_share_a_message_and_take_turns(cluster):
    written = []

    async def write(message, _):
        written.append(message)
        raise ConnectionError

    request = lease_pb2.ObserveLeaseRequest(tenant="default", name="leader")
    calls = call_together(cluster, 200, "ObserveLease", request, SimpleNamespace(write=write))
    _, most = await most_per_turn(calls, "Leases._observe")
    assert len(written) == 200 and 0 < most <= 80
    assert len(set(map(id, written))) == 3


def test_further_budgets_share_their_series(monkeypatch):
    monkeypatch.setattr(budget_metrics, "NAMED_PER_TENANT_MAX", 1)
    world = CostWorld(level=LEVEL, budget="spent")
    for name in ("first", "spent", "last"):
        world.do(budget(name, tenant="a"))
    world.budget("a", 100)
    world.spend(usd(1))
    assert world.start() is None
    registry = CollectorRegistry()
    list(budget_metrics.BudgetMetrics(registry, lambda: world.machine, lambda: world.machine.stamp_wall_ms, 0).scan())
    found = {each.name: {one.labels["budget"]: one.value for one in each.samples} for each in registry.collect()}
    assert found["tenure_budget_waiting"] == {"a": 0, "(one of many)": 1}
    assert found["tenure_budget_spent"] == {"a": 1, "(one of many)": 1}


@pytest.mark.slow
def test_approvals_due_together_all_reach_the_webhook():
    world = Notifying(level=LEVEL)
    for number in range(10_000):
        world.define(f"j{number}", approval=ASKING)
        world.do(c.TriggerJob(tenant="t", name=f"j{number}", **WHO))
    world.run(60, step_ms=2_000)
    assert len(world.delivered) == 10_000 and not world.machine.notifications


def test_counting_a_jobs_calls_skips_other_jobs():
    world = Notifying(level=LEVEL)
    world.serve(world.join(), jobs=("*",))
    calls = tuple(c.ActionRequest(key, "send", "{}") for key in "ab")
    lines = []
    for number in range(10):
        world.define(f"j{number}")
        world.do(c.TriggerJob(tenant="t", name=f"j{number}", **WHO))
        (run,) = world.machine.runs_of_job("t", "")
        world.do(
            c.FailRun(
                error="", retryable=True, tenant="t", session=run.session, run=run.run, token=run.token, actions=calls
            )
        )
        lines.append(count_lines(lambda: world.machine.count_approvals(["t"], "j0"), "sidecar/core"))
    assert lines[2] == lines[-1] and world.machine.count_approvals(["t"], "j0") == 2


async def test_status_reports_dropped_notifications_for_a_day(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    put(cluster, c.SetQuotas(tenant="default", most=(("notifications", 1),), **WHO))
    for name in "abc":
        await apply(stubs, definition(name, approval={"required": int(ASKING.required), "notify": "missing"}))
        await trigger(stubs, name)
    status = await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S)
    assert any("default has dropped 2 notifications" in each and "its quota" in each for each in status.warnings)
    assert not list(webhooks.warn_of_drops(machine(cluster), "other", status.wall_ms))
    assert not list(webhooks.warn_of_drops(machine(cluster), "", status.wall_ms + 2 * DAY_MS))


@pytest.mark.parametrize("tenant", ["t", ""])
@pytest.mark.parametrize("role", [Role.AGENT, Role.OPERATOR])
def test_full_table_of_pauses_admits_a_wider_kill(tenant, role):
    world = World(c.Limits(switches_max=1), level=LEVEL)
    world.switch(c.SwitchMode.PAUSE)
    world.define("k")
    assert world.do(c.SetSwitch(mode=c.SwitchMode.PAUSE, tenant="t", job="k", **WHO)).reason is Reason.SWITCHES_FULL
    kill = c.SetSwitch(mode=c.SwitchMode.KILL, tenant=tenant, job="", **WHO)
    assert isinstance(
        world.do(kill, Author(identity="ann", role=role, address="", call="SetSwitch", object="")), SwitchIsSet
    )
