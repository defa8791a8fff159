"""Checks the nodes' status samples for divergent state, duplicate leaders, slow recovery and leaks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import median

from chaos.checking.measures import CHANGES, service, standstill, targets
from chaos.formatting import format_seconds
from chaos.history import History, Process, Sample
from chaos.verdict import Finding

# Finding kinds that report a delay or a leak, not a violated safety guarantee.
LIVENESS = (
    "not-recovered",
    "uneven",
    "needless-election",
    "standstill",
    "unanswered",
    "unexpected",
    "no-end",
    "unread",
    "left-over",
    "grows",
)

# If one request in ten is sent this late, the test machine counts as overloaded. An idle machine sends each request
# within a few milliseconds of its scheduled time.
BUSY_US = 50_000
# It also counts as overloaded if, on average, more threads wait for a CPU than use one.
BUSY_THREADS_PER_CPU = 2

# Thresholds for detecting leaks in long-running nodes. See ``check_growth``.
GROWTH_UPTIME_MIN_US = 600_000_000
GROWTH_INTERVALS = 6
GROWTH_FRACTION = 0.2
GROWTH_MEMORY_BYTES = 64 << 20
GROWTH_FILES = 20
# The memory that each operation may legitimately retain, for records, cached responses and events.
KEPT_BYTES = 4_096


def check_nodes(history: History) -> Iterator[Finding]:
    yield from check_digests(history.samples)
    yield from check_leaders(history.samples)
    yield from check_recovery(history)
    yield from check_elections(history)
    yield from check_availability(history)
    yield from check_cleanup(history)
    yield from check_growth(history)


def describe_overload(history: History) -> str:
    """Return a sentence with the evidence that the test machine was overloaded, or "" if there is none."""
    header = history.header
    evidence = []
    if header.cpu_load > BUSY_THREADS_PER_CPU * header.cpus:
        evidence.append(f"its CPU load was {header.cpu_load:.1f} for a capacity of {header.cpus}")
    late_us = sorted(each.start_us - each.intended_us for each in history.operations)
    if late_us and (delay_us := late_us[len(late_us) * 9 // 10]) >= BUSY_US:
        evidence.append(f"one request in ten was sent {format_seconds(delay_us)} late")
    if not evidence:
        return ""
    return f"This machine was overloaded: {', and '.join(evidence)}. For reliable times, rerun on an idle machine."


def check_digests(samples: Sequence[Sample]) -> Iterator[Finding]:
    """Check that nodes with the same applied index have the same state digest."""
    known: dict[int, Sample] = {}
    for sample in samples:
        if not sample.digest:
            continue
        other = known.setdefault(sample.applied, sample)
        if other.digest != sample.digest:
            text = (
                f"{other.node} and {sample.node} have both applied the log up to {sample.applied} but have different "
            )
            text += "states: they may return different results"
            yield Finding(kind="digest", count="other", subject=sample.node, at_us=sample.at_us, text=text)
            return


def check_leaders(samples: Sequence[Sample]) -> Iterator[Finding]:
    known: dict[int, Sample] = {}
    for sample in samples:
        if sample.role != "leader":
            continue
        other = known.setdefault(sample.term, sample)
        if other.node != sample.node:
            text = f"{other.node} and {sample.node} were both leader in term {sample.term}: they may "
            text += "commit conflicting writes"
            yield Finding(kind="two-leaders", count="other", subject=sample.node, at_us=sample.at_us, text=text)
            return


def check_elections(history: History) -> Iterator[Finding]:
    """Check that the leader changed no more often than the scenario allows."""
    allowed = history.header.elections_max
    first = {sample.term: sample for sample in reversed(history.samples) if sample.role == "leader"}
    if allowed is None or len(first) - 1 <= allowed:
        return
    late = first[sorted(first)[allowed + 1]]
    text = (
        f"{late.node} became leader {format_seconds(late.at_us)} after the start: {len(first) - 1} leader changes in "
    )
    text += f"total, but at most {allowed} are expected. Writes are unavailable during each change"
    yield Finding(kind="needless-election", count="slow", subject=late.node, at_us=late.at_us, text=text)


def check_availability(history: History) -> Iterator[Finding]:
    """Check the longest stall and the percentage of answered requests against the scenario's limits."""
    since_us, lasted_us = standstill(history.operations)
    if 0 < history.header.standstill_ms_max * 1_000 < lasted_us:
        text = f"writes stalled for {format_seconds(lasted_us)}; the limit is {history.header.standstill_ms_max} ms"
        yield Finding(kind="standstill", count="slow", subject="cluster", at_us=since_us, text=text)
    figures = service(history)
    least = history.header.answered_percent_min
    if figures.answered * 100 < least * figures.asked:
        text = f"{figures.answered:,} of {figures.asked:,} requests were answered; the minimum is {least:g} %"
        yield Finding(kind="unanswered", count="slow", subject="cluster", at_us=history.end_us, text=text)


