"""The rules for idempotency records that reach a limit.

Rules
  * No key is forgotten early. When the bytes run out, a result is dropped instead, and its key stays. That applies only
    to a large result of a plain key with the default retention, once it is a day old.
  * The largest tenant that has such results loses its oldest. No tenant displaces those of a smaller one.
  * Then new keys are rejected. They leave an eighth of both limits to decorated effects, so accepted work can finish.
"""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.field_bounds import RETENTION_DEFAULT_MS
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key, Sorted
from sidecar.core.kernel.results import Rejected

EFFECTS_PART = 8
_HOUR_MS = 3_600_000
_KEYS_REJECTED = (
    "New keys leave an eighth of that limit to the effects of accepted work. "
    "Raise the limit on every node, or give keys a shorter retention"
)


class RecordSpace:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._tenants = context.part(Tenants)
        self._bytes = self._tenants.usage["record_bytes"]
        # Both are derived, and describe the results that can be dropped once they are a day old.
        self._results: dict[str, Sorted[tuple[int, str]]] = {}  # for each tenant: when the record ended, and its key
        self._hourly_bytes: dict[tuple[str, int], int] = {}  # by tenant and the hour of that end

    def count_result(self, tenant: str, key: str, ended_ms: int, change: int) -> None:
        """Add a result whose removal would free ``change`` bytes, or remove it if ``change`` is negative."""
        self._bytes.add_evictable(tenant, change)
        hour = (tenant, ended_ms // _HOUR_MS)
        if size := self._hourly_bytes.pop(hour, 0) + change:
            self._hourly_bytes[hour] = size
        if change > 0:
            self._results.setdefault(tenant, Sorted()).add((ended_ms, key))
            return
        self._results[tenant].remove((ended_ms, key))
        if not self._results[tenant]:
            del self._results[tenant]

    def count_droppable_bytes(self) -> Counter[str]:
        """Return how many bytes each tenant's results could free now. A result counts up to an hour late."""
        now_ms = self._context.now_ms
        droppable = Counter(self._bytes.evictable)
        for hour in range((now_ms - RETENTION_DEFAULT_MS) // _HOUR_MS, now_ms // _HOUR_MS + 1):
            for tenant in self._results:
                droppable[tenant] -= self._hourly_bytes.get((tenant, hour), 0)
        return droppable

    def find_result_to_drop(self, tenant: str, growth: int) -> Key | None:
        """Return the record whose result gives way to a tenant that cannot grow by ``growth``."""
        if not self._context.has(Feature.LASTING_KEYS):
            return None
        used = self._bytes.used
        own = used.get(tenant, 0)
        owners = [tenant] if self._exceeds_quota(self._bytes, tenant, growth) else self._results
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
        return largest, key

    def refusal(self, usage: Usage, tenant: str, growth: int, *, is_new_key: bool) -> Rejected | None:
        """Return a rejection if the tenant's records cannot grow by ``growth``, in rows or in bytes."""
        if not is_new_key or not self._context.has(Feature.LASTING_KEYS):
            return usage.refusal(tenant, growth)
        refusal = usage.refusal(tenant, growth, beside=usage.limit // EFFECTS_PART)
        if refusal is None or self._exceeds_quota(usage, tenant, growth):
            return refusal
        return replace(refusal, message=f"{refusal.message}. {_KEYS_REJECTED}")

    def _exceeds_quota(self, usage: Usage, tenant: str, growth: int) -> bool:
        quota = self._tenants.quota(tenant, usage.kind)
        return quota is not None and usage.used.get(tenant, 0) + growth > quota
