"""Builds the HTML report: a header with the overall verdict and counts, followed by a section for each run.

The static parts are in ``page.html``, ``page.css`` and ``page.js``.
"""

from __future__ import annotations

import bisect
import datetime
import itertools
import string
from collections import Counter
from collections.abc import Iterable, Sequence
from importlib import resources
from typing import Any
from xml.etree.ElementTree import Element

import yaml

from chaos.formatting import format_answered_percent, format_availability, format_event, related_events
from chaos.history import SEEN, Effect, History, Operation
from chaos.report.election import HEADS, election_tables
from chaos.report.markup import Content, format_duration, format_number, format_time, html, pluralize, tag
from chaos.report.summary import COUNTS, Status, Summary, worst
from chaos.report.timeline import closeup, format_response, overview
from chaos.verdict import Count, Finding, Outage, Percentiles, Service, Verdict

# Limits on the number of findings shown in detail, the number listed at all, and the context rows per finding.
DETAILED_MAX = 20
LISTED_MAX = 200
AROUND_MAX = 20

SEVERAL = "several at once"  # the table row for faults that overlapped with other faults

SIGNS: dict[Status, str] = {"kept": "✓", "broken": "✕", "slow": "!", "undecided": "?", "untested": "–"}
STATUS: dict[Status, str] = {
    "kept": "kept",
    "broken": "broken",
    "slow": "too slow",
    "undecided": "not all decided",
    "untested": "nothing tested",
}
# For each category of finding: its label, the text shown if there are no such findings, and the text shown otherwise.
MEANINGS: dict[Count, tuple[str, str, str]] = {
    "twice": (
        "happened twice",
        "No work was done a second time, and no two agents held one lease at once.",
        "Work was done a second time, or two agents held one lease at once.",
    ),
    "never": (
        "never happened",
        "No acknowledged write was lost, and no occurrence of a job went missing.",
        "An acknowledged write was lost, or an occurrence of a job went missing.",
    ),
    "partially": ("happened partially", "No work was left half done.", "Work was left half done."),
    "other": ("otherwise wrong", "", "A response was wrong, nodes disagreed, or a resource leaked."),
    "slow": ("too slow", "", "The cluster missed a limit on time or availability. That is no sign of lost data."),
}


def render(summaries: Sequence[Summary], sections: Iterable[Element]) -> str:
    """Return the complete HTML document."""
    files = resources.files(__package__)
    parts = {name: (files / f"page.{name}").read_text(encoding="utf-8") for name in ("html", "css", "js")}
    status = worst(summaries)
    return string.Template(parts["html"]).substitute(
        title=html(tag("title", f"{SIGNS[status]} Tenure chaos report: {STATUS[status]}")),
        style=parts["css"],
        script=parts["js"],
        head=html(_head(summaries, status)),
        sections="\n".join(html(section) for section in sections),
    )


def _head(summaries: Sequence[Summary], status: Status) -> Element:
    sign = tag("span", SIGNS[status], class_="sign", aria_hidden="true")
    return tag(
        "header",
        tag("p", _dateline(summaries), class_="when"),
        tag("h1", sign, tag("span", _verdict(summaries, status))),
        _overload(summaries),
        *_elections(summaries),
        tag("p", tag("strong", format_availability(_service(summaries))), class_="intro"),
        tag("p", _run_description(summaries), " ", _longest_outage(summaries), class_="intro"),
        tag("div", *(_card(summaries, count) for count in COUNTS), class_="cards"),
        _first_findings(summaries),
        _undecided_list(summaries),
        _rerun_command(summaries, status),
        _runs(summaries) if len(summaries) > 1 else None,
        class_=status,
    )


def _overload(summaries: Sequence[Summary]) -> Element | None:
    """Name the runs on an overloaded machine, with the evidence of the first."""
    busy = [each for each in summaries if each.verdict.overload]
    if not busy:
        return None
    names = ", ".join(dict.fromkeys(each.scenario for each in busy))
    return tag("p", tag("strong", busy[0].verdict.overload), f" Affected: {names}.", class_="intro")