def check_recovery(history: History) -> Iterator[Finding]:
    """Check that every node is ready, and that a write succeeds, soon after the last fault ends.

    If a fault never ends, the time limit counts from the start of that fault, and the nodes that it
    targets need not recover.
    """
    bound_us = history.header.recovery_ms_max * 1000
    calm_us = max((fault.until_us or fault.from_us for fault in history.faults), default=None)
    if not bound_us or calm_us is None:
        return
    late_us = calm_us + bound_us
    down = {name for fault in history.faults if fault.until_us is None for name in targets(fault)}
    for node in history.header.nodes:
        seen = [each for each in history.samples if each.node == node and each.at_us >= calm_us]
        in_time = any(each.ready for each in seen if each.at_us <= late_us)
        if node not in down and not in_time and any(each.at_us > late_us for each in seen):
            came = next((each.at_us for each in seen if each.ready), None)
            became = "never recovered" if came is None else f"took {format_seconds(came - calm_us)}"
            text = f"{node} should have been ready within {format_seconds(bound_us)} after the last fault; it {became}"
            yield Finding(kind="not-recovered", count="slow", subject=node, at_us=late_us, text=text)
    changes = [each for each in history.operations if each.action in CHANGES and each.start_us >= calm_us]
    in_time = any(each.outcome == "done" and (each.end_us or late_us) <= late_us for each in changes)
    if changes and not in_time and history.end_us > late_us:
        text = f"no write succeeded within {format_seconds(bound_us)} after the last fault, although clients tried"
        yield Finding(kind="not-recovered", count="slow", subject="cluster", at_us=late_us, text=text)


def check_cleanup(history: History) -> Iterator[Finding]:
    """Check that no sessions, leases or waiters remain ``leftover_ms_max`` after the last agent has exited."""
    agents = [process.until_us for process in history.processes if process.kind == "agent"]
    bound_us = history.header.leftover_ms_max * 1000
    if not bound_us or not agents or None in agents:
        return
    empty_us = max(until_us or 0 for until_us in agents) + bound_us
    last = {sample.node: sample for sample in history.samples if sample.up and sample.at_us >= empty_us}
    for sample in last.values():
        counts = {"sessions": sample.sessions, "leases": sample.leases, "waiting": sample.waiters}
        left = ", ".join(f"{count} {what}" for what, count in counts.items() if count > 0)
        if left:
            text = f"all agents have exited, but {sample.node} still has {left}"
            yield Finding(kind="left-over", count="other", subject=sample.node, at_us=sample.at_us, text=text)


def check_growth(history: History) -> Iterator[Finding]:
    """Check for leaks of open files and memory in each node process that ran for at least ten minutes.

    The first quarter of the process's lifetime is ignored as warm-up, and the rest is split into six intervals. A leak
    is reported if the median rises in every interval, and if the total rise is at least 20 % and at least a fixed
    minimum. For memory, that minimum includes what the operations in the period may legitimately retain.
    """
    lives = [process for process in history.processes if process.kind == "node"]
    samples: dict[str, list[Sample]] = defaultdict(list)
    for sample in history.samples:
        if sample.up:
            samples[sample.node].append(sample)
    for life in lives or [Process(name=node, kind="node", from_us=0) for node in samples]:
        until_us = life.until_us or history.end_us
        warm_us = life.from_us + (until_us - life.from_us) // 4
        if until_us - life.from_us < GROWTH_UPTIME_MIN_US:
            continue
        mine = [each for each in samples[life.name] if warm_us <= each.at_us <= until_us]
        done = sum(1 for each in history.operations if warm_us <= each.start_us <= until_us)
        kept = GROWTH_MEMORY_BYTES + done * KEPT_BYTES
        for what, values, least in (
            ("open files", [each.open_files for each in mine], GROWTH_FILES),
            ("bytes of memory", [each.memory_bytes for each in mine], kept),
        ):
            steps = _leak_medians(values, least)
            if steps:
                shown = " -> ".join(f"{step:,}" for step in steps)
                text = f"{life.name} uses more and more {what}: {shown} in {format_seconds(until_us - warm_us)}"
                yield Finding(kind="grows", count="other", subject=life.name, at_us=until_us, text=text)


def _leak_medians(values: Sequence[int], least: int) -> list[int]:
    """Return the median of each interval if the medians indicate a leak, or else an empty list."""
    values = [value for value in values if value > 0]
    size = len(values) // GROWTH_INTERVALS
    if size < 3:
        return []
    steps = [round(median(values[place * size : (place + 1) * size])) for place in range(GROWTH_INTERVALS)]
    always = all(one < other for one, other in pairwise(steps))
    grown = steps[-1] - steps[0]
    return steps if always and grown > least and grown > steps[0] * GROWTH_FRACTION else []
