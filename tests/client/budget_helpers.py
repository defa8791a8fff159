"""A real cluster with a budget, its metrics, and a worker that spends from it."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest
import tenure
from prometheus_client import CollectorRegistry
from tenure.v1 import budget_pb2, budget_pb2_grpc

from sidecar.core.kernel.levels import LEVEL
from sidecar.server.budget_metrics import BudgetMetrics
from tests.services.api import DEADLINE_S
from tests.services.cluster import running_cluster
from tests.services.work import apply, definition, trigger
from tests.support.waiting import eventually


async def set_budget(stubs, name="lab", amount=1_000, unit="TOKENS", **spec):
    """Set a daily budget. It is now noon in its zone, so its window does not end during a test."""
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
