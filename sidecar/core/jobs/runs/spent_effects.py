"""Ends the retention of the effects that nothing can replay any more.

Rules
  * A decorated effect is *spent* once its occurrence has succeeded and cannot be retried. It expires a day later. Only
    a backfill that is confirmed to repeat a forgotten due time (repeats.py) can then reach its key.
  * An effect that has job scope or an explicit retention is never spent. Nor is one that has failed or was ever in
    doubt, because only its record tells the occurrence's story how it ended.
  * The effects of a large run are shortened over several applies. If its occurrence leaves the history meanwhile,
    the remaining ones keep their month.
"""

from __future__ import annotations

from sidecar.core.coordination.record_rows import ProgressKey, Record, RecordKey, RecordState
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.occurrence_rows import OccurrenceKey
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.ordering import Sorted

SHORTENED_PER_APPLY_MAX = 200


class SpentEffects(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._records = context.part(JobRecords)
        self._occurrences = context.part(Occurrences)
        # Both are derived: the effects that a final success makes spent, and the occurrences that have had it.
        self._unspent: dict[ProgressKey, Sorted[RecordKey]] = {}
        self._succeeded: dict[ProgressKey, None] = {}
        for record in self._records.table.values():
            self.on_record_stored(record)
        self._records.followers.append(self)
        self._records.keepers.append(self)

    def after_request(self) -> None:
        for _ in range(SHORTENED_PER_APPLY_MAX):
            if not self._succeeded:
                return
            key = next(iter(self._unspent[min(self._succeeded)]))
            self._records.end_month(self._records.table[key])

    def next_deadline_ms(self) -> int | None:
        return self._context.now_ms if self._succeeded else None

    def is_shortening(self, occurrence: ProgressKey) -> bool:
        return occurrence in self._succeeded

    def on_occurrence_removed(self, key: OccurrenceKey) -> None:
        self._succeeded.pop(key, None)

    # ---- following the records -----------------------------------------------------------------------------------

    def on_record_stored(self, record: Record) -> None:
        self.on_record_removed(record)
        effect = record.effect
        if effect is None or not record.ends_with_success:
            return
        if record.state is RecordState.COMPLETED and not (record.resolved or record.late or effect.past_doubts):
            self._unspent.setdefault(effect.occurrence, Sorted()).add((record.tenant, record.key))
            self.on_retention_changed(effect.occurrence)  # An effect can finish after its run.

    def on_record_removed(self, record: Record) -> None:
        if record.effect is None:
            return
        occurrence = record.effect.occurrence
        keys = self._unspent.get(occurrence)
        key = (record.tenant, record.key)
        if keys is not None and next(keys.starting_at(key), None) == key:
            keys.remove(key)
            if not keys:
                del self._unspent[occurrence]
                self._succeeded.pop(occurrence, None)

    def on_retention_changed(self, occurrence: ProgressKey) -> None:
        row = self._occurrences.table.get(occurrence) if occurrence in self._unspent else None
        if row is not None and row.is_final_success:
            self._succeeded[occurrence] = None

    def needs(self, record: Record) -> bool:
        return False
