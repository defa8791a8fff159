"""The costs of ended runs, which are kept so that they can be corrected (corrections.py).

Rules
  * A run that had a cost or a budget has a row while it appears in the timeline of its occurrence. Each such row counts
    against ``job_bytes_max``.
  * The row then *retires*. A job keeps its most expensive retired rows of the last 32 days, which covers the longest
    window. So the cheap runs of a busy job cannot evict an expensive one.
  * A row is sealed with its occurrence. A copy retires, so that the most expensive runs are found without the disk.
  * When there are too many retired rows in total, the tenant with the most loses its cheapest ones.
  * The latest runs with an unconfirmed cost are kept in a separate table, whatever happens to their occurrences.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from itertools import chain, zip_longest
from operator import attrgetter
from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.extensions.budgets.portions import Booked, Portion, corrected_portion
from sidecar.core.extensions.budgets.specification import Window
from sidecar.core.extensions.budgets.windows import DAY_MS
from sidecar.core.jobs.bundles import Bundle
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.occurrence_rows import TIMELINE_MAX, Occurrence, OccurrenceKey, row_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import NOTHING, Causes, Cost, Unit
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key, Sorted, unindex
from sidecar.core.kernel.snapshot import Saved, Table

UNSETTLED_MAX = 500  # per tenant
RETIRED_PER_JOB = 16
RETIRED_MAX = 10_000
RETIRED_MS = 32 * DAY_MS
ROW_BYTES = 300


class Charge(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The amounts that were booked when a run ended."""

    budgets: tuple[Key, ...] = ()
    total: Cost = NOTHING  # charged to the budgets, including the unconfirmed amount
    reported: Cost = NOTHING  # the part of ``total`` that counts in the costs of the occurrence and the job


class Correction(msgspec.Struct, frozen=True, array_like=True, gc=False):
    booked: Booked
    reported: Cost


class RunCost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    run: str
    session: str  # the session that lost the run, while it may still settle it
    occurrence: OccurrenceKey
    charge: Charge
    revision: int  # the revision at which the run ended
    wall_ms: int
    # The part of ``charge.total`` that was unconfirmed. Before COST_LEDGER, None: it is the unreported part.
    doubt: Annotated[Cost | None, Since(Feature.COST_LEDGER)] = None
    # The windows that were charged less than the whole cost.
    portions: Annotated[tuple[Portion, ...], Since(Feature.COST_LEDGER)] = ()
    correction: Annotated[Correction | None, Since(Feature.COST_LEDGER)] = None
    retired: Annotated[bool, Since(Feature.COST_LEDGER)] = False
    lost: Annotated[bool, Since(Feature.COST_LEDGER)] = False
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()  # of ``doubt``

    @property
    def tenant(self) -> str:
        return self.occurrence[0]

    @property
    def job_key(self) -> Key:
        return self.occurrence[:2]

    @property
    def original(self) -> Booked:
        """The cost as it was booked when the run ended, before any correction."""
        in_doubt = self.doubt
        if in_doubt is None:  # In a row from before COST_LEDGER, exactly the unreported part is unconfirmed.
            in_doubt = self.charge.total - self.charge.reported
        return Booked(self.charge.total, in_doubt, self.causes)

    @property
    def booked(self) -> Booked:
        return self.original if self.correction is None else self.correction.booked

    @property
    def reported(self) -> Cost:
        return self.charge.reported if self.correction is None else self.correction.reported

    @property
    def lost_allowance(self) -> Cost:
        """The amount that counts against the cap of the occurrence although the run never reported it."""
        return self.booked.spent - self.reported if self.lost else NOTHING

    def held_by(self, budget: Key, window: Window) -> Booked:
        """Return the part of the run's cost that counts in the budget window in which the run ended."""
        portion = self._original_portion(budget, window)
        if self.correction is None:
            return portion
        return corrected_portion(portion, self.original, self.correction.booked)

    def _original_portion(self, budget: Key, window: Window) -> Booked:
        """Return what a budget window held of the run's cost before any correction."""
        for each in self.portions:  # These are the windows that were charged less than the whole cost.
            if (each.budget, each.window) == (budget, window):
                return each.booked
        if self.doubt is None:
            # A row from before COST_LEDGER does not record in which windows the run's reports were charged. Only the
            # unreported part, which was charged at the run's end, is known to be in this window.
            unreported = self.original.in_doubt
            return Booked(spent=unreported, in_doubt=unreported)
        return self.original


