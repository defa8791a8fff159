"""The checker for the rotation of the jobs of one tenant (feature level 5).

A start is unfair if the same job has already started a run while another job was waiting, and that job could take the
slot now. The checker judges only waits that nothing but a lack of slots explains. From feature level 10, a start
may send back every job of its budget, so only the jobs of that budget are sure to keep their order.
"""

from __future__ import annotations

from typing import Protocol

from chaos.sim.checkers.progress import Jobs, OccurrenceKey
from sidecar.core.jobs.specification import Mode
from sidecar.core.kernel.events import Event


class Queues(Jobs, Protocol):
    def open_of(self, job: tuple[str, str]) -> list[OccurrenceKey]: ...
    def fits(self, session: str, key: OccurrenceKey) -> bool: ...
    def may_back_off(self, session: str, job: str) -> bool: ...
    def has_slot(self, session: str, job: str) -> bool: ...


class RotationChecker:
    def __init__(self, jobs: Queues) -> None:
        self._jobs = jobs
        self._started_ms: dict[tuple[str, str], int] = {}
        self._budget_started_ms: dict[tuple[str, str], int] = {}

    def on_job_deleted(self, job: tuple[str, str]) -> None:
        self._started_ms.pop(job, None)

    def on_run_assigned(self, host: str, key: OccurrenceKey, event: Event, level: int, *, claimed: bool) -> None:
        previous_ms = self._started_ms.get(key[:2], 0)
        self._started_ms[key[:2]] = event.cluster_ms
        budget = self._jobs.jobs[key[:2]].spec.budget
        if not claimed:  # A claim sends its job to the back, but takes no slot.
            self._check_order(host, key, event, budget, previous_ms)
        if level >= 10:
            self._budget_started_ms[key[0], budget] = event.cluster_ms

    def _check_order(self, host: str, key: OccurrenceKey, event: Event, budget: str, previous_ms: int) -> None:
        for job in self._jobs.jobs:
            if job[0] != key[0] or job == key[:2] or not self._jobs.has_slot(event.session, job[1]):
                continue
            waiting = self._jobs.open_of(job)
            if not waiting or not all(self._competes(each, key, event.session) for each in waiting):
                continue
            self._jobs.reach("a job waited in the rotation")
            rows = [self._jobs.occurrences[each] for each in waiting]
            ready_ms = max(row.waits_since_ms + row.spec.jitter_ms for row in rows)
            if (other := self._jobs.jobs[job].spec.budget) not in ("", budget):
                ready_ms = max(ready_ms, self._budget_started_ms.get((job[0], other), 0))
            if max(ready_ms, self._started_ms.get(job, 0)) < previous_ms:
                self._jobs.violation("job-rotation", host, f"{key[1]} starts a second run while {job[1]} waits")

    def _competes(self, waiting: OccurrenceKey, started: OccurrenceKey, session: str) -> bool:
        row = self._jobs.occurrences[waiting]
        spec = row.model.spec
        is_new = row.state == "pending" and row.origin != "backfill" and not row.retried and row.spec == spec
        is_bound = row.gated or spec.limits or spec.mode is Mode.SHADOW or waiting[1].startswith("recorded")
        # An edit may have changed the priority of the started occurrence since its creation.
        priority = max(each.priority for each in self._jobs.occurrences[started].model.specs.values())
        may_start = self._jobs.effective(waiting[:2]) is None and self._jobs.fits(session, waiting)
        may_start = may_start and not self._jobs.may_back_off(session, waiting[1])
        return is_new and not is_bound and may_start and spec.priority >= priority
