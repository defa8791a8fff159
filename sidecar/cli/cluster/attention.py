"""Part of ``tenure status --all -o wide``: jobs that need attention, grouped by cause, with repair commands."""

from __future__ import annotations

import re
from collections.abc import Iterator

from sidecar.cli.jobs.review import preview_command
from sidecar.cli.terminal import output
from sidecar.cli.terminal.output import INDENT
from sidecar.cli.terminal.stubs import job_pb2, overview_pb2
from sidecar.files import times
from sidecar.text import display
from sidecar.text.redacted import HIDDEN

REASON = "--reason 'the cause is fixed'"


def list_groups(now: overview_pb2.GetOverviewResponse) -> list[overview_pb2.JobGroup]:
    # A sidecar of release 0.2.0 or earlier sends no groups, so treat each of its jobs as a group of one.
    return list(now.groups) or [overview_pb2.JobGroup(count=1, example=job) for job in now.troubled]


def print_attention(now: overview_pb2.GetOverviewResponse, flags: str) -> None:
    """Print the jobs that need attention. ``flags`` are the connection flags that each printed command needs."""
    groups = list_groups(now)
    blocked = (
        overview_pb2.JOB_CAUSE_AUTOMATIC_PAUSE,
        overview_pb2.JOB_CAUSE_BUDGET_MISSING,
        overview_pb2.JOB_CAUSE_BUDGET_EXHAUSTED,
    )
    for group in groups:
        job = group.example
        label = "blocked" if job.cause in blocked else display.enum(job, "condition")
        output.lines(["", f"{label.upper():<{INDENT}}{display.one_line(_headline(group))}"])
        commands = (f"{name:<8}{command}{flags}" for name, command in _commands(group))
        for line in (*_describe(group), *commands):
            output.line(" " * INDENT + line)
    if now.groups_total > len(groups):
        print(f"\nand {display.pluralize(now.groups_total - len(groups), 'other cause')}")
    elif not now.groups and now.troubled_total > len(groups):
        print(f"\nand {now.troubled_total - len(groups)} more")


def _headline(group: overview_pb2.JobGroup) -> str:
    job = group.example
    jobs = _name(job) if group.count == 1 else f"{group.count} jobs of {job.tenant}"
    if group.owners > 1:
        owners = f"{group.owners} owners"
    elif job.owner:
        owners = f"owner {job.owner}"
    else:
        # An existing job always has an owner. This job was deleted, and has left held occurrences behind.
        owners = "deleted"
    count = f"; {group.occurrences} occurrences" if group.occurrences > group.count else ""
    return f"{jobs}, {owners}{count}{_since(group.since_wall_ms or job.since_wall_ms)}"


def _describe(group: overview_pb2.JobGroup) -> Iterator[str]:
    """Yield the lines under a group's headline: its cause, its jobs, an example, and what happens if nobody acts."""
    job = group.example
    if group.count > 1 or group.HasField("doubt"):
        yield f"cause   {display.one_line(group.summary)}"
    if group.count > 1:
        more = group.count - len(group.names)
        yield f"jobs    {', '.join(map(display.quote, group.names))}" + (f" and {more} more" if more else "")
    if group.HasField("doubt"):
        if group.example_error not in ("", HIDDEN):
            yield f"example {display.one_line(group.example_error)}"
    elif group.count == 1:
        yield job.explanation
    else:
        yield f"example {display.quote(job.name)}: {job.explanation}"
    if job.payload_excerpt:
        yield f"work    {display.one_line(job.payload_excerpt)}"
    if group.example_detail:
        yield f"call    {display.one_line(f'{group.doubt.function} ({group.example_detail})')}"
    yield f"if not handled: {job.otherwise}"
    if job.runbook_url:
        yield f"runbook {job.runbook_url}"


def _commands(group: overview_pb2.JobGroup) -> Iterator[tuple[str, str]]:
    """Yield (label, command) pairs: first a command to investigate the group's problem, then a command to repair it."""
    yield "next", _investigation_command(group)
    yield from _repair_commands(group)


