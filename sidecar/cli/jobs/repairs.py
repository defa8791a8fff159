"""Suggest ``tenure job retry`` below a list of occurrences, and before a trigger that could repeat effects."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from sidecar.cli.jobs import review
from sidecar.cli.jobs.retry_selection import DEFAULT_OUTCOMES, Outcome, has_outcome
from sidecar.cli.terminal import calls, job_helpers, prompts
from sidecar.cli.terminal.failures import CliError
from sidecar.cli.terminal.job_helpers import format_outcome, format_utc
from sidecar.cli.terminal.patterns import Selection
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.core.jobs.reasons import CRASHED
from sidecar.story import facts
from sidecar.text import display


def list_footer(occurrences: Sequence[job_pb2.Occurrence], selection: Selection, state: str, flags: str) -> list[str]:
    """Return the commands that retry the listed occurrences, one for each tenant. ``state`` is the list's filter."""
    retryable = [each for each in occurrences if each.can_retry and not each.rejected and each.reason != CRASHED]
    if not state:
        retryable = [each for each in retryable if has_outcome(each, DEFAULT_OUTCOMES)]
    if not retryable:
        return []
    # A success is retryable only if it has effects not done, which 'job retry' selects with --state not-done.
    if state == "succeeded":
        state = Outcome.NOT_DONE
    options = "" if selection.is_pattern else " --all"
    if state:
        options += f" --state {state}"
    names = dict.fromkeys(display.quote(f"{each.tenant}/{selection.name}") for each in retryable)
    commands = [f"tenure job retry {name}{options} --reason '...'{flags}" for name in names]
    return [f"To preview and retry the {state or 'failed, missed and held'} occurrences:", *commands]


async def warn_before_trigger(target: Target, channel: Channel, job: Selection, *, ask: bool) -> None:
    """Warn if a trigger could repeat the effects of an unsuccessful occurrence. In a terminal, ask to confirm."""
    if target.json:
        return
    occurrence = await _find_unrepaired(target, channel, job)
    if occurrence is None:
        return
    due = format_utc(occurrence.due_wall_ms)
    flags = target.connection_flags
    target.print_notice(f"tenure: warning: the occurrence of {job} due {due} is {format_outcome(occurrence)}.")
    target.print_notice(
        "A trigger has new idempotency keys, so it can repeat that occurrence's effects, such as emails."
    )
    if occurrence.held or facts.is_at_most_once(await job_helpers.get_job(target, channel, job.tenant, job.name)):
        target.print_notice("To see how to continue that occurrence instead:")
        target.print_notice(review.explain_command(occurrence, flags))
    else:
        target.print_notice("To continue that occurrence instead:")
        target.print_notice(review.retry_command(occurrence, flags))
    if ask and prompts.is_interactive(target) and not prompts.confirm(target, "Trigger a new occurrence anyway?"):
        raise CliError("the job was not triggered", reason="NOT_CONFIRMED")


async def _find_unrepaired(target: Target, channel: Channel, job: Selection) -> job_pb2.Occurrence | None:
    """Return the latest occurrence that may have had effects, did not succeed, and can still be continued.

    Ignore a scheduled occurrence if a later occurrence has succeeded, unless it is held for review.
    """
    success = await _find_latest(target, channel, job, "SUCCEEDED")
    wanted = partial(_is_unrepaired, last_success_ms=success.due_wall_ms if success else 0)
    states = ("FAILED", "UNKNOWN", "CANCELLED", "MISSED")
    found = await asyncio.gather(*(_find_latest(target, channel, job, state, wanted) for state in states))
    return max(filter(None, found), key=lambda each: each.due_wall_ms, default=None)


async def _find_latest(
    target: Target,
    channel: Channel,
    job: Selection,
    state: str,
    wanted: Callable[[job_pb2.Occurrence], bool] | None = None,
) -> job_pb2.Occurrence | None:
    number = job_pb2.OccurrenceState.Value(f"OCCURRENCE_STATE_{state}")
    request = job_pb2.ListOccurrencesRequest(tenant=job.tenant, job=job.name, state=number)
    pages = calls.fetch_pages(target, request, "occurrences", channel, wanted=wanted)
    newest_first = (each async for page in pages for each in page)
    return await anext(newest_first, None)


def _is_unrepaired(occurrence: job_pb2.Occurrence, *, last_success_ms: int) -> bool:
    if occurrence.held:
        return occurrence.may_have_started
    # If another occurrence of its due time has made the effects, the warning names that one.
    may_have_own_effects = occurrence.attempt or occurrence.restored
    if not may_have_own_effects:
        return False
    # A later success makes a scheduled occurrence obsolete, but each trigger is work of its own.
    is_triggered = occurrence.origin == job_pb2.OCCURRENCE_ORIGIN_TRIGGER
    is_still_needed = is_triggered or occurrence.due_wall_ms > last_success_ms
    return occurrence.can_retry and is_still_needed and not occurrence.rejected
