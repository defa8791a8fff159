"""Reminders: how a change of a one-shot job reaches an occurrence that is due, but has not started.

Rules
  * A new payload for the same time replaces the occurrence's. That includes one that is held for review.
  * An edit that changes the time withdraws the occurrence. Any other apply leaves it, because it may reuse the job's
    name for other work. If the job returns to that time within the catch-up window, the occurrence is created again.
  * Disabling the job parks its occurrences. Enabling releases them, or holds those beyond the catch-up window.
  * With SKIP or BUFFER_ONE, a new time is skipped if an unstarted occurrence has the same payload (occurrences.py).
    That occurrence then stands for the new time in all these rules, and its success meets the job's expectation.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, row_key
from sidecar.core.jobs.occurrences import Occurrences, released
from sidecar.core.jobs.reasons import Why
from sidecar.core.kernel.context import Context


class Reminders(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._occurrences = context.part(Occurrences)

    def waiting(self, job: Job) -> list[Occurrence]:
        """Return the unstarted occurrences that do the work of the job's one-shot time."""
        at_ms = job.spec.schedule.at_ms
        twins = self._occurrences.twins(job) if 0 < at_ms <= job.settled_ms else []
        return [row for row in self._occurrences.unstarted_reminders(job) if row.due_ms == at_ms or row in twins]

    def apply_change(self, before: Job, job: Job, *, is_edit: bool) -> None:
        occurrences = self._occurrences
        for row in occurrences.unstarted_reminders(job):
            occurrences.sweep_early(row_key(row))

        if job.spec.schedule.at_ms == before.spec.schedule.at_ms:
            own = self._row_of(job)
            held = [own] if own and own.held and not own.attempt else []
            for row in self.waiting(before) + held:
                occurrences.put(replace(row, payload=job.spec.payload))
        elif is_edit:
            for row in self.waiting(before):
                occurrences.end(replace(row, payload=None), OccurrenceState.CANCELLED, Why.RESCHEDULED)

        for row in occurrences.unstarted_reminders(job):
            if occurrences.is_disabled(row):
                occurrences.put(replace(row, parked=True))
            elif before.spec.is_disabled and row.parked and not row.retries:
                if self._is_too_late(job, row):
                    occurrences.end(row, OccurrenceState.UNKNOWN, Why.CATCH_UP_WINDOW, held=True)
                elif not occurrences.is_switched_off(row):
                    occurrences.put(released(row, self._context.now_ms))

    def on_job_changed(self, job: Job) -> None:
        row = self._row_of(job)
        if row and row.reason == Why.RESCHEDULED and not job.spec.is_disabled and not self._is_too_late(job, row):
            self._occurrences.create_again(job, row)

    def on_occurrence_ended(self, row: Occurrence) -> None:
        if row.one_shot and row.state is OccurrenceState.SUCCEEDED:
            job = self._jobs.table.get((row.tenant, row.job))
            own = None if job is None else self._row_of(job)
            if own and (own.state, own.reason) == (OccurrenceState.SKIPPED, Why.OVERLAP):
                self._jobs.mark_met((row.tenant, row.job), own.due_ms)

    def _row_of(self, job: Job) -> Occurrence | None:
        """Return the occurrence of the job's one-shot time, in any state."""
        row = self._occurrences.table.get((job.tenant, job.name, job.spec.schedule.at_ms, 0))
        return row if row is not None and row.one_shot else None

    def _is_too_late(self, job: Job, row: Occurrence) -> bool:
        due_ms = job.spec.schedule.at_ms if row in self.waiting(job) else row.due_ms
        return self._context.stamp.wall_ms > due_ms + job.spec.catch_up_window_ms
