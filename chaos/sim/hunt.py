"""The command ``python -m chaos mutants``, which applies each mutant and checks that the simulator catches it."""

from __future__ import annotations

import argparse
import difflib
import time
from collections.abc import Sequence
from typing import NamedTuple

from chaos.sim import processors
from chaos.sim.mutants import MUTANTS, apply_mutant
from chaos.sim.simulation import Part, simulate

EXIT_CAUGHT = 0
EXIT_SURVIVED = 1


class HuntResult(NamedTuple):
    """The result of testing one mutant. ``kind`` is the violation that caught it, or "" if the mutant survived."""

    name: str
    seconds: float
    runs: int
    kind: str = ""
    profile: str = ""
    seed: int = -1


def hunt(name: str) -> HuntResult:
    """Run seeds in each of the mutant's profiles until one run shows a violation that the mutant should cause."""
    started_s = time.perf_counter()
    runs = 0
    with apply_mutant(name) as mutant:
        for seed in range(mutant.seeds_max):
            for profile in mutant.profiles:
                runs += 1
                found = simulate(profile, seed, part=Part(until=mutant.breaks)).violations
                kind = next((each.kind for each in found if each.kind in mutant.breaks), "")
                if kind:
                    return HuntResult(name, time.perf_counter() - started_s, runs, kind, profile, seed)
    return HuntResult(name, time.perf_counter() - started_s, runs)


def main(arguments: Sequence[str]) -> int:
    options = _parse(arguments)
    if options.list:
        for name in options.names:
            print(f"{name}\n    {MUTANTS[name].about}")
        return EXIT_CAUGHT
    started_s = time.perf_counter()
    print(f"{'mutant':<48}{'caught by':<24}{'in profile, seed':<26}seconds")
    results = []
    for found in processors.map_in_order(hunt, options.names, options.jobs):
        where = f"{found.profile} {found.seed}" if found.kind else f"none of {found.runs} runs"
        print(f"{found.name:<48}{found.kind or 'SURVIVED':<24}{where:<26}{found.seconds:.1f}")
        print(f"    {MUTANTS[found.name].about}", flush=True)
        results.append(found)
    survived = [found.name for found in results if not found.kind]
    print(f"{len(results) - len(survived)} of {len(results)} caught in {time.perf_counter() - started_s:.0f} s")
    if survived:
        print(f"these mutants survived, so a checker or a workload has a gap: {', '.join(survived)}")
    return EXIT_SURVIVED if survived else EXIT_CAUGHT


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m chaos mutants",
        description="Apply mutants (deliberate bugs) one at a time, and check that the simulator catches each.",
        epilog="exit status: 0 all mutants were caught, 1 a mutant survived, 2 usage error",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutants to test (default: all)")
    parser.add_argument("--list", action="store_true", help="list the mutants without running them")
    processors.add_option(parser)
    options = parser.parse_args(arguments)
    for name in options.names:
        if name not in MUTANTS:
            near = difflib.get_close_matches(name, MUTANTS, n=3, cutoff=0.4)
            parser.error(f"unknown mutant {name!r}; {'similar: ' + ', '.join(near) if near else 'see --list'}")
    options.names = options.names or list(MUTANTS)
    return options
