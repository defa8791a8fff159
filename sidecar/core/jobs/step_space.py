"""The space of stored steps: who may use it, and whose steps give way when it is full.

Rules
  * The steps of unfinished occurrences are never evicted. So that one job cannot crowd out the others with those, it
    may take only three quarters of the space that other unfinished work leaves.
  * The steps of ended occurrences are sealed (sealing.py). The next two rules concern only those that stay in memory.
  * Within a tenant, the names of finished steps give way first, then the results of ended occurrences, and those of
    held occurrences last. Results are taken from the job that has the most of that kind, oldest due time first.
  * Steps are taken from the largest tenant that has any to give, but never from a tenant smaller than the one in need.
  * Everything here is derived from the steps and their occurrences.

Terms
  * A *cohort* is the occurrences of one tenant and job that have the same ``Need`` for their steps. With ``Need.NONE``,
    only the names of steps remain, and a tenant has a single cohort.
"""

from __future__ import annotations

from collections import Counter
from enum import IntEnum

from sidecar.core.coordination.record_rows import ProgressKey
from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Sorted
from sidecar.core.kernel.results import Rejected

# A job must leave this part of what its unfinished occurrences use to other jobs.
HEADROOM_PART = 3


class Need(IntEnum):
    """An occurrence's need for its steps. The lowest need gives way first."""

    NONE = 0  # it will not run again
    RETRY = 1  # it has ended without success
    REVIEW = 2  # it is held
    RUN = 3  # it is unfinished


Cohort = tuple[str, Need, str]  # tenant, need, job. The job is "" for Need.NONE.


class StepSpace:
    def __init__(self, context: Context) -> None:
        self._context = context
        tenants = context.part(Tenants)
        self.bytes = tenants.usage["step_bytes"]
        self._unfinished = Usage(tenants, "step_bytes")
        self._held = Counter[str]()
        self.in_history = Counter[str]()  # Both are by tenant, and have no zeros.
        self._cohorts: dict[ProgressKey, Cohort] = {}
        self._sizes: dict[Cohort, int] = {}
        self._by_age: dict[Cohort, Sorted[tuple[int, ProgressKey]]] = {}
        # For each tenant, its cohorts that may be evicted: need, negated size, job.
        self._by_size: dict[str, Sorted[tuple[Need, int, str]]] = {}

    def add(self, occurrence: ProgressKey, need: Need, size: int) -> None:
        tenant, job, due_ms, _ = occurrence
        cohort = (tenant, need, "" if need is Need.NONE else job)
        self._cohorts[occurrence] = cohort
        self._by_age.setdefault(cohort, Sorted()).add((due_ms, occurrence))
        self.grow(occurrence, size)

    def remove(self, occurrence: ProgressKey, size: int) -> None:
        self.grow(occurrence, -size)
        cohort = self._cohorts.pop(occurrence)
        _, _, due_ms, _ = occurrence
        self._by_age[cohort].remove((due_ms, occurrence))
        if not self._by_age[cohort]:
            del self._by_age[cohort], self._sizes[cohort]

    def grow(self, occurrence: ProgressKey, growth: int) -> None:
        """Add ``growth`` bytes, which may be negative, to an occurrence's cohort, and update the order of eviction."""
        cohort = self._cohorts[occurrence]
        tenant, need, job = cohort
        before = self._sizes.get(cohort, 0)
        after = before + growth
        self._sizes[cohort] = after
        self.bytes.add(tenant, growth)
        if need is Need.RUN:
            self._unfinished.add(tenant, growth)
            return

        amounts = self._held if need is Need.REVIEW else self.in_history
        amounts[tenant] += growth
        if not amounts[tenant]:
            del amounts[tenant]
        self.bytes.add_evictable(tenant, growth)
        # The first entry is evicted first: the lowest need, and then the largest size.
        ranking = self._by_size.setdefault(tenant, Sorted())
        if before:
            ranking.remove((need, -before, job))
        if after:
            ranking.add((need, -after, job))
        if not ranking:
            del self._by_size[tenant]

    def check_job(self, tenant: str, job: str, growth: int) -> Rejected | None:
        """Return a rejection if the job's steps cannot grow, even after evicting those of all ended occurrences."""
        if growth <= 0 or not self._context.has(Feature.STEP_EVICTION):
            return None
        used = self._sizes.get((tenant, Need.RUN, job), 0)
        # The more a job uses, the more space it must leave free, so that it cannot crowd out the runs of other jobs.
        headroom = used // HEADROOM_PART
        held = self._held if self._context.has(Feature.SEALED_ROWS) else Counter()
        needed = growth + headroom + held[tenant]
        beside = held.total() - held[tenant]
        if self._unfinished.fits(tenant, needed, beside):
            return None
        what = f"unfinished work has {self._unfinished.total} bytes of steps, of which this job has {used}"
        return self._unfinished.refusal(tenant, needed, what, beside)

    def headroom(self) -> dict[str, int]:
        """Return for each tenant the most bytes that one of its jobs must leave free."""
        found: dict[str, int] = {}
        if self._context.has(Feature.STEP_EVICTION):
            for (tenant, need, _), size in self._sizes.items():
                if need is Need.RUN:
                    found[tenant] = max(found.get(tenant, 0), size // HEADROOM_PART)
        return found

    def next_to_evict(self, tenant: str, growth: int) -> ProgressKey | None:
        """Return the occurrence whose steps give way next, or None if ``growth`` fits or no steps may be evicted."""
        largest = self.bytes.tenant_to_evict(tenant, growth)
        if not largest:  # The growth fits.
            return None

        used = self.bytes.used
        may_evict_needed_steps = self._context.has(Feature.STEP_EVICTION)
        if may_evict_needed_steps and largest != tenant:
            # The largest user may have only unfinished work, so take the largest that has steps to give.
            largest = max(self._by_size, key=lambda each: (used[each], each), default=tenant)

        # Fall back to the tenant's own steps, and never take from a smaller tenant.
        for owner in (largest, tenant):
            has_evictable_steps = owner in self._by_size
            if not has_evictable_steps or used[owner] < used.get(tenant, 0):
                continue
            need, oldest = self.first_to_evict(owner)
            if need is Need.NONE or may_evict_needed_steps:
                return oldest
        return None

    def first_to_evict(self, tenant: str) -> tuple[Need, ProgressKey]:
        # The first cohort has the lowest need, and among those the largest size.
        need, _, job = next(iter(self._by_size[tenant]))
        _, oldest = next(iter(self._by_age[tenant, need, job]))
        return need, oldest
