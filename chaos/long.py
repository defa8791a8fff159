"""``python -m chaos long``: divides a time among the simulator, generated handlers and live faults, with new seeds.

Each run is a command of its own, so printing that command is enough to repeat it.
"""

from __future__ import annotations

import argparse
import itertools
import shlex
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from random import Random
from typing import TypeVar

from chaos.live import scenario
from chaos.live.command import REPORT, choose_network
from chaos.sim.profiles import PROFILES

Item = TypeVar("Item")

SEED_MAX = 1 << 30
PROFILES_PER_RUN = 4
# The forms and flags of each campaign of handlers, and its number of seeds.
CAMPAIGNS = (
    ("--form async sync typescript", 300),
    ("--form async sync typescript --loops --hand-overs", 100),
    ("--form async sync typescript --hand-overs", 200),
    ("--form async sync typescript --unrecorded", 200),
    ("--form async sync typescript --unrecorded --no-waits", 200),
    ("--form async typescript --unrecorded --loops --hand-overs", 100),
    ("--form async sync typescript --caught", 200),
    ("--form async sync typescript --inputs", 300),
    ("--form sidecar", 100),
    ("--form sidecar --unrecorded", 40),
)
GROUPS = ("election", "exploratory", "failover", "regression", "single")
# A violated guarantee comes first. README.md explains the statuses.
WORST_FIRST = (1, 4, 2, 3)


def _cycle_shuffled(items: Iterable[Item], random: Random) -> Iterator[Item]:
    order = list(items)
    random.shuffle(order)
    return itertools.cycle(order)


def plan_simulations(random: Random) -> Iterator[str]:
    profiles = _cycle_shuffled(PROFILES, random)
    while True:
        seed = random.randrange(SEED_MAX)
        yield f"sim --profile {','.join(itertools.islice(profiles, PROFILES_PER_RUN))} --seeds {seed}-{seed + 1}"


def plan_handlers(random: Random) -> Iterator[str]:
    for flags, count in _cycle_shuffled(CAMPAIGNS, random):
        seed = random.randrange(SEED_MAX)
        # The allowed rate of needless holds is close to the real one, so chance alone would exceed it with new seeds.
        yield f"handlers {flags} --seeds {seed}-{seed + count - 1} --allow-holds"


def plan_faults(random: Random) -> Iterator[str]:
    names = []
    for name, path in scenario.built_in().items():
        if path.parent.name not in GROUPS:
            continue
        if problem := choose_network(scenario.find(name), None)[1]:
            print(f"{name}: skipped. {problem}")
        else:
            names.append(name)
    for name in _cycle_shuffled(names, random):
        seed = random.randrange(SEED_MAX)
        yield f"live {name} --seed {seed} --report {REPORT / f'{name}-{seed}'}"


def run_until(commands: Iterable[str], end_s: float) -> Iterator[tuple[str, int]]:
    """Run at least one command, and start no other after ``end_s``. Yield each with its exit status."""
    for command in commands:
        print(f"\n==== python -m chaos {command}", flush=True)
        yield command, subprocess.call([sys.executable, "-m", "chaos", *shlex.split(command)])
        if time.monotonic() >= end_s:
            return


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos long",
        description="Run the simulator, handlers and live faults with new seeds, each for a third of the time.",
    )
    parser.add_argument("--minutes", type=float, default=60, help="a run that has begun still finishes (default: 60)")
    parser.add_argument("--seed", type=int, default=Random().randrange(SEED_MAX), help="determines all other seeds")
    options = parser.parse_args(arguments)
    print(f"seed {options.seed}")
    plans = (plan_simulations, plan_handlers, plan_faults)
    started_s = time.monotonic()
    runs: list[tuple[str, int]] = []
    try:
        for number, plan in enumerate(plans, 1):
            end_s = started_s + options.minutes * 60 * number / len(plans)
            runs.extend(run_until(plan(Random(options.seed + number)), end_s))
    finally:  # An interrupted campaign still reports what it has found.
        failures = {command: status for command, status in runs if status}
        print(f"\n==== seed {options.seed}: {len(failures)} of {len(runs)} runs failed")
        for command, status in failures.items():
            print(f"python -m chaos {command}    # exited with {status}")
    return next((status for status in WORST_FIRST if status in failures.values()), 2 if failures else 0)
