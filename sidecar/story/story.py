"""Builds the story of an occurrence from its periods, its calls and the advice."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

from tenure.v1 import job_pb2, story_pb2
from tenure.v1.job_pb2 import Job, Occurrence

from sidecar.core.jobs import reasons
from sidecar.core.jobs.reasons import without_advice
from sidecar.story import advice, calls
from sidecar.story.periods import list_periods
from sidecar.text import display, sentences

_STATUSES = {"pending": "queued", "retrying": "waiting for its next attempt", "unknown": "outcome unknown"}


def build_story(
    occurrence: Occurrence,
    job: Job,
    same_time: Sequence[Occurrence],
    now_ms: int,
    reported: Iterable[tuple[int, job_pb2.Call]] = (),
    settled: Container[str] = (),
    with_result: Iterable[str] = (),
    settle_command: str = "",
) -> story_pb2.Story:
    """Return the story, without its explanation.

    ``reported`` has the calls with their attempts, in order. ``settled`` and ``with_result`` are keys of steps and
    effects. ``settle_command`` is set if an unconfirmed cost keeps the occurrence from running.
    """
    periods = list_periods(occurrence.steps, now_ms, undecided=bool(occurrence.approval_id))
    story = story_pb2.Story(
        status=_describe_status(occurrence).capitalize(), periods=periods, settle_command=settle_command
    )
    by_number = {each.attempt: each for each in story.periods if each.kind == story_pb2.PERIOD_KIND_ATTEMPT}
    for attempt, call in reported:
        if attempt in by_number:
            by_number[attempt].calls.append(call)
    attempts = list(by_number.values())
    if attempts and occurrence.error and not attempts[-1].open:
        attempts[-1].detail = sentences.without_command(occurrence.error)
    calls.add_stored(attempts, occurrence.progress.entries, settled)
    for period in story.periods:
        period.text, period.detail = map(without_advice, (period.text, period.detail))
        for call in (each for each in period.calls if each.error):
            call.error = without_advice(call.error)
    calls.mark_results(attempts, set(with_result))
    if occurrence.state != job_pb2.OCCURRENCE_STATE_SUCCEEDED:
        failed = calls.find_failed(attempts)
    else:
        failed = calls.find_not_done(attempts) if reasons.split_not_done(occurrence.reason)[1] else None
    if failed is not None:
        story.failed_call.CopyFrom(failed)
    if (
        occurrence.state == job_pb2.OCCURRENCE_STATE_FAILED
        and advice.is_handlers_fault(occurrence)
        and attempts
        and (step := calls.find_last_step(attempts[-1]))
        and step.name != story.failed_call.name
    ):
        story.last_input.CopyFrom(step)
    story.next_action, story.advice = advice.advise(occurrence, job, same_time, story)
    return story


def _describe_status(occurrence: Occurrence) -> str:
    state = display.enum(occurrence, "state")
    if not_done := reasons.split_not_done(occurrence.reason)[1]:
        return f"{state} ({display.pluralize(not_done, 'effect')} not done)"
    if occurrence.held:
        return "held for review"
    if occurrence.approval_id:
        return "waiting for approval"
    if advice.waits_for_budget(occurrence):
        return "waiting for its budget"
    if state == "retrying" and reasons.parse(occurrence.reason).why is reasons.Why.DEFERRED:
        return "deferred"
    return _STATUSES.get(state, state)
