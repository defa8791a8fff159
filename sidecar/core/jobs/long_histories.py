"""Long histories, which use only the capacity that nothing else needs.

Rules
  * Of the rows that ``history_count`` limits, all but a job's newest ``ORDINARY_ROWS`` of each outcome are *extra*.
  * Extra rows and their bytes count as free when anything asks for capacity, and they keep no trigger's key past its
    retention. So they cause no rejection, and no eviction of other rows.
  * They are removed, oldest first, while the occurrences or their bytes exceed ``FULL_PERCENT`` of the cluster's limit
    or the tenant's quota. The history that has the most of them goes first. A recent trigger becomes surplus instead.
  * A long history shrinks by a few rows in each apply, whether for that reason, for its count or for its age.

This file has the bookkeeping, which is derived from the table. occurrence_table.py removes the rows.
"""

from __future__ import annotations

from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature

ORDINARY_ROWS = 1_000
# The rest is headroom for bursts, and for what extensions store beside extra rows.
FULL_PERCENT = 75
REMOVED_PER_REQUEST_MAX = 2
REMOVED_PER_TICK_MAX = 50

History = tuple[str, str, OccurrenceState]  # tenant, job and outcome


class LongHistories:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._jobs = context.part(Jobs)
        self._tenants = context.part(Tenants)
        self._rows: dict[History, int] = {}  # the number of extra rows, which is never 0
        self._bytes: dict[History, int] = {}

    def count(self, history: History, change: int, size: int) -> None:
        """Count one more (``change`` is 1) or one less (-1) extra row of ``size`` bytes."""
        for kind, amounts, growth in (("occurrences", self._rows, change), ("job_bytes", self._bytes, change * size)):
            amounts[history] = amounts.get(history, 0) + growth
            self._tenants.usage[kind].add_extra(history[0], growth)
        if not self._rows[history]:
            del self._rows[history], self._bytes[history]

    def next_to_shorten(self) -> History | None:
        """Return a history that must lose its oldest row, for its count or for capacity."""
        if not self._rows or not self._context.has(Feature.LONG_HISTORIES):
            return None
        if too_long := min(filter(self._exceeds_count, self._rows), default=None):
            return too_long
        if self._context.has(Feature.SEALED_ROWS):
            return None
        for kind, amounts in (("occurrences", self._rows), ("job_bytes", self._bytes)):
            tenants = self._tenants.usage["occurrences"].extra
            if crowded := {each: None for each in tenants if room_left(self._tenants.usage[kind], each) < 0}:
                _, history = max((amount, each) for each, amount in amounts.items() if each[0] in crowded)
                return history
        return None

    def find_shortage(self, history: History) -> Usage | None:
        """Return the capacity for which ``next_to_shorten`` has chosen this history, or None if it is too long."""
        if self._exceeds_count(history):
            return None
        rows = self._tenants.usage["occurrences"]
        return rows if room_left(rows, history[0]) < 0 else self._tenants.usage["job_bytes"]

    def _exceeds_count(self, history: History) -> bool:
        job = self._jobs.table.get(history[:2])
        return job is not None and ORDINARY_ROWS + self._rows[history] > job.spec.history_count


def room_left(usage: Usage, tenant: str) -> int:
    """Return by how much a tenant's occurrences or bytes can grow before extra rows are removed."""
    of_cluster = usage.limit * FULL_PERCENT // 100 - usage.total
    return min(of_cluster, usage.most(tenant) * FULL_PERCENT // 100 - usage.used.get(tenant, 0))
