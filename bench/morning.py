"""Run one morning of a product whose customers each have a budget and a daily task, all due in the same second.

A tenth of the tasks are disabled. Another tenth ask for approval, which the backend gives at once. Tenure has three
nodes with default limits, and three workers of 64 slots. The workers note each finished task in a file.

Each task charges its budget. Those that ask do so in a step, and then make an effect. DBOS makes plain scheduled runs
of the enabled tasks, without budgets, steps or approvals.

CPU time and memory (PSS, after the last task) cover all servers and workers. The exit status is 1 if a task ran twice,
never, while disabled or before its approval, if a session was lost, or if a measurement failed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import math
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

import grpc.aio
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc, session_pb2, session_pb2_grpc

from bench import peer_jobs, tenure_jobs
from bench.clients import FAILURES, describe_error
from bench.command import (
    EXIT_FAILED,
    EXIT_SIGNALLED,
    at_least,
    check_cpu_load,
    comma_separated,
    parse_options,
    run_until_signal,
)
from bench.figures import format_markdown
from bench.jobs import SETTLE_S, format_cell, format_ratio, lateness_ms
from bench.programs import work
from bench.schedulers import NotMeasured, Scheduler, run_scheduler
from bench.tenure_jobs import TENANT, TIMEOUT_S

ROWS = {"tenure": "Tenure", "dbos": "DBOS"}
BACKEND_CALLS_MAX = 32
POLL_S = 1.0
# The tasks that are left count as missing once none has finished for this long.
STALLED_S = 90.0
# The time that is allowed for creating the tasks, as a multiple of the time that their budgets took.
LEAD_FACTOR = 2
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


async def call_each(call: Callable[[T], Awaitable[object]], items: Iterable[T]) -> None:
    remaining = iter(items)

    async def drain() -> None:
        for item in remaining:
            await call(item)

    await asyncio.gather(*(drain() for _ in range(BACKEND_CALLS_MAX)))


class Morning:
    """A morning of plain scheduled runs."""

    def __init__(self, scheduler: Scheduler, customers: Customers, options: argparse.Namespace) -> None:
        self.scheduler = scheduler
        self.customers = customers
        self.options = options
        self.approved_s: dict[str, float] = {}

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

    async def measure(self) -> dict[str, float]:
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
        return {
            "last task, s": max(late_ms) / 1_000,
            "median task, s": statistics.median(late_ms) / 1_000,
            "CPU, s": scheduler.cpu_s() - due_cpu_s,
            "memory, MB": scheduler.memory_mb(),
            "CPU until due, s": due_cpu_s - started_cpu_s,
        }

    async def _wait_for_tasks(self, due_s: float) -> None:
        while not self.customers.enabled <= (runs := self.scheduler.notes("start")).keys():
            if time.time() > max(map(min, runs.values()), default=due_s) + STALLED_S:
                return
            self.scheduler.require_running()
            await asyncio.gather(self.attend(), asyncio.sleep(POLL_S))


class Tenure(tenure_jobs.Tenure):
    program = "bench.programs.morning_on_tenure"

    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        await super().start(cleanup)
        self.backend = await cleanup.enter_async_context(tenure.connect(self.address))
        self._channel = await cleanup.enter_async_context(grpc.aio.insecure_channel(self.address))
        self.first_sessions = await self.list_sessions()

    async def list_sessions(self) -> set[str]:
        """Return the sessions of the workers and the backend."""
        stub = session_pb2_grpc.SessionServiceStub(self._channel)
        listed = await stub.ListSessions(session_pb2.ListSessionsRequest(tenant=TENANT), timeout=TIMEOUT_S)
        return {each.session_id for each in listed.sessions}

    async def has_only_successes(self) -> bool:
        request = job_pb2.ListOccurrencesRequest(tenant=TENANT, omit_plain_successes=True)
        while True:
            page = await job_pb2_grpc.JobServiceStub(self._channel).ListOccurrences(request, timeout=TIMEOUT_S)
            if page.occurrences or not page.next_page_token:
                return not page.occurrences
            request.page_token = page.next_page_token


class TenureMorning(Morning):
    scheduler: Tenure

    def __init__(self, folder: Path, customers: Customers, options: argparse.Namespace) -> None:
        super().__init__(Tenure(folder), customers, options)
        self.approved_s = dict.fromkeys(customers.asking, math.inf)

    async def sign_up(self) -> int:
        began_s = time.monotonic()
        await call_each(lambda name: self.scheduler.backend.set_budget(name, usd="5/month"), self.customers.tasks)
        due_s = self.choose_due_s(LEAD_FACTOR * (time.monotonic() - began_s))
        await call_each(lambda name: self._create_task(name, due_s), self.customers.tasks)
        return due_s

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
        await call_each(self._approve, await self.scheduler.backend.list_approvals("task:*"))

    async def _approve(self, request: tenure.ApprovalRequest) -> None:
        self.approved_s[request.job] = time.time()
        await self.scheduler.backend.decide_approval(request, approve=True)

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


class Mornings:
    """One run of the benchmark. It keeps partial results if ``run`` is cancelled."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.figures: dict[str, dict[int, dict[str, list[float]]]] = {}  # by row, customers and measure
        self.notes: list[str] = []
        self.failures: list[str] = []

    async def run(self) -> None:
        options = self.options
        self.notes += await check_cpu_load()
        for _, count, row in itertools.product(range(options.rounds), options.customers, options.rows):
            title = f"{ROWS[row]}, {count:,} customers"
            print(title, file=sys.stderr)
            try:
                self.failures += [f"{title}: {fault}" for fault in await self._measure(row, count)]
            except peer_jobs.NotInstalled as why:
                self.notes.append(f"{ROWS[row]} was skipped: {why}")
            except (NotMeasured, *FAILURES) as error:
                self.failures.append(f"{title}: not measured: {describe_error(error)}")
        self.notes.append(f"load average over five minutes: {os.getloadavg()[1]:.1f}, on {os.cpu_count()} cores")

    async def _measure(self, row: str, count: int) -> list[str]:
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            if row == "dbos":
                dbos = peer_jobs.Dbos(Path(folder), python=str(self.options.peers.absolute() / "bin/python"))
                morning = Morning(dbos, Customers(count), self.options)
            else:
                morning = TenureMorning(Path(folder), Customers(count), self.options)
            async with run_scheduler(morning.scheduler):
                for measure, value in (await morning.measure()).items():
                    self.figures.setdefault(row, {}).setdefault(count, {}).setdefault(measure, []).append(value)
                return await morning.find_faults()

    def format(self) -> Iterator[str]:
        for row, sizes in self.figures.items():
            fewest, most = min(sizes), max(sizes)
            measures = list(sizes[fewest])
            table = [[ROWS[row], *measures]]
            for count, found in sizes.items():
                dbos = self.figures.get("dbos", {}).get(count, {})
                table.append([f"{count:,} customers", *(format_cell(m, found[m], dbos.get(m, [])) for m in measures)])
            if fewest < most:
                growth = [format_ratio(sizes[most][m], sizes[fewest][m]) for m in measures]
                table.append([f"growth for {most / fewest:g}× the customers", *growth])
            yield from (*format_markdown(table), "")
        yield f"Rounds: {self.options.rounds}. Cells: the median, range and any ratio to DBOS."
        yield from (f"* {note}" for note in dict.fromkeys(self.notes))
        yield from (f"* FAILED: {failure}" for failure in self.failures)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench morning", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    peers = Path(sys.prefix, "peers")
    add("--customers", type=at_least(10), nargs="+", default=[1_000, 10_000], metavar="N", help="sizes [1000 10000]")
    add("--rows", type=comma_separated(list(ROWS)), default=list(ROWS), metavar="A,B", help=f"{', '.join(ROWS)} [all]")
    add("--rounds", type=at_least(1), default=1, help="rounds of each row and size [1]")
    add("--cron", action="store_true", help="wait for a whole minute, so that Tenure uses cron, not intervals")
    add("--lead", type=at_least(0), default=0, metavar="SECONDS", help="extra time to create tasks on a slow machine")
    add("--peers", type=Path, default=peers, metavar="FOLDER", help=f"the environment with DBOS [{peers}]")
    return parse_options(parser, arguments)


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench morning``. Print partial results after a failure or a signal."""
    mornings = Mornings(parse(arguments))
    signalled = run_until_signal(mornings.run())
    print("\n".join(mornings.format()))
    return EXIT_SIGNALLED if signalled else EXIT_FAILED if mornings.failures or not mornings.figures else 0
