"""Advice for occurrences that need review. Each command is complete, and has a line to itself so it can be pasted."""

from __future__ import annotations

from sidecar.cli.jobs.progress import describe
from sidecar.cli.terminal.job_helpers import label
from sidecar.cli.terminal.stubs import job_pb2, switch_pb2
from sidecar.core.jobs import reasons
from sidecar.core.jobs.reasons import Why
from sidecar.files import times
from sidecar.story import facts
from sidecar.text import display, sentences

MISSING_RESULTS_MAX = 5
REPEAT_WARNING = (
    "The handler starts again from the beginning. Stored steps and completed effects are not repeated, but anything "
    "else that it has already done happens twice."
)
AT_MOST_ONCE_WARNING = f"This job is at_most_once. {REPEAT_WARNING}"
FALLBACK_LIMIT = (
    "A call whose error the handler caught may be tried again. If a fallback has already done its work, both happen."
)
RESTORED_MEANING = (
    "In a retry, each effect that the backup has no record of is in doubt, and is not repeated until it is settled. "
    "If you have checked that nothing ran after the backup, add --nothing-since-backup."
)
# The reason codes with which an occurrence can stop and wait for an operator to continue it. Each code maps to two
# texts: why the operator is needed, and what to suggest for --reason.
_CONTINUABLE = {
    reasons.SETTLED_AT_MOST_ONCE: (
        "Its effects are settled. An at_most_once job never starts again automatically.",
        "its effects are settled",
    ),
    reasons.SETTLED_KILLED: (
        "Its effects were settled while a kill switch was active. The switch must be cleared first.",
        "its effects are settled and the job is resumed",
    ),
    reasons.DEFERRED_AT_MOST_ONCE: (
        "Its handler deferred it without nothing_done=True, so it may have done part of its work.",
        "checked that it is safe to continue",
    ),
    reasons.STOPPED_AT_MOST_ONCE: (
        "Its agent shut down during the run, so it may have done part of its work.",
        "checked that it is safe to continue",
    ),
    Why.KEY_FORMAT: (
        "Only older clients serve the job, and they could repeat its effects. Upgrade an agent first.",
        "an upgraded agent serves the job",
    ),
}


def list_doubts(occurrence: job_pb2.Occurrence) -> list[job_pb2.ProgressEntry]:
    return [entry for entry in occurrence.progress.entries if entry.state == job_pb2.PROGRESS_STATE_IN_DOUBT]


def settle_commands(tenant: str, key: str, attempt: int, flags: str, *, changed_path: bool = False) -> dict[str, str]:
    """Return two commands: one records that an effect happened, and the other that it did not.

    After a changed path, the question is whether the earlier call has done the effect's work. A third command accepts
    the new path.
    """
    yes, no = (
        ("the earlier call did this work", "it is new work") if changed_path else ("it happened", "it did not happen")
    )
    # An empty result is no result, so the command is also right if it is pasted unchanged.
    choices = {
        "happened": ("completed" if changed_path else "completed --result ''", yes),
        "not_happened": ("retry", no),
    }
    if changed_path:
        choices["new_path"] = ("new-path", "the earlier calls are obsolete")
    return {name: _resolve_command(tenant, key, attempt, flags, *choice) for name, choice in choices.items()}


def accept_path_command(tenant: str, key: str, attempt: int, flags: str) -> str:
    return _resolve_command(tenant, key, attempt, flags, "new-path", "the earlier effects are still right")


def _resolve_command(tenant: str, key: str, attempt: int, flags: str, as_: str, why: str) -> str:
    # A key that looks like an option must follow "--".
    last = f" -- {display.pasteable(key)}" if key.startswith("-") else ""
    first = "" if last else f" {display.pasteable(key)}"
    start = f"tenure dedup resolve{first} --tenant {display.quote(tenant)} --attempt {attempt}"
    return f"{start} --as {as_} --reason 'checked: {why}'{flags}{last}"


def give_up_command(occurrence: job_pb2.Occurrence, flags: str) -> str:
    return f"{_start_resolving(occurrence)} --as failed --reason 'not continued'{flags}"


def whole_path_lines(occurrence: job_pb2.Occurrence, key: str, attempt: int, flags: str) -> list[str]:
    """Explain a hold of the whole path, and return its one answer and the alternative."""
    lines = [
        "  This hold is not about an effect in doubt. Check that the effects that have happened are still right.",
        "  If they are, accept the new path. They stay as they are, and all new calls run, even one that is an earlier",
        "  effect in another form:",
        accept_path_command(occurrence.tenant, key, attempt, flags),
    ]
    if occurrence.held:
        lines += [
            "  Otherwise give the occurrence up, and repair its work by hand:",
            give_up_command(occurrence, flags),
        ]
    return lines


