"""The cost history of jobs, and the estimated cost of their next runs.

Rules
  * The estimate is the mean cost of the job's recent successful runs that reported a cost. The fallbacks are the job's
    own estimate, then the budget's default estimate, then a hundredth of the smallest cap. The mean is limited to the
    smallest cap, so that one expensive run cannot block a job forever.
  * An amount in doubt does not count toward the estimate.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from sidecar.core.budgets import Budgets
from sidecar.core.context import Context
from sidecar.core.costs import NOTHING, Cost, Unit
from sidecar.core.jobs import Job, Jobs
from sidecar.core.ordering import Key
from sidecar.core.part import Part
from sidecar.core.snapshot import Saved, Table

RECENT_MAX = 8
# If a run has no other cost estimate, its estimate is the smallest budget cap divided by this number.
DEFAULT_PART = 100


class JobCost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    job: Key
    total: Cost = NOTHING
    last: Cost = NOTHING
    recent: tuple[Cost, ...] = ()
    unreported: int = 0


JOB_COSTS = Table(25, list[JobCost], since=2)


class Estimates(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._budgets, self._jobs = context.part(Budgets), context.part(Jobs)
        self.costs = {row.job: row for row in context.stored.rows(JOB_COSTS)}

    def collect_state(self) -> Saved:
        return {JOB_COSTS: list(self.costs.values())}

    def history(self, job: Key) -> JobCost:
        return self.costs.get(job) or JobCost(job)

    def next_run(self, job: Job) -> Cost:
        """Return the estimated cost of the job's next run."""
        budgets = self._budgets.rows(self._budgets.covering(job.tenant, job.spec.budget))
        known = self.history((job.tenant, job.name))
        stated = [Cost(job.spec.estimated_cost_micros, job.spec.estimated_tokens)]
        stated += [row.spec.default_estimate for row in budgets]

        def of(unit: Unit) -> int:
            caps = [cap.amount for row in budgets for cap in row.spec.caps if cap.unit is unit]
            if known.recent:
                amount = min([sum(each.of(unit) for each in known.recent) // len(known.recent), *caps])
            else:
                amount = next((each.of(unit) for each in stated if each.of(unit)), min(caps or [0]) // DEFAULT_PART)
            # An estimate of 0 would fit even into an exhausted budget, so estimate at least 1 if there is a cap.
            return max(amount, 1) if caps else amount

        return Cost(of(Unit.USD_MICROS), of(Unit.TOKENS))

    def add_cost(self, job: Key, more: Cost, of_run: Cost) -> None:
        """Add ``more`` to the job's total, if the job still exists. ``of_run`` is the whole cost of the run."""
        if more and job in self._jobs.table:
            known = self.history(job)
            self.costs[job] = replace(known, total=known.total + more, last=of_run)

    def add_success(self, job: Key, spent: Cost | None, in_doubt: Cost) -> None:
        """Record the cost of a successful run. ``spent`` is None if the run reported no cost."""
        if job not in self._jobs.table or (in_doubt and spent == in_doubt):
            return
        if spent is not None and in_doubt:
            # A unit that is wholly in doubt keeps its estimate. Counting it as 0 would make the job free in that unit.
            certain, before = spent - in_doubt, self.next_run(self._jobs.table[job])
            spent = Cost(*(certain.of(unit) or min(before.of(unit), in_doubt.of(unit)) for unit in Unit))
        known = self.history(job)
        if spent is None:
            self.costs[job] = replace(known, unreported=known.unreported + 1)
        else:
            self.costs[job] = replace(known, recent=(*known.recent, spent)[-RECENT_MAX:], unreported=0)

    def job_gone(self, job: Key) -> None:
        self.costs.pop(job, None)
