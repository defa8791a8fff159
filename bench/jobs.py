"""Compare Tenure's jobs with DBOS on Postgres, Celery beat on Redis, and Temporal on its development server.

Each product has its default settings, and runs the same small program (bench/programs) on three workers. The products
alternate in each round, on new servers except in replay.

burst     Many daily jobs are due in the same second. Lateness is the time from the due time to the handler's first
          line. CPU time and memory (PSS, at rest, with the jobs defined) cover all servers and workers.
steps     The median time of a recorded step that does nothing, on one worker.
takeover  The time from kill -9 of a busy worker until its run starts again on another worker.
loops     Concurrent agent loops. A turn is one step, which takes the conversation so far and returns 2 kB.
pydantic-ai
          The same loops in pydantic-ai, with a fake model. A turn is a model call and a tool call.
replay    A new worker continues a workflow of many finished calls of 2 kB. The rows are "Tenure, KIND, FORM", with the
          kinds steps, effects and gather, and the forms sync, async and TypeScript.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

from bench import loops, peer_jobs
from bench.clients import describe_error
from bench.command import (
    EXIT_FAILED,
    EXIT_SIGNALLED,
    at_least,
    check_cpu_load,
    checkout,
    comma_separated,
    parse_options,
    pattern,
    run_until_signal,
)
from bench.durable import replay, typescript
from bench.figures import format_markdown
from bench.programs import work
from bench.programs.loops import PLAIN, PYDANTIC, PYDANTIC_EFFECTS, Plan
from bench.programs.replay import TYPESCRIPT
from bench.schedulers import WORKERS, NotMeasured, Scheduler, run_scheduler
from bench.tenure_jobs import AT_FOLLOWER, AT_LEADER, Tenure

REPLAY = "replay"
CASES = ("burst", "steps", "takeover", PLAIN, PYDANTIC, REPLAY)
PRODUCTS = ("tenure", "dbos", "celery", "temporal")
REFERENCE = peer_jobs.Dbos.name
COUNTS = ("missing", "duplicates")
SINGLE_JOBS = 3
STARTED_WITHIN_S = 180.0
# The wait after the last start. It lets the product record its results, and a duplicate run appear.
SETTLE_S = 1.0
# Tenure's rows in each case, by the end of their names.
SETUPS = {
    "burst": {
        ", 1 slot": partial(Tenure, slots=1),
        ", 8 slots": partial(Tenure, slots=8),
        ", 64 slots": partial(Tenure, slots=64),
        ", one node": partial(Tenure, slots=1, nodes=1),
    },
    "steps": {
        ", at the leader": partial(Tenure, workers=AT_LEADER, slots=1),
        ", at a follower": partial(Tenure, workers=AT_FOLLOWER, slots=1),
        ", one node": partial(Tenure, workers=AT_LEADER, slots=1, nodes=1),
    },
    "takeover": {"": partial(Tenure, slots=1), ", one node": partial(Tenure, slots=1, nodes=1)},
}
Contender = tuple[str, Callable[[Path], Scheduler]]
S = TypeVar("S", bound=Scheduler)


async def until(condition: Callable[[], bool], within_s: float) -> bool:
    deadline = time.monotonic() + within_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(0.1)
    return True


def lateness_ms(due_s: Mapping[str, int], starts: Mapping[str, list[float]]) -> list[float]:
    """Return the time until each job first started, which is infinite for a job that never did."""
    return [(min(starts.get(name, [math.inf])) - at_s) * 1_000 for name, at_s in due_s.items()]


def count_runs(due_s: Mapping[str, int], starts: Mapping[str, list[float]]) -> dict[str, float]:
    return {
        "missing": len(due_s.keys() - starts.keys()),
        "duplicates": sum(len(each) - 1 for each in starts.values()),
    }


def format_number(value: float) -> str:
    return "never" if value == math.inf else f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def format_ratio(values: Sequence[float], reference: Sequence[float]) -> str:
    """Format the ratio of the medians. Return "" if there is none."""
    middle = statistics.median(values or [math.inf])
    base = statistics.median(reference or [math.inf])
    return f"{middle / base:.2f}×" if 0 < base < math.inf and middle < math.inf else ""


def format_cell(measure: str, values: Sequence[float], reference: Sequence[float]) -> str:
    """Format a count as its total, and any other measure as its median, its range and its ratio to the reference."""
    if not values or measure in COUNTS:
        return f"{sum(values):,.0f}" if values else ""
    spread = f" ({format_number(min(values))} to {format_number(max(values))})" if min(values) < max(values) else ""
    cell = format_number(statistics.median(values)) + spread
    ratio = "" if values is reference else format_ratio(values, reference)
    return f"{cell}, {ratio}" if ratio else cell


class Comparison:
    """One run of the benchmark. It keeps partial results if ``run`` is cancelled."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.python = str(options.peers.absolute() / "bin/python")
        self.figures: dict[str, dict[str, dict[str, list[float]]]] = {}  # by case, row and measure
        self.references: dict[str, str] = {}  # the row that a row is compared with, unless that is REFERENCE
        self.versions: dict[str, str] = {}
        self.notes: list[str] = []
        self.failed = False

    async def run(self) -> None:
        self.notes += await check_cpu_load()
        for number in range(1, self.options.rounds + 1):
            for case in self.options.cases:
                if case != REPLAY:
                    print(f"round {number}: {case}", file=sys.stderr)
                    await self.run_round(case)
        if REPLAY in self.options.cases:
            await self.replays()

    async def run_round(self, case: str) -> None:
        if case == "takeover":
            await self.takeovers()
            return
        for name, make in self.select_contenders(case):
            with self.note_failure(name):
                async with self.running(make) as scheduler:
                    if isinstance(scheduler, loops.Looping):
                        self.add(case, name, await scheduler.measure())
                    else:
                        await (self.burst if case == "burst" else self.steps)(name, scheduler)

    def select_contenders(self, case: str) -> list[Contender]:
        contenders = self.loop_contenders(case) if case in (PLAIN, PYDANTIC) else self.contenders(case)
        return [(name, make) for name, make in contenders if name == REFERENCE or self.options.rows.search(name)]

    def contenders(self, case: str) -> Iterator[Contender]:
        for suffix, make in SETUPS[case].items() if "tenure" in self.options.products else ():
            for name, folder in self.checkouts():
                yield name + suffix, partial(make, checkout=folder)
        peers: list[tuple[str, type[peer_jobs.Peer], tuple[str, ...]]] = [
            ("dbos", peer_jobs.Dbos, CASES),
            ("dbos", peer_jobs.DbosWithStandby, ("steps",)),
            ("celery", peer_jobs.Celery, ("burst", "takeover")),
            ("temporal", peer_jobs.Temporal, ("burst", "takeover")),
            ("temporal", peer_jobs.TemporalWithHeartbeat, ("takeover",)),
        ]
        for key, kind, cases in peers:
            if key in self.options.products and case in cases:
                yield kind.name, partial(kind, workers=WORKERS[:1] if case == "steps" else WORKERS, python=self.python)

    def loop_contenders(self, case: str) -> Iterator[Contender]:
        def planned(make: Callable[..., loops.Looping], kind: str = case) -> Callable[[Path], Scheduler]:
            plan = Plan(kind, self.options.loops // len(WORKERS), self.options.turns)
            return lambda folder: make(folder).planned(plan)

        for name, folder in self.checkouts() if "tenure" in self.options.products else ():
            tenure = partial(loops.Tenure, checkout=folder, python=sys.executable if case == PLAIN else self.python)
            yield name, planned(tenure)
            if case == PYDANTIC:
                yield f"{name}, the tool as an effect", planned(tenure, PYDANTIC_EFFECTS)
        if "dbos" in self.options.products:
            yield loops.Dbos.name, planned(partial(loops.Dbos, python=self.python))
        if case == PYDANTIC:
            yield loops.Alone.name, planned(partial(loops.Alone, python=self.python))

    def checkouts(self) -> list[tuple[str, Path | None]]:
        return [("Tenure", None), *((f"Tenure ({folder.name})", folder) for folder in self.options.beside)]

    @contextlib.asynccontextmanager
    async def running(self, make: Callable[[Path], S]) -> AsyncIterator[S]:
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            async with run_scheduler(scheduler := make(Path(folder))):
                self.note_version(scheduler)
                yield scheduler

    def note_version(self, scheduler: Scheduler) -> None:
        server = f" with {scheduler.server_version}" if scheduler.server_version else ""
        for version, *_ in scheduler.notes("ready").values():
            self.versions[scheduler.name.partition(",")[0]] = version + server

    @contextlib.contextmanager
    def note_failure(self, name: str) -> Iterator[None]:
        """Record a failure as a note, so that the other products are still measured."""
        try:
            yield
        except peer_jobs.NotInstalled as why:
            self.notes.append(f"{name} was skipped: {why}")
        except Exception as error:  # noqa: BLE001 - no error may cost the results of the other products
            self.failed = True
            self.notes.append(f"{name} lacks a round: {describe_error(error)}")

    def add(self, case: str, row: str, measures: Mapping[str, float]) -> None:
        for measure, value in measures.items():
            self.figures.setdefault(case, {}).setdefault(row, {}).setdefault(measure, []).append(value)

    def first_due_s(self, scheduler: Scheduler, jobs: int) -> int:
        lead_s: float = scheduler.lead_s + jobs * scheduler.lead_per_job_s + self.options.lead
        return math.ceil(time.time() + lead_s)

    async def define(self, scheduler: Scheduler, due_s: Mapping[str, int]) -> None:
        """Define the jobs, and return half a second before the first one is due."""
        await scheduler.define(due_s)
        if (left_s := min(due_s.values()) - 0.5 - time.time()) < 0:
            raise NotMeasured(f"the jobs were defined {-left_s:.0f} s too late: raise --lead")
        await asyncio.sleep(left_s)

    async def burst(self, name: str, scheduler: Scheduler) -> None:
        first_s = self.first_due_s(scheduler, self.options.jobs)
        burst_s = first_s + SINGLE_JOBS + 1
        burst_s += -burst_s % 60 if self.options.cron else 0
        single = {f"single-{number}": burst_s - 2 - number for number in range(SINGLE_JOBS)}
        burst = {f"burst-{number}": burst_s for number in range(self.options.jobs)}
        await self.define(scheduler, single | burst)
        memory_mb = scheduler.memory_mb()
        await asyncio.sleep(burst_s - 0.2 - time.time())
        cpu_before_s = scheduler.cpu_s()
        await scheduler.wait_for(lambda: (single | burst).keys() <= scheduler.notes("start").keys(), STARTED_WITHIN_S)
        await asyncio.sleep(SETTLE_S)
        cpu_s = scheduler.cpu_s() - cpu_before_s
        starts = scheduler.notes("start")
        late_ms = lateness_ms(burst, starts)
        figures = {
            "last start, ms": max(late_ms),
            "median start, ms": statistics.median(late_ms),
            "a single job, ms": statistics.median(lateness_ms(single, starts)),
            "CPU per run, ms": cpu_s * 1_000 / len(burst),
            "memory at rest, MB": memory_mb,
        }
        self.add("burst", name, figures | count_runs(single | burst, starts))

    async def steps(self, name: str, scheduler: Scheduler) -> None:
        due_s = dict.fromkeys((work.STEPS, work.STEPS_ASYNC), self.first_due_s(scheduler, 2))
        await self.define(scheduler, due_s)
        if not await scheduler.wait_for(lambda: due_s.keys() <= scheduler.notes("start").keys(), STARTED_WITHIN_S):
            raise NotMeasured(f"the steps did not finish within {STARTED_WITHIN_S:.0f} s")
        for noted, (took_ms, *_) in sorted(scheduler.notes("step").items(), reverse=True):
            call, style = noted.split()
            row = f"{name}, @tenure.{call}" if isinstance(scheduler, Tenure) else name
            self.add("steps", row, {f"{style} handler, ms": took_ms})

    async def takeovers(self) -> None:
        """Start the products and kill their workers in turn, but wait for the slow takeovers together."""
        async with contextlib.AsyncExitStack() as stack:
            killed = []
            for name, make in self.select_contenders("takeover"):
                with self.note_failure(name):
                    scheduler = await stack.enter_async_context(self.running(make))
                    killed.append((name, scheduler, await self.kill_busy_worker(scheduler)))
                    # Starting the next product takes CPU time, which would delay a quick takeover.
                    await self.wait_for_takeover(scheduler, min(self.options.within, 6))
            for name, scheduler, killed_s in killed:
                with self.note_failure(name):
                    deadline_s = killed_s + self.options.within
                    again_s = await self.wait_for_takeover(scheduler, deadline_s - time.time())
                    took_s = again_s - killed_s if again_s <= deadline_s else math.inf
                    self.add("takeover", name, {"continues after, s": took_s})

    async def kill_busy_worker(self, scheduler: Scheduler) -> float:
        """Start the long job, kill its worker with all child processes, and return the Unix time of the kill."""
        await self.define(scheduler, {work.LONG: self.first_due_s(scheduler, 1)})
        if not await scheduler.wait_for(lambda: work.LONG in scheduler.notes("start"), STARTED_WITHIN_S):
            raise NotMeasured(f"the job did not start within {STARTED_WITHIN_S:.0f} s")
        await asyncio.sleep(SETTLE_S)
        busy = [worker for name, worker in scheduler.workers.items() if scheduler.notes("start", name)]
        if len(busy) > 1:
            raise NotMeasured("the job started twice before a worker was killed")
        killed_s = time.time()
        await busy[0].kill()
        return killed_s

    async def wait_for_takeover(self, scheduler: Scheduler, within_s: float) -> float:
        """Return the Unix time of the long job's second start, or infinity."""
        await scheduler.wait_for(lambda: len(scheduler.notes("start")[work.LONG]) > 1, within_s)
        return float(sorted([*scheduler.notes("start")[work.LONG], math.inf])[1])

    async def replays(self) -> None:
        """Record each row once, because that is the slow part, and replay it in each round."""
        async with contextlib.AsyncExitStack() as stack:
            recorded = []
            for name, make, rows in self.replay_contenders():
                if not rows:
                    continue
                print(f"recording on {name}", file=sys.stderr)
                with self.note_failure(name):
                    scheduler = await stack.enter_async_context(self.running(make))
                    await scheduler.record(rows, self.options.calls)
                    self.note_version(scheduler)
                    recorded += [(row.title(name), scheduler, row) for row in rows]
            for number in range(1, self.options.rounds + 1):
                print(f"round {number}: {REPLAY}", file=sys.stderr)
                for title, scheduler, row in recorded:
                    self.references[title] = row.peer.title(REFERENCE)
                    with self.note_failure(title):
                        self.add(REPLAY, title, await scheduler.replay(row))

    def replay_contenders(self) -> Iterator[tuple[str, Callable[[Path], replay.Replaying], list[replay.Row]]]:
        rows = [row for row in replay.ROWS if self.options.rows.search(row.title("Tenure"))]
        if not rows:
            self.notes.append(f"--rows matches no replay, such as '{replay.ROWS[0].title('Tenure')}'")
        in_python = [row for row in rows if row.form != TYPESCRIPT]
        if rows != in_python and not typescript.is_installed():
            self.notes.append("TypeScript was skipped: with Node installed, make bench-jobs installs its packages")
            rows = in_python
        for name, folder in self.checkouts() if "tenure" in self.options.products else ():
            # Only this checkout's TypeScript client is built.
            yield name, partial(replay.Tenure, workers=(), checkout=folder), in_python if folder else rows
        if "dbos" in self.options.products:
            peers = list(dict.fromkeys(row.peer for row in rows))
            yield REFERENCE, partial(replay.Dbos, workers=(), python=self.python), peers

    def compare_checkouts(self, case: str, measures: Sequence[str]) -> Iterator[list[str]]:
        """Yield a row of ratios for each row that another checkout has too."""
        rows = self.figures[case]
        for folder in self.options.beside:
            for name, ours in rows.items():
                theirs = rows.get(f"Tenure ({folder.name}){name.removeprefix('Tenure')}")
                if theirs:
                    ratios = [format_ratio(ours.get(m, []), theirs.get(m, [])) for m in measures]
                    yield [f"{name} / {folder.name}", *ratios]

    def format(self) -> Iterator[str]:
        titles = {"burst": f"burst of {self.options.jobs:,} jobs", REPLAY: f"replay of {self.options.calls:,} calls"}
        for case, rows in self.figures.items():
            measures = list(dict.fromkeys(measure for row in rows.values() for measure in row))
            table = [[titles.get(case, case), *measures]]
            for name, row in rows.items():
                reference = rows.get(self.references.get(name, REFERENCE), {})
                table.append([name, *(format_cell(m, row.get(m, []), reference.get(m, [])) for m in measures)])
            table += self.compare_checkouts(case, measures)
            within_s = self.options.within if case == "takeover" else STARTED_WITHIN_S
            yield from (line.replace("never", f"not within {within_s:.0f} s") for line in format_markdown(table))
            yield ""
        yield f"Rounds: {self.options.rounds}. Cells: a total, or the median, range and any ratio to {REFERENCE}."
        yield f"Versions: {'; '.join(f'{name} {version}' for name, version in self.versions.items()) or 'none'}."
        yield from (f"* {note}" for note in dict.fromkeys(self.notes))


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench jobs``. Print partial results after a failure or a signal."""
    parser = argparse.ArgumentParser(
        prog="python -m bench jobs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    peers = Path(sys.prefix, "peers")
    add("cases", nargs="*", metavar="CASE", help=f"{', '.join(CASES)} [all]")
    add("--products", type=comma_separated(PRODUCTS), default=PRODUCTS, metavar="A,B", help=", ".join(PRODUCTS))
    add("--rounds", type=at_least(1), default=3, help="rounds of each case [3]")
    add("--jobs", type=at_least(1), default=1_000, help="jobs in the burst [1000]")
    add("--loops", type=at_least(len(WORKERS)), default=96, help="concurrent loops, a multiple of the 3 workers [96]")
    add("--turns", type=at_least(1), default=30, help="turns of each loop [30]")
    add("--calls", type=at_least(1), default=2_000, help="finished calls in a replay [2000]")
    add(
        "--rows", type=pattern, default="", metavar="REGEX", help="only the matching setups, and DBOS beside them [all]"
    )
    add("--cron", action="store_true", help="wait for a whole minute, so Tenure and Celery use cron, not intervals")
    add("--within", type=at_least(1), default=30, metavar="SECONDS", help="the longest wait for a takeover [30]")
    add("--lead", type=at_least(0), default=0, metavar="SECONDS", help="extra time to define jobs on a slow machine")
    add("--beside", type=checkout, action="append", default=[], metavar="FOLDER", help="also measure this checkout")
    add("--peers", type=Path, default=peers, metavar="FOLDER", help=f"the other products' environment [{peers}]")
    options = parse_options(parser, arguments)
    if unknown := [case for case in options.cases if case not in CASES]:
        parser.error(f"unknown case {', '.join(unknown)}: choose from {', '.join(CASES)}")
    if options.loops % len(WORKERS):
        parser.error(f"{options.loops} loops cannot be spread evenly: pass a multiple of {len(WORKERS)} to --loops")
    options.cases = list(dict.fromkeys(options.cases or CASES))
    comparison = Comparison(options)
    signalled = run_until_signal(comparison.run())
    if signalled:
        comparison.notes.append("stopped by a signal: the results are incomplete")
    print("\n".join(comparison.format()))
    return EXIT_SIGNALLED if signalled else EXIT_FAILED if comparison.failed or not comparison.figures else 0
