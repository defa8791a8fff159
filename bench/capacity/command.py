"""Run 10,000 customers with ten effects and three keys a day on default settings, and measure the resulting state.

The customers drive one node's real core in virtual time. Any rejection, or a key that does not last its 30 days, ends
the run with status 1. Three real sidecars then start from the state, and report their times and their memory.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import shutil
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from bench.capacity import footprint
from bench.capacity.customers import Subscribers
from bench.command import at_least, parse_options
from bench.cost.node import Node, running_node
from bench.year.command import list_defaults
from bench.year.driver import ROUNDS_PER_DAY
from sidecar.core import commands as c
from sidecar.proposer.proposer import Captured
from sidecar.server.process import GARBAGE_AFTER

STEADY_DAY = 32  # Keys and history have started to expire.


def save_state(node: Node, state_dir: Path) -> None:
    state_dir.mkdir(exist_ok=True)
    shutil.copy(node.database.path, state_dir / footprint.DATABASE)  # Its WAL is empty after each write.
    with (state_dir / footprint.SNAPSHOT).open("wb") as file:
        file.writelines(Captured(node.machine.capture(), []).encode())


async def simulate(days: int, scale: int, state_dir: Path) -> Subscribers:
    """Live through the days, and save the state on STEADY_DAY and at the end. ``scale`` divides load and limits."""
    limits = {f"limits_{each}": most // scale for each, most in list_defaults(scale).items()}
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        async with running_node(Path(folder), **limits) as node:
            await node.command(c.SetClusterName(cluster="bench"))
            customers = Subscribers(node, scale)
            for day in range(1, days + 1):
                for number in range((day - 1) * ROUNDS_PER_DAY, day * ROUNDS_PER_DAY):
                    await customers.live(number)
                    await node.shorten_history()
                    node.write_rows()
                    customers.check_keys()
                customers.check_runs(day)
                counts = node.machine.counts()
                print(
                    f"day {day}: {counts['records']:,} records of {counts['record_bytes'] / 1e6:.0f} MB, "
                    f"{counts['sealed_rows']:,} of them on disk, "
                    f"{counts['occurrences']:,} occurrences of {counts['job_bytes'] / 1e6:.0f} MB, "
                    f"{customers.keys_checked:,} keys checked; "
                    f"{time.monotonic() - began_s:.0f} s, {time.process_time():.0f} s of CPU time",
                    flush=True,
                )
                if day in (STEADY_DAY, days):
                    save_state(node, state_dir)
            customers.check_keys(everything=True)
    work = f"{customers.runs:,} runs, {customers.effects:,} effects and {customers.keys_checked:,} keys"
    print(f"{work}: none was rejected or forgotten", flush=True)
    return customers


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench capacity", description=__doc__)
    add = parser.add_argument
    add("--days", type=at_least(0), default=Subscribers.DAYS, help="0 only measures the state in --state [90]")
    add("--scale", type=at_least(1), default=1, help="divide load and limits by this number [1]")
    add("--state", type=Path, metavar="FOLDER", help=f"keep the state here, from day {STEADY_DAY} on")
    options = parse_options(parser, arguments)
    if not options.days and not options.state:
        parser.error("--days 0 needs --state")
    with ExitStack() as cleanup:
        state_dir = options.state or Path(cleanup.enter_context(tempfile.TemporaryDirectory())) / "state"
        if options.days:
            gc.set_threshold(GARBAGE_AFTER)  # as in a sidecar
            asyncio.run(simulate(options.days, options.scale, state_dir))
            gc.collect()
        return footprint.measure(state_dir)
