"""The recent successes whose notices show that work may be missing.

These rows are separate from the history and the call log, which a busy job replaces within minutes.

Rules
  * Nothing that runs or alerts depends on these rows.
  * An occurrence collects a few *marks* from its reported calls. They are judged when it succeeds.
  * A job keeps its latest success for each kind of notice, for a day, even if the job is deleted. So a frequent notice
    cannot hide a rare one. Beyond ``JOBS_MAX`` jobs, the tenant that has the most loses its oldest.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import takewhile

import msgspec

from sidecar.core.coordination.record_rows import TriggerEnd
from sidecar.core.jobs.bundles import Bundle
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey, OccurrenceState, row_key
from sidecar.core.jobs.runs.commands import Call, CallState, Notice
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key, unindex
from sidecar.core.kernel.snapshot import Saved, Table

SHOWN_MS = 24 * 3_600_000
JOBS_MAX = 10_000
MARKS_MAX = 3  # of one occurrence, with the same notice and certainty
# A client gives these notices as soon as a call has run. They mean a loss only if the call is then replayed.
NEED_REPLAY = (Notice.STATE_NOT_RESTORED, Notice.IN_TRANSACTION)


class Mark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    notice: int
    key: str
    name: str
    detail: str
    attempt: int
    is_certain: bool  # False if it counts only once a later attempt has done without running the call


class DoubtfulSuccess(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A success, and the first of its calls with this notice."""

    occurrence: OccurrenceKey
    ended_ms: int
    ended_wall_ms: int
    notice: int
    name: str
    detail: str


Successes = tuple[DoubtfulSuccess, ...]  # of one job, newest first

MARKS = Table(49, list[tuple[OccurrenceKey, tuple[Mark, ...]]], since=Feature.DOUBTFUL_SUCCESSES)
SUCCESSES = Table(50, list[Successes], since=Feature.DOUBTFUL_SUCCESSES)


