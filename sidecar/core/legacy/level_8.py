"""Feature level 8, of release 0.8.0.

Features that level 8 lacks
  * ENDED_OUTAGES: only progress ends a provider's outage, so a handler that polls has one outage for all its polls.
  * FREE_DISABLING: the revision that disables a job needs capacity like any other.
  * HISTORY_GIVES_WAY: the command that needs capacity evicts for it, and no shortened history is recorded. For bytes it
    drops large results and retry inputs, however many. It removes rows only once that limit is already exceeded.
  * REJECTED_CALLS: a failure by a person's rejection is not marked. It counts toward ``pause_after_failures``, and as
    an undone trigger.
  * OPTIONAL_BACKOFF: a failing replica backs off from every job.
  * REMEMBERED_WAITS: the result of a unary request expires even while the request is queued. Its retry then takes a
    second position in a lease's queue, or takes from a shared limit twice. Raising the level restores no such result.
    The retry of a long claim may miss the run that an earlier try has received.
  * WAKES: nothing ends a deferral early.
"""

from __future__ import annotations

from sidecar.core.coordination.tenants import Tenants
from sidecar.core.jobs.history_order import Standing
from sidecar.core.jobs.occurrence_table import EVICTIONS_MAX
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.seams import OldEviction, OldHistory
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.results import Rejected


class Level8Eviction(OldEviction):
    """Takes from the tenant that uses the most, or else from the tenant that needs the capacity."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def evict_for(self, tenant: str, count: int) -> bool:
        if not self._context.has(Feature.HISTORY_BY_OUTCOME):
            return self._context.seam(OldHistory).evict_for_one()
        occurrences = self._context.part(Occurrences)
        rows = self._context.part(Tenants).usage["occurrences"]
        sizes = self._context.part(Tenants).usage["job_bytes"]
        # Over the byte limit, large results go before whole rows. A growth of 0 asks whether that limit is exceeded.
        self.drop_results(tenant, growth=0)
        for _ in range(EVICTIONS_MAX + count):
            largest_user = rows.tenant_to_evict(tenant, count) or sizes.tenant_to_evict(tenant, 0)
            if not largest_user:  # Both the rows and the bytes fit.
                return True
            oldest = occurrences.next_to_expire(largest_user)
            if oldest is None:
                # The largest user has no history left, so use the reserve, or else the tenant's own history.
                if rows.fits(tenant, count) and sizes.fits(tenant, 0):
                    return True
                oldest = occurrences.next_to_expire(tenant)
            if oldest is None:
                return False
            occurrences.drop_oldest(oldest)
        return False

    def check_rows(self, tenant: str, count: int) -> Rejected | None:
        rows = self._context.part(Tenants).usage["occurrences"].copy()
        if not rows.tenant_to_evict(tenant, count):
            return None
        # Simulate the evictions on counts: ``history`` is the number of rows that each tenant could lose.
        history: dict[str, int] = {}
        for (owner, _), index in self._context.part(Occurrences).by_job.items():
            history[owner] = history.get(owner, 0) + len(index.history)
        for _ in range(EVICTIONS_MAX + count):
            largest_user = rows.tenant_to_evict(tenant, count)
            if not largest_user:  # The new rows fit.
                break
            candidates = [largest_user, tenant]
            if not self._context.has(Feature.HISTORY_BY_OUTCOME):
                candidates += history.keys()  # Without the feature, any tenant can lose a row.
            owner = next((each for each in candidates if history.get(each)), "")
            if not owner:  # No candidate has history left.
                break
            history[owner] -= 1
            rows.add(owner, -1)
        return rows.refusal(tenant, count)

    def drop_results(self, tenant: str, growth: int) -> None:
        if not self._context.has(Feature.HISTORY_BY_OUTCOME):
            return
        occurrences = self._context.part(Occurrences)
        while largest_user := self._context.part(Tenants).usage["job_bytes"].tenant_to_evict(tenant, growth):
            row = occurrences.first_ended(largest_user, Standing, large=True)
            row = row or occurrences.first_ended(tenant, Standing, large=True)
            if row is None:
                return
            occurrences.drop_large(row)
