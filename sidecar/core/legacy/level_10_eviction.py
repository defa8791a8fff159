"""The eviction of history at levels 9 and 10, while the occurrences or their bytes exceed a limit or a quota.

Rules
  * A command gets its capacity as if the history were already gone (tenants.py). The history shrinks afterwards, by a
    bounded amount in each slice of cluster time (sweeps.py). So it can exceed a limit until the eviction has caught up.
  * Unfinished and held occurrences are not history. Records keep their own retention.
  * A tenant over its quota goes first, and then the largest tenant with any history. Small tenants keep their reserve.
  * Surplus rows (occurrence_table.py) go first, and without a warning. But those of the last hour go after older
    history, while surplus rows take at most half of the tenant's history. Otherwise a burst could evict all of it.
  * Undone payloads go last, while they take at most half of the tenant's history.
  * When there are too many rows, the one that would expire first is evicted. If that is undone or ended in the last
    day, the row that ended first goes instead.
  * When there are too many bytes, the row that ended first is evicted, unless large results and retry inputs make up
    at least half of the tenant's history. Then the oldest of those are dropped, and their rows stay.
"""

from __future__ import annotations

from functools import cached_property

from sidecar.core.coordination.records import Records
from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.jobs import sweeps
from sidecar.core.jobs.history_order import Shelf, Standing, standing_of
from sidecar.core.jobs.occurrence_rows import Occurrence, progress_key
from sidecar.core.jobs.occurrence_table import COLLECTION_MS
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.shortening import GradualEviction
from sidecar.core.jobs.steps import Steps
from sidecar.core.jobs.sweeps import Slice
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature

FRESH_MS = 3_600_000


class Level10Eviction(GradualEviction):
    def __init__(self, context: Context) -> None:
        self._context = context

    @cached_property
    def _occurrences(self) -> Occurrences:
        return self._context.part(Occurrences)

    def has_excess(self) -> bool:
        return self._find_excess() is not None

    def evict(self, current: Slice) -> Slice:
        now_ms = self._context.now_ms
        while excess := self._find_excess():
            if current.ends_ms <= now_ms:
                current = Slice(now_ms + sweeps.SLICE_MS)
            if current.rows >= sweeps.ROWS_PER_SLICE:
                break
            current = Slice(current.ends_ms, current.rows + self._evict(*excess))
        return current

    def _find_excess(self) -> tuple[Usage, str] | None:
        if Feature.HISTORY_GIVES_WAY <= self._context.level < Feature.SEALED_ROWS:
            for kind in ("occurrences", "job_bytes"):
                usage = self._context.part(Tenants).usage[kind]
                if tenant := usage.tenant_to_shorten():
                    return usage, tenant
        return None

    def _evict(self, usage: Usage, tenant: str) -> int:
        """Evict one row, or its large parts. Return about how many rows of all tables that has touched."""
        occurrences = self._occurrences
        row, is_large = self._choose(usage, tenant)
        surplus = occurrences.first_ended(tenant, (Standing.SURPLUS,))
        if surplus is not None and not self._outlasts(surplus, row, usage):
            row = surplus
            is_large = False
        if not row.surplus:
            occurrences.note_shortening((tenant, row.job), row.ended_ms, usage)
        if is_large:
            occurrences.drop_large(row)
            return 1
        progress = progress_key(row)
        steps = self._context.part(Steps).of(progress)
        touched = 1 + row.attempt + len(steps) + self._context.part(Records).effect_count(progress)
        occurrences.evict(row)
        return touched

    def _choose(self, usage: Usage, tenant: str) -> tuple[Occurrence, bool]:
        """Return the row that gives way unless a surplus one does, and whether it loses only its large parts."""
        occurrences = self._occurrences
        history = usage.in_history[tenant]
        droppable = usage.evictable.get(tenant, 0)
        standings = list(Standing)
        has_spared_work = self._context.has(Feature.SPARED_WORK)
        if has_spared_work and (undone := self._within_half(usage, tenant, Standing.UNDONE)):
            standings.remove(Standing.UNDONE)
            history -= undone.amounts[usage.kind]
            droppable -= undone.droppable_bytes
        if 2 * droppable >= history and (large := occurrences.first_ended(tenant, standings, large=True)):
            return large, True

        if usage.kind == "occurrences" and (key := occurrences.next_to_expire(tenant)):
            row = occurrences.oldest(key)
            if standing_of(row) in standings and not (has_spared_work and self._ended_within(row, COLLECTION_MS)):
                return row, False
        # Undone rows may be the only ones, if the other bytes are those that extensions keep beside them.
        oldest = occurrences.first_ended(tenant, standings) or occurrences.first_ended(tenant, Standing)
        assert oldest is not None, f"the history of {tenant} has no row"
        return oldest, False

    def _outlasts(self, surplus: Occurrence, other: Occurrence, usage: Usage) -> bool:
        """Return whether the tenant's oldest surplus row stays, so that ``other`` gives way instead."""
        is_fresher = self._ended_within(surplus, FRESH_MS) and not self._ended_within(other, FRESH_MS)
        return is_fresher and self._within_half(usage, surplus.tenant, Standing.SURPLUS) is not None

    def _within_half(self, usage: Usage, tenant: str, standing: Standing) -> Shelf | None:
        """Return the tenant's rows of a standing, if it has any and they take at most half of its history."""
        shelf = self._occurrences.history_order.shelves.get((tenant, standing))
        return shelf if shelf and 2 * shelf.amounts[usage.kind] <= usage.in_history[tenant] else None

    def _ended_within(self, row: Occurrence, ms: int) -> bool:
        return self._context.now_ms < row.ended_ms + ms
