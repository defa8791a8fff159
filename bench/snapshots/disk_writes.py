"""Measure how many bytes a node writes to disk for each byte of step results, in a cluster of three.

First, concurrent runs store random results and stay unfinished. Then other runs store more and finish, which frees
their results. Last, a follower is killed and started again. Each figure is that of the node with the highest value.

Written bytes are Linux's count for the process (write_bytes in /proc/PID/io). Snapshots are rare and large, so raise
--short-lived-mb to see the long-term average. The exit status is 1 if a phase writes more than 4 bytes per byte.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import secrets
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import psutil
import tenure

from bench import tenure_jobs
from bench.clients import FAILURES, describe_error
from bench.clusters import POLL_S
from bench.command import EXIT_FAILED, EXIT_SIGNALLED, at_least, checkout, parse_options, run_until_signal
from bench.figures import format_plain
from bench.load import read_cpu_s
from bench.schedulers import NotMeasured

AIM = 4.0
MB = 1_000_000
LIMIT_S = 900.0
SHORT_RUN_BYTES = 200_000
# A snapshot may still be in progress when a phase's runs end. So the phase lasts until the nodes are quiet this long.
QUIET_S = 1.0


class Plan(NamedTuple):
    kept_bytes: int
    short_lived_bytes: int
    result_bytes: int
    runs: int


@tenure.step
async def produce(number: int, size_bytes: int) -> str:
    """Return random text. Bytes would be stored in Base64, and so take more than their size."""
    return secrets.token_urlsafe(size_bytes)[:size_bytes]


class DiskWrites:
    def __init__(self, folder: Path, plan: Plan, source: Path | None = None) -> None:
        self.plan = plan
        self.product = tenure_jobs.Tenure(folder, workers=(), checkout=source)
        self.is_over = asyncio.Event()
        self.steps_per_run = 0
        self.stored_bytes = 0
        self.rows = [["", "results", "written", "per byte", "disk", "peak memory"]]

    async def measure(self) -> float:
        """Print the results, and return the most bytes that a phase wrote per byte."""
        plan = self.plan
        async with contextlib.AsyncExitStack() as stack, asyncio.timeout(LIMIT_S):
            await self.product.start(stack)
            agent = tenure.Agent("bench", self.product.address, slots=2 * plan.runs)
            agent.job("*")(self.store_results)
            await stack.enter_async_context(agent.lifespan())
            stack.callback(self.is_over.set)

            kept = await self.run_phase("kept", plan.kept_bytes, plan.runs)
            short_runs = math.ceil(plan.short_lived_bytes / SHORT_RUN_BYTES)
            short_lived = await self.run_phase("short-lived", plan.short_lived_bytes, short_runs)
            print("\n".join(format_plain(self.rows)))
            await self.restart_follower()
        return max(kept, short_lived)

    async def store_results(self, run: tenure.Run) -> None:
        for number in range(self.steps_per_run):
            result = await produce(number, self.plan.result_bytes)
            self.stored_bytes += len(result)
        if run.job.startswith("kept"):
            await self.is_over.wait()

    async def run_phase(self, name: str, size_bytes: int, runs: int) -> float:
        """Store results in ``runs`` runs. Add the phase's row, and return the bytes written per byte."""
        cluster = self.product.cluster
        self.steps_per_run = math.ceil(size_bytes / runs / self.plan.result_bytes)
        self.stored_bytes = 0
        before = self.read_written()
        spec = tenure_jobs.once(int(time.time() * 1_000))
        await self.product.apply({f"{name}-{number}": spec for number in range(runs)})
        while self.stored_bytes < runs * self.steps_per_run * self.plan.result_bytes:
            cluster.require_running()
            await asyncio.sleep(POLL_S)
        await self.wait_until_quiet()

        written = max(after - earlier for after, earlier in zip(self.read_written(), before, strict=True))
        ratio = written / self.stored_bytes
        disk = max(read_size(cluster.folder.data(node)) for node in cluster.names)
        memory = max(read_peak_memory(node.pid) for node in cluster.nodes.values())
        self.rows.append([name, in_mb(self.stored_bytes), in_mb(written), f"{ratio:.1f}", in_mb(disk), in_mb(memory)])
        return ratio

    def read_written(self) -> list[int]:
        return [psutil.Process(node.pid).io_counters().write_bytes for node in self.product.cluster.nodes.values()]

    async def wait_until_quiet(self) -> None:
        while True:
            before = sum(self.read_written())
            await asyncio.sleep(QUIET_S)
            if sum(self.read_written()) - before < MB:
                return

    async def restart_follower(self) -> None:
        cluster = self.product.cluster
        leader = await cluster.wait_until_healthy()
        follower = next(process for node, process in cluster.nodes.items() if node != leader)
        await follower.kill()
        await follower.start()
        await cluster.wait_until_healthy()
        memory = in_mb(read_peak_memory(follower.pid))
        print(f"\na restart takes {read_cpu_s(follower.pid):.1f} s of CPU time, and {memory} of memory")


def read_size(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*"))


def read_peak_memory(pid: int) -> int:
    words = Path(f"/proc/{pid}/status").read_text().split()
    return int(words[words.index("VmHWM:") + 1]) * 1_024


def in_mb(size_bytes: int) -> str:
    return f"{size_bytes / MB:,.0f} MB"


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench disk`` and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m bench disk", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--kept-mb", type=at_least(1), default=150, help="results of the runs that stay unfinished [150]")
    add("--short-lived-mb", type=at_least(1), default=100, help="results of the runs that finish [100]")
    add("--result-kb", type=at_least(1), default=20, help="size of one result [20]")
    add("--runs", type=at_least(1), default=50, help="concurrent runs, whose results share commits [50]")
    add("--checkout", type=checkout, metavar="FOLDER", help="run the sidecars of this checkout instead")
    options = parse_options(parser, arguments)
    plan = Plan(options.kept_mb * MB, options.short_lived_mb * MB, options.result_kb * 1_000, options.runs)
    is_met = False

    async def measure(folder: Path) -> None:
        nonlocal is_met
        try:
            is_met = await DiskWrites(folder, plan, options.checkout).measure() <= AIM
        except (NotMeasured, *FAILURES) as error:
            print(f"not measured: {describe_error(error)}", file=sys.stderr)

    with tempfile.TemporaryDirectory(prefix="bench-") as place:
        signalled = run_until_signal(measure(Path(place)))
    if signalled:
        return EXIT_SIGNALLED
    return 0 if is_met else EXIT_FAILED
