"""Drive ordinary customers through one node's real core for months of virtual time.

The exit status is 1 after any rejection, if a table or the database keeps growing apart from unsettled holds, if a
key or a result is lost early, or after a warning. Limits have their defaults, except that "tasks"
has the settings that its guide names.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from bench.command import EXIT_FAILED, at_least, comma_separated
from bench.cost.node import running_node
from bench.year.checks import DAYS_MIN, SETTLED_DAY, Checker
from bench.year.customers import CUSTOMERS
from bench.year.driver import ROUND_MS, ROUNDS_PER_DAY
from sidecar.core import commands as c
from sidecar.core.extensions.access import audit
from sidecar.core.extensions.budgets import run_costs
from sidecar.core.jobs import repeats, sealing
from sidecar.core.kernel.commands import LIVE_RECORD_BYTES_MAX, LIVE_RECORDS_MAX
from sidecar.core.kernel.defaults import latest_defaults
from sidecar.server.process import GARBAGE_AFTER

SCALED_LIMITS = ("records_max", "record_bytes_max", "jobs_max", "job_bytes_max", "occurrences_max", "events_max")
SCALED_CONSTANTS = (
    (audit, "PEOPLE_PARTITION_MAX"),
    (audit, "DEFINITIONS_PARTITION_MAX"),
    (run_costs, "RETIRED_MAX"),
    (repeats, "BUCKETS"),
    (sealing, "RECENT_MAX"),
)
ROUNDS_PER_STATUS = 12


def list_defaults(scale: int) -> dict[str, int]:
    """Return the limits to divide by ``scale``. Those of live records are no settings, so all records must fit them."""
    defaults = latest_defaults(c.Limits)
    live = {"records_max": LIVE_RECORDS_MAX, "record_bytes_max": LIVE_RECORD_BYTES_MAX}
    return {each: getattr(defaults, each) for each in SCALED_LIMITS} | live if scale > 1 else {}


async def simulate(name: str, days: int = 0, scale: int = 1) -> tuple[int, Checker]:
    """Return a customer's number of runs, and its checks. Both load and limits are divided by ``scale``."""
    chosen = list_defaults(scale) | CUSTOMERS[name].SETTINGS
    limits = {f"limits_{each}": most // scale if each in SCALED_LIMITS else most for each, most in chosen.items()}
    with tempfile.TemporaryDirectory() as folder, ExitStack() as patches:
        for module, constant in SCALED_CONSTANTS:
            patches.enter_context(patch.object(module, constant, max(1, getattr(module, constant) // scale)))
        async with running_node(Path(folder), **limits) as node:
            await node.command(c.SetClusterName(cluster="bench"))
            customer = CUSTOMERS[name](node, scale)
            checker = Checker(customer)
            for day in range(days or customer.DAYS):
                for number in range(day * ROUNDS_PER_DAY, (day + 1) * ROUNDS_PER_DAY):
                    await customer.live(number)
                    await node.shorten_history()
                    node.write_rows()
                    await checker.check_keys()
                    if (number + 1) % ROUNDS_PER_STATUS == 0:
                        node.clock.now_ms += ROUND_MS // 2  # Nothing starts or expires between two rounds.
                        await checker.check_status(with_overview=(number + 1) % ROUNDS_PER_DAY == 0)
                checker.measure_tables()
            await checker.finish()
    return customer.runs, checker


def report(name: str, runs: int, checker: Checker) -> None:
    totals_mb = [sum(sizes) / 1e6 for sizes in zip(*checker.table_bytes.values(), strict=True)]
    print(f"{name}: {len(totals_mb)} days, {runs:,} runs")
    print(f"  stored: {totals_mb[SETTLED_DAY - 1]:.2f} MB on day {SETTLED_DAY}, {totals_mb[-1]:.2f} MB at the end")
    print(f"  unsettled holds: another {checker.held_bytes / 1e6:.2f} MB")
    print(f"  checked: {checker.keys_checked:,} keys and {checker.results_checked:,} results", flush=True)
    for fault, times in checker.faults.items():
        print(f"  FAILED ({times:,} times): {fault}", flush=True)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench year", description=__doc__)
    add = parser.add_argument
    known = list(CUSTOMERS)
    usual = ["crons", "support", "digests", "tasks"]
    add("--customers", type=comma_separated(known), default=usual, metavar="A,B", help=f"of {', '.join(known)}")
    add("--days", type=at_least(DAYS_MIN), default=0, help="[400 for crons, 90 for tasks, otherwise 45]")
    add("--scale", type=at_least(1), default=1, help="divide load and limits by this number [1]")
    options = parser.parse_args(arguments)
    gc.set_threshold(GARBAGE_AFTER)  # as in a sidecar
    has_failed = False
    for name in options.customers:
        runs, checker = asyncio.run(simulate(name, options.days, options.scale))
        report(name, runs, checker)
        has_failed |= bool(checker.faults)
    return EXIT_FAILED if has_failed else 0
