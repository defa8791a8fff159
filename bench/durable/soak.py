"""Run agent loops in Python and TypeScript under rolling deploys, and check that memory stays flat.

A turn of a loop is a step of 2 kB and an effect. First the loops rush, until the audit log is full and Node has
compiled its hot code. Then the clock starts. Retention is shortened, so that it sets in during the warm-up.
The soak fails if the memory or the open files of a node or a long-lived agent grow after that, if an effect is missing
or duplicated, or if a loop fails. It asserts nothing about speed, so the machine may be busy.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import grpc
import psutil

from bench.clients import describe_error
from bench.command import EXIT_FAILED, EXIT_SIGNALLED, at_least, parse_options, run_until_signal
from bench.durable.deployment import LANGUAGES, PATIENCE_S, TURNS, Deployment
from bench.figures import format_markdown
from bench.schedulers import NotMeasured, run_scheduler
from sidecar.core.extensions.access.audit import PEOPLE_PARTITION_MAX

SAMPLE_S = 20.0
SAMPLES_PER_DEPLOY = 3
SAMPLES_PER_COLUMN = 12
# The audit log's table is enlarged once more after its first evictions.
RUSH_DELETIONS = PEOPLE_PARTITION_MAX * 11 // 10
RUSH_REVIEW_S = 4.0
RUSH_REPORTS = 20
MEMORY = "MB"
FILES = "open files"
# The growth that still counts as flat: a share, or an amount if that is more.
TOLERATED = {MEMORY: (0.03, 2), FILES: (0.1, 4)}


class Sample(NamedTuple):
    minute: float
    usage: dict[str, dict[str, float]]  # by unit and process
    effects: Counter[str]  # so far, by agent


class Trend(NamedTuple):
    """A process's values in the first and the last third of the time after the warm-up."""

    process: str
    unit: str
    first: list[float]
    last: list[float]

    @property
    def growth(self) -> float:
        # Medians, because memory rises and falls with each snapshot.
        return statistics.median(self.last) - statistics.median(self.first)

    @property
    def is_flat(self) -> bool:
        share, amount = TOLERATED[self.unit]
        return self.growth < max(share * statistics.median(self.first), amount)

    def format(self) -> list[str]:
        thirds = [f"{statistics.median(v):.1f} ({min(v):.1f} to {max(v):.1f})" for v in (self.first, self.last)]
        return [f"{self.process}, {self.unit}", *thirds, f"{self.growth:+.1f}", "flat" if self.is_flat else "GROWS"]


def find_trends(samples: Sequence[Sample]) -> Iterator[Trend]:
    third = len(samples) // 3
    if not third:
        return
    for unit, processes in samples[0].usage.items():
        for process in processes:
            values = [sample.usage[unit][process] for sample in samples]
            yield Trend(process, unit, values[:third], values[-third:])


def judge(samples: Sequence[Sample], staying: Sequence[str]) -> Iterator[str]:
    """Yield the problems that the samples after the warm-up show."""
    third = len(samples) // 3
    if not third:
        yield "too few samples after the warm-up: raise --minutes"
        return
    for trend in find_trends(samples):
        if not trend.is_flat:
            yield f"{trend.process} grew by {trend.growth:.1f} {trend.unit}"
    recent_effects = samples[-1].effects - samples[-third - 1].effects
    for agent in staying:
        if not recent_effects[agent]:
            yield f"{agent} did no work in the last third, so its memory proves nothing"


def tabulate_memory(samples: Sequence[Sample]) -> list[list[str]]:
    """Return each process's medians over time, which tell a step from a slope."""
    spans = [samples[first : first + SAMPLES_PER_COLUMN] for first in range(0, len(samples), SAMPLES_PER_COLUMN)]
    table = [["median MB from minute", *(f"{span[0].minute:.0f}" for span in spans)]]
    for process in samples[0].usage[MEMORY] if samples else ():
        medians = [statistics.median(sample.usage[MEMORY][process] for sample in span) for span in spans]
        table.append([process, *(f"{mb:.1f}" for mb in medians)])
    return table


def read_usage(deployment: Deployment) -> dict[str, dict[str, float]]:
    usage: dict[str, dict[str, float]] = {MEMORY: {}, FILES: {}}
    for each in (*deployment.servers, *(deployment.workers[name] for name in deployment.staying)):
        process = psutil.Process(each.pid)
        memory = process.memory_info()
        # Mapped files are left out, because the kernel loads and drops their pages as it sees fit.
        usage[MEMORY][each.name] = (memory.rss - memory.shared) / 1e6
        usage[FILES][each.name] = process.num_fds()
        for heap, sizes_mb in deployment.notes("heap", each.name).items():
            usage[MEMORY][f"Node's {heap}"] = sizes_mb[-1]
    return usage


