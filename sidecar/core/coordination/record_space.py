"""The space of idempotency records, which decides how long a record lasts if its caller chose no retention.

Rules
  * A record lasts a month if it begins while all records use less than a quarter of the limits, and otherwise a day.
  * That day is *extended* to a month if, at the record's outcome, the store is not *crowded*. It is crowded if records
    use a quarter of a limit even without the decorated effects of triggers, which no success needs any more.
  * Such an effect loses its extension when its trigger has finally succeeded (spent_effects.py). Until then it crowds
    the store like any other record, so that all extended records together fit into a quarter.
  * A record counts against limits and quotas only for as long as it would have lasted without its extension. So an
    extension never causes a rejection, and in the worst case the table holds a quarter more than its limits.
"""

from __future__ import annotations

from typing import NamedTuple

from sidecar.core.coordination.tenants import Tenants


class Footprint(NamedTuple):
    tenant: str
    size: int
    is_counted: bool  # against limits and quotas
    crowds: bool
    wants_month: bool  # True if its retention depends on the space, and may still matter after a day
    has_only_day: bool  # True during the day to which its retention was shortened


class RecordSpace:
    """Sums over the table of records. All of them are derived."""

    def __init__(self, tenants: Tenants) -> None:
        self._rows = tenants.usage["records"]
        self._bytes = tenants.usage["record_bytes"]
        # The amounts that crowd the store, minus those that count against the limits.
        self._rows_offset = 0
        self._bytes_offset = 0
        # For each tenant, the number of records that want a month, and of those that have only a day instead.
        self.wanting_month: dict[str, int] = {}
        self.shortened: dict[str, int] = {}

    def add(self, footprint: Footprint, sign: int) -> None:
        """Add a record with the sign 1, or remove it with -1."""
        tenant, size, is_counted, crowds, wants_month, has_only_day = footprint
        if is_counted:
            self._rows.add(tenant, sign)
            self._bytes.add(tenant, sign * size)
        offset = sign * (crowds - is_counted)
        self._rows_offset += offset
        self._bytes_offset += offset * size
        if wants_month:
            _count(self.wanting_month, tenant, sign)
            if has_only_day:
                _count(self.shortened, tenant, sign)

    def list_past_quarter(self) -> list[str]:
        """Return the names of the limits of which all records use at least a quarter."""
        return [usage.limit_name for usage in (self._rows, self._bytes) if usage.total >= usage.limit // 4]

    def list_crowded(self, without: Footprint | None = None) -> list[str]:
        """Return the names of the limits that leave no space for an extension, optionally ignoring a stored record."""
        rows, size = (1, without.size) if without is not None and without.crowds else (0, 0)
        usages = ((self._rows, self._rows_offset - rows), (self._bytes, self._bytes_offset - size))
        return [usage.limit_name for usage, offset in usages if usage.total + offset >= usage.limit // 4]


def _count(counts: dict[str, int], tenant: str, change: int) -> None:
    counts[tenant] = counts.get(tenant, 0) + change
    if not counts[tenant]:
        del counts[tenant]
