"""Backfill the jobs that a pattern and filters select, and describe the due times that a backfill leaves out."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from sidecar.cli.terminal import calls
from sidecar.cli.terminal.batches import Batch, JobRequest
from sidecar.cli.terminal.failures import CliError
from sidecar.cli.terminal.patterns import Selection
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.story.cautions import loss_lines
from sidecar.text import display

_IF_CHECKED = "If you have checked that the work may run again, add"
# The due times that are left out although their work may be undone. Each code maps to its description and the remedy.
LEFT_OUT = {
    "forgotten": ("may have run, but is no longer in the history", f"{_IF_CHECKED} --repeat-forgotten."),
    "restored": ("may have run after the restored backup was taken", f"{_IF_CHECKED} --repeat-forgotten."),
    "at_most_once": ("may have started, and the job is at_most_once", f"{_IF_CHECKED} --repeat-at-most-once."),
    "effect_in_doubt": ("has an effect in doubt", "'tenure job held' shows how to settle it."),
    "held": ("is held for review", "'tenure job held' shows how to continue it."),
}


async def backfill(
    target: Target,
    channel: Channel,
    selection: Selection,
    jobs: Sequence[job_pb2.Job],
    ranges: Mapping[str, tuple[int, int]],
    template: job_pb2.BackfillJobRequest,
    *,
    yes: bool,
) -> None:
    """Count each job's occurrences with a dry run, then create them.

    ``ranges`` maps each time zone to the time range to backfill.
    """
    items = [JobRequest(job.name, _build_request(template, job, *ranges[job.spec.schedule.zone])) for job in jobs]
    batch = Batch(target, channel, selection, "backfill", items, template.dry_run)
    # The requests start as dry runs, whatever the template says.
    await batch.send()
    for item in batch.active:
        if not _count_created([item.response]):
            has_left_out_work = bool(warnings([item.response]))
            item.unchanged = f"no due time in the range {'may' if has_left_out_work else 'needs to'} run"
    count = _count_created(batch.responses)
    await _check_capacity(batch, count, sum(job.pending + job.running for job in jobs))

    batch.preview(f"  {display.pluralize(count, 'occurrence')} would run")
    will_ask = not yes and not template.dry_run
    if will_ask and batch.active:
        batch.print(*warnings([item.response for item in items if item.response is not None]))
    batch.confirm(yes=yes)
    if template.dry_run:
        _report(batch)
        return

    # Send the same requests again, this time to create the occurrences.
    for item in batch.active:
        item.request.dry_run = False
        item.request.request_id = calls.new_request_id()
    await batch.send()
    _report(batch, f"  {display.pluralize(_count_created(batch.responses), 'occurrence')} will run")


def _report(batch: Batch, *details: str) -> None:
    """Print the result of the backfill, with the due times that it left out."""
    responses = {item.job: item.response for item in batch.items if item.response is not None}
    left_out = []
    for job, response in responses.items():
        left_out += [{"job": job} | calls.as_dict(due) for due in response.due if due.what in LEFT_OUT]
    batch.report("backfilled", *details, *warnings(list(responses.values())), left_out=left_out)


def warnings(responses: Sequence[job_pb2.BackfillJobResponse]) -> list[str]:
    """Describe the due times that were left out although their work may be undone, and the steps that are gone."""
    due = [each for response in responses for each in response.due]
    counts = Counter(each.what for each in due)
    lines = loss_lines(due)
    for what, (why, remedy) in LEFT_OUT.items():
        if count := counts[what]:
            subject = "each" if count > 1 else "it"
            lines.append(f"{count} left out: {subject} {why}. {remedy}")
    return lines


def _build_request(
    template: job_pb2.BackfillJobRequest, job: job_pb2.Job, from_ms: int, to_ms: int
) -> job_pb2.BackfillJobRequest:
    """Return the backfill request for one job. It is always a dry run, until ``backfill`` has been confirmed."""
    return job_pb2.BackfillJobRequest(
        tenant=job.tenant, name=job.name, from_wall_ms=from_ms, to_wall_ms=to_ms, actor=template.actor,
        reason=template.reason, dry_run=True, repeat_forgotten=template.repeat_forgotten,
        repeat_at_most_once=template.repeat_at_most_once,
    )  # fmt: skip


def _count_created(responses: Sequence[job_pb2.BackfillJobResponse]) -> int:
    return sum(due.what == "created" for response in responses for due in response.due)


async def _check_capacity(batch: Batch, needed: int, unfinished: int) -> None:
    """Raise CliError if the backfill would exceed the tenant's limit on stored occurrences.

    Finished occurrences do not count toward the limit, because the cluster can evict them.
    """
    if not needed:
        return
    usage = await batch.fetch_usage("occurrences")
    if usage is None:
        return
    tenant_use, _ = usage
    if needed + unfinished > tenant_use.most:
        free = max(0, tenant_use.most - unfinished)
        message = f"the backfill would create {needed} occurrences, but the limit leaves only {free}"
        message += " (limits_occurrences_max, or the tenant's quota)"
        raise CliError(message, reason="OCCURRENCES_FULL", todo="use a shorter range or a narrower pattern")
