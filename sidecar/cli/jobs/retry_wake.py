"""``tenure job retry --wake``: end the delay of one deferred occurrence."""

from __future__ import annotations

from sidecar.cli.jobs import retry_batch
from sidecar.cli.terminal import calls, job_helpers
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.core.jobs import reasons


async def wake_one(
    target: Target, channel: Channel, occurrence: job_pb2.Occurrence, template: job_pb2.RetryOccurrenceRequest
) -> None:
    """Wake the occurrence, and print what that means in the state in which it was read."""
    request = retry_batch.build_request(template, occurrence, dry_run=template.dry_run)
    request.wake = True
    response = await calls.send(target, request, channel)

    effect = f"is {job_helpers.format_outcome(occurrence)}, so a wake changes nothing"
    if occurrence.run_id:
        effect = "is running. If its handler defers it, a wake makes it start again at once"
    elif reasons.parse(occurrence.reason).why is reasons.Why.DEFERRED:
        effect = "is deferred, and a wake ends its delay. Pauses, approvals, budgets and limits still apply"
    name = f"{occurrence.tenant}/{occurrence.job} due {job_helpers.format_utc(occurrence.due_wall_ms)}"
    prefix = "dry run, nothing is changed" if template.dry_run else "wake sent"
    calls.print_result(target, response, f"{prefix}: {name} {effect}.")
