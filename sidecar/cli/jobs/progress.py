"""Format the steps and effects of an occurrence, with their state and duration."""

from __future__ import annotations

from collections import Counter

from sidecar.cli.terminal import output
from sidecar.cli.terminal.job_helpers import label
from sidecar.cli.terminal.stubs import job_pb2
from sidecar.text import display
from sidecar.text.durations import rounded_duration
from sidecar.text.frozen import stored

# A list of more than LISTED_MAX entries is summarised in up to GROUPS_MAX groups. It then shows only the entries in
# doubt, the last LATEST_MAX entries, and the last LATEST_MAX unfinished ones.
LISTED_MAX = 20
LATEST_MAX = 5
GROUPS_MAX = 10


def progress_lines(progress: job_pb2.Progress, *, complete: bool = False) -> list[str]:
    """Return the totals and the entries. With ``complete``, a long list is not summarised."""
    if not progress.steps and not progress.effects:
        return []
    doubts = f", {progress.effects_in_doubt} in doubt" if progress.effects_in_doubt else ""
    totals = f"{display.pluralize(progress.steps, 'step')}, {display.pluralize(progress.effects, 'effect')}{doubts}"
    lines = [f"{label('progress')}{totals}"]
    entries = list(progress.entries)
    if unlisted := progress.steps + progress.effects - len(entries):
        lines.append(f"  the sidecar does not list {unlisted} earlier ones")
    if len(entries) > LISTED_MAX and not complete:
        lines += _summarize(entries)
        entries = _select_notable(entries)
        lines.append(f"  {len(entries)} of them follow; -o wide lists all")
    return lines + _align_rows([_format_row(entry) for entry in entries])


def _select_notable(entries: list[job_pb2.ProgressEntry]) -> list[job_pb2.ProgressEntry]:
    """Return the latest entries, the latest unfinished ones, and all that are in doubt, in their original order."""
    positions = range(len(entries))
    unfinished = [at for at in positions if _state(entries[at]) != "done"]
    in_doubt = [at for at in positions if _state(entries[at]) == "in doubt"]
    kept = {*positions[-LATEST_MAX:], *unfinished[-LATEST_MAX:], *in_doubt}
    return [entries[at] for at in sorted(kept)]


def describe(name: str, detail: str) -> str:
    """Format the name and detail of a step or effect, such as ``email (ann)``."""
    return display.one_line(f"{name} ({detail})" if detail else name)


def _state(entry: job_pb2.ProgressEntry) -> str:
    return display.enum(entry, "state")


def _format_row(entry: job_pb2.ProgressEntry) -> tuple[str, ...]:
    error = f": {display.one_line(stored.without_command(entry.error))}" if entry.error else ""
    what = describe(entry.name or entry.key, entry.detail)
    state = _state(entry)
    if entry.whole_path:
        state = "held" if state == "in doubt" else "answered"
    elif entry.HasField("stands_for"):  # This call never ran. It was held because it may repeat an earlier effect.
        state = {"done": "skipped", "in doubt": "held"}.get(state, state)
    return display.enum(entry, "kind"), state, rounded_duration(entry.duration_ms), f"{what}{error}"


def _summarize(entries: list[job_pb2.ProgressEntry]) -> list[str]:
    """Return a line for each of the largest groups of entries with the same kind, state and name."""
    counts: Counter[tuple[str, str, str]] = Counter()
    durations: Counter[tuple[str, str, str]] = Counter()
    for entry in entries:
        group = (display.enum(entry, "kind"), _state(entry), display.one_line(entry.name or "unnamed"))
        counts[group] += 1
        durations[group] += entry.duration_ms
    rows: list[tuple[str, ...]] = [
        (kind, state, rounded_duration(durations[kind, state, name]), f"{count} x {name}")
        for (kind, state, name), count in counts.most_common(GROUPS_MAX)
    ]
    others = len(entries) - sum(count for _, count in counts.most_common(GROUPS_MAX))
    return _align_rows(rows) + ([f"  and {others} others"] if others else [])


def _align_rows(rows: list[tuple[str, ...]]) -> list[str]:
    return [f"  {kind:<{output.INDENT - 2}}{state:<10}  {duration:>8}  {what}" for kind, state, duration, what in rows]
