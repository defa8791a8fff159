"""The background task that finds the sealed occurrences that must leave the history. The core removes them.

1. The leader visits each job that has sealed work, a few hundred in each poll.
2. It reads a shelf (core/jobs/bundles.py) only if the job has changed, or a row of it may be due.
3. One read and one command are in flight at a time, so that a large erasure leaves the cluster to other work.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, NamedTuple

from sidecar.consensus.ports import Clock
from sidecar.core.commands import NamedOccurrence, ShortenHistory
from sidecar.core.jobs.bundles import Brief, Kept, SealedHistory, Shelf
from sidecar.core.jobs.occurrence_rows import OccurrenceState, Origin
from sidecar.core.jobs.shortening import due_ms_of
from sidecar.core.kernel.field_bounds import SHORTENED_MAX
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.results import Done
from sidecar.core.machine import Machine
from sidecar.proposer import Outcome, Proposer

POLL_S = 0.25
VISITS_PER_POLL = 500
BATCH_BYTES = 1 << 20
PROPOSE_TIMEOUT_MS = 5_000

# Runs a read that may need the disk, and passes on its result, or the exception with which it has failed.
ReadSealed = Callable[[Callable[[], Any], Callable[[Any], None]], None]
_Oldest = dict[Key, tuple[SealedHistory, dict[Shelf, Brief]]]


class _Plan(NamedTuple):
    command: ShortenHistory | None
    oldest: _Oldest


class HistoryDuty:
    def __init__(self, proposer: Proposer[Machine], clock: Clock, leads: Callable[[], bool], read: ReadSealed) -> None:
        self._proposer = proposer
        self._machine = proposer.machine
        self._clock = clock
        self._leads = leads
        self._read = read
        self._oldest: _Oldest = {}  # the first row of each shelf, which holds while its job's history is unchanged
        self._to_visit: list[Key] = []
        self._is_busy = False
        self._is_erasures_turn = False
        self._schedule: Callable[[float], None] = lambda when_s: None

    def attach(self, schedule: Callable[[float], None]) -> None:
        self._schedule = schedule
        self.poll()

    def poll(self) -> None:
        self._schedule(self._clock.monotonic_s() + POLL_S)
        if not self._leads():
            self._oldest.clear()
        elif not self._is_busy and (plan := self._choose_plan()):
            self._is_busy = True
            self._read(plan, self._on_planned)

    def _on_planned(self, plan: _Plan | Exception) -> None:
        if isinstance(plan, Exception):
            self._is_busy = False
            return
        self._oldest |= plan.oldest
        if plan.command is None:
            self._on_finished(is_progress=True)
            return
        self._to_visit += dict.fromkeys((row.tenant, row.job) for row in plan.command.occurrences)

        def on_outcome(outcome: Outcome) -> None:
            self._on_finished(is_progress=isinstance(outcome, Done))

        self._proposer.submit(plan.command, on_outcome, timeout_ms=PROPOSE_TIMEOUT_MS)

    def _on_finished(self, *, is_progress: bool) -> None:
        self._is_busy = False
        if is_progress and (self._to_visit or self._machine.erasures_on_disk):
            self._schedule(self._clock.monotonic_s())

    def _choose_plan(self) -> Callable[[], _Plan] | None:
        """Alternate between erasures and the other work. Space is taken only from history that would stay."""
        self._is_erasures_turn = not self._is_erasures_turn
        erasures = list(islice(self._machine.erasures_on_disk.items(), SHORTENED_MAX))
        if not (erasures and self._is_erasures_turn) and (jobs := self._visit()):
            return lambda: self._plan(jobs)
        return (lambda: self._plan_erasure(erasures)) if erasures else None

    def _visit(self) -> list[Key]:
        """Return the next jobs whose shelves must be read."""
        histories = self._machine.sealed_histories
        if not self._to_visit:
            self._to_visit = list(histories)
            self._oldest = {job: self._oldest[job] for job in self._oldest.keys() & histories.keys()}
        is_crowded = self._machine.find_crowded()
        found: dict[Key, None] = {}
        for _ in range(min(VISITS_PER_POLL, len(self._to_visit))):
            job = self._to_visit.pop()
            history, firsts = self._oldest.get(job, (None, {}))
            is_due = any(self._list_due(job, shelf, [row]) for shelf, row in firsts.items())
            if job in histories and (is_due or history is not histories[job] or is_crowded(job)):
                found[job] = None
                if len(found) == SHORTENED_MAX:
                    break
        return list(found)

    def _list_due(self, job: Key, shelf: Shelf, rows: Iterable[Brief]) -> list[Brief]:
        """Return those of a shelf's first rows that must leave it."""
        state, kept = shelf
        beyond = self._machine.count_beyond(job, state) if kept is Kept.COUNTED else 0
        owner = self._machine.job(*job)
        due: list[Brief] = []
        for row in islice(rows, SHORTENED_MAX):
            if len(due) >= beyond and due_ms_of(row, shelf, owner) > self._machine.stamp.cluster_ms:
                break
            due.append(row)
        return due

    def _plan(self, jobs: list[Key]) -> _Plan:
        due: list[Brief] = []
        oldest: _Oldest = {}
        for job in jobs:
            if history := self._machine.sealed_histories.get(job):
                oldest[job] = (history, {})
                for shelf, _ in history.counts:
                    rows = list(islice(self._machine.walk_shelf(job, shelf, SHORTENED_MAX), SHORTENED_MAX))
                    oldest[job][1].update((shelf, row) for row in rows[:1])
                    due += self._list_due(job, shelf, rows)
        if due:
            return _Plan(ShortenHistory(occurrences=_name_batch(due)), oldest)
        is_crowded = any(map(self._machine.find_crowded(), jobs))
        return _Plan(self._plan_space(self._oldest | oldest) if is_crowded else None, oldest)

    def _plan_space(self, oldest: _Oldest) -> ShortenHistory | None:
        crowded = list(filter(self._machine.find_crowded(), self._machine.sealed_histories))
        if not all(job in oldest for job in crowded):
            return None  # A new leader must first visit all jobs.
        firsts = ((_space_order(shelf, row), job, shelf) for job in crowded for shelf, row in oldest[job][1].items())
        found = [
            (_space_order(shelf, row), row)
            for _, job, shelf in heapq.nsmallest(SHORTENED_MAX, firsts)
            for row in islice(self._machine.walk_shelf(job, shelf, SHORTENED_MAX), SHORTENED_MAX)
        ]
        rows = _name_batch(row for _, row in sorted(found, key=lambda each: each[0]))
        return ShortenHistory(occurrences=rows, for_space=True) if rows else None

    def _plan_erasure(self, erasures: list[tuple[Key, int]]) -> _Plan:
        emptied = []
        sizes: dict[NamedOccurrence, int] = {}
        for job, serial in erasures:
            groups = list(islice(self._machine.walk_groups(job, SHORTENED_MAX), SHORTENED_MAX))
            emptied += [] if groups else [(*job, serial)]
            sizes |= {NamedOccurrence(*group, Origin.TRIGGER): size_bytes for group, size_bytes in groups}
        rows = _take_batch(sizes.items())[: SHORTENED_MAX - len(emptied)]
        return _Plan(ShortenHistory(occurrences=rows, emptied=tuple(emptied)), {})


def _space_order(shelf: Shelf, row: Brief) -> tuple[bool, int]:
    """Return a sort key that puts unsuccessful work last, and else the oldest first."""
    state, kept = shelf
    return state is not OccurrenceState.SUCCEEDED or kept >= Kept.PAYLOAD, row.ended_ms


def _name_batch(rows: Iterable[Brief]) -> tuple[NamedOccurrence, ...]:
    return _take_batch((NamedOccurrence(r.tenant, r.job, r.due_ms, r.sequence, r.origin), r.size_bytes) for r in rows)


def _take_batch(rows: Iterable[tuple[NamedOccurrence, int]]) -> tuple[NamedOccurrence, ...]:
    batch = []
    bytes_left = BATCH_BYTES
    for row, size_bytes in islice(rows, SHORTENED_MAX):
        batch.append(row)
        bytes_left -= size_bytes
        if bytes_left <= 0:
            break
    return tuple(batch)
