"""``tenure dedup``: inspect idempotency records, and record whether an effect in doubt happened."""

from __future__ import annotations

from contextlib import suppress
from enum import StrEnum
from itertools import product
from typing import Annotated

import click

from sidecar.cli import doubt_batch
from sidecar.cli.explain_summary import choose_commands
from sidecar.cli.jobs import later_effects, review
from sidecar.cli.jobs.progress import describe
from sidecar.cli.terminal import calls, output, patterns
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.job_helpers import format_outcome, format_utc
from sidecar.cli.terminal.options import Actor, AllTenants, Limit, OneOf
from sidecar.cli.terminal.stubs import Channel, dedup_pb2, job_pb2, story_pb2
from sidecar.cli.terminal.target import Target
from sidecar.story import cautions, facts
from sidecar.text import display, short_keys
from sidecar.text.reasons import in_words

Key = Annotated[str, Argument("KEY", help="The idempotency key.")]


class State(StrEnum):
    IN_PROGRESS = "in-progress"
    COMPLETED = "completed"
    FAILED = "failed"
    UNKNOWN = "unknown"
    RETRYABLE = "retryable"


class Cause(StrEnum):
    AGENT_LOST = "agent-lost"
    ERROR = "error"
    RESTORED = "restored"
    CHANGED_CALL = "changed-call"
    HELD_TURN = "held-turn"
    LEFT_PATH = "left-path"
    IDENTICAL_CALL = "identical-call"
    UNRESTORED_STATE = "unrestored-state"
    OTHER_INPUTS = "other-inputs"


class ResolveAs(StrEnum):
    COMPLETED = "completed"
    FAILED = "failed"
    RETRY = "retry"
    FORGET = "forget"
    NEW_PATH = "new-path"
    STOPPED_BEFORE = "stopped-before"


@calling
async def list_(
    target: Target,
    prefix: Annotated[str, Argument("PREFIX", help="Only keys that start with this.")] = "",
    state: Annotated[
        State | None,
        Option(
            "--state",
            metavar="STATE",
            parser=OneOf(State),
            help=f"Only records in this state: {', '.join(State)}. 'unknown' selects those in doubt.",
        ),
    ] = None,
    limit: Limit = 10_000,  # All keys may not fit the memory of a voter's container, where this often runs.
    everywhere: AllTenants = False,
) -> None:
    """List idempotency records, without their results."""
    request = dedup_pb2.ListRecordsRequest(tenant="" if everywhere else target.tenant, prefix=prefix)
    if state is not None:
        request.state = dedup_pb2.RecordState.Value(f"RECORD_STATE_{state.name}")
    records = await calls.fetch_all(target, request, "records", limit=limit)
    # Only the record of an effect belongs to a job.
    has_effects = any(record.job for record in records)
    rows = (_record_row(record, everywhere=everywhere, effects=has_effects) for record in records)
    where = "" if everywhere else f" in tenant {target.tenant}"
    empty = f"no matching records{where}"
    effect_headings = ("job", "effect") if has_effects else ()
    headings = ("key", "state", "attempt", "owner", *effect_headings, "payload", "error")
    calls.print_list(target, records, headings, rows, empty=empty, extra=("error",), optional=["payload"])
    if records and state is State.UNKNOWN and not target.json:
        name = display.pasteable(records[0].key)
        flags = f" --tenant {display.quote(records[0].tenant)}{target.connection_flags}"
        output.lines(["", "To see how to settle the first:", f"tenure dedup get {name}{flags}"])


def _record_row(record: dedup_pb2.Record, *, everywhere: bool, effects: bool) -> list[object]:
    key = display.qualified_name(record, record.key, everywhere=everywhere)
    row: list[object] = [key, _format_state(record), record.attempt, record.owner_session_id or "-"]
    if effects:
        row += [record.job or "-", _describe(record) or "-"]
    return [*row, record.payload_excerpt or "-", record.error or "-"]


