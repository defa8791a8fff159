"""Backfill the jobs that a pattern and filters select."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sidecar.cli.terminal import calls
from sidecar.cli.terminal.batches import Batch, JobRequest
from sidecar.cli.terminal.failures import CliError
from sidecar.cli.terminal.patterns import Selection
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display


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
    await batch.send()
    for item in batch.active:
        if not _count_created([item.response]):
            item.unchanged = "no due time in the range needs to run"
    count = _count_created(batch.responses)
    await _check_capacity(batch, count, sum(job.pending + job.running for job in jobs))
    batch.preview(f"  {display.pluralize(count, 'occurrence')} would run")
    batch.confirm(yes=yes)
    if template.dry_run:
        batch.report("backfilled")
        return
    for item in batch.active:
        item.request.dry_run, item.request.request_id = False, calls.new_request_id()
    await batch.send()
    batch.report("backfilled", f"  {display.pluralize(_count_created(batch.responses), 'occurrence')} will run")


def _build_request(
    template: job_pb2.BackfillJobRequest, job: job_pb2.Job, from_ms: int, to_ms: int
) -> job_pb2.BackfillJobRequest:
    return job_pb2.BackfillJobRequest(
        tenant=job.tenant, name=job.name, from_wall_ms=from_ms, to_wall_ms=to_ms, actor=template.actor,
        reason=template.reason, dry_run=True,
    )  # fmt: skip


def _count_created(responses: Sequence[job_pb2.BackfillJobResponse]) -> int:
    return sum(due.what == "created" for response in responses for due in response.due)


async def _check_capacity(batch: Batch, needed: int, unfinished: int) -> None:
    """Raise CliError if the backfill would exceed the tenant's limit on stored occurrences.

    Finished occurrences do not count toward the limit, because the cluster can evict them.
    """
    usage = await batch.fetch_usage("occurrences") if needed else None
    if usage is not None and needed + unfinished > usage[0].most:
        free = max(0, usage[0].most - unfinished)
        message = f"the backfill would create {needed} occurrences, but the limit leaves only {free}"
        raise CliError(message, reason="OCCURRENCES_FULL", todo="use a shorter range or a narrower pattern")
