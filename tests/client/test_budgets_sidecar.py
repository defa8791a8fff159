"""Runs that spend from a budget of 1,000 tokens in a real sidecar."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime

import pytest
import tenure
from prometheus_client import CollectorRegistry
from tenure.v1 import budget_pb2, budget_pb2_grpc, session_pb2

from sidecar.core.kernel.levels import LEVEL
from sidecar.server.budget_metrics import BudgetMetrics
from tests.services.api import DEADLINE_S
from tests.services.cluster import running_cluster
from tests.services.work import apply, definition, trigger
from tests.support.waiting import eventually

DIES = """
import os, signal, sys, tenure
with tenure.connect_sync(sys.argv[1], disconnect_grace_ms=100) as client:
    @client.job("ask")
    def ask(run):
        with run.reserve(tokens=300):
            os.kill(os.getpid(), signal.SIGKILL)
    client.work()
"""


async def set_budget(stubs, name="lab", amount=1_000, unit="TOKENS", **spec):
    """For a day, in a zone where it is noon now: no window ends during a test."""
    caps = [{"unit": f"BUDGET_UNIT_{unit}", "window": "BUDGET_WINDOW_DAY", "amount": amount}]
    spec |= {"caps": caps, "zone": f"Etc/GMT{datetime.now(UTC).hour - 12:+}", "owner": "ann"}
    request = budget_pb2.SetBudgetRequest(tenant="default", name=name, spec=spec, actor="ann", reason="test")
    await budget_pb2_grpc.BudgetServiceStub(stubs.channel).SetBudget(request, timeout=DEADLINE_S)


@pytest.fixture
async def cluster(folder):
    async with running_cluster(folder) as running:
        await eventually(lambda: running[0].runtime.proposer.machine.level == LEVEL)
        stubs = running.stubs()
        await set_budget(stubs, when_spent="WHEN_SPENT_SKIP")
        await apply(stubs, definition("ask", budget="lab", estimated_tokens=100, retry={"attempts_max": 1}))
        await trigger(stubs, "ask")
        yield running


def metric(cluster, name):
    registry = CollectorRegistry()
    runtime = cluster[0].runtime
    list(BudgetMetrics(registry, lambda: runtime.proposer.machine, runtime.clock.wall_ms, 10).scan())
    return sum(each.value for family in registry.collect() for each in family.samples if each.name == f"tenure_{name}")


@asynccontextmanager
async def serving(cluster, handler, **options):
    async with tenure.connect(cluster[0].socket, **options) as client:
        client.job("ask")(handler)
        working = asyncio.create_task(client.work(finish_timeout=0))
        try:
            yield client
        finally:
            client.stop_work()
            await working


@pytest.mark.gate
async def test_concurrent_calls_wait_and_use_up_the_budget(cluster):
    async def handler(run):
        async def call():
            with suppress(tenure.OverBudget):
                async with run.reserve(tokens=400, wait=600) as reserved:
                    await run.checkpoint("at work")
                    reserved.settle(tokens=100)

        await asyncio.gather(*(call() for _ in range(10)))

    async with serving(cluster, handler) as client:
        await eventually(lambda: metric(cluster, "job_spent_total") and not metric(cluster, "budget_reserved"), 60)
        job = await client.get_job("ask")
    assert job.cost.tokens == job.recent[0].cost.tokens == metric(cluster, "budget_spent") == 700
    assert metric(cluster, "budget_allowed") == 1_000


@pytest.mark.gate
async def test_spend_loop_without_reservations_is_stopped(cluster):
    async def handler(run):
        while True:
            run.spend(tokens=600)
            await run.checkpoint("at work")

    def waits_for_the_budget():
        (row,) = cluster[0].runtime.proposer.machine.occurrences("default", "ask", None, 10)
        return row.attempt == 1 and row.wait is not None and row.wait.spent

    async with serving(cluster, handler):
        await eventually(waits_for_the_budget, 60)
    assert metric(cluster, "budget_skipped_total") == 0  # a trigger waits, although the budget's policy is to skip


@pytest.mark.process
async def test_the_reservation_of_a_killed_agent_counts_as_spent(cluster):
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", DIES, cluster[0].socket)
    assert await asyncio.wait_for(process.wait(), 120) == -9
    await eventually(lambda: metric(cluster, "budget_in_doubt") >= 300, 60)
    assert metric(cluster, "budget_spent") == metric(cluster, "budget_in_doubt")
    assert not metric(cluster, "budget_reserved")


async def test_an_agent_that_outlives_its_session_settles_its_run(cluster):
    runs = []

    async def handler(run):
        run.spend(tokens=30)
        runs.append(run)
        await asyncio.Event().wait()

    async with serving(cluster, handler):
        await eventually(lambda: runs, 60)
        close = session_pb2.CloseSessionRequest(tenant="default", session_id=runs[0].session_id)
        await cluster.stubs().session.CloseSession(close, timeout=DEADLINE_S)
        await eventually(lambda: metric(cluster, "budget_spent") == 30, 60)
        assert not metric(cluster, "budget_in_doubt")


@pytest.mark.gate
async def test_disconnected_run_stops_after_spending_its_allowance(cluster):
    runs = []
    back = asyncio.Event()

    async def handler(run):
        runs.append(run)
        await back.wait()

    async with serving(cluster, handler, timeout=2, ttl_ms=120_000, disconnect_grace_ms=60_000, switch_staleness=120):
        await eventually(lambda: runs, 60)
        await cluster[0].stop()
        with pytest.raises((tenure.Unavailable, tenure.Indefinite)):
            for _ in range(20):
                async with runs[0].reserve(tokens=9):
                    pass
        await cluster[0].start()
        back.set()
        await eventually(lambda: metric(cluster, "budget_spent") == 99, 60)


async def test_open_reservation_survives_a_lowered_cap(cluster):
    entered = asyncio.Event()
    lowered = asyncio.Event()
    outcomes = []

    async def handler(run):
        async with run.reserve(tokens=400) as reserved:
            entered.set()
            await lowered.wait()
            reserved.settle(tokens=350)
        try:
            async with run.reserve(tokens=1):
                outcomes.append("reserved")
        except tenure.OverBudget:
            outcomes.append("stopped")

    async with serving(cluster, handler):
        await asyncio.wait_for(entered.wait(), 60)
        assert metric(cluster, "budget_reserved") > 400
        await set_budget(cluster.stubs(), amount=300)
        await eventually(lambda: metric(cluster, "budget_reserved") == 400, 60)
        lowered.set()
        await eventually(lambda: outcomes and not metric(cluster, "budget_reserved"), 60)
    assert (outcomes, metric(cluster, "budget_spent")) == (["stopped"], 350)
