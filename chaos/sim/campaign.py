"""The command ``python -m chaos sim``, which runs many seeds and shrinks a failing seed to a short reproduction."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from itertools import islice

from chaos.sim import processors
from chaos.sim.mutants import MUTANTS, apply_mutant
from chaos.sim.profiles import PROFILES, SECOND
from chaos.sim.shrink import ShrunkRun, extract_trace, shrink
from chaos.sim.simulation import ALL, Outcome, Part, simulate
from chaos.sim.world.guarantees import CODE, GUARANTEES, LIVENESS, SAFETY, severity

EXIT_CLEAN = 0
EXIT_SAFETY = SAFETY
EXIT_USAGE = 2
EXIT_LIVENESS = LIVENESS
EXIT_CODE = CODE
_OTHER_FAILURES_MAX = 5
_PROGRESS_INTERVAL_S = 10.0  # interval between progress lines while a profile is running
_HOUR_US = 3_600 * SECOND


def pick_worst_status(statuses: Sequence[int]) -> int:
    """Return the most severe exit status: a safety violation first, then a crash, then a liveness violation."""
    return next((status for status in (EXIT_SAFETY, EXIT_CODE, EXIT_LIVENESS) if status in statuses), EXIT_CLEAN)


def status_of(outcome: Outcome) -> int:
    return pick_worst_status([severity(violation.kind) for violation in outcome.violations])


def main(arguments: Sequence[str]) -> int:
    options = _parse(arguments)
    started_s = time.perf_counter()
    outcomes: list[Outcome] = []
    tasks = [(name, seed) for name in options.profiles for seed in options.seed_list]
    run = partial(_run, verbose=options.verbose, part=options.part)
    patches = apply_mutant(options.mutant) if options.mutant else nullcontext()
    with patches, closing(processors.map_in_order(run, tasks, options.jobs)) as runs:
        for name in options.profiles:
            outcomes += _run_campaign(name, islice(runs, len(options.seed_list)), options)
    seconds = time.perf_counter() - started_s
    hours = sum(outcome.virtual_us for outcome in outcomes) / _HOUR_US
    print(f"{'all':<18} {_format_totals(outcomes)} in {seconds:.1f} s, {hours * 60 / seconds:.2f} a minute")
    return pick_worst_status([status_of(outcome) for outcome in outcomes])


def _run(task: tuple[str, int], *, verbose: bool, part: Part) -> Outcome:
    return simulate(*task, verbose=verbose, part=part)


# ---- command line ----------------------------------------------------------------------------------------------------


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m chaos sim",
        description="Simulate whole nodes with a virtual clock, network and disk. A seed always gives the same run.",
        epilog="exit status: 0 clean, 1 a safety violation, 2 usage error, 3 only a liveness violation, 4 a crash. "
        "profiles: " + "; ".join(f"{name} ({profile.about})" for name, profile in PROFILES.items()),
    )
    parser.add_argument("--seeds", default="0-9", help="a range such as 0-199")
    parser.add_argument("--seed", type=int, help="a single seed")
    parser.add_argument("--profile", default="all", help="comma-separated profiles, or all")
    parser.add_argument("-v", "--verbose", action="store_true", help="print the trace of each run")
    parser.add_argument("--digest", action="store_true", help="print the digest of each run")
    parser.add_argument("--coverage", action="store_true", help="print how often the runs reached rare situations")
    parser.add_argument("--no-shrink", action="store_true", help="do not shrink a failing seed to a smaller run")
    parser.add_argument("--mutant", default="", help="apply this mutant (see python -m chaos mutants --list)")
    processors.add_option(parser)
    shorter = parser.add_argument_group("options that reproduce a shrunk run")
    shorter.add_argument("--only-faults", metavar="N,N", type=_parse_numbers, help="fault numbers to inject, or none")
    shorter.add_argument("--clients", metavar="N", type=int, default=0, help="at most N clients of each kind")
    shorter.add_argument("--luck", metavar="N", type=int, default=0, help="use random stream N for the same setup")
    shorter.add_argument("--until", metavar="KIND", help="stop at the first violation of this kind")
    options = parser.parse_args(arguments)
    if options.until is not None and options.until not in GUARANTEES:
        parser.error(f"unknown violation kind {options.until!r}; choose from: {', '.join(GUARANTEES)}")
    if options.mutant and options.mutant not in MUTANTS:
        parser.error(f"unknown mutant {options.mutant!r}; list them with `python -m chaos mutants --list`")
    if options.mutant:
        options.jobs = 1  # Use no worker processes, because the mutant is patched into this process only.
    until = frozenset({options.until} if options.until else ())
    options.part = Part(options.only_faults, options.clients, options.luck, until)
    options.profiles = _parse_profiles(parser, options.profile)
    options.seed_list = _parse_seeds(parser, options.seeds) if options.seed is None else [options.seed]
    return options


def _parse_numbers(text: str) -> tuple[int, ...]:
    return () if text == "none" else tuple(int(number) for number in text.split(","))


def _parse_profiles(parser: argparse.ArgumentParser, wanted: str) -> list[str]:
    if wanted == "all":
        return list(PROFILES)
    names = wanted.split(",")
    for name in names:
        if name not in PROFILES:
            parser.error(f"unknown profile {name!r}; choose from: {', '.join(PROFILES)}")
    return names


def _parse_seeds(parser: argparse.ArgumentParser, text: str) -> list[int]:
    first, _, last = text.partition("-")
    try:
        seeds = list(range(int(first), int(last or first) + 1))
    except ValueError:
        parser.error(f"invalid range of seeds {text!r}; use a form such as 0-199 or 7")
    if not seeds:
        parser.error(f"the range of seeds {text!r} is empty; put the smaller seed first")
    return seeds


# ---- running one profile ---------------------------------------------------------------------------------------------


def _run_campaign(name: str, runs: Iterable[Outcome], options: argparse.Namespace) -> list[Outcome]:
    outcomes: list[Outcome] = []
    printed_s = time.perf_counter()
    for outcome in runs:
        if time.perf_counter() - printed_s > _PROGRESS_INTERVAL_S:
            printed_s = time.perf_counter()
            failed = sum(bool(each.violations) for each in outcomes)
            progress = f"{len(outcomes) + 1} of {len(options.seed_list)} seeds, {failed} with violations"
            print(f"{name:<18} {progress}", file=sys.stderr, flush=True)
        if options.verbose:
            print("\n".join(outcome.trace))
        if options.digest:
            print(f"{name} seed {outcome.seed}: digest {outcome.digest}")
        outcome.trace = []
        outcomes.append(outcome)
    kinds = _sum_counts({violation.kind: 1 for violation in outcome.violations} for outcome in outcomes)
    found = ", ".join(f"{kind} {count}" for kind, count in kinds.items()) or "none"
    print(f"{name:<18} seeds {len(outcomes)}, violations: {found}; {_format_totals(outcomes)}", flush=True)
    if options.coverage:
        reached = _sum_counts(outcome.reached for outcome in outcomes)
        print(" " * 19 + ", ".join(f"{what} {count}" for what, count in reached.items()))
    _report([outcome for outcome in outcomes if outcome.violations], options)
    return outcomes


def _sum_counts(counts: Iterable[dict[str, int]]) -> dict[str, int]:
    total: dict[str, int] = {}
    for each in counts:
        for what, count in each.items():
            total[what] = total.get(what, 0) + count
    return dict(sorted(total.items()))


def _format_totals(outcomes: Sequence[Outcome]) -> str:
    hours = sum(outcome.virtual_us for outcome in outcomes) / _HOUR_US
    acks = sum(outcome.acks for outcome in outcomes)
    reads = sum(outcome.reads for outcome in outcomes)
    elections = sum(outcome.elections for outcome in outcomes)
    return f"{acks} acks, {reads} reads, {elections} elections; {hours:.2f} simulated hours"


# ---- reporting failures ----------------------------------------------------------------------------------------------


def _report(failed: list[Outcome], options: argparse.Namespace) -> None:
    """Print the first of the most severe failures in full, and list the seeds of the other failures."""
    if not failed:
        return
    bad = pick_worst_status([status_of(outcome) for outcome in failed])
    first = next(outcome for outcome in failed if status_of(outcome) == bad)
    kind = min((each.at_us, each.kind) for each in first.violations if severity(each.kind) == bad)[1]
    if options.no_shrink or options.part != ALL:
        found = ShrunkRun(first, replace(options.part, until=frozenset({kind})), kind)
    else:
        found = shrink(first, kind)
    _print_failure(found, first, options.mutant)
    others = [each for each in failed if each is not first]
    for outcome in others[:_OTHER_FAILURES_MAX]:
        kinds = ", ".join(violation.kind for violation in outcome.violations)
        print(f"  seed {outcome.seed}: {kinds}: {_format_command(outcome, ALL, options.mutant)}")
    more = ", ".join(str(outcome.seed) for outcome in others[_OTHER_FAILURES_MAX:])
    if more:
        print(f"  and seeds {more}")


def _print_failure(found: ShrunkRun, first: Outcome, mutant: str) -> None:
    violation = found.violation
    run = found.outcome
    print(f"\n  seed {run.seed} violates a guarantee ({found.kind})")
    print(f"    expected: {GUARANTEES[found.kind]}")
    print(f"    happened: at {violation.at_us / SECOND:.3f} s, {violation.host}: {violation.text}")
    if found.part.faults is not None:
        fewer = f", and at most {found.part.clients} of each kind of client" if found.part.clients else ""
        print(f"    with {len(run.faults)} of {len(first.faults)} faults{fewer}:")
    for line in extract_trace(found):
        print(f"    {line}")
    print(f"    this run:  {_format_command(run, found.part, mutant)}")
    print(f"    full run:  {_format_command(first, ALL, mutant)}\n", flush=True)


def _format_command(outcome: Outcome, part: Part, mutant: str) -> str:
    words = [f"python -m chaos sim --profile {outcome.profile} --seed {outcome.seed}"]
    if part.faults is not None:
        words.append(f"--only-faults {','.join(map(str, part.faults)) or 'none'}")
    if part.clients:
        words.append(f"--clients {part.clients}")
    if part.luck:
        words.append(f"--luck {part.luck}")
    words += [f"--until {kind}" for kind in sorted(part.until)]
    words += [f"--mutant {mutant}"] * bool(mutant)
    return " ".join(words)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
