"""Displays the cluster as a full-screen live view, or as plain lines if there is no terminal.

The user's own command always gets lines, so that its output can be scrolled. A terminal keeps a footer below them.

``facts`` is the status that ``control.describe`` returns.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from rich.console import Group, RenderableType
from rich.layout import Layout
from rich.panel import Panel
from rich.rule import Rule
from rich.segment import Segment
from rich.style import Style
from rich.table import Table
from rich.text import Text
from tenure.v1 import session_pb2, watch_pb2

from sidecar.dev.cluster import DevCluster, node_of
from sidecar.dev.control import describe
from sidecar.dev.jobs import format_reason
from sidecar.dev.observer import Observed
from sidecar.story.statuses import STATUSES, describe_status
from sidecar.text import display
from sidecar.text.durations import rounded_duration
from sidecar.text.reasons import describe_event
from sidecar.text.wrapping import shorten, width

KEYS = (
    "agents: [b]d[/] redeploy  [b]l[/] kill the elected leader  [b]h[/] kill the job's holder",
    "sidecars: [b]k[/] kill Raft's leader  [b]p[/] partition it  [b]e[/] heal  [b]r[/] restart  [b]q[/] quit",
    "jobs: [b]j[/] next  [b]t[/] trigger  [b]u[/] pause  [b]x[/] kill switch  [b]c[/] clear switch",
)
LABEL_COLOURS = ("cyan", "magenta", "yellow")
# Heights of panels, including title and border.
NODES_LINES = 7
FOOTER_LINES = 4
PANEL_LINES_MIN = 3
NOTES_LINES_MAX = 7
BORDER_LINES = 2
BORDERS = 4  # the columns that a panel's border and padding take
JOBS_MAX = 6
# Widths in the table of jobs, in columns. The totals need TOTALS_NEED columns besides the job names.
DUE_COLUMNS = 11
TOTAL_COLUMNS = 6
GAP = 2
TOTALS_NEED = 80
AGENT_COLUMNS = 20
COUNTS = ("twice", "never", "partial")
LAST = {
    "succeeded": ("succeeded", "green"),
    "failed": ("failed", "red"),
    "unknown": (STATUSES["unknown"], "red"),
    "missed": ("missed", "red"),
}


def screen(cluster: DevCluster, seen: Observed, size: tuple[int, int], hint: str = "") -> RenderableType:
    """Render the live view for a terminal whose ``size`` is its columns and lines."""
    terminal_columns, height = size
    columns = terminal_columns - BORDERS
    facts = describe(cluster, seen)
    jobs_height = jobs_lines(facts)
    free_lines = height - NODES_LINES - jobs_height - FOOTER_LINES
    notes_lines = _notes_lines(free_lines)
    events_lines = free_lines - notes_lines
    panels = [
        box(nodes_title(hint, columns), Group(nodes_table(facts, seen), elections(facts, columns)), NODES_LINES),
        box(jobs_title(facts), jobs(facts, columns), jobs_height),
    ]
    if events_lines > 0:
        panels.append(box("cluster events", events(seen, columns, events_lines - BORDER_LINES), events_lines))
    panels.append(box("actions", notes(seen, columns, notes_lines - BORDER_LINES), notes_lines))
    # The footer has no border, so that the link fits into 80 columns.
    link = Text(shorten(f"dashboard: {seen.dashboard}" if seen.dashboard else "", terminal_columns))
    footer = Layout(Group(Text.from_markup("\n".join(KEYS)), link), size=FOOTER_LINES)
    layout = Layout()
    layout.split_column(*panels, footer)
    return layout


def status_footer(cluster: DevCluster, seen: Observed, columns: int) -> RenderableType:
    """Render the lines that stay below the replicas' output: who leads, the selected job, the keys and the link."""
    facts = describe(cluster, seen)
    rows: list[RenderableType] = [Rule(style="dim")]
    if facts["elections"] or not facts["jobs"]:
        rows.append(elections(facts, columns))
    rows += [
        Text(f"job {job['name']}, running on: ") + now_cell(job, columns) for job in facts["jobs"] if job["chosen"]
    ]
    rows += map(Text.from_markup, KEYS if facts["jobs"] else KEYS[:-1])
    if seen.dashboard:
        rows.append(Text(f"dashboard: {seen.dashboard}"))
    return Group(*rows)


def take_output(cluster: DevCluster, seen: Observed) -> Iterator[Segment]:
    """Yield the replicas' new lines with their labels, starting with the replica that wrote first."""
    for replica in sorted(cluster.replicas, key=lambda each: each.output.since):
        colour = LABEL_COLOURS[cluster.replicas.index(replica) % len(LABEL_COLOURS)]
        label = Segment(f"{replica.name} | ", Style(color=colour))
        lines = replica.output.take()
        for line in lines:
            yield from (label, Segment(f"{line}\n"))
        if len(cluster.replicas) > 1:
            for hint in replica.take_hints(lines):
                seen.note(hint)


