"""``python -m chaos emails``: runs the email scenario, and prints its verdict."""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from pathlib import Path

from chaos.emails import languages, verdict
from chaos.emails.plan import CUSTOMERS_MIN
from chaos.emails.scenario import run_scenario
from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import StateDir

# The list of customers must fit into the payload of the job.
CUSTOMERS_MAX = 1_000
PROBLEMS_SHOWN = 10
HEADLINES = {
    verdict.PASSED: (
        "PASSED: every customer got exactly one newsletter, no finished step was paid for again, and no receipt was "
        "dropped or repeated."
    ),
    verdict.VIOLATED: "FAILED:",
    verdict.INCONCLUSIVE: "INCONCLUSIVE:",
}


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m chaos emails",
        description="Check that an agent emails each customer exactly once while servers, agents and sidecars fail.",
    )
    parser.add_argument("--customers", type=int, default=200, help="number of customers (default: 200)")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="seed for placing the faults")
    parser.add_argument(
        "--agents", choices=languages.FLEETS, default="python", help="language of the agents (default: python)"
    )
    parser.add_argument(
        "--without", choices=("once", "step"), help="omit the effect's or the step's decorator, so the check fails"
    )
    parser.add_argument("--eager", action="store_true", help="resolve unknown outcomes while the agent still runs")
    parser.add_argument("--report", type=Path, default=Path("chaos-report"), help="directory for the logs")
    options = parser.parse_args(arguments)
    if not CUSTOMERS_MIN <= options.customers <= CUSTOMERS_MAX:
        parser.error(f"--customers must be between {CUSTOMERS_MIN} and {CUSTOMERS_MAX}")
    return options


def main(arguments: list[str]) -> int:
    options = parse(arguments)
    folder, started = StateDir(options.report / "emails"), time.monotonic()
    print(f"Emailing {options.customers} customers, seed {options.seed}. Logs: {folder.root / 'logs'}", flush=True)
    try:
        languages.require_installed(options.agents)
        folder.open(keep=False)
        try:
            evidence = asyncio.run(
                run_scenario(folder, options.customers, options.seed, options.without, options.eager, options.agents)
            )
        finally:
            folder.close(keep=True)
    except DevError as error:
        print(f"chaos: {error}", file=sys.stderr)
        return 2
    status = verdict.exit_status(evidence)
    print(*verdict.summarize(evidence), languages.summarize(options.agents, evidence.emails), sep="\n")
    print(f"duration     {time.monotonic() - started:.0f} s", HEADLINES[status], sep="\n")
    problems = verdict.find_violations(evidence) or verdict.find_gaps(evidence)
    for problem in problems[:PROBLEMS_SHOWN]:
        print(f"  {problem}")
    if len(problems) > PROBLEMS_SHOWN:
        print(f"  and {len(problems) - PROBLEMS_SHOWN} more")
    return status
