"""Time every command and read beside a state of the usual size, and beside one of ten times that size.

The exit status is 1 if a run with a step costs over 1.5 times as much beside the large state as on an empty node, or if
a read blocks the event loop for 0.2 s or more.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import itertools
import math
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.command import EXIT_FAILED, at_least, comma_separated
from bench.cost.node import running_node
from bench.cost.scenes import RUN_WITH_STEP, SCENES, Agent, run_with_step, wind_up
from bench.cost.states import DIMENSIONS, GROWN, SCOPES, prepare
from bench.figures import format_plain
from sidecar.server.process import GARBAGE_AFTER
from sidecar.services.calls.pages import SIZE_MAX

RATIO_MAX = 1.5
BLOCK_MAX_S = 0.2
# A smaller difference between two times is noise.
NOISE_S = 0.000_3
RUN_ROUNDS = 50


class Timing(NamedTuple):
    cpu_s: float = math.inf
    block_s: float = math.inf  # the longest iteration of the event loop


class Stopwatch:
    """Keeps the best timing of each call. CPU time and the best of several rounds both exclude a busy machine."""

    def __init__(self) -> None:
        self.best: dict[str, Timing] = {}

    @contextlib.contextmanager
    def measure(self, name: str) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        marks = [time.thread_time()]
        handle: asyncio.Handle

        def mark() -> None:
            nonlocal handle
            marks.append(time.thread_time())
            handle = loop.call_soon(mark)

        handle = loop.call_soon(mark)
        yield
        marks.append(time.thread_time())
        handle.cancel()
        block_s = max(later - earlier for earlier, later in itertools.pairwise(marks))
        self.best[name] = min(self.best.get(name, Timing()), Timing(marks[-1] - marks[0], block_s))


class Measured(NamedTuple):
    timings: dict[str, dict[str, Timing]]  # by scope and call
    reads: set[str]

    def run_s(self, scope: str) -> float:
        return sum(timing.cpu_s for name, timing in self.timings[scope].items() if name.endswith(RUN_WITH_STEP))


async def measure(dimension: str, size: int, rounds: int) -> Measured:
    watches = {name: Stopwatch() for name in SCOPES}
    with tempfile.TemporaryDirectory() as folder:
        async with running_node(Path(folder)) as node:
            prepare(node)
            if size:
                DIMENSIONS[dimension](node, size)
            for name, scope in SCOPES.items():
                node.meter = watches[name].measure
                agent = Agent(node, scope, SIZE_MAX)
                for scene in (*SCENES * rounds, *[run_with_step] * RUN_ROUNDS):
                    await scene(agent)
            node.meter = watches["same job"].measure
            await wind_up(Agent(node, GROWN, SIZE_MAX))
    return Measured({name: watch.best for name, watch in watches.items()}, node.reads)


def list_growth(small: Measured, large: Measured) -> Iterator[list[str]]:
    """Yield a row for each call that has become slower."""
    for scope, timings in large.timings.items():
        for name, after in timings.items():
            before = small.timings[scope].get(name, after)
            if after.cpu_s > max(RATIO_MAX * before.cpu_s, before.cpu_s + NOISE_S):
                shown = (f"{each * 1_000:,.2f}" for each in (before.cpu_s, after.cpu_s, after.block_s))
                yield [name, scope, *shown, f"{after.cpu_s / before.cpu_s:.1f}"]


async def compare(dimensions: Sequence[str], size: int, rounds: int) -> bool:
    """Print the results, and return whether they meet both aims."""
    summary = [["state", "run ms", "/ empty", "longest block by a read", "ms"]]
    is_met = True
    for dimension in dimensions:
        empty, small, large = [await measure(dimension, each, rounds) for each in (0, size, 10 * size)]
        rows = [["call", "scope", "usual ms", "large ms", "block ms", "ratio"], *list_growth(small, large)]
        print(f"\n{dimension}, {size:,} and {10 * size:,}: {len(rows) - 1} calls became slower\n")
        print("\n".join(format_plain(rows)), flush=True)
        ratio, run_s = max((large.run_s(scope) / empty.run_s(scope), large.run_s(scope)) for scope in SCOPES)
        block_s, read = max((each[name].block_s, name) for each in large.timings.values() for name in large.reads)
        summary.append([dimension, f"{run_s * 1_000:.2f}", f"{ratio:.2f}", read, f"{block_s * 1_000:.0f}"])
        is_met &= ratio <= RATIO_MAX and block_s < BLOCK_MAX_S
    print(f"\n{RUN_WITH_STEP} (trigger, claim, step, completion), and reads, beside {10 * size:,}\n")
    print("\n".join(format_plain(summary)))
    return is_met


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench cost", description=__doc__)
    add = parser.add_argument
    known = list(DIMENSIONS)
    add("--states", type=comma_separated(known), default=known, metavar="A,B", help=f"what grows [{', '.join(known)}]")
    add("--size", type=at_least(10), default=2_000, help="the usual size; there are half as many jobs [2000]")
    add("--rounds", type=at_least(1), default=3, help="rounds per measurement, of which the best counts [3]")
    options = parser.parse_args(arguments)
    gc.freeze()  # as in a sidecar
    gc.set_threshold(GARBAGE_AFTER)
    return 0 if asyncio.run(compare(options.states, options.size, options.rounds)) else EXIT_FAILED
