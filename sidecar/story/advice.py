"""Decides what a person should do next about an occurrence."""

from __future__ import annotations

from collections.abc import Sequence

from tenure.v1 import job_pb2, story_pb2, switch_pb2
from tenure.v1.job_pb2 import Job, Occurrence

from sidecar.core.jobs import reasons
from sidecar.core.jobs.reasons import Why
from sidecar.story import facts
from sidecar.text import sentences
from sidecar.text.durations import duration

Advice = tuple[story_pb2.NextAction.ValueType, str]
NO_ACTION = story_pb2.NEXT_ACTION_UNSPECIFIED
SETTLE = "An unconfirmed cost blocks it. Check the provider's bill, and settle that cost"
FIX = "Fix the cause, then retry."
PATH_HELD = (
    "No effect is in doubt. If the effects that have happened are still right, accept the new path. Otherwise give "
    "the occurrence up, and repair its work by hand."
)
NOT_DONE = "If the work that was left undone is still wanted, fix the cause, then retry."


def needs_review(occurrence: Occurrence) -> bool:
    """Return whether an operator must record the occurrence's outcome or continue it.

    A trigger or a backfill could repeat the effects of such an occurrence.
    """
    continuable = occurrence.state == job_pb2.OCCURRENCE_STATE_UNKNOWN and occurrence.reason in reasons.CONTINUABLE
    return occurrence.held or continuable or occurrence.progress.effects_in_doubt > 0


def supports_retry(occurrence: Occurrence) -> bool:
    """Return whether the occurrence can be retried, at least once no effect is in doubt and no kill switch is on."""
    return occurrence.can_retry or sentences.is_temporary_obstacle(occurrence.why_no_retry)


def waits_for_budget(occurrence: Occurrence) -> bool:
    changes = (step.what for step in reversed(occurrence.steps) if step.what != "late_outcome")
    return next(changes, "") == Why.OVER_BUDGET


def is_handlers_fault(occurrence: Occurrence, story: story_pb2.Story) -> bool:
    """Return whether a failure has another cause than a limit or a reviewer."""
    reason = reasons.parse(occurrence.reason)
    limited = {reason.why, reason.detail} & {Why.OVER_CAP, Why.OVER_BUDGET, Why.TIMEOUT}
    return not limited and not story.rejected_by_reviewer


def advise(occurrence: Occurrence, job: Job, same_time: Sequence[Occurrence], story: story_pb2.Story) -> Advice:
    """Return the next action, and a sentence about it. ``same_time`` are the occurrences of the same due time."""
    if facts.is_only_path_held(occurrence.progress):
        return story_pb2.NEXT_ACTION_SETTLE_EFFECT, PATH_HELD
    if occurrence.progress.effects_in_doubt:
        if story.failed_call.state == job_pb2.CALL_STATE_HELD and not occurrence.progress.path_holds:
            return (
                story_pb2.NEXT_ACTION_SETTLE_EFFECT,
                "Decide whether the new call is the earlier one in another form.",
            )
        return (
            story_pb2.NEXT_ACTION_SETTLE_EFFECT,
            "Ask the receiver whether the effect happened. It is repeated only if you record that it did not.",
        )
    if occurrence.state < job_pb2.OCCURRENCE_STATE_SUCCEEDED:
        return _advise_unfinished(occurrence, job, story)
    if needs_review(occurrence):
        return story_pb2.NEXT_ACTION_SETTLE_OCCURRENCE, "Find out what it did. Then continue it, or record its outcome."
    sharing = [each for each in same_time if each.idempotency_key == occurrence.idempotency_key]
    if facts.count_not_done(occurrence):
        return _advise_not_done(occurrence, job)
    if occurrence.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED or not job.name:
        return NO_ACTION, ""
    if any(
        needs_review(each) or each.state <= job_pb2.OCCURRENCE_STATE_SUCCEEDED or each.sequence > occurrence.sequence
        for each in sharing
    ):
        return NO_ACTION, "Another occurrence of this due time has taken over its work."
    if reasons.parse(occurrence.reason).why is Why.REJECTED or story.rejected_by_reviewer:
        return NO_ACTION, "A reviewer rejected it, so nothing needs to be done."
    return _advise_repair(occurrence, job, story)


