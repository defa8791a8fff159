"""Explain what follows a retry, and what to do when a retry is rejected."""

from __future__ import annotations

from collections.abc import Sequence

from sidecar.cli.jobs import review
from sidecar.cli.terminal import calls, prompts
from sidecar.cli.terminal.failures import UNKNOWN, CliError
from sidecar.cli.terminal.stubs import Channel, job_pb2, switch_pb2
from sidecar.cli.terminal.target import Target
from sidecar.story import cautions
from sidecar.text import display

SWITCHES_SHOWN_MAX = 3


async def notes(
    target: Target,
    channel: Channel,
    occurrences: Sequence[job_pb2.Occurrence],
    request: job_pb2.RetryOccurrenceRequest,
) -> list[str]:
    """Return what the user must know about retrying these occurrences, which all belong to one tenant."""
    if not occurrences:
        return []
    lines = cautions.list_notes(occurrences)
    if restored := sum(each.restored for each in occurrences):
        subject = "The occurrence" if len(occurrences) == 1 else display.pluralize(restored, "occurrence")
        if request.nothing_since_backup:
            meaning = "With --nothing-since-backup, each effect without a record runs, even if it already happened."
        else:
            meaning = cautions.RESTORED
        lines.append(f"{subject} {cautions.AFTER_BACKUP} {meaning}")
    return lines + await _switch_lines(target, channel, occurrences)


async def _switch_lines(target: Target, channel: Channel, occurrences: Sequence[job_pb2.Occurrence]) -> list[str]:
    """Name the pauses and drains that keep the retried work from starting."""
    tenant = occurrences[0].tenant
    # A switch with job "" covers a whole tenant, and one with tenant "" covers the fleet.
    jobs = {"", *(each.job for each in occurrences)}
    active = await calls.fetch_all(target, switch_pb2.ListSwitchesRequest(), "switches", channel)
    blocking = [each for each in active if each.tenant in ("", tenant) and each.job in jobs]
    lines = []
    for switch in blocking[:SWITCHES_SHOWN_MAX]:
        if switch.job:
            scope = f"{switch.tenant}/{switch.job}"
        elif switch.tenant:
            scope = f"tenant {tenant}"
        else:
            scope = "the fleet"
        mode = display.enum(switch, "mode")
        lines.append(f"Retried work stays queued until the {mode} of {scope} ends. Its reason: {switch.reason}")
        lines.append("An operator, or whoever set the switch, can end it:")
        lines.append(f"  tenure switch clear {switch.switch_id} --reason '...'{target.connection_flags}")
    if len(blocking) > SWITCHES_SHOWN_MAX:
        lines.append(f"Other switches keep retried work queued too. To list all {len(blocking)}:")
        lines.append(f"  tenure switch ls --tenant {display.quote(tenant)}{target.connection_flags}")
    return lines


def confirm_repeat(target: Target, *, ask: bool) -> None:
    """Warn that an at-most-once handler will start again. Ask for confirmation only in an interactive terminal."""
    target.print_notice(f"tenure: warning: {cautions.AT_MOST_ONCE}")
    if ask and prompts.is_interactive(target) and not prompts.confirm(target, "Continue it?"):
        raise CliError("the occurrence was not continued", reason="NOT_CONFIRMED")


def next_step(target: Target, occurrence: job_pb2.Occurrence, failure: CliError) -> str:
    """Return the advice for a rejected retry, with any command on its own line, or "" if there is none."""
    flags = target.connection_flags
    cause = failure.facts.get("cause", "")
    if failure.status == UNKNOWN:
        return "Run this command again. An occurrence that is already queued is not retried twice."
    if cause == "at_most_once":
        return f"To confirm, add --repeat-at-most-once. {cautions.REPEAT}"
    if cause == "earlier_restore":
        return "Retry it without --nothing-since-backup, then settle the effects that are in doubt."
    if failure.reason == "OCCURRENCE_PROTECTED":
        return f"Ask an operator. To see your role:\ntenure auth whoami{flags}"
    if failure.reason == "JOB_NOT_FOUND":
        return "The job was deleted. Apply it again first."
    return f"To see its state and the next step:\n{review.explain_command(occurrence, flags)}"
