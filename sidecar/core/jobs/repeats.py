"""The check before work starts again for a due time that may have run.

Retries, holds that continue, backfills and the scheduler all ask ``Repeats.obstacle``. Each waives only the
obstacles that its caller has answered for, and only for that one command.

Rules
  * A due time is *forgotten* once an occurrence that may have run it has left the history. Its steps are then gone, and
    its effect records may have expired.
  * Each job keeps its forgotten due times as at most ``SPANS_MAX`` spans. Beyond that the closest spans merge, so a due
    time in a short gap can count as forgotten although it never ran. The opposite never happens.
  * A row is better evidence than these spans: the outcome of its due time is known, unless the row is marked. Removing
    a row marks the others of its due time, and the start of a run clears the mark of its row.
  * The spans of a deleted job go to one of its tenant's ``BUCKETS``, by a hash of its name. They apply to later jobs of
    that bucket, for the time before their creation.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from enum import StrEnum, auto
from itertools import pairwise

from msgspec.structs import replace

from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.occurrence_rows import (
    UNFINISHED,
    WAITING,
    Occurrence,
    OccurrenceState,
    Spans,
    progress_key,
    spread,
)
from sidecar.core.jobs.specification import Delivery
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Reason, Rejected
from sidecar.core.kernel.snapshot import Saved, Table

SPANS_MAX = 8
BUCKETS = 1_024

# A tenant with the name of a job, or with the number of a bucket.
Owner = tuple[str, str | int]
FORGOTTEN = Table(38, list[tuple[Owner, Spans]], since=Feature.SAFE_REPEATS)


class Obstacle(StrEnum):
    """A reason not to start work again, in order of precedence. The values are part of the API."""

    SUCCEEDED = auto()
    RUNNING = auto()
    PENDING = auto()
    EFFECT_IN_DOUBT = auto()
    HELD = auto()
    FORGOTTEN = auto()
    RESTORED = auto()
    AT_MOST_ONCE = auto()


SUPERSEDED = (Obstacle.SUCCEEDED, Obstacle.RUNNING, Obstacle.PENDING)
OUTCOME_LOST = (Obstacle.FORGOTTEN, Obstacle.RESTORED)
# An operator who names one occurrence has reviewed it. After a restore, its effects are in doubt (progress.py).
REVIEWED = (Obstacle.HELD, Obstacle.RESTORED)
CONFIRMED = (*REVIEWED, Obstacle.AT_MOST_ONCE)


class Repeats(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._records = context.part(JobRecords)
        self._forgotten = dict(context.stored.rows(FORGOTTEN))

    def collect_state(self) -> Saved:
        return {FORGOTTEN: list(self._forgotten.items())}

    def obstacle(
        self, job: Job, due_ms: int, rows: Sequence[Occurrence], waived: Container[Obstacle], *, restored: bool
    ) -> Obstacle | None:
        """Return the first obstacle that is not waived. ``rows`` are all occurrences of the work."""
        forgotten = self.is_forgotten(job, due_ms, rows)
        is_new_work = not (rows or forgotten or restored)
        if is_new_work:
            return None

        states = [row.state for row in rows]
        # A row with a count above 1 is a range of missed due times, which never ran.
        has_doubts = any(self._records.doubts(progress_key(row)) for row in rows if row.count == 1)
        is_at_most_once = job.spec.delivery is Delivery.AT_MOST_ONCE
        found = {
            Obstacle.SUCCEEDED: OccurrenceState.SUCCEEDED in states,
            Obstacle.RUNNING: OccurrenceState.RUNNING in states,
            Obstacle.PENDING: any(state in WAITING for state in states),
            Obstacle.EFFECT_IN_DOUBT: has_doubts,
            Obstacle.HELD: any(row.held for row in rows),
            Obstacle.FORGOTTEN: forgotten,
            Obstacle.RESTORED: restored,
            Obstacle.AT_MOST_ONCE: is_at_most_once and may_have_started(rows, forgotten=forgotten, restored=restored),
        }
        for obstacle, applies in found.items():
            if applies and obstacle not in waived:
                return obstacle
        return None

    def refusal(
        self, row: Occurrence, rows: Sequence[Occurrence], waived: Container[Obstacle], *, restored: bool = False
    ) -> Rejected | None:
        """Return a rejection if continuing ``row`` could repeat work. ``rows`` are all occurrences of that work."""
        if row.state is OccurrenceState.SUCCEEDED:
            # A success that has left effects not done can be retried. Count it as failed, or it would block itself.
            rows = [replace(each, state=OccurrenceState.FAILED) if each == row else each for each in rows]
        match self.obstacle(self._jobs.table[(row.tenant, row.job)], row.due_ms, rows, waived, restored=restored):
            case None:
                return None
            case Obstacle.EFFECT_IN_DOUBT:
                doubts = self._records.doubts(progress_key(row))
                cause = "effect_in_doubt"
                message = f"the occurrence has effects in doubt ({doubts}): settle them first"
            case Obstacle.FORGOTTEN:
                cause = "forgotten"
                message = "another occurrence of the same due time may have run, and has left the history"
            case Obstacle.AT_MOST_ONCE:
                cause = "at_most_once"
                started = "this occurrence has" if row.attempt else "its work may have"
                message = f"the job is at-most-once and {started} started, so a retry must be confirmed"
            case _:  # one of SUPERSEDED
                other = next(each for each in rows if each.state in (*UNFINISHED, OccurrenceState.SUCCEEDED))
                state = "has succeeded" if other.state is OccurrenceState.SUCCEEDED else "is unfinished"
                cause = "superseded"
                message = f"another occurrence of the same due time {state}"
        return not_retryable(row, cause, message)

    def is_forgotten(self, job: Job, due_ms: int, rows: Sequence[Occurrence]) -> bool:
        """Return whether a removed occurrence may have run this due time. ``rows`` are the remaining ones."""
        if rows:
            return are_marked(rows, due_ms)
        if not self._context.has(Feature.SAFE_REPEATS):
            return True  # Removed rows leave no trace at this level, so any due time may have run.
        key = (job.tenant, job.name)
        spans = self._forgotten.get(key, ())
        if due_ms <= job.created_wall_ms:
            spans += self._forgotten.get(_bucket(key), ())  # A deleted job may have had the same name.
        return _covers(spans, due_ms)

    def forget(self, key: Key, spans: Spans) -> None:
        """Record that the job's due times in ``spans`` may have run, although their rows are gone."""
        owner: Owner = key if key in self._jobs.table else _bucket(key)
        self._forgotten[owner] = merged(self._forgotten.get(owner, ()) + spans)

    def job_gone(self, key: Key) -> None:
        """Move a deleted job's forgotten due times to its bucket, where a later job of that name finds them."""
        if spans := self._forgotten.pop(key, ()):
            self.forget(key, spans)


