"""The cost history of jobs, and the estimated cost of their next runs.

Rules
  * Each unit (money, model tokens) is estimated separately. The estimate is the mean cost of the job's recent
    successful runs that reported a cost. The fallbacks are the job's own estimate, then the budget's default estimate,
    then a *guess*: a hundredth of the smallest cap. The mean is limited to the smallest cap, so that one expensive run
    cannot block a job forever. No estimate exceeds the job's own cap (run_caps.py).
  * An unconfirmed amount does not count toward the estimate.
  * A guess applies only to a job that names a budget or has reported a cost. The runs of any other job reserve nothing,
    and so are charged nothing. Such a run must extend its allowance before its first paid call, which keeps that call
    within the caps, and unconfirmed if the run is lost. It starts only if its budgets have something left.
  * The runs of a free job reserve nothing either, and start even if a budget is exhausted. If the last one had a cost
    after all, the next one starts only if its budgets have something left in that unit.
  * A run that reserved nothing may turn out to have a cost, but report it in only one unit. The guess then applies to
    the other unit (``fallback``), unless the job is free.

Terms
  * A *free* job is one that an operator has declared to cost nothing. ``despite_free`` is the cost of its last run.
  * ``in_doubt`` is the unconfirmed part of a cost, which may not have been billed. ``causes`` gives the reasons.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.extensions.budgets.budgets import Budget, Budgets
from sidecar.core.extensions.budgets.run_caps import cap_of
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.specification import JobSpec
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import NOTHING, Cost, Unit
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Saved, Table

RECENT_MAX = 8
# If a run has no other cost estimate, its estimate is the smallest budget cap divided by this number.
DEFAULT_PART = 100


class JobCost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    job: Key
    total: Cost = NOTHING
    last: Cost = NOTHING
    recent: tuple[Cost, ...] = ()
    unreported: int = 0
    # The cost of the last run, if the job was declared free.
    despite_free: Annotated[Cost, Since(Feature.COST_LEDGER)] = NOTHING
    # The ids of the runs behind the last entries of ``recent``. Entries from before COST_LEDGER have none.
    recent_runs: Annotated[tuple[str, ...], Since(Feature.COST_LEDGER)] = ()
    # The sum of the amounts by which corrections have lowered ``total``.
    refunded: Annotated[Cost, Since(Feature.COST_LEDGER)] = NOTHING


JOB_COSTS = Table(25, list[JobCost], since=Feature.BUDGETS)


class Estimates(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._budgets = context.part(Budgets)
        self._jobs = context.part(Jobs)
        self.costs = {row.job: row for row in context.stored.rows(JOB_COSTS)}

    def collect_state(self) -> Saved:
        return {JOB_COSTS: list(self.costs.values())}

    def history(self, job: Key) -> JobCost:
        return self.costs.get(job) or JobCost(job)

    def next_run(self, job: Key, spec: JobSpec) -> Cost:
        """Return the estimated cost of the job's next run, which that run reserves when it starts."""
        if spec.free:
            return NOTHING
        tenant, _ = job
        budgets = self._budgets.rows(self._budgets.covering(tenant, spec.budget))
        known = self.history(job)
        stated = Cost(spec.estimated_cost_micros, spec.estimated_tokens)
        # A job that names no budget and has never reported a cost probably makes no paid calls, so it gets no guess.
        is_known_to_spend = bool(spec.budget or known.total)
        may_guess = is_known_to_spend or not self._context.has(Feature.COST_LEDGER)
        usd_micros = _estimate_in(Unit.USD_MICROS, budgets, known.recent, stated, may_guess=may_guess)
        tokens = _estimate_in(Unit.TOKENS, budgets, known.recent, stated, may_guess=may_guess)
        return Cost(usd_micros, tokens).at_most(cap_of(spec))

    def least_to_start(self, job: Key, spec: JobSpec) -> Cost:
        """Return the amount that the job's budgets must have left even for a run that reserves nothing."""
        if not self._context.has(Feature.COST_LEDGER):
            return NOTHING
        budgets = self._budgets.rows(self._budgets.covering(job[0], spec.budget))
        usd_micros = 1 if _caps(budgets, Unit.USD_MICROS) else 0
        tokens = 1 if _caps(budgets, Unit.TOKENS) else 0
        least = Cost(usd_micros, tokens)
        # A free job needs nothing, except in the units in which its last run had a cost after all.
        return least.at_most(self.history(job).despite_free) if spec.free else least

    def is_free(self, job: Key) -> bool:
        return job in self._jobs.table and self._jobs.table[job].spec.free

    def fallback(self, keys: Iterable[Key], granted: Cost) -> Cost:
        """Return a default estimate for each unit that the budgets cap and in which nothing is ``granted``, else 0."""
        if not self._context.has(Feature.COST_LEDGER):
            return NOTHING
        budgets = self._budgets.rows(keys)
        return Cost(_fallback_in(Unit.USD_MICROS, budgets, granted), _fallback_in(Unit.TOKENS, budgets, granted))

    def add_cost(self, job: Key, more: Cost, of_run: Cost) -> None:
        """Add ``more`` to the job's total, if the job still exists. ``of_run`` is the whole cost of the run."""
        if more and job in self._jobs.table:
            known = self.history(job)
            self.costs[job] = replace(known, total=known.total + more, last=of_run)
        # If the job is declared free, remember what its last run has cost anyway. A run without a cost clears that.
        if job in self.costs:
            despite_free = of_run if self._jobs.table[job].spec.free else NOTHING
            self.costs[job] = replace(self.costs[job], despite_free=despite_free)

    def add_success(self, job: Key, run: str, spent: Cost | None, in_doubt: Cost) -> None:
        """Record the cost of a successful run. ``spent`` is None if the run reported no cost."""
        is_all_unconfirmed = bool(in_doubt) and spent == in_doubt
        if job not in self._jobs.table or is_all_unconfirmed:
            return
        if spent is not None and in_doubt:
            # Count only the confirmed cost. If none of a unit is confirmed, 0 would make the job look free in that
            # unit, so count the current estimate instead, up to the unconfirmed amount.
            confirmed = spent - in_doubt
            estimate = self.next_run(job, self._jobs.table[job].spec)
            spent = confirmed.filled_from(estimate.at_most(in_doubt))

        known = self.history(job)
        if spent is None:
            self.costs[job] = replace(known, unreported=known.unreported + 1)
        else:
            self._add_recent(replace(known, unreported=0), run, spent)

    def _add_recent(self, known: JobCost, run: str, spent: Cost) -> None:
        runs = (*known.recent_runs, run)[-RECENT_MAX:] if self._context.has(Feature.COST_LEDGER) else ()
        self.costs[known.job] = replace(known, recent=(*known.recent, spent)[-RECENT_MAX:], recent_runs=runs)

    def correct_total(self, job: Key, before: Cost, after: Cost, *, is_last: bool) -> None:
        """Change the cost of one run in the job's total. ``is_last`` is true if no later run has had a cost."""
        known = self.history(job)
        total = known.total - before + after
        decrease = (before - after).at_most(known.total)
        refunded = known.refunded + decrease
        if is_last:
            # ``despite_free`` is the cost of a free job's latest run. If it is empty although this run had a cost, a
            # later run without a cost has cleared it, and it must stay empty.
            was_free_again = bool(before) and not known.despite_free
            still_counts = self._jobs.table[job].spec.free and not was_free_again
            known = replace(known, last=after, despite_free=after if still_counts else NOTHING)
        self.costs[job] = replace(known, total=total, refunded=refunded)

    def correct_success(
        self, job: Key, run: str, certain: Cost, amounts: Mapping[Unit, int], *, succeeded: bool
    ) -> None:
        """Apply an operator's ``amounts`` to the recent costs from which the job's estimate is computed.

        A recent success is added if it was left out because its cost was unknown. ``certain`` is its confirmed cost.
        """
        known = self.history(job)
        if run in known.recent_runs:
            recent = list(known.recent)
            # Count from the end, because the first entries of ``recent`` may have no run id.
            at = known.recent_runs.index(run) - len(known.recent_runs)
            recent[at] = recent[at].replacing(amounts)
            self.costs[job] = replace(known, recent=tuple(recent))
        elif succeeded and _is_recent(run, known):
            # A unit that is still unknown keeps its estimate.
            before = self.next_run(job, self._jobs.table[job].spec)
            spent = certain.filled_from(before)
            self._add_recent(known, run, spent.replacing(amounts))

    def on_job_removed(self, job: Key) -> None:
        self.costs.pop(job, None)


