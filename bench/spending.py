"""Measure the overhead of budgets: the CPU time of a spending decision, and the log entries per run.

The exit status is 1 if any kind of decision takes 10 microseconds or more.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence

import grpc.aio
import tenure
import tenure.testing
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from bench.command import EXIT_FAILED, at_least, parse_options

AIM_US = 10
CALLS = 2_000
RUNS = 50
PRICE = tenure.Price(input=3, output=15)
USAGE = {"prompt_tokens": 30, "completion_tokens": 10}
JOBS = """
budgets: [{name: bench, usd: 1000000/month, default_estimate: {usd: 10000}}]
jobs:
  - &job {name: free, owner: bench, runbook_url: "https://example.org/", schedule: manual}
  - {<<: *job, name: budgeted, budget: bench}
  - {<<: *job, name: timed, budget: bench}
"""


async def reserve(run: tenure.Run) -> None:
    async with run.reserve(tokens=100, price=PRICE):
        pass


async def amounts(run: tenure.Run) -> None:
    async with run.reserve(usd=0.001) as call:
        call.settle(usd=0.001)


async def usage(run: tenure.Run) -> None:
    async with run.reserve(tokens=100, price=PRICE) as call:
        call.settle(USAGE)


async def spend(run: tenure.Run) -> None:
    run.spend(usd=0.001)


DECISIONS = {
    "reserve": reserve,
    "reserve and settle an amount": amounts,
    "reserve and settle usage, with a price": usage,
    "spend": spend,
}


async def measure(address: str, rounds: int) -> float:
    """Print the results, and return the median time of the slowest kind of decision in microseconds."""
    took_us: dict[str, list[float]] = {name: [] for name in DECISIONS}

    async def time_decisions(run: tenure.Run) -> None:
        for name, decide in [*DECISIONS.items()] * rounds:
            began = time.thread_time()
            for _ in range(CALLS):
                await decide(run)
            took_us[name].append((time.thread_time() - began) / CALLS * 1e6)
            await asyncio.sleep(0.01)

    async with tenure.connect(address) as client, grpc.aio.insecure_channel(address) as channel:

        async def index_after(job: str) -> int:
            await client.trigger_job(job, reason="bench")
            while (info := await client.get_job(job)).pending or info.running:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            ask = cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus
            return (await ask(cluster_pb2.GetStatusRequest(), timeout=10)).commit_index

        for job, handler in (("free", amounts), ("budgeted", amounts), ("timed", time_decisions)):
            client.job(job)(handler)
        working = asyncio.create_task(client.work())
        await index_after("timed")
        for name, times in took_us.items():
            print(f"{name:<44}{statistics.median(times):>6.1f} µs")
        for job in ("free", "budgeted"):
            indexes = [await index_after(job) for _ in range(RUNS)]
            entries = statistics.median(later - earlier for earlier, later in itertools.pairwise(indexes))
            print(f"{f'trigger, start and end of a {job} run':<44}{entries:>6g} log entries")
        client.stop_work()
        await working
    return max(map(statistics.median, took_us.values()))


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench spending`` and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m bench spending", description=__doc__)
    parser.add_argument("--rounds", type=at_least(1), default=25, help=f"number of rounds of {CALLS} decisions [25]")
    options = parse_options(parser, arguments)
    with tenure.testing.sidecar(page_listen="") as sidecar:
        apply = [sys.executable, "-m", "sidecar", "job", "apply", "-f", "-", "--address", sidecar.address]
        subprocess.run(apply, input=JOBS, text=True, stdout=subprocess.DEVNULL, check=True)
        took_us = asyncio.run(measure(sidecar.address, options.rounds))
    return EXIT_FAILED if took_us >= AIM_US else 0
