"""The last checks before a run starts: its approval, then its budgets.

Rules
  * A run starts only if its estimated cost fits into every budget that covers it. An occurrence that fails a check is
    set aside, so it does not block other jobs.
  * After a budget stopped an attempt, the need that it reported replaces the estimate, which covers a whole run.
  * If the budget has enough left but other runs have reserved it, the occurrence waits for those runs to end. It waits
    until its starting deadline, whatever the budget's policy.
  * If the budget is spent, its policy applies: skip, wait or ask. For a waiting occurrence, the starting deadline
    counts from the start of the next budget window, unless the run costs more than any window allows. Accepted work
    (such as a trigger or a backfill) is never skipped: it waits instead.
  * A job that names a missing budget does not run, because a typo must not remove a spending cap.
  * An occurrence that has used up its job's own cap fails before any of these checks (run_caps.py).

Terms
  * ``question`` is an open approval request (``ApprovalRequest``).
  * ``wait.spent`` is true if the budget is exhausted, and false if other runs have only reserved what is left.
  * ``may_exceed`` lists the budgets that an approver has allowed the next attempt to exceed.
  * An occurrence's ``steps`` are its timeline entries, not the stored steps of its handler.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from itertools import chain, takewhile

from msgspec.structs import replace

from sidecar.core.extensions.approvals.actions import Actions
from sidecar.core.extensions.approvals.approvals import Approvals
from sidecar.core.extensions.budgets import run_caps
from sidecar.core.extensions.budgets.budgets import Budgets, Shortage
from sidecar.core.extensions.budgets.estimates import Estimates
from sidecar.core.extensions.budgets.portions import total
from sidecar.core.extensions.budgets.run_costs import RunCosts
from sidecar.core.extensions.budgets.specification import WhenSpent
from sidecar.core.extensions.budgets.spending import Spending
from sidecar.core.extensions.notifications.blocked_jobs import BlockedJobs
from sidecar.core.extensions.notifications.budget_alerts import BudgetAlerts
from sidecar.core.jobs import reasons
from sidecar.core.jobs.interfaces import StartChecks
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import WaitCause, Waiting, Why
from sidecar.core.jobs.runs.commands import ActionRequest
from sidecar.core.jobs.runs.starts import RunStarts
from sidecar.core.jobs.waits import Wait, Waiter
from sidecar.core.kernel.allowances import NO_ALLOWANCE, Allowance
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import UNCAPPED, Cost, Unit
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Rejected


class Gates(Part, StartChecks):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._occurrences = context.part(Occurrences)
        self._approvals = context.part(Approvals)
        self._budgets = context.part(Budgets)
        self._spending = context.part(Spending)
        self._estimates = context.part(Estimates)
        self._starts = context.part(RunStarts)
        self._blocked_jobs = context.part(BlockedJobs)
        self._budget_alerts = context.part(BudgetAlerts)
        self._actions = context.part(Actions)
        self._costs = context.part(RunCosts)

    def review(self, row: Occurrence, job: Job) -> None:
        self._approvals.review(row, job)

    def on_review_timeout(self, row: Occurrence) -> None:
        self._approvals.on_timeout(row)

    def undecided(self, row: Occurrence, requests: Iterable[ActionRequest]) -> list[ActionRequest]:
        return self._actions.undecided(row, requests)

    def ask(self, row: Occurrence, job: Job, requests: list[ActionRequest]) -> str:
        return self._actions.ask(row, job, requests)

    def approved_effects(self, row: Occurrence) -> list[str]:
        return [each.effect for each in self._actions.decisions(row) if each.approved and each.effect]

    def is_only_rejected(self, row: Occurrence) -> bool:
        return self._actions.is_only_rejected(row)

    def find_claim(self, row: Occurrence, key: str) -> Rejected | None:
        return self._actions.claims.find(row, key)

    def is_over_cap(self, row: Occurrence, job: Job) -> bool:
        return run_caps.exhausted_unit(job.spec, row) is not None

    def admit(self, row: Occurrence, job: Job) -> Allowance | None:
        """Return the budget allowance for the run, or None if the occurrence must wait or has ended."""
        unit = run_caps.exhausted_unit(job.spec, row)
        if unit is not None:
            self._fail_over_cap(row, job, unit)
            return None

        needs_approval = self._approvals.review(row, job)
        if needs_approval:
            return None

        budget_name = job.spec.budget
        if budget_name and not self._budgets.keys_for_name(job.tenant, budget_name):
            # The job waits for its missing budget, because a mistyped name must not remove a spending cap.
            self._occurrences.set_aside(row, Wait(budget=(job.tenant, budget_name)), self._start_by_ms(row, job))
            self._blocked_jobs.on_budget_blocked(job, row, None)
            return None

        cap = run_caps.remaining(job.spec, row)
        allowance = self._spending.estimate(job) if self._budgets.table else NO_ALLOWANCE
        if not allowance.budgets:
            return NO_ALLOWANCE if cap == UNCAPPED else Allowance(cap=cap)

        granted = self._amount_to_reserve(row, estimate=allowance.granted).at_most(cap)
        # Even a run that reserves nothing may need its budgets to have something left.
        need = granted.at_least(self._estimates.least_to_start((job.tenant, job.name), job.spec))
        enforced_budgets = (key for key in allowance.budgets if key not in row.may_exceed)
        shortage = self._budgets.shortage(job.tenant, enforced_budgets, need)
        if shortage is None:
            return replace(allowance, granted=granted, cap=cap)
        self._stop(row, job, shortage, Wait(budget=shortage.budget.key, need=need, spent=shortage.is_spent))
        return None

    def _amount_to_reserve(self, row: Occurrence, estimate: Cost) -> Cost:
        """Return the need that the last attempt reported when a budget stopped it, or else the job's estimate."""
        if row.may_exceed:
            return row.needed  # An approval to exceed a budget covers only the amount that was requested.
        if self._context.has(Feature.EXACT_NEEDS):
            return row.needed.filled_from(estimate)
        return estimate.at_least(row.needed)

    def _fail_over_cap(self, row: Occurrence, job: Job, unit: Unit) -> None:
        """Fail an occurrence that has used up its job's cap, and note whether an unconfirmed cost is the cause."""
        booked = total(each.booked for each in self._costs.unconfirmed_of(row))
        error = run_caps.describe_exhaustion(unit, job.spec, row, booked)
        if self._context.has(Feature.CAP_CAUSES):
            missing = run_caps.missing_to_start(unit, job.spec, row)
            row = replace(row, capped_by_unconfirmed=run_caps.settling_helps(unit, missing, booked))
        self._occurrences.end(row, OccurrenceState.FAILED, Why.OVER_CAP, error=error)

    def _stop(self, row: Occurrence, job: Job, shortage: Shortage, wait: Wait) -> None:
        """Apply the policy of a budget that has too little left: skip the occurrence, ask a person, or wait."""
        # If other runs have merely reserved the amount, they may release it, so the occurrence always waits.
        policy = shortage.budget.spec.when_spent if wait.spent else WhenSpent.WAIT
        if wait.spent:
            self._budget_alerts.on_blocked(shortage)
            self._blocked_jobs.on_budget_blocked(job, row, shortage)
        if policy is WhenSpent.SKIP and not self._occurrences.is_accepted(row):
            self._budgets.count_skipped(shortage.budget.key)
            self._occurrences.end(row, OccurrenceState.SKIPPED, reasons.write(Why.OVER_BUDGET, shortage.text))
        elif policy is WhenSpent.ASK:
            self._approvals.ask_to_exceed(row, job, wait, shortage.text)
        else:
            self._wait_for_budget(row, job, shortage, wait)

    def _wait_for_budget(self, row: Occurrence, job: Job, shortage: Shortage, wait: Wait) -> None:
        by_ms = self._start_by_ms(row, job)
        if wait.spent and shortage.can_ever_fit:
            # The run can start in the next window, so its deadline counts from then.
            by_ms = max(by_ms, self._cluster_ms(shortage.ends_wall_ms) + job.spec.starting_deadline_ms)
        is_new_wait = row.steps[-1].what != Why.OVER_BUDGET
        if is_new_wait:
            row = self._occurrences.with_timeline_entry(row, Why.OVER_BUDGET.value, reason=shortage.text)
        self._occurrences.set_aside(row, wait, by_ms)

    def _start_by_ms(self, row: Occurrence, job: Job) -> int:
        """Return the deadline of a wait for a budget: the row's starting deadline, or a new one if it has none.

        With ``awaits_report``, the row has only the short deadline of its wait for the previous run.
        """
        if row.has_deadline and not row.awaits_report:
            return row.start_by_ms
        return self._context.now_ms + self._occurrences.starting_deadline_ms(row, job)

    def _cluster_ms(self, wall_ms: int) -> int:
        return self._context.now_ms + wall_ms - self._context.stamp.wall_ms

    def waits_for(self, tenant: str, wait: Wait) -> Waiting:
        if wait.question is not None:
            return Waiting(WaitCause.APPROVAL, wait.question.text, wait.question.approval)
        assert wait.budget is not None, "it waits for nothing"
        shortage = self._budgets.shortage(tenant, [wait.budget], wait.need)
        if shortage is not None:
            return Waiting(WaitCause.BUDGET, shortage.text)
        # No cap is short now, so there are no amounts to show. The budget may also be missing.
        if wait.budget in self._budgets.table:
            return Waiting(WaitCause.BUDGET)
        _, name = wait.budget
        return Waiting(WaitCause.BUDGET, f"there is no budget {name}")

    # ---- resuming occurrences that wait for a budget -----------------------------------------------------------------

    def next_deadline_ms(self) -> int | None:
        """Return the cluster time of the next budget window, or None if no occurrence waits for a budget."""
        if self._occurrences.budget_waiters and self._budgets.table:
            return self._cluster_ms(self._budgets.until_wall_ms)
        return None

    def after_request(self) -> None:
        """Resume the occurrences whose budget has changed.

        When a new budget window starts or the budget is redefined, all waiting occurrences resume together and start in
        the usual order. When a run ends, they resume one at a time, because the freed amount may be enough for only one
        of thousands.
        """
        budgets = self._budgets
        if self._occurrences.swept_budgets:
            budgets.changed |= self._occurrences.swept_budgets
            self._occurrences.swept_budgets = {}
        if not (budgets.changed or budgets.renewed):
            return
        waiters = self._occurrences.budget_waiters
        renewed = dict.fromkeys(waiters) if budgets.affects_all else budgets.renewed
        changed, redefined = budgets.changed, {} if budgets.affects_all else budgets.redefined
        budgets.changed, budgets.renewed, budgets.redefined, budgets.affects_all = {}, {}, {}, False
        for key in sorted(renewed):
            for waiter in sorted(chain(*waiters.get(key, {}).values())):
                self._reopen(self._occurrences.table[waiter.key])
        # The jobs of a redefined budget may wait for another one, with an estimate or a parent that has changed.
        for job in chain.from_iterable(map(budgets.named_by.to, redefined if waiters else ())):
            for row in self._occurrences.special(job):
                self._reopen(row)
        for key in sorted(changed):
            if key in waiters and key in budgets.table and key not in renewed:
                self._reopen_fitting(key)

    def _reopen(self, row: Occurrence) -> None:
        """Resume an occurrence if it waits for a budget, unless its request to exceed that is still needed."""
        wait = row.wait
        if wait is None or wait.budget is None or self._occurrences.is_ending(row):
            return
        would_ask_again = wait.question is not None and any(
            budget.spec.when_spent is WhenSpent.ASK and not wait.need.fits(budget.remaining())
            for budget in self._budgets.seen_by(row.tenant, [wait.budget])
        )
        if not would_ask_again:
            self._occurrences.resume(row)

    def _reopen_fitting(self, key: Key) -> None:
        """Resume a budget's waiters in order, starting each before checking whether enough is left for the next."""
        (budget,) = self._budgets.rows([key])
        left: dict[str, tuple[Cost, Cost]] = {}  # by tenant: what is unspent, and what is not reserved either

        def resumes(waiter: Waiter) -> bool:
            # Thousands more may follow, so the queue waits until the sweep has removed this one.
            if self._occurrences.is_ending(self._occurrences.table[waiter.key]):
                return False
            tenant = waiter.key[0]
            if tenant not in left:
                seen = budget.seen_by(tenant)
                left[tenant] = seen.remaining(), seen.remaining(self._budgets.reserved(key))
            unspent, free = left[tenant]
            if waiter.wait.need.fits(free):
                return True
            # A budget that is spent and one that is only reserved by other runs have different rules. If the budget has
            # changed from one case to the other, ``admit`` must decide again.
            is_spent = not waiter.wait.need.fits(unspent)
            return is_spent != waiter.wait.spent

        # Starts only reduce what is free, so once a waiter stays, the rest of its queue stays too.
        # A queue has the waiters with the same tenant and need. It is copied, because a resumed waiter leaves it.
        queues = self._occurrences.budget_waiters[key].values()
        candidates_by_queue = [takewhile(resumes, queue.copy()) for queue in queues if resumes(queue[0])]
        for waiter in heapq.merge(*candidates_by_queue):
            # Check again, because the merge reads ahead of the starts.
            if resumes(waiter):
                self._occurrences.resume(self._occurrences.table[waiter.key])
                self._starts.assign()
                left.clear()  # A start changes the reservations.