UNSETTLED = Table(26, list[RunCost], since=Feature.BUDGETS)
RUN_COSTS = Table(31, list[RunCost], since=Feature.COST_LEDGER)


class RunCosts(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._occurrences = context.part(Occurrences)
        # Each row is in one of these two. ``unsettled`` is keyed by tenant and then by run, oldest first.
        self.unsettled: dict[str, dict[str, RunCost]] = {}
        self.table: dict[str, RunCost] = {}
        # Derived from ``table``: the ids of the retired runs by job, and of the other runs by occurrence.
        self._retired: dict[Key, list[str]] = {}
        self._of_occurrence: dict[OccurrenceKey, list[str]] = {}
        self._order: Sorted[tuple[Key, int, str]] = Sorted()  # (job, wall_ms, run) of every row of ``table``
        # By (budget, tenant, unit): the negated cost, the negated revision and the run of the rows of ``table``.
        self._rankings: dict[tuple[Key, str, Unit], Sorted[tuple[int, int, str]]] = {}
        self._retired_order: OrderedDict[str, None] = OrderedDict()
        # Derived from both tables: the rows with an unconfirmed cost, by job, occurrence and run.
        self._unconfirmed: dict[Key, dict[OccurrenceKey, dict[str, RunCost]]] = {}
        for row in context.stored.rows(UNSETTLED):
            self._index_unconfirmed(row)
            self.unsettled.setdefault(row.tenant, {})[row.run] = row
        for row in context.stored.rows(RUN_COSTS):
            self._insert(row)

    def collect_state(self) -> Saved:
        unsettled = [row for tenant in sorted(self.unsettled) for row in self.unsettled[tenant].values()]
        return {UNSETTLED: unsettled, RUN_COSTS: list(self.table.values())}

    def get(self, tenant: str, run: str) -> RunCost | None:
        row = self.unsettled.get(tenant, {}).get(run) or self.table.get(run)
        return row if row is not None and row.tenant == tenant else None

    def unconfirmed_of(self, row: Occurrence | Run) -> list[RunCost]:
        """Return the ended runs of an occurrence that have an unconfirmed cost."""
        key = (row.tenant, row.job, row.due_ms, row.sequence)
        of_job = self._unconfirmed.get((row.tenant, row.job), {})
        return list(of_job.get(key, {}).values())

    def unconfirmed_of_job(self, job: Key) -> list[RunCost]:
        return [row for rows in self._unconfirmed.get(job, {}).values() for row in rows.values()]

    def unconfirmed_of_tenant(self, tenant: str) -> list[RunCost]:
        rows = []
        for owner, job in self._unconfirmed:
            if owner == tenant:
                rows += self.unconfirmed_of_job((owner, job))
        return rows

    def by_cost(self, budget: Key, tenant: str, unit: Unit, after_revision: int) -> Iterator[RunCost]:
        """Yield the tenant's settled runs that ended under a budget after a revision, most expensive first."""
        ranking = self._rankings.get((budget, tenant, unit), ())
        return (self.table[run] for _, negated_revision, run in ranking if -negated_revision > after_revision)

    def ended_after(self, job: Key, wall_ms: int) -> Iterator[RunCost]:
        """Yield the job's runs that ended after ``wall_ms``."""
        for job_key, _, run in self._order.starting_at((job, wall_ms + 1)):
            if job_key != job:
                break
            yield self.table[run]
        # ``_order`` does not list the unsettled runs.
        tenant, _ = job
        for row in self.unsettled.get(tenant, {}).values():
            if row.job_key == job and row.wall_ms > wall_ms:
                yield row

    def put(self, row: RunCost) -> None:
        """Insert or replace a row. A new one waits in ``unsettled`` if its run was lost or its cost is unconfirmed."""
        tenant = row.tenant
        self._index_unconfirmed(row)
        if row.run in self.table:
            self._unrank(self.table[row.run])
            self.table[row.run] = row
            self._rank(row)
        elif row.session or row.booked.in_doubt:  # ``session`` has lost the run, and may still settle it.
            rows = self.unsettled.setdefault(tenant, {})
            rows[row.run] = row
            if len(rows) > UNSETTLED_MAX:
                oldest = rows.pop(next(iter(rows)))
                self._keep(oldest)
        else:
            self.unsettled.get(tenant, {}).pop(row.run, None)
            self._keep(row)

    def on_occurrence_removed(self, key: OccurrenceKey) -> None:
        for run in list(self._of_occurrence.get(key, ())):
            self._retire(self._remove(run))

    def take_out(self, rows: Sequence[Occurrence]) -> Saved:
        costs = [self.table[run] for row in rows for run in self._of_occurrence.get(row_key(row), ())]
        for row in rows:
            self.on_occurrence_removed(row_key(row))
        return {RUN_COSTS: costs}

    def put_back(self, bundle: Bundle) -> None:
        for row in bundle.rows(RUN_COSTS):
            self._insert(replace(self._remove(row.run), retired=False) if row.run in self.table else row)

    def _keep(self, row: RunCost) -> None:
        """Move a row into ``table``. Retire the rows whose runs no timeline shows any more."""
        self._unindex_unconfirmed(row)  # The row may be dropped below. If it is kept, ``_insert`` indexes it again.
        if not self._context.has(Feature.COST_LEDGER):
            return
        occurrence = self._occurrences.table.get(row.occurrence)
        if occurrence is None:
            self._retire(row)
            return

        # A timeline is bounded, so with this many runs it has dropped the entries of some.
        runs = self._of_occurrence.get(row.occurrence, ())
        if len(runs) >= TIMELINE_MAX:
            shown = dict.fromkeys(step.run for step in occurrence.steps)
            for run in [each for each in runs if each not in shown]:
                self._retire(self._remove(run))
        self._insert(row)

    def _retire(self, row: RunCost) -> None:
        """Keep the cost of a run that no timeline shows any more, if it is among its job's most expensive."""
        if not _peak(row):
            return
        self._expire()
        self._insert(replace(row, retired=True))
        runs = self._retired[row.job_key]
        if len(runs) > RETIRED_PER_JOB:
            self._evict(runs, RETIRED_PER_JOB)
        if len(self._retired_order) > RETIRED_MAX:
            self._evict_from_largest_tenant()

    def _evict_from_largest_tenant(self) -> None:
        by_tenant: dict[str, list[str]] = {}
        for (tenant, _), runs in self._retired.items():
            by_tenant.setdefault(tenant, []).extend(runs)
        largest = max(by_tenant, key=lambda tenant: (len(by_tenant[tenant]), tenant))
        runs = by_tenant[largest]
        # Evict a tenth at once, so that this scan is rare.
        self._evict(runs, keep=len(runs) * 9 // 10)

    def _expire(self) -> None:
        """Remove the retired rows that are older than ``RETIRED_MS``, in the order in which they retired.

        Otherwise a deleted job's rows would stay, because it retires no further rows that would evict them.
        """
        if not self._context.has(Feature.EXPIRING_COSTS):
            return
        since_ms = self._context.stamp.wall_ms - RETIRED_MS
        while self._retired_order:
            run = next(iter(self._retired_order))
            if self.table[run].wall_ms >= since_ms:
                return
            self._remove(run)

    def _evict(self, runs: list[str], keep: int) -> None:
        """Remove all but the ``keep`` most expensive of the runs. Runs older than ``RETIRED_MS`` are always removed."""
        since_ms = self._context.stamp.wall_ms - RETIRED_MS
        rows = [self.table[run] for run in runs]
        recent = [row for row in rows if row.wall_ms >= since_ms]
        kept = dict.fromkeys(_most_expensive_first(recent)[:keep])
        evicted = [run for run in runs if run not in kept]
        for run in evicted:
            self._remove(run)

    def _index_unconfirmed(self, row: RunCost) -> None:
        if row.booked.in_doubt:
            self._unconfirmed.setdefault(row.job_key, {}).setdefault(row.occurrence, {})[row.run] = row
        else:
            self._unindex_unconfirmed(row)

    def _unindex_unconfirmed(self, row: RunCost) -> None:
        of_job = self._unconfirmed.get(row.job_key, {})
        if row.run in of_job.get(row.occurrence, ()):
            unindex(of_job, row.occurrence, row.run)
            if not of_job:
                del self._unconfirmed[row.job_key]

    def _insert(self, row: RunCost) -> None:
        self._index_unconfirmed(row)
        self.table[row.run] = row
        self._order.add((row.job_key, row.wall_ms, row.run))
        self._rank(row)
        if row.retired:
            self._retired.setdefault(row.job_key, []).append(row.run)
            self._retired_order[row.run] = None
        else:
            self._of_occurrence.setdefault(row.occurrence, []).append(row.run)
            self._occurrences.count_bytes(row.occurrence, ROW_BYTES)

    def _remove(self, run: str) -> RunCost:
        row = self.table.pop(run)
        self._unindex_unconfirmed(row)
        self._order.remove((row.job_key, row.wall_ms, run))
        self._unrank(row)
        if row.retired:
            self._retired[row.job_key].remove(run)
            del self._retired_order[run]
            if not self._retired[row.job_key]:
                del self._retired[row.job_key]
        else:
            self._of_occurrence[row.occurrence].remove(run)
            self._occurrences.count_bytes(row.occurrence, -ROW_BYTES)
            if not self._of_occurrence[row.occurrence]:
                del self._of_occurrence[row.occurrence]
        return row

    def _rank(self, row: RunCost) -> None:
        for key, place in _places(row):
            self._rankings.setdefault(key, Sorted()).add(place)

    def _unrank(self, row: RunCost) -> None:
        for key, place in _places(row):
            self._rankings[key].remove(place)
            if not self._rankings[key]:
                del self._rankings[key]


def _most_expensive_first(rows: list[RunCost]) -> list[str]:
    """Return the ids of the runs that had a cost. Money and model tokens cannot be compared, so they alternate."""
    # Stable sorts need no tuples, thousands of which would start a garbage collection.
    rows = sorted(rows, key=attrgetter("run"), reverse=True)
    rows.sort(key=attrgetter("revision"), reverse=True)
    by_money = sorted((row for row in rows if _peak(row).usd_micros), key=lambda row: -_peak(row).usd_micros)
    by_tokens = sorted((row for row in rows if _peak(row).tokens), key=lambda row: -_peak(row).tokens)
    alternating = chain.from_iterable(zip_longest(by_money, by_tokens))
    return list(dict.fromkeys(row.run for row in alternating if row is not None))


def _places(row: RunCost) -> Iterator[tuple[tuple[Key, str, Unit], tuple[int, int, str]]]:
    """Yield the key of each ranking that lists the row, with the row's entry in it."""
    if not row.charge.budgets:
        return
    for unit in Unit:
        if amount := row.booked.spent.of(unit):
            for budget in row.charge.budgets:
                # The negations sort the most expensive run first, and then the latest.
                yield (budget, row.tenant, unit), (-amount, -row.revision, row.run)


def _peak(row: RunCost) -> Cost:
    """Return the higher of the original and the corrected cost, so that lowering a cost does not evict its row."""
    return row.charge.total if row.correction is None else row.charge.total.at_least(row.correction.booked.spent)
