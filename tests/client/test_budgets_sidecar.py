"""Runs that spend from a budget of 1,000 tokens in a real sidecar."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress

import pytest
import tenure
from tenure.v1 import session_pb2

from tests.client.budget_helpers import cluster as cluster
from tests.client.budget_helpers import metric, serving, set_budget
from tests.services.api import DEADLINE_S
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
