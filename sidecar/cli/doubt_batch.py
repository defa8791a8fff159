"""Settles a selection of effects in doubt with one answer, after a preview.

Rules
  * Only previewed attempts are settled. A terminal shows them and asks. A script passes the code of its preview, which
    has the start of the newest call and a digest of all. Newer calls are left out, and any other change is rejected.
  * The code ignores --except, so that a person can add exceptions to a printed command.
  * An answer must mean the same for every selected effect.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from sidecar.cli.jobs import held, later_effects, review
from sidecar.cli.jobs.held import Doubt
from sidecar.cli.jobs.progress import describe
from sidecar.cli.terminal import calls, output, prompts
from sidecar.cli.terminal.batches import Batch, JobRequest
from sidecar.cli.terminal.failures import USAGE, CliError, UsageError
from sidecar.cli.terminal.job_helpers import label
from sidecar.cli.terminal.options import OutputFormat
from sidecar.cli.terminal.patterns import Selection
from sidecar.cli.terminal.stubs import Channel, dedup_pb2, job_pb2, story_pb2
from sidecar.cli.terminal.target import Target
from sidecar.story import cautions, facts
from sidecar.story.cautions import loss_lines
from sidecar.text import display
from sidecar.text.brief_errors import LENGTH_MAX, brief_error, mask_credentials
from sidecar.text.frozen import stored

_WORD = re.compile(r"\w+")


@dataclass(frozen=True)
class Filter:
    jobs: Selection
    function: str | None
    cause: str | None
    exceptions: Sequence[str]

    async def fetch(self, target: Target, channel: Channel) -> list[Doubt]:
        """Return the matching doubts, including the exceptions."""
        doubts = held.list_doubts(await held.fetch_held(target, channel, self.jobs))
        if self.function is not None:
            doubts = [each for each in doubts if facts.function_of(each.entry) == self.function]
        if self.cause is not None:
            doubts = [each for each in doubts if review.format_cause(each.entry.doubt_cause) == self.cause]
        return doubts

    def without_exceptions(self, doubts: Sequence[Doubt], flags: str) -> list[Doubt]:
        """Return the doubts that no --except names. Raise UsageError if an --except names none of them."""
        # An --except gives an effect's key, or its call (``detail``).
        known = {each.entry.key for each in doubts} | {each.entry.detail for each in doubts}
        unknown = set(self.exceptions) - known
        if unknown:  # Ignoring a typing mistake would settle the effect that the user meant to leave out.
            todo = self._suggest_corrections(unknown, doubts, flags)
            raise UsageError(f"--except {display.pasteable(min(unknown))} matches no selected effect", todo=todo)
        return [each for each in doubts if {each.entry.key, each.entry.detail}.isdisjoint(self.exceptions)]

    def _suggest_corrections(self, unknown: set[str], doubts: Sequence[Doubt], flags: str) -> str:
        """Return advice for the ``unknown`` values of --except. Add a corrected command if each resembles a call."""
        advice = "give a key or a whole call as the preview shows it"
        if not doubts:
            return advice
        corrected = [_find_closest(each, doubts) if each in unknown else each for each in self.exceptions]
        if any(each in unknown for each in corrected):
            return advice
        return f"{advice}. To preview without the most similar:\n{replace(self, exceptions=corrected).command(flags)}"

    def command(self, flags: str) -> str:
        """Return the 'tenure dedup resolve' command line that selects with this filter."""
        given = [("job", str(self.jobs)), ("function", self.function), ("cause", self.cause)]
        given += [("except", each) for each in self.exceptions]
        options = "".join(f" --{name} {display.pasteable(value)}" for name, value in given if value is not None)
        return f"tenure dedup resolve{options}{flags}"


async def preview(target: Target, channel: Channel, wanted: Filter) -> None:
    """Print the selected effects, and a command for each answer."""
    found = await wanted.fetch(target, channel)
    doubts = wanted.without_exceptions(found, target.connection_flags)
    code = _encode(found)
    flags = f" --previewed {code}{target.connection_flags}"
    answers = _list_answers(doubts)
    commands = {each.name: wanted.command(review.answer_options(each) + flags) for each in answers}
    if target.json:
        effects = [
            {"job": each.occurrence.job, "payload_excerpt": each.occurrence.payload_excerpt} | calls.as_dict(each.entry)
            for each in doubts
        ]
        target.print({"effects": effects, "previewed": code, "commands": commands})
        return
    await _print_doubts(target, channel, doubts)
    if answers:
        output.lines(["", "One answer settles all of them. To leave one out, add --except with its whole call or key."])
    else:
        # No answer fits all effects, so offer a narrower selection for each function and cause.
        output.lines(held.group_lines(doubts, wanted.jobs, target.connection_flags))
    for each in answers:
        output.lines(review.action_lines(each, commands[each.name]))
    for remark in dict.fromkeys(each.remark for each in _list_questions(doubts) if each.remark):
        output.lines(["", remark])


async def settle(
    target: Target, channel: Channel, wanted: Filter, template: dedup_pb2.ResolveRecordRequest, code: str
) -> None:
    """Send ``template`` for each previewed effect. Without the ``code`` of a preview, show one and ask."""
    todo = f"to see the selection, and the commands that settle it:\n{wanted.command(target.connection_flags)}"
    if not code and not prompts.is_interactive(target):
        raise CliError("settling a selection needs --previewed", reason="NOT_CONFIRMED", status=USAGE, todo=todo)
    found = await wanted.fetch(target, channel)
    previewed = _keep_previewed(found, code, todo) if code else found
    doubts = wanted.without_exceptions(previewed, target.connection_flags)

    outcome = review.outcome_of(template)
    answers = {review.outcome_of(each.resolve_record): each for each in _list_answers(doubts)}
    if doubts and outcome not in answers:
        raise UsageError(f"--as {outcome} is not one answer to all selected effects", todo=todo)

    if template.result and any(each.entry.whole_path for each in doubts):
        raise UsageError("a selected hold is no effect, so it cannot take --result", todo=todo)

    if doubts:
        review.adopt_answer(template, answers[outcome])
    items = [_build_item(template, each) for each in doubts]
    batch = Batch(target, channel, wanted.jobs, "settle", items, dry_run=False, noun="effect")
    if doubts and not code:
        await _print_doubts(target, channel, doubts)
        output.lines(["", f"Your answer for each: {answers[outcome].label}. {answers[outcome].text}"])
        batch.confirm(yes=False)
        await _skip_settled_meanwhile(target, channel, wanted, items)

    await batch.send()
    rest = f"tenure job held {display.quote(str(wanted.jobs))}{target.connection_flags}"
    batch.report(f"settled as {outcome}", "To see what is still held for review:", rest)


async def _skip_settled_meanwhile(
    target: Target, channel: Channel, wanted: Filter, items: Sequence[JobRequest]
) -> None:
    """Skip the effects that a colleague settled during the prompt. Sending them would overrule that answer."""
    still_open = {each.entry.key for each in await wanted.fetch(target, channel)}
    for item in (each for each in items if each.request.key not in still_open):
        item.unchanged = "it was settled meanwhile"
        output.line(f"{item.request.key}: {item.unchanged}")


def _find_closest(given: str, doubts: Sequence[Doubt]) -> str:
    """Return the call that shares the most words with ``given``, or ``given`` itself if none shares any."""
    words = set(_WORD.findall(given))

    def count_shared_words(call: str) -> int:
        return len(words & set(_WORD.findall(call)))

    closest = max((each.entry.detail for each in doubts), key=count_shared_words)
    return closest if count_shared_words(closest) else given


def _build_item(template: dedup_pb2.ResolveRecordRequest, doubt: Doubt) -> JobRequest:
    request = dedup_pb2.ResolveRecordRequest()
    request.CopyFrom(template)
    request.tenant = doubt.occurrence.tenant
    request.key = doubt.entry.key
    request.attempt = doubt.entry.record_attempt
    request.request_id = calls.new_request_id()
    return JobRequest(request.key, request)


def _encode(doubts: Sequence[Doubt]) -> str:
    """Return the preview code of these doubts: the start of the newest call, and a digest of all attempts."""
    attempts = [(each.tenant, entry.key, entry.record_attempt, entry.started_wall_ms) for each, entry in doubts]
    newest_ms = max((each.entry.started_wall_ms for each in doubts), default=0)
    return f"{newest_ms}-{hashlib.sha256(ascii(attempts).encode()).hexdigest()[:12]}"


def _keep_previewed(doubts: Sequence[Doubt], code: str, todo: str) -> list[Doubt]:
    """Return the doubts that the preview with this ``code`` showed. Raise CliError if they have changed."""
    newest_ms = code.partition("-")[0]
    if not newest_ms.isdecimal():
        raise UsageError(f"--previewed: {code!r} is not the code of a preview", todo=todo)
    previewed = [each for each in doubts if each.entry.started_wall_ms <= int(newest_ms)]
    if _encode(previewed) != code:
        message = "the selection has changed since that preview, so nothing was settled"
        raise CliError(message, reason="NOT_CONFIRMED", todo=todo)
    return previewed


def _list_questions(doubts: Sequence[Doubt]) -> list[story_pb2.Question]:
    """Return one question for each combination of cause and function among the doubts."""
    from sidecar.story.doubts import ask_group

    kinds = dict.fromkeys((each.entry.doubt_cause, facts.function_of(each.entry)) for each in doubts)
    return [ask_group(*kind) for kind in kinds]


def _list_answers(doubts: Sequence[Doubt]) -> list[story_pb2.Action]:
    """Return the answers that all questions about the doubts have in common."""
    offers = [list(question.actions) for question in _list_questions(doubts)]
    if not offers:
        return []
    return [answer for answer in offers[0] if all(answer in offer for offer in offers)]


def _print_calls(target: Target, doubts: Sequence[Doubt]) -> None:
    """Print a row for each call. Except with -o wide, what all rows share is stated once, above them."""
    is_wide = target.output is OutputFormat.WIDE
    columns = {
        "job": [each.job for each, _ in doubts],
        "payload": [each.payload_excerpt or "-" for each, _ in doubts],
        "function": [facts.function_of(entry) or "-" for _, entry in doubts],
        "call": [entry.detail or "-" for _, entry in doubts],
        "started": [display.wall(entry.started_wall_ms) for _, entry in doubts],
        "why": [_describe_why(entry, is_wide=is_wide) for _, entry in doubts],
    }
    if is_wide:
        columns["key"] = [entry.key for _, entry in doubts]
    elif doubts:
        for name in ("job", "function", "why"):
            if len(set(columns[name])) == 1:
                output.line(label(name) + display.one_line(columns.pop(name)[0]))
        output.lines([f"{label('keys')}-o wide", ""])
    rows = zip(*columns.values(), strict=True)
    empty = "no held occurrence has such effects in doubt"
    target.print_table(
        list(columns), rows, empty=empty, extra=["job"] if "job" in columns else [], optional=["payload"]
    )


async def _print_doubts(target: Target, channel: Channel, doubts: Sequence[Doubt]) -> None:
    from sidecar.story.path_holds import OF_ONE_CALL

    _print_calls(target, doubts)
    if doubts:
        output.lines(["", f"{display.pluralize(len(doubts), 'effect')} selected."])
    for question in _list_questions(doubts):
        output.lines(f"  {display.one_line(text)}" for text in (question.text, *question.notes))

    # The table shortens each error. A hold names what an answer gives up, so none is left out.
    holds = [entry for _, entry in doubts if entry.whole_path]
    examples = {
        facts.function_of(entry): entry for _, entry in doubts if entry.doubt_cause == job_pb2.DOUBT_CAUSE_ERROR
    }
    long_errors = [each for each in examples.values() if len(each.error) > LENGTH_MAX]
    for text in dict.fromkeys(map(review.format_error, (*holds, *long_errors))):
        output.line(f"  {mask_credentials(text)}")

    # Warn once for each occurrence, however many doubts it has.
    occurrences = list({each.idempotency_key: each for each, _ in doubts}.values())
    output.lines(loss_lines(occurrences))
    has_changed_call_after_restore = any(
        each.restored and entry.HasField("stands_for") and entry.doubt_cause not in OF_ONE_CALL
        for each, entry in doubts
    )
    if has_changed_call_after_restore:
        output.line(f"Warning: a new call {cautions.AFTER_BACKUP}")
    output.lines(await later_effects.batch_lines(target, channel, occurrences))


def _describe_why(entry: job_pb2.ProgressEntry, *, is_wide: bool) -> str:
    """Return why an effect is in doubt: the earlier call that it may repeat, its error, or else its cause."""
    if entry.HasField("stands_for") and not entry.whole_path:
        return f"earlier: {describe(entry.stands_for.name, entry.stands_for.detail)}"
    error = stored.without_command(entry.error) if is_wide else brief_error(entry.error)
    return error or display.enum(entry, "doubt_cause")
