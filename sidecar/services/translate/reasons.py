"""Describes the reason why an occurrence has ended, for users and for metrics."""

from __future__ import annotations

from collections.abc import Mapping

from sidecar.core.jobs.reasons import ParsedReason, Why, parse

# The description of each keyword. An empty description means that the keyword is shown as it is.
WORDS: Mapping[Why | None, str] = {
    Why.OVERLAP: "another occurrence of the job was unfinished",
    Why.OVERLAP_BUFFER_FULL: "another occurrence was unfinished, and the overlap buffer was full",
    Why.SHADOW: "the job is in shadow mode: it would have been assigned to a worker",
    Why.RECORD_COMPLETED: "its dedup record shows that the effect has already completed",
    Why.RECORD_FAILED: "its dedup record shows that the effect failed permanently",
    Why.RECORD_UNKNOWN: "its dedup record shows that the outcome of the effect is unknown",
    Why.STARTING_DEADLINE: "it did not start within its starting deadline",
    Why.DEFERRED: "",
    Why.OVER_BUDGET: "its budget was exhausted",
    Why.REJECTED: "a reviewer rejected it",
    Why.NOT_APPROVED: "it was not approved in time",
    Why.NOT_ASKED: "an action needs approval, which could not be requested",
    Why.TABLE_FULL: "the limit of occurrences was reached",
    Why.MISFIRE_SKIP: "it was due while nothing could be started, and the misfire policy is skip",
    Why.MISFIRE_LATEST: "it was due while nothing could be started, and a later one ran in its place",
    Why.CATCH_UP_MAX: "it was due while nothing could be started, and the backlog exceeded catch_up_max",
    Why.CATCH_UP_WINDOW: "it was due while nothing could be started, and is older than the catch-up window",
    Why.RESTORED: "it was unfinished in the backup that this cluster was restored from, and may have run since",
    Why.IN_DOUBT: "an effect is in doubt",
    Why.SETTLED: "its doubts are settled, but it does not continue automatically",
    Why.REPEAT: "another occurrence may already have run this due time",
    Why.KEY_FORMAT: "it needs a newer client than those that served the job, which could repeat its effects",
    Why.HOLDER_LOST: "the session of its run ended before the outcome was known",
    Why.JOB_DELETED: "the job was deleted",
    Why.TIMEOUT: "its run timed out",
    Why.OPERATOR: "an operator stopped it",
    Why.KILLED: "a kill switch stopped it",
    Why.PAUSED: "paused",
    Why.DRAINING: "draining",
    Why.AFTER_INTERRUPT: "",
    Why.NOT_RETRYABLE: "",
    Why.NO_RETRIES: "",
    Why.RESULT_NOT_KEPT: "its result was not kept",
    Why.EFFECTS_NOT_DONE: "its handler returned, but left rejected or failed effects undone",
    Why.DESPITE_PAUSE: "a trigger despite a pause has one attempt",
    Why.AT_MOST_ONCE: "",
    Why.ATTEMPTS_USED: "",
    Why.WORKERS_LOST: "each time an attempt ran, its worker was stopped or lost",
}


def describe(reason: ParsedReason) -> str:
    return (WORDS.get(reason.why) or reason.head) + (f" ({reason.detail})" if reason.detail else "")


def metric_label(stored: str) -> str:
    """Return the keyword as a label. Keywords that are not in ``WORDS`` become "other", to keep the cardinality low."""
    why = parse(stored).why
    return why.replace(" ", "_") if why and why in WORDS else "other" if stored else ""
