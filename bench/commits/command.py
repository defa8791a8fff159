"""Measure a lock, a step, an effect and a job in disk syncs and in round trips, beside etcd's lock.

* syncs: strace adds one unit of time to every sync of the three nodes.
* round-trips: proxies add one unit to every round trip between the nodes.
* idle: the syncs and bytes of a voter while 3 or 30 replicas wait for a job, scaled to a day.

A figure is a call's duration divided by the unit, so CPU time only adds to it. "At best" is the fastest call without
other load. "Busy" adds two writes per unit at the leader. The clusters mostly wait, so they run at the same time.

A run takes about seven minutes. The exit status is 1 if an aim is missed or a measurement fails.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial

from bench.clients import FAILURES, describe_error
from bench.clusters import Cluster, Tenure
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
from bench.commits import idle, report
from bench.commits.hosts import ROUND_TRIPS, SYNCS, Product, run_cluster
from bench.commits.latency import LOADS, PLACES, Latency, Samples
from bench.etcd_cluster import Etcd
from bench.figures import format_plain
from bench.schedulers import NotMeasured

UNITS = {"syncs": SYNCS, "round-trips": ROUND_TRIPS}
PARTS = (*UNITS, "idle")


class Commits:
    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self.samples: dict[str, dict[str, Samples]] = {UNITS[part]: {} for part in options.parts if part in UNITS}
        self.days: dict[str, idle.Written] = {}
        self.notes: list[str] = []
        self.failures: list[str] = []

    async def measure(self) -> None:
        self.notes += await check_cpu_load()
        if self.samples:
            await self._measure_latency()
            self.notes.append(f"load average over five minutes: {os.getloadavg()[1]:.1f}, on {os.cpu_count()} cores")
        if "idle" in self._options.parts:
            async with asyncio.TaskGroup() as group:
                for name in idle.SETUPS:
                    group.create_task(self._measure_idle(name))

    def _find_products(self) -> dict[str, Product]:
        products: dict[str, Product] = {Tenure.name: Tenure}
        if folder := self._options.beside:
            products[f"{Tenure.name} ({folder.name})"] = partial(Tenure, checkout=folder)
        try:
            Etcd.program()
            products[Etcd.name] = Etcd
        except NotMeasured as why:
            self.notes.append(f"etcd was skipped: {why}")
        return products

    @contextmanager
    def _attempt(self, what: str) -> Iterator[None]:
        print(what, file=sys.stderr, flush=True)
        try:
            yield
        except (NotMeasured, *FAILURES) as error:
            self.failures.append(f"{what}: not measured: {describe_error(error)}")

    async def _measure_latency(self) -> None:
        async with AsyncExitStack() as stack:
            # A start needs much CPU time, so all clusters start before the first is measured.
            clusters = []
            for unit, (name, product) in itertools.product(self.samples, self._find_products().items()):
                with self._attempt(f"{name}, {unit}"):
                    cluster = await stack.enter_async_context(run_cluster(product, unit, self._options.unit_ms))
                    clusters.append((cluster, unit))
            async with asyncio.TaskGroup() as group:
                for cluster, unit in clusters:
                    group.create_task(self._time_calls(cluster, unit))

    async def _time_calls(self, cluster: Cluster, unit: str) -> None:
        samples = self.samples[unit].setdefault(cluster.name, {})
        latency = Latency(cluster, self._options.unit_ms, self._options.samples)
        for load, place in itertools.product(LOADS, PLACES):
            with self._attempt(f"{cluster.name}, {unit}, {load}, {place}"):
                samples.update(await latency.measure(load, place))

    async def _measure_idle(self, name: str) -> None:
        with self._attempt(f"idle, {name}"):
            async with run_cluster(Tenure) as cluster:
                self.days[name] = await idle.measure_day(cluster, *idle.SETUPS[name], self._options.idle_s)

    def print_results(self) -> bool:
        """Print the tables. Return whether every measurement succeeded and met its aim."""
        tables = [report.latency_rows(unit, products) for unit, products in self.samples.items()]
        aims = report.aim_rows(self.samples[SYNCS].get(Tenure.name, {})) if SYNCS in self.samples else []
        tables += [[["aims, in syncs", "at most", "found", ""], *aims], report.idle_rows(self.days)]
        for rows in tables:
            if len(rows) > 1:
                print("", *format_plain(rows), sep="\n")
        print("", *self.notes, *self.failures, sep="\n")
        return not self.failures and all(row[-1] == report.MET for row in aims)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench commits", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--parts", type=comma_separated(PARTS), default=PARTS, metavar="A,B", help=f"{', '.join(PARTS)} [all]")
    add("--unit-ms", type=at_least(20), default=150, help="time added to a sync or a round trip [150]")
    add("--samples", type=at_least(1), default=12, help="calls per figure; a busy lock has seven times as many [12]")
    add("--idle-s", type=at_least(1), default=60, help="how long to watch the idle voters [60]")
    add("--beside", type=checkout, metavar="FOLDER", help="also time the sidecars of this checkout")
    return parse_options(parser, arguments)


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench commits`` and return its exit status."""
    commits = Commits(parse(arguments))
    signalled = run_until_signal(commits.measure())
    is_met = commits.print_results()
    if signalled:
        return EXIT_SIGNALLED
    return 0 if is_met else EXIT_FAILED
