"""Arguments, lookups and formatting that the commands for jobs, occurrences, runs and switches share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from sidecar.cli.terminal import output, sidecar_clock, stale
from sidecar.cli.terminal.commands import REQUIRED_UNLESS_DRY_RUN, Argument, Option
from sidecar.cli.terminal.completion import name_completer
from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.text import display, stopped_groups
from sidecar.text.durations import rounded_duration
from sidecar.text.shell import Shell

JobName = Annotated[str, Argument("JOB", help="The job: NAME, or TENANT/NAME.", complete=name_completer("job"))]
ReasonUnlessDryRun = Annotated[
    str, Option("--reason", help=f"The reason, for the audit log. {REQUIRED_UNLESS_DRY_RUN}")
]
RepeatAtMostOnce = Annotated[
    bool, Option("--repeat-at-most-once", help="Allow an at_most_once handler that may have started to start again.")
]
DryRun = Annotated[bool, Option("--dry-run", help="Show what would change, and change nothing.")]


def split_name(target: Target, name: str) -> tuple[str, str]:
    """Split TENANT/NAME into tenant and name. A plain NAME belongs to the tenant of --tenant."""
    tenant, slash, rest = name.partition("/")
    if not slash:
        return target.tenant, name
    if not tenant or not rest or "/" in rest:
        raise UsageError(f"{name!r} is not a valid job name; write NAME or TENANT/NAME")
    return tenant, rest


async def get_job(target: Target, channel: Channel, tenant: str, name: str) -> job_pb2.Job:
    request = job_pb2.GetJobRequest(tenant=tenant, name=name)
    response: job_pb2.GetJobResponse = await stale.call(target, channel, request)
    return response.job


def definition_of(job: job_pb2.Job) -> job_pb2.JobDefinition:
    """Return a definition that gives the job's due times, even in a cluster that lacks the job."""
    definition = job_pb2.JobDefinition(tenant=job.tenant, name=job.name, spec=job.spec)
    if job.implied_anchor_wall_ms:
        definition.spec.schedule.interval.anchor_wall_ms = job.implied_anchor_wall_ms
    return definition


async def explain_at(
    target: Target, channel: Channel, tenant: str, job: str, due_ms: int
) -> job_pb2.ExplainOccurrenceResponse:
    """Fetch the job, its occurrences at ``due_ms`` (0 for the latest), and the sidecar's explanation."""
    request = job_pb2.ExplainOccurrenceRequest(tenant=tenant, job=job, due_wall_ms=due_ms)
    response: job_pb2.ExplainOccurrenceResponse = await stale.call(target, channel, request)
    return response


def parse_time(text: str, zone: str, what: str) -> int:
    """Parse a time from the command line into Unix milliseconds. ``what`` names the argument in error messages."""
    from sidecar.scheduling.zones import UnknownZoneError

    try:
        return times.parse_when(text, zone or "UTC", sidecar_clock.now_ms())
    except UnknownZoneError as error:
        raise UsageError(f"--zone: {error}") from error
    except ValueError as error:
        problem = times.problem_of(error)
        todo = "write 2026-03-29T09:00:00+02:00, '2h ago' or now; or 'yesterday 09:00' in the job's time zone"
        raise UsageError(f"{what}: {problem}", todo=todo) from error


def parse_since(text: str, zone: str, option: str = "--since") -> int:
    """Parse a duration before now, or a time, into Unix milliseconds."""
    for candidate in (text, f"{text} ago"):
        try:
            return times.parse_when(candidate, zone or "UTC", sidecar_clock.now_ms())
        except ValueError:
            continue
    todo = "write a duration such as 2h, or a time such as 2026-03-29T09:00:00+02:00"
    raise UsageError(f"{option}: {text!r} is not a duration or a time", todo=todo)


def format_zoned_time(ms: int, zone: str) -> str:
    """Format a time in UTC, followed by the local time if the zone is not UTC."""
    from sidecar.scheduling import zones

    utc = format_utc(ms)
    if zone in ("", "UTC"):
        return utc
    try:
        return f"{utc} ({zones.local(ms, zone)})"
    except zones.UnknownZoneError:
        return utc


def format_utc(ms: int) -> str:
    """Format a time in UTC, and omit the milliseconds if they are zero."""
    return display.wall(ms).replace(".000Z", "Z")


