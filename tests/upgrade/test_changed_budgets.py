"""An operator applies a budget while a worker process is in the middle of a run."""

from __future__ import annotations

import asyncio
import sys
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pytest
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2, job_pb2_grpc, session_pb2, session_pb2_grpc

from tests.upgrade.cluster import NOW, STOP_S
from tests.upgrade.fleet import JOB, Fleet, fleet_of

pytestmark = pytest.mark.process


async def apply_budget(fleet: Fleet, file: Path, tokens: int) -> str:
    """Apply a daily cap for all jobs, in a zone where it is noon now, and return the command's standard error."""
    zone = f"Etc/GMT{datetime.now(UTC).hour - 12:+}"
    text = f"budgets:\n  - {{name: all, tokens: {tokens}/day, all_jobs: true, zone: {zone}}}\njobs: []\n"
    await asyncio.to_thread(file.write_text, text)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "sidecar", "job", "apply", "-f", str(file), "--address", fleet.address,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    _, errors = await asyncio.wait_for(process.communicate(), STOP_S)
    assert process.returncode == 0, errors
    return errors.decode()


async def use(fleet: Fleet) -> tuple[int, int]:
    """Return the spent and the reserved model tokens of the budget."""
    async with grpc.aio.insecure_channel(fleet.address) as channel:
        stub = budget_pb2_grpc.BudgetServiceStub(channel)
        (budget,) = (await stub.ListBudgets(budget_pb2.ListBudgetsRequest(tenant="default"), timeout=STOP_S)).budgets
    return budget.uses[0].spent, budget.uses[0].reserved


async def test_a_first_budget_stops_and_counts_an_active_run(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        worker = await fleet.worker(NOW)
        await fleet.trigger()
        await worker.report()
        assert await apply_budget(fleet, tmp_path / "jobs.yaml", 5_000) == ""
        assert await worker.do("spend 52") == {"error": "OverBudget", "calls": 5}
        worker.send("return")
        await fleet.outcome("succeeded")
        assert await use(fleet) == (5_000, 0)


async def test_apply_warns_of_a_run_that_does_not_confirm(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet, grpc.aio.insecure_channel(fleet.address) as channel:
        opening = session_pb2.OpenSessionRequest(tenant="default", ttl_ms=60_000)
        session = (await session_pb2_grpc.SessionServiceStub(channel).OpenSession(opening, timeout=STOP_S)).session
        await fleet.trigger()
        claim = job_pb2.ClaimRunRequest(tenant="default", session_id=session.session_id, jobs=[JOB], wait_ms=10_000)
        run = (await job_pb2_grpc.JobServiceStub(channel).ClaimRun(claim, timeout=STOP_S)).run
        assert f"{run.run_id} of default/{JOB}" in await apply_budget(fleet, tmp_path / "jobs.yaml", 5_000)