def _elections(summaries: Sequence[Summary]) -> list[Element]:
    return [
        tag("div", tag("h3", each.title), table(HEADS, each.rows), tag("p", " ".join(each.notes), class_="about"))
        for each in election_tables(summary.verdict for summary in summaries)
    ]


def _dateline(summaries: Sequence[Summary]) -> str:
    if not summaries:
        return "Tenure chaos report"
    started = datetime.datetime.fromtimestamp(summaries[0].started_wall_ms / 1000, datetime.UTC)
    return f"Tenure chaos report, {started:%Y-%m-%d %H:%M} UTC"


def _verdict(summaries: Sequence[Summary], status: Status) -> str:
    broken = sum(len(each.verdict.findings) - each.counts["slow"] for each in summaries)
    empty = sum(each.status == "untested" for each in summaries)
    return {
        "kept": "All guarantees held",
        "broken": f"Guarantees were violated {format_number(broken)} times"
        if broken > 1
        else "A guarantee was violated",
        "slow": "No violation was found, but the cluster was too slow",
        "undecided": "No violation was found, but not everything could be decided",
        "untested": f"No violation was found, but {empty} of {len(summaries)} runs tested nothing"
        if empty < len(summaries)
        else "Nothing was tested, so this report proves nothing",
    }[status]


def _run_description(summaries: Sequence[Summary]) -> str:
    asked = pluralize(sum(each.operations for each in summaries), "request")
    over = f" in {pluralize(len(summaries), 'run')}" if len(summaries) > 1 else ""
    took = _format_run_length(sum(each.duration_ms for each in summaries))
    faults = sum(each.faults for each in summaries)
    seen = any(outage.kind in SEEN for each in summaries for outage in each.verdict.outages)
    how = "seen" if seen else "injected"
    caused = f", while {pluralize(faults, 'fault was', 'faults were')} {how}." if faults else ". No fault was injected."
    return f"Agents sent {asked}{over} for {took}{caused}"


def _service(summaries: Sequence[Summary]) -> Service:
    """Combine the availability figures of all runs. Add up the counts, and keep the highest of each maximum."""
    all_of = [each.verdict.service for each in summaries]
    return Service(
        asked=sum(each.asked for each in all_of),
        answered=sum(each.answered for each in all_of),
        standstill_us=max((each.standstill_us for each in all_of), default=0),
        leaders=sum(each.leaders for each in all_of),
        in_one_term=max((each.in_one_term for each in all_of), default=0),
    )


def _longest_outage(summaries: Sequence[Summary]) -> str:
    """Describe the longest time that a lease or job had no holder, or return "" if that never happened."""
    outages = [outage for summary in summaries for outage in summary.verdict.outages]
    holderless = max((each.holderless_us or 0 for each in outages), default=0)
    return f"At worst, work waited {format_duration(holderless)} for another agent." if holderless else ""


def _format_run_length(ms: int) -> str:
    if ms < 90_000:
        return pluralize(round(ms / 1000), "second")
    if ms < 90 * 60_000:
        return pluralize(round(ms / 60_000), "minute")
    return f"{ms / 3_600_000:.1f} hours"


def _card(summaries: Sequence[Summary], count: Count) -> Element | None:
    name, good, bad = MEANINGS[count]
    found = sum(each.counts[count] for each in summaries)
    tried: Counter[str] = Counter()
    for summary in summaries:
        tried.update(summary.tried.get(count, {}))
    if found:
        css_class = "late" if count == "slow" else "bad"
        meaning = bad
    elif tried:
        css_class = "good"
        meaning = good
    elif count in ("other", "slow"):
        return None
    else:
        css_class = "none"
        meaning = "No operation that could fail in this way was tested."
    amounts = ", ".join(f"{format_number(times)} {what}" for what, times in tried.items())
    return tag(
        "section",
        tag(
            "p", tag("strong", "–" if css_class == "none" else format_number(found)), tag("span", name), class_="count"
        ),
        tag("p", meaning),
        tag("p", f"Tried: {amounts}", class_="tried") if amounts else None,
        class_=f"card {css_class}",
    )


