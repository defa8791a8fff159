"""Sorts the occurrences of a job that are held for review by what a person must decide about them.

A hold's *kind* is the DoubtKind of an effect in doubt or, if there is no such effect, the reason as text.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from tenure.v1.job_pb2 import DOUBT_CAUSE_ERROR
from tenure.v1.overview_pb2 import JobCause, JobCondition

from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.jobs.specification import JobSpec, Schedule, ScheduleKind
from sidecar.core.machine import Machine
from sidecar.services.diagnoses.doubts import DoubtKind, cause_of, kind_of
from sidecar.services.diagnoses.health import JobHealth, describe_reason
from sidecar.story.doubts import describe_cause

_UNSORTED = "they are too many to sort by cause"
_NO_SPEC = JobSpec(owner="", runbook_url="", schedule=Schedule(kind=ScheduleKind.MANUAL))


class JobHolds:
    """Counts an occurrence once for each kind of effect in doubt. Without such an effect, its reason is its kind."""

    def __init__(self, machine: Machine, tenant: str, name: str) -> None:
        self._machine = machine
        self._job = machine.job(tenant, name) or _deleted_job(tenant, name)
        self._counts = Counter[DoubtKind | str]()
        self._oldest: dict[DoubtKind | str, Occurrence] = {}

    def add(self, row: Occurrence) -> None:
        """Count the occurrence once for each of its kinds, and keep the longest held occurrence of each kind."""
        kinds: list[DoubtKind | str] = [kind_of(each) for each in self._machine.doubts_of(row)]
        if not kinds:
            kinds = [describe_reason(row.reason)]
        for kind in dict.fromkeys(kinds):
            self._counts[kind] += 1
            oldest = self._oldest.get(kind)
            if oldest is None or row.ended_ms <= oldest.ended_ms:
                self._oldest[kind] = row

    def add_unsorted(self, example: Occurrence, count: int) -> None:
        """Count the holds that a scan has no time to read."""
        self._counts[_UNSORTED] = count
        self._oldest[_UNSORTED] = example

    def describe(self) -> Iterator[JobHealth]:
        """Yield one problem for each kind, longest held first."""
        for kind, row in sorted(self._oldest.items(), key=lambda item: item[1].ended_ms):
            if isinstance(kind, str):
                doubt = None
                detail = kind
            else:
                doubt = kind
                detail = f"{kind.function or 'an effect'}: {describe_cause(kind.cause)}"
            record = next((each for each in self._machine.doubts_of(row) if kind_of(each) == kind), None)
            error = row.error if row.state is OccurrenceState.FAILED else ""
            yield JobHealth(
                self._job,
                JobCondition.JOB_CONDITION_HELD,
                JobCause.JOB_CAUSE_HELD,
                row,
                row.ended_wall_ms,
                detail,
                occurrences=self._counts[kind],
                doubt=doubt,
                error=record.error if record and cause_of(record) == DOUBT_CAUSE_ERROR else error,
                effect_detail=record.effect.detail if record and record.effect else "",
                stopped=self._machine.count_stopped(row.tenant, row.job),
            )


def _deleted_job(tenant: str, name: str) -> Job:
    """Return a stand-in for a job whose holds have outlasted it."""
    return Job(
        tenant=tenant,
        name=name,
        revision=0,
        spec=_NO_SPEC,
        created_wall_ms=0,
        changed_wall_ms=0,
        changed_by="",
        settled_ms=0,
    )
