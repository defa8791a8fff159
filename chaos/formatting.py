"""Formats histories and verdicts as text for the terminal and the report."""

from __future__ import annotations

import datetime
import math

from chaos.history import Event, History, Operation
from chaos.verdict import Count, Finding, Service, Verdict

# The actions that change the cluster's state when they succeed.
WRITES = ("acquire", "release", "begin", "complete", "fail", "set", "clear")


def format_seconds(time_us: int) -> str:
    return f"{time_us / 1_000_000:.3f} s"


def count_attempts(history: History) -> dict[Count, dict[str, int]]:
    """Count the actions in a history that could have happened twice, never or partially."""
    done = [each for each in history.operations if each.outcome == "done"]
    granted = sum(each.action == "acquire" for each in done)
    work = len({(each.job, each.due_ms) for each in history.effects})
    keys = sum(1 for each in done if each.action == "begin" and each.state == "new")
    found: dict[Count, dict[str, int]] = {
        "twice": {"leases granted": len(history.beliefs) or granted, "pieces of work begun": work + keys},
        "never": {
            "changes confirmed": sum(1 for each in done if each.action in WRITES),
            "due times of jobs": len(history.due_times),
        },
        "partially": {"pieces of work in several parts": work},
    }
    return {each: {what: count for what, count in parts.items() if count} for each, parts in found.items()}


def format_counts(history: History, verdict: Verdict) -> str:
    """Format the numbers of findings for work that was done twice, never and partially.

    A dash replaces a number if the run did nothing that could have failed in that way.
    """
    attempts = count_attempts(history)
    formatted = {each: verdict.count(each) or ("0" if attempts[each] else "-") for each in attempts}
    other = f", otherwise wrong {verdict.count('other')}" if verdict.count("other") else ""
    slow = f", too slow {verdict.count('slow')}" if verdict.count("slow") else ""
    return ", ".join(f"{each} {count}" for each, count in formatted.items()) + other + slow


def format_answered_percent(service: Service) -> str:
    """Format the percentage of answered requests. It is rounded down, so 100 % means every request."""
    return f"{math.floor(service.answered * 1_000 / service.asked) / 10:g} %" if service.asked else "-"


def format_availability(service: Service) -> str:
    """Summarize the cluster's availability in one sentence."""
    if not service.asked:
        return "no request was sent"
    stall = format_seconds(service.standstill_us)
    text = f"{format_answered_percent(service)} of requests answered; longest write stall {stall}"
    if not service.leaders:
        return text
    terms = "never two in one term" if service.in_one_term < 2 else f"up to {service.in_one_term} in one term"
    return f"{text}; {service.leaders} Raft {'leader' if service.leaders == 1 else 'leaders'}, {terms}"


def related_events(history: History, finding: Finding, most: int) -> list[Event]:
    """Return up to ``most`` cluster events that relate to a finding, in revision order.

    An event is related if it concerns the finding's subject (such as a lease), or a session that used this subject. The
    events that are closest in time to the finding are chosen.
    """
    own = [event for event in history.events if event.subject == finding.subject]
    own = sorted(own, key=lambda event: abs(event.at_us - finding.at_us))[:most]
    sessions = {event.session for event in own if event.session}
    ends = [event for event in history.events if event.subject in sessions]
    near = sorted([*own, *ends], key=lambda event: abs(event.at_us - finding.at_us))[:most]
    return sorted(near, key=lambda event: event.revision)


def format_event(event: Event) -> str:
    """Format a cluster event as one line of text."""
    details = [f"{name} {value}" for name, value in (("token", event.token), ("attempt", event.attempt)) if value]
    if event.session not in ("", event.subject):
        details.append(f"session {event.session}")
    if event.why:
        details.append(event.why)
    if event.due_ms:
        details.insert(0, f"due {datetime.datetime.fromtimestamp(event.due_ms / 1_000, datetime.UTC):%H:%M:%S} UTC")
    return f"{event.kind}: {event.subject}" + (f" ({', '.join(details)})" if details else "")


def format_operation(operation: Operation) -> str:
    """Format an operation and its response as one line of text."""
    detail = {
        "token": operation.token,
        "attempt": operation.attempt,
        "value": operation.value,
    }
    formatted = ", ".join(f"{name} {value}" for name, value in detail.items() if value)
    state = operation.state or ("free" if operation.action == "look" and not operation.token else operation.outcome)
    return f"{operation.action} {operation.subject}: {state}" + (f" ({formatted})" if formatted else "")
