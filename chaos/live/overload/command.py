"""``python -m chaos overload``: measures the capacity, runs the phases, and reports their figures."""

from __future__ import annotations

import argparse
import asyncio
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from chaos.live.overload import checker, report
from chaos.live.overload.deployment import Deployment, Setup
from chaos.live.overload.figures import Figures
from chaos.live.overload.phases import PHASES, measure_capacity
from scripts import releases
from sidecar.core.kernel.levels import OLDEST_SERVED
from sidecar.dev.errors import DevError

NAME = "overload"
ABOUT = "A backlog, floods and restarts on voters that are short of CPU time. No healthy session may be lost."
RELEASES = [name for name in releases.RELEASES if releases.level_of(name) >= OLDEST_SERVED]
EXIT_USAGE = 2
EXIT_SIGNALLED = 130


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    try:
        return asyncio.run(_run(options))
    except asyncio.CancelledError:
        print("interrupted; all processes were stopped", file=sys.stderr)
        return EXIT_SIGNALLED
    except (DevError, OSError) as error:
        print(f"chaos {NAME}: {str(error) or 'the cluster or its clients did not start in time'}", file=sys.stderr)
        return EXIT_USAGE


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog=f"python -m chaos {NAME}",
        description=ABOUT,
        epilog="exit status: 0 passed; 1 the guarantee was violated; 2 could not run; 3 inconclusive; 130 interrupted",
    )
    add = parser.add_argument
    add("phases", nargs="*", metavar="PHASE", help=f"{', '.join(PHASES)} (default: all)")
    add("--sidecars", choices=RELEASES, default="", metavar="RELEASE", help="run the voters and relays of a release")
    add("--clients", choices=RELEASES, default="", metavar="RELEASE", help="run the clients of a release")
    add("--cpu-share", type=float, default=0.1, metavar="CORES", help="each voter's quota (default: %(default)s)")
    add("--no-cgroups", action="store_true", help="enforce the quota with signals, as for a user without root")
    add(
        "--report", type=Path, default="chaos-report", metavar="DIR", help="for figures and logs (default: %(default)s)"
    )
    add("--state-dir", type=Path, default=".tenure/chaos", metavar="DIR", help="for data (default: %(default)s)")
    options = parser.parse_args(arguments)
    if unknown := [each for each in options.phases if each not in PHASES]:
        parser.error(f"there is no phase {unknown[0]}; choose from {', '.join(PHASES)}")
    if not 0.01 <= options.cpu_share <= 1:
        parser.error("--cpu-share must be from 0.01 to 1")
    return options


async def _run(options: argparse.Namespace) -> int:
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    setup = Setup(options.state_dir, options.cpu_share, not options.no_cgroups, options.sidecars, options.clients)
    folder = options.report.absolute() / NAME
    began_s = time.monotonic()
    lines: list[str] = []

    def output(*texts: str) -> None:
        lines.extend(texts)
        print(*texts, sep="\n", flush=True)

    def deploy(name: str) -> Deployment:
        shutil.rmtree(folder / name, ignore_errors=True)
        (folder / name).mkdir(parents=True)
        return Deployment(setup, folder / name)

    output("", f"{NAME}: {ABOUT}")
    output(f"  sidecars: {setup.sidecars or 'this checkout'}; clients: {setup.clients or 'this checkout'}")
    async with deploy("capacity").run(relays=0) as deployment:
        capacity, method = await measure_capacity(deployment)
    output(f"  capacity: {capacity:.0f} lock calls a second, with {setup.share:g} cores for each voter ({method})")
    phases: list[Figures] = []
    try:
        for name in dict.fromkeys(options.phases or PHASES):
            async with deploy(name).run(PHASES[name].relays) as deployment:
                phases.append(await PHASES[name].run(name, deployment, capacity))
            output(*report.format_verdict(phases[-1]))
    finally:
        output("", *report.format_table(phases), f"  {time.monotonic() - began_s:.0f} s; figures and logs: {folder}")
        (folder / "report.txt").write_text("\n".join(lines) + "\n")
        (folder / "figures.json").write_bytes(msgspec.json.format(msgspec.json.encode(phases)))
    return checker.exit_status(phases)