def _advise_unfinished(occurrence: Occurrence, job: Job, story: story_pb2.Story) -> Advice:
    if occurrence.run_id:
        return story_pb2.NEXT_ACTION_INTERRUPT, "Nothing needs to be done. Interrupt the run if it must stop."
    if story.settle_command:
        return story_pb2.NEXT_ACTION_SETTLE_COST, f"{SETTLE}. The occurrence then continues by itself."
    if occurrence.approval_id:
        return story_pb2.NEXT_ACTION_DECIDE_APPROVAL, "Approve or reject the request."
    # Under a switch the budget is not checked again, so it may have enough left by now.
    if job.switch_id:
        return story_pb2.NEXT_ACTION_END_SWITCH, "End the switch that stops the job."
    if waits_for_budget(occurrence):
        return story_pb2.NEXT_ACTION_RAISE_BUDGET, "Raise the budget, or wait for a window that can hold the run."
    if not job.workers:
        return story_pb2.NEXT_ACTION_START_AGENT, "No worker can run the job now. Start its agent."
    return NO_ACTION, "It continues by itself."


def _advise_not_done(occurrence: Occurrence, job: Job) -> Advice:
    if not job.name or not supports_retry(occurrence):
        why = occurrence.why_no_retry or "that needs release 0.5.0"
        return NO_ACTION, f"It cannot be retried: {why}. Check with the receiver before you submit the rest again."
    if job.switch_mode == switch_pb2.SWITCH_MODE_KILL:
        return story_pb2.NEXT_ACTION_END_SWITCH, "End the kill switch, and then retry."
    return story_pb2.NEXT_ACTION_RETRY, f"{NOT_DONE} Finished effects are not repeated."


def _advise_repair(occurrence: Occurrence, job: Job, story: story_pb2.Story) -> Advice:
    if not supports_retry(occurrence):
        why = f"It cannot be retried: {occurrence.why_no_retry or 'the sidecar is older than release 0.3.0'}."
        if occurrence.count > 1:
            return story_pb2.NEXT_ACTION_BACKFILL, "Backfill these due times if their work is still wanted."
        if occurrence.origin != job_pb2.OCCURRENCE_ORIGIN_TRIGGER:
            return story_pb2.NEXT_ACTION_BACKFILL, f"{why} A backfill has the same keys, but not its checkpoint."
        return story_pb2.NEXT_ACTION_TRIGGER, f"{why} A new trigger has new keys, so it repeats any effects."
    if job.switch_mode == switch_pb2.SWITCH_MODE_KILL:
        return story_pb2.NEXT_ACTION_END_SWITCH, "End the kill switch, and then retry."
    failed = occurrence.state == job_pb2.OCCURRENCE_STATE_FAILED
    if failed and any(each.lacks_result for each in occurrence.progress.entries):
        why = "An effect was settled without a result, so the handler receives none."
        return story_pb2.NEXT_ACTION_ADD_RESULT, f"{why} If that caused the error, add the result. Then retry."
    reason = reasons.parse(occurrence.reason)
    if story.settle_command:
        first = f"{SETTLE}. Then retry."
    elif Why.OVER_CAP in (reason.why, reason.detail):
        first = "Raise the job's max_cost_micros or max_tokens, then retry."
        if reasons.without_advice(occurrence.error) != occurrence.error and not occurrence.HasField("in_doubt"):
            first = "The unconfirmed cost that stopped it has been settled. Retry it."
    elif reason.why is Why.OVER_BUDGET:
        first = "Raise the budget, then retry."
    elif reason.why is Why.TIMEOUT:
        first = f"Fix what was slow or raise the job's timeout of {duration(job.spec.timeout_ms)}, then retry."
    else:
        first = FIX if failed else "Retry it if its work is still wanted."
    kept = " Finished steps and effects are not repeated." if occurrence.HasField("progress") else ""
    if first == FIX and story.HasField("last_input"):
        kept += f" If the stored result of the last {story.last_input.name} is the cause, retry from that step."
    return story_pb2.NEXT_ACTION_RETRY, first + kept
