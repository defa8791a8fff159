"""Removes occurrences from the history: sealed ones that the leader names, and surplus ones whose day is over.

Rules
  * An occurrence stays as long as its job's ``history_count`` and ``history_age`` say (occurrence_table.py).
  * While the disk's share is exceeded, the largest tenant loses its oldest history, and unsuccessful work last.
    The same holds among deleted jobs, if there are too many of them.
  * Only the database knows which sealed occurrences are the oldest. The leader reads that (duties/history.py), and the
    core checks that each one is still due. Keys and effects keep their own retention.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from msgspec.structs import replace

from sidecar.core.coordination.tenants import Tenants
from sidecar.core.jobs.bundles import Brief, Kept, Shelf, shelf_of
from sidecar.core.jobs.commands import ShortenHistory
from sidecar.core.jobs.erasure import Erasure
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.long_histories import REMOVED_PER_REQUEST_MAX, REMOVED_PER_TICK_MAX
from sidecar.core.jobs.occurrence_rows import UNFINISHED, Occurrence, progress_key, row_key
from sidecar.core.jobs.occurrence_table import COLLECTION_MS, history_age_ms
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.sealing import Sealing
from sidecar.core.jobs.sweeps import SLICE_MS, Slice
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done
from sidecar.core.kernel.snapshot import Saved, Value

EVICTED = Value(21, Slice, Slice(), since=Feature.HISTORY_GIVES_WAY)


class GradualEviction(ABC):
    """The seam for history that gives way to the limits on memory. legacy/ implements it."""

    @abstractmethod
    def has_excess(self) -> bool: ...

    @abstractmethod
    def evict(self, current: Slice) -> Slice:
        """Evict as much as the current slice of time allows, and return that slice."""


def due_ms_of(row: Occurrence | Brief, shelf: Shelf, job: Job | None) -> int:
    """Return the cluster time at which a finished occurrence must leave its shelf."""
    expires_ms = row.expires_ms if job is None else row.ended_ms + history_age_ms(job.spec)
    return min(expires_ms, row.ended_ms + COLLECTION_MS) if shelf[1] is Kept.SURPLUS else expires_ms


class Shortening(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._occurrences = context.part(Occurrences)
        self._sealing = context.part(Sealing)
        self._jobs = context.part(Jobs)
        self._disk = context.part(Tenants).usage["record_disk_bytes"]
        self._surplus = self._occurrences.history_order.surplus
        self._old_eviction = context.seam(GradualEviction)
        self._slice = context.stored.value(EVICTED)

    def collect_state(self) -> Saved:
        return {EVICTED: self._slice}

    def after_request(self) -> None:
        if not self._context.has(Feature.SEALED_ROWS):
            self._slice = self._old_eviction.evict(self._slice)

    def handlers(self) -> Handlers:
        return {ShortenHistory: self.shorten}

    def shorten(self, command: ShortenHistory) -> Done:
        for named in command.occurrences:
            lacks_space = command.for_space and self.find_crowded()((named.tenant, named.job))
            self._sealing.recall(progress_key(named))
            row = self._occurrences.table.get(row_key(named))
            if row is not None and row.state not in UNFINISHED and not row.held:
                self._give_way(row, lacks_space=lacks_space)
        for tenant, job, serial in command.emptied:
            self._context.part(Erasure).note_emptied((tenant, job), serial)
        return Done(revision=self._context.revision)

    def find_crowded(self) -> Callable[[Key], bool]:
        """Return a test for the jobs whose history must give way now."""
        tenant = self._disk.tenant_to_shorten()
        return lambda job: job[0] == tenant or self._occurrences.is_one_too_many(job)

    def _give_way(self, row: Occurrence, *, lacks_space: bool) -> None:
        key = (row.tenant, row.job)
        job = self._jobs.table.get(key)
        now_ms = self._context.now_ms
        if lacks_space or due_ms_of(row, (row.state, Kept.COUNTED), job) <= now_ms:
            self._occurrences.evict(row)
        elif row.surplus and row.ended_ms + COLLECTION_MS <= now_ms:
            self._end_collection(row)
        elif shelf_of(row)[1] is Kept.COUNTED and self._occurrences.count_beyond(key, row.state) > 0:
            self._occurrences.trim_oldest(key, self._occurrences.by_job[key].counted[row.state])

    # ---- surplus rows whose day is over ------------------------------------------------------------------------------

    def remove_expired(self, *, is_tick: bool) -> None:
        for _ in range(REMOVED_PER_TICK_MAX if is_tick else REMOVED_PER_REQUEST_MAX):
            if not self._has_expired_surplus():
                return
            self._end_collection(self._occurrences.table[self._surplus.first()[1:]])

    def _end_collection(self, row: Occurrence) -> None:
        if self._occurrences.count_beyond((row.tenant, row.job), row.state) < 0:  # The count has been raised since.
            self._occurrences.put(replace(row, surplus=False))
        else:
            self._occurrences.remove(row)

    def next_deadline_ms(self) -> int | None:
        now_ms = self._context.now_ms
        if self._old_eviction.has_excess():  # A slice ends no later than the time below.
            return max(now_ms, self._slice.ends_ms)
        return now_ms + SLICE_MS if self._has_expired_surplus() else None

    def next_expiry_ms(self) -> int | None:
        return self._surplus.first()[0] + COLLECTION_MS if self._surplus and not self._has_expired_surplus() else None

    def _has_expired_surplus(self) -> bool:
        return bool(self._surplus) and self._surplus.first()[0] + COLLECTION_MS <= self._context.now_ms
