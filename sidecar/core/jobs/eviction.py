"""The eviction of history while the occurrences or their bytes exceed a limit or a quota.

Rules
  * A command gets its capacity as if the history were already gone (tenants.py). The history shrinks afterwards, by a
    bounded amount in each slice of cluster time (sweeps.py). So it can exceed a limit until the eviction has caught up.
  * Unfinished and held occurrences are not history. Records keep their own retention.
  * A tenant over its quota goes first, and then the largest tenant with any history. Small tenants keep their reserve.
  * When there are too many rows, the one that would expire first is evicted.
  * When there are too many bytes, the row that ended first is evicted, unless large results and retry inputs make up
    at least half of the tenant's history. Then the oldest of those are dropped, and their rows stay.
"""

from __future__ import annotations

from sidecar.core.coordination.records import Records
from sidecar.core.coordination.steps import Steps
from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.jobs import sweeps
from sidecar.core.jobs.occurrence_rows import progress_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.sweeps import Slice
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.snapshot import Saved, Value

EVICTED = Value(21, Slice, Slice(), since=Feature.HISTORY_GIVES_WAY)


class Eviction(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._records = context.part(Records)
        self._steps = context.part(Steps)
        self._occurrences = context.part(Occurrences)
        self._rows = context.part(Tenants).usage["occurrences"]
        self._bytes = context.part(Tenants).usage["job_bytes"]
        self._slice = context.stored.value(EVICTED)

    def collect_state(self) -> Saved:
        return {EVICTED: self._slice}

    def after_request(self) -> None:
        now_ms = self._context.now_ms
        while excess := self._find_excess():
            if self._slice.ends_ms <= now_ms:
                self._slice = Slice(now_ms + sweeps.SLICE_MS)
            if self._slice.rows >= sweeps.ROWS_PER_SLICE:
                return
            self._slice = Slice(self._slice.ends_ms, self._slice.rows + self._evict(*excess))

    def next_deadline_ms(self) -> int | None:
        return max(self._context.now_ms, self._slice.ends_ms) if self._find_excess() else None

    def _find_excess(self) -> tuple[Usage, str] | None:
        if self._context.has(Feature.HISTORY_GIVES_WAY):
            for usage in (self._rows, self._bytes):
                if tenant := usage.tenant_to_shorten():
                    return usage, tenant
        return None

    def _evict(self, usage: Usage, tenant: str) -> int:
        """Evict one row, or its large parts. Return about how many rows of all tables that has touched."""
        occurrences = self._occurrences
        is_mostly_large = 2 * usage.evictable.get(tenant, 0) >= usage.in_history[tenant]
        if is_mostly_large and (row := occurrences.oldest_large(tenant)):
            occurrences.note_shortening((tenant, row.job), row.ended_ms, usage)
            occurrences.drop_large(row)
            return 1
        key = occurrences.next_to_expire(tenant) if usage is self._rows else occurrences.first_to_end(tenant)
        assert key is not None, f"the history of {tenant} has no row"
        row = occurrences.oldest(key)
        progress = progress_key(row)
        touched = 1 + row.attempt + len(self._steps.of(progress)) + self._records.effect_count(progress)
        occurrences.note_shortening(key, row.ended_ms, usage)
        occurrences.remove(row)
        if usage is self._bytes:  # The row's own result may have filled the store, while a caller waits for it.
            occurrences.trimmed.add(row, self._context.now_ms)
        return touched
