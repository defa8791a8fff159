"""The backend of each row: it signs the customers up, attends to their tasks, and checks the outcome."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import math
import statistics
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

import grpc.aio
import tenure
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2, job_pb2_grpc, session_pb2, session_pb2_grpc

from bench import peer_jobs, tenure_jobs
from bench.jobs import SETTLE_S, lateness_ms
from bench.load import read_cpu_s
from bench.programs import work
from bench.schedulers import NotMeasured, Scheduler
from bench.tenure_jobs import TENANT, TIMEOUT_S

CUSTOMERS_PER_FILE = 500
POLL_S = 1.0
# The tasks that are left count as missing once none has finished for this long.
STALLED_S = 90.0
# The time that is allowed for creating a task with a call of its own.
LEAD_PER_CALL_S = 0.004
T = TypeVar("T")


class Customers:
    """The names of the customers' tasks. Each budget has the name of its task."""

    def __init__(self, count: int) -> None:
        self.tasks = [f"task:{number}:news" for number in range(count)]
        self.disabled = set(self.tasks[0::10])
        self.asking = set(self.tasks[1::10])
        self.enabled = set(self.tasks) - self.disabled

    def find_faults(self, runs: Mapping[str, list[float]], approved_s: Mapping[str, float]) -> list[str]:
        """Judge the times at which each task ran, given when those that needed an approval got it."""
        faults = {
            "never ran": self.enabled - runs.keys(),
            "ran twice": {name for name, times in runs.items() if len(times) > 1},
            "ran while disabled": self.disabled & runs.keys(),
            "ran without approval": {name for name, times in runs.items() if min(times) < approved_s.get(name, 0)},
        }
        return [f"{len(names):,} {what}, such as {min(names)}" for what, names in faults.items() if names]


class Morning:
    """A morning of plain scheduled runs."""

    def __init__(self, scheduler: Scheduler, customers: Customers, options: argparse.Namespace) -> None:
        self.scheduler = scheduler
        self.customers = customers
        self.options = options
        self.approved_s: dict[str, float] = {}
        self.figures: dict[str, float] = {}

    async def sign_up(self) -> int:
        """Create the tasks, and return their due time."""
        due_s = self.choose_due_s(len(self.customers.tasks) * self.scheduler.lead_per_job_s)
        await self.scheduler.define(dict.fromkeys(self.customers.enabled, due_s))
        return due_s

    def choose_due_s(self, needed_s: float) -> int:
        due_s: int = math.ceil(time.time() + self.scheduler.lead_s + needed_s + self.options.lead)
        return due_s + -due_s % 60 if self.options.cron else due_s

    async def attend(self) -> None:
        """Do the backend's part while the tasks run."""

    async def find_faults(self) -> list[str]:
        return self.customers.find_faults(self.scheduler.notes("start"), self.approved_s)

    async def measure_restart(self) -> None:
        """Kill and restart a server, in a product that survives that."""

    async def measure(self) -> None:
        scheduler = self.scheduler
        started_cpu_s = scheduler.cpu_s()
        due_s = await self.sign_up()
        if (left_s := due_s - 0.5 - time.time()) < 0:
            raise NotMeasured(f"the tasks were created {-left_s:.0f} s too late: raise --lead")
        await asyncio.sleep(left_s)
        due_cpu_s = scheduler.cpu_s()
        await self._wait_for_tasks(due_s)
        await asyncio.sleep(SETTLE_S)
        late_ms = lateness_ms(dict.fromkeys(self.customers.enabled, due_s), scheduler.notes("start"))
        tasks_by_worker = [len(scheduler.notes("start", worker)) for worker in scheduler.workers]
        self.figures = {
            "last task, s": max(late_ms) / 1_000,
            "median task, s": statistics.median(late_ms) / 1_000,
            "CPU, s": scheduler.cpu_s() - due_cpu_s,
            "memory, MB": scheduler.memory_mb(),
            "busiest worker, %": 100 * max(tasks_by_worker) / len(self.customers.enabled),
            "CPU until due, s": due_cpu_s - started_cpu_s,
        } | self.figures

    async def _wait_for_tasks(self, due_s: float) -> None:
        while not self.customers.enabled <= (runs := self.scheduler.notes("start")).keys():
            if time.time() > max(map(min, runs.values()), default=due_s) + STALLED_S:
                return
            self.scheduler.require_running()
            await asyncio.gather(self.attend(), asyncio.sleep(POLL_S))


class SharingDbos(peer_jobs.Dbos):
    """DBOS with a queue that limits each worker to as many tasks as Tenure's workers have slots."""

    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        self.variables[work.OPTION] = str(tenure_jobs.SLOTS)
        await super().start(cleanup)


class Tenure(tenure_jobs.Tenure):
    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        await super().start(cleanup)
        self.backend = await cleanup.enter_async_context(tenure.connect(self.address))
        self.channel = await cleanup.enter_async_context(grpc.aio.insecure_channel(self.address))
        self.first_sessions = await self.list_sessions()

    async def list_sessions(self) -> set[str]:
        """Return the sessions of the workers and the backend."""
        stub = session_pb2_grpc.SessionServiceStub(self.channel)
        listed = await stub.ListSessions(session_pb2.ListSessionsRequest(tenant=TENANT), timeout=TIMEOUT_S)
        return {each.session_id for each in listed.sessions}

    async def has_only_successes(self) -> bool:
        request = job_pb2.ListOccurrencesRequest(tenant=TENANT, omit_plain_successes=True)
        while True:
            page = await job_pb2_grpc.JobServiceStub(self.channel).ListOccurrences(request, timeout=TIMEOUT_S)
            if page.occurrences or not page.next_page_token:
                return not page.occurrences
            request.page_token = page.next_page_token


