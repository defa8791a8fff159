"""Counts each job's workers and free slots for reads, so that a list does not cost jobs times workers.

The counts are valid until the next apply. No command uses them, because only some nodes have computed them.
"""

from __future__ import annotations

from collections.abc import Iterable

from sidecar.core.coordination.sessions import Session
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.runs.groups import Group, Selector, attribute_of, matches_selector
from sidecar.core.jobs.runs.workers import Workers
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.part import Part

Connected = tuple[Session, int]  # a worker's session, and its free slots


class _Pool:
    """The connected workers of one group."""

    def __init__(self, workers: list[Connected]) -> None:
        self._workers = workers
        self._counts: dict[Selector, tuple[int, int]] = {}
        self._by_attribute: dict[str, dict[str | None, list[Connected]]] = {}

    def count(self, selector: Selector) -> tuple[int, int]:
        if selector not in self._counts:
            # Each job may select a host of its own, so start from the requirement that the fewest workers meet.
            candidates = min((self._find(key, values) for key, values in selector), key=len, default=self._workers)
            free = [slots for session, slots in candidates if matches_selector(session, selector)]
            self._counts[selector] = (len(free), sum(free))
        return self._counts[selector]

    def _find(self, key: str, values: Iterable[str]) -> list[Connected]:
        if key not in self._by_attribute:
            self._by_attribute[key] = {}
            for worker in self._workers:
                self._by_attribute[key].setdefault(attribute_of(worker[0], key), []).append(worker)
        return [worker for value in dict.fromkeys(values) for worker in self._by_attribute[key].get(value, ())]


class Capacities(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._workers = context.part(Workers)
        self._pools: dict[Group, _Pool] = {}
        self._totals: dict[tuple[Group, ...], dict[Selector, tuple[int, int]]] = {}

    def before_request(self) -> None:
        if self._totals:
            self._pools.clear()
            self._totals.clear()

    def count(self, job: Job) -> tuple[int, int]:
        """Return the number of connected workers that match the job, and the number of their free slots."""
        groups = tuple(self._workers.assignment.groups.serving(job.tenant, job.name))
        totals = self._totals.setdefault(groups, {})
        selector = job.spec.selector
        if selector not in totals:
            counts = [self._pool_of(group).count(selector) for group in groups]
            totals[selector] = (sum(workers for workers, _ in counts), sum(free for _, free in counts))
        return totals[selector]

    def has_worker(self, job: Job, canary: bool) -> bool:
        workers, _ = self.count(job)
        return workers > 0 and (job.spec.canary is None or self._workers.has_worker(job, canary))

    def _pool_of(self, group: Group) -> _Pool:
        if group not in self._pools:
            self._pools[group] = _Pool(list(self._workers.list_connected(group)))
        return self._pools[group]