def _format_state(record: dedup_pb2.Record) -> str:
    if record.state == dedup_pb2.RECORD_STATE_RETRYABLE and _holds_one_call(record):
        return "accepted"
    if record.error == cautions.SEPARATE_CALLS and _holds_one_call(record):
        return "allowed"
    if record.state != dedup_pb2.RECORD_STATE_UNKNOWN:
        return display.enum(record, "state")
    return "held for review" if record.placement.whole_path else "in doubt"


def _describe(record: dedup_pb2.Record) -> str:
    call = describe(record.name, record.detail)
    if _holds_one_call(record):
        return f"none; a hold of the call {call}"
    return f"none; a hold of the whole path, at {call}" if record.placement.whole_path else call


def _holds_one_call(record: dedup_pb2.Record) -> bool:
    from sidecar.story import path_holds

    return record.placement.whole_path and path_holds.cause_of(record.key) in path_holds.OF_ONE_CALL


def _find_answer(hold: dedup_pb2.Record, as_: ResolveAs) -> story_pb2.Action | None:
    """Return the answer to a hold of one call that this value of --as stands for."""
    from sidecar.story import doubts, path_holds

    answers = doubts.ask_group(path_holds.cause_of(hold.key), hold.name).actions
    return next((each for each in answers if review.outcome_of(each.resolve_record) == as_), None)


@calling
async def get(target: Target, key: Key) -> None:
    """Show an idempotency record and its result."""
    request = dedup_pb2.GetRecordRequest(tenant=target.tenant, key=await _expand(target, key))
    response: dedup_pb2.GetRecordResponse = await calls.send(target, request)
    if target.json:
        target.print(calls.as_dict(response))
        return
    record = response.record
    output.line(f"record   {record.key}: {_format_state(record)}, attempt {record.attempt}")
    if record.job:
        output.line(f"job      {record.tenant}/{record.job}, due {format_utc(record.due_wall_ms)}")
    if record.payload_excerpt:
        output.line(f"payload  {record.payload_excerpt}")
    if record.name:
        output.line(f"effect   {_describe(record)}")
    if record.owner_session_id and not record.placement.whole_path:
        after_loss = display.enum(record, "owner_loss").replace("unknown", "in doubt")
        output.line(f"owner    {record.owner_session_id} (when it is lost: {after_loss})")
    if record.HasField("fence"):
        output.line(f"fence    {record.fence.lease_name}, token {record.fence.token}")
    if record.error:
        output.line(f"error    {record.error}")
    if record.state == dedup_pb2.RECORD_STATE_COMPLETED:
        output.line(f"result   {display.content(record.result)}")

    is_effect_in_doubt = bool(record.job) and record.state == dedup_pb2.RECORD_STATE_UNKNOWN
    if not is_effect_in_doubt:
        return
    async with target.channel() as channel:
        output.lines(await _question_lines(target, channel, record))


async def _expand(target: Target, key: str) -> str:
    """Return the whole key for a short one. Any other text is returned as it is."""
    start = short_keys.start_of(key)
    if not start:
        return key
    # The sidecar finds a hidden key by itself, unless that is from a lower feature level and has no salt.
    prefixes = (key, "") if start == short_keys.HIDDEN_START else (start,)
    # Few records are in doubt, so search those first.
    for state, prefix in product((dedup_pb2.RECORD_STATE_UNKNOWN, dedup_pb2.RECORD_STATE_UNSPECIFIED), prefixes):
        request = dedup_pb2.ListRecordsRequest(tenant=target.tenant, prefix=prefix, state=state)
        found = []
        async with target.channel() as channel:
            async for page in calls.fetch_pages(target, request, "records", channel):
                for each in page:
                    # A sidecar of 0.10.0 takes a hidden key for an ordinary prefix.
                    is_found_by_sidecar = prefix == key and not each.key.startswith(key)
                    if is_found_by_sidecar or short_keys.matches(key, each.tenant, each.key):
                        found.append(each.key)
        if len(found) > 1:
            raise UsageError(f"{key} matches several records", todo="explain with -o wide prints the whole key")
        if found:
            return str(found[0])
    return key


