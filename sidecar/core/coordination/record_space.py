"""The rules for idempotency records that reach a limit.

Rules
  * All records count against the operator's limits and quotas, and against the smallest voter's disk. Those that are
    not sealed (sealed_records.py) also count against the limits for memory.
  * No key is forgotten early, and no result is dropped. New keys are rejected instead. They leave an eighth of each
    limit to effects and to outcomes, so accepted work can finish. While they are rejected at a limit of the cluster, so
    are triggers and backfills, whose effects would use up that eighth.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from sidecar.core.coordination.record_rows import OUTCOME_RESERVE_BYTES, Record, disk_size_of, size_of
from sidecar.core.coordination.tenants import SEALED_KINDS, Tenants, Usage
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.field_bounds import KEY_BYTES_MAX
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.results import Rejected

EFFECTS_PART = 8
_NEW_KEY_BYTES_MAX = OUTCOME_RESERVE_BYTES + 2 * KEY_BYTES_MAX
# For each kind of limit on records, the most that a new key takes of it.
NEW_KEY_MAX = {
    "records": 1,
    "live_records": 1,
    "record_bytes": _NEW_KEY_BYTES_MAX,
    "live_record_bytes": _NEW_KEY_BYTES_MAX,
    "record_disk_bytes": disk_size_of(KEY_BYTES_MAX, _NEW_KEY_BYTES_MAX),
}
_KEYS_REJECTED = ". New keys leave an eighth of that limit to the effects of accepted work"
_REMEDY = ". Raise the limit on every node, or give keys a shorter retention"


def limit_for_keys(limit: int) -> int:
    return limit - limit // EFFECTS_PART


def is_of_quota(refusal: Rejected) -> bool:
    return dict(refusal.facts)["limit"].startswith("share of ")


class RecordSpace:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._tenants = context.part(Tenants)
        self._usage = self._tenants.usage

    def count(self, record: Record, sign: int) -> None:
        """Count a live record that is stored, with the sign 1, or removed, with -1. The ledger counts the others."""
        size_bytes = size_of(record)
        disk_bytes = sign * disk_size_of(len(record.key.encode()), size_bytes)
        size_bytes *= sign
        tenant = record.tenant
        usage = self._usage
        usage["records"].add(tenant, sign)
        usage["live_records"].add(tenant, sign)
        usage["record_bytes"].add(tenant, size_bytes)
        usage["live_record_bytes"].add(tenant, size_bytes)
        usage["record_disk_bytes"].add(tenant, disk_bytes)

    def check_rows(self, tenant: str, growth: int, *, is_new_key: bool) -> Rejected | None:
        return self._check(tenant, (("records", growth), ("live_records", growth)), is_new_key)

    def check_bytes(
        self, record: Record, size_bytes: int, replaced_bytes: int, *, is_new_key: bool, is_sealed: bool
    ) -> Rejected | None:
        growth = size_bytes - replaced_bytes
        if growth <= 0:
            return None
        on_disk = disk_size_of(len(record.key.encode()), size_bytes)
        if replaced_bytes:
            on_disk -= disk_size_of(len(record.key.encode()), replaced_bytes)
        in_memory = 0 if is_sealed else growth
        growths = (("record_bytes", growth), ("record_disk_bytes", on_disk), ("live_record_bytes", in_memory))
        return self._check(record.tenant, growths, is_new_key)

    def _check(self, tenant: str, growths: Iterable[tuple[str, int]], is_new_key: bool) -> Rejected | None:
        limits = self._context.limits
        for kind, growth in growths:
            usage = self._usage[kind]
            if not self._tenants.quotas and 2 * (usage.total + growth) <= getattr(limits, usage.limit_name):
                continue  # the usual case, which needs none of the slower rules
            applies = growth > 0 and (kind not in SEALED_KINDS or self._context.has(Feature.SEALED_ROWS))
            if applies and (refusal := self._refusal(usage, tenant, growth, is_new_key)):
                return refusal
        return None

    def _refusal(self, usage: Usage, tenant: str, growth: int, is_new_key: bool) -> Rejected | None:
        if not is_new_key or not self._context.has(Feature.LASTING_KEYS):
            return usage.refusal(tenant, growth)
        refusal = usage.refusal(tenant, growth, beside=usage.limit // EFFECTS_PART)
        if refusal is None or usage.exceeds_quota(tenant, growth):
            return refusal
        remedy = "" if self._context.has(Feature.SEALED_ROWS) else _REMEDY  # The services add a better one.
        return replace(refusal, message=refusal.message + _KEYS_REJECTED + remedy)
