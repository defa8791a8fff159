"""Builds the report's timelines: an overview of a whole run, and a close-up of each finding."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TypeVar
from xml.etree.ElementTree import Element

from chaos.history import GIVEN_UP, SEEN, Belief, Effect, Fault, History, Operation, Sample
from chaos.report.markup import Content, format_duration, format_number, format_time, tag
from chaos.report.picture import Frame, Group, Line, Row, Scale, Step, chart, picture, strip
from chaos.verdict import Finding, Verdict

BINS_MAX = 800
GRAIN_MIN_US = 500_000
LEASES_MAX = 6
# The number of agents that get their own colour. All other agents share one colour.
COLOURS = 6
# With more faults than this, the labels would not fit in one row, so each kind of fault gets its own row.
FAULTS_NAMED_MAX = 12
# Rejections that only mean that the lease is held. They count as normal responses, not as failures.
ORDINARY = ("held", "held_here")
NOTE = "A partitioned sidecar may briefly still report that it is the leader, but it cannot commit any writes."

Kind = TypeVar("Kind", Operation, Belief, Effect)


def overview(history: History, verdict: Verdict, anchor: str) -> Element:
    """Build the timeline of a whole run. Each finding's marker links to ``#ANCHOR-NUMBER``."""
    frame = Frame(0, max(history.end_us, 1))
    groups = [
        Group("Faults", _legend_of_faults(history), _faults(frame, history.faults)),
        Group("Leadership", _legend_of_nodes(), [_node(frame, node, history) for node in history.header.nodes]),
        *_holders(frame, history, verdict),
        Group(
            "Client requests",
            _legend_of_clients(),
            _client_rows(frame, history.operations),
        ),
    ]
    if verdict.findings:
        groups.insert(0, Group("Violations", ["click a marker for details"], [_marks(frame, verdict, anchor)]))
    shades = [(fault.from_us, _end(fault, frame)) for fault in history.faults]
    return picture(frame, [group for group in groups if group.rows], shades, NOTE)


def _legend_of_faults(history: History) -> list[Content]:
    return ["observed, not injected" if any(each.kind in SEEN for each in history.faults) else "injected"]


def _legend_of_nodes() -> list[Content]:
    return [
        "the leader commits all writes, and is replaced if it fails", tag("i", class_="chip leads"), "leads",
        tag("i", class_="chip follows"), "up", tag("i", class_="chip down"), "down",
    ]  # fmt: skip


def _legend_of_clients() -> list[Content]:
    return [
        "requests keep coming, whether or not earlier ones were answered",
        tag("i", class_="chip lost"), "no answer", tag("i", class_="chip refused"), "rejected",
        tag("i", class_="chip p50"), "median latency", tag("i", class_="chip p99"), "99th percentile",
    ]  # fmt: skip


def _end(fault: Fault, frame: Frame) -> int:
    return frame.until_us if fault.until_us is None else fault.until_us


def _faults(frame: Frame, faults: Sequence[Fault]) -> list[Row]:
    if len(faults) > FAULTS_NAMED_MAX:
        kinds = sorted({fault.kind for fault in faults})
        return [strip(frame, kind, [_fault(each, frame) for each in faults if each.kind == kind]) for kind in kinds]
    rows = []
    for place, lane in enumerate(_lanes(frame, faults)):
        label = "faults" if place == 0 else ""
        rows.append(strip(frame, label, [_fault(each, frame, each.kind) for each in lane], thin=True))
    return rows


def _lanes(frame: Frame, faults: Sequence[Fault]) -> list[list[Fault]]:
    """Distribute the faults over rows so that no two in the same row overlap."""
    lanes: list[list[Fault]] = []
    for fault in faults:
        free = (lane for lane in lanes if _end(lane[-1], frame) <= fault.from_us)
        lane = next(free, None)
        if lane is None:
            lanes.append([fault])
        else:
            lane.append(fault)
    return lanes


def _fault(fault: Fault, frame: Frame, name: str = "") -> Step:
    lasted = "until the end" if fault.until_us is None else format_duration(fault.until_us - fault.from_us)
    words = f"{fault.about or fault.kind} ({fault.target}, {lasted})"
    return Step(fault.from_us, _end(fault, frame), "fault", name, words)


def _node(frame: Frame, node: str, history: History) -> Row:
    samples = [sample for sample in history.samples if sample.node == node]
    steps: list[Step] = []
    for (css_class, name, tooltip), same in itertools.groupby(samples, _state):
        from_us = next(same).at_us
        if steps:
            steps[-1] = Step(steps[-1].from_us, from_us, steps[-1].look, steps[-1].name, steps[-1].says)
        steps.append(Step(from_us, frame.until_us, css_class, name, tooltip))
    return strip(frame, node, steps)


