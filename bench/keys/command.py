"""Load millions of keys in bulk, and measure Tenure with default settings beside Redis and Postgres.

Each voter, and Postgres, runs in a cgroup that also limits its page cache. After each phase, every node must return
the results of 200 random keys. The phases are:

  restart    64 callers store new keys; then a follower is killed, and starts again
  backup     'tenure backup save' at a follower, then 'tenure backup verify'
  catch-up   a follower loses its disk, and copies the leader's keys
  speed      1 and 64 callers begin and complete new keys, also in an empty cluster of each checkout. One caller then
             takes locks, and runs a job without keys

Another 30 keys a second arrive during a restart, a backup and a catch-up. Only Tenure has a backup and a catch-up.
"own MB" is the peak of anonymous and shared memory. "pause" is the longest block of the event loop, or 10 ms if all
were shorter, and "pause CPU" is the most CPU time of all its threads during one block.

The exit status is 1 if a node exits, a key is lost or rejected, or a measurement fails.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from bench import report
from bench.clusters import Cluster, Tenure
from bench.command import (
    EXIT_FAILED,
    EXIT_SIGNALLED,
    at_least,
    checkout,
    comma_separated,
    parse_options,
    require_disk,
    run_until_signal,
)
from bench.figures import Results, format_plain, table
from bench.keys.stores import STORES, Store, TenureStore
from bench.keys.trials import Trials, restart_peer
from bench.schedulers import NotMeasured
from bench.snapshots import probed
from bench.workloads import Context, Size
from sidecar.dev.sidecars import SERVE

TRIALS = {"restart": Trials.restart, "backup": Trials.back_up, "catch-up": Trials.catch_up}
PHASES = (*TRIALS, "speed")
WORKLOADS = {
    "disk": "The directory of one node.",
    "phases": "Time, peak memory and the longest pause of the event loop.",
    "speed": "A new key is begun and completed, a lock acquired and released, or a job triggered and run.",
}


async def load(context: Context, store: Store) -> None:
    context.workload = "disk"
    began_s = time.monotonic()
    if await store.load():
        context.note(f"loading {store.key} took {time.monotonic() - began_s:.0f} s")
    size_bytes = store.measure_disk()
    context.add("stored", store.key.title(), {"bytes_per_key": size_bytes / store.count, "disk_mb": size_bytes / 1e6})


async def run_trials(context: Context, store: Store, phases: Sequence[str]) -> None:
    context.workload = "phases"
    if isinstance(store, TenureStore) and (names := [name for name in phases if name in TRIALS]):
        store.command = probed.SERVE
        async with store.running():
            for name in names:
                await TRIALS[name](Trials(context, store, await store.cluster.wait_until_healthy()))
    elif "restart" in phases:
        async with store.running():
            await restart_peer(context, store)


async def compare_speed(context: Context, stores: Sequence[Store]) -> None:
    """Alternate between the products. The sidecars run without the probe, which would slow them down."""
    context.workload = "speed"
    async with contextlib.AsyncExitStack() as stack:
        pairs: list[tuple[Cluster, str]] = []
        for store in stores:
            if isinstance(store, TenureStore):
                store.command = SERVE
            await stack.enter_async_context(store.running())
            pairs.append((store.cluster, store.kind))
        for empty in await stack.enter_async_context(context.clusters(stores[0].voters)):
            empty.label = f"{empty.label}, empty"
            pairs.append((empty, TenureStore.kind))
        cases = [("a new key", "key", 1), ("a new key", "key", context.size.crowd)]
        for case, work, clients in (*cases, ("a lock", "lock", 1), ("a run without keys", "run", 1)):
            for _ in range(context.size.rounds):
                for cluster, kind in pairs:
                    if work == "key" or kind == TenureStore.kind:
                        await context.measure(case, cluster, kind, work, clients)
        for store in stores:
            await store.check_sample()


async def measure(context: Context, stores: Sequence[Store], phases: Sequence[str]) -> None:
    usable = []
    context.workload = "machine"
    await context.note_if_busy()
    for store in stores:
        with context.skip_on_error(f"the rest of {store.key}"):
            await load(context, store)
            await run_trials(context, store, phases)
            usable.append(store)
    if usable and "speed" in phases:
        with context.skip_on_error("the rest of the comparison"):
            await compare_speed(context, usable)


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench keys", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--keys", type=at_least(1), default=3_000_000, help="each takes about 300 bytes on each voter [3000000]")
    add("--voters", type=int, choices=(1, 3), default=3, help="one voter has no catch-up [3]")
    add("--memory-mb", type=at_least(0), default=512, metavar="MB", help="needs cgroup v1; 0 is unlimited [512]")
    add("--phases", type=comma_separated(PHASES), default=PHASES, metavar="A,B", help=", ".join(PHASES))
    add("--products", type=comma_separated(list(STORES)), default=list(STORES), metavar="A,B", help=", ".join(STORES))
    add("--rounds", type=at_least(1), default=3, help="of restarts and of speed [3]")
    add("--round-ms", type=at_least(500), default=4_000, metavar="MS", help="how long the callers work [4000]")
    add("--beside", type=checkout, action="append", default=[], metavar="FOLDER", help="a checkout to compare with")
    add("--work", type=Path, metavar="FOLDER", help="keep the loaded directories here for a day, and reuse them")
    add("--report", type=Path, default=report.FOLDER, metavar="FOLDER", help=f"for the report [{report.FOLDER}]")
    options = parse_options(parser, arguments)
    try:
        if options.work:
            require_disk(options.work)
            options.work.mkdir(parents=True, exist_ok=True)
        options.report /= f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d-%H%M%S}"
        options.report.mkdir(parents=True)
    except (NotMeasured, OSError) as why:
        parser.error(str(why))
    return options


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench keys`` and return its exit status."""
    options = _parse(arguments)
    programs = {}
    notes = []
    for key in options.products:
        try:
            programs[key] = STORES[key].program()
        except NotMeasured as why:
            notes.append(f"{key.title()} was skipped: {why}")
    size = Size(rounds=options.rounds, seconds=options.round_ms / 1_000)
    limit = f"{options.memory_mb} MB" if options.memory_mb else "unlimited memory"
    how = f"{options.keys:,} keys, and {limit} for each server but Redis. Rounds: {size.rounds} of {size.seconds:g} s."
    results = Results(machine=report.machine(programs), how=how, notes=notes)
    context = Context(size, [Tenure.key] * (Tenure.key in programs), results, options.beside)
    with tempfile.TemporaryDirectory(prefix="bench-") as place:
        Path(place).chmod(0o711)  # Postgres may run as another user.
        stores = [
            STORES[key](options.work or Path(place), options.keys, options.voters, options.memory_mb)
            for key in programs
        ]
        signalled = run_until_signal(measure(context, stores, options.phases))
    report.write(results, WORKLOADS, options.report, has_targets=False)
    print(f"\n{how} Each figure is the median of its rounds.")
    for name, text in WORKLOADS.items():
        if figures := results.of(name):
            print(f"\n{name}: {text}\n", *format_plain(table(figures)), sep="\n")
    print("", *results.notes, f"report: {options.report / report.PAGE}", sep="\n")
    return EXIT_SIGNALLED if signalled else EXIT_FAILED if context.failed else 0