class PlainMorning(Morning):
    """Tenure with the same work as DBOS."""

    scheduler: Tenure

    def __init__(self, folder: Path, customers: Customers, options: argparse.Namespace, checkout: Path | None) -> None:
        super().__init__(Tenure(folder, checkout=checkout), customers, options)

    async def find_faults(self) -> list[str]:
        faults = []
        # An unfinished occurrence could still run its task a second time.
        deadline_s = time.monotonic() + TIMEOUT_S
        while not await self.scheduler.has_only_successes():
            if time.monotonic() > deadline_s:
                faults.append("an occurrence did not succeed")
                break
            await asyncio.sleep(POLL_S)
        if lost := self.scheduler.first_sessions - await self.scheduler.list_sessions():
            faults.append(f"sessions lost: {len(lost)}")
        return faults + await super().find_faults()

    async def measure_restart(self) -> None:
        cluster = self.scheduler.cluster
        await asyncio.sleep(self.options.rest)
        leader = await cluster.wait_until_healthy()
        follower = next(process for node, process in cluster.nodes.items() if node != leader)
        await follower.kill()
        await follower.start()
        await cluster.wait_until_healthy()
        self.figures["CPU of a restart, s"] = read_cpu_s(follower.pid)


class BudgetMorning(PlainMorning):
    """Tenure with budgets and approvals, and a call for each budget and task."""

    def __init__(self, folder: Path, customers: Customers, options: argparse.Namespace, checkout: Path | None) -> None:
        super().__init__(folder, customers, options, checkout)
        self.scheduler.program = "bench.programs.morning_on_tenure"
        self.approved_s = dict.fromkeys(customers.asking, math.inf)

    async def sign_up(self) -> int:
        tasks = self.customers.tasks
        started_cpu_s = self.scheduler.cpu_s()
        await self._call_each(lambda name: self.scheduler.backend.set_budget(name, usd="5/month"), tasks)
        self.figures["CPU per set_budget, ms"] = (self.scheduler.cpu_s() - started_cpu_s) * 1_000 / len(tasks)
        due_s = self.choose_due_s(len(tasks) * LEAD_PER_CALL_S)
        await self._call_each(lambda name: self._create_task(name, due_s), tasks)
        return due_s

    async def _call_each(self, call: Callable[[T], Awaitable[object]], items: Iterable[T]) -> None:
        remaining = iter(items)

        async def drain() -> None:
            for item in remaining:
                await call(item)

        await asyncio.gather(*(drain() for _ in range(self.options.calls)))

    async def _create_task(self, name: str, due_s: int) -> None:
        options = tenure.JobOptions(
            owner="bench",
            runbook_url="https://example.org/bench",
            schedule=work.daily_cron(due_s),
            protected=True,
            budget=name,
            enabled=name in self.customers.enabled,
            payload={"asks": name in self.customers.asking},
        )
        if not self.options.cron:
            options |= {"schedule": "every 24h", "anchor": datetime.fromtimestamp(due_s, UTC)}
        await self.scheduler.backend.apply_job(name, **options)

    async def attend(self) -> None:
        await self._call_each(self._approve, await self.scheduler.backend.list_approvals("task:*"))

    async def _approve(self, request: tenure.ApprovalRequest) -> None:
        self.approved_s[request.job] = time.time()
        await self.scheduler.backend.decide_approval(request, approve=True)


class BulkMorning(BudgetMorning):
    """Tenure with budgets and approvals, defined with ``ApplyFile``, as ``tenure job apply`` does."""

    async def sign_up(self) -> int:
        tasks = self.customers.tasks
        due_s = self.choose_due_s(len(tasks) * self.scheduler.lead_per_job_s)
        stub = budget_pb2_grpc.BudgetServiceStub(self.scheduler.channel)
        for start in range(0, len(tasks), CUSTOMERS_PER_FILE):
            request = budget_pb2.ApplyFileRequest(tenant=TENANT, request_id=str(uuid.uuid4()))
            request.apply.actor = "bench"
            for name in tasks[start : start + CUSTOMERS_PER_FILE]:
                self._add_customer(request, name, due_s)
            await stub.ApplyFile(request, timeout=TIMEOUT_S)
        return due_s

    def _add_customer(self, request: budget_pb2.ApplyFileRequest, name: str, due_s: int) -> None:
        budget = request.budgets.add(tenant=TENANT, name=name, actor="bench", reason="sign-up")
        budget.spec.caps.add(
            unit=budget_pb2.BUDGET_UNIT_USD_MICROS, window=budget_pb2.BUDGET_WINDOW_MONTH, amount=5_000_000
        )
        spec = request.apply.jobs.add(tenant=TENANT, name=name, spec=tenure_jobs.daily(due_s)).spec
        spec.protected = True
        spec.budget = name
        spec.enabled = name in self.customers.enabled
        spec.payload = json.dumps({"asks": name in self.customers.asking}).encode()
