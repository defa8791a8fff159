"""Pause, drain, kill and resume the jobs that a pattern and filters select. Each job gets its own switch."""

from __future__ import annotations

import math
from collections import Counter

from sidecar.cli.jobs.deletion import count_lines
from sidecar.cli.switches import kills, reports
from sidecar.cli.switches.scopes import Scope, build_clear_request, fetch_active, no_switch_error
from sidecar.cli.terminal import calls, job_groups, job_helpers, lease_helpers
from sidecar.cli.terminal.batches import Batch, JobRequest
from sidecar.cli.terminal.failures import NEXT_STEPS, CliError
from sidecar.cli.terminal.job_groups import Filters
from sidecar.cli.terminal.options import OutputFormat
from sidecar.cli.terminal.patterns import Selection
from sidecar.cli.terminal.stubs import Channel, switch_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display

# The number of different reasons that the preview of a resume shows without -o wide.
REASONS_MAX = 8


async def stop(
    target: Target,
    channel: Channel,
    selection: Selection,
    filters: Filters,
    template: switch_pb2.SetSwitchRequest,
    *,
    dry_run: bool,
    wait_s: float | None,
) -> None:
    """Set a switch like ``template`` on each selected job. As an emergency stop, this never asks for confirmation."""
    scope = Scope(selection.tenant, selection.name)
    verb = display.enum(template, "mode")
    arguments = scope.arguments + filters.arguments

    is_lease = await _names_a_lease(target, channel, selection, filters)
    jobs = [] if is_lease else await job_groups.find_jobs(target, channel, selection, filters)
    selected = [scope.job] if is_lease else [job.name for job in jobs]

    existing = {each.job: each for each in await fetch_active(target, channel, selection.tenant)}
    items = [_plan(template, name, existing.get(name)) for name in selected]
    noun = "lease" if is_lease else "job"
    batch = Batch(target, channel, selection, verb, items, dry_run, noun)
    replaced = sum(item.job in existing for item in batch.active)
    # A switch that replaces another takes no additional capacity.
    await _check_capacity(batch, len(batch.active) - replaced)
    notes = [f"  this replaces the existing switch of {display.pluralize(replaced, noun)}"] if replaced else []
    if dry_run and not is_lease and template.mode == switch_pb2.SWITCH_MODE_KILL:
        names = {item.job for item in batch.active}
        killed = [job for job in jobs if job.name in names]
        notes += count_lines(sum(job.pending for job in killed), sum(job.running for job in killed), "would be ")
    batch.preview(*notes)
    await (batch.check() if dry_run else batch.send())

    details = []
    if selection.is_pattern:
        details.append("  jobs that are created later are not covered, even if their names match")
    if batch.responses:
        newest = max((each.switch for each in batch.responses), key=_number)
        details.append(reports.resume_line(target, arguments, newest))
        kept = [existing[item.job] for item in items if item.unchanged]
        stopped_before = replaced + sum(_ends_with(each, newest) for each in kept)
        if stopped_before:
            details.append(f"  that also resumes {display.pluralize(stopped_before, noun)} stopped before this command")
        details += reports.stopped_work_lines(target, scope, batch.responses)
    state = "set to drain" if template.mode == switch_pb2.SWITCH_MODE_DRAIN else reports.format_state(template.mode)
    if template.mode != switch_pb2.SWITCH_MODE_KILL:
        batch.report(state, *details)
        return

    # A kill also reports how the interrupted runs ended.
    effect = await kills.observe(target, channel, [each.switch for each in batch.responses], wait_s)
    if batch.responses:
        details += effect.lines(target.connection_flags)
    unacknowledged = [calls.as_dict(run) for run in effect.unacknowledged]
    batch.report(state, *details, uncertain=effect.is_uncertain, not_acknowledged=unacknowledged)


def _number(switch: switch_pb2.Switch) -> int:
    return int(switch.switch_id.removeprefix("k"))


def _ends_with(switch: switch_pb2.Switch, newest: switch_pb2.Switch) -> bool:
    """Return whether a pattern with ``newest`` as its --id selects the switch."""
    is_alike = (switch.mode, switch.identity, switch.actor) == (newest.mode, newest.identity, newest.actor)
    return is_alike and _number(switch) <= _number(newest)


async def _names_a_lease(target: Target, channel: Channel, selection: Selection, filters: Filters) -> bool:
    """Return whether the selection names a lease instead of jobs.

    Raise an error if it is a plain name that no lease or job has, so that a dry run rejects a mistyped name too.
    """
    if selection.is_pattern or filters:
        return False
    if await lease_helpers.is_only_lease(target, channel, selection.tenant, selection.name):
        return True
    await job_helpers.get_job(target, channel, selection.tenant, selection.name)  # raises if there is no such job
    return False


