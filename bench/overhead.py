"""Measure what a turn costs the Python client beside many idle tasks, and with a long conversation."""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from tenure import testing

from bench.command import EXIT_FAILED, at_least, checkout
from bench.figures import format_plain
from bench.schedulers import NotMeasured

ROOT = Path(__file__).resolve().parents[1]
# Each case is a kind of turn and a number of idle tasks.
CASES = {
    "tool 0": "a turn whose tool awaits",
    "tool 1000": "the same beside 1,000 idle tasks",
    "tool 10000": "the same beside 10,000",
    "plain 0": "a step with 200 plain messages",
    "imported 0": "the same once LangChain is imported",
    "langchain 0": "a step with 200 LangChain messages",
}
# Keepalives and reports are sent by timers, so counts differ a little.
COUNT_TOLERANCE = 1.02

Costs = Mapping[str, float]


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench overhead", description=__doc__)
    add = parser.add_argument
    peers = Path(sys.prefix, "peers")
    add("--beside", type=checkout, action="append", default=[], metavar="FOLDER", help="also measure this checkout")
    add("--rounds", type=at_least(1), default=9, help="rounds of CPU time, whose medians are shown [9]")
    add("--peers", type=Path, default=peers, metavar="FOLDER", help=f"the frameworks' environment [{peers}]")
    options = parser.parse_args(arguments)
    python = options.peers / "bin/python"
    if not python.exists():
        parser.error(f"{python} does not exist: run 'make bench-overhead', which installs the frameworks")
    folders = [ROOT, *options.beside]
    try:
        calls = measure(python, folders, list(CASES), "calls", rounds=1)
        cpu_ms = measure(python, folders, list(CASES), "cpu", options.rounds)
    except NotMeasured as why:
        print(why, file=sys.stderr)
        return EXIT_FAILED
    for folder, counts, times in zip(folders, calls, cpu_ms, strict=True):
        rows = [[title, f"{counts[case]:,.0f}", f"{times[case]:.2f}"] for case, title in CASES.items()]
        print("\n".join(format_plain([[str(folder), "calls", "CPU, ms"], *rows])), end="\n\n")
    targets = check_targets(calls[0], cpu_ms[0])
    for target, is_met in targets.items():
        print(f"{target}: {'met' if is_met else 'missed'}")
    return 0 if all(targets.values()) else EXIT_FAILED


def check_targets(calls: Costs, cpu_ms: Costs) -> dict[str, bool]:
    return {
        "at most 22,000 calls beside 1,000 idle tasks": calls["tool 1000"] <= 22_000,
        "no more beside 10,000": calls["tool 10000"] <= COUNT_TOLERANCE * calls["tool 1000"],
        "at most 1.2 times the CPU time once LangChain is imported": cpu_ms["imported 0"] <= 1.2 * cpu_ms["plain 0"],
        "at most 44,000 calls with LangChain messages": calls["langchain 0"] <= 44_000,
    }


def measure(python: Path, folders: Sequence[Path], cases: Sequence[str], unit: str, rounds: int) -> list[Costs]:
    """Return each checkout's median costs. The cases and the checkouts take turns."""
    samples: list[dict[str, list[float]]] = [{case: [] for case in cases} for _ in folders]
    with testing.sidecar() as sidecar, ExitStack() as cleanup:
        # An import cannot be undone, so each kind has its own process.
        workers = {
            (folder, kind): cleanup.enter_context(_start(python, folder, unit, sidecar.address))
            for folder in set(folders)
            for kind in {case.split()[0] for case in cases}
        }
        for case in [*cases] * rounds:
            for folder, found in zip(folders, samples, strict=True):
                found[case].append(_ask(workers[folder, case.split()[0]], case))
    return [{case: statistics.median(costs) for case, costs in each.items()} for each in samples]


def _start(python: Path, folder: Path, unit: str, address: str) -> subprocess.Popen[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
    environment |= {"PYTHONPATH": str(folder / "clients/python/src"), "TENURE_ADDRESS": address}
    environment |= {"PYDANTIC_AI_NO_VERSION_CHECK": "1"}
    command = [str(python), "-P", str(ROOT / "bench/programs/overhead.py"), unit]
    return subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def _ask(worker: subprocess.Popen[str], case: str) -> float:
    assert worker.stdout is not None
    print(case, file=worker.stdin, flush=True)
    if not (answer := worker.stdout.readline()):
        raise NotMeasured(f"cannot measure {CASES[case]}: its process has exited with the error above")
    return float(answer)
