"""``tenure dedup``: inspect idempotency records, and record whether an effect in doubt happened."""

from __future__ import annotations

from contextlib import suppress
from enum import StrEnum
from typing import Annotated

from sidecar.cli.jobs import later_effects, review
from sidecar.cli.jobs.progress import describe
from sidecar.cli.terminal import calls, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.job_helpers import format_outcome, format_utc
from sidecar.cli.terminal.options import Actor, AllTenants, Attempt, Limit, OneOf, Reason
from sidecar.cli.terminal.stubs import Channel, dedup_pb2, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.story import facts
from sidecar.text import display
from sidecar.text.reasons import LEFT_PATH, in_words

Key = Annotated[str, Argument("KEY", help="The idempotency key.")]


class State(StrEnum):
    IN_PROGRESS = "in-progress"
    COMPLETED = "completed"
    FAILED = "failed"
    UNKNOWN = "unknown"
    RETRYABLE = "retryable"


class ResolveAs(StrEnum):
    COMPLETED = "completed"
    FAILED = "failed"
    RETRY = "retry"
    FORGET = "forget"
    NEW_PATH = "new-path"


@calling
async def list_(
    target: Target,
    prefix: Annotated[str, Argument("PREFIX", help="Only keys that start with this.")] = "",
    state: Annotated[
        State | None,
        Option(
            "--state", metavar="STATE", parser=OneOf(State), help=f"Only records in this state: {', '.join(State)}."
        ),
    ] = None,
    limit: Limit = 0,
    everywhere: AllTenants = False,
) -> None:
    """List idempotency records, without their results."""
    request = dedup_pb2.ListRecordsRequest(tenant="" if everywhere else target.tenant, prefix=prefix)
    if state is not None:
        request.state = dedup_pb2.RecordState.Value(f"RECORD_STATE_{state.name}")
    records = await calls.fetch_all(target, request, "records", limit=limit)
    effects = any(record.job for record in records)
    rows = (
        (
            display.qualified_name(r, r.key, everywhere=everywhere),
            display.enum(r, "state"),
            r.attempt,
            r.owner_session_id or "-",
            *((r.job or "-", _describe(r) or "-") if effects else ()),
            r.error or "-",
        )
        for r in records
    )
    where = "" if everywhere else f" in tenant {target.tenant}"
    empty = f"no matching records{where}"
    headings = ("key", "state", "attempt", "owner", *(("job", "effect") if effects else ()), "error")
    calls.print_list(target, records, headings, rows, empty=empty, extra=("error",))


def _describe(record: dedup_pb2.Record) -> str:
    call = describe(record.name, record.detail)
    return f"none; a hold of the whole path, at {call}" if record.placement.whole_path else call


@calling
async def get(target: Target, key: Key) -> None:
    """Show an idempotency record and its result."""
    request = dedup_pb2.GetRecordRequest(tenant=target.tenant, key=key)
    response: dedup_pb2.GetRecordResponse = await calls.send(target, request)
    if target.json:
        target.print(calls.as_dict(response))
        return
    record = response.record
    output.line(f"record   {record.key}: {display.enum(record, 'state')}, attempt {record.attempt}")
    if record.job:
        output.line(f"job      {record.tenant}/{record.job}, due {format_utc(record.due_wall_ms)}")
    if record.name:
        output.line(f"effect   {_describe(record)}")
    if record.owner_session_id:
        output.line(f"owner    {record.owner_session_id} (when it is lost: {display.enum(record, 'owner_loss')})")
    if record.HasField("fence"):
        output.line(f"fence    {record.fence.lease_name}, token {record.fence.token}")
    if record.error:
        output.line(f"error    {record.error}")
    if record.state == dedup_pb2.RECORD_STATE_COMPLETED:
        output.line(f"result   {display.content(record.result)}")
    if not record.job or record.state != dedup_pb2.RECORD_STATE_UNKNOWN:
        return
    if record.placement.whole_path:
        async with target.channel() as channel:
            found = await _find_occurrence(target, channel, record)
        occurrence = found[0] if found else job_pb2.Occurrence(tenant=record.tenant)
        output.lines(review.whole_path_lines(occurrence, record.key, record.attempt, target.connection_flags))
        return
    subject = (record.tenant, record.key, record.attempt, target.connection_flags)
    # List the earlier record instead of getting it, because an operator may have forgotten it.
    prefix = record.placement.stands_for
    listing = dedup_pb2.ListRecordsRequest(tenant=record.tenant, prefix=prefix, page_size=1)
    listed = (await calls.send(target, listing)).records if prefix else ()
    if earlier := next((each for each in listed if each.key == prefix), None):
        known = f"{describe(earlier.name or prefix, earlier.detail)}: {display.enum(earlier, 'state')}"
        output.lines(review.changed_path_lines(*subject, known))
    else:
        output.lines(review.settle_lines(*subject))


