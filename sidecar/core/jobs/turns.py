"""Turns, by which the jobs that name one budget compete for slots together, however many they are.

Rules
  * An occurrence's *queue time* is its ready time or its job's latest start, whichever is later. So each start sends a
    job to the back of the queue, and neither a backlog nor a stream of new jobs can starve another job.
  * A start also sends back the occurrences of the same budget that were queued behind it. An occurrence's *turn* is the
    latest such start, or else its queue time.
  * An occurrence that the start has overtaken keeps its turn. It needs other workers or a shared limit, or has a lower
    priority, so a busy job of its budget could otherwise send it back forever.
  * A budget's starts are merged like the digits of a binary counter, so n starts take about log n entries. A merge
    sends overtaken occurrences back too, but at growing intervals, so none starves.
  * Only the name in the job's ``budget`` counts, within its tenant. The entries are deleted with its last job.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Table

QueueTime = tuple[int, int]  # a cluster time, and the fencing token of a start or 0


class Starts(NamedTuple):
    """Consecutive starts of one budget."""

    queued: QueueTime  # the earliest queue time among them
    latest: QueueTime
    number: int


TURNS = Table(53, list[tuple[Key, tuple[Starts, ...]]], since=Feature.BUDGET_TURNS)


class Turns:
    def __init__(self, rows: Iterable[tuple[Key, tuple[Starts, ...]]], budgets_of_jobs: Iterable[Key]) -> None:
        self.table = dict(rows)  # by tenant and budget, oldest first
        self._jobs = Counter(budgets_of_jobs)

    def count_job(self, budget: Key, change: int) -> None:
        self._jobs[budget] += change
        if not self._jobs[budget]:
            del self._jobs[budget]
            self.table.pop(budget, None)

    def record_start(self, budget: Key, queued: QueueTime, start: QueueTime) -> None:
        earlier = list(self.table.get(budget, ()))
        number = 1
        while earlier and (earlier[-1].queued >= queued or earlier[-1].number < 2 * number):
            merged = earlier.pop()
            queued = min(queued, merged.queued)
            number += merged.number
        self.table[budget] = (*earlier, Starts(queued, start, number))

    def turn_of(self, budget: Key, queued: QueueTime) -> QueueTime:
        """Return the turn of an occurrence with this queue time. A start never makes it earlier."""
        for starts in reversed(self.table.get(budget, ())):
            if starts.queued <= queued:
                return max(queued, starts.latest)
        return queued
