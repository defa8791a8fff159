"""Corrections of the costs of ended runs.

Rules
  * An operator can set the cost of any run that has a row (run_costs.py) or appears in the timeline of an occurrence,
    up or down and repeatedly. A unit that the operator omits does not change, and stays unconfirmed if it was.
  * An active run cannot be corrected, because its worker's next report would undo the correction.
  * A session can settle only a run that it has lost, only once, and not after an operator. It cannot lower what it had
    reported.
  * A correction changes only the budget windows that were charged (portions.py). It also changes the costs of the
    occurrence and the job, the job's estimate, and what is left of the occurrence's own cap (run_caps.py).

Terms
  * A run is *lost* if its worker never reported its end. Its whole allowance is then charged, until it is *settled*.
  * ``booked`` is the cost that counts in the budgets. ``reported`` is the part of it that also counts for the
    occurrence and the job.
  * ``in_doubt`` is the unconfirmed part of a cost, which may not have been billed. ``causes`` gives the reasons.
  * An occurrence's ``steps`` are its timeline entries, not the stored steps of its handler.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.extensions.budgets.budgets import Budgets
from sidecar.core.extensions.budgets.commands import SettleRun
from sidecar.core.extensions.budgets.estimates import Estimates
from sidecar.core.extensions.budgets.portions import Booked, Portion
from sidecar.core.extensions.budgets.run_costs import Charge, Correction, RunCost, RunCosts
from sidecar.core.extensions.budgets.specification import Window
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.long_histories import ORDINARY_ROWS
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey, OccurrenceState, row_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import NOTHING, Causes, Cost, Unit
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Reason, Rejected, RunCorrected


class Corrections(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._budgets = context.part(Budgets)
        self._estimates = context.part(Estimates)
        self._jobs = context.part(Jobs)
        self._occurrences = context.part(Occurrences)
        self._costs = context.part(RunCosts)

    def handlers(self) -> Handlers:
        return {SettleRun: self.settle}

    def record(
        self,
        run: str,
        key: OccurrenceKey,
        charge: Charge,
        *,
        in_doubt: Cost = NOTHING,
        causes: Causes = (),
        lost_by: str = "",
    ) -> None:
        """Record an ended run, and add its reported cost to its occurrence and its job.

        The caller has charged the budgets with ``charge.total``, of which ``in_doubt`` is provisional. ``lost_by`` is
        the session that held the run, if the run was lost.
        """
        job = key[:2]
        self._count_in_occurrence(key, NOTHING, charge.reported)
        self._estimates.add_cost(job, more=charge.reported, of_run=charge.reported)
        row = RunCost(run, lost_by, key, charge, self._context.revision, self._context.stamp.wall_ms)
        if not self._context.has(Feature.COST_LEDGER):
            # Without the feature, only a lost run can be corrected, so no other run needs a row.
            if lost_by and charge.budgets:
                self._costs.put(row)
            return

        # If the handler reports costs, a later attempt without a report has only replayed, and is free (spending.py).
        handler_reports_costs = bool(charge.reported)
        if not handler_reports_costs and lost_by and self._context.has(Feature.FREE_REPLAYS):
            # The run may have been lost before its first report, so judge by the job's recent runs.
            handler_reports_costs = bool(self._estimates.history(job).recent)
        if handler_reports_costs:
            self._note_reports_costs(key)

        # Store which budget windows hold the cost, including those of budgets that no longer cover the run.
        charged = self._budgets.portions.take(run)
        charged_budgets = [budget for budget, _ in charged]
        budgets = tuple(dict.fromkeys((*charge.budgets, *charged_budgets)))
        if not budgets and not charge.total:
            return
        portions = _partial_portions(budgets, charged, whole=Booked(charge.total, in_doubt, causes))
        charge = replace(charge, budgets=budgets)
        row = replace(row, charge=charge, doubt=in_doubt, portions=portions, lost=bool(lost_by), causes=causes)
        self._costs.put(row)
        self._count_lost(key, NOTHING, row.lost_allowance)

    def _note_reports_costs(self, key: OccurrenceKey) -> None:
        row = self._occurrences.table.get(key)
        if row is not None and not row.reports_costs:
            self._occurrences.put_costs(replace(row, reports_costs=True))

    def settle(self, command: SettleRun) -> Done | RunCorrected | Rejected:
        """Set the cost of an ended run, from the late report of a session that lost it or from an operator."""
        is_from_operator = not command.session
        if not is_from_operator or not self._context.has(Feature.COST_LEDGER):
            return self._settle_lost(command)
        row = self._costs.get(command.tenant, command.run) or self._find_in_history(command)
        if isinstance(row, Rejected):
            return row
        return self._correct(row, _amounts_of(command, row))

    def _settle_lost(self, command: SettleRun) -> Done | Rejected:
        """Replace the allowance that a lost run was charged with its actual cost. This is possible only once."""
        row = self._costs.get(command.tenant, command.run)
        facts = (("run", command.run),)
        # A row names a session only while it is lost and unsettled. An operator's command names none.
        if row is None or not row.session:
            message = f"run {command.run} has no cost in doubt: it was not lost under a budget, or it is settled"
            return Rejected(reason=Reason.RUN_NOT_FOUND, message=message, facts=facts)
        if command.session not in ("", row.session):
            return Rejected(reason=Reason.RUN_STALE, message=f"run {row.run} belonged to another session", facts=facts)

        # Earlier reports stand: neither the total, nor its confirmed or its unconfirmed part, can fall.
        total = command.spent.at_least(row.reported)
        confirmed_before = row.booked.certain
        unconfirmed_before = row.reported - confirmed_before
        in_doubt = command.in_doubt.at_least(unconfirmed_before).at_most(total - confirmed_before)
        causes = command.causes or row.booked.causes
        if not in_doubt:
            causes = ()

        self._rebook(row, Correction(Booked(total, in_doubt, causes), total))
        self._count_in_occurrence(row.occurrence, row.reported, total)
        self._estimates.add_cost(row.job_key, total - row.reported, total)
        # The handler does report costs, so a later attempt without a report is free (spending.py).
        if total and self._context.has(Feature.FREE_REPLAYS):
            self._note_reports_costs(row.occurrence)
        return Done(revision=self._context.revision)

    def _find_in_history(self, command: SettleRun) -> RunCost | Rejected:
        """Find an ended run in the occurrences' timelines, and return an empty cost row for it, or a rejection.

        A run that had neither a cost nor a budget has no stored row, but an operator can still give it a cost.
        """
        run = command.run
        facts = (("run", command.run),)
        skips_extra = Feature.LONG_HISTORIES <= self._context.level < Feature.SEALED_ROWS
        for row in self._occurrences.without_extra(command.tenant) if skips_extra else self._occurrences.table.values():
            if row.tenant != command.tenant:
                continue
            if row.run == run and row.state is OccurrenceState.RUNNING:
                message = f"run {run} is still running: settle it after it has ended, or interrupt it first"
                return Rejected(reason=Reason.RUN_ACTIVE, message=message, facts=facts)
            entries = [step for step in row.steps if step.run == run]
            if not entries:
                continue
            ended_wall_ms = entries[-1].wall_ms
            upgraded_wall_ms = self._context.feature.wall_ms
            if ended_wall_ms < upgraded_wall_ms:
                message = (
                    f"run {run} ended before the cluster's upgrade was finished, so it is not known which budget "
                    "windows hold its cost: raise the budget instead"
                )
                return Rejected(reason=Reason.RUN_NOT_FOUND, message=message, facts=facts)
            return RunCost(run, "", row_key(row), Charge(), self._context.revision, ended_wall_ms, doubt=NOTHING)
        message = f"tenant {command.tenant} has no run {run} in its history: check the run id and the tenant"
        if skips_extra:
            message += f". A run without a cost or a budget is found only in a job's last {ORDINARY_ROWS} successes"
        return Rejected(reason=Reason.RUN_NOT_FOUND, message=message, facts=facts)

    def _correct(self, row: RunCost, amounts: dict[Unit, int]) -> RunCorrected:
        """Set a run's cost to an operator's ``amounts``, which confirms these units, and update all derived totals."""
        before = row.booked
        key = row.occurrence
        # Only a unit that the operator has omitted can stay unconfirmed.
        in_doubt = before.in_doubt.replacing(dict.fromkeys(amounts, 0))
        after = Booked(before.spent.replacing(amounts), in_doubt, before.causes if in_doubt else ())
        reported = row.reported.replacing(amounts)

        self._rebook(row, Correction(after, reported))
        self._count_in_occurrence(key, row.reported, reported)
        if self._has_job(row):
            self._correct_job(row, reported, amounts)
            self._release_waiting(row, row.reported - reported)
        return RunCorrected(job=key[1], before=before.spent, after=after.spent, revision=self._context.revision)

    def _rebook(self, row: RunCost, correction: Correction) -> None:
        """Store a correction, and apply it to the charged budget windows. The session can no longer settle."""
        new = replace(row, session="", correction=correction)
        changes = {
            budget: [(row.held_by(budget, window), new.held_by(budget, window)) for window in Window]
            for budget in row.charge.budgets
        }
        tenant, name, _, _ = row.occurrence
        if not self._has_job(row) and self._context.has(Feature.COST_LEDGER):
            name = ""  # A later job of the same name must not get the correction.
        job = (tenant, name)
        self._budgets.correct(changes, job, row.revision, row.booked.spent, correction.booked.spent)
        self._costs.put(new)
        self._count_lost(row.occurrence, row.lost_allowance, new.lost_allowance)

    def _has_job(self, row: RunCost) -> bool:
        """Return whether the run's job still exists, and is not a later job of the same name."""
        job = self._jobs.table.get(row.job_key)
        return job is not None and job.created_wall_ms <= row.wall_ms

    def _count_in_occurrence(self, key: OccurrenceKey, before: Cost, after: Cost) -> None:
        """Change one run's part of its occurrence's cost from ``before`` to ``after``."""
        row = self._occurrences.table.get(key)
        if row is not None and before != after:
            self._occurrences.put_costs(replace(row, cost=row.cost - before + after))

    def _count_lost(self, key: OccurrenceKey, before: Cost, after: Cost) -> None:
        """Change the amount that the occurrence's lost runs may have spent unreported (run_caps.py)."""
        row = self._occurrences.table.get(key)
        if row is not None and before != after:
            self._occurrences.put_costs(replace(row, lost_allowance=row.lost_allowance - before + after))

    def _correct_job(self, row: RunCost, reported: Cost, amounts: dict[Unit, int]) -> None:
        """Apply a run's corrected cost to its job's total and to the estimate of the next run."""
        job = row.job_key
        occurrence = self._occurrences.table.get(row.occurrence)
        is_last = not any(each.reported for each in self._costs.ended_after(job, row.wall_ms))
        if sealed := self._occurrences.sealed.get(job):  # Only the most expensive of its later runs may have a row.
            is_last = is_last and sealed.last_success <= row.occurrence[2:]
        self._estimates.correct_total(job, row.reported, reported, is_last=is_last)
        succeeded = (
            occurrence is not None
            and occurrence.state is OccurrenceState.SUCCEEDED
            and _last_run(occurrence) == row.run
        )
        self._estimates.correct_success(job, row.run, row.booked.certain, amounts, succeeded=succeeded)

    def _release_waiting(self, row: RunCost, refunded: Cost) -> None:
        """After a refund, lower any need that included the wrong cost, and resume the job's waiters for budgets."""
        if not refunded:
            return
        for each in self._occurrences.special(row.job_key):
            # ``needed`` is the need that a run has reported for the next attempt, when a budget stopped it.
            if each.needed and _last_run(each) == row.run:
                needed = each.needed - refunded
                if self._context.has(Feature.EXACT_NEEDS):
                    # If the subtraction leaves 0, the need cannot have included the refunded cost, so keep the need.
                    needed = needed.filled_from(each.needed)
                each = replace(each, needed=needed)
                self._occurrences.put(each)
            if each.wait is not None and each.wait.budget is not None:
                self._occurrences.resume(each)


def _partial_portions(
    budgets: tuple[Key, ...], charged: dict[tuple[Key, Window], Booked], whole: Booked
) -> tuple[Portion, ...]:
    """Return the portions of the windows that were not charged the run's whole cost."""
    portions = []
    for budget in budgets:
        for window in Window:
            booked = charged.get((budget, window), Booked())
            if booked != whole:
                portions.append(Portion(budget, window, booked))
    return tuple(portions)


def _amounts_of(command: SettleRun, row: RunCost) -> dict[Unit, int]:
    """Return the new total of each unit that an operator's command sets."""
    has_exact_totals = command.usd_micros is not None or command.tokens is not None
    if not has_exact_totals:
        # ``spent`` cannot omit a unit, so 0 stands for the amount that the run has reported.
        return {unit: command.spent.of(unit) or row.reported.of(unit) for unit in Unit}
    stated = zip(Unit, (command.usd_micros, command.tokens), strict=True)
    return {unit: amount for unit, amount in stated if amount is not None}


def _last_run(row: Occurrence) -> str:
    return next((step.run for step in reversed(row.steps) if step.run), "")