def _first_findings(summaries: Sequence[Summary]) -> Element | None:
    found = [
        tag("li", tag("a", finding.text, href=f"#run{run}-{place}"))
        for run, summary in enumerate(summaries, 1)
        for place, finding in enumerate(summary.verdict.findings, 1)
    ]
    more = tag("li", f"and {len(found) - 5} more") if len(found) > 5 else None
    return tag("ol", *found[:5], more, class_="first") if found else None


def _undecided_list(summaries: Sequence[Summary]) -> Element | None:
    found = [each for summary in summaries for each in summary.verdict.undecided]
    if not found:
        return None
    about = f"{pluralize(len(found), 'subject was', 'subjects were')} too hard to decide: neither a pass nor a failure."
    return tag("details", tag("summary", about), tag("ul", *(tag("li", each) for each in found)), class_="undecided")


def _rerun_command(summaries: Sequence[Summary], status: Status) -> Element | None:
    """Show the command that repeats the first run that has the report's overall status."""
    first = next((each for each in summaries if each.status == status and each.command), None)
    if first is None:
        return None
    what = "it" if len(summaries) == 1 else first.scenario
    about = "The seed determines the faults, but not the timing of processes and packets, so a rerun may pass."
    again = tag("div", tag("span", f"Run {what} again"), tag("code", first.command), class_="again")
    return tag("div", again, tag("p", about, class_="about") if status in ("broken", "slow") else None)


def _runs(summaries: Sequence[Summary]) -> Element:
    heads = ["scenario", "guarantees", *COUNTS, "requests", "answered", "faults", "time", "longest stall"]
    everything = [outage for each in summaries for outage in each.verdict.outages]
    rows = [_run(place, each) for place, each in enumerate(summaries, 1)]
    return tag("div", table(heads, rows, 2), _outages(everything))


def _run(place: int, summary: Summary) -> list[Content]:
    service = summary.verdict.service
    return [
        tag("a", summary.scenario, href=f"#run{place}"),
        tag("span", f"{SIGNS[summary.status]} {STATUS[summary.status]}", class_=summary.status),
        *(format_number(summary.counts[count]) for count in COUNTS),
        format_number(summary.operations),
        format_answered_percent(service),
        format_number(summary.faults),
        _format_run_length(summary.duration_ms),
        format_duration(service.standstill_us or None),
    ]


def table(
    heads: Sequence[str], rows: Iterable[Sequence[Content]], words: int = 1, marked: Iterable[bool] = ()
) -> Element:
    """Build a table. The first ``words`` columns hold text, and the rest are aligned as numbers."""

    def line(cell: str, contents: Sequence[Content], css_class: str | None = None) -> Element:
        css_classes = [None if place < words else "number" for place in range(len(contents))]
        return tag(
            "tr",
            *(tag(cell, each, class_=own) for each, own in zip(contents, css_classes, strict=True)),
            class_=css_class,
        )

    marks = itertools.chain(marked, itertools.repeat(False))
    body = [line("td", row, "named" if mark else None) for row, mark in zip(rows, marks, strict=False)]
    return tag("div", tag("table", tag("thead", line("th", heads)), tag("tbody", *body)), class_="table")


def section(place: int, summary: Summary, history: History) -> Element:
    """Build the detailed section for one run."""
    verdict = summary.verdict
    anchor = f"run{place}"
    intro = tag("p", summary.about, class_="intro") if summary.about else None
    no_fault_note = None if summary.faults else tag("p", tag("strong", "No fault was injected in this run."))
    chart = overview(history, verdict, anchor) if history.operations or history.samples else None
    return tag(
        "section",
        tag("h2", summary.scenario),
        intro,
        no_fault_note,
        chart,
        tag("div", _outages(verdict.outages), _latencies(verdict.latencies), class_="beside"),
        *_findings(history, verdict, anchor),
        *_facts(summary, history),
        class_="run", id=anchor,
    )  # fmt: skip