async def _question_lines(target: Target, channel: Channel, record: dedup_pb2.Record) -> list[str]:
    """Return the question about a record in doubt, with the command for each answer."""
    import grpc

    from sidecar.story.doubts import ask

    occurrence = job_pb2.Occurrence(tenant=record.tenant)
    with suppress(grpc.RpcError):  # A record can outlive its job.
        found = await _find_occurrence(target, channel, record)
        if found:
            occurrence, _job = found
    # A stand-in, in case the occurrence is gone or does not list this record.
    unlisted = job_pb2.ProgressEntry(
        key=record.key, name=record.name, detail=record.detail, record_attempt=record.attempt, error=record.error,
        whole_path=record.placement.whole_path,
    )  # fmt: skip
    entry = next((each for each in facts.list_doubts(occurrence) if each.key == record.key), unlisted)
    question = ask(occurrence, entry)
    question.entry.ClearField("error")  # `get` has printed all of it.
    return review.question_lines(question, occurrence, target.connection_flags, choose_commands(target))


@calling
async def resolve(
    target: Target,
    actor: Actor,
    key: Annotated[
        str | None, Argument("KEY", help="The idempotency key of one record, whole or as 'tenure explain' shortens it.")
    ] = None,
    as_: Annotated[
        ResolveAs | None,
        Option(
            "--as",
            metavar="OUTCOME",
            parser=OneOf(ResolveAs),
            help="The outcome: completed, failed, retry (it may run again, or a held identical call happens), forget "
            "(frees the key), new-path (like retry, and a changed handler need no longer reach its earlier effects; "
            "also accepts a merge, unrestored state or a stored outcome for other inputs, for that call only) or "
            "stopped-before (like retry, and after a restore, the remaining effects of its occurrence have not "
            "happened either).",
        ),
    ] = None,
    attempt: Annotated[
        int | None,
        Option("--attempt", min=0, max=2**31 - 1, help="The attempt of KEY that you checked. Protects later attempts."),
    ] = None,
    reason: Annotated[str | None, Option("--reason", help="The reason, for the audit log.")] = None,
    job: Annotated[
        str | None, Option("--job", metavar="JOB", help="Select by job, or by a pattern such as 'digest-*'.")
    ] = None,
    function: Annotated[str | None, Option("--function", metavar="NAME", help="Select by function.")] = None,
    cause: Annotated[
        Cause | None,
        Option("--cause", metavar="CAUSE", parser=OneOf(Cause), help=f"Select by cause: {', '.join(Cause)}."),
    ] = None,
    exceptions: Annotated[
        list[str] | None,
        Option("--except", metavar="CALL", help="Leave out the effects with this call or key. Can be repeated."),
    ] = None,
    previewed: Annotated[
        str, Option("--previewed", metavar="CODE", help="Settle what the preview with this code showed. Do not ask.")
    ] = "",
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

    One record needs KEY, --attempt, --as and --reason. A record that was settled as completed without a result can get
    one later. An existing result never changes.

    Instead of KEY, select the effects of held occurrences with --job, --function or --cause. Without --as, the command
    only lists them, with a command for each answer. Only effects that a preview has shown are settled.
    """
    is_selection = job is not None or function is not None or cause is not None
    if not is_selection:
        _require({"KEY": key, "--as": as_, "--attempt": attempt, "--reason": reason})
    elif as_ or previewed:
        _require({"--as": as_, "--reason": reason})
    has_record_options = key is not None or attempt is not None
    has_selection_options = is_selection or exceptions or previewed
    if has_record_options and has_selection_options:
        raise UsageError("give either KEY and --attempt, or a selection, not both")

    request = dedup_pb2.ResolveRecordRequest(
        tenant=target.tenant, key=key or "", attempt=attempt or 0, result=result.encode(), error=error, actor=actor,
        reason=reason or "", request_id=calls.new_request_id(), new_path=as_ is ResolveAs.NEW_PATH,
        stopped_before=as_ is ResolveAs.STOPPED_BEFORE,
    )  # fmt: skip
    if as_:
        # In the API, new-path and stopped-before are a retry with an extra flag.
        resolution = ResolveAs.RETRY if request.new_path or request.stopped_before else as_
        request.resolution = dedup_pb2.Resolution.Value(f"RESOLUTION_{resolution.name}")
        if not is_selection:
            await _resolve_one(target, request, as_, yes=yes)
            return

    # A selection has only effects, whose results are JSON.
    if result:
        _require_json(result)
    async with target.channel() as channel:
        jobs = await patterns.select(target, channel, "*" if job is None else job)
        wanted = doubt_batch.Filter(jobs, function, cause, exceptions or ())
        if as_:
            await doubt_batch.settle(target, channel, wanted, request, previewed)
        else:
            await doubt_batch.preview(target, channel, wanted)


def _require(values: dict[str, object]) -> None:
    """Raise a usage error that names every argument whose value is None."""
    if missing := [f"'{name}'" for name, value in values.items() if value is None]:
        raise click.UsageError(f"Missing {', '.join(missing)}.", click.get_current_context())


async def _resolve_one(target: Target, request: dedup_pb2.ResolveRecordRequest, as_: ResolveAs, *, yes: bool) -> None:
    """Settle one record. Print what the answer means for the agent, and whether its occurrence continues."""
    key = request.key = await _expand(target, request.key)
    result = request.result.decode()
    async with target.channel() as channel:
        # The response to a forget does not name the record's occurrence, so read the record first.
        before = (await calls.send(target, dedup_pb2.GetRecordRequest(tenant=target.tenant, key=key), channel)).record
        if result and before.name:  # Only an effect has a name. Other records may have their own serializer.
            _require_json(result)
        if _holds_one_call(before):
            _prepare_answer_to_call_hold(target, before, request, as_)
        await _warn_of_later_effects(target, channel, before, ask=not yes)
        response: dedup_pb2.ResolveRecordResponse = await calls.send(target, request, channel)
        found = await fetch_occurrence(target, channel, before)
    occurrence = found[0] if found else None

    if target.json:
        document = calls.as_dict(response)
        if occurrence is not None:
            del occurrence.progress.entries[:]  # Keep only the totals of steps and effects.
            document["occurrence"] = calls.as_dict(occurrence)
        target.print(document)
        return

    output.line(f"forgot {key}" if as_ is ResolveAs.FORGET else f"{key} is {_format_state(response.record)}")
    is_still_restored = occurrence is not None and occurrence.restored
    if meaning := _explain_answer(request, as_, before, response.record, is_still_restored=is_still_restored):
        output.line(meaning)
    if as_ is ResolveAs.COMPLETED and before.placement.decorated and not before.placement.stands_for:
        output.line(cautions.CHANGES_MISSING)
    if found:
        output.lines(continuation_lines(*found, target.connection_flags, key))


def _prepare_answer_to_call_hold(
    target: Target, hold: dedup_pb2.Record, request: dedup_pb2.ResolveRecordRequest, as_: ResolveAs
) -> None:
    """Complete the request. Reject an answer that the hold does not offer, which the cluster would take for a yes."""
    answer = _find_answer(hold, as_)
    if request.result or not (answer or as_ in (ResolveAs.FAILED, ResolveAs.FORGET)):
        flags = target.tenant_flag(hold.tenant) + target.connection_flags
        raise UsageError(
            f"this hold of {hold.name} is no effect, and takes no {'--result' if request.result else f'--as {as_}'}",
            todo=f"to see the answers:\ntenure dedup get {display.pasteable(hold.key)}{flags}",
        )
    if answer:
        review.adopt_answer(request, answer)


def _explain_answer(
    request: dedup_pb2.ResolveRecordRequest,
    as_: ResolveAs,
    before: dedup_pb2.Record,
    after: dedup_pb2.Record,
    *,
    is_still_restored: bool,
) -> str:
    """Return what settling the record means for the agent, or "" if the record's new state says it all."""
    if _holds_one_call(before):
        if answer := _find_answer(before, as_):
            return f"{answer.text} This answers only: {display.one_line(before.error)}"
        return "The hold is not accepted. If the handler reaches that call again, the occurrence is held again."
    if before.placement.whole_path:  # The record asks whether the handler may leave its recorded path.
        if after.cleared:
            return "The new path is accepted. The effects that have happened stay as they are."
        return "The new path is not accepted. If the handler takes it again, the occurrence is held again."
    if as_ is ResolveAs.COMPLETED and facts.is_held_turn(request.key):
        return "A turn cannot be skipped, so the model is asked. Its next new effect is held for review."
    if as_ is ResolveAs.COMPLETED and not request.result:
        if earlier_effect_key := after.placement.stands_for:
            return f"It is skipped, and returns the result that {earlier_effect_key} has now."
        return "It has no result, so the agent receives None. To add one, repeat this command with --result JSON."
    if request.new_path and after.cleared:
        return "It may start, and the handler need no longer reach the effects of its earlier attempts."
    if request.stopped_before and is_still_restored:
        # A sidecar that knows stopped-before would have cleared the occurrence's ``restored``.
        return "This sidecar's release has taken that as --as retry, so the next effect is held too."
    return ""


async def _warn_of_later_effects(target: Target, channel: Channel, record: dedup_pb2.Record, *, ask: bool) -> None:
    import grpc

    # The lookup can fail because a record outlives its job. That must not prevent settling the record.
    with suppress(grpc.RpcError):
        found = await _find_occurrence(target, channel, record)
        if found is None:
            return
        occurrence, _job = found
        if occurrence.held:
            await later_effects.warn(target, channel, occurrence, ask=ask)


def _require_json(result: str) -> None:
    """Raise UsageError unless the result is JSON. Clients read nothing else, and a stored result never changes."""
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
    """Return the record's occurrence and job, or None. Among backfills, prefer the held one, then the latest."""
    if not record.job:
        return None
    request = job_pb2.ExplainOccurrenceRequest(tenant=record.tenant, job=record.job, due_wall_ms=record.due_wall_ms)
    response = await calls.send(target, request, channel)
    owners = [each for each in response.occurrences if _sequence_in_records(each) == record.sequence]
    if not owners:
        return None
    occurrence = max(owners, key=lambda each: (each.held, each.sequence))
    return occurrence, response.job


def _sequence_in_records(occurrence: job_pb2.Occurrence) -> int:
    # A backfill has its own sequence number, but its records carry sequence 0, like those of the scheduled occurrence
    # that it repeats.
    return occurrence.sequence if occurrence.origin == job_pb2.OCCURRENCE_ORIGIN_TRIGGER else 0


def continuation_lines(occurrence: job_pb2.Occurrence, job: job_pb2.Job, flags: str, key: str = "") -> list[str]:
    """Return lines that report whether the occurrence continues now that the record ``key`` is settled."""
    subject = f"The occurrence of {occurrence.tenant}/{occurrence.job} due {format_utc(occurrence.due_wall_ms)}"
    if any(entry.key == key for entry in facts.list_doubts(occurrence)):
        again = f"{subject} continued and tried the effect again. That attempt is in doubt too:"
        return [again, review.explain_command(occurrence, flags)]
    if facts.is_only_path_held(occurrence.progress):
        from sidecar.story.path_holds import words_for

        why = words_for(occurrence.progress).why
        return [f"{subject} is held for review, because {why}:", review.explain_command(occurrence, flags)]
    if left := facts.count_doubts(occurrence.progress):
        held = "stays held for review, and " if occurrence.held else ""
        doubts = f"{subject} {held}still has {display.pluralize(left, 'effect')} in doubt:"
        return [doubts, review.explain_command(occurrence, flags)]

    # Nothing is in doubt any more.
    advice = review.advice_lines(review.diagnose(occurrence, job), occurrence, job, flags)
    if occurrence.held:
        return [f"{subject} stays held for review ({in_words(occurrence.reason)}).", *advice]
    is_unfinished = occurrence.state < job_pb2.OCCURRENCE_STATE_SUCCEEDED
    if is_unfinished and job.switch_id:
        return [f"{subject} continues once switch {job.switch_id} allows it."]
    if is_unfinished:
        return [f"{subject} continues."]
    ended = f"{subject} has ended: {format_outcome(occurrence)}."
    return [ended, *advice] if occurrence.can_retry else [ended]
