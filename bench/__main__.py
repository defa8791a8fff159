"""The ``python -m bench`` command: starts the products, measures them, writes a report and stops them."""

from __future__ import annotations

import argparse
import asyncio
import datetime
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench import (
    jobs,
    neighbours,
    outage,
    overhead,
    report,
    resource_usage,
    runs,
    spending,
    workloads,
)
from bench.capacity import command as capacity
from bench.command import (
    EXIT_FAILED,
    EXIT_SIGNALLED,
    at_least,
    checkout,
    comma_separated,
    require_disk,
    run_until_signal,
)
from bench.commits import command as commits
from bench.cost import eviction, history, kill
from bench.cost import timing as cost
from bench.durable import soak
from bench.elections import command as elections
from bench.etcd_cluster import CLUSTERS
from bench.events import command as events
from bench.figures import HOW_TO_READ, Results, format_plain, table
from bench.fleet import command as fleet_command
from bench.keys import command as keys
from bench.morning import command as morning
from bench.schedulers import NotMeasured
from bench.snapshots import catch_up, disk_writes
from bench.targets import check_targets
from bench.workloads import QUICK, Context, Size, Workload
from bench.year import command as year

EXIT_USAGE = 2
STANDALONE = {
    "capacity": capacity.main,
    "commits": commits.main,
    "cost": cost.main,
    "disk": disk_writes.main,
    "elections": elections.main,
    "events": events.main,
    "fleet": fleet_command.main,
    "jobs": jobs.main,
    "history": history.main,
    "eviction": eviction.main,
    "keys": keys.main,
    "kill": kill.main,
    "morning": morning.main,
    "neighbours": neighbours.main,
    "outage": outage.main,
    "overhead": overhead.main,
    "snapshot": catch_up.main,
    "soak": soak.main,
    "spending": spending.main,
    "year": year.main,
}
STANDALONE_HELP = """
Standalone benchmarks, each with its own options (see its --help):
outage       recovery from more leader and lock holder faults than failover covers, also under load
jobs         scheduled jobs, steps, takeover, agent loops and replays, compared with DBOS, Celery and Temporal
morning      10,000 customers' tasks that are due together, plain and with budgets, compared with DBOS
neighbours   the effect of a noisy tenant on another tenant
fleet        the largest fleet that survives a restart of the Raft leader, beside etcd
elections    a leader for each of 10,000 customers: cold start, failover, rolling deploy and rest, beside etcd
keys         millions of stored keys in 512 MB: memory, pauses, restart, backup and speed, beside Redis and Postgres
events       30 events a second in 512 MB, beside ten million keys and a million finished events, with a killed voter
snapshot     how long a large snapshot blocks the event loop of each node
commits      a lock, a step, an effect and a job in syncs and round trips, and what an idle voter writes
disk         the bytes that a node writes for each byte of step results
soak         memory and effects during an hour of agent loops and deploys
overhead     the cost of a turn beside many idle tasks, and with a long conversation
spending     the overhead of budgets
cost         how the cost of each command and read grows with the state
history      how long commands and reads block the event loop beside a long history
eviction     how long the eviction of history blocks the event loop, in a full store and after a limit is lowered
kill         how long a kill, deletion, pause or resume of many queued occurrences blocks the event loop
capacity     90 days of 10,000 customers on default settings, and the memory and restart time of their state
year         whether the state levels off, keys last and warnings are true, over months of virtual time
"""
PRODUCTS = ("tenure", "etcd", "redis")
WORKLOADS: dict[str, Workload] = {
    "idle": resource_usage.idle,
    "locks": workloads.locks,
    "open-loop": workloads.open_loop,
    "failover": workloads.failover,
    "sessions": resource_usage.sessions,
    "growth": runs.growth,
}
QUICK_WORKLOADS = ("idle", "locks", "failover")


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    if warning := report.check_python():
        print(warning, file=sys.stderr)
    if arguments and arguments[0] in STANDALONE:
        return STANDALONE[arguments[0]](list(arguments[1:]))
    options = _parse(arguments)
    if options.list:
        sys.stdout.write(
            "".join(f"{name:<12} {text}\n" for name, text in _describe_workloads().items()) + STANDALONE_HELP
        )
        return 0
    try:
        require_disk(Path(tempfile.gettempdir()))
        # Each run gets its own directory, so that no earlier report is overwritten.
        folder = options.report / f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d-%H%M%S}"
        folder.mkdir(parents=True)
    except (NotMeasured, OSError) as why:
        print(f"cannot run the benchmarks: {why}", file=sys.stderr)
        return EXIT_USAGE
    programs, absent = _find_products(options.products)
    size = _size(options)
    how = f"Speed is measured in {size.rounds} round{'s' * (size.rounds > 1)} of {size.seconds:g} s."
    if options.quick:
        how = f"This is a quick run, which a brief load on the machine can distort. {how}"
    results = Results(machine=report.machine(programs), how=how, notes=absent)
    context = Context(size, list(programs), results, options.beside)
    signalled = run_until_signal(_measure(options.workloads, context, folder))
    _show(results)
    print(f"\nreport: {folder / report.PAGE}")
    return EXIT_SIGNALLED if signalled else EXIT_FAILED if context.failed else 0


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description="Compare Tenure with etcd and Redis on this machine, with equal durability and similar clients.",
        epilog=f"{STANDALONE_HELP}\n"
        "Exit status: 0 success; 1 a requested measurement failed; 2 usage error; 130 Ctrl-C or SIGTERM.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("workloads", nargs="*", metavar="WORKLOAD", help=f"{', '.join(WORKLOADS)} [all; 20 minutes]")
    add(
        "--quick",
        action="store_true",
        help=f"use smaller sizes; by default run {', '.join(QUICK_WORKLOADS)} (two minutes)",
    )
    add("--list", action="store_true", help="describe the workloads")
    add("--products", type=comma_separated(PRODUCTS), default=PRODUCTS, metavar="A,B", help=", ".join(PRODUCTS))
    add(
        "--rounds",
        type=at_least(1),
        help="rounds per measurement [5; failover: 30 and 10; quick: 1]; growth always has one",
    )
    add("--round-ms", type=at_least(500), metavar="MS", help="duration of each throughput round [2000; quick: 1000]")
    add(
        "--beside",
        type=checkout,
        action="append",
        default=[],
        metavar="FOLDER",
        help="also measure this Tenure checkout",
    )
    add(
        "--report",
        type=Path,
        default=report.FOLDER,
        metavar="FOLDER",
        help=f"parent directory for reports [{report.FOLDER}]",
    )
    options = parser.parse_args(arguments)
    unknown = [name for name in options.workloads if name not in WORKLOADS]
    if unknown:
        parser.error(f"unknown workload {', '.join(unknown)}: choose from {', '.join(WORKLOADS)}")
    options.workloads = list(dict.fromkeys(options.workloads or (QUICK_WORKLOADS if options.quick else WORKLOADS)))
    return options