def may_have_started(rows: Sequence[Occurrence], *, forgotten: bool, restored: bool) -> bool:
    """Return whether a handler may have begun the work. ``rows`` are all its occurrences.

    ``restored`` means that the work may have run after the backup from which the cluster was restored.
    """
    return any(row.attempt for row in rows) or forgotten or restored


def are_marked(rows: Sequence[Occurrence], due_ms: int) -> bool:
    """Return whether all rows are marked as ``forgotten``. Any other row proves the outcome of its due time."""
    return all(_covers(row.forgotten, due_ms) for row in rows)


def merged(spans: Spans) -> Spans:
    """Return at most ``SPANS_MAX`` sorted and disjoint spans that cover the given ones."""
    kept = sorted(spans)
    while len(kept) > 1:
        gaps_ms = [next_first_ms - last_ms for (_, last_ms), (next_first_ms, _) in pairwise(kept)]
        smallest_ms = min(gaps_ms)
        # A gap of 0 or less means that two spans overlap.
        if smallest_ms > 0 and len(kept) <= SPANS_MAX:
            break
        # Join the two closest spans.
        at = gaps_ms.index(smallest_ms)
        first_ms, last_ms = kept[at]
        _, next_last_ms = kept.pop(at + 1)
        kept[at] = (first_ms, max(last_ms, next_last_ms))
    return tuple(kept)


def _covers(spans: Spans, due_ms: int) -> bool:
    return any(first_ms <= due_ms <= last_ms for first_ms, last_ms in spans)


def _bucket(key: Key) -> Owner:
    """Return the bucket for a deleted job's spans. Names share buckets, so that the state stays bounded."""
    tenant, job = key
    return (tenant, spread(BUCKETS - 1, "forgotten", job))


def facts_of(row: Occurrence) -> tuple[tuple[str, str], ...]:
    return (("state", row.state.name), ("attempt", str(row.attempt)))


def not_retryable(row: Occurrence, cause: str, message: str) -> Rejected:
    return Rejected(reason=Reason.OCCURRENCE_NOT_RETRYABLE, message=message, facts=(*facts_of(row), ("cause", cause)))
