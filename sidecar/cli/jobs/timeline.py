"""Formats the story of an occurrence: its attempts and waits, their calls, and the call that failed."""

from __future__ import annotations

from sidecar.cli.jobs.progress import describe
from sidecar.cli.terminal.job_helpers import format_cost, format_unconfirmed, label
from sidecar.cli.terminal.stubs import job_pb2, story_pb2
from sidecar.text import display
from sidecar.text.brief_errors import shorten
from sidecar.text.durations import rounded_duration
from sidecar.text.replicas import with_facts

DATE_LENGTH = len("2026-03-29")
DEPTH_MAX = 8


def timeline_lines(story: story_pb2.Story, due_ms: int, explanation: str = "") -> list[str]:
    """Return a line for each period and call."""
    lines = []
    day = display.wall(due_ms)[:DATE_LENGTH]
    for period in story.periods:
        previous_day = day
        day, _, time = display.wall(period.started_wall_ms).partition(" ")
        if day != previous_day:
            lines.append(f"  {day}")
        lines.append(f"  {time}  {_describe_period(period, explanation)}")
        if period.calls_omitted:
            lines.append(f"    {period.calls_omitted} earlier calls are no longer kept")
        lines += map(_format_call, period.calls)
    return lines


def failed_call_lines(story: story_pb2.Story) -> list[str]:
    if not story.HasField("failed_call"):
        return []
    call = story.failed_call
    what = "the handler" if call.kind == job_pb2.CALL_KIND_HANDLER else f"{_kind(call)} {_name(call)}"
    # A deferral is no fault, so its traceback would only distract.
    traceback = "" if call.state == job_pb2.CALL_STATE_DEFERRED else call.traceback.rstrip()
    facts = {"call": f"{what}: {_state(call)}", "arguments": call.arguments, "traceback": traceback}
    return [f"{label(name)}{text}" for name, text in facts.items() if text]


def effect_list_lines(heading: str, listed: story_pb2.EffectList) -> list[str]:
    lines = [f"{label(heading)}{listed.text}:"]
    for each in listed.effects:
        note = f": {each.note}" if each.note else ""
        lines.append(f"    {describe(each.name, each.detail)}{note}")
    if listed.omitted:
        lines.append(f"    and {listed.omitted} more")
    return [*lines, f"  {listed.advice}"]


def _describe_period(period: story_pb2.Period, explanation: str) -> str:
    """Return the timeline's text for an event, a wait or an attempt."""
    text = display.one_line(period.text)
    lasted = rounded_duration(period.duration_ms)
    if period.open:
        lasted += " so far"
    if period.kind == story_pb2.PERIOD_KIND_EVENT:
        return text
    if period.kind == story_pb2.PERIOD_KIND_WAIT:
        # The occurrence's ``explanation`` is printed below the timeline. Omit a reason that it already gives.
        what = display.one_line(period.brief_text) or text
        why = text.removeprefix(what).lstrip(": ")
        return f"{what if why in explanation else text} ({lasted})"
    facts = ", ".join(filter(None, (f"run {period.run_id}", lasted, _cost(period.cost))))
    facts += format_unconfirmed(period.in_doubt, "; ")
    error = f": {display.one_line(shorten(period.detail))}" if period.detail else ""
    replica = with_facts(display.one_line(period.replica), period.process, facts)
    return f"Attempt {period.attempt}, {replica}. {text}{error}"


def _format_call(call: job_pb2.Call) -> str:
    indent = "  " * min(call.depth, DEPTH_MAX)
    what = indent + ", ".join(filter(None, (_name(call), _cost(call.cost))))
    if call.notice:
        what += f" [{display.enum(call, 'notice')}]"
    error = f": {display.one_line(shorten(call.error))}" if call.error else ""
    return f"    {_kind(call):<8}{_state(call):<10}  {rounded_duration(call.duration_ms):>8}  {what}{error}"


def _name(call: job_pb2.Call) -> str:
    return describe(call.name or call.key, call.detail)


def _kind(call: job_pb2.Call) -> str:
    return display.enum(call, "kind")


def _state(call: job_pb2.Call) -> str:
    return display.enum(call, "state")


def _cost(cost: job_pb2.Cost) -> str:
    return format_cost(cost) if cost.usd_micros or cost.tokens else ""