def _plan(template: switch_pb2.SetSwitchRequest, job: str, existing: switch_pb2.Switch | None) -> JobRequest:
    """Build the batch item for one job.

    Keep the job's existing switch if it is at least as strong as the new one and lasts at least as long. Otherwise, a
    short pause of many jobs could replace a permanent pause that one job has for another reason.
    """
    request = switch_pb2.SetSwitchRequest()
    request.CopyFrom(template)
    request.job = job
    request.request_id = calls.new_request_id()

    # A higher mode is stronger: pause, drain, kill.
    if existing is None or existing.mode < template.mode:
        return JobRequest(job, request)
    state = reports.format_state(existing.mode)
    # A duration of 0 means "until cleared".
    lasts_long_enough = (existing.remaining_ms or math.inf) >= (template.expires_after_ms or math.inf)
    if lasts_long_enough:
        return JobRequest(job, request, unchanged=f"already {state}")
    if existing.mode == template.mode:
        return JobRequest(job, request)  # The new switch only lasts longer.
    noun = "lease" if existing.of_lease else "job"
    message = f"the {noun} is {state} by the stronger switch {existing.switch_id}, which expires earlier"
    return JobRequest(
        job, request, failure=CliError(message, reason="SWITCH_STRONGER", todo=NEXT_STEPS["SWITCH_STRONGER"])
    )


async def _check_capacity(batch: Batch, needed: int) -> None:
    """Raise CliError if the batch would reach the maximum number of switches before it finishes."""
    if not needed:
        return
    usage = await batch.fetch_usage("switches")
    if usage is None:
        return
    tenant, cluster = usage
    tenant_total = tenant.used + needed
    excess = cluster.used + needed - cluster.most
    fits_cluster = excess <= 0 or _fits_reserve(tenant_total, excess, cluster.most)
    if fits_cluster and tenant_total <= tenant.most:
        return

    free = max(0, min(tenant.most - tenant.used, cluster.most - cluster.used))
    message = f"each of these jobs needs its own switch: {needed} are needed, but the limit leaves only {free}"
    message += " (limits_switches_max, or the tenant's quota)"
    command = f"tenure {batch.verb} --tenant {batch.selection.tenant}{batch.target.connection_flags}"
    todo = f"use a narrower pattern, or stop the whole tenant with one switch: {command}"
    raise CliError(message, reason="SWITCHES_FULL", todo=todo)


def _fits_reserve(used: int, beyond: int, limit: int) -> bool:
    """Return whether a tenant may add switches although the cluster's limit is reached.

    The cluster has a reserve beyond its ``limit``, for small tenants (see tenants.py). ``used`` is the tenant's new
    total, which may be only a fraction of the reserve that is left once the cluster exceeds its limit by ``beyond``.
    """
    from sidecar.core.coordination.tenants import RESERVE_PART

    reserve_left = limit // RESERVE_PART - beyond
    return used * RESERVE_PART <= reserve_left


async def resume(
    target: Target,
    channel: Channel,
    selection: Selection,
    filters: Filters,
    actor: str,
    reason: str,
    newest: switch_pb2.Switch | None,
    *,
    dry_run: bool,
    yes: bool,
) -> None:
    """Clear the switches of the selected jobs. The preview shows who set them and why."""
    scope = Scope(selection.tenant, selection.name)
    active = await fetch_active(target, channel, selection.tenant)
    switches = [each for each in active if each.job and selection.matches(each.job)]
    switches.sort(key=lambda each: each.job)
    if filters:
        names = {job.name for job in await job_groups.find_jobs(target, channel, selection, filters)}
        switches = [each for each in switches if each.job in names]
    if not switches:
        raise no_switch_error(f"any job that matches {scope.arguments}{filters.arguments}", selection.tenant, active)
    if newest is not None:
        switches = [each for each in switches if _ends_with(each, newest)]
        if not switches:
            message = f"the switches of {scope.arguments} are newer than {newest.switch_id}, or of another kind"
            raise CliError(message, reason="SWITCH_STALE", todo=f"to list them:\n{target.shell.command('switch ls')}")

    items = [JobRequest(each.job, build_clear_request(each, actor, reason)) for each in switches]
    # A pattern always reports "job", even if it matches a lease, because scripts read the noun as a JSON key.
    noun = "lease" if switches[0].of_lease and not selection.is_pattern else "job"
    batch = Batch(target, channel, selection, "resume", items, dry_run, noun)

    batch.preview(*_cause_lines(target, switches))

    batch.confirm(yes=yes)
    await (batch.check() if dry_run else batch.send())
    details = reports.resumed_work_lines(target, scope, batch.responses) if batch.responses else []
    batch.report("resumed", *details)


def _cause_lines(target: Target, switches: list[switch_pb2.Switch]) -> list[str]:
    """Count the switches by mode, author and reason."""
    causes = Counter(
        f"{reports.format_state(each.mode)} by {reports.format_actor(each)}: {each.reason}" for each in switches
    )
    shown = causes.most_common(None if target.output is OutputFormat.WIDE else REASONS_MAX)
    others = len(switches) - sum(count for _, count in shown)
    if others:
        shown.append(("with other reasons", others))
    return [f"  {count} {cause}" for cause, count in shown]
