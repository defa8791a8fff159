"""The limits on records that only jobs need, beside those of coordination/record_space.py.

Rules
  * One job's effects take at most three quarters of a limit on memory, so that its held runs cannot stop other work.
  * Nobody knows the size of a result when its attempt begins. So results may exceed every limit of the cluster. Those
    that stay in memory may take a further eighth of the smallest voter's, because more could kill all voters at once.
  * The *excess* of an effect's result, beyond its reserve, counts against no limit. It takes the space for results
    instead, and a job that has any begins no effect while half of that space is used.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import add

from sidecar.core.coordination.record_rows import OUTCOME_RESERVE_BYTES, Record, size_of
from sidecar.core.coordination.record_space import NEW_KEY_MAX, RecordSpace, is_of_quota
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.field_bounds import KEPT_BYTES_MAX
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.results import Rejected

OTHER_JOBS_PART = 4
RESULTS_PART = 8  # of the memory

Amounts = tuple[int, ...]  # of effects: their number, their bytes without the excess, and the excess
_NOTHING = (0, 0, 0)


def _measure(effect: Record, sign: int = 1) -> Amounts:
    excess = max(0, len(effect.result) - OUTCOME_RESERVE_BYTES)
    return sign, sign * (size_of(effect) - excess), sign * excess


class EffectSpace(RecordSpace):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._rows = self._usage["live_records"]
        self._bytes = self._usage["live_record_bytes"]
        self._of_jobs: dict[Key, Amounts] = {}

    def count(self, record: Record, sign: int) -> None:
        super().count(record, sign)
        if record.effect is not None:
            job = record.effect.occurrence[:2]
            change = _measure(record, sign)
            self._bytes.add_extra(record.tenant, change[-1])
            amounts = tuple(map(add, self._of_jobs.pop(job, _NOTHING), change))
            if amounts != _NOTHING:
                self._of_jobs[job] = amounts

    def is_half_full(self) -> bool:
        return any(2 * usage.total > usage.limit for usage in (self._rows, self._bytes))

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

    def _get_results_max(self) -> int:
        return self._bytes.limit + self._context.limits.memory_bytes_max // RESULTS_PART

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

    def can_ever_fit(self, tenant: str, effects: Sequence[Record]) -> bool:
        """Return whether one more record could begin if the store had only these."""
        amounts = tuple(map(sum, zip(_NOTHING, *map(_measure, effects), strict=True)))
        size_bytes = sum(map(size_of, effects))
        own = {"records": len(effects), "record_bytes": size_bytes, "record_disk_bytes": size_bytes}
        fits = all(used + NEW_KEY_MAX[kind] <= self._usage[kind].most(tenant) for kind, used in own.items())
        return fits and not self._check_job(amounts, size_bytes)
