"""``python -m chaos emails``: runs the email scenario, and prints its verdict."""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import random
import sys
import time
from pathlib import Path
from typing import NamedTuple

from chaos.emails import languages, verdict
from chaos.emails.night import verdict as night_verdict
from chaos.emails.night.incidents import run_night
from chaos.emails.night.plan import SIZES
from chaos.emails.plan import CUSTOMERS_MIN
from chaos.emails.scenario import run_scenario
from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import StateDir

# The list of customers must fit into the payload of the job.
CUSTOMERS_MAX = 1_000
PROBLEMS_SHOWN = 10


class Report(NamedTuple):
    summary: list[str]
    violations: list[str]
    gaps: list[str]
    guarantee: str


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
        "--without", choices=("effect", "step"), help="omit the effect's or the step's decorator, so the check fails"
    )
    parser.add_argument("--eager", action="store_true", help="resolve unknown outcomes while the agent still runs")
    parser.add_argument(
        "--night",
        nargs="?",
        const="full",
        choices=SIZES,
        help="instead, run agent loops through deploys and outages, and count those that need a person",
    )
    parser.add_argument("--report", type=Path, default=Path("chaos-report"), help="directory for the logs")
    options = parser.parse_args(arguments)
    if not CUSTOMERS_MIN <= options.customers <= CUSTOMERS_MAX:
        parser.error(f"--customers must be between {CUSTOMERS_MIN} and {CUSTOMERS_MAX}")
    for_newsletter = options.without or options.eager or options.customers != parser.get_default("customers")
    if options.night and (for_newsletter or options.agents == "mixed"):
        parser.error("--night cannot be combined with --customers, --without, --eager or --agents mixed")
    return options


async def check_newsletter(folder: StateDir, options: argparse.Namespace) -> Report:
    evidence = await run_scenario(
        folder, options.customers, options.seed, options.without, options.eager, options.agents
    )
    return Report(
        [*verdict.summarize(evidence), languages.summarize(options.agents, evidence.emails)],
        verdict.find_violations(evidence),
        verdict.find_gaps(evidence),
        "every customer got exactly one newsletter, no finished step was paid for again, and no receipt was "
        "dropped or repeated.",
    )


async def check_night(folder: StateDir, options: argparse.Namespace) -> Report:
    if options.agents == "python" and not importlib.util.find_spec("httpx2"):
        raise DevError("the Python agent of --night needs httpx2. Run 'make test', which installs it")
    night = await run_night(folder, SIZES[options.night], options.seed, options.agents)
    return Report(
        night_verdict.summarize(night),
        night_verdict.find_violations(night),
        night_verdict.find_gaps(night),
        "only the emails that a kill had cut off needed a person, and none was lost or repeated.",
    )


def main(arguments: list[str]) -> int:
    options = parse(arguments)
    folder = StateDir(options.report / "emails")
    started = time.monotonic()
    check = check_night if options.night else check_newsletter
    title = f"A {options.night} night" if options.night else f"Emailing {options.customers} customers"
    print(f"{title}, seed {options.seed}. Logs: {folder.root / 'logs'}", flush=True)
    try:
        languages.require_installed(options.agents)
        folder.open(keep=False)
        try:
            report = asyncio.run(check(folder, options))
        finally:
            folder.close(keep=True)
    except DevError as error:
        print(f"chaos: {error}", file=sys.stderr)
        return 2
    status = verdict.exit_status(report.violations, report.gaps)
    headlines = {
        verdict.PASSED: f"PASSED: {report.guarantee}",
        verdict.VIOLATED: "FAILED:",
        verdict.INCONCLUSIVE: "INCONCLUSIVE:",
    }
    print(*report.summary, f"duration     {time.monotonic() - started:.0f} s", headlines[status], sep="\n")
    problems = report.violations or report.gaps
    for problem in problems[:PROBLEMS_SHOWN]:
        print(f"  {problem}")
    if len(problems) > PROBLEMS_SHOWN:
        print(f"  and {len(problems) - PROBLEMS_SHOWN} more")
    return status
