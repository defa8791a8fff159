"""The recorded costs of ended runs, and corrections of these costs.

Rules
  * A cost in doubt is provisional until the run's worker or an operator reports the real cost, or the window ends.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.budgets import Budgets
from sidecar.core.commands import SettleRun
from sidecar.core.context import Context
from sidecar.core.costs import NOTHING, Cost
from sidecar.core.estimates import Estimates
from sidecar.core.levels import Since
from sidecar.core.occurrence_rows import OccurrenceKey
from sidecar.core.occurrences import Occurrences
from sidecar.core.ordering import Key
from sidecar.core.part import Handlers, Part
from sidecar.core.results import Done, Reason, Refused
from sidecar.core.snapshot import Saved, Table

# The most runs per tenant that are listed as in doubt.
UNSETTLED_MAX = 500


class Charge(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The amounts that were booked for an ended run."""

    budgets: tuple[Key, ...] = ()
    total: Cost = NOTHING  # charged to the budgets, including the amount in doubt
    reported: Cost = NOTHING  # the part of ``total`` that counts in the costs of the occurrence and the job


class RunCost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    run: str
    session: str  # the session that may still settle the run, if any
    occurrence: OccurrenceKey
    charge: Charge
    revision: int  # the revision at which the run ended
    wall_ms: int
    # The part of the total that is in doubt. None stands for the whole unreported part.
    doubt: Annotated[Cost | None, Since(3)] = None

    @property
    def in_doubt(self) -> Cost:
        return self.charge.total - self.charge.reported if self.doubt is None else self.doubt


UNSETTLED = Table(26, list[RunCost], since=2)


class Corrections(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._budgets, self._estimates = context.part(Budgets), context.part(Estimates)
        self._occurrences = context.part(Occurrences)
        # The runs whose real cost has not been reported yet, by tenant and then by run, oldest first.
        self.unsettled: dict[str, dict[str, RunCost]] = {}
        for row in context.stored.rows(UNSETTLED):
            self.unsettled.setdefault(row.occurrence[0], {})[row.run] = row

    def handlers(self) -> Handlers:
        return {SettleRun: self.settle}

    def collect_state(self) -> Saved:
        return {UNSETTLED: [row for tenant in sorted(self.unsettled) for row in self.unsettled[tenant].values()]}

    def record(
        self, run: str, key: OccurrenceKey, charge: Charge, *, in_doubt: Cost = NOTHING, lost_by: str = ""
    ) -> None:
        """Record an ended run, and add its reported cost to its occurrence and its job.

        The caller has charged the budgets with ``charge.total``, of which ``in_doubt`` is provisional. ``lost_by`` is
        the session that held the run, if the run was lost.
        """
        self._count(key, charge.reported, charge.reported)
        if lost_by:
            self._count_lost(key, more=charge.total - charge.reported)
        if (charge.budgets or (charge.total and self._context.level >= 3)) and (lost_by or in_doubt):
            context, rows = self._context, self.unsettled.setdefault(key[0], {})
            doubt = in_doubt if context.level >= 3 else None
            rows[run] = RunCost(run, lost_by, key, charge, context.revision, context.stamp.wall_ms, doubt)
            if len(rows) > UNSETTLED_MAX:
                del rows[next(iter(rows))]

    def settle(self, command: SettleRun) -> Done | Refused:
        row = self.unsettled.get(command.tenant, {}).get(command.run)
        facts = (("run", command.run),)
        if row is None:
            message = f"run {command.run} has no cost in doubt: it was not lost under a budget, or it is settled"
            return Refused(reason=Reason.RUN_NOT_FOUND, message=message, facts=facts)
        if command.session not in ("", row.session):
            return Refused(reason=Reason.RUN_STALE, message=f"run {row.run} belonged to another session", facts=facts)
        del self.unsettled[command.tenant][row.run]
        if row.session:
            self._count_lost(row.occurrence, less=row.charge.total - row.charge.reported)
        certain = row.charge.total - row.in_doubt
        more = command.spent - certain
        self._budgets.correct(row.charge.budgets, row.occurrence[:2], row.revision, row.in_doubt, more)
        self._count(row.occurrence, certain + more - row.charge.reported, certain + more)
        return Done(revision=self._context.revision)

    def _count(self, key: OccurrenceKey, more: Cost, of_run: Cost) -> None:
        """Add a reported cost to the occurrence and to its job, if they still exist."""
        job, row = key[:2], self._occurrences.table.get(key)
        if more and row is not None:
            self._occurrences.put(replace(row, cost=row.cost + more))
        self._estimates.add_cost(job, more, of_run)

    def _count_lost(self, key: OccurrenceKey, *, more: Cost = NOTHING, less: Cost = NOTHING) -> None:
        """Change the amount that the occurrence's lost runs may have spent unreported (run_caps.py)."""
        row = self._occurrences.table.get(key)
        if row is not None and (more or less) and self._context.level >= 3:
            self._occurrences.put(replace(row, lost_allowance=row.lost_allowance + more - less))