def _size(options: argparse.Namespace) -> Size:
    size = QUICK if options.quick else Size()
    rounds = options.rounds
    if options.round_ms:
        size = msgspec.structs.replace(size, seconds=options.round_ms / 1_000)
    return msgspec.structs.replace(size, rounds=rounds, outages=rounds, holders=rounds) if rounds else size


def _find_products(products: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Return the executable of each installed product, and a note for each missing product."""
    programs = {}
    absent = []
    for key in products:
        try:
            programs[key] = CLUSTERS[key].program()
        except NotMeasured as why:
            absent.append(f"{CLUSTERS[key].name} was skipped: {why}")
    return programs, absent


async def _measure(names: Sequence[str], context: Context, folder: Path) -> None:
    """Run the workloads. Write the report after each workload, even if it was interrupted."""
    for name in names:
        context.print_progress(f"\n{name}")
        context.workload = name
        began_s = time.monotonic()
        try:
            await context.note_if_busy()
            with context.skip_on_error("the rest of the workload"):
                await WORKLOADS[name](context)
            if not context.results.of(name):
                context.failed = True
                context.note("nothing was measured")
        except asyncio.CancelledError:
            context.note("stopped by a signal: the results are incomplete")
            raise
        finally:
            context.note(f"took {(time.monotonic() - began_s) / 60:.1f} minutes")
            with context.skip_on_error("the report"):
                report.write(context.results, _describe_workloads(), folder)


def _describe_workloads() -> dict[str, str]:
    return {name: " ".join((workload.__doc__ or "").split()) for name, workload in WORKLOADS.items()}


def _show(results: Results) -> None:
    print(f"\n{results.machine.python}. {results.how} {HOW_TO_READ}")
    for name, text in _describe_workloads().items():
        if figures := results.of(name):
            print(f"\n{name}: {text}\n")
            print("\n".join(format_plain(table(figures))))
    print("\ntargets\n")
    print("\n".join(format_plain([[aim.text, aim.found, aim.verdict] for aim in check_targets(results)])))
    print()
    for note in results.notes:
        print(note)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:  # no process has been started yet
        sys.exit(EXIT_SIGNALLED)