def elections(facts: dict[str, Any], columns: int) -> Text:
    if not facts["elections"]:
        return Text("no election among the agents yet", style="dim")
    if not facts["leader"]:  # The nodes still list the last holder, whose lease may have expired.
        return Text("the sidecars have no Raft leader, so they renew no agent's lease", style="red")
    text = "; ".join(
        election_line(each) + ("" if "family" in each else f", {each['waiting']} waiting")
        for each in facts["elections"]
    )
    return good_or_bad(shorten(text, columns), all(each["leader"] for each in facts["elections"]))


def election_line(election: dict[str, Any]) -> str:
    token = f" with fencing token {election['token']}" if election["leader"] else ""
    return display.one_line(
        election.get("family") or f"{election['leader'] or 'no agent'} leads {election['name']}{token}"
    )


def _notes_lines(free_lines: int) -> int:
    """Return the height of the actions panel, which shares ``free_lines`` with the events panel."""
    both_panels_fit = free_lines >= 2 * PANEL_LINES_MIN
    if both_panels_fit:
        return min(NOTES_LINES_MAX, free_lines // 2)
    # On a short terminal, the responses to the user's keys matter more than the events.
    return max(PANEL_LINES_MIN, free_lines)


def box(title: str, content: RenderableType, lines: int) -> Layout:
    return Layout(Panel(content, title=title, title_align="left"), size=lines)


def nodes_title(hint: str, columns: int) -> str:
    """Return the longest title that fits. It contains the command ``hint`` in full, or not at all."""
    if hint:
        for title in (f"nodes and agents; in another terminal: {hint}", f"in another terminal: {hint}", hint):
            if width(title) + 2 <= columns:
                return title
    return "nodes and agents"


def nodes_table(facts: dict[str, Any], seen: Observed) -> Table:
    table = Table(box=None, expand=True, pad_edge=False, header_style="dim")
    for heading in ("node", "Raft", "term", "applied", "health", "links", "agent", "ttl left"):
        table.add_column(heading, no_wrap=True)
    for node in facts["nodes"]:
        name = node["name"]
        sessions = [session for session in seen.sessions if session.node_id == name]
        own = {agent["name"]: agent["running"] for agent in facts["agents"] if node_of(agent["name"]) == name}
        links = f"cut ({node['cut_off']})" if node["cut_off"] else "ok"
        ttl_left = rounded_duration(min(session.remaining_ms for session in sessions)) if sessions else "-"
        table.add_row(
            Text(name, style="bold" if node["running"] else "red"),
            Text(node["role"] or "-", style="bold green" if name == facts["leader"] else ""),
            str(node["term"] or "-"),
            str(node["applied"] or "-"),
            good_or_bad(node["health"], node["health"] == "ready"),
            good_or_bad(links, not node["cut_off"]),
            agent_cell(sessions, own, facts["holder"]),
            ttl_left,
        )
    return table


def good_or_bad(text: str, good: bool) -> Text:
    return Text(text, style="green" if good else "red")


def agent_cell(sessions: Iterable[session_pb2.Session], own: dict[str, bool], holder: str) -> Text:
    """Render the agents that have a session on a node. ``own`` tells which of its example agents run."""
    if down := [name for name, running in own.items() if not running]:
        return Text(f"{shorten(', '.join(down), AGENT_COLUMNS)} (down)", style="red")
    names = ", ".join(session.info.agent or session.session_id for session in sessions) or "-"
    names = shorten(display.one_line(names), AGENT_COLUMNS)
    return Text(f"{names} (holder)", style="bold green") if holder in own else Text(names)


def jobs_lines(facts: dict[str, Any]) -> int:
    """Return the height of the jobs panel: border, headings, jobs, counts, and a line for switches if there are any."""
    heading_and_counts = 2
    job_rows = max(1, min(len(facts["jobs"]), JOBS_MAX))  # Without jobs, one row says "none yet".
    switch_rows = 1 if facts["switches"] else 0
    return BORDER_LINES + heading_and_counts + job_rows + switch_rows


def jobs_title(facts: dict[str, Any]) -> str:
    more = len(facts["jobs"]) - JOBS_MAX
    return f"jobs; 'tenure job ls' shows {more} more" if more > 0 else "jobs"


def jobs(facts: dict[str, Any], columns: int) -> RenderableType:
    """Render the jobs panel: the table of jobs, a summary line, and any active switches."""
    table = _jobs_table(facts["jobs"][:JOBS_MAX], columns)

    counts = "  ".join(count(name, facts["work"][name]) for name in COUNTS)
    leader = f"Raft leader [b green]{facts['leader']}[/]" if facts["leader"] else "[red]no Raft leader[/]"
    work = f"  {progress(facts)}  {counts}" if facts["agents"] else ""  # only the example agents report their work
    line = Text.from_markup(f"{leader}  {display.pluralize(facts['sessions'], 'session')}{work}")
    switches = Text(shorten(switch_line(facts["switches"]), columns), style="bold red")
    return Group(table, line, switches) if facts["switches"] else Group(table, line)


def _jobs_table(shown: list[dict[str, Any]], columns: int) -> Table:
    names = []
    for job in shown:
        marker = ">" if job["chosen"] else " "
        names.append(shorten(f"{marker} {job['name']}", columns // 2))
    name_width = max(map(width, [*names, "none yet"]))
    # The cells "now" and "latest" share the columns that are left. The totals appear only if there is space for them.
    totals = ("ok", "failed", "other") if columns - name_width >= TOTALS_NEED else ()
    free_width = columns - name_width - DUE_COLUMNS - 3 * GAP - len(totals) * (TOTAL_COLUMNS + GAP)
    now_width = max(1, free_width * 3 // 5)
    last_width = max(1, free_width - now_width)

    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading, size in (("job", name_width), ("due", DUE_COLUMNS), ("now", now_width), ("latest", last_width)):
        table.add_column(heading, no_wrap=True, width=size)
    for heading in totals:
        table.add_column(heading, no_wrap=True, justify="right", width=TOTAL_COLUMNS)
    for name, job in zip(names, shown, strict=True):
        total_cells = _total_cells(job["totals"]) if totals else []
        table.add_row(
            Text(name, style="bold" if job["chosen"] else ""),
            due_in(job["next_due_ms"]),
            now_cell(job, now_width),
            last_cell(job["last"], last_width),
            *total_cells,
        )
    if not shown:
        table.add_row("none yet")
    return table


def _total_cells(totals: dict[str, int]) -> list[str]:
    other = sum(totals.values()) - totals["succeeded"] - totals["failed"]
    return [str(totals["succeeded"]), str(totals["failed"]), str(other)]


def due_in(due_ms: int) -> str:
    if due_ms <= 0:
        return "-"
    left_ms = round(due_ms - time.time() * 1_000)
    return f"in {rounded_duration(left_ms)}" if left_ms >= 0 else "now"


def now_cell(job: dict[str, Any], columns: int) -> Text:
    """Render a job's active runs, its pending occurrences and its switch."""
    parts = []
    for run in job["runs"]:
        attempt = f", attempt {run['attempt']}" if run["attempt"] > 1 else ""
        parts.append(display.one_line(run["agent"]) + attempt)
    if job["pending"]:
        parts.append(f"{job['pending']} waiting")
    if job["mode"]:
        switch = f"{job['mode']} ({job['switch']})"
        return Text(shorten("; ".join([switch, *parts]), columns), style="bold red")
    return Text(shorten("; ".join(parts) or "-", columns), style="bold green" if job["runs"] else "")


def last_cell(last: list[dict[str, Any]], columns: int) -> Text:
    """Render as many of the latest outcomes as fit, newest first."""
    text = Text()
    for each in last:
        word, style = LAST.get(each["outcome"], (each["outcome"], "yellow"))
        if len(word) > columns:
            word = each["outcome"].replace("succeeded", "ok")
        if each.get("held"):
            word = "held for review" if columns >= len("held for review") else "held"
        separator = ", " if text else ""
        if len(text) + len(separator + word) > columns:
            break
        text.append(separator).append(word, style=style)
    return text


def switch_line(switches: list[dict[str, Any]]) -> str:
    return "; ".join(
        f"{each['mode']} of {each['scope']} ({each['id']}, by {display.author(each['identity'], each['actor'])}: "
        f"{display.one_line(each['reason'])}), {each['suppressed']} suppressed, {each['runs_left']} runs left"
        for each in switches
    )


def progress(facts: dict[str, Any]) -> str:
    return f"{format_count(facts['work']['posted'])} posted in all"


def format_count(value: int | None) -> str:
    """Format a count, or a dash if it is unknown."""
    return "-" if value is None else str(value)


def count(name: str, value: int | None) -> str:
    """Return the markup for a count of violations: green for none, red for some, and dim if unknown."""
    if value is None:
        style = "dim"
    elif value:
        style = "b red"
    else:
        style = "b green"
    return f"[{style}]{name} {format_count(value)}[/]"


def events(seen: Observed, columns: int, lines: int) -> Text:
    """Render the most recent events, except checkpoints, which are too frequent."""
    updates = [event for event in seen.events if event.kind != watch_pb2.EVENT_KIND_RUN_CHECKPOINTED]
    return Text("\n".join(shorten(event_line(event), columns) for event in updates[-lines:]))


def notes(seen: Observed, columns: int, lines: int) -> Text:
    return Text("\n".join(shorten(note, columns) for note in list(seen.notes)[-lines:]))


def event_line(event: watch_pb2.Event) -> str:
    kind = watch_pb2.EventKind.Name(event.kind).removeprefix("EVENT_KIND_").lower().replace("_", " ")
    details = []
    if event.due_wall_ms:
        details.append(f"due {clock(event.due_wall_ms)}")
    if event.token:
        details.append(f"token {event.token}")
    if event.attempt:
        details.append(f"attempt {event.attempt}")
    if event.count > 1:
        details.append(f"{event.count} occurrences")
    cause = STATUSES.get(event.cause, event.cause) if kind == "occurrence ended" else event.cause
    details += filter(None, describe_event(kind, cause, event.reason))
    more = f"  ({', '.join(details)})" if details else ""
    return display.one_line(f"{clock(event.wall_ms)}  {kind:<18} {event.subject}{more}")


def clock(wall_ms: int) -> str:
    """Format a wall-clock time as the local time of day."""
    return time.strftime("%H:%M:%S", time.localtime(wall_ms / 1000))


class PlainView:
    """The plain-text view: reports the changes since the last call, and a summary every few seconds."""

    SUMMARY_S = 5.0
    OUTCOMES_MAX = 1_000  # per job. While an occurrence is retried, an older one returns among the latest.

    def __init__(self) -> None:
        self._printed: dict[str, Any] = {"switches": []}
        self._summary_at = 0.0
        self._noted = 0
        self._outcomes: dict[str, deque[tuple[object, ...]]] = {}

    def updates(self, cluster: DevCluster, seen: Observed) -> Iterator[str]:
        """Yield a line for each note and each change since the last call."""
        # ``noted`` counts all notes so far, but ``notes`` keeps only the latest.
        new_notes = seen.noted - self._noted
        if new_notes > 0:
            yield from list(seen.notes)[-new_notes:]
        self._noted = seen.noted
        if seen.dashboard and self._changed("dashboard", seen.dashboard):
            yield f"dashboard: {seen.dashboard}"
        if cluster.replicas and not cluster.replicas[0].started_at:
            return  # The nodes' first election would read like a problem of the user's program.
        now = time.strftime("%H:%M:%S")
        facts = describe(cluster, seen)
        yield from (f"{now} {line}" for line in self._changes(facts, seen))
        if not cluster.replicas:
            yield from (f"{now} {line}" for line in self._summary(facts))

    def _changes(self, facts: dict[str, Any], seen: Observed) -> Iterator[str]:
        """Yield a line for each fact that has changed."""
        if self._changed("leader", (facts["leader"], facts["term"])):
            yield f"Raft leader {facts['leader']}, term {facts['term']}" if facts["leader"] else "no Raft leader"
        yield from self._new_outcomes(seen)
        if self._changed("switches", [(each["id"], each["mode"]) for each in facts["switches"]]):
            yield switch_line(facts["switches"]) or "no switch is active"
        for node in facts["nodes"]:
            if self._changed(node["name"], node["health"]):
                yield f"{node['name']}: {node['health']}"
        previous = self._printed.get("elections", [])
        self._printed["elections"] = [election_line(each) for each in facts["elections"]]
        yield from (line for line in self._printed["elections"] if line not in previous)

    def _summary(self, facts: dict[str, Any]) -> Iterator[str]:
        """Yield a summary once per ``SUMMARY_S``."""
        if facts["jobs"] and time.monotonic() - self._summary_at >= self.SUMMARY_S:
            self._summary_at = time.monotonic()
            counts = ", ".join(f"{name} {format_count(facts['work'][name])}" for name in COUNTS)
            work = f"{progress(facts)}; {counts}; " if facts["agents"] else ""
            yield work + display.pluralize(facts["sessions"], "session")

    def _new_outcomes(self, seen: Observed) -> Iterator[str]:
        """Yield a line for each outcome that has not been printed, even that of a retry."""
        latest = (each for _, job in sorted(seen.work.jobs.items()) for each in reversed(job.recent))
        for each in (*seen.late_outcomes, *latest):
            printed = self._outcomes.setdefault(each.job, deque(maxlen=self.OUTCOMES_MAX))
            outcome = (each.due_wall_ms, each.sequence, each.attempt, each.state, each.held)
            if outcome not in printed:
                printed.appendleft(outcome)
                tried = f", attempt {each.attempt}" if each.attempt > 1 else ""
                status = describe_status(each) + format_reason(each.reason)
                yield f"{each.job} due {clock(each.due_wall_ms)}: {status}{tried}"
        seen.late_outcomes.clear()

    def _changed(self, what: str, value: Any) -> bool:
        """Remember ``value`` under the key ``what``, and return True if it differs from the previous one."""
        changed = self._printed.get(what) != value
        self._printed[what] = value
        return bool(changed)
