"""The ``python -m chaos check FILE...`` command, which checks saved histories."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from chaos import report
from chaos.checking.checker import check_history
from chaos.checking.nodes import LIVENESS
from chaos.formatting import (
    format_availability,
    format_counts,
    format_event,
    format_operation,
    format_seconds,
    related_events,
)
from chaos.history import History, HistoryError, Operation, load
from chaos.report.election import format_elections
from chaos.verdict import Finding, Verdict

FINDINGS_SHOWN = 20
OPERATIONS_SHOWN = 12
EVENTS_SHOWN = 12


def exit_status(verdict: Verdict) -> int:
    """Return 0 if there are no findings, 3 if all are liveness findings, and 1 if a safety guarantee was violated."""
    kinds = {finding.kind for finding in verdict.findings}
    return 1 if kinds - set(LIVENESS) else 3 if kinds else 0


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos check",
        description="Check saved histories for work that happened twice, never or partially, and for other errors.",
        epilog="exit status: 0 passed, 1 safety violation, 2 usage error or unreadable file, 3 only delays or leaks",
    )
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE", help="a history file written by `chaos live`")
    parser.add_argument(
        "--report", type=Path, metavar="DIR", help="write report.html, report.json and junit.xml to DIR"
    )
    options = parser.parse_args(arguments)
    statuses: list[int] = []
    results = _check_files(options.files, statuses)
    try:
        if options.report:
            print(f"report: {report.write(results, options.report)}")
    except OSError as error:
        print(f"chaos check: cannot write the report to {options.report}: {error}", file=sys.stderr)
        statuses.append(2)
    for _ in results:  # check any histories that the report did not consume
        pass
    return next((status for status in (2, 1, 3) if status in statuses), 0)


def _check_files(files: Iterable[Path], statuses: list[int]) -> Iterator[tuple[History, Verdict]]:
    """Check the files one at a time, to save memory. Print each result and append its exit status to ``statuses``."""
    for path in files:
        try:
            history = load(path)
        except HistoryError as error:
            print(f"chaos check: {error}", file=sys.stderr)
            statuses.append(2)
            continue
        verdict = check_history(history)
        print("\n".join(describe(path.name, history, verdict)), flush=True)
        statuses.append(exit_status(verdict))
        yield history, verdict


def describe(name: str, history: History, verdict: Verdict) -> list[str]:
    """Format a verdict as lines: first the counts of work done twice, never and partially, then the details."""
    lines = [*format_elections([verdict]), f"{name}: {format_counts(history, verdict)}"]
    lines.append(f"  {format_availability(verdict.service)}")
    if verdict.overload:
        lines.append(f"  {verdict.overload}")
    lines.append("  checked " + ", ".join(f"{count:,} {what}" for what, count in verdict.looked_at.items()))
    operations = {(each.client, each.number): each for each in history.operations}
    for finding in verdict.findings[:FINDINGS_SHOWN]:
        lines += _describe(finding, operations)
        events = related_events(history, finding, EVENTS_SHOWN)
        lines += [f"      {format_seconds(event.at_us)}  the cluster: {format_event(event)}" for event in events]
    if len(verdict.findings) > FINDINGS_SHOWN:
        lines.append(f"  and {len(verdict.findings) - FINDINGS_SHOWN} more")
    lines += [f"  undecided: {each}" for each in verdict.undecided]
    return lines


def _describe(finding: Finding, operations: dict[tuple[str, int], Operation]) -> list[str]:
    lines = [f"  {finding.count}: {finding.text} [{finding.kind}, at {format_seconds(finding.at_us)}]"]
    shown = sorted((operations[key] for key in finding.operations if key in operations), key=lambda each: each.start_us)
    for each in shown[:OPERATIONS_SHOWN]:
        end = "no answer" if each.end_us is None else format_seconds(each.end_us)
        lines.append(
            f"      {format_seconds(each.start_us)} to {end}  {each.client} at {each.node}: {format_operation(each)}"
        )
    if len(shown) > OPERATIONS_SHOWN:
        lines.append(f"      and {len(shown) - OPERATIONS_SHOWN} more")
    return lines
