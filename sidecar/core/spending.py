"""The reservations and spending of runs.

Rules
  * When a run starts, it receives an allowance (``Share``) equal to its estimated cost (estimates.py). The allowance
    is stored in the run's row.
  * A worker reports running totals, and a total never decreases, so nothing is counted twice. A reported cost is
    charged in full, even if it exceeds the allowance.
  * A run that ends without reporting a cost is charged its whole allowance. If the run was lost, the unreported part is
    *in doubt*: the charge is provisional until the worker or an operator reports the real cost, or
    the budget window ends.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from sidecar.core.budgets import Budgets, Shortage
from sidecar.core.context import Context
from sidecar.core.corrections import Charge, Corrections
from sidecar.core.costs import NOTHING, Cost
from sidecar.core.estimates import Estimates
from sidecar.core.jobs import Job
from sidecar.core.occurrence_rows import OccurrenceKey
from sidecar.core.ordering import Key
from sidecar.core.part import Part

# A run that requests a larger allowance may get a spare amount on top of what it needs. The spare amount is at most the
# remaining budget divided by SPARE_PART.
SPARE_PART = 4


class Share(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The amount that a run may spend from its budgets. Both amounts are totals, and ``granted`` includes ``spent``."""

    budgets: tuple[Key, ...] = ()
    granted: Cost = NOTHING
    spent: Cost = NOTHING

    @property
    def held(self) -> Cost:
        return self.granted - self.spent


NO_SHARE = Share()


class Spending(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._budgets, self._estimates = context.part(Budgets), context.part(Estimates)
        self._corrections = context.part(Corrections)

    def estimate(self, job: Job) -> Share:
        """Return the allowance that the job's next run would start with."""
        return Share(self._budgets.covering(job.tenant, job.spec.budget), self._estimates.next_run(job))

    def hold(self, share: Share, sign: int) -> None:
        """Reserve (``sign`` 1) or release (``sign`` -1) the unspent part of a run's allowance."""
        if share.budgets:
            self._budgets.reserve(share.budgets, share.held, sign)

    def extend(self, job: Key, before: Share, spent: Cost, needed: Cost, wanted: Cost) -> tuple[Share, Shortage | None]:
        """Charge a run's spending and try to extend its allowance.

        Return the new allowance, and the shortage if a cap prevented the extension to ``needed``.
        """
        share = self._exchange(before, self._report(job, before, spent))
        more = needed - share.granted
        # The run may already have spent all that it requests, which makes ``more`` 0. Check the budget for at least 1
        # unit anyway. Otherwise the check would always pass, and an exhausted budget would never stop the run.
        asked = needed - before.granted
        shortage = self._budgets.shortage(share.budgets, more.at_least(asked.at_most(Cost(1, 1))), share.held)
        if shortage is not None:
            unit = shortage.cap.unit
            return share, shortage if more.of(unit) else shortage._replace(need=asked.of(unit))
        spare = wanted - share.granted - more
        for row in self._budgets.rows(share.budgets):
            spare = spare.at_most((row.remaining(self._budgets.reserved(row.key)) - more) // SPARE_PART)
        return self._exchange(share, replace(share, granted=share.granted + more + spare)), None

    def _exchange(self, old: Share, new: Share) -> Share:
        self.hold(old, -1)
        self.hold(new, 1)
        return new

    def _report(self, job: Key, share: Share, spent: Cost) -> Share:
        self._budgets.charge(share.budgets, job, spent - share.spent)
        return Share(share.budgets, share.granted.at_least(spent), share.spent.at_least(spent))

    # ---- the end of a run ----------------------------------------------------------------------------------------

    def charge_ended_run(
        self, key: OccurrenceKey, share: Share, run: str, spent: Cost | None, *, succeeded: bool
    ) -> None:
        """Charge a run that its worker has ended. ``spent`` is the reported total, or None if there was no report."""
        job = key[:2]
        if spent is None:
            self._budgets.charge(share.budgets, job, share.held)
        else:
            share = self._report(job, share, spent)
        total = share.granted if spent is None else share.spent
        self._corrections.record(run, key, Charge(share.budgets, total, share.spent))
        if succeeded and (spent is not None or share.budgets):
            self._estimates.add_success(job, None if spent is None else share.spent)

    def charge_lost_run(self, key: OccurrenceKey, share: Share, run: str, session: str) -> None:
        self._budgets.charge(share.budgets, key[:2], share.held, in_doubt=True)
        charge = Charge(share.budgets, share.granted, share.spent)
        self._corrections.record(run, key, charge, in_doubt=share.held, lost_by=session)

    def job_gone(self, job: Key) -> None:
        self._estimates.job_gone(job)
        self._budgets.job_gone(job)
