"""Feature level 10, of release 0.10.0.

Features that level 10 lacks
  * BUDGET_QUEUES, SWEPT_RESTORES: a spent budget sets a whole queue aside in one apply, and a restore holds it in one.
  * EQUAL_NUMBERS: 1 and 1.0 differ in a repeated trigger's payload. That stays so for these keys after the upgrade.
  * KEY_ALERTS: nobody is notified of keys in doubt outside jobs.
  * LONG_FINGERPRINTS: a record's fingerprint has at most 64 bytes.
  * ORDERED_GROUPS, PAUSED_INTAKE: a trigger has no group, and a pause rejects it even if it has a key.
  * RESTORE_REVIEW: a restore pauses the fleet only if it has jobs or checkpoints, and that pause is an ordinary one.
  * SALTED_KEYS: the digest that hides a key has no salt, so that nodes of 0.10.0 can resolve it.
  * SEALED_ROWS: all records are in memory, where each expiry emits an event. No limit follows the disk. When the bytes
    run out, one request removes expired records and drops results until it fits, however many that takes.
  * SPACE_WAITS: a full store's rejection uses an attempt, and nothing has an overdraft. Only decorated effects use the
    last eighth of the records, triggers without a key ignore that limit, and a full table misses any due time.
  * UNKNOWN_ERASURES: erasing a name of which nothing is known succeeds.

Dropped results
  * The key stays. Only a large result of a plain key with the default retention is dropped, once it is a day old.
  * The largest tenant that has such results loses its oldest. No tenant displaces those of a smaller one.
"""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from sidecar.core.coordination.record_rows import RECORD_OVERHEAD_BYTES, Record, RetentionKind
from sidecar.core.coordination.records import OldResults, Records
from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.field_bounds import RETENTION_DEFAULT_MS
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Sorted

DROPPED = "it is done, but a full store has dropped its result. An explicit retention keeps a result"
_HOUR_MS = 3_600_000


class Level10Results(OldResults):
    def __init__(self, context: Context) -> None:
        self._context = context
        # Both are derived, and describe the results that can be dropped once they are a day old.
        self._results: dict[str, Sorted[tuple[int, str]]] = {}  # for each tenant: when the record ended, and its key
        self._hourly_bytes: dict[tuple[str, int], int] = {}  # by tenant and the hour of that end

    @property
    def _bytes(self) -> Usage:
        return self._context.part(Tenants).usage["record_bytes"]

    @property
    def _applies(self) -> bool:
        return self._context.has(Feature.LASTING_KEYS) and not self._context.has(Feature.SEALED_ROWS)

    def count(self, record: Record, sign: int) -> None:
        is_plain = record.effect is None and record.retention_kind is RetentionKind.DEFAULT and record.is_counted
        if not is_plain or len(record.result) <= RECORD_OVERHEAD_BYTES:
            return
        tenant = record.tenant
        change = sign * (len(record.result) - len(DROPPED))
        self._bytes.add_evictable(tenant, change)
        hour = (tenant, record.ended_ms // _HOUR_MS)
        if size := self._hourly_bytes.pop(hour, 0) + change:
            self._hourly_bytes[hour] = size
        if change > 0:
            self._results.setdefault(tenant, Sorted()).add((record.ended_ms, record.key))
            return
        self._results[tenant].remove((record.ended_ms, record.key))
        if not self._results[tenant]:
            del self._results[tenant]

    def count_droppable_bytes(self) -> Counter[str]:
        """Return how many bytes each tenant's results could free now. A result counts up to an hour late."""
        if not self._applies:
            return Counter()
        now_ms = self._context.now_ms
        droppable = Counter(self._bytes.evictable)
        for hour in range((now_ms - RETENTION_DEFAULT_MS) // _HOUR_MS, now_ms // _HOUR_MS + 1):
            for tenant in self._results:
                droppable[tenant] -= self._hourly_bytes.get((tenant, hour), 0)
        return droppable

    def drop_result(self, tenant: str, growth: int) -> Record | None:
        if not self._applies:
            return None
        used = self._bytes.used
        own = used.get(tenant, 0)
        owners = [tenant] if self._bytes.exceeds_quota(tenant, growth) else self._results
        ended_by_ms = self._context.now_ms - RETENTION_DEFAULT_MS
        found = [
            (used[owner], owner)
            for owner in owners
            if owner in self._results and used[owner] >= own and self._results[owner].first()[0] <= ended_by_ms
        ]
        if not found:
            return None
        _, largest = max(found)
        _, key = self._results[largest].first()
        return replace(self._context.part(Records).table[largest, key], result=b"", error=DROPPED)
