"""Describe what setting or clearing switches did to queued work, and advise the next step."""

from __future__ import annotations

from collections.abc import Sequence

from sidecar.cli.switches.scopes import NO_REASON, Scope, format_scope
from sidecar.cli.terminal.job_helpers import format_utc
from sidecar.cli.terminal.stubs import switch_pb2
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.text import display
from sidecar.text.durations import rounded_duration


def format_actor(switch: switch_pb2.Switch) -> str:
    return display.author(switch.identity, switch.actor)


def format_state(mode: int) -> str:
    return {1: "paused", 2: "draining", 3: "killed"}[mode]


def set_lines(
    target: Target, scope: Scope, response: switch_pb2.SetSwitchResponse, *, is_election: bool = False
) -> list[str]:
    """Describe a switch that was just set: its scope, how to end it, and what it did to current work."""
    switch = response.switch
    flags = target.connection_flags
    until = f", expires in {rounded_duration(switch.remaining_ms)}" if switch.remaining_ms else ""
    lines = [f"{format_scope(switch)} is {format_state(switch.mode)} (switch {switch.switch_id}{until})"]
    if response.replaced_switch_id:
        lines.append(f"  it replaced switch {response.replaced_switch_id}")
    lines.append(resume_line(target, scope.arguments, switch))
    if switch.reason == NO_REASON:
        lines.append(f"  to add a reason: tenure switch reason {switch.switch_id} '...'{flags}")
    return lines + stopped_work_lines(target, scope, [response], is_election=is_election)


def resume_line(target: Target, arguments: str, switch: switch_pb2.Switch) -> str:
    """Return the line that ends a switch. With --id, it cannot lift one that somebody sets later."""
    return f"  to end it: tenure resume {arguments} --id {switch.switch_id} --reason '...'{target.connection_flags}"


def stopped_work_lines(
    target: Target, scope: Scope, responses: Sequence[switch_pb2.SetSwitchResponse], *, is_election: bool = False
) -> list[str]:
    """Describe what the new switches did to waiting occurrences and active runs.

    All switches have the same mode. ``scope.job`` may be a pattern.
    """
    switches = [each.switch for each in responses]
    lines = []
    if queued := sum(each.queued for each in responses):
        lines.append(f"  {_count(queued, 'occurrence', 'stays', 'stay')} queued until the switch ends")
    if cancelled := sum(each.cancelled for each in switches):
        lines.append(f"  {_count(cancelled, 'waiting occurrence', 'was', 'were')} cancelled; any with a group is held")
        lines += _retry_lines(target, scope, switches, "to continue that work after the switch has ended")
    elif skipped := sum(each.suppressed for each in switches):
        lines.append(f"  {_count(skipped, 'waiting occurrence', 'was', 'were')} skipped")

    if switches[0].mode == switch_pb2.SWITCH_MODE_KILL:
        return lines  # kills.py describes the interrupted runs.
    if switches[0].of_lease:
        lines.append("  nothing is interrupted; 'tenure kill' stops the holder, and grants the lease to nobody")
    else:
        left = sum(each.runs_left for each in switches)
        lines.append(
            f"  {display.pluralize(left, 'run')} in progress will finish" if left else "  no runs are in progress"
        )
    if is_election:
        lines.append("  the leader continues but no standby takes over")
    elif switches[0].of_lease or not scope.job:
        lines.append("  in an election, the leader continues but no standby takes over")
        lines.append("  a plain lease is still granted, except to leader functions and locked commands with --wait")
    return lines


def cleared_lines(target: Target, response: switch_pb2.ClearSwitchResponse) -> list[str]:
    switch = response.switch
    return [
        f"{format_scope(switch)} is resumed: switch {switch.switch_id} is cleared",
        f"  it was set by {format_actor(switch)} at {format_utc(switch.set_wall_ms)}: {switch.reason}",
        *resumed_work_lines(target, Scope(switch.tenant, switch.job), [response]),
    ]


def resumed_work_lines(target: Target, scope: Scope, responses: Sequence[switch_pb2.ClearSwitchResponse]) -> list[str]:
    """Describe the work that continues after switches were cleared, and the work that they ended or skipped."""
    switches = [each.switch for each in responses]
    lines = []
    wider = next((each.wider_switch_id for each in responses if each.wider_switch_id), "")
    if wider:
        lines.append(f"  the wider switch {wider} still applies: tenure switch show {wider}{target.connection_flags}")
    if continued := sum(each.continued for each in responses):
        lines.append(f"  {_count(continued, 'queued occurrence', 'continues', 'continue')}")
    if queued := sum(each.queued for each in responses):
        lines.append(f"  {_count(queued, 'occurrence', 'stays', 'stay')} queued under another switch")

    # Report the two counters separately. A sum would count twice each pending occurrence that a kill ended.
    suppressed = sum(each.suppressed for each in switches)
    cancelled = sum(each.cancelled for each in switches)
    if cancelled:
        lines.append(f"  the kill cancelled {display.pluralize(cancelled, 'waiting occurrence')}")
    if suppressed:
        total = "in total, " if cancelled else ""
        lines.append(f"  {total}{_count(suppressed, 'occurrence', 'was', 'were')} skipped, and will not be caught up")

    if suppressed or cancelled:
        when = f" after {wider} has ended" if wider else ""
        lines += _retry_lines(target, scope, switches, f"to run those that are still in the history{when}")
    has_ended_work = suppressed or cancelled or any(each.runs_at_set for each in switches)
    if has_ended_work and any(each.mode == switch_pb2.SWITCH_MODE_KILL for each in switches):
        lines.append(
            "  any of them with a group is held, and stops it until retried or given up: see 'tenure job held'"
        )
    return lines


def _retry_lines(target: Target, scope: Scope, switches: Sequence[switch_pb2.Switch], purpose: str) -> list[str]:
    """Return the command that continues the occurrences which the switches have ended."""
    jobs = display.quote(f"{scope.tenant or target.tenant}/{scope.job or '*'}")
    killed = any(each.mode == switch_pb2.SWITCH_MODE_KILL for each in switches)
    since = times.rfc3339(min(each.set_wall_ms for each in switches))
    options = f"--all --state {'skipped,cancelled' if killed else 'skipped'} --since {since} --reason '...'"
    tenants = "" if scope.tenant else " (repeat it for each tenant)"
    return [f"  {purpose}{tenants}:", f"    tenure job retry {jobs} {options}{target.connection_flags}"]


def _count(number: int, noun: str, singular_verb: str, plural_verb: str) -> str:
    return f"{display.pluralize(number, noun)} {singular_verb if number == 1 else plural_verb}"
