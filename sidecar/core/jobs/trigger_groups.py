"""Groups of triggers: those of one job that name the same ``group`` run one at a time, in the order of their arrival.

Example: a ticket gets three messages, and the handler keeps failing at the first. That occurrence is held for review,
and the other two wait behind it. Other tickets are not affected. Once an operator retries it, all three run in order.

Rules
  * A group's *queue* has its unfinished and its held occurrences. It is derived from the rows, so an idle group leaves
    nothing behind. It is ordered by ``sequence``, because the wall clock can step back.
  * At most one unfinished row of a queue is *active*. The others are ``behind``: they cannot start, and have no
    starting deadline. The active row stays so through retries, deferrals, approvals and exhausted budgets.
  * A queue without an active row advances to its oldest row. So a retried row goes before all that are still behind.
    If the oldest row is held, the group is *stopped*.
  * A row is ready from the moment it becomes active. That sends its group to the back of the job's queue.
  * A row that ends without success is held, unless the handler, the job's policy or a person has decided about that
    very occurrence. A kill is no such decision. The row keeps its true outcome, such as FAILED.
  * Groups take no part in the overlap policy. Only ``concurrent_max`` with ALLOW limits their runs, and a row that
    waits for a retry keeps none of those slots.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import NamedTuple

from sidecar.core.jobs import reasons
from sidecar.core.jobs.occurrence_rows import UNFINISHED, Occurrence, OccurrenceState
from sidecar.core.jobs.reasons import Why
from sidecar.core.jobs.sweeps import RowId

# Triggers that can pile up unattended leave this part of the capacity to schedules.
RESERVE_PART = 10
# The decisions of a handler, of the job's policy, and of a person. A detail, such as "no acknowledgement", means that
# something else went wrong.
_DECISIONS = (
    Why.NOT_RETRYABLE, Why.RECORD_FAILED, Why.HOLDER_LOST, Why.SHADOW, Why.CANCELLED, Why.OPERATOR, Why.JOB_DELETED,
)  # fmt: skip


def stops_group(state: OccurrenceState, reason: str) -> bool:
    """Return whether an occurrence with this outcome must be held, so that nothing of its group overtakes it."""
    is_decided = reason in _DECISIONS or reasons.parse(reason).why in (Why.REJECTED, Why.RESOLVED)
    return state is not OccurrenceState.SUCCEEDED and not is_decided


class Entry(NamedTuple):
    sequence: int
    due_ms: int
    held: bool

    @property
    def row_id(self) -> RowId:
        return self.due_ms, self.sequence


class GroupQueues:
    """The queues of one job's groups."""

    __slots__ = ("active", "queues", "rows_in_stopped", "stopped")

    def __init__(self) -> None:
        self.queues: dict[str, list[Entry]] = {}  # sorted, and never empty
        self.active: dict[str, Entry] = {}
        self.stopped = 0
        self.rows_in_stopped = 0

    def add(self, row: Occurrence) -> None:
        """Index a row that has a group, and is unfinished or held."""
        entry = Entry(row.sequence, row.due_ms, row.held)
        self._count_if_stopped(row.group, -1)
        insort(self.queues.setdefault(row.group, []), entry)
        if _is_active(row):
            assert row.group not in self.active, f"a group of {row.job} has two active occurrences"
            self.active[row.group] = entry
        self._count_if_stopped(row.group, 1)

    def remove(self, row: Occurrence) -> None:
        self._count_if_stopped(row.group, -1)
        queue = self.queues[row.group]
        del queue[bisect_left(queue, (row.sequence,))]
        if not queue:
            del self.queues[row.group]
        if _is_active(row):
            del self.active[row.group]
        self._count_if_stopped(row.group, 1)

    def first(self, group: str) -> Entry | None:
        """Return the row for which the rest of a group waits: the active one, or else the oldest."""
        return self.active.get(group) or (self.queues[group][0] if group in self.queues else None)

    def _count_if_stopped(self, group: str, change: int) -> None:
        first = self.first(group)
        if first is not None and first.held:
            self.stopped += change
            self.rows_in_stopped += change * len(self.queues[group])


NO_GROUPS = GroupQueues()  # It stays empty, and saves each job without groups its own.


def _is_active(row: Occurrence) -> bool:
    return row.state in UNFINISHED and not row.behind
