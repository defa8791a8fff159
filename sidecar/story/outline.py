"""Outlines a timeline in a few lines: repeated attempts and calls are counted, and waits are left out."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import groupby

from tenure.v1 import job_pb2
from tenure.v1.story_pb2 import PERIOD_KIND_ATTEMPT, PERIOD_KIND_WAIT, Period, Story

from sidecar.text import display
from sidecar.text.brief_errors import shorten
from sidecar.text.durations import rounded_duration
from sidecar.text.replicas import with_facts

LATEST_MAX = 3
NAMES_MAX = 4
ERROR_LENGTH_MAX = 120
# Only the last attempt has its whole error. The timeline keeps this much of the others.
COMPARED_MAX = 200


def outline(story: Story, due_ms: int, *, is_error_shown: bool) -> list[str]:
    """Return the latest rows and the last takeover. ``is_error_shown`` leaves out the error of the last attempt."""
    rows = [list(group) for _, group in groupby(filter(_is_notable, story.periods), _identify)]
    attempts = [at for at, row in enumerate(rows) if row[0].kind == PERIOD_KIND_ATTEMPT]
    kept = {*range(len(rows))[-LATEST_MAX:], *attempts[-1:]}
    if lost := [number for number, at in enumerate(attempts) if rows[at][0].replica_left]:
        kept.update(attempts[lost[-1] :][:2])

    lines = []
    if omitted := sum(len(row) for at, row in enumerate(rows) if at not in kept):
        lines.append(f"  ({omitted} more in -o wide)")
    known_errors = {rows[at][-1].detail[:COMPARED_MAX] for at in attempts[-1:] if is_error_shown}
    due_day = display.wall(due_ms).split()[0]
    for at in sorted(kept):
        row = rows[at]
        time = display.wall(row[0].started_wall_ms).removeprefix(f"{due_day} ").partition(".")[0]
        text = _describe_row(row)
        if row[-1].detail and row[-1].detail[:COMPARED_MAX] not in known_errors:
            known_errors.add(row[-1].detail[:COMPARED_MAX])
            text += f": {shorten(row[-1].detail.splitlines()[0], ERROR_LENGTH_MAX)}"
        lines.append(f"  {time}Z {display.one_line(text)}")
        if calls := _count_calls(row):
            lines.append(f"            {display.one_line(calls)}")
    return lines


def _is_notable(period: Period) -> bool:
    return period.kind != PERIOD_KIND_WAIT and not period.routine


def _identify(period: Period) -> tuple[str, str]:
    """Return what repeats have in common. Their errors may differ in ids and delays, but not in an HTTP status."""
    if period.kind != PERIOD_KIND_ATTEMPT:
        return period.text, ""
    start = period.detail[:COMPARED_MAX]
    words = (each for each in start.split() if not re.search(r"\d", each) or re.fullmatch(r"\W*\d{3}\W*", each))
    return period.brief_text or period.text, " ".join(words)


def _describe_row(row: Sequence[Period]) -> str:
    first = row[0]
    last = row[-1]
    times = f" {len(row)} times" if len(row) > 1 else ""
    if last.kind != PERIOD_KIND_ATTEMPT:
        return f"{last.text},{times}" if times else last.text
    which = f"Attempts {first.attempt}-{last.attempt}" if times else f"Attempt {last.attempt}"
    lasted = ""
    if last.open or (last.duration_ms >= 1_000 and not times):
        lasted = f"{rounded_duration(last.duration_ms)}{' so far' if last.open else ''}"
    replicas = _join(with_facts(each.replica, each.process, lasted if each is last else "") for each in row)
    return f"{which}, {replicas}. {last.brief_text or last.text}{times}"


def _count_calls(row: Sequence[Period]) -> str:
    """Return a text such as "done: 30 x search, reply; failed: refund"."""
    by_state: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for call in (call for period in row for call in period.calls):
        # The explanation names the open waits, and finished ones would crowd out the steps.
        is_plain_wait = call.kind == job_pb2.CALL_KIND_WAIT and not call.error
        if call.state != job_pb2.CALL_STATE_REUSED and call.kind != job_pb2.CALL_KIND_HANDLER and not is_plain_wait:
            by_state[display.enum(call, "state")][call.name or "unnamed"] += 1
    parts = [
        f"{state}: {_join(name if count == 1 else f'{count} x {name}' for name, count in names.items())}"
        for state, names in by_state.items()
    ]
    if omitted := sum(each.calls_omitted for each in row):
        parts.append(f"{omitted} earlier calls are no longer kept")
    return "; ".join(parts)


def _join(names: Iterable[str]) -> str:
    distinct = list(dict.fromkeys(names))
    others = f" and {len(distinct) - NAMES_MAX} more" if len(distinct) > NAMES_MAX else ""
    return ", ".join(distinct[-NAMES_MAX:]) + others
