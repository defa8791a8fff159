"""Sweeps: how a switch, a deletion or a restore changes more waiting occurrences than one apply has time for.

Rules
  * Commands change at most ``ROWS_PER_SLICE`` rows in each slice of cluster time. For any job beyond that, the command
    only records its decision in *sweeps*. A deadline then updates that many of their rows in each slice.
  * The decision holds at once. No row in a sweep starts, and counts treat it as already changed. A row that is to end
    overlaps with nothing, cannot be approved, and gets the time of the decision.
  * Reads and dry runs see a row as its sweep will leave it (``Occurrences.as_swept``). Its event, the limit on the
    history, and the indexes of holds and of a budget's waiters follow only when the row is updated.
  * A row is in at most one sweep. A later command changes that whole sweep, unless the sweep ends its rows.
  * A row is updated early when its deadline passes, or when a command depends on its outcome.
  * After a resume, a job starts no first attempt until all its rows are released, so that they keep their order.
    Triggers with a ``group`` keep theirs anyway (trigger_groups.py), so they are listed apart and need not wait.

This file has the bookkeeping. occurrences.py changes the rows.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Container, Iterable, Sequence
from enum import IntEnum
from typing import Annotated

import msgspec

from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.kernel.commands import Stamp
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Table, Value

# All nodes must agree on these numbers, so a change needs a feature level. Ending this many rows takes about 15 ms.
ROWS_PER_SLICE = 250
SLICE_MS = 25
# A trigger with a group counts as this many rows. It costs more, and its group need not wait for the sweep to end.
ORDERED_WEIGHT = 3

RowId = tuple[int, int]  # due_ms and sequence


class Group(IntEnum):
    """The kinds of unfinished rows. A switch or a deletion treats all rows of a kind alike."""

    RUNNING = 0
    RECURRING = 1  # pending, and not accepted work
    QUEUED = 2  # pending accepted work
    PARKED = 3
    RETRYING = 4
    ASKING = 5  # between two attempts, for the approval of actions


FIRST_ATTEMPTS = (Group.RECURRING, Group.QUEUED, Group.PARKED)
LATER_ATTEMPTS = (Group.RETRYING, Group.ASKING)
WAITING_GROUPS = (*FIRST_ATTEMPTS, *LATER_ATTEMPTS)
# The rows that wait for one of the job's slots, or keep one.
IN_LINE = (*FIRST_ATTEMPTS, Group.RETRYING)


class Ending(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The outcome that a sweep gives its rows. It has the job's history limits, because the job may be deleted."""

    state: OccurrenceState
    reason: str
    stamp: Stamp
    history_count: int
    history_age_ms: int
    # True while the job's totals include the rows. A new job of the same name has its own totals.
    is_counted: bool = True

    @property
    def is_restore(self) -> bool:
        return self.state is OccurrenceState.UNKNOWN


class Sweep:
    """Rows of one job that are yet to end, or else to join ``group``."""

    __slots__ = ("ending", "group", "is_ordered", "released_ms", "rows")

    def __init__(
        self, group: Group, is_ordered: bool, rows: list[RowId], ending: Ending | None = None, released_ms: int = 0
    ) -> None:
        self.group = group
        self.is_ordered = is_ordered
        self.rows = rows  # sorted, and never empty
        self.ending = ending
        self.released_ms = released_ms  # the cluster time of the last resume that covered the rows, or 0

    def saved(self, job: Key) -> SavedSweep:
        return SavedSweep(job, self.group, tuple(self.rows), self.ending, self.released_ms, self.is_ordered)


class SavedSweep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The copy of a sweep for a snapshot."""

    job: Key
    group: Group
    rows: tuple[RowId, ...]
    ending: Ending | None
    released_ms: int
    is_ordered: Annotated[bool, Since(Feature.ORDERED_GROUPS)] = False

    def loaded(self) -> Sweep:
        return Sweep(self.group, self.is_ordered, list(self.rows), self.ending, self.released_ms)


class Slice(msgspec.Struct, frozen=True, array_like=True):
    ends_ms: int = 0
    rows: int = 0  # how many rows commands have asked to change in it


SWEEPS = Table(42, list[SavedSweep], since=Feature.SWEEPS)
SLICE = Value(18, Slice, Slice(), since=Feature.SWEEPS)


class Backlog:
    """The unfinished rows of one job. Each is in a group or a sweep, and a whole group becomes a sweep in one step.

    The rows of a kind are listed apart by whether they are *ordered*, that is, triggers that name a ``group``.
    """

    __slots__ = ("groups", "sweeps")

    def __init__(self, sweeps: list[Sweep]) -> None:
        self.groups: dict[tuple[Group, bool], list[RowId]] = {}  # sorted, and never empty
        self.sweeps = sweeps

    def add(self, row: Occurrence) -> None:
        if self.sweep_of(row) is None:
            insort(self.groups.setdefault((_group_of(row), bool(row.group)), []), (row.due_ms, row.sequence))

    def remove(self, row: Occurrence) -> None:
        """Take the row out of its group. A row in a sweep stays there."""
        if self.sweep_of(row) is not None:
            return
        group = (_group_of(row), bool(row.group))
        rows = self.groups[group]
        del rows[bisect_left(rows, (row.due_ms, row.sequence))]
        if not rows:
            del self.groups[group]

    def sweep_of(self, row: Occurrence) -> Sweep | None:
        for sweep in self.sweeps:
            row_id = (row.due_ms, row.sequence)
            at = bisect_left(sweep.rows, row_id)
            if at < len(sweep.rows) and sweep.rows[at] == row_id:
                return sweep
        return None

    def leave(self, sweep: Sweep, row: Occurrence) -> None:
        """Move a stored row from its sweep back to its group."""
        del sweep.rows[bisect_left(sweep.rows, (row.due_ms, row.sequence))]
        if not sweep.rows:
            self.sweeps.remove(sweep)
        self.add(row)

    def unordered(self, group: Group) -> Sequence[RowId]:
        """Return the rows of a kind that are neither ordered nor in a sweep."""
        return self.groups.get((group, False), ())

    def remaining(self, *, with_ordered: bool = True) -> Iterable[tuple[Group, list[RowId]]]:
        """Return the rows that no sweep is to end, as sorted lists, each with the group that it will be in."""
        found = [(group, rows) for (group, is_ordered), rows in self.groups.items() if with_ordered or not is_ordered]
        for sweep in self.sweeps:
            if sweep.ending is None and (with_ordered or not sweep.is_ordered):
                found.append((sweep.group, sweep.rows))
        return found

    def count(self, groups: Container[Group], *, with_ordered: bool = True) -> int:
        return sum(len(rows) for group, rows in self.remaining(with_ordered=with_ordered) if group in groups)

    def weigh(self, groups: Container[Group]) -> int:
        """Return how much of a slice it takes to change the rows of these kinds."""
        unordered = self.count(groups, with_ordered=False)
        return unordered + ORDERED_WEIGHT * (self.count(groups) - unordered)

    def is_releasing(self) -> bool:
        return any(not each.ending and each.group is Group.QUEUED and not each.is_ordered for each in self.sweeps)


def _group_of(row: Occurrence) -> Group:
    if row.state is OccurrenceState.RUNNING:
        return Group.RUNNING
    if row.state is OccurrenceState.RETRYING:
        return Group.ASKING if row.awaits_actions else Group.RETRYING
    if row.parked:
        return Group.PARKED
    return Group.QUEUED if row.exists_once else Group.RECURRING