def _investigation_command(group: overview_pb2.JobGroup) -> str:
    job = group.example
    cause = group.example.cause
    tenant_flag = f"--tenant {display.quote(job.tenant)}"
    is_held = job.condition == overview_pb2.JOB_CONDITION_HELD
    lacks_workers = cause in (overview_pb2.JOB_CAUSE_NO_WORKER, overview_pb2.JOB_CAUSE_NO_FREE_SLOT)
    if group.HasField("doubt"):
        return preview_command(job.tenant, group.doubt.function, group.doubt.call_hold or group.doubt.cause, "")
    if is_held:
        return f"tenure job held {tenant_flag}"
    if lacks_workers or job.condition == overview_pb2.JOB_CONDITION_UNSERVED:
        return f"tenure session ls {tenant_flag}"
    if cause == overview_pb2.JOB_CAUSE_BUDGET_MISSING:
        return f"tenure budget ls {tenant_flag}"
    if cause == overview_pb2.JOB_CAUSE_BUDGET_EXHAUSTED:
        scope_flag = "--fleet" if group.fleet_budget else tenant_flag
        return f"tenure budget show {display.quote(group.budget)} {scope_flag}"
    due = f" {times.rfc3339(job.due_wall_ms)}" if job.due_wall_ms else ""
    return f"tenure explain {_name(job)}{due}"


def _repair_commands(group: overview_pb2.JobGroup) -> Iterator[tuple[str, str]]:
    """Yield the (label, command) that repairs the group's problem, if there is one."""
    job = group.example
    if job.cause == overview_pb2.JOB_CAUSE_AUTOMATIC_PAUSE:
        if group.count == 1:
            yield "repair", f"tenure resume {_name(job)} {REASON}"
        else:
            # The pattern can also match jobs that an operator stopped on purpose, so suggest only a dry run.
            yield "preview", f"tenure resume {_pattern(group)} --dry-run"
        return

    if job.switch_id and not group.retry_state:
        return  # The sidecar names no state to retry, as under a kill switch, which rejects every retry.
    if group.count > 1:
        if job.can_retry or job.failed_triggers:
            yield _retry_group(group)
        return

    if job.at_most_once:
        return  # A retry could run the work twice.
    if job.failed_triggers and job_pb2.OCCURRENCE_STATE_UNKNOWN in group.retry_states:
        # That state also selects the held occurrences, which an operator must check first.
        yield "preview", f"tenure job retry {_name(job)} --all {_retry_filter(group)} --dry-run"
    elif job.failed_triggers:
        yield "repair", f"tenure job retry {_name(job)} --all {_retry_filter(group)} {REASON}"
    elif job.can_retry and job.condition != overview_pb2.JOB_CONDITION_HELD:
        due = times.rfc3339(job.due_wall_ms)
        yield "repair", f"tenure job retry {_name(job)} {due} --sequence {job.sequence} {REASON}"


def _retry_group(group: overview_pb2.JobGroup) -> tuple[str, str]:
    """Return the command that retries the group. It is a dry run if its pattern may also select other jobs."""
    held = group.example.cause == overview_pb2.JOB_CAUSE_HELD
    selection = f"{_pattern(group)} {_retry_filter(group)}"
    # Suggest a dry run if the pattern may match jobs outside the group, or if the occurrences are held for review. An
    # operator must check held occurrences before retrying them.
    if group.prefix_is_exact and not held:
        return "repair", f"tenure job retry {selection} {REASON}"
    return "preview", f"tenure job retry {selection} --dry-run"


def _retry_filter(group: overview_pb2.JobGroup) -> str:
    """Return the flags that select the occurrences for which the group needs attention."""
    return f"--state {format_states(group)} --since {times.rfc3339(group.since_wall_ms)}"


def format_states(group: overview_pb2.JobGroup) -> str:
    names = (job_pb2.OccurrenceState.Name(state).rpartition("_")[2].lower() for state in group.retry_states)
    return "held" if group.example.cause == overview_pb2.JOB_CAUSE_HELD else ",".join(names)


def format_pattern(group: overview_pb2.JobGroup) -> str:
    """Return a pattern for the jobs with the group's name prefix. Wildcards in the prefix are escaped."""
    return re.sub(r"[*?\[]", r"[\g<0>]", group.job_prefix) + "*"


def _pattern(group: overview_pb2.JobGroup) -> str:
    return display.quote(f"{group.example.tenant}/{format_pattern(group)}")


def _name(job: overview_pb2.JobSummary) -> str:
    return display.quote(f"{job.tenant}/{job.name}")


def _since(wall_ms: int) -> str:
    return f"; began {display.wall(wall_ms)}" if wall_ms else ""
