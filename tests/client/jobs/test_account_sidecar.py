"""A run's cost as a real sidecar reports it, during the run and after each kind of ending."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager

import pytest
import tenure
from tenure._jobs import account
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2, session_pb2

from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED
from tests.client.budget_helpers import metric, serving, set_budget
from tests.services.api import DEADLINE_S
from tests.services.cluster import running_cluster
from tests.services.work import apply, definition, get_job, last, trigger
from tests.support.waiting import eventually

SPENDS = """
import asyncio, sys, tenure
async def main():
    async with tenure.connect(sys.argv[1], disconnect_grace_ms=100) as client:
        @client.job("ask")
        async def ask(run):
            run.spend(tokens=10)
            async with run.reserve(tokens=20):
                pass
            async with run.reserve(tokens=40):
                await asyncio.Event().wait()
        await client.work()
asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def short_interval(monkeypatch):
    monkeypatch.setattr(account, "REPORT_INTERVAL_S", 0.01)


@asynccontextmanager
async def triggered(folder, *, level=LEVEL, budget="lab"):
    async with running_cluster(folder, feature_level_max=level) as cluster:
        await eventually(lambda: cluster[0].runtime.proposer.machine.level == level)
        if budget:
            await set_budget(cluster.stubs())
        job = definition("ask", budget=budget, estimated_tokens=100 if budget else 0, retry={"attempts_max": 1})
        await apply(cluster.stubs(), job)
        await trigger(cluster.stubs(), "ask")
        yield cluster


def budgets(cluster):
    return budget_pb2_grpc.BudgetServiceStub(cluster.stubs().channel)


def booked(cluster):
    return tuple(metric(cluster, f"budget_{name}") for name in ("spent", "in_doubt", "reserved"))


async def spend_with_doubt(run):
    run.spend(tokens=10)
    async with run.reserve(tokens=20):
        pass  # never settled


async def lose(cluster, run):
    close = session_pb2.CloseSessionRequest(tenant="default", session_id=run.session_id)
    await cluster.stubs().session.CloseSession(close, timeout=DEADLINE_S)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("level", "budget", "expected"),
    [(LEVEL, "lab", (30, 20, 70)), (OLDEST_SERVED, "lab", (30, 20, 70)), (LEVEL, "", (0, 0, 0))],
)
async def test_the_cost_shows_while_the_run_continues_and_is_counted_once(folder, level, budget, expected):
    finish = asyncio.Event()

    async def handler(run):
        await spend_with_doubt(run)
        await finish.wait()

    async with triggered(folder, level=level, budget=budget) as cluster, serving(cluster, handler):
        stubs = cluster.stubs()
        await eventually(lambda: metric(cluster, "job_spent_total") == 30, 60)
        assert booked(cluster) == expected
        assert (await get_job(stubs, "ask")).cost.total.tokens == (await last(stubs, "ask")).cost.tokens == 30
        finish.set()
        await eventually(lambda: not cluster[0].runtime.proposer.machine.runs("default", "", 0, 1), 60)
        assert booked(cluster) == (*expected[:2], 0)
        cost = (await get_job(stubs, "ask")).cost
        assert cost.total.tokens == (await last(stubs, "ask")).cost.tokens == 30
        assert cost.estimate.tokens == 10


@pytest.mark.gate
@pytest.mark.parametrize("ending", ["success", "failure", "deferral", "interrupt", "loss"])
async def test_unconfirmed_cost_persists_until_operator_settles_it(folder, ending):
    runs = []

    async def handler(run):
        await spend_with_doubt(run)
        await eventually(lambda: booked(cluster)[1] == 20, 60)
        await run.reserve(tokens=40).__aenter__()  # still open when the run ends
        runs.append(run)
        if ending in ("failure", "deferral"):
            raise tenure.NotNow(after=3_600) if ending == "deferral" else tenure.Permanent("broken")
        if ending != "success":
            await asyncio.Event().wait()

    async with triggered(folder) as cluster, serving(cluster, handler):
        await eventually(lambda: runs, 60)
        (run,) = runs
        if ending == "interrupt":
            request = job_pb2.InterruptRunRequest(tenant="default", run_id=run.run_id, actor="ann", reason="test")
            await cluster.stubs().job.InterruptRun(request, timeout=DEADLINE_S)
        elif ending == "loss":
            await apply(cluster.stubs(), definition("ask", budget="lab", selector=[{"key": "no", "values": ["agent"]}]))
            await lose(cluster, run)
        await eventually(lambda: booked(cluster) == (70, 60, 0), 60)
        (budget,) = (await budgets(cluster).ListBudgets(budget_pb2.ListBudgetsRequest(), timeout=DEADLINE_S)).budgets
        assert [(each.run_id, each.reported.tokens, each.in_doubt.tokens) for each in budget.unsettled] == [
            (run.run_id, 10, 60)
        ]
        settle = budget_pb2.SettleRunRequest(
            tenant="default", run_id=run.run_id, spent={"tokens": 25}, actor="ann", reason="bill"
        )
        await budgets(cluster).SettleRun(settle, timeout=DEADLINE_S)
        assert booked(cluster) == (25, 0, 0)
        assert (await get_job(cluster.stubs(), "ask")).cost.total.tokens == 25
        assert metric(cluster, "job_spent_total") - metric(cluster, "job_refunded_total") == 25


@pytest.mark.process
@pytest.mark.parametrize(("budget", "expected"), [("lab", (100, 90, 0)), ("", (0, 0, 0))])
async def test_killed_agent_leaves_reported_and_unconfirmed_cost(folder, budget, expected):
    async with triggered(folder, budget=budget) as cluster:
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", SPENDS, cluster[0].socket)
        try:
            await eventually(lambda: metric(cluster, "job_spent_total") == 30, 120)
        finally:
            process.kill()
            await process.wait()
        await eventually(lambda: not cluster[0].runtime.proposer.machine.runs("default", "", 0, 1), 60)
        assert (booked(cluster), metric(cluster, "job_spent_total")) == (expected, 30)


@pytest.mark.gate
@pytest.mark.parametrize("money", [{}, {"usd": 0}], ids=["no money", "zero dollars"])
async def test_free_job_tokens_do_not_charge_exhausted_usd_budget(folder, money):
    async def handler(run):
        if not metric(cluster, "budget_spent"):
            run.spend(usd=0.001)
            return
        for total in (300, 600, 900):
            run.spend(tokens=300, **money)
            await eventually(lambda total=total: machine.run(run.run_id).share.spent.tokens == total, 60)

    async with triggered(folder, budget="") as cluster:
        machine = cluster[0].runtime.proposer.machine
        await set_budget(cluster.stubs(), unit="USD_MICROS", all_jobs=True)
        async with serving(cluster, handler):
            await eventually(lambda: booked(cluster)[0] and not machine.runs("default", "", 0, 1), 60)
            exhausted = booked(cluster)
            await apply(cluster.stubs(), definition("ask", free=True, retry={"attempts_max": 1}))
            await trigger(cluster.stubs(), "ask")
            await eventually(lambda: not machine.runs("default", "", 0, 1), 60)
            ended = await last(cluster.stubs(), "ask")
        assert (ended.state, ended.cost) == (job_pb2.OCCURRENCE_STATE_SUCCEEDED, job_pb2.Cost(tokens=900))
        assert booked(cluster) == exhausted