def format_relative(ms: int, now_ms: int) -> str:
    """Format a time relative to now, such as ``3 min ago`` or ``in 2 h``. Return "" if ``ms`` is 0 (unknown)."""
    if not ms:
        return ""
    distance = rounded_duration(abs(now_ms - ms))
    return f"in {distance}" if ms > now_ms else f"{distance} ago"


def format_outcome(occurrence: job_pb2.Occurrence) -> str:
    """Format an occurrence's state and reason, such as ``skipped (the job was paused)``."""
    from sidecar.core.jobs.reasons import split_not_done
    from sidecar.story import facts, path_holds
    from sidecar.text.money import round_quoted
    from sidecar.text.reasons import EFFECTS_MERGED, in_words

    if not occurrence.state:  # It has left the history.
        return occurrence.remembered.outcome or "ended"
    if occurrence.rejected:
        return "rejected (a reviewer declined its call)"
    state = facts.describe_hold(occurrence) if occurrence.held else display.enum(occurrence, "state")
    not_done = facts.count_not_done(occurrence)
    why = occurrence.reason
    undone = ""
    if not_done:
        # The stored reason ends with the count of effects not done. Replace that ending with a phrase.
        why, _ = split_not_done(occurrence.reason)
        undone = f"{display.pluralize(not_done, 'effect')} not known to be done"
    if occurrence.held and facts.is_only_path_held(occurrence.progress):
        why = path_holds.words_for(occurrence.progress).why
    merged = EFFECTS_MERGED if occurrence.effects_merged else ""
    why = "; ".join(filter(None, (in_words(why.rstrip("; ")), undone, merged)))

    count = f"{occurrence.count} times " if occurrence.count > 1 else ""
    reason = f" ({round_quoted(why)})" if why else ""
    return f"{count}{state}{reason}"


def format_excerpt(occurrence: job_pb2.Occurrence) -> str:
    """Format the group and the excerpt of the payload, to follow a due time. Return "" if there are none."""
    group = occurrence.group and f"group {display.pasteable(occurrence.group)}"
    work = ": ".join(filter(None, (group, occurrence.payload_excerpt)))
    return work and f" ({work})"


def stopped_group_lines(jobs: Sequence[job_pb2.Job], flags: str, pattern: str = "*") -> list[str]:
    """Count the jobs' stopped groups, and give the command that retries them. It uses ``pattern`` for several jobs."""
    stopped = [each for each in jobs if each.stopped_groups]
    if not stopped:
        return []
    groups = sum(each.stopped_groups for each in stopped)
    waiting = sum(each.waiting_behind_holds for each in stopped)
    is_killed = any(display.enum(each, "switch_mode") == "kill" for each in stopped)
    advice = f"End the kill switch first. {stopped_groups.ADVICE}" if is_killed else stopped_groups.ADVICE
    name = stopped[0].name if len(stopped) == 1 else pattern
    names = dict.fromkeys(display.pasteable(f"{each.tenant}/{name}") for each in stopped)
    commands = (stopped_groups.retry_command(Shell(flags=flags), each) for each in names)
    return [f"{label('groups')}{stopped_groups.describe(groups, waiting)}", f"{label('')}{advice}", *commands]


def format_cost(amounts: job_pb2.Cost) -> str:
    """Format a cost, such as ``$0.40 and 4,000 tokens``."""
    from sidecar.core.kernel.costs import Unit
    from sidecar.text.money import format_amount

    stated = zip(Unit, (amounts.usd_micros, amounts.tokens), strict=True)
    return " and ".join(format_amount(unit, each) for unit, each in stated if each) or "nothing"


def format_unconfirmed(in_doubt: job_pb2.Cost, before: str = "") -> str:
    """Format an unconfirmed cost with its causes, after ``before``. Return "" if there is none."""
    from sidecar.core.extensions.budgets import unconfirmed

    is_empty = in_doubt.ByteSize() == 0
    if is_empty:
        return ""
    causes = tuple((each.code, each.count) for each in in_doubt.causes)
    return before + unconfirmed.describe(format_cost(in_doubt), causes)


def format_cap(spec: job_pb2.JobSpec) -> str:
    """Format the job's cap on the cost of one occurrence."""
    from tenure.v1.job_pb2 import Cost

    return format_cost(Cost(usd_micros=spec.max_cost_micros, tokens=spec.max_tokens))


def label(text: str) -> str:
    """Pad the text to the width of the label column."""
    return f"{text:<{output.INDENT}}"
