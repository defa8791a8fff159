"""Measure a leader for each of many customers, on three voters and a few Python replicas.

Each replica campaigns for every name. Its leaders record their start and end in a file, and otherwise only send a
heartbeat every 20 s. A trial has these phases:

cold start   all replicas start together; its CPU time counts until all of them stand by for everything
rest         nothing changes; it is repeated if a term starts or ends
kill         the replica whose share is closest to the mean gets SIGKILL
return       its replacement starts; the shares are even once the largest is within 15 % of the smallest
deploy       each replica in turn gets SIGTERM, exits, and is replaced by one that then stands by for everything

The benchmark fails if two replicas ever lead one name at once, or if a name is never led.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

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
from bench.elections import trials
from bench.etcd_cluster import CLUSTERS
from bench.figures import REFERENCE, format_markdown
from bench.jobs import format_cell
from bench.schedulers import NotMeasured
from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import StateDir

TRIALS: dict[str, type[trials.Trial]] = {"tenure": trials.TenureTrial, "etcd": trials.EtcdTrial}
AIMS = {
    trials.COLD_START: "10",
    trials.FAILOVER: "half of etcd's",
    trials.EVEN_AGAIN: "45",
    trials.LONGEST_GAP: "2",
    trials.MOVES: "1.1",
    trials.MEMORY.format("replica"): "150",
    **{trials.CPU_AT_REST.format(role): "1" for role in ("voter", "replica", "relay")},
}


class Comparison:
    """One run of the benchmark. It keeps partial results if ``run`` is cancelled."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.plan = trials.Plan(options.elections, options.replicas, options.rest, options.relays, options.quick)
        self.figures: dict[str, dict[str, list[float]]] = {}  # by measure and product
        self.notes: list[str] = []
        self.failures: list[str] = []

    async def run(self) -> None:
        self.notes += await check_cpu_load()
        products = [product for product in self.options.products if self._is_installed(product)]
        for number in range(1, self.options.rounds + 1):
            for product in products:
                title = f"{CLUSTERS[product].name}, round {number}"
                print(title, file=sys.stderr)
                try:
                    await self._measure(product, title)
                except (NotMeasured, DevError, *FAILURES) as error:
                    self.failures.append(f"{title}: not measured: {describe_error(error)}")
        self.notes.append(f"load average over five minutes: {os.getloadavg()[1]:.1f}, on {os.cpu_count()} cores")

    def _is_installed(self, product: str) -> bool:
        try:
            CLUSTERS[product].program()
        except NotMeasured as why:
            self.notes.append(f"{product} was skipped: {why}")
            return False
        return True

    async def _measure(self, product: str, title: str) -> None:
        async with contextlib.AsyncExitStack() as cleanup:
            folder = StateDir(Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))) / "elections")
            folder.open(keep=False)
            cleanup.callback(folder.close, keep=False)
            trial = TRIALS[product](folder, self.plan, cleanup)
            try:
                await trial.measure()
            finally:
                for measure, value in trial.figures.items():
                    self.figures.setdefault(measure, {}).setdefault(product, []).append(value)
                self.notes += [f"{title}: {note}" for note in trial.notes]
                trial.terms.read()
                self.failures += [f"{title}: {fault}" for fault in trial.terms.find_faults(self.plan.elections)]

    def format(self) -> Iterator[str]:
        plan = self.plan
        products = self.options.products
        title = f"{plan.elections:,} elections, {plan.replicas} replicas{' behind relays' * plan.has_relays}"
        rows = [[title, *(CLUSTERS[product].name for product in products), "aim"]]
        for measure, values in self.figures.items():
            cells = (format_cell(measure, values.get(each, []), values.get(REFERENCE, [])) for each in products)
            rows.append([measure, *cells, AIMS.get(measure, "")])
        yield from format_markdown(rows)
        yield f"\nRounds: {self.options.rounds}. Cells: the median, range and any ratio to etcd."
        yield "The aims are Tenure's, for 10,000 elections on three replicas."
        yield from (f"* {note}" for note in self.notes)
        yield from (f"* FAILED: {failure}" for failure in self.failures)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench elections", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    products = list(TRIALS)
    add("--elections", type=at_least(10), default=10_000, metavar="N", help="number of names [10000]")
    add("--replicas", type=at_least(2), default=3, metavar="N", help="number of replicas [3]")
    add("--rounds", type=at_least(1), default=1, metavar="N", help="trials of each product [1]")
    add("--products", type=comma_separated(products), default=products, metavar="A,B", help=f"[{','.join(products)}]")
    add("--relays", action="store_true", help="put each of Tenure's replicas behind a relay")
    add("--rest", type=at_least(0), default=20, metavar="SECONDS", help="length of the rest; 0 skips its CPU [20]")
    add("--quick", action="store_true", help="wait neither for even shares nor for the TTL of etcd's lease")
    return parse_options(parser, arguments)


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench elections``. Print partial results after a failure or a signal."""
    comparison = Comparison(parse(arguments))
    signalled = run_until_signal(comparison.run())
    print("\n".join(comparison.format()))
    return EXIT_SIGNALLED if signalled else EXIT_FAILED if comparison.failures or not comparison.figures else 0
