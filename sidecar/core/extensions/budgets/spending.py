"""The reservations and spending of runs.

Rules
  * When a run starts, it receives an ``Allowance`` equal to its estimated cost (estimates.py). The allowance
    is stored in the run's row.
  * A worker reports running totals, and a total never decreases, so nothing is counted twice. A reported cost is
    charged in full, even if it exceeds the allowance.
  * A cost is booked in the windows in which its report arrives. Until then it is part of the run's reservation, which
    counts in every window. A late report within the allowance therefore lets no window exceed its cap.
  * A cost is *unconfirmed* if it may not have been billed. It counts as spent until it is settled (corrections.py), but
    not toward the job's estimate. A report states which part of its total is unconfirmed, and why.
  * A run that is lost, or ends without reporting a cost, is charged its whole allowance. The unreported part is
    unconfirmed.
  * A run that ends without reporting a cost is free if an earlier attempt of its occurrence reported one. Its
    handler does report costs, so it has only reused stored results. Such a run does not change the job's estimate.
  * A run that stops to ask for approval costs only what it reports, as a deferred one does.

Terms
  * ``share`` is a run's ``Allowance``: ``granted`` is its total, and ``held`` is the unspent part, which is reserved.
  * A request for a larger allowance has two totals: ``needed`` to continue at all, and ``wanted`` if the budgets allow
    it.
  * ``in_doubt`` is the unconfirmed part of a cost, which may not have been billed. ``causes`` gives the reasons.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.extensions.budgets import unconfirmed
from sidecar.core.extensions.budgets.budgets import Budgets, Shortage
from sidecar.core.extensions.budgets.commands import ExtendAllowance
from sidecar.core.extensions.budgets.corrections import Corrections
from sidecar.core.extensions.budgets.estimates import Estimates
from sidecar.core.extensions.budgets.portions import Booked
from sidecar.core.extensions.budgets.run_costs import Charge
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import OccurrenceKey
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import EndCause
from sidecar.core.jobs.runs.rows import Run, RunEnd
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.allowances import NO_ALLOWANCE, Allowance
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import NOTHING, Causes, Cost
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key

# A run that requests a larger allowance may get a spare amount on top of what it needs. The spare amount is at most the
# remaining budget divided by SPARE_PART.
SPARE_PART = 4


class Spending(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._budgets = context.part(Budgets)
        self._estimates = context.part(Estimates)
        self._corrections = context.part(Corrections)
        self._occurrences = context.part(Occurrences)
        for run in context.part(Runs).table.values():
            self.on_run_started(run)

    def estimate(self, job: Job) -> Allowance:
        """Return the allowance that the job's next run would start with."""
        granted = self._estimates.next_run((job.tenant, job.name), job.spec)
        return Allowance(self._budgets.covering(job.tenant, job.spec.budget), granted)

    def hold(self, share: Allowance, sign: int) -> None:
        """Reserve (``sign`` 1) or release (``sign`` -1) the unspent part of a run's allowance."""
        if share.budgets:
            self._budgets.reserve(share.budgets, share.held, sign)

    def extend(
        self, job: Key, before: Allowance, command: ExtendAllowance, withdrawn: Cost
    ) -> tuple[Allowance, Shortage | None]:
        """Charge a run's spending and try to extend its allowance.

        Return the new allowance, and the shortage if a cap prevented the extension to ``needed``. ``withdrawn`` was
        reserved for the run until this request, in addition to ``before`` (coverage.py).
        """
        needed = command.needed
        tenant, _ = job

        report = Booked(command.spent, command.in_doubt, command.causes)
        charged = self._report(job, command.run, before, report, withdrawn)
        share = self._exchange(before, charged)

        more = needed - share.granted
        shortage = self._find_shortage(tenant, share, more, asked=needed - before.granted)
        if shortage is not None:
            return share, shortage

        granted = share.granted + more
        wanted = command.wanted
        if needed and not self._estimates.is_free(job):
            # The run has a cost, so also reserve an estimate in each capped unit in which it has nothing yet.
            wanted = wanted.at_least(self._estimates.fallback(share.budgets, granted))

        # Add a spare amount toward ``wanted``, but only a part of what the job's cap and each budget have left.
        spare = (wanted - granted).at_most((share.cap - granted) // SPARE_PART)
        for row in self._budgets.seen_by(tenant, share.budgets):
            left = row.remaining(self._budgets.reserved(row.key)) - more
            spare = spare.at_most(left // SPARE_PART)
        return self._exchange(share, replace(share, granted=granted + spare)), None

    def _find_shortage(self, tenant: str, share: Allowance, more: Cost, asked: Cost) -> Shortage | None:
        """Return a cap that cannot cover an extension of the allowance ``share``, or None.

        ``asked`` is the increase that the run has requested, and ``more`` is the part of it that is not spent yet.
        """
        # If the run has already spent the whole increase, ``more`` is 0 and would fit even into an exhausted budget,
        # which would then never stop the run. So require at least 1 in each unit that the run has asked for.
        minimum = asked.at_most(Cost(usd_micros=1, tokens=1))
        shortage = self._budgets.shortage(tenant, share.budgets, more.at_least(minimum), share.held)
        if shortage is None:
            return None
        unit = shortage.cap.unit
        if more.of(unit):
            return shortage
        # The message should state the requested amount instead of that minimum.
        return shortage._replace(need=asked.of(unit))

    def _exchange(self, old: Allowance, new: Allowance) -> Allowance:
        """Replace the reservation of the allowance ``old`` with that of ``new``, and return ``new``."""
        self.hold(old, -1)
        self.hold(new, 1)
        return new

    def _report(self, job: Key, run: str, share: Allowance, report: Booked, withdrawn: Cost = NOTHING) -> Allowance:
        """Charge the budgets with the increase since the run's last report, and return the updated allowance."""
        more = report.spent - share.spent
        # Only the increase can be unconfirmed, because a cost that was confirmed stays so.
        doubt = (report.in_doubt - share.in_doubt).at_most(more)
        # The report counts its causes for the whole run, so subtract those that are already booked.
        causes = unconfirmed.combine(report.causes, less=share.causes) if doubt else ()
        self._budgets.charge(share.budgets, job, run, Booked(more, doubt, causes), reserved=share.held + withdrawn)
        if causes:
            share = replace(share, causes=unconfirmed.combine((*share.causes, *causes)))
        # A cost is charged in full even beyond the allowance, which then grows to include it.
        granted = share.granted.at_least(report.spent)
        return replace(share, granted=granted, spent=share.spent + more, in_doubt=share.in_doubt + doubt)

    # ---- starts and ends of runs ---------------------------------------------------------------------------------

    def _charge_ended(self, key: OccurrenceKey, share: Allowance, run: str, end: RunEnd) -> None:
        """Charge a run that its worker has ended. ``end.spent`` is None if there was no report."""
        job = key[:2]
        spent = end.spent
        succeeded = end.cause is EndCause.SUCCEEDED
        has_never_reported = spent is None and not share.spent
        if has_never_reported and self._is_free_without_report(key, end):
            self._corrections.record(run, key, Charge(share.budgets))
            return

        if spent is None:
            self._charge_allowance(key, share, run, in_doubt=self._context.has(Feature.COST_LEDGER))
        else:
            share = self._report(job, run, share, Booked(spent, end.in_doubt, end.causes))
            charge = Charge(share.budgets, total=share.spent, reported=share.spent)
            self._corrections.record(run, key, charge, in_doubt=share.in_doubt, causes=share.causes)

        # Only a complete cost may go into the job's estimate. A run that has spent something, but has nothing in one of
        # the capped units, may merely not report that unit. Counting the run would lower that unit's estimate to 0.
        lacks_capped_unit = bool(share.spent and self._estimates.fallback(share.budgets, share.granted))
        if not succeeded or lacks_capped_unit:
            return
        if spent is not None:
            self._estimates.add_success(job, run, share.spent, share.in_doubt)
        elif share.budgets:  # A missing report matters only under a budget.
            self._estimates.add_success(job, run, None, share.in_doubt)

    def _is_free_without_report(self, key: OccurrenceKey, end: RunEnd) -> bool:
        """Return whether a run that reported no cost is charged nothing, instead of its whole allowance.

        If an earlier attempt has reported a cost, the handler does report them, so this run has only replayed.
        """
        if not self._context.has(Feature.FREE_REPLAYS):
            return end.cause is EndCause.SUCCEEDED and self._occurrences.table[key].reports_costs
        if end.cause is EndCause.ASKED:  # A run that stops to request an approval costs only what it reports.
            return True
        return self._occurrences.table[key].reports_costs

    def on_run_started(self, run: Run) -> None:
        self.hold(run.share, 1)

    def on_run_ended(self, run: Run, end: RunEnd) -> None:
        """Release the run's reservation and charge its cost. A lost run is charged its whole allowance."""
        self.hold(run.share, -1)
        # A run without a budget, a cap or a reported cost leaves nothing to record.
        if end.spent is None and run.share == NO_ALLOWANCE:
            return
        self._budgets.renew(run.share.budgets)  # Even a free run belongs to the new windows, as it can be corrected.
        key = (run.tenant, run.job, run.due_ms, run.sequence)
        if end.acknowledged:
            self._charge_ended(key, run.share, run.run, end)
        elif run.undelivered:
            # The worker never received the run, so there is nothing to charge.
            self._budgets.portions.take(run.run)
        else:
            self._charge_allowance(key, run.share, run.run, in_doubt=True, lost_by=run.session)

    def _charge_allowance(
        self, key: OccurrenceKey, share: Allowance, run: str, *, in_doubt: bool, lost_by: str = ""
    ) -> None:
        """Charge ``share.held``, the part of an ended run's allowance that it has not reported, and record the run.

        With ``in_doubt``, that part counts as unconfirmed. ``lost_by`` is the run's session, if the run was lost.
        """
        charge = Charge(share.budgets, total=share.granted, reported=share.spent)
        doubt = share.held if in_doubt else NOTHING
        cause = unconfirmed.LOST if lost_by else unconfirmed.UNREPORTED
        causes: Causes = ((cause, 1),) if doubt and self._context.has(Feature.COST_CAUSES) else ()
        self._budgets.charge(share.budgets, key[:2], run, Booked(share.held, doubt, causes), reserved=share.held)

        # The budgets already had the reported part. The run's cost row needs both parts.
        causes = unconfirmed.combine((*share.causes, *causes))
        self._corrections.record(run, key, charge, in_doubt=share.in_doubt + doubt, causes=causes, lost_by=lost_by)