def _is_recent(run: str, known: JobCost) -> bool:
    """Return whether a run is new enough to count in the estimate. Its id is "r" and its fencing token."""
    if len(known.recent_runs) < RECENT_MAX:
        return True
    oldest = known.recent_runs[0]
    return int(run[1:]) > int(oldest[1:])


def _caps(budgets: Sequence[Budget], unit: Unit) -> list[int]:
    amounts = []
    for row in budgets:
        for cap in row.spec.caps:
            if cap.unit is unit:
                amounts.append(cap.amount)
    return amounts


def _default_estimate(budgets: Sequence[Budget], unit: Unit) -> int:
    for row in budgets:
        if amount := row.spec.default_estimate.of(unit):
            return amount
    return 0


def _guess(budgets: Sequence[Budget], unit: Unit) -> int:
    """Return the estimate of last resort: a small part of the smallest cap, or 0 if the unit has no cap."""
    caps = _caps(budgets, unit)
    return max(1, min(caps) // DEFAULT_PART) if caps else 0


def _estimate_in(
    unit: Unit, budgets: Sequence[Budget], recent: Sequence[Cost], stated: Cost, *, may_guess: bool
) -> int:
    """Estimate a run's cost from recent runs, or else from the job's or a budget's estimate, or else by a guess."""
    caps = _caps(budgets, unit)
    if recent:
        mean = sum(each.of(unit) for each in recent) // len(recent)
        amount = min([mean, *caps])  # One expensive run must not block the job forever.
        # An estimate of 0 would fit even into an exhausted budget, so estimate at least 1 if there is a cap.
        return max(amount, 1) if caps else amount

    configured = stated.of(unit) or _default_estimate(budgets, unit)
    if configured:
        return configured
    return _guess(budgets, unit) if may_guess else 0


def _fallback_in(unit: Unit, budgets: Sequence[Budget], granted: Cost) -> int:
    """Return the amount to assume in a capped unit in which nothing is granted, or 0 for any other unit."""
    if granted.of(unit) or not _caps(budgets, unit):
        return 0
    return _default_estimate(budgets, unit) or _guess(budgets, unit)