class DoubtfulSuccesses(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._records = context.part(JobRecords)
        self._marks = dict(context.stored.rows(MARKS))
        self._by_tenant: dict[str, dict[str, Successes]] = {}  # The jobs are ordered by their newest row.
        for rows in context.stored.rows(SUCCESSES):
            self._put(rows)

    def collect_state(self) -> Saved:
        successes = [rows for jobs in self._by_tenant.values() for rows in jobs.values()]
        return {MARKS: list(self._marks.items()), SUCCESSES: successes}

    def count_jobs(self, tenant: str, now_ms: int) -> int:
        return len(self._by_tenant.get(tenant, ())) - len(self._list_expired(tenant, now_ms))

    def newest(self, tenant: str, now_ms: int) -> Iterator[Successes]:
        """Yield the rows of each job, starting with the job that has the newest."""
        jobs = reversed(self._by_tenant.get(tenant, {}))
        return takewhile(bool, (self.of_job(tenant, job, now_ms) for job in jobs))

    def of_job(self, tenant: str, job: str, now_ms: int) -> Successes:
        rows = self._by_tenant.get(tenant, {}).get(job, ())
        return tuple(each for each in rows if now_ms - each.ended_ms < SHOWN_MS)

    def note(self, run: Run, calls: Iterable[Call]) -> None:
        """Update the marks of a run's occurrence from its reported calls."""
        if not self._context.has(Feature.DOUBTFUL_SUCCESSES):
            return
        marks = self._marks.pop(row_key(run), ())
        for call in calls:
            if marks:
                marks = tuple(each for each in marks if not _is_outdated(each, call, run.attempt))
            if call.notice and self._may_hide_loss(run, call):
                mark = Mark(call.notice, call.key, call.name, call.detail, run.attempt, self._is_certain(run, call))
                alike = [each.key for each in marks if (each.notice, each.is_certain) == (mark.notice, mark.is_certain)]
                if len(alike) < MARKS_MAX and mark.key not in alike:
                    marks += (mark,)
        if marks:
            self._marks[row_key(run)] = marks

    def _may_hide_loss(self, run: Run, call: Call) -> bool:
        if call.notice == Notice.MERGED:
            # A key is its author's word that the calls are one. Only the record shows the key of an older client.
            record = self._records.find(run.tenant, call.key)
            effect = None if record is None else record.effect
            return not call.keyed and effect is not None and not effect.placement.key_definition
        # OTHER_PROMPT is left out: a prompt with today's date changes in every replay after midnight.
        return call.notice in (Notice.SKIPPED, Notice.OTHER_ARGUMENTS, *NEED_REPLAY)

    def _is_certain(self, run: Run, call: Call) -> bool:
        if call.notice not in NEED_REPLAY:
            return True
        record = self._records.find(run.tenant, call.key)
        if record and record.effect and (record.effect.run, record.attempt) == (run.run, 1):
            return False  # This run has made the effect itself, so a reused call was merged with it.
        # A replayed error is reported like a new one.
        return call.state is CallState.REUSED or (call.state is CallState.FAILED and run.attempt > 1)

    def on_occurrence_ended(self, row: Occurrence) -> None:
        if row.state is not OccurrenceState.SUCCEEDED:
            return
        for job in self._list_expired(row.tenant, row.ended_ms):
            unindex(self._by_tenant, row.tenant, job)
        key = row_key(row)
        marks = self._marks.get(key, ()) if row.resumable else self._marks.pop(key, ())
        found: dict[int, DoubtfulSuccess] = {}
        for mark in marks:
            if mark.is_certain or mark.attempt < row.attempt:
                success = DoubtfulSuccess(key, row.ended_ms, row.ended_wall_ms, mark.notice, mark.name, mark.detail)
                found.setdefault(mark.notice, success)
        if self._context.has(Feature.TRIGGER_ENDS):
            end = TriggerEnd(row.state.value, row.ended_wall_ms, notices=tuple(sorted(found)))
            self._records.note_trigger_end(key, end)
        if not found:
            return
        for earlier in self.of_job(row.tenant, row.job, row.ended_ms):
            found.setdefault(earlier.notice, earlier)
        self._put(tuple(found.values()))
        if sum(map(len, self._by_tenant.values())) > JOBS_MAX:
            _, largest = max((len(jobs), tenant) for tenant, jobs in self._by_tenant.items())
            unindex(self._by_tenant, largest, next(iter(self._by_tenant[largest])))

    def on_occurrence_removed(self, key: OccurrenceKey) -> None:
        self._marks.pop(key, None)

    def take_out(self, rows: Sequence[Occurrence]) -> Saved:
        return {MARKS: [(key, self._marks.pop(key)) for key in map(row_key, rows) if key in self._marks]}

    def put_back(self, bundle: Bundle) -> None:
        self._marks.update(bundle.rows(MARKS))

    def on_jobs_erased(self, jobs: Collection[Key]) -> None:
        for tenant, job in jobs:
            if job in self._by_tenant.get(tenant, ()):
                unindex(self._by_tenant, tenant, job)

    def _list_expired(self, tenant: str, now_ms: int) -> list[str]:
        jobs = self._by_tenant.get(tenant)
        return list(takewhile(lambda job: not self.of_job(tenant, job, now_ms), jobs)) if jobs else []

    def _put(self, rows: Successes) -> None:
        tenant, job, _, _ = rows[0].occurrence
        jobs = self._by_tenant.setdefault(tenant, {})
        jobs.pop(job, None)
        jobs[job] = rows


def _is_outdated(mark: Mark, call: Call, attempt: int) -> bool:
    """Return whether a later attempt has run the marked call again, or has reached the effect that was skipped."""
    if mark.attempt == attempt or mark.key != call.key:
        return False
    return mark.notice == Notice.SKIPPED or (mark.notice in NEED_REPLAY and call.state is CallState.DONE)