def _outages(outages: Sequence[Outage]) -> Element | None:
    if not outages:
        return None
    kinds: dict[str, list[Outage]] = {}
    for outage in outages:
        kinds.setdefault(outage.kind if outage.alone else SEVERAL, []).append(outage)
    often = any(len(mine) > 1 for mine in kinds.values())
    rows = []
    for kind in sorted(kinds, key=lambda name: (name == SEVERAL, name)):
        leaderless = _percentile_cells([each.leaderless_us for each in kinds[kind]], often)
        holderless = _percentile_cells([each.holderless_us for each in kinds[kind]], often)
        rows.append([kind, format_number(len(kinds[kind])), *leaderless, *holderless])
    heads = ["fault", "times", "no Raft leader", "no holder"]
    if often:
        heads = ["fault", "times", "no Raft leader: median", "99 %", "worst", "no holder: median", "99 %", "worst"]
    about = (
        "No Raft leader: how long writes were unavailable. No holder: how long a lease or job was idle after its holder"
        " was hit. A dash means that there was no outage, or that it did not end during the run."
    )
    if SEVERAL in kinds:
        together = sorted({each.kind for each in kinds[SEVERAL]})
        about += f" Several at once ({', '.join(together)}): these faults overlapped, so the times cover all of them."
    return tag("div", tag("h3", "Outages by fault"), tag("p", about, class_="about"), table(heads, rows))


