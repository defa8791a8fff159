"""The rules for idempotency records that reach a limit.

Rules
  * All records count against the operator's limits and quotas, and against the smallest voter's disk. Those that are
    not sealed (sealed_records.py) also count against the limits for memory.
  * No key is forgotten early, and no result is dropped. New keys are rejected instead. They leave an eighth of each
    limit to effects and to outcomes, so accepted work can finish. While they are rejected at a limit of the cluster, so
    are triggers and backfills, whose effects would use up that eighth.
  * One job's effects take at most three quarters of a limit on memory, so that its held runs cannot stop other work.
  * Nobody knows the size of a result when its attempt begins. So results may exceed every limit of the cluster. Those
    that stay in memory may take a further eighth of the smallest voter's, because more could kill all voters at once.
    The *excess* of an effect's result, beyond its reserve, therefore counts against no limit on memory. Instead, a job
    that has any begins no effect while half of that space is used.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import add

from msgspec.structs import replace

from sidecar.core.coordination.record_rows import OUTCOME_RESERVE_BYTES, Record, disk_size_of, size_of
from sidecar.core.coordination.tenants import SEALED_KINDS, Tenants, Usage
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.field_bounds import KEPT_BYTES_MAX, KEY_BYTES_MAX
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.results import Rejected

EFFECTS_PART = 8
RESULTS_PART = 8  # of the memory
OTHER_JOBS_PART = 4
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


Amounts = tuple[int, ...]  # of effects: their number, their bytes without the excess, and the excess
_NOTHING = (0, 0, 0)


def limit_for_keys(limit: int) -> int:
    return limit - limit // EFFECTS_PART


def is_of_quota(refusal: Rejected) -> bool:
    return dict(refusal.facts)["limit"].startswith("share of ")


def _measure(effect: Record, size_bytes: int, sign: int = 1) -> Amounts:
    excess = max(0, len(effect.result) - OUTCOME_RESERVE_BYTES)
    return sign, sign * (size_bytes - excess), sign * excess


class RecordSpace:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._tenants = context.part(Tenants)
        self._usage = self._tenants.usage
        self._rows = self._usage["live_records"]
        self._bytes = self._usage["live_record_bytes"]
        self._of_jobs: dict[Key, Amounts] = {}

    def count(self, record: Record, sign: int) -> None:
        """Count a live record that is stored, with the sign 1, or removed, with -1. The ledger counts the others."""
        size_bytes = size_of(record)
        if record.effect is not None:
            self._count_effect(record.effect.occurrence[:2], _measure(record, size_bytes, sign))
        disk_bytes = sign * disk_size_of(len(record.key.encode()), size_bytes)
        size_bytes *= sign
        tenant = record.tenant
        usage = self._usage
        usage["records"].add(tenant, sign)
        usage["live_records"].add(tenant, sign)
        usage["record_bytes"].add(tenant, size_bytes)
        usage["live_record_bytes"].add(tenant, size_bytes)
        usage["record_disk_bytes"].add(tenant, disk_bytes)

    def _count_effect(self, job: Key, change: Amounts) -> None:
        self._bytes.add_extra(job[0], change[-1])
        amounts = tuple(map(add, self._of_jobs.pop(job, _NOTHING), change))
        if amounts != _NOTHING:
            self._of_jobs[job] = amounts

    def is_half_full(self) -> bool:
        return any(2 * usage.total > usage.limit for usage in (self._rows, self._bytes))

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

    def check_any(self, tenant: str, *, is_new_key: bool) -> Rejected | None:
        """Return a rejection unless a record of any key could begin."""
        return self._check(tenant, NEW_KEY_MAX.items(), is_new_key)

    def check_new_work(self, tenant: str) -> Rejected | None:
        refusal = self.check_any(tenant, is_new_key=True) if self._context.has(Feature.SPACE_WAITS) else None
        # A quota keeps no eighth, and may be meant for a tenant whose jobs need no records.
        return refusal if refusal and not is_of_quota(refusal) else None

    def check_result(self, result: bytes) -> Rejected | None:
        """Return a rejection if the memory cannot take the result of an attempt that has begun."""
        most = self._get_results_max()
        if len(result) <= OUTCOME_RESERVE_BYTES or self._bytes.total + len(result) <= most:
            return None
        return self._bytes.reject_at(most)

    def check_job(self, job: Key) -> Rejected | None:
        """Return a rejection if a job's effects have all the memory that one job may take."""
        return self._check_job(self._of_jobs.get(job, _NOTHING), self._bytes.total)

    def _check_job(self, amounts: Amounts, total_bytes: int) -> Rejected | None:
        rows, size_bytes, excess = amounts
        part = self._tenants.overdraft_part
        for usage, used in ((self._rows, rows), (self._bytes, size_bytes)):
            most = usage.limit - usage.limit // OTHER_JOBS_PART
            if used + NEW_KEY_MAX[usage.kind] > most + (part and most // part):
                return usage.reject_at(most)
        # The results of attempts that were running can exceed the half by far, and the oldest run must still proceed.
        most = self._get_results_max() - KEPT_BYTES_MAX if part else self._get_results_max() // 2
        return self._bytes.reject_at(most) if excess and total_bytes > most else None

    def _get_results_max(self) -> int:
        return self._bytes.limit + self._context.limits.memory_bytes_max // RESULTS_PART

    def can_ever_fit(self, tenant: str, effects: Sequence[Record]) -> bool:
        """Return whether one more record could begin if the store had only these."""
        amounts = tuple(map(sum, zip(_NOTHING, *(_measure(each, size_of(each)) for each in effects), strict=True)))
        size_bytes = sum(map(size_of, effects))
        own = {"records": len(effects), "record_bytes": size_bytes, "record_disk_bytes": size_bytes}
        fits = all(used + NEW_KEY_MAX[kind] <= self._usage[kind].most(tenant) for kind, used in own.items())
        return fits and not self._check_job(amounts, size_bytes)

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
