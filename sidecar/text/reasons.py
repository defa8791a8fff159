"""Describes the reason why an occurrence has ended, for people."""

from __future__ import annotations

from collections.abc import Mapping

from sidecar.core.jobs.reasons import NO_ACKNOWLEDGEMENT, ParsedReason, Store, WaitCause, Why, parse, split_not_done
from sidecar.text.frozen.stored import who_deferred

EFFECTS_MERGED = "identical effects merged"
WORDS: Mapping[Why | None, str] = {
    Why.OVERLAP: "another occurrence of the job was unfinished",
    Why.OVERLAP_BUFFER_FULL: "another occurrence was unfinished, and the overlap buffer was full",
    Why.SHADOW: "the job is in shadow mode: it would have been assigned to a worker",
    Why.RECORD_COMPLETED: "its dedup record shows that the effect has already completed",
    Why.RECORD_FAILED: "its dedup record shows that the effect failed permanently",
    Why.RECORD_UNKNOWN: "its dedup record shows that the effect is in doubt",
    Why.STARTING_DEADLINE: "it could not start or continue within its starting deadline",
    Why.DEFERRED: "its handler deferred it",
    Why.NO_SPACE: "it lacks space",
    Why.OVER_BUDGET: "its budget was exhausted",
    Why.REJECTED: "a reviewer rejected it",
    Why.NOT_APPROVED: "it was not approved in time",
    Why.NOT_ASKED: "an action needs approval, which could not be requested",
    Why.TABLE_FULL: "the limit of occurrences was reached (limits_occurrences_max, or a quota)",
    Why.MISFIRE_SKIP: "it was due while nothing could be started, and the misfire policy is skip",
    Why.MISFIRE_LATEST: "it was due while nothing could be started, and only the latest is caught up",
    Why.CATCH_UP_MAX: "it was due while nothing could be started, and the backlog exceeded the job's catch-up limit",
    Why.CATCH_UP_WINDOW: "it was due while nothing could be started, and is older than the catch-up window",
    Why.ALREADY_PAST: "its time had already passed when the schedule was set",
    Why.RESCHEDULED: "an edit gave the job another time before it started",
    Why.RESTORED: "it was unfinished in the backup that this cluster was restored from, and may have run since",
    Why.IN_DOUBT: "an effect is in doubt",
    Why.SETTLED: "its doubts are settled, but it does not continue automatically",
    Why.REPEAT: "another occurrence may already have run this due time",
    Why.KEY_FORMAT: "it needs a newer client than those that served the job, which could repeat its effects",
    Why.HOLDER_LOST: "its replica was lost or disconnected before the outcome was known",
    Why.JOB_DELETED: "the job was deleted",
    Why.TIMEOUT: "its run timed out",
    Why.OPERATOR: "an operator stopped it",
    Why.CANCELLED: "its cancellation was requested",
    Why.KILLED: "a kill switch stopped it",
    Why.PAUSED: "the job was paused",
    Why.DRAINING: "the job was draining",
    Why.AFTER_INTERRUPT: "it finished although it was asked to stop",
    Why.NOT_RETRYABLE: "the error is not retryable",
    Why.NO_RETRIES: "the job does not retry failures",
    Why.RESULT_NOT_KEPT: "its result was not kept",
    Why.EFFECTS_NOT_DONE: "its handler returned, but some effects are not known to be done",
    Why.DESPITE_PAUSE: "a trigger despite a pause has one attempt",
    Why.AT_MOST_ONCE: "the job runs at most once",
    Why.ATTEMPTS_USED: "its attempts are used up",
    Why.WORKERS_LOST: "too many of its attempts were lost or handed back",
    Why.CRASHES: "it probably crashes each replica that runs it",
    Why.OVER_CAP: "it reached the job's cap on cost",
    Why.RESOLVED: "",  # its subject makes it a phrase
}
# The details that are codes, and that are not keywords themselves or mean something else as a detail.
_DETAILS: Mapping[tuple[Why | None, str], str] = {
    (Why.STARTING_DEADLINE, WaitCause.NO_WORKER): "no worker served the job",
    (Why.STARTING_DEADLINE, WaitCause.TIME): "it was still delayed",
    (Why.NO_SPACE, Store.EFFECTS): "its effects need more of the voters' memory or disk, or of a limit on records",
    (Why.NO_SPACE, Store.NEW_WORK): "new keys or triggers are rejected: see `tenure status`",
    (Why.NO_SPACE, Store.STEPS): "its steps need more of limits_step_bytes_max, or of that quota",
    (Why.NO_SPACE, Store.JOB_DATA): "its checkpoint or requests need more of limits_job_bytes_max, or of that quota",
    (Why.IN_DOUBT, "cancelled"): "cancelled",
    (Why.AT_MOST_ONCE, "stopped"): "its run was handed back",
    (Why.REPEAT, "succeeded"): "it has succeeded",
    (Why.REPEAT, "running"): "it is running",
    (Why.REPEAT, "pending"): "it is queued",
    (Why.REPEAT, "held"): "it is held for review",
    (Why.REPEAT, "forgotten"): "its outcome has left the history",
    (Why.REPEAT, "restored"): "it may have run before the cluster was restored",
    (Why.REPEAT, "at_most_once"): "the job runs at most once",
}


def describe(reason: ParsedReason) -> str:
    """Return the reason as a clause, such as "its run timed out"."""
    if (reason.why, reason.detail) == (Why.HOLDER_LOST, Why.CRASHES):
        return WORDS[Why.CRASHES]
    text = WORDS.get(reason.why) or reason.head
    if reason.why is Why.EFFECTS_NOT_DONE:
        return f"{text} ({reason.detail})"
    # The detail of any other reason can end with a count of effects not done.
    detail, not_done = split_not_done(reason.detail)
    notes = []
    if reason.switch:
        notes.append(f"switch {reason.switch}")
    if described := _describe_detail(reason.why, detail.rstrip("; ")):
        notes.append(described)
    if not_done:
        notes.append(f"effects not known to be done: {not_done}")
    return f"{text} ({'; '.join(notes)})" if notes else text


def in_words(stored: str) -> str:
    """Describe a stored reason or cause. Any other text is returned as it is."""
    reason = parse(stored)
    return describe(reason) if reason.why and stored != Why.CANCELLED else stored  # also the name of a state


def describe_event(kind: str, cause: str, reason: str) -> tuple[str, str]:
    """Return an event's cause and reason in words. Only the end of a run or an occurrence has a code as its reason."""
    if not kind.startswith(("run", "occurrence")):
        return cause, reason
    if kind.endswith(("ended", "missed")):
        return in_words(cause), in_words(reason)
    return in_words(cause), reason


def _describe_detail(why: Why | None, detail: str) -> str:
    """Put the detail of a reason into words. It is a known code, another reason, or free text that stays as is."""
    if detail == NO_ACKNOWLEDGEMENT:
        return "the replica did not confirm that, so its work may still be running"
    if why is Why.STARTING_DEADLINE and (agent := who_deferred(detail)):
        return f"deferred by {agent}"
    if known := _DETAILS.get((why, detail)):
        return known
    inner = parse(detail)
    # The detail of these two reasons is free text, even if it happens to look like a code.
    is_code = inner.why is not None and why not in (Why.DEFERRED, Why.RESULT_NOT_KEPT)
    return describe(inner) if is_code else detail