class Soak:
    """One run of the soak. It can report after ``run`` has failed or was cancelled."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.samples: list[Sample] = []
        self.errors: list[str] = []

    async def run(self, minutes: float) -> None:
        try:
            async with run_scheduler(self.deployment):
                await self.rush(RUSH_DELETIONS)
                await self._watch(minutes)
        except (NotMeasured, grpc.RpcError, psutil.Error) as error:
            self.errors.append(f"the soak ended early: {describe_error(error)}")

    async def rush(self, deletions: int) -> None:
        """Let the loops rush until this many effects were deleted. What grows with work then needs no more time."""
        for report in range(1, RUSH_REPORTS + 1):
            await self._wait_for_deletions(deletions * report // RUSH_REPORTS)
            print(f"rush {report / RUSH_REPORTS:4.0%} | {self._format_state(read_usage(self.deployment))}", flush=True)
        await self.deployment.end_rush()

    async def _wait_for_deletions(self, deletions: int) -> None:
        deadline_s = time.monotonic() + PATIENCE_S
        while self.deployment.deletions < deletions:
            if time.monotonic() > deadline_s:
                raise NotMeasured(f"the rush has stalled after {self.deployment.deletions:,} deleted effects")
            await asyncio.sleep(RUSH_REVIEW_S)
            await self._review()

    async def _review(self) -> None:
        self.deployment.require_running()
        try:
            await self.deployment.review()
        except grpc.RpcError as error:  # a starved cluster elects a leader or sheds load, and then recovers
            print(f"the next review makes up for this one: {describe_error(error)}", flush=True)

    async def _watch(self, minutes: float) -> None:
        began_s = time.monotonic()
        cpu_before_s = self._cpu_s()
        while time.monotonic() - began_s < minutes * 60:
            await asyncio.sleep(SAMPLE_S)
            await self._review()
            elapsed_s = time.monotonic() - began_s
            self.take_sample(elapsed_s / 60, (self._cpu_s() - cpu_before_s) / elapsed_s)
            if len(self.samples) % SAMPLES_PER_DEPLOY == 0:
                await self.deployment.deploy()

    def _cpu_s(self) -> float:
        """Return the CPU time so far, with that of this process and of the agents that have exited."""
        return self.deployment.cpu_s() + float(sum(psutil.Process().cpu_times()[:4]))

    def take_sample(self, minute: float, cores: float) -> None:
        sample = Sample(minute, read_usage(self.deployment), self.deployment.receiver.by_agent.copy())
        self.samples.append(sample)
        print(f"{minute:5.1f} min | {self._format_state(sample.usage)} | {cores:.0%} of a core", flush=True)

    def _format_state(self, usage: dict[str, dict[str, float]]) -> str:
        memory = ", ".join(f"{name} {mb:.1f}" for name, mb in usage[MEMORY].items())
        return f"MB: {memory} | {self._format_counts()}"

    def _count_faults(self) -> dict[str, int]:
        receiver = self.deployment.receiver
        return {
            "missing effects": receiver.count_missing(self.deployment.finished, TURNS),
            "duplicate effects": receiver.count_duplicates(),
            "failed or held loops": len(self.deployment.failures),
        }

    def _count_work(self) -> dict[str, int]:
        receiver = self.deployment.receiver
        return {
            "finished loops": len(self.deployment.finished),
            "effects": receiver.effects.total(),
            "deploys": self.deployment.deploys,
            **{f"{language} hand-overs": receiver.count_hand_overs(language) for language in LANGUAGES},
        }

    def _format_counts(self) -> str:
        counts = self._count_work() | {"stored effects": self.deployment.records} | self._count_faults()
        return ", ".join(f"{count:,} {name}" for name, count in counts.items())

    def report(self, warm_up_minutes: float) -> list[str]:
        """Print the results, and return the problems."""
        samples = [sample for sample in self.samples if sample.minute >= warm_up_minutes]
        table = [[f"after minute {warm_up_minutes:g}: median (range)", "first third", "last third", "growth", ""]]
        table += [trend.format() for trend in find_trends(samples)]
        print("", *format_markdown(tabulate_memory(self.samples)), sep="\n")
        print("", *format_markdown(table), "", self._format_counts(), sep="\n")
        return [
            *self.errors,
            *judge(samples, self.deployment.staying),
            *(f"there were no {name}" for name, count in self._count_work().items() if not count),
            *(f"{count:,} {name}" for name, count in self._count_faults().items() if count),
            *dict.fromkeys(self.deployment.failures.values()),
        ]


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench soak``. After a signal, judge the samples so far."""
    parser = argparse.ArgumentParser(prog="python -m bench soak", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=at_least(1), default=60, help="the duration after the rush, with the warm-up [60]")
    add("--warm-up", type=at_least(0), default=10, metavar="MINUTES", help="the time that is not judged [10]")
    add("--loops", type=at_least(4), default=48, help="concurrent loops [48]")
    add("--turn-seconds", type=at_least(1), default=1, help="with 3, eight loops need about 15%% of a core [1]")
    options = parse_options(parser, arguments)
    if options.minutes <= options.warm_up:
        parser.error(f"nothing is left after a warm-up of {options.warm_up} minutes: raise --minutes")
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        soak = Soak(Deployment(Path(folder), options.loops, options.turn_seconds))
        signalled = run_until_signal(soak.run(options.minutes))
    problems = soak.report(options.warm_up)
    print("\n".join(f"FAILED: {problem}" for problem in problems) or "Memory is flat, and each effect arrived once.")
    if signalled:
        print("stopped by a signal: the results are incomplete")
        return EXIT_SIGNALLED
    return EXIT_FAILED if problems else 0
