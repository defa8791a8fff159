"""Parses and describes the reason why an occurrence or run ended or is waiting.

The state machine stores a reason as text whose format is the same in all releases: a keyword, an optional switch id,
and an optional detail after a colon. Examples are "paused k12" and "timeout: no acknowledgement". Code that depends on
a reason should parse it here and compare the keyword.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from sidecar.core.coordination.switches import WORDS as SWITCHED
from sidecar.core.jobs.runs.ends import NO_ACKNOWLEDGEMENT

OVERLAPPED = ("overlap", "overlap_buffer_full")

# The description of each reason keyword. An empty description means that the keyword is shown as it is.
WORDS: Mapping[str, str] = {
    "overlap": "another occurrence of the job was unfinished",
    "overlap_buffer_full": "another occurrence was unfinished, and the overlap buffer was full",
    "shadow": "the job is in shadow mode: it would have been assigned to a worker",
    "record_completed": "its dedup record shows that the effect has already completed",
    "record_failed": "its dedup record shows that the effect failed permanently",
    "record_unknown": "its dedup record shows that the outcome of the effect is unknown",
    "starting_deadline": "it did not start within its starting deadline",
    "not_now": "",
    "over_budget": "its budget was exhausted",
    "rejected": "a reviewer rejected it",
    "not_approved": "it was not approved in time",
    "no_room": "the limit of occurrences was reached",
    "misfire_skip": "it was due while nothing could be started, and the misfire policy is skip",
    "misfire_latest": "it was due while nothing could be started, and a later one ran in its place",
    "catch_up_max": "it was due while nothing could be started, and the backlog exceeded catch_up_max",
    "catch_up_window": "it was due while nothing could be started, and is older than the catch-up window",
    "restored": "it was unfinished in the backup that this cluster was restored from, and may have run since",
    "effect_in_doubt": "an effect is in doubt",
    "effects_settled": "its doubts are settled, but it does not continue automatically",
    "key_format": "it needs a newer client than those that served the job, which could repeat its effects",
    "holder_lost": "the session of its run ended before the outcome was known",
    "job_deleted": "the job was deleted",
    "timeout": "its run timed out",
    "operator": "an operator stopped it",
    "killed": "a kill switch stopped it",
    "paused": "",
    "draining": "",
    "after_interrupt": "",
    "not retryable": "",
    "no retries of failures": "",
    "result_not_kept": "its result was not kept",
    "effects_not_done": "its handler returned, but left rejected or failed effects undone",
    "triggered despite a pause": "a trigger despite a pause has one attempt",
    "at most once": "",
    "attempts used up": "",
    "workers lost too often": "each time an attempt ran, its worker was stopped or lost",
}


class Why(NamedTuple):
    """A parsed reason. ``word`` is empty if there is no reason, and may be a keyword from a newer release."""

    word: str
    switch: str = ""
    detail: str = ""

    @property
    def text(self) -> str:
        """The human-readable description."""
        return (WORDS.get(self.word) or self.word) + (f" ({self.detail})" if self.detail else "")

    @property
    def label(self) -> str:
        """The metric label. Unknown keywords become "other" to keep the cardinality low."""
        return self.word.replace(" ", "_") if self.word in WORDS else "other" if self.word else ""

    @property
    def unacknowledged(self) -> bool:
        """True if the holder was asked to stop and did not acknowledge."""
        return self.detail == NO_ACKNOWLEDGEMENT


def why(reason: str) -> Why:
    head, _, detail = reason.partition(":")
    word, _, switch = head.partition(" ")
    if word in SWITCHED.values():
        return Why(word, switch, detail.strip())
    return Why(head, "", detail.strip())
