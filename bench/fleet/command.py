"""Find the largest fleet of workers that survives a restart of the Raft leader under load, beside etcd.

Each trial starts three voters with a CPU quota and default settings. The workers join through relays, with a TTL of
15 s. Then one job per worker becomes due, and at that moment the Raft leader is killed and restarted. A fleet survives
if no session is lost, and every job runs once. The sizes are tried in ascending order, until one does not survive.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import grpc

from bench.command import (
    EXIT_FAILED,
    EXIT_SIGNALLED,
    at_least,
    check_cpu_load,
    comma_separated,
    parse_options,
    run_until_signal,
)
from bench.figures import percentile
from bench.fleet.fleets import FLEETS, Plan, Result
from bench.schedulers import NotMeasured
from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import StateDir


async def run_trial(product: str, plan: Plan) -> Result:
    async with contextlib.AsyncExitStack() as cleanup:
        folder = StateDir(Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))) / "fleet")
        folder.open(keep=False)
        cleanup.callback(folder.close, keep=False)
        return await FLEETS[product](folder, plan, cleanup).measure()


def describe(result: Result) -> str:
    verdict = "survived" if result.has_survived else f"FAILED (stopped at {result.lost:,} lost sessions)"
    return (
        f"{verdict}, {result.repeated} jobs started twice, {result.unfinished} unfinished, {result.moves} relay moves\n"
        f"    busiest voter: {result.idle_cpu:.0%} of a core and {result.idle_megabytes:.0f} MB idle, "
        f"{result.restart_cpu:.0%} after the kill\n"
        f"    jobs were late: {_spread(result.lateness_ms)}; a renewal took: {_spread(result.keepalive_ms)}"
    )


def _spread(ordered_ms: Sequence[float]) -> str:
    if not ordered_ms:
        return "no samples"
    return f"median {percentile(ordered_ms, 0.5) / 1000:.2f} s, at most {ordered_ms[-1] / 1000:.1f} s"


async def measure(options: argparse.Namespace) -> None:
    for remark in await check_cpu_load():
        print(remark, flush=True)
    for product in options.products:
        largest = 0
        for workers in sorted(options.workers):
            plan = Plan(workers, options.per_relay, options.millicores / 1000, options.seconds)
            result = await run_trial(product, plan)
            print(f"{product}, {workers:,} workers: {describe(result)}", flush=True)
            if not result.has_survived:
                break
            largest = workers
        print(f"{product}: the largest fleet that survived at {options.millicores}m per voter: {largest:,}", flush=True)


def main(arguments: list[str]) -> int:
    """Run ``python -m bench fleet``, printing each result as soon as it is measured."""
    parser = argparse.ArgumentParser(
        prog="python -m bench fleet", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    sizes = [500, 1_000, 1_500, 2_000, 3_000]
    parser.add_argument("--workers", type=at_least(1), nargs="+", default=sizes, metavar="N", help=f"sizes {sizes}")
    parser.add_argument("--products", type=comma_separated(list(FLEETS)), default=list(FLEETS), help="[tenure,etcd]")
    for flag, least, default, meaning in (
        ("--millicores", 10, 500, "CPU quota of each voter, in thousandths of a core"),
        ("--per-relay", 1, 10, "workers behind each relay"),
        ("--seconds", 1, 8, "length of a run; the fleet first idles for twice as long"),
    ):
        parser.add_argument(flag, type=at_least(least), default=default, metavar="N", help=f"{meaning} [{default}]")
    try:
        return EXIT_SIGNALLED if run_until_signal(measure(parse_options(parser, arguments))) else 0
    except (NotMeasured, DevError, TimeoutError, grpc.RpcError) as why:
        print(f"the benchmark stopped early: {why!r}", file=sys.stderr)
        return EXIT_FAILED
