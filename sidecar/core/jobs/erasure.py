"""Erasure, which removes all content of a deleted job from the state.

Rules
  * An erasure never hides work: it is rejected while a run or an effect is active, or an outcome is in doubt.
  * The command deletes the job and queues its name. Deadlines then remove a bounded number of rows in each slice of
    cluster time (sweeps.py), so the erasure finishes without its caller. Until then, no job can have that name.
  * Only the records that name the job are removed: its effects, its triggers' keys and its rejections.
  * Last, each part blanks the texts that it has copied from the job (``Part.on_jobs_erased``).
  * Names, keys, actors and reasons stay in events and in the audit log. So do spending and operators' switches.
"""

from __future__ import annotations

from itertools import islice

from sidecar.core.coordination.records import Records, RecordState
from sidecar.core.coordination.steps import Steps
from sidecar.core.jobs import sweeps
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.occurrence_rows import progress_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Reason, Rejected, reject
from sidecar.core.kernel.snapshot import Saved, Table

ERASURES = Table(52, list[Key], since=Feature.ERASURE)


class Erasure(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._records = context.part(Records)
        self._steps = context.part(Steps)
        self._occurrences = context.part(Occurrences)
        self._queue = context.part(Jobs).erasing
        self._slice_ms: int | None = None
        self._next_slice = context.agenda.kind(Rank.ERASURE, lambda _: self._slice_ms, self._erase_slice)
        for key in context.stored.rows(ERASURES):
            self.start(key)

    def collect_state(self) -> Saved:
        return {ERASURES: list(self._queue)}

    def check(self, key: Key) -> Rejected | None:
        """Return a rejection if the job has work that is running or in doubt."""
        _, name = key
        index = self._occurrences.by_job.get(key)
        record = self._records.first_of_job(key, is_open=True)
        if (index and index.running) or (record and record.state is RecordState.IN_PROGRESS):
            message = f"job {name} is still running, so nothing was erased; cancel its occurrences, or let them end"
            return reject(Reason.RUN_ACTIVE, message, job=name)
        if record or (index and index.held):
            doubt = f"its effect {record.key} is in doubt" if record else "it has a held occurrence"
            return reject(Reason.JOB_IN_DOUBT, f"job {name} was not erased, because {doubt}; resolve that", job=name)
        return None

    def start(self, key: Key) -> None:
        self._queue[key] = None
        self._schedule()

    def _schedule(self) -> None:
        self._slice_ms = None
        if self._queue:
            # A node that loads a snapshot must find the same time.
            self._slice_ms = (self._context.now_ms // sweeps.SLICE_MS + 1) * sweeps.SLICE_MS
            self._next_slice.arm((), self._slice_ms)

    def _erase_slice(self, _: tuple[()]) -> None:
        """Remove the next rows. The jobs take turns, so that a large one does not delay the others."""
        left = sweeps.ROWS_PER_SLICE
        finished: dict[Key, None] = {}
        for key in list(islice(self._queue, left)):
            del self._queue[key]
            is_cancelling = key in self._occurrences.sweeps
            while left > 0 and not is_cancelling and (removed := self._remove_next(key)):
                left -= removed
            (self._queue if left <= 0 or is_cancelling else finished)[key] = None
            if left <= 0:
                break
        if finished:
            self._context.history.blank_reasons((Kind.OCCURRENCE_ENDED, Kind.RUN_INTERRUPT_ACKNOWLEDGED), finished)
            for part in self._context.overriding(Part, "on_jobs_erased"):
                part.on_jobs_erased(finished)
        self._schedule()

    def _remove_next(self, key: Key) -> int:
        """Remove one occurrence or record. Return how many rows that has touched, or 0 if nothing is left."""
        if row := next(self._occurrences.walk(*key, None, held=False), None):
            touched = 1 + len(self._steps.of(progress_key(row))) + self._records.effect_count(progress_key(row))
            self._occurrences.remove(row)
            return touched
        if record := self._records.first_of_job(key, is_open=False):
            self._records.discard(record.tenant, record.key)
            return 1
        return 0
