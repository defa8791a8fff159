"""``python -m bench``: starts what it compares, measures, writes tables, JSON and pictures, and stops everything."""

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

from bench import fleet, jobs, lasting, neighbours, outage, report, runs, spending, typed, workloads
from bench.aims import judged
from bench.command import EXIT_FAILED, EXIT_SIGNALLED, at_least, need_disk, several, stopped
from bench.contestants import NotMeasured
from bench.etcd_peer import CLUSTERS
from bench.figures import HOW_TO_READ, Results, merged, plain, table
from bench.workloads import QUICK, Field, Size, Workload

EXIT_USAGE = 2
REPORT = Path("bench-report")
ALONE = {
    "fleet": fleet.main,
    "jobs": jobs.main,
    "neighbours": neighbours.main,
    "outage": outage.main,
    "spending": spending.main,
    "typed": typed.main,
}
ALONE_ABOUT = """
By themselves, with options of their own (--help):
outage       more faults of leaders and holders than failover has, also under load
jobs         scheduled jobs beside other schedulers
neighbours   what a noisy tenant costs another
fleet        thousands of agents behind sidecars without a vote
spending     what a decision within a budget costs
typed        how long short commands take
"""
PRODUCTS = ("tenure", "etcd", "redis")
WORKLOADS: dict[str, Workload] = {
    "idle": lasting.idle,
    "locks": workloads.locks,
    "contended": workloads.contended,
    "others": workloads.others,
    "watching": workloads.watching,
    "open-loop": workloads.open_loop,
    "bursts": runs.bursts,
    "failover": workloads.failover,
    "sessions": lasting.sessions,
    "starting": lasting.starting,
    "snapshot": lasting.snapshot,
    "growth": workloads.growth,
    "soak": lasting.soak,
    "runs": runs.runs,
}
OF_ALL = tuple(name for name in WORKLOADS if name != "runs")
OF_QUICK = ("idle", "locks", "failover")


def main(arguments: Sequence[str]) -> int:
    """Entry point."""
    if arguments and arguments[0] in ALONE:
        return ALONE[arguments[0]](list(arguments[1:]))
    options = _parse(arguments)
    if options.list:
        sys.stdout.write("".join(f"{name:<12} {text}\n" for name, text in _about().items()) + ALONE_ABOUT)
        return 0
    if options.merge:
        return _merge(options.report)
    try:
        need_disk(Path(tempfile.gettempdir()))
        # A folder for each run: nothing is overwritten.
        folder = options.report / f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d-%H%M%S}"
        folder.mkdir(parents=True)
    except (NotMeasured, OSError) as why:
        print(f"nothing is measured: {why}", file=sys.stderr)
        return EXIT_USAGE
    programs, absent = _installed(options.products)
    size = _size(options)
    how = f"Figures of speed have {size.rounds} round{'s' * (size.rounds > 1)} of {size.seconds:g} s."
    if options.quick:
        how = f"This is only a first look, which a busy moment of the machine can spoil. {how}"
    results = Results(machine=report.machine(programs), how=how, notes=absent)
    field = Field(size, list(programs), results, options.beside)
    signalled = stopped(_measure(options.workloads, field, folder))
    _show(results)
    print(f"\nthe report: {folder / report.PAGE}")
    return EXIT_SIGNALLED if signalled else EXIT_FAILED if field.failed else 0