@calling
async def resolve(
    target: Target,
    key: Key,
    as_: Annotated[
        ResolveAs,
        Option(
            "--as",
            metavar="OUTCOME",
            parser=OneOf(ResolveAs),
            help="The outcome: completed, failed, retry (it may run again), forget (frees the key) or new-path (like "
            "retry, and a changed handler need no longer reach its earlier effects).",
        ),
    ],
    attempt: Attempt,
    reason: Reason,
    actor: Actor,
    result: Annotated[
        str,
        Option(
            "--result",
            help="The result, for --as completed: JSON for an effect, otherwise in the agent's format. Without one, "
            "the agent receives None.",
        ),
    ] = "",
    error: Annotated[str, Option("--error", help="The error, for --as failed.")] = "",
    yes: Annotated[bool, Option("--yes", help="Do not ask if later occurrences may have done the work.")] = False,
) -> None:
    """Settle a record that is in doubt. If an occurrence was held because of this record, it continues.

    A record that was settled as completed without a result can get one later. An existing result never changes.
    """
    new_path, as_ = as_ is ResolveAs.NEW_PATH, ResolveAs.RETRY if as_ is ResolveAs.NEW_PATH else as_
    request = dedup_pb2.ResolveRecordRequest(
        tenant=target.tenant, key=key, attempt=attempt, result=result.encode(), error=error, actor=actor,
        reason=reason, resolution=dedup_pb2.Resolution.Value(f"RESOLUTION_{as_.name}"),
        request_id=calls.new_request_id(), new_path=new_path,
    )  # fmt: skip
    async with target.channel() as channel:
        # The response to a forget does not name the record's occurrence, so read the record first.
        before = (await calls.send(target, dedup_pb2.GetRecordRequest(tenant=target.tenant, key=key), channel)).record
        if result and before.name:  # Only an effect has a name. Other records may have their own serializer.
            _require_json(result)
        await _warn_of_later_effects(target, channel, before, ask=not yes)
        response: dedup_pb2.ResolveRecordResponse = await calls.send(target, request, channel)
        found = await fetch_occurrence(target, channel, before)
    if target.json:
        if found:
            del found[0].progress.entries[:]
        target.print(calls.as_dict(response) | ({"occurrence": calls.as_dict(found[0])} if found else {}))
        return
    output.line(f"forgot {key}" if as_ is ResolveAs.FORGET else f"{key} is {display.enum(response.record, 'state')}")
    record = response.record
    if before.placement.whole_path and record.cleared:
        output.line("The new path is accepted. The effects that have happened stay as they are.")
    elif before.placement.whole_path:
        output.line("The new path is not accepted. If the handler takes it again, the occurrence is held again.")
    elif as_ is ResolveAs.COMPLETED and facts.is_held_turn(key):
        output.line("A turn cannot be skipped, so the model is asked. Its next new effect is held for review.")
    elif as_ is ResolveAs.COMPLETED and record.placement.stands_for and not result:
        output.line(f"It is skipped, and returns the result that {record.placement.stands_for} has now.")
    elif as_ is ResolveAs.COMPLETED and not result:
        output.line("It has no result, so the agent receives None. To add one, repeat this command with --result JSON.")
    elif new_path and record.cleared:
        output.line("It may start, and the handler need no longer reach the effects of its earlier attempts.")
    if found:
        output.lines(continuation_lines(*found, target.connection_flags, key))