def settle_lines(tenant: str, key: str, attempt: int, flags: str) -> list[str]:
    commands = settle_commands(tenant, key, attempt, flags)
    return [
        "  If it happened, put its result as JSON after --result. Without one, the handler receives None:",
        commands["happened"],
        "  If it did not happen:",
        commands["not_happened"],
        "  If a fallback has replaced it, settle it as failed instead.",
    ]


def missing_result_lines(occurrence: job_pb2.Occurrence, flags: str) -> list[str]:
    """Return the commands that add the results of the latest settled effects, unless the occurrence has succeeded."""
    entries = [each for each in occurrence.progress.entries if each.lacks_result]
    if occurrence.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED:
        return []
    lines = []
    for entry in entries[-MISSING_RESULTS_MAX:]:
        what, answer = describe(entry.name or entry.key, entry.detail), "an error" if entry.error else "None"
        lines += [
            "",
            f"{label('no result')}{what} is done, and gives the handler {answer}.",
            "  If the handler needs the result, put it as JSON after --result, before you retry:",
            settle_commands(occurrence.tenant, entry.key, entry.record_attempt, flags)["happened"],
        ]
    if len(entries) > MISSING_RESULTS_MAX:
        lines.append(f"  {len(entries) - MISSING_RESULTS_MAX} earlier effects have no result either.")
    return lines


def changed_path_lines(tenant: str, key: str, attempt: int, flags: str, earlier: str) -> list[str]:
    """Explain an effect that is held because it may repeat the call ``earlier``, and return the ways to settle it."""
    commands = settle_commands(tenant, key, attempt, flags, changed_path=True)
    if facts.is_held_turn(key):
        return [
            f"{label('earlier')}{earlier}",
            "  The model has not been asked again, because it may choose that work in another form.",
            "  To ask it, and hold its next new effect for review:",
            commands["not_happened"],
            "  To ask it, and perform whatever it chooses, which may repeat that work:",
            commands["new_path"],
        ]
    return [
        f"{label('earlier')}{earlier}",
        "  The new call has not started. Its attempt did not reach the earlier call, so it may be the same work.",
        "  Calls of an effect with a key are not held for their wording or their order.",
        "  An answer covers only these arguments. If they change in every attempt, compute them in a step first.",
        "  If the earlier call did this work, skip the new call and use the earlier result:",
        commands["happened"],
        "  If it is new work, run only this call. The next new call is held too, unless the earlier ones are reached:",
        commands["not_happened"],
        "  If the earlier calls are obsolete, run this and all later calls. Any that is an earlier one in another form",
        "  is repeated:",
        commands["new_path"],
    ]


def doubt_lines(occurrence: job_pb2.Occurrence, flags: str) -> list[str]:
    lines = []
    for entry in list_doubts(occurrence):
        what = describe(entry.name or entry.key, entry.detail)
        if entry.whole_path:
            lines += ["", f"{label('new path')}The handler has left its recorded path at {what}."]
            lines.append(f"  Cause: {display.one_line(entry.error)}")
            lines += whole_path_lines(occurrence, entry.key, entry.record_attempt, flags)
            continue
        if entry.HasField("stands_for"):
            earlier = entry.stands_for
            known = f"{describe(earlier.name, earlier.detail)}: {display.enum(earlier, 'state')}"
            lines += ["", f"{label('new call')}{what}"]
            lines += changed_path_lines(occurrence.tenant, entry.key, entry.record_attempt, flags, known)
            if occurrence.restored:
                lines.append(
                    "  Warning: the new call may have run after the backup that this cluster was restored from."
                )
            continue
        lines += ["", f"{label('in doubt')}{what}, started {display.wall(entry.started_wall_ms)}"]
        lines.append(
            f"  {display.one_line(sentences.without_command(entry.error)) or 'Its agent was lost while it ran.'}"
        )
        lines += settle_lines(occurrence.tenant, entry.key, entry.record_attempt, flags)
    if unlisted := occurrence.progress.effects_in_doubt - len(list_doubts(occurrence)):
        lines.append(f"  {unlisted} more are in doubt. They are listed once these are settled.")
    return lines


