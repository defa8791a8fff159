"""Renders the advice of a story. Each command is complete, and has a line to itself so that it can be pasted."""

from __future__ import annotations

from collections.abc import Callable

from sidecar.cli.jobs.progress import describe
from sidecar.cli.terminal.job_helpers import format_cap, label
from sidecar.cli.terminal.stubs import dedup_pb2, job_pb2, story_pb2
from sidecar.files import times
from sidecar.story.cautions import SEPARATE_CALLS
from sidecar.text import display
from sidecar.text.brief_errors import error_with_remedy

Command = Callable[["story_pb2.Action", "job_pb2.Occurrence", str], str]


def diagnose(occurrence: job_pb2.Occurrence, job: job_pb2.Job) -> story_pb2.Story:
    """Return a story that has only the advice, and needs no call to the sidecar."""
    from sidecar.story.advice import advise  # It loads protobuf, which --help does not need.

    return advise(story_pb2.Story(), occurrence, job)


def advice_lines(
    story: story_pb2.Story, occurrence: job_pb2.Occurrence, job: job_pb2.Job, flags: str, write: Command | None = None
) -> list[str]:
    """Return the story's advice, its questions about effects in doubt, and its actions with their commands."""
    lines = [f"{label('do')}{display.one_line(story.advice)}"] if story.advice else []
    lines += cap_lines(story, job)
    for question in story.questions:
        lines += ["", *question_lines(question, occurrence, flags, write)]
    if story.afterwards:
        lines += ["", f"{label('then')}{story.afterwards}"]
    for action in story.actions:
        if action.kind == story_pb2.NEXT_ACTION_SETTLE_COST:
            lines += action_lines(action, story.settle_command + flags)
        else:
            lines += action_lines(action, (write or command)(action, occurrence, flags))
    for remark in dict.fromkeys(each.remark for each in story.questions if each.remark):
        lines += ["", display.one_line(remark)]
    return lines


def cap_lines(story: story_pb2.Story, job: job_pb2.Job) -> list[str]:
    is_capped = job.spec.max_cost_micros or job.spec.max_tokens
    if is_capped and display.enum(story, "cause") in ("over cap", "unconfirmed cost", "cost settled"):
        return [f"  The job's cap is {format_cap(job.spec)}, over all attempts."]
    return []


def question_lines(
    question: story_pb2.Question, occurrence: job_pb2.Occurrence, flags: str, write: Command | None = None
) -> list[str]:
    """Return the lines about one effect in doubt: the call, what is known about it, and each answer's command."""
    lines = subject_lines(question)
    if has_why(question.entry):
        lines.append(label("why") + display.one_line(question.entry.error))
    lines += (f"  {display.one_line(note)}" for note in question.notes)
    for action in question.actions:
        lines += action_lines(action, (write or command)(action, occurrence, flags))
    return lines


def subject_lines(question: story_pb2.Question) -> list[str]:
    """Return the call that a question is about, with its error or the earlier call."""
    entry = question.entry
    lines = [label(question.heading) + describe(entry.name or entry.key, entry.detail)]
    if _is_held_before_start(entry):
        earlier = entry.stands_for
        lines.append(f"{label('earlier')}{describe(earlier.name, earlier.detail)}: {display.enum(earlier, 'state')}")
    else:
        if entry.started_wall_ms:
            lines[0] += f", started {display.wall(entry.started_wall_ms)}"
        if entry.error:
            lines.append(f"  {format_error(entry)}")
    return lines


def has_why(entry: job_pb2.ProgressEntry) -> bool:
    """Return whether the client has explained a held call, with what differs and the remedy."""
    return _is_held_before_start(entry) and bool(entry.error)


def _is_held_before_start(entry: job_pb2.ProgressEntry) -> bool:
    """Return whether a call has not run, because it may repeat an earlier one."""
    return entry.HasField("stands_for") and not entry.whole_path


def format_error(entry: job_pb2.ProgressEntry) -> str:
    return display.one_line(entry.error if entry.whole_path else error_with_remedy(entry.error))


def action_lines(action: story_pb2.Action, its_command: str) -> list[str]:
    text = display.one_line(action.text)
    if action.takes_result:
        text += (
            " Put the result as JSON after --result."
            if " --result " in its_command
            else " To give one, add --result JSON."
        )
    return [f"  {text.removesuffix('.')}:", *(f"  Warning: {each}" for each in action.warnings), its_command]


