"""The rules for estimates, free jobs and caps, with a real worker process."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import grpc
import pytest
import tenure
from tenure.v1 import budget_pb2, budget_pb2_grpc

from sidecar.dev.processes import tie_to_parent
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, program_environment
from tests.upgrade.fleet import Fleet, close_sessions_of, fleet_of

pytestmark = pytest.mark.process

SPENDER = str(Path(__file__).with_name("spender.py"))


class Bench:
    """A sidecar and one process of spender.py."""

    def __init__(self, fleet: Fleet, worker: asyncio.subprocess.Process, channel: grpc.aio.Channel) -> None:
        self.fleet = fleet
        self.worker = worker
        self._budgets = budget_pb2_grpc.BudgetServiceStub(channel)

    async def share_a_dollar(self) -> None:
        """Set a budget for all jobs, in a zone where it is noon now, so that its window outlasts the test."""
        caps = [{"unit": "BUDGET_UNIT_USD_MICROS", "window": "BUDGET_WINDOW_DAY", "amount": 1_000_000}]
        spec: Any = {"caps": caps, "all_jobs": True, "zone": f"Etc/GMT{datetime.now(UTC).hour - 12:+}"}
        request = budget_pb2.SetBudgetRequest(tenant="default", name="team", spec=spec, actor="ann", reason="test")
        await self._budgets.SetBudget(request, timeout=STOP_S)

    async def spent(self) -> int:
        listed = await self._budgets.ListBudgets(budget_pb2.ListBudgetsRequest(tenant="default"), timeout=STOP_S)
        return int(listed.budgets[0].uses[0].spent)

    async def start(self, name: str, *calls: Any, **options: Any) -> None:
        await self.fleet.apply(f"spend-{name}", payload=list(calls), **options)
        await self.fleet.client.trigger_job(f"spend-{name}")

    async def outcome(self, name: str) -> tenure.OccurrenceInfo:
        async def ended() -> bool:
            return bool((await self.fleet.client.occurrences(f"spend-{name}"))[0].ended_wall_ms)

        await eventually(ended, STOP_S, f"{name} has ended")
        return (await self.fleet.client.occurrences(f"spend-{name}"))[0]

    async def run(self, name: str, *calls: Any, **options: Any) -> tenure.OccurrenceInfo:
        await self.start(name, *calls, **options)
        return await self.outcome(name)

    async def bill(self) -> list[Any]:
        """Stop the worker, and return its paid calls."""
        if self.worker.returncode is None:
            self.worker.kill()
        return [json.loads(line) for line in (await self.worker.communicate())[0].splitlines()]


@asynccontextmanager
async def bench_of(folder: Path) -> AsyncIterator[Bench]:
    async with fleet_of(NOW, folder) as fleet, grpc.aio.insecure_channel(fleet.address) as channel:
        environment = os.environ | program_environment(NOW)
        command = tie_to_parent([sys.executable, SPENDER, fleet.address])
        bench = Bench(
            fleet,
            await asyncio.create_subprocess_exec(*command, env=environment, stdout=asyncio.subprocess.PIPE),
            channel,
        )
        try:
            yield bench
        finally:
            await bench.bill()


async def test_the_bill_of_all_attempts_stays_within_the_cap_without_a_budget(tmp_path: Path) -> None:
    async with bench_of(tmp_path) as bench:
        ended = await bench.run("dear", *[("call", {"usd": 0.1})] * 3, ("fail", {}), max_cost_micros=550_000)
        assert (ended.state, ended.reason, ended.attempt, ended.cost.usd_micros) == ("failed", "over_cap", 2, 500_000)
        assert "Raise max_cost_micros" in ended.error
        assert await bench.bill() == [{"usd": 0.1}] * 5


async def test_only_jobs_with_a_cost_use_a_shared_budget(tmp_path: Path) -> None:
    async with bench_of(tmp_path) as bench:
        await bench.share_a_dollar()
        assert (await bench.run("ping")).state == "succeeded"
        assert (await bench.run("broken", ("fail", {}))).state == "failed"
        assert (await bench.run("local", ("spend", {"usd": 0, "tokens": 5}))).state == "succeeded"
        assert await bench.spent() == 0

        await bench.run("unpriced", ("call", {"tokens": 5}))
        assert await bench.spent() == 10_000

        await bench.run("all", ("call", {"usd": 0.99}))
        assert (await bench.run("free", free=True)).state == "succeeded"
        await bench.start("cheat", ("call", {"usd": 0.01}), free=True)

        async def is_deferred() -> bool:
            return (await bench.fleet.client.occurrences("spend-cheat"))[0].state == "retrying"

        await eventually(is_deferred, STOP_S)
        assert await bench.bill() == [{"tokens": 5}, {"usd": 0.99}] and await bench.spent() == 1_000_000


async def test_a_first_run_that_is_killed_is_charged_its_reservation(tmp_path: Path) -> None:
    async with bench_of(tmp_path) as bench:
        await bench.share_a_dollar()
        await bench.start("new", ("die", {"usd": 0.002}), on_holder_loss="skip")
        await asyncio.wait_for(bench.worker.wait(), STOP_S)
        await close_sessions_of(bench.worker.pid, bench.fleet.address)
        assert (await bench.outcome("new")).state == "unknown"
        assert await bench.bill() == [{"usd": 0.002}] and 2_000 <= await bench.spent() <= 4_000