def outcome_lines(occurrence: job_pb2.Occurrence, job: job_pb2.Job, flags: str) -> list[str]:
    """Return what happens to the occurrence next, with a complete command for each choice that an operator has."""
    from sidecar.story.advice import supports_retry  # It loads protobuf, which --help does not need.

    if occurrence.state != job_pb2.OCCURRENCE_STATE_UNKNOWN:
        return []
    if reasons.parse(occurrence.reason).why is Why.IN_DOUBT:
        return [f"{label('then')}{_after_settling(occurrence, job)}"]
    heading = label("then" if occurrence.progress.effects_in_doubt else "do")
    start = _start_resolving(occurrence)
    why, reason = _CONTINUABLE.get(occurrence.reason, ("", "checked that it is safe to continue"))
    ends = ["  To give it up:", give_up_command(occurrence, flags)]
    may_have_run = occurrence.restored or reasons.parse(occurrence.reason).why in (Why.RECORD_UNKNOWN, Why.REPEAT)
    if not why and (occurrence.attempt or may_have_run):
        why = "Find out what the run did, then choose one command."
        ends = ["  If it finished its work:", f"{start} --as succeeded --reason 'checked: it finished'{flags}", *ends]
    if not job.name:
        return [f"{heading}The job was deleted, so the occurrence cannot continue.", *ends]
    lines = [f"{heading}{why or 'It has never started, so it is safe to run.'}"]
    # Suggest `job retry` if possible. A cluster below feature level 3 lacks that command, so suggest `job resolve --as
    # retry` there.
    if supports_retry(occurrence):
        return [*lines, *retry_lines(occurrence, job, flags, "  To continue it:", reason), *ends]
    warning = [f"  Warning: {AT_MOST_ONCE_WARNING}"] if is_at_most_once(job) else []
    return [*lines, *warning, "  To continue it:", f"{start} --as retry --reason {display.quote(reason)}{flags}", *ends]


def retry_lines(
    occurrence: job_pb2.Occurrence, job: job_pb2.Job, flags: str, heading: str, reason: str = "..."
) -> list[str]:
    """Return ``heading`` and the retry command, with the warnings and alternatives that apply."""
    repeats = repeats_at_most_once(occurrence, job)
    options = " --repeat-at-most-once" if repeats else ""
    lines = [heading]
    if job.switch_mode == switch_pb2.SWITCH_MODE_KILL:
        clear = f"tenure switch clear {job.switch_id} --reason '...'{flags}"
        lines = [f"{heading.removesuffix(':')}, first clear the kill switch:", clear, "  Then retry it:"]
    if repeats:
        lines.append(f"  Warning: {AT_MOST_ONCE_WARNING}")
    if facts.count_not_done(occurrence):
        lines.append(f"  Warning: {FALLBACK_LIMIT}")
    lines.append(retry_command(occurrence, flags, options, reason))
    if occurrence.restored:
        lines.append(f"  It may have run after the backup that this cluster was restored from. {RESTORED_MEANING}")
    return lines


def retry_command(occurrence: job_pb2.Occurrence, flags: str, options: str = "", reason: str = "...") -> str:
    return f"tenure job retry {_select(occurrence)}{options} --reason '{reason}'{flags}"


def is_at_most_once(job: job_pb2.Job) -> bool:
    return job.spec.delivery == job_pb2.DELIVERY_AT_MOST_ONCE


def repeats_at_most_once(occurrence: job_pb2.Occurrence, job: job_pb2.Job) -> bool:
    """Return whether a retry may start an at-most-once handler for the second time."""
    return is_at_most_once(job) and (occurrence.attempt > 0 or occurrence.restored)


def explain_command(occurrence: job_pb2.Occurrence, flags: str) -> str:
    return f"tenure explain {_job_and_time(occurrence)}{flags}"


def backfill_command(occurrence: job_pb2.Occurrence, flags: str) -> str:
    """Return the command that backfills the occurrence. One occurrence can cover a range of due times."""
    name = display.quote(f"{occurrence.tenant}/{occurrence.job}")
    first = times.rfc3339(occurrence.first_due_wall_ms or occurrence.due_wall_ms)
    return f"tenure job backfill {name} {first} {times.rfc3339(occurrence.due_wall_ms + 1)} --reason '...'{flags}"


def _after_settling(occurrence: job_pb2.Occurrence, job: job_pb2.Job) -> str:
    start = "When every effect is settled, the occurrence"
    if facts.is_only_path_held(occurrence.progress):
        start = "When the new path is accepted, the occurrence"
    if occurrence.reason == reasons.IN_DOUBT_CANCELLED:
        return f"{start} ends as cancelled."
    if is_at_most_once(job):
        return f"{start} stays held, because the job is at_most_once. The command then prints how to continue it."
    return f"{start} continues by itself{', unless a switch stops the job' if job.switch_id else ''}."


def _start_resolving(occurrence: job_pb2.Occurrence) -> str:
    return f"tenure job resolve {_select(occurrence)} --attempt {occurrence.attempt}"


def _select(occurrence: job_pb2.Occurrence) -> str:
    return _job_and_time(occurrence) + (f" --sequence {occurrence.sequence}" if occurrence.sequence else "")


def _job_and_time(occurrence: job_pb2.Occurrence) -> str:
    return f"{display.quote(f'{occurrence.tenant}/{occurrence.job}')} {times.rfc3339(occurrence.due_wall_ms)}"
