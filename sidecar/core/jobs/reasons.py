"""The reasons why an occurrence or a run has ended, and why an occurrence waits.

A reason is stored as text: a keyword, an optional subject, and an optional detail after a colon. Examples are
"paused k12" and "timeout: no acknowledgement".

Rules
  * The text is replicated state and part of the API, so every release writes the same bytes.
  * Only ``write`` and ``add_not_done`` build the text, and only ``parse`` and ``split_not_done`` take it apart.
  * Rows and events hold plain strings, because that is what a node gets when it loads them from a snapshot.
  * This module imports nothing of the sidecar, so that the CLI can load it quickly.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import NamedTuple


class Why(StrEnum):
    """The keywords of ``Occurrence.reason``. text/reasons.py describes them for users."""

    # The causes of an interrupt. With a subject, KILLED names the switch that ended a waiting occurrence.
    KILLED = auto()
    TIMEOUT = auto()
    OPERATOR = auto()
    OVERLAP = auto()
    JOB_DELETED = auto()
    CANCELLED = auto()  # unlike after OPERATOR, a worker lets its started effects finish
    # No run was started.
    PAUSED = auto()
    DRAINING = auto()
    OVERLAP_BUFFER_FULL = auto()
    SHADOW = auto()
    OVER_BUDGET = auto()
    REJECTED = auto()
    NOT_APPROVED = auto()
    STARTING_DEADLINE = auto()  # the detail is what the occurrence was waiting for
    TABLE_FULL = "no_room"
    REPEAT = auto()  # the detail is the obstacle (repeats.py)
    RECORD_COMPLETED = auto()
    RECORD_FAILED = auto()
    RECORD_UNKNOWN = auto()
    MISFIRE_SKIP = auto()
    MISFIRE_LATEST = auto()
    CATCH_UP_MAX = auto()
    CATCH_UP_WINDOW = auto()
    ALREADY_PAST = auto()
    RESCHEDULED = auto()
    # No further attempt follows.
    NOT_RETRYABLE = "not retryable"
    NO_RETRIES = "no retries of failures"
    AT_MOST_ONCE = "at most once"
    DESPITE_PAUSE = "triggered despite a pause"
    WORKERS_LOST = "workers lost too often"
    CRASHES = "crashes its replicas"
    ATTEMPTS_USED = "attempts used up"
    OVER_CAP = auto()
    NOT_ASKED = "approval_not_requested"  # the detail has the cause and the remedy
    # The outcome is unknown, or an operator has supplied it.
    HOLDER_LOST = auto()
    IN_DOUBT = "effect_in_doubt"
    SETTLED = "effects_settled"
    KEY_FORMAT = auto()
    RESTORED = auto()
    RESOLVED = "resolved by"
    # Remarks on a success.
    AFTER_INTERRUPT = auto()
    RESULT_NOT_KEPT = auto()
    EFFECTS_NOT_DONE = auto()
    # The occurrence waits after a deferral. The detail names the agent.
    DEFERRED = "not_now"
    # The occurrence waits for space, or is held for lack of it. The detail is the ``Store``.
    NO_SPACE = auto()


class Store(StrEnum):
    EFFECTS = auto()
    STEPS = auto()
    JOB_DATA = auto()  # checkpoints and requests for approval
    NEW_WORK = auto()  # plain keys and triggers


class EndCause(StrEnum):
    """How a run has ended. Only timelines have STOPPED and NOT_DELIVERED; events have FAILED and LOST instead."""

    SUCCEEDED = auto()
    FAILED = auto()
    DEFERRED = "not_now"
    ASKED = "approval"
    HANDED_OVER = auto()
    REPLAYED = "replayed_errors"  # also a rehearsal before an approved call
    CLAIMED = "effect_claimed"  # another occurrence was first to request the approval, or to begin the effect
    TIMEOUT = auto()
    LOST = auto()
    INTERRUPTED = auto()
    STOPPED = auto()
    NOT_DELIVERED = "not delivered"


class WaitCause(StrEnum):
    TIME = auto()  # jitter or backoff
    PAUSED = auto()
    DRAINING = auto()
    KILLED = auto()
    DISABLED = auto()
    APPROVAL = auto()
    BUDGET = auto()
    OVERLAP = auto()
    GROUP = auto()
    NEWER_CLIENT = "key_format"
    NO_WORKER = "no worker"
    LIMIT = auto()
    START_RATE = "start rate"
    FREE_SLOT = "free slot"
    SPACE = "no_space"


SWITCHED: tuple[str, ...] = (Why.PAUSED, Why.DRAINING, Why.KILLED)
OVERLAPPED = (Why.OVERLAP, Why.OVERLAP_BUFFER_FULL)
NO_ACKNOWLEDGEMENT = "no acknowledgement"
# This follows the size of a result that was not kept. It is replicated state, so its wording must not change.
STORE_FULL = "bytes, and there is no room"
_KEYWORDS = {why.value: why for why in Why}


def write(keyword: str, detail: str = "", *, subject: str = "") -> str:
    """Return a reason in its stored form, "keyword subject: detail". The subject and the detail are optional."""
    head = f"{keyword} {subject}" if subject else str(keyword)
    if not detail:
        return head
    # Every release must write the same bytes, and this one reason has no space after its colon.
    separator = ":" if keyword == Why.AFTER_INTERRUPT else ": "
    return head + separator + detail


# The reasons of held occurrences whose detail decides what happens next.
IN_DOUBT_CANCELLED = write(Why.IN_DOUBT, "cancelled")
LOST_TOO_MANY = write(Why.HOLDER_LOST, Why.WORKERS_LOST)
CRASHED = write(Why.HOLDER_LOST, Why.CRASHES)
SETTLED_AT_MOST_ONCE = write(Why.SETTLED, Why.AT_MOST_ONCE)
SETTLED_KILLED = write(Why.SETTLED, Why.KILLED)
DEFERRED_AT_MOST_ONCE = write(Why.AT_MOST_ONCE, "deferred")
STOPPED_AT_MOST_ONCE = write(Why.AT_MOST_ONCE, "stopped")


class Waiting(NamedTuple):
    """The reason why an occurrence cannot start. ``subject`` names the switch, the approval or the limit."""

    cause: WaitCause
    detail: str = ""
    subject: str = ""

    def __str__(self) -> str:
        return write(self.cause, self.detail, subject=self.subject)


class ParsedReason(NamedTuple):
    why: Why | None  # None if there is no reason, or if its keyword is from a newer release
    head: str  # the keyword and its subject
    detail: str = ""
    switch: str = ""

    @property
    def is_over_cap(self) -> bool:
        """True if the job's own cost cap ended the occurrence. After a lost holder, that cause is the detail."""
        return Why.OVER_CAP in (self.why, self.detail)

    @property
    def unacknowledged(self) -> bool:
        """True if the holder was asked to stop and did not acknowledge."""
        return self.detail == NO_ACKNOWLEDGEMENT


