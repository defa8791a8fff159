"""The short form of ``tenure explain``, which states each fact once. It never leaves out a warning."""

from __future__ import annotations

import os
import re

from sidecar.cli.jobs import review
from sidecar.cli.jobs.progress import describe
from sidecar.cli.terminal.job_helpers import label
from sidecar.cli.terminal.options import DEFAULT_TENANT, OutputFormat
from sidecar.cli.terminal.stubs import job_pb2, story_pb2
from sidecar.cli.terminal.target import Target
from sidecar.core.jobs.reasons import EndCause
from sidecar.story import facts
from sidecar.text import display, short_keys
from sidecar.text.brief_errors import mask_credentials, shorten
from sidecar.text.frozen import stored

TEXT_LENGTH_MAX = 600
TEXT_LINES_MAX = 3


def clip(text: str) -> str:
    """Shorten a user's text. The last line stays, because a command's output ends with its error."""
    lines = text.strip().splitlines()
    if len(lines) > TEXT_LINES_MAX:
        lines = [f"{lines[0]} ...", *lines[1 - TEXT_LINES_MAX :]]
    return "\n".join(shorten(each, TEXT_LENGTH_MAX, end_share=2 / 3) for each in lines)


def evidence_lines(occurrence: job_pb2.Occurrence, story: story_pb2.Story) -> list[str]:
    """Return the doubt or the error, where it was raised, and an outline of the attempts."""
    from sidecar.story.outline import outline
    from sidecar.story.tracebacks import summarize_failure

    call = story.failed_call
    error = stored.without_command(stored.without_advice(occurrence.error or call.error))
    doubts = facts.list_doubts(occurrence)
    lines = _question_lines(story.questions[0]) if doubts and story.questions else []
    if call.name and call.kind != job_pb2.CALL_KIND_HANDLER and not doubts:
        lines.append(label("call") + describe(call.name, call.detail))
    # The question about a doubt has the effect's error, and replaces the client's own words for the doubt.
    is_in_question = any(error in each.error or stored.is_about_doubt(error) for each in doubts)
    if error and not is_in_question:
        lines.append(label("reason" if _is_deferral(occurrence) else "error") + clip(error))
    if traceback := [each for each in summarize_failure(story) if not _repeats(each, error)]:
        lines.append(label("traceback") + "\n".join(traceback))
    lines += outline(story, occurrence.due_wall_ms, is_error_shown=bool(error) and not occurrence.run_id)
    return list(map(mask_credentials, lines))


def _is_deferral(occurrence: job_pb2.Occurrence) -> bool:
    ends = [step.cause for step in occurrence.steps if step.what == "run_ended"]
    return ends[-1:] == [EndCause.DEFERRED]


def _repeats(line: str, error: str) -> bool:
    without_module = re.sub(r"^[\w.<>]+\.(?=\w+(: |$))", "", line)
    return without_module.removesuffix(" ...") in error or line.endswith(f": {error}")


def advice_lines(story: story_pb2.Story, occurrence: job_pb2.Occurrence, job: job_pb2.Job, flags: str) -> list[str]:
    """Return the next action: one question with its answers, or the commands that continue the occurrence."""
    advice = story.advice
    actions = list(story.actions)
    if not occurrence.retries:  # A plain retry comes first.
        actions = [each for each in actions if each.name != "retry_from_step"]
        advice = story.brief_advice

    lines = [label("do") + display.one_line(advice)] if advice else []
    lines += review.cap_lines(story, job)
    if story.questions:
        is_doubt = bool(occurrence.progress.effects_in_doubt)
        # Of the missing results, the last is nearest to the failure.
        question = story.questions[0 if is_doubt else -1]
        if not is_doubt:  # The explanation has started with the doubt.
            lines += _question_lines(question)
        for action in question.actions:
            lines += _action_lines(action, command(action, occurrence, flags))
        if others := len(story.questions) - 1:
            lines.append(f"{label('also')}{others} more to answer. -o wide lists them.")
        if is_doubt:
            actions = [each for each in actions if not each.blocked]
    if story.afterwards:
        lines.append(label("then") + story.afterwards)
    for action in actions:
        is_cost = action.kind == story_pb2.NEXT_ACTION_SETTLE_COST
        text, *rest = _action_lines(
            action, story.settle_command + flags if is_cost else command(action, occurrence, flags)
        )
        is_obvious = len(actions) == 1 and not story.questions and action.name in ("retry", "raise_budget", "interrupt")
        lines += rest if is_obvious or action.name in ("approve", "reject") else [text, *rest]
    return lines


def _question_lines(question: story_pb2.Question) -> list[str]:
    from sidecar.story.path_holds import OF_ONE_CALL

    notes = list(question.brief_notes)
    repeated = (job_pb2.DOUBT_CAUSE_ERROR, job_pb2.DOUBT_CAUSE_CHANGED_CALL, *OF_ONE_CALL)
    if question.entry.doubt_cause in repeated:
        del notes[:1]  # The error, or the earlier call, says the same.
    if review.has_why(question.entry):
        notes.append("-o wide names what differs, and the remedy.")
    return [*review.subject_lines(question), *(f"  {display.one_line(each)}" for each in notes)]


def _action_lines(action: story_pb2.Action, its_command: str) -> list[str]:
    text, *rest = review.action_lines(action, its_command)
    return [f"  {action.brief_text}:" if action.brief_text else text, *rest]


def choose_commands(target: Target) -> review.Command:
    """Return the function that writes commands: short ones, or complete ones for -o wide."""
    return review.command if target.output is OutputFormat.WIDE else command


def command(action: story_pb2.Action, occurrence: job_pb2.Occurrence, flags: str) -> str:
    """Return the action's command with a short key and reason. It names the same call and attempt."""
    short = story_pb2.Action()
    short.CopyFrom(action)
    field = short.WhichOneof("request")
    if field and getattr(short, field).reason:
        getattr(short, field).reason = "abandoned" if action.name == "give_up" else "checked"
    if field != "resolve_record":
        return review.command(short, occurrence, flags)

    request = short.resolve_record
    short.takes_result = action.kind == story_pb2.NEXT_ACTION_ADD_RESULT
    request.key = short_keys.abbreviate(request.tenant, request.key)
    text = review.command(short, occurrence, flags)
    is_shell_tenant = request.tenant == (os.environ.get("TENURE_TENANT") or DEFAULT_TENANT)
    if is_shell_tenant and request.key != action.resolve_record.key:  # A short key fits only its own tenant.
        return text.replace(f" --tenant {display.quote(request.tenant)}", "", 1)
    return text