async def _warn_of_later_effects(target: Target, channel: Channel, record: dedup_pb2.Record, *, ask: bool) -> None:
    import grpc

    # A record can outlive its job, and must still be settled then.
    with suppress(grpc.RpcError):
        found = await _find_occurrence(target, channel, record)
        if found and found[0].held:
            await later_effects.warn(target, channel, found[0], ask=ask)


def _require_json(result: str) -> None:
    """Reject a result that a client could not read, because it could never be replaced."""
    import msgspec

    try:
        msgspec.json.decode(result)
    except (ValueError, RecursionError) as error:
        todo = """Text needs its own quotes: --result '"sent"'. An object looks like this: --result '{"id": 7}'"""
        raise UsageError(f"the result of an effect must be JSON ({error})", todo=todo) from None


async def fetch_occurrence(
    target: Target, channel: Channel, record: dedup_pb2.Record
) -> tuple[job_pb2.Occurrence, job_pb2.Job] | None:
    """Return the occurrence and the job that own the record, or None."""
    import grpc

    try:
        return await _find_occurrence(target, channel, record)
    # The command has already settled the record, so a failure of this extra lookup must not fail the command.
    except grpc.RpcError:
        command = f"tenure job held --tenant {display.quote(record.tenant)}{target.connection_flags}"
        target.print_notice(f"tenure: the record is settled, but its occurrence could not be read. See: {command}")
        return None


async def _find_occurrence(
    target: Target, channel: Channel, record: dedup_pb2.Record
) -> tuple[job_pb2.Occurrence, job_pb2.Job] | None:
    if not record.job:
        return None
    request = job_pb2.ExplainOccurrenceRequest(tenant=record.tenant, job=record.job, due_wall_ms=record.due_wall_ms)
    response = await calls.send(target, request, channel)
    # A backfill has its own sequence number, but its records carry sequence 0, like those of the scheduled occurrence
    # that it repeats. So compare with an occurrence's own number only if it was triggered.
    triggered = job_pb2.OCCURRENCE_ORIGIN_TRIGGER
    owners = [
        each for each in response.occurrences if (each.sequence if each.origin == triggered else 0) == record.sequence
    ]
    if not owners:
        return None
    occurrence = max(owners, key=lambda each: (each.held, each.sequence))
    return occurrence, response.job


def continuation_lines(occurrence: job_pb2.Occurrence, job: job_pb2.Job, flags: str, key: str = "") -> list[str]:
    """Return lines that report whether the occurrence continues now that the record ``key`` is settled."""
    subject = f"The occurrence of {occurrence.tenant}/{occurrence.job} due {format_utc(occurrence.due_wall_ms)}"
    if any(entry.key == key for entry in review.list_doubts(occurrence)):
        again = f"{subject} continued and tried the effect again. That attempt is in doubt too:"
        return [again, review.explain_command(occurrence, flags)]
    if facts.is_only_path_held(occurrence.progress):
        return [f"{subject} needs review, because {LEFT_PATH}:", review.explain_command(occurrence, flags)]
    if left := facts.count_doubts(occurrence.progress):
        held = "stays held, and " if occurrence.held else ""
        doubts = f"{subject} {held}still has {display.pluralize(left, 'effect')} in doubt:"
        return [doubts, review.explain_command(occurrence, flags)]
    if occurrence.held:
        return [f"{subject} stays held ({in_words(occurrence.reason)}).", *review.outcome_lines(occurrence, job, flags)]
    if occurrence.state < job_pb2.OCCURRENCE_STATE_SUCCEEDED:
        return [f"{subject} continues{f' once switch {job.switch_id} allows it' if job.switch_id else ''}."]
    retry = review.retry_lines(occurrence, job, flags, "To continue it:") if occurrence.can_retry else []
    return [f"{subject} has ended: {format_outcome(occurrence)}.", *retry]