_NO_REASON = ParsedReason(why=None, head="")


def parse(stored: str) -> ParsedReason:
    """Split a stored reason of the form "keyword subject: detail"."""
    if not stored:  # as after every ordinary success
        return _NO_REASON
    head, _, detail = stored.partition(":")
    word, _, subject = head.partition(" ")
    if word in SWITCHED:
        return ParsedReason(Why(word), head, detail.strip(), subject)
    # Keywords can contain spaces, so match the whole head. Only "resolved by" has a subject after it.
    why = Why.RESOLVED if head.startswith(Why.RESOLVED) else _KEYWORDS.get(head)
    return ParsedReason(why, head, detail.strip())


def add_not_done(stored: str, count: int) -> str:
    """Append the number of effects that a success has left undone to its reason."""
    if not count:
        return stored
    remark = write(Why.EFFECTS_NOT_DONE, str(count))
    return f"{stored}; {remark}" if stored else remark


def split_not_done(stored: str) -> tuple[str, int]:
    """Return the text before the count that ``add_not_done`` has appended, and that count."""
    before, found, count = stored.rpartition(f"{Why.EFFECTS_NOT_DONE}: ")
    return (before, int(count)) if found and count.isdecimal() else (stored, 0)


# The start and the end of the advice that a budget adds to a reason or an error (extensions/budgets/unconfirmed.py).
ADVICE = "If the unconfirmed cost was not billed, run: "
ADVICE_END = "--reason '...'"
