"""Run one morning of a product whose customers each have a daily task, all due in the same second.

A tenth of the tasks are disabled. Tenure has three nodes with default limits, and three workers of 64 slots. The
workers note each finished task in a file.

plain       Tenure runs the enabled tasks, which do nothing else. They are defined 1,000 at a time.
budgets     Each task charges a budget of its own. A tenth do so in a step, ask for approval, which the backend gives at
            once, and then make an effect. The backend calls set_budget and apply_job for each customer.
bulk        The same tasks and budgets, defined 500 customers at a time.
dbos        DBOS runs the plain tasks with its defaults, where a worker takes every task that it finds.
dbos-queue  DBOS runs them from a queue with worker_concurrency=64, which its workers poll ten times a second.

CPU time and memory (PSS, after the last task) cover all servers and workers, but not the backend. At the end, a
follower of Tenure is killed, and its CPU time is counted until it accepts writes again. The exit status is 1 if a task
ran twice, never, while disabled or before its approval, if a session was lost, or if a measurement failed.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench import peer_jobs
from bench.clients import FAILURES, describe_error
from bench.command import (
    EXIT_FAILED,
    EXIT_SIGNALLED,
    at_least,
    check_cpu_load,
    checkout,
    comma_separated,
    parse_options,
    run_until_signal,
)
from bench.figures import format_markdown
from bench.jobs import format_cell, format_ratio
from bench.morning.backends import BudgetMorning, BulkMorning, Customers, Morning, PlainMorning, SharingDbos
from bench.schedulers import NotMeasured, run_scheduler

TENURE_ROWS = {"plain": PlainMorning, "budgets": BudgetMorning, "bulk": BulkMorning}
DBOS_ROWS = {"dbos": peer_jobs.Dbos, "dbos-queue": SharingDbos}
ROWS = [*TENURE_ROWS, *DBOS_ROWS]
Figures = dict[str, list[float]]  # the values of all rounds, by measure


class Mornings:
    """One run of the benchmark. It keeps partial results if ``run`` is cancelled."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.figures: dict[int, dict[str, Figures]] = {}  # by customers and row
        self.notes: list[str] = []
        self.failures: list[str] = []

    async def run(self) -> None:
        options = self.options
        self.notes += await check_cpu_load()
        for _, count, row in itertools.product(range(options.rounds), options.customers, options.rows):
            for source in [None, *options.beside] if row in TENURE_ROWS else [None]:
                title = f"{name_row(row, source)}, {count:,} customers"
                print(title, file=sys.stderr)
                try:
                    self.failures += [f"{title}: {fault}" for fault in await self._measure(row, source, count)]
                except peer_jobs.NotInstalled as why:
                    self.notes.append(f"{row} was skipped: {why}")
                except (NotMeasured, *FAILURES) as error:
                    self.failures.append(f"{title}: not measured: {describe_error(error)}")
        self.notes.append(f"load average over five minutes: {os.getloadavg()[1]:.1f}, on {os.cpu_count()} cores")

    async def _measure(self, row: str, source: Path | None, count: int) -> list[str]:
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            if row in DBOS_ROWS:
                dbos = DBOS_ROWS[row](Path(folder), python=str(self.options.peers.absolute() / "bin/python"))
                morning = Morning(dbos, Customers(count), self.options)
            else:
                morning = TENURE_ROWS[row](Path(folder), Customers(count), self.options, source)
            async with run_scheduler(morning.scheduler):
                await morning.measure()
                faults = await morning.find_faults()
                await morning.measure_restart()
        figures = self.figures.setdefault(count, {}).setdefault(name_row(row, source), {})
        for measure, value in morning.figures.items():
            figures.setdefault(measure, []).append(value)
        return faults

    def _format_size(self, count: int) -> Iterator[str]:
        rows = self.figures[count]
        measures = list(dict.fromkeys(measure for row in rows.values() for measure in row))
        peers = (rows[row] for row in DBOS_ROWS if row in rows)
        dbos: Figures = min(peers, key=lambda row: statistics.median(row[measures[0]]), default={})
        table = [[f"{count:,} customers", *measures]]
        for name, row in rows.items():
            table.append([name, *(format_cell(m, row.get(m, []), dbos.get(m, [])) for m in measures)])

        def compare(title: str, ours: Figures | None, theirs: Figures | None) -> None:
            if ours and theirs and ours is not theirs:
                table.append([title, *(format_ratio(ours.get(m, []), theirs.get(m, [])) for m in measures)])

        fewest = min(self.figures)
        for name in ROWS:
            compare(f"{name} / {fewest:,} customers", rows.get(name), self.figures[fewest].get(name))
            for source in self.options.beside:
                compare(f"{name} / {source.name}", rows.get(name), rows.get(name_row(name, source)))
        return format_markdown(table)

    def format(self) -> Iterator[str]:
        for count in self.figures:
            yield from (*self._format_size(count), "")
        yield f"Rounds: {self.options.rounds}. Cells: the median, range and any ratio to the faster row of DBOS."
        yield from (f"* {note}" for note in dict.fromkeys(self.notes))
        yield from (f"* FAILED: {failure}" for failure in self.failures)


def name_row(row: str, source: Path | None) -> str:
    return f"{row} ({source.name})" if source else row


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench morning", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    peers = Path(sys.prefix, "peers")
    add("--customers", type=at_least(10), nargs="+", default=[1_000, 10_000], metavar="N", help="sizes [1000 10000]")
    add("--rows", type=comma_separated(ROWS), default=ROWS, metavar="A,B", help=f"{', '.join(ROWS)} [all]")
    add("--rounds", type=at_least(1), default=1, help="rounds of each row and size [1]")
    add("--cron", action="store_true", help="wait for a whole minute, so that Tenure uses cron, not intervals")
    add("--lead", type=at_least(0), default=0, metavar="SECONDS", help="extra time to create tasks on a slow machine")
    add("--calls", type=at_least(1), default=32, help="concurrent calls of the backend [32]")
    add("--rest", type=at_least(0), default=15, metavar="SECONDS", help="time from the last task to the restart [15]")
    add("--beside", type=checkout, action="append", default=[], metavar="FOLDER", help="also measure this checkout")
    add("--peers", type=Path, default=peers, metavar="FOLDER", help=f"the environment with DBOS [{peers}]")
    return parse_options(parser, arguments)


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench morning``. Print partial results after a failure or a signal."""
    mornings = Mornings(parse(arguments))
    signalled = run_until_signal(mornings.run())
    print("\n".join(mornings.format()))
    return EXIT_SIGNALLED if signalled else EXIT_FAILED if mornings.failures or not mornings.figures else 0