def _state(sample: Sample) -> tuple[str, str, str]:
    if not sample.up:
        return "down", "down", "down"
    if sample.role == "leader":
        return "leads", f"term {sample.term}", f"leads, term {sample.term}"
    return "follows", "", f"follows {sample.leader}" if sample.leader else "knows no leader"


def _holders(frame: Frame, history: History, verdict: Verdict) -> list[Group]:
    """Build rows for the holders of the most requested leases, starting with leases that have findings."""
    wanted = Counter(each.subject for each in history.operations if each.action == "acquire")
    wanted.update(each.subject for each in history.beliefs)
    with_findings = {finding.subject for finding in verdict.findings}
    held: dict[str, list[Belief]] = {}
    for belief in history.beliefs:
        held.setdefault(belief.subject, []).append(belief)
    shown = sorted(held, key=lambda each: (each not in with_findings, -wanted[each], each))[:LEASES_MAX]
    if not shown:
        return []
    agents = Counter(_agent(belief.client) for subject in shown for belief in held[subject])
    css_classes = {name: f"agent{place}" for place, (name, _) in enumerate(agents.most_common(COLOURS))}
    legend: list[Content] = []
    for name in sorted(css_classes):
        legend += [tag("i", class_=f"chip {css_classes[name]}"), tag("bdi", name)]
    if len(agents) > len(css_classes):
        legend += [tag("i", class_="chip other"), f"{len(agents) - len(css_classes)} others"]
    about = f"the {len(shown)} most requested of {format_number(len(held))}. " if len(held) > len(shown) else ""
    rows = [strip(frame, each, [_holding(belief, css_classes) for belief in held[each]]) for each in shown]
    return [Group("Lease and job holders", [about, *legend, tag("i", class_="chip"), "nobody"], rows)]


def _agent(client: str) -> str:
    return client.rpartition(".")[0] or client


def _holding(belief: Belief, css_classes: dict[str, str]) -> Step:
    agent = _agent(belief.client)
    tooltip = f"{agent}, token {belief.token}"
    return Step(belief.from_us, belief.until_us, css_classes.get(agent, "other"), agent, tooltip)


def _marks(frame: Frame, verdict: Verdict, anchor: str) -> Row:
    marks = [
        tag(
            "a",
            str(place),
            href=f"#{anchor}-{place}",
            title=finding.text,
            style=f"left:{frame.part(finding.at_us):.4%}",
        )
        for place, finding in enumerate(verdict.findings, 1)
    ]
    return Row("", tag("div", *marks, class_="track marks"))


