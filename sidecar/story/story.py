"""Builds the story of an occurrence from its periods, its calls and the advice."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence

from tenure.v1 import job_pb2, story_pb2
from tenure.v1.job_pb2 import Job, Occurrence

from sidecar.core.jobs import reasons
from sidecar.story import advice, calls, causes, effect_lists, facts, path_holds, tracebacks
from sidecar.story.periods import list_periods
from sidecar.story.statuses import describe_status
from sidecar.text.brief_errors import error_with_remedy
from sidecar.text.frozen import stored

# The dashboard has no label for these notices on a call. The story's own ``notices`` have them unchanged.
_CALL_NOTICES = {
    job_pb2.CALL_NOTICE_IN_TRANSACTION: job_pb2.CALL_NOTICE_STATE_NOT_RESTORED,
    job_pb2.CALL_NOTICE_LEFTOVER_PROCESS: job_pb2.CALL_NOTICE_UNSPECIFIED,
}


def build_story(
    occurrence: Occurrence,
    job: Job,
    same_time: Sequence[Occurrence],
    now_ms: int,
    reported: Sequence[tuple[int, job_pb2.Call]] = (),
    settled: Container[str] = (),
    with_result: Iterable[str] = (),
    settle_command: str = "",
    later_effects: story_pb2.EffectList | None = None,
    can_drop: Callable[[str], bool] = lambda _: True,
    past_doubts: Iterable[calls.SettledDoubt] = (),
    obstacle: causes.Obstacle | None = None,
) -> story_pb2.Story:
    """Return the story, without its explanation.

    ``reported`` has the calls with their attempts, in order. ``settled`` and ``with_result`` are keys of steps and
    effects. ``settle_command`` is set if an unconfirmed cost keeps the occurrence from running.
    ``can_drop`` tells whether a retry can start from a step.
    """
    steps = path_holds.rename_answers(occurrence)
    periods = list_periods(steps, now_ms, undecided=bool(occurrence.approval_id), held=occurrence.held)
    story = story_pb2.Story(
        status=describe_status(occurrence).capitalize(),
        periods=periods,
        settle_command=settle_command,
        later_effects=later_effects,
        rejected_by_reviewer=occurrence.rejected,
    )

    # Give each attempt its calls: first the reported ones, then the stored ones.
    by_number = {each.attempt: each for each in story.periods if each.kind == story_pb2.PERIOD_KIND_ATTEMPT}
    for attempt, call in reported:
        if attempt in by_number:
            by_number[attempt].calls.append(call)
            by_number[attempt].calls[-1].notice = _CALL_NOTICES.get(call.notice, call.notice)
    attempts = list(by_number.values())
    if attempts and occurrence.error and not attempts[-1].open:
        attempts[-1].detail = stored.without_command(occurrence.error)
    calls.add_stored(attempts, occurrence.progress.entries, settled)

    # An attempt that was held, only replayed or was handed over has not failed.
    path_holds.mark_attempts(attempts, occurrence.progress.entries)
    _excuse_replays_and_handovers(occurrence, by_number)
    story.notices.extend(effect_lists.list_notices(call for _, call in reported))

    _remove_advice_from_errors(story)

    calls.mark_results(attempts, set(with_result))
    _add_failed_call(story, occurrence, attempts)
    # Mark past doubts only after the failed call is chosen. Otherwise a settled doubt would be chosen.
    calls.mark_doubts(attempts, occurrence.progress.entries, past_doubts)
    # ``last_input`` is the step that the advice offers to retry from.
    if story.HasField("last_input") and not can_drop(story.last_input.key):
        story.ClearField("last_input")
    story.short_traceback = "\n".join(tracebacks.summarize_failure(story))
    _add_remedy(story.failed_call, occurrence)
    return advice.advise(story, occurrence, job, same_time, obstacle)


def _add_remedy(call: job_pb2.Call, occurrence: Occurrence) -> None:
    """Show a doubt's recorded error if it says more. A call reports only its exception, without the client's remedy."""
    for entry in facts.list_doubts(occurrence):
        if entry.key == call.key and call.state == job_pb2.CALL_STATE_IN_DOUBT:
            recorded = stored.unwrap_doubt(stored.without_advice(entry.error))
            if len(recorded) > len(call.error):
                call.error = error_with_remedy(recorded)


def _excuse_replays_and_handovers(occurrence: Occurrence, attempts_by_number: dict[int, story_pb2.Period]) -> None:
    for step in occurrence.steps:
        if step.what != "run_ended" or step.attempt not in attempts_by_number:
            continue
        if step.cause == reasons.EndCause.REPLAYED:
            calls.excuse(attempts_by_number[step.attempt], detail="")
        elif step.cause == reasons.EndCause.HANDED_OVER:
            calls.excuse(attempts_by_number[step.attempt], step.reason)


def _remove_advice_from_errors(story: story_pb2.Story) -> None:
    # The story gives its own advice.
    for period in story.periods:
        period.text, period.detail = map(stored.without_advice, (period.text, period.detail))
        for call in (each for each in period.calls if each.error):
            call.error = stored.without_advice(call.error)


def _add_failed_call(story: story_pb2.Story, occurrence: Occurrence, attempts: Sequence[story_pb2.Period]) -> None:
    """Set the call to blame.

    After a failure of the handler, also set ``last_input``: the last stored step, whose result may be the cause.
    """
    if facts.is_only_path_held(occurrence.progress):
        return  # The question is about the whole path, so no call is to blame.
    if occurrence.state != job_pb2.OCCURRENCE_STATE_SUCCEEDED:
        failed = calls.find_failed(attempts)
    elif facts.count_not_done(occurrence):
        failed = calls.find_not_done(attempts)
    else:
        failed = None
    if failed is not None:
        story.failed_call.CopyFrom(failed)

    has_failed = occurrence.state == job_pb2.OCCURRENCE_STATE_FAILED
    if has_failed and causes.is_handlers_fault(occurrence, story) and attempts:
        step = calls.find_last_step(attempts[-1])
        # A step with the failed call's name is only the previous item of a loop.
        if step and step.name != story.failed_call.name:
            story.last_input.CopyFrom(step)