def command(action: story_pb2.Action, occurrence: job_pb2.Occurrence, flags: str) -> str:
    """Return the command that carries out an action of the occurrence."""
    tenant = display.quote(occurrence.tenant)
    # Some actions carry a request that is ready to send. The others are known only by their name.
    match action.WhichOneof("request") or action.name:
        case "resolve_record":
            return _resolve_record_command(action, flags)
        case "resolve_occurrence":
            request = action.resolve_occurrence
            options = f" --as {display.enum(request, 'resolution')} --reason {display.quote(request.reason)}"
            return f"tenure job resolve {_select(occurrence)} --attempt {request.attempt}{options}{flags}"
        case "retry_occurrence":
            retry = action.retry_occurrence
            options = " --repeat-at-most-once" if retry.repeat_at_most_once else ""
            if retry.drop_from_step:
                options += f" --from-step {display.pasteable(retry.drop_from_step)}"
            return retry_command(occurrence, flags, options, retry.reason or "...")
        case "backfill_job":
            return _backfill_command(action.backfill_job, flags)
        case "trigger":
            return f"tenure job trigger {_job(occurrence)} --reason '...'{flags}"
        case "pause":
            return f"tenure pause {_job(occurrence)} --reason 'it crashes replicas'{flags}"
        case "end_switch":
            return f"tenure switch clear {action.subject} --reason '...'{flags}"
        case "interrupt":
            return f"tenure interrupt {action.subject} --tenant {tenant} --reason '...'{flags}"
        case "approve":
            return f"tenure approval approve {tenant}/{action.subject}{flags}"
        case "reject":
            return f"tenure approval reject {tenant}/{action.subject}{flags}"
        case "raise_budget" if action.subject:
            owner, _, name = action.subject.partition("/")
            scope_flag = f"--tenant {tenant}" if owner else "--fleet"
            return f"tenure budget show {display.quote(name)} {scope_flag}{flags}"
        case "raise_budget":
            return f"tenure budget ls --tenant {tenant}{flags}"
    return "  That needs a newer release of this command."


def outcome_of(request: dedup_pb2.ResolveRecordRequest) -> str:
    """Return the value of --as that stands for the request."""
    if request.stopped_before:
        return "stopped-before"
    if request.resolution == dedup_pb2.RESOLUTION_FAILED and request.error == SEPARATE_CALLS:
        return "retry"
    return "new-path" if request.new_path else display.enum(request, "resolution")


def adopt_answer(request: dedup_pb2.ResolveRecordRequest, answer: story_pb2.Action) -> None:
    """Make a request give this answer, because the meaning of --as retry depends on the question."""
    request.resolution = answer.resolve_record.resolution
    request.error = answer.resolve_record.error or request.error


def answer_options(action: story_pb2.Action) -> str:
    """Return the options of 'tenure dedup resolve' that give this answer."""
    # The user may fill in --result ''. Left empty, the option has no effect.
    result = " --result ''" if action.takes_result else ""
    return f" --as {outcome_of(action.resolve_record)}{result} --reason {display.quote(action.resolve_record.reason)}"


def _resolve_record_command(action: story_pb2.Action, flags: str) -> str:
    request = action.resolve_record
    options = f"--tenant {display.quote(request.tenant)} --attempt {request.attempt}{answer_options(action)}{flags}"
    if request.key.startswith("-"):  # It looks like an option.
        return f"tenure dedup resolve {options} -- {display.pasteable(request.key)}"
    return f"tenure dedup resolve {display.pasteable(request.key)} {options}"


def format_cause(cause: job_pb2.DoubtCause.ValueType) -> str:
    """Return the value of --cause."""
    return display.enum(job_pb2.DoubtKind(cause=cause), "cause").replace(" ", "-")


def preview_command(tenant: str, function: str, cause: job_pb2.DoubtCause.ValueType, flags: str) -> str:
    """Return the command that lists one group of doubts, with the answers for all of them."""
    options = f"--function {display.pasteable(function)} --cause {format_cause(cause)} --tenant {display.quote(tenant)}"
    return f"tenure dedup resolve {options}{flags}"


def _backfill_command(request: job_pb2.BackfillJobRequest, flags: str) -> str:
    name = display.quote(f"{request.tenant}/{request.name}")
    start = times.rfc3339(request.from_wall_ms)
    options = " --repeat-forgotten" if request.repeat_forgotten else ""
    if request.repeat_at_most_once:
        options += " --repeat-at-most-once"
    return f"tenure job backfill {name} {start} {times.rfc3339(request.to_wall_ms)} --reason '...'{options}{flags}"


def retry_command(occurrence: job_pb2.Occurrence, flags: str, options: str = "", reason: str = "...") -> str:
    return f"tenure job retry {_select(occurrence)}{options} --reason '{reason}'{flags}"


def explain_command(occurrence: job_pb2.Occurrence, flags: str) -> str:
    return f"tenure explain {_job(occurrence)} {times.rfc3339(occurrence.due_wall_ms)}{flags}"


def _select(occurrence: job_pb2.Occurrence) -> str:
    """Return the command-line arguments that select the occurrence."""
    sequence = f" --sequence {occurrence.sequence}" if occurrence.sequence else ""
    return f"{_job(occurrence)} {times.rfc3339(occurrence.due_wall_ms)}{sequence}"


def _job(occurrence: job_pb2.Occurrence) -> str:
    return display.quote(f"{occurrence.tenant}/{occurrence.job}")
