"""Measure what a program with one leader loads and costs in the Python client, and optionally in another one."""

from __future__ import annotations

import argparse
import compileall
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tenure import testing

from bench.command import EXIT_FAILED, at_least, checkout
from bench.figures import format_plain

ROOT = Path(__file__).resolve().parents[1]
CLIENT = "clients/python/src"
LINES_RATIO_MAX = 0.6
TIMEOUT_S = 120


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench footprint", description=__doc__)
    parser.add_argument("--beside", type=checkout, metavar="FOLDER", help="a checkout of 0.5.0")
    parser.add_argument("--rounds", type=at_least(1), default=9, help="rounds, whose medians are shown [9]")
    options = parser.parse_args(arguments)
    clients = [folder / CLIENT for folder in (ROOT, options.beside) if folder]
    for client in clients:
        compileall.compile_dir(client, quiet=2)
    with testing.sidecar() as sidecar:
        rounds = [[_measure(client, sidecar.address) for client in clients] for _ in range(options.rounds)]
    ours, *others = map(_compute_medians, zip(*rounds, strict=True))
    if not others:
        print("\n".join(format_plain([[name, f"{value:,.0f}"] for name, value in ours.items()])))
        return 0

    (theirs,) = others
    rows = [[name, f"{ours[name]:,.0f}", f"{theirs[name]:,.0f}", f"{ours[name] / theirs[name]:.2f}"] for name in ours]
    print("\n".join(format_plain([["", "this", "beside", "ratio"], *rows])))
    is_met = ours["lines"] <= LINES_RATIO_MAX * theirs["lines"]
    print(f"\nat most {LINES_RATIO_MAX} times the lines: {'met' if is_met else 'missed'}")
    return 0 if is_met else EXIT_FAILED


def _measure(client: Path, address: str) -> dict[str, float]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
    environment = inherited | {"PYTHONPATH": str(client), "TENURE_ADDRESS": address}
    figures: dict[str, float] = {}
    for task in ("lead", "converse"):
        command = [sys.executable, "-P", str(ROOT / "bench/programs/footprint.py"), task]
        figures |= json.loads(subprocess.check_output(command, env=environment, timeout=TIMEOUT_S))
    return figures


def _compute_medians(rounds: Sequence[dict[str, float]]) -> dict[str, float]:
    return {name: statistics.median(each[name] for each in rounds) for name in rounds[0]}