class Bin:
    """Statistics for the requests that were scheduled to start in one short interval."""

    def __init__(self) -> None:
        self.answered = 0  # responses received in this interval, regardless of when the request started
        self.latencies_us: list[int] = []
        self.refused = 0
        self.lost = 0

    def add(self, operation: Operation) -> None:
        if operation.outcome == "unknown":
            self.lost += operation.error != GIVEN_UP
            return
        if operation.end_us is not None and not operation.wait_ms:
            self.latencies_us.append(operation.end_us - operation.intended_us)
        if operation.outcome == "refused" and operation.state not in ORDINARY:
            self.refused += 1

    def failures(self) -> list[str]:
        counts = {"without an answer": self.lost, "rejected": self.refused}
        return [f"{count} {what}" for what, count in counts.items() if count]

    def percentile_ms(self, percent: int) -> float | None:
        if not self.latencies_us:
            return None
        return self.latencies_us[(len(self.latencies_us) - 1) * percent // 100] / 1000


def _client_rows(frame: Frame, operations: Iterable[Operation]) -> list[Row]:
    grain_us = max(GRAIN_MIN_US, frame.grain_us(BINS_MAX))
    bins = [Bin() for _ in range(frame.length_us // grain_us + 1)]
    for operation in operations:
        bins[min(max(operation.intended_us, 0) // grain_us, len(bins) - 1)].add(operation)
        if operation.end_us is not None and operation.outcome != "unknown":
            bins[operation.end_us // grain_us].answered += 1
    for each in bins:
        each.latencies_us.sort()
    if not any(each.answered or each.lost for each in bins):
        return []
    return [_rate(frame, bins, grain_us), _failures(frame, bins, grain_us), _latency(frame, bins, grain_us)]


def _rate(frame: Frame, bins: Sequence[Bin], grain_us: int) -> Row:
    rates = [each.answered * 1_000_000 / grain_us for each in bins]
    tooltip = [f"{rate:,.0f} per second" for rate in rates]
    return chart(
        frame, "responses per second", [Line("answers", rates, True)], Scale(max(rates), ""), grain_us, tooltip
    )


def _failures(frame: Frame, bins: Sequence[Bin], grain_us: int) -> Row:
    lost = [each.lost * 1_000_000 / grain_us for each in bins]
    failed = [rate + each.refused * 1_000_000 / grain_us for rate, each in zip(lost, bins, strict=True)]
    if not any(failed):
        return Row("failures", tag("div", "none", class_="track strip none"))
    tooltip = [", ".join(each.failures()) for each in bins]
    lines = [Line("refused", failed, True), Line("lost", lost, True)]
    return chart(frame, "failures per second", lines, Scale(max(failed), ""), grain_us, tooltip, "low")


def _latency(frame: Frame, bins: Sequence[Bin], grain_us: int) -> Row:
    median, high = ([each.percentile_ms(percent) for each in bins] for percent in (50, 99))
    tooltip = [
        f"half within {format_duration(int(low * 1000))}, 99 % within {format_duration(int(top * 1000))}"
        if low and top
        else ""
        for low, top in zip(median, high, strict=True)
    ]
    scale = Scale(max((each for each in high if each), default=1), "ms", decades_from=1)
    return chart(frame, "latency", [Line("p99", high), Line("p50", median)], scale, grain_us, tooltip, "high")


def closeup(history: History, finding: Finding, operations: Sequence[Operation], effects: Sequence[Effect]) -> Element:
    """Build the timeline around a finding, showing holders, faults, and each client's requests and effects."""
    times = [finding.at_us, *(each.at_us for each in effects)]
    times += [each.start_us for each in operations] + [each.end_us for each in operations if each.end_us is not None]
    margin_us = max(1_000, (max(times) - min(times)) // 20)
    frame = Frame(max(0, min(times) - margin_us), max(times) + margin_us)
    believed = [each for each in history.beliefs if each.subject == finding.subject and _within(each, frame)]
    faults = [each for each in history.faults if each.from_us <= frame.until_us and _end(each, frame) >= frame.from_us]
    groups = [
        Group("Holders", ["must never overlap"], _belief_rows(frame, believed)),
        Group("Faults", ["at this time"], _faults(frame, faults)),
        Group(
            "Requests",
            ["the highlighted ones show the violation"],
            _operation_rows(frame, operations, set(finding.operations)),
        ),
        Group("Effects", ["one mark for each part written"], _effect_rows(frame, effects)),
    ]
    return picture(frame, [group for group in groups if group.rows], [(finding.at_us, finding.at_us)])


def _within(belief: Belief, frame: Frame) -> bool:
    return belief.until_us >= frame.from_us and belief.from_us <= frame.until_us


def _belief_rows(frame: Frame, beliefs: Iterable[Belief]) -> list[Row]:
    def step(belief: Belief) -> Step:
        name = f"token {belief.token}"
        return Step(belief.from_us, belief.until_us, "holds", name, f"holds, {name}")

    return [strip(frame, client, [step(each) for each in mine]) for client, mine in _by_client(beliefs)]


def _effect_rows(frame: Frame, effects: Iterable[Effect]) -> list[Row]:
    def step(effect: Effect) -> Step:
        name = f"part {effect.part + 1}"
        return Step(effect.at_us, effect.at_us, "done", name, f"{name} of {effect.parts}, token {effect.token}")

    return [strip(frame, client, [step(each) for each in mine], thin=True) for client, mine in _by_client(effects)]


def _operation_rows(frame: Frame, operations: Sequence[Operation], named: set[tuple[str, int]]) -> list[Row]:
    return [
        strip(frame, client, [_operation(each, frame, (each.client, each.number) in named) for each in mine], thin=True)
        for client, mine in _by_client(operations)
    ]


def _by_client(found: Iterable[Kind]) -> list[tuple[str, list[Kind]]]:
    by_client: dict[str, list[Kind]] = {}
    for each in found:
        by_client.setdefault(each.client, []).append(each)
    return list(by_client.items())


def _operation(operation: Operation, frame: Frame, named: bool) -> Step:
    end_us = frame.until_us if operation.end_us is None else operation.end_us
    css_class = f"{operation.outcome}{' named' if named else ''}"
    tooltip = f"{operation.action} {format_time(operation.start_us, 3)}: {format_response(operation)}"
    return Step(operation.start_us, end_us, css_class, operation.action, tooltip)


def format_response(operation: Operation) -> str:
    """Format the response that a client received."""
    fields = [
        operation.state,
        f"token {operation.token}" if operation.token else "",
        f"attempt {operation.attempt}" if operation.attempt else "",
        operation.value,
        "" if operation.state in ORDINARY else operation.error,
    ]
    words = ", ".join(dict.fromkeys(each for each in fields if each))
    if operation.outcome == "unknown":
        never = "no answer" if operation.end_us is None else "no certain answer"
        return f"{never}: {words}" if words else never
    return f"{operation.outcome}: {words}" if words else operation.outcome