def _merge(folder: Path) -> int:
    files = sorted(folder.glob(f"*/{report.FIGURES}"))
    try:
        if not files:
            raise ValueError("it holds no run. Name with --report the folder that the runs were given")
        results = merged([msgspec.json.decode(file.read_bytes(), type=Results) for file in files])
        print(f"the report: {report.write(results, _about(), folder)}")
    except (ValueError, OSError, msgspec.DecodeError) as why:
        print(f"{folder} is not merged: {why}", file=sys.stderr)
        return EXIT_USAGE
    return 0


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description="Tenure beside etcd and Redis on this machine: the same durability, the same kind of clients.",
        epilog=f"{ALONE_ABOUT}\n"
        "Exit status: 0; 1 when something that was asked for failed; 2 usage; 130 stopped by Ctrl-C or SIGTERM.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("workloads", nargs="*", metavar="WORKLOAD", help=f"{', '.join(WORKLOADS)} [all but runs: an hour]")
    add("--quick", action="store_true", help=f"{', '.join(OF_QUICK)}, and less of everything: two minutes")
    add("--list", action="store_true", help="what each workload is")
    add("--products", type=several(PRODUCTS), default=PRODUCTS, metavar="A,B", help=", ".join(PRODUCTS))
    add(
        "--rounds",
        type=at_least(1),
        help="of each measurement [5, failover 30 and 10; quick: 1]; soak and runs have one",
    )
    add("--round-ms", type=at_least(500), metavar="MS", help="how long a round of speed takes [2000; quick: 1000]")
    add("--merge", action="store_true", help="measure nothing: make one report of all runs in the folder of --report")
    add("--beside", type=_checkout, action="append", default=[], metavar="FOLDER", help="another checkout of Tenure")
    add("--report", type=Path, default=REPORT, metavar="FOLDER", help=f"in which each run makes its own [{REPORT}]")
    options = parser.parse_args(arguments)
    unknown = [name for name in options.workloads if name not in WORKLOADS]
    if unknown:
        parser.error(f"no workload {', '.join(unknown)}: there are {', '.join(WORKLOADS)}")
    options.workloads = list(dict.fromkeys(options.workloads or (OF_QUICK if options.quick else OF_ALL)))
    return options


def _checkout(text: str) -> Path:
    folder = Path(text).resolve()
    if not all((folder / part).is_dir() for part in ("sidecar", "clients/python/src/tenure")):
        raise argparse.ArgumentTypeError(f"{text} is no checkout of Tenure. Make one: git worktree add FOLDER COMMIT")
    return folder


def _size(options: argparse.Namespace) -> Size:
    size, rounds = QUICK if options.quick else Size(), options.rounds
    if options.round_ms:
        size = msgspec.structs.replace(size, seconds=options.round_ms / 1_000)
    return msgspec.structs.replace(size, rounds=rounds, outages=rounds, holders=rounds) if rounds else size


def _installed(products: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """The program of each, and notes about those that are missing."""
    programs, absent = {}, []
    for key in products:
        try:
            programs[key] = CLUSTERS[key].program()
        except NotMeasured as why:
            absent.append(f"{CLUSTERS[key].name} is left out: {why}")
    return programs, absent


async def _measure(names: Sequence[str], field: Field, folder: Path) -> None:
    """The report is written after each workload, also after one that is stopped."""
    for name in names:
        field.say(f"\n{name}")
        field.workload = name
        began_s = time.monotonic()
        try:
            await field.note_if_busy()
            with field.left_out_if_it_fails("the rest"):
                await WORKLOADS[name](field)
            if not field.results.of(name):
                field.failed = True
                field.note("nothing was measured")
        except asyncio.CancelledError:
            field.note("stopped by a signal: what is missing was not measured")
            raise
        finally:
            field.note(f"took {(time.monotonic() - began_s) / 60:.1f} minutes")
            with field.left_out_if_it_fails("the report"):
                report.write(field.results, _about(), folder)


def _about() -> dict[str, str]:
    return {name: " ".join((workload.__doc__ or "").split()) for name, workload in WORKLOADS.items()}


def _show(results: Results) -> None:
    print(f"\n{results.machine.python}. {results.how} {HOW_TO_READ}")
    for name, text in _about().items():
        if figures := results.of(name):
            print(f"\n{name}: {text}\n")
            print("\n".join(plain(table(figures))))
    print("\naims\n")
    print("\n".join(plain([[aim.text, aim.found, aim.verdict] for aim in judged(results)])))
    print()
    for note in results.notes:
        print(note)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:  # before anything was started
        sys.exit(EXIT_SIGNALLED)