def _percentile_cells(times: Iterable[int | None], often: bool) -> list[str]:
    """Format the median, 99th percentile and maximum as table cells.

    With fewer than two values, only the maximum is shown. Set ``often`` if the table has all three columns. The median
    and the percentile then get empty cells, so that the maximum stays in its column.
    """
    found = sorted(each for each in times if each is not None)
    if len(found) < 2:
        return [""] * 2 * often + [format_duration(found[0] if found else None)]
    return [format_duration(found[(len(found) - 1) * percent // 100]) for percent in (50, 99, 100)]


def _latencies(latencies: dict[str, Percentiles]) -> Element | None:
    if not latencies:
        return None
    rows = [
        [
            action,
            format_number(each.count),
            format_duration(each.p50_us),
            format_duration(each.p99_us),
            format_duration(each.worst_us),
        ]
        for action, each in latencies.items()
    ]
    about = "Measured from each request's scheduled start, including periods with faults."
    heads = ["request", "times", "median", "99 %", "worst"]
    return tag("div", tag("h3", "Latency"), tag("p", about, class_="about"), table(heads, rows))


def _findings(history: History, verdict: Verdict, anchor: str) -> list[Element]:
    if not verdict.findings:
        return []
    numbered = list(enumerate(verdict.findings[:LISTED_MAX], 1))
    shown = [_finding(history, finding, anchor, place) for place, finding in numbered[:DETAILED_MAX]]
    rest = [
        tag("li", finding.text, f" ({_finding_location(finding)})", id=f"{anchor}-{place}")
        for place, finding in numbered[DETAILED_MAX:]
    ]
    more = len(verdict.findings) - len(numbered)
    return [
        tag("h3", "Findings"),
        *shown,
        *([tag("ol", *rest, start=DETAILED_MAX + 1)] if rest else []),
        *([tag("p", f"And {format_number(more)} more: report.json has all of them.")] if more else []),
    ]


def _finding_location(finding: Finding) -> str:
    return f"{finding.kind}, {finding.subject}, {format_time(finding.at_us, 3)} after the start"


def _finding(history: History, finding: Finding, anchor: str, place: int) -> Element:
    operations = around(history.operations, finding)
    effects = work_around(history, finding)
    due_ms = _due_ms(history, finding)
    marked = [(each.client, each.number) in finding.operations for each in operations]
    marked += [each.due_ms == due_ms for each in effects]
    rows = [_operation_row(each) for each in operations] + [_effect_row(each) for each in effects]
    events = [[format_time(each.at_us, 3), format_event(each)] for each in related_events(history, finding, AROUND_MAX)]
    chart = closeup(history, finding, operations, effects) if rows else None
    request_table = table(["at", "client", "request", "node", "response"], rows, 5, marked) if rows else None
    event_table = table(["at", "cluster event"], events, 2) if events else None
    return tag(
        "article",
        tag("h4", tag("span", str(place), class_="place"), finding.text),
        tag("p", _finding_location(finding), class_="about"),
        chart,
        request_table,
        event_table,
        class_="finding",
        id=f"{anchor}-{place}",
    )


def work_around(history: History, finding: Finding) -> list[Effect]:
    """Return the effects of the finding's job that are closest in time to the finding."""
    mine = [each for each in history.effects if finding.subject == f"job/{each.job}"]
    near = sorted(mine, key=lambda each: abs(each.at_us - finding.at_us))[:AROUND_MAX]
    return sorted(near, key=lambda each: each.at_us)


def _due_ms(history: History, finding: Finding) -> int | None:
    """Return the due time that the finding concerns, or None.

    This is the due time that was expected, or that an agent was working on, at the moment of the finding.
    """
    times = {f"job/{each.job}": each.due_ms for each in history.effects if each.at_us == finding.at_us}
    times |= {f"job/{each.job}": each.due_ms for each in history.due_times if each.expected_us == finding.at_us}
    return times.get(finding.subject)


def around(operations: Sequence[Operation], finding: Finding) -> list[Operation]:
    """Return the operations on the finding's subject that are closest to the operations cited in the finding."""
    mine = [each for each in operations if each.subject == finding.subject]
    named = set(finding.operations)
    marks = [place for place, each in enumerate(mine) if (each.client, each.number) in named]
    marks = marks or [bisect.bisect_left([each.start_us for each in mine], finding.at_us)]
    near = sorted(range(len(mine)), key=lambda place: min(abs(place - mark) for mark in marks))
    return [mine[place] for place in sorted(near[:AROUND_MAX])]


def _operation_row(each: Operation) -> list[Content]:
    return [format_time(each.start_us, 3), each.client, each.action, each.node, format_response(each)]


def _effect_row(each: Effect) -> list[Content]:
    due = datetime.datetime.fromtimestamp(each.due_ms / 1000, datetime.UTC)
    work = f"part {each.part + 1} of {each.parts} of the work due at {due:%H:%M:%S} UTC"
    return [format_time(each.at_us, 3), each.client, "write", "", f"{work}, attempt {each.attempt}, token {each.token}"]


def _facts(summary: Summary, history: History) -> list[Element]:
    """Build the list of details needed to reproduce or verify a run."""
    header = history.header
    looked_at = summary.verdict.looked_at
    unsent = sum(each.dropped + each.missed for each in history.processes)
    checked = ", ".join(f"{format_number(count)} {what}" for what, count in looked_at.items())
    versions = ", ".join(f"{what} {version}" for what, version in header.versions.items())
    facts: dict[str, Content] = {
        "checked": checked or "nothing",
        "not sent": f"{pluralize(unsent, 'request')}, because no client was free in time" if unsent else "",
        "cluster": header.cluster,
        "machine": f"CPU load {header.cpu_load:.1f} for a capacity of {header.cpus}" if header.cpus else "",
        "nodes": ", ".join(header.nodes),
        "versions": versions,
        "settings": _settings(header.settings) if header.settings else None,
        "seed": str(header.seed),
        "command": tag("code", header.command) if header.command else None,
    }
    rows = [item for name, fact in facts.items() if fact for item in (tag("dt", name), tag("dd", fact))]
    return [tag("h3", "Run details"), tag("dl", *rows)]


def _settings(settings: dict[str, Any]) -> Element:
    """Show the scenario's settings as YAML, in the format of a scenario file."""
    text = yaml.safe_dump(settings, sort_keys=False, allow_unicode=True)
    return tag("details", tag("summary", "the scenario as it was run"), tag("pre", text))
