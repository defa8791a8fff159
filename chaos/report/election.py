"""The table of leader election by kind of fault, for the terminal and the HTML report."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from statistics import median
from typing import NamedTuple

from chaos.sickness import FREEZES
from chaos.verdict import Election, Failover, Verdict

HEADS = ("fault", "times", "two leaders", "no leader: median", "longest", "stale writes rejected")
LABELS = {
    "isolate": "node cut off",
    "one-way": "node cannot send",
    "deaf": "node cannot receive",
    "bridge": "partial partition",
    "flapping": "flapping links",
    "agent-cut": "cut off from its sidecar",
    "agent-pause": "frozen",
    "agent-deploy": "SIGTERM",
    "agent-kill": "SIGKILL",
    "pod-kill": "SIGKILL with its sidecar",
}


class Table(NamedTuple):
    title: str
    rows: list[list[str]]
    notes: list[str]


def election_tables(verdicts: Iterable[Verdict]) -> Iterator[Table]:
    """Yield one table for each TTL, because the TTL determines most of a failover's duration."""
    by_ttl: dict[int, list[Election]] = {}
    for verdict in verdicts:
        if verdict.election:
            by_ttl.setdefault(verdict.election.ttl_ms, []).append(verdict.election)
    for ttl_ms, elections in by_ttl.items():
        by_kind: dict[str, list[Failover]] = {}
        for election in elections:
            for failover in election.failovers:
                by_kind.setdefault(failover.kind, []).append(failover)
        rows = [_row(kind, failovers) for kind, failovers in by_kind.items()]
        yield Table(f"Leader election under load (TTL {ttl_ms / 1_000:g} s)", rows, list(_notes(elections)))


def _row(kind: str, failovers: Sequence[Failover]) -> list[str]:
    seconds = [each.leaderless_us / 1_000_000 for each in failovers]
    label = f"{kind}: {LABELS[kind]}" if kind in LABELS else kind
    return [
        label,
        str(len(failovers)),
        str(sum(each.overlaps for each in failovers)),
        f"{median(seconds):.2f} s",
        f"{max(seconds):.2f} s",
        str(sum(each.rejected for each in failovers)),
    ]


def _notes(elections: Sequence[Election]) -> Iterator[str]:
    failovers = [failover for each in elections for failover in each.failovers]
    stale = sum(each.stale_accepted for each in elections)
    yield f"Stale writes that the fenced store accepted: {stale}, of {sum(each.writes for each in elections):,} writes."
    sync = sum(each.sync_leaders for each in elections)
    yield (
        f"Leaders: {sum(each.leaders for each in elections) - sync} async, {sync} sync. "
        f"Faults that targeted the Raft leader's node: {sum(each.hit_raft_leader for each in failovers)}."
    )
    yield "Two leaders: a function started before another had ended. No leader: the longest pause in accepted writes."
    if any(each.overlaps and each.kind in FREEZES for each in failovers):
        yield "A frozen or hung leader overlaps with its successor. Only fencing rejects its writes."


def format_elections(verdicts: Iterable[Verdict]) -> list[str]:
    """Format the tables as lines of text. There are none if no run had an election."""
    lines = []
    for table in election_tables(verdicts):
        rows = [list(HEADS), *table.rows]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines += ["", table.title]
        for label, *figures in rows:
            lines.append("  ".join(["", label.ljust(widths[0]), *map(str.rjust, figures, widths[1:])]))
        lines += [*(f"  {note}" for note in table.notes), ""]
    return lines
