"""Suggest ``tenure job retry`` below a list of occurrences, and before a trigger that could repeat effects."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from sidecar.cli.jobs import review
from sidecar.cli.jobs.retry_selection import DEFAULT_OUTCOMES, has_outcome
from sidecar.cli.terminal import calls, job_helpers, prompts
from sidecar.cli.terminal.failures import CliError
from sidecar.cli.terminal.job_helpers import format_outcome, format_utc
from sidecar.cli.terminal.patterns import Selection
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display

# Before a trigger, the command checks this many recent occurrences of each outcome for unfinished work.
CHECKED_MAX = 10


def list_footer(occurrences: Sequence[job_pb2.Occurrence], selection: Selection, state: str, flags: str) -> list[str]:
    """Return the commands that retry the listed occurrences, one for each tenant. ``state`` is the list's filter."""
    retryable = [each for each in occurrences if each.can_retry and (state or has_outcome(each, DEFAULT_OUTCOMES))]
    if not retryable:
        return []
    options = ("" if selection.is_pattern else " --all") + (f" --state {state}" if state else "")
    names = dict.fromkeys(display.quote(f"{each.tenant}/{selection.name}") for each in retryable)
    commands = [f"tenure job retry {name}{options} --reason '...'{flags}" for name in names]
    return [f"To preview and retry the {state or 'failed, missed and held'} occurrences:", *commands]


async def warn_before_trigger(target: Target, channel: Channel, job: Selection, *, ask: bool) -> None:
    """Warn if a trigger could repeat the effects of an unsuccessful occurrence. In a terminal, ask to confirm."""
    occurrence = None if target.json else await _find_unrepaired(target, channel, job)
    if occurrence is None:
        return
    due, flags = format_utc(occurrence.due_wall_ms), target.connection_flags
    target.print_notice(f"tenure: warning: the occurrence of {job} due {due} is {format_outcome(occurrence)}.")
    target.print_notice(
        "A trigger has new idempotency keys, so it can repeat that occurrence's effects, such as emails."
    )
    if occurrence.held or review.is_at_most_once(await job_helpers.get_job(target, channel, job.tenant, job.name)):
        target.print_notice("To see how to continue that occurrence instead:")
        target.print_notice(review.explain_command(occurrence, flags))
    else:
        target.print_notice("To continue that occurrence instead:")
        target.print_notice(review.retry_command(occurrence, flags))
    if ask and prompts.is_interactive(target) and not prompts.confirm("Trigger a new occurrence anyway?"):
        raise CliError("the job was not triggered", reason="NOT_CONFIRMED")


async def _find_unrepaired(target: Target, channel: Channel, job: Selection) -> job_pb2.Occurrence | None:
    """Return the latest occurrence that may have had effects, did not succeed, and can still be continued.

    Ignore a scheduled occurrence if a later occurrence has succeeded, unless it is held for review.
    """

    async def fetch(state: str) -> Sequence[job_pb2.Occurrence]:
        number = job_pb2.OccurrenceState.Value(f"OCCURRENCE_STATE_{state}")
        request = job_pb2.ListOccurrencesRequest(tenant=job.tenant, job=job.name, state=number, page_size=CHECKED_MAX)
        response: job_pb2.ListOccurrencesResponse = await calls.send(target, request, channel)
        return response.occurrences

    succeeded, *others = await asyncio.gather(*map(fetch, ("SUCCEEDED", "FAILED", "UNKNOWN", "CANCELLED", "MISSED")))
    success_ms = succeeded[0].due_wall_ms if succeeded else 0

    def counts(each: job_pb2.Occurrence) -> bool:
        current = each.origin == job_pb2.OCCURRENCE_ORIGIN_TRIGGER or each.due_wall_ms > success_ms
        return bool(each.attempt or each.restored) and (each.held or (each.can_retry and current))

    found = (each for page in others for each in page if counts(each))
    return max(found, key=lambda each: each.due_wall_ms, default=None)
