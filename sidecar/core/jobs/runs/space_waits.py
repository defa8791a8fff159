"""Waiting for space: what happens to a run that meets a full store.

Example: a job sends four emails, and the third effect is rejected because keys fill the disk. The attempt ends and does
not count. When some keys have expired, the next attempt replays two emails and sends the others.

Rules
  * A rejection for lack of space is noted in the run as its *shortage*. ends.py then makes the occurrence wait.
  * No attempt starts until the rejected row would fit, because a replay may repeat paid work.
  * Unfinished runs could fill a store and wait for each other. So the oldest waiting occurrence gets a run with an
    *overdraft* (tenants.py), which exceeds the limits. Only one run has that at a time.
  * An occurrence is held for review if it would not fit into an empty store, or has waited for ``WAIT_MAX_MS``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from sidecar.core.coordination.record_space import NEW_KEY_MAX
from sidecar.core.coordination.tenants import OVERDRAFT_PART, Tenants
from sidecar.core.jobs import deferrals, reasons
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, progress_key, row_key
from sidecar.core.jobs.occurrence_table import data_size_of
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import Store, Waiting, Why
from sidecar.core.jobs.runs.commands import FailRun
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.runs.scope_index import ScopeIndex
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.jobs.specification import STARTING_DEADLINE_MAX_MS
from sidecar.core.jobs.step_space import HEADROOM_PART
from sidecar.core.jobs.steps import Steps
from sidecar.core.jobs.waits import Shortage
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Sorted
from sidecar.core.kernel.results import CAPACITY_REASONS, Rejected

T = TypeVar("T")

WAIT_MAX_MS = STARTING_DEADLINE_MAX_MS
_REJECTION = "LimitReached"  # the name of the error in both clients


class SpaceWaits(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._tenants = context.part(Tenants)
        self._records = context.part(JobRecords)
        self._steps = context.part(Steps)
        self._occurrences = context.part(Occurrences)
        self._runs = context.part(Runs)
        self._by_age = Sorted(_age_of(row) for row in self._occurrences.table.values() if row.shortage)

    def on_run_started(self, run: Run) -> None:
        if self._by_age:
            self._leave(self._runs.occurrence_of(run))

    def on_occurrence_ended(self, row: Occurrence) -> None:
        if self._by_age:
            self._leave(row)

    def _leave(self, row: Occurrence) -> None:
        if next(self._by_age.starting_at(_age_of(row)), None) == _age_of(row):
            self._by_age.remove(_age_of(row))

    # ---- during a run --------------------------------------------------------------------------------------------

    def on_rejected(self, run: Run, refusal: Rejected, shortage: Shortage, again: Callable[[], T]) -> T | Rejected:
        """Try a rejected write ``again`` if the run has the overdraft. Note the shortage if the rejection stands."""
        if refusal.reason not in CAPACITY_REASONS or not self._context.has(Feature.SPACE_WAITS):
            return refusal
        result = self._tenants.overdraw(OVERDRAFT_PART, again) if run.has_overdraft else refusal
        if isinstance(result, Rejected) and (run.shortage is None or run.shortage.store is Store.STEPS):
            self._runs.put(replace(run, shortage=shortage))
        return result

    def reserve_data(self, run: Run, growth: int) -> Rejected | None:
        """Return a rejection if a run's checkpoint or requests for approval do not fit."""
        check = partial(self._occurrences.free_bytes_for, run.tenant, growth)
        return (refusal := check()) and self.on_rejected(run, refusal, Shortage(Store.JOB_DATA, growth), check)

    def find_shortage(self, run: Run, error: str) -> Shortage | None:
        """Return the shortage that may have caused a run's failure.

        A plain key or a trigger does not name the run that sends it. So the error must name such a rejection, and the
        store must confirm it.
        """
        is_named = _REJECTION in error and self._context.has(Feature.SPACE_WAITS)
        if is_named and (run.shortage is None or run.shortage.store is Store.STEPS):
            new_work = Shortage(Store.NEW_WORK)
            return run.shortage if self._fits(self._runs.occurrence_of(run), new_work) else new_work
        return run.shortage

    # ---- between two runs ----------------------------------------------------------------------------------------

    def can_ever_fit(self, row: Occurrence, shortage: Shortage) -> bool:
        """Return whether the rejected row would fit beside the occurrence's own rows alone."""
        usage = self._tenants.usage
        if shortage.store is Store.STEPS:
            own = self._steps.size_of(progress_key(row))
            return own + own // HEADROOM_PART + shortage.size_bytes <= usage["step_bytes"].most(row.tenant)
        if shortage.store is Store.JOB_DATA:
            return data_size_of(row) + shortage.size_bytes <= usage["job_bytes"].most(row.tenant)
        borrowed = self._context.part(ScopeIndex).list_borrowed(progress_key(row))
        return self._records.space.can_ever_fit(row.tenant, self._records.effects(progress_key(row)) + borrowed)

    def wait(self, row: Occurrence, shortage: Shortage, report: FailRun) -> None:
        """Queue the next attempt of an occurrence whose run has ended. A kill may cancel it instead."""
        shortage = replace(shortage, since_ms=self._context.now_ms)
        row = replace(row, reason=reasons.write(Why.NO_SPACE, shortage.store), shortage=shortage, despite_pause=False)
        self._by_age.add(_age_of(row))
        delay_ms = max(deferrals.doubled_ms(row, deferrals.BACKOFF_MAX_MS), report.retry_after_ms)
        self._occurrences.retry(row, delay_ms, error=report.error)

    def admit(self, row: Occurrence, waits_for: Callable[[Occurrence], Waiting | None]) -> bool:
        """Return whether an occurrence that waits for space may start. If not, delay or hold it."""
        assert row.shortage is not None
        if not self.lacks_space(row) or self._is_next_for_overdraft(row, waits_for):
            return True
        now_ms = self._context.now_ms
        waited_ms = now_ms - row.shortage.since_ms
        if waited_ms >= WAIT_MAX_MS:
            self._occurrences.end(row, OccurrenceState.UNKNOWN, row.reason, error=row.error, held=True)
        else:  # Thousands may wait, so the checks become rarer.
            delay_ms = min(max(waited_ms // 2, deferrals.DELAY_MIN_MS), deferrals.BACKOFF_MAX_MS)
            self._occurrences.put(replace(row, ready_ms=now_ms + delay_ms))
        return False

    def lacks_space(self, row: Occurrence) -> bool:
        return row.shortage is not None and not self._fits(row, row.shortage)

    def _is_next_for_overdraft(self, row: Occurrence, waits_for: Callable[[Occurrence], Waiting | None]) -> bool:
        """Return whether the overdraft is free, and no older occurrence could use it. Wake one that could."""
        if not self._fits_overdraft(row) or any(run.has_overdraft for run in self._runs.table.values()):
            return False
        rows = (self._occurrences.table[key] for _, key in self._by_age)
        startable = (each for each in rows if not self._occurrences.is_ending(each) and not waits_for(each))
        oldest = next(filter(self._fits_overdraft, startable), row)
        if _age_of(oldest) >= _age_of(row):
            return True
        self._occurrences.put(replace(oldest, ready_ms=min(oldest.ready_ms, self._context.now_ms + 1)))
        return False

    def _fits_overdraft(self, row: Occurrence) -> bool:
        shortage = row.shortage
        if shortage is None or shortage.store is Store.NEW_WORK:
            return False
        return self._tenants.overdraw(OVERDRAFT_PART, lambda: self._fits(row, shortage))

    def _fits(self, row: Occurrence, shortage: Shortage) -> bool:
        tenant = row.tenant
        if shortage.store is Store.STEPS:
            return not self._steps.check_growth(progress_key(row), shortage.size_bytes)
        if shortage.store is Store.JOB_DATA:
            return not self._occurrences.free_bytes_for(tenant, shortage.size_bytes)
        space = self._records.space
        if shortage.store is Store.EFFECTS:
            return not (space.check_any(tenant, is_new_key=False) or space.check_job((tenant, row.job)))
        no_key = space.check_any(tenant, is_new_key=True)
        no_payload = self._occurrences.free_bytes_for(tenant, NEW_KEY_MAX["record_bytes"])
        return not (no_key or no_payload or self._tenants.usage["occurrences"].refusal(tenant))


def _age_of(row: Occurrence) -> tuple[int, tuple[str, str, int, int]]:
    return row.created_ms, row_key(row)
