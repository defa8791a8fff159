"""``tenure job resolve``: settle an unknown outcome, or give up failed work."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from sidecar.cli.jobs import later_effects, retry_advice, retry_selection
from sidecar.cli.jobs.retry_selection import Outcome
from sidecar.cli.terminal import calls, job_helpers, patterns, sidecar_clock
from sidecar.cli.terminal.batches import Batch, JobRequest
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.job_helpers import DryRun, ReasonUnlessDryRun, format_excerpt, format_outcome
from sidecar.cli.terminal.options import Actor, EndedSince, OneOf
from sidecar.cli.terminal.patterns import JobOrPattern
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.story import facts

_FAILURES = (Outcome.FAILED, Outcome.MISSED, Outcome.UNKNOWN)
_HELP = "see 'tenure job resolve --help'"


class ResolveAs(StrEnum):
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    RETRY = "retry"


@calling
async def resolve(
    target: Target,
    job: JobOrPattern,
    as_: Annotated[
        ResolveAs,
        Option(
            "--as",
            metavar="OUTCOME",
            parser=OneOf(ResolveAs),
            help="The outcome: succeeded, failed, or retry (it may run again).",
        ),
    ],
    actor: Actor,
    time: Annotated[str, Argument("TIME", help="The occurrence's due time.")] = "",
    attempt: Annotated[
        int | None,
        Option("--attempt", min=0, max=2**31 - 1, help="The attempt that you checked. Protects later attempts."),
    ] = None,
    reason: ReasonUnlessDryRun = "",
    sequence: Annotated[
        int | None,
        Option(
            "--sequence",
            min=0,
            help="Selects among occurrences with the same due time; see 'job held'.",
            show_default="the held or failed one",
        ),
    ] = None,
    result: Annotated[str, Option("--result", help="The result, for --as succeeded.")] = "",
    error: Annotated[str, Option("--error", help="The error of an unknown outcome, for --as failed.")] = "",
    all_: Annotated[bool, Option("--all", help="Give up all failed work of the matching jobs.")] = False,
    since: EndedSince = "",
    dry_run: DryRun = False,
    yes: Annotated[bool, Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Settle an occurrence whose outcome is unknown, or give up failed work. Check it first.

    One occurrence needs TIME and --attempt. With --as failed, a failed or missed one is given up: it no longer needs
    attention, and an operator can still retry it while it stays in the history.

    With --all instead of TIME, the command previews the failed, missed and unknown occurrences, asks for confirmation,
    and gives them up. It includes the failed and killed events that stop a group, and leaves out all other holds.
    """
    if not reason and not dry_run:
        raise UsageError("missing option '--reason'", todo=_HELP)
    request = job_pb2.ResolveOccurrenceRequest(
        resolution=job_pb2.OccurrenceResolution.Value(f"OCCURRENCE_RESOLUTION_{as_.name}"),
        result=result.encode(), error=error, actor=actor, reason=reason,
    )  # fmt: skip
    if all_:
        if as_ is not ResolveAs.FAILED or time or attempt is not None or sequence is not None:
            raise UsageError("--all needs --as failed, and takes no TIME, --attempt or --sequence", todo=_HELP)
        await _give_up_all(target, job, request, since, dry_run=dry_run, yes=yes)
        return
    if not time or attempt is None or since or dry_run:
        raise UsageError("give TIME and --attempt, or --all. Only --all takes --since and --dry-run", todo=_HELP)

    tenant, name = job_helpers.split_name(target, job)
    async with target.channel() as channel:
        # Unlike GetJob, explain_at also works for a deleted job, which can still have held occurrences.
        definition = (await job_helpers.explain_at(target, channel, tenant, name, 0)).job
        zone = definition.spec.schedule.zone
        await sidecar_clock.adopt(target, channel)
        due_ms = job_helpers.parse_time(time, zone, "TIME")
        if sequence is None:
            sequence = await _find_sequence(target, channel, tenant, name, due_ms)
        named = job_pb2.Occurrence(tenant=tenant, job=name, due_wall_ms=due_ms, sequence=sequence, attempt=attempt)
        if as_ is ResolveAs.RETRY:
            await later_effects.warn(target, channel, named, ask=not yes)
    if as_ is ResolveAs.RETRY and facts.is_at_most_once(definition):
        retry_advice.confirm_repeat(target, ask=not yes)

    response = await calls.send(target, _build_request(request, named))
    due = job_helpers.format_zoned_time(response.occurrence.due_wall_ms, zone)
    calls.print_result(target, response, f"{tenant}/{name} due {due} is {format_outcome(response.occurrence)}")


async def _give_up_all(
    target: Target, jobs: str, template: job_pb2.ResolveOccurrenceRequest, since: str, *, dry_run: bool, yes: bool
) -> None:
    async with target.channel() as channel:
        selection = await patterns.select(target, channel, jobs)
        await sidecar_clock.adopt(target, channel)
        since_ms = job_helpers.parse_since(since, "") if since else 0
        found = await retry_selection.find_all(target, channel, selection, (*_FAILURES, Outcome.HELD), since_ms)
        items = []
        for each in filter(_is_open_failure, found):
            note = f"  {times.rfc3339(each.due_wall_ms)}{format_excerpt(each)}"
            items.append(JobRequest(each.job, _build_request(template, each), note=note))
        batch = Batch(target, channel, selection, "give up", items, dry_run, noun="occurrence")
        held = sum(map(facts.is_held_for_group, found))
        batch.preview(*([f"  Held among them: {held}. Their groups will continue without them."] if held else []))
        batch.confirm(yes=yes)
        if not dry_run:
            await batch.send()
    batch.report("given up")


def _is_open_failure(occurrence: job_pb2.Occurrence) -> bool:
    if occurrence.held:
        return facts.is_held_for_group(occurrence)
    return retry_selection.has_outcome(occurrence, _FAILURES) and not facts.is_resolved(occurrence)


def _build_request(
    template: job_pb2.ResolveOccurrenceRequest, occurrence: job_pb2.Occurrence
) -> job_pb2.ResolveOccurrenceRequest:
    request = job_pb2.ResolveOccurrenceRequest(
        tenant=occurrence.tenant, job=occurrence.job, due_wall_ms=occurrence.due_wall_ms, sequence=occurrence.sequence,
        attempt=occurrence.attempt, request_id=calls.new_request_id(),
    )  # fmt: skip
    request.MergeFrom(template)
    return request


async def _find_sequence(target: Target, channel: Channel, tenant: str, name: str, due_ms: int) -> int:
    """Return the sequence number of the occurrence at this due time that is held for review, or else has failed.

    Raise CliError if there are several. If there is none, return 0, which selects the scheduled occurrence. The sidecar
    then either accepts the request or explains why it rejects it.
    """
    response = await job_helpers.explain_at(target, channel, tenant, name, due_ms)
    held = [each for each in response.occurrences if each.held]
    found = held or list(filter(_is_open_failure, response.occurrences))
    if len(found) > 1:
        choices = " or ".join(str(each.sequence) for each in found)
        which = "are held for review" if held else "did not succeed"
        todo = "'tenure job held -o wide' shows each with its command" if held else _HELP
        raise UsageError(f"{len(found)} occurrences at that time {which}: add --sequence {choices}", todo=todo)
    return found[0].sequence if found else 0
