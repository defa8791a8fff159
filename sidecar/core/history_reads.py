"""The queries about occurrences and their progress, which are in memory or sealed (jobs/sealing.py).

A query for sealed work needs a view (kernel/sealed_view.py). Without one, it raises NotFetched if it needs the disk.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice, takewhile
from typing import TypeVar

from sidecar.core.coordination.record_rows import ProgressKey, Record
from sidecar.core.coordination.sealed_records import decode_record, record_span
from sidecar.core.coordinator.reads import CoordinatorReads
from sidecar.core.extensions.approvals.action_rows import Action
from sidecar.core.extensions.approvals.actions import ACTIONS, Actions
from sidecar.core.extensions.budgets.run_costs import RUN_COSTS, RunCost, RunCosts
from sidecar.core.jobs import bundles
from sidecar.core.jobs.bundles import Brief, Bundle, Kept, Position, SealedHistory, Shelf
from sidecar.core.jobs.erasure import Erasure
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.jobs import AHEAD_MS, Job
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey, OccurrenceState, progress_key, row_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.call_log import CALLS, CallLog, LoggedCall
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.shortening import Shortening
from sidecar.core.jobs.steps import LOSSES, Loss, Steps, StoredStep, list_since
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.sealed import NotFetched
from sidecar.core.kernel.sealed_view import Span
from sidecar.core.kernel.snapshot import Table

RECORD_BYTES_MAX = 8 << 20
STEP = 8  # the number of sealed occurrences to fetch first, unless a reader states one

T = TypeVar("T")
Listed = Occurrence | Brief


class HistoryReads(CoordinatorReads):
    _records: JobRecords

    def bind(self, context: Context) -> None:
        super().bind(context)
        self._occurrences = context.part(Occurrences)
        self._steps = context.part(Steps)
        self._calls = context.part(CallLog)
        self._actions = context.part(Actions)
        self.run_costs = context.part(RunCosts)  # Code outside the core must not change it.

    @property
    def read_bytes(self) -> int:
        """The size of the sealed work that the running read has asked for."""
        return self._occurrences.get_view().used_bytes

    # ---- single occurrences ------------------------------------------------------------------------------------------

    def occurrence(self, tenant: str, job: str, due_ms: int, sequence: int) -> Occurrence | None:
        row = self._occurrences.find((tenant, job, due_ms, sequence))
        return None if row is None else self._occurrences.as_swept(row)

    def occurrence_at_hand(self, tenant: str, job: str, due_ms: int, sequence: int) -> Occurrence | None:
        """Like ``occurrence``, for one that is unfinished or has just changed. Any other may be left out."""
        try:
            return self.occurrence(tenant, job, due_ms, sequence)
        except NotFetched:
            return None

    def recent_occurrence(self, key: OccurrenceKey) -> Occurrence | None:
        """Like ``occurrence``, but also find a trigger that has only just left the history (trimmed.py)."""
        return self.occurrence(*key) or self._occurrences.trimmed.find(key, self._context.now_ms)

    def get_whole(self, row: Listed) -> Occurrence | None:
        """Return the whole of a listed occurrence, or None if the view lacks it."""
        if isinstance(row, Occurrence):
            return row
        self._occurrences.get_view().used_bytes += row.size_bytes
        return next((each for each in self.sharing_progress(row) if each.sequence == row.sequence), None)

    def sharing_progress(self, row: Listed) -> list[Occurrence]:
        """Return the occurrences that share this one's steps and effects, including itself."""
        return [self._occurrences.as_swept(each) for each in self._occurrences.find_group(progress_key(row))]

    def occurrences_at(self, tenant: str, job: str, due_ms: int) -> list[Occurrence]:
        """Return the occurrences of one due time, the scheduled one first.

        If the due time lies in a range of missed due times, include the row of that range.
        """
        live = [self._occurrences.as_swept(row) for row in self._occurrences.at(tenant, job, due_ms)]
        sealed = self._load_all(self._walk_sealed(tenant, job, (due_ms + 1, 0), since_ms=due_ms), STEP)
        return sorted((*live, *sealed), key=_position_of)

    # ---- walks, which are valid until the next apply -----------------------------------------------------------------

    def walk_listed(
        self,
        tenant: str,
        job: str,
        before: Position | None = None,
        *,
        held: bool = False,
        notable: bool = False,
        since_ms: int = 0,
        step: int = STEP,
        group: str = "",
    ) -> Iterator[Listed]:
        """Yield a job's occurrences, latest due time first, with the brief for a sealed one. ``before`` is exclusive.

        With ``notable``, it leaves out plain successes at no cost. It may end at the due time ``since_ms``.
        With ``group``, it leaves out the sealed triggers of other groups.
        """
        live = self.walk_live(tenant, job, before, held=held, notable=notable)
        history = self._occurrences.sealed.get((tenant, job))
        if history is None or held:
            yield from live
            return
        for row in live:  # The newest rows need no read.
            if _position_of(row) <= history.newest:
                live = heapq.merge([row], live, key=_position_of, reverse=True)
                break
            yield row
        sealed: Iterator[Listed] = self._walk_sealed(
            tenant, job, before, notable=notable, since_ms=since_ms, step=step, group=group
        )
        yield from heapq.merge(live, sealed, key=_position_of, reverse=True)

    def walk_live(
        self, tenant: str, job: str, before: Position | None = None, *, held: bool = False, notable: bool = False
    ) -> Iterator[Occurrence]:
        rows = self._occurrences.walk(tenant, job, before, held=held, notable=notable)
        return map(self._occurrences.as_swept, rows) if self.has_sweep(tenant, job) else rows

    def _walk_sealed(
        self,
        tenant: str,
        job: str,
        before: Position | None,
        *,
        since_ms: int,
        notable: bool = False,
        step: int = STEP,
        group: str = "",
    ) -> Iterator[Brief]:
        history = self._occurrences.sealed.get((tenant, job))
        if history is not None and history.counts and history.newest[0] >= since_ms:
            span = bundles.due_span(tenant, job, before, since_ms, notable=notable, trigger_group=group)
            briefs = (bundles.read_brief(row.body) for row in self._occurrences.get_view().scan(span, step))
            yield from (each for each in briefs if _position_of(each) != before)

    def walk_sealed_of_tenant(
        self, tenant: str, latest: Position | None, step: int, *, notable: bool
    ) -> Iterator[Brief]:
        """Yield a tenant's sealed occurrences from ``latest`` on, latest due time first, and then by job."""
        if self._occurrences.sealed:
            span = bundles.due_span(tenant, "", latest, 0, notable=notable)
            yield from (bundles.read_brief(row.body) for row in self._occurrences.get_view().scan(span, step))

    def walk_shelf(self, job: Key, shelf: Shelf, step: int, *, latest_first: bool = False) -> Iterator[Brief]:
        """Yield the sealed occurrences of a shelf, by their ends."""
        if self._occurrences.count_sealed(job, shelf):
            span = bundles.shelf_span(job, shelf)._replace(is_descending=latest_first)
            yield from (bundles.read_brief(row.body) for row in self._occurrences.get_view().scan(span, step))

    def _load_all(self, rows: Iterable[Listed], step: int) -> Iterator[Occurrence]:
        """Yield the whole occurrences. Once the view lacks one, only request the next few."""
        left = iter(rows)
        for count, row in enumerate(left):
            if (whole := self.get_whole(row)) is None:
                for following in islice(left, max(step - 1 - count, 3 * count)):
                    self.get_whole(following)
                return
            yield whole

    def occurrences(
        self, tenant: str, job: str, before: Position | None, limit: int, *, held: bool = False
    ) -> list[Occurrence]:
        """Return a page of occurrences, latest due time first."""
        return list(self._load_all(islice(self.walk_listed(tenant, job, before, held=held, step=limit), limit), limit))

    def list_newest(self, tenant: str, job: str, limit: int) -> list[Listed]:
        return list(islice(self.walk_listed(tenant, job, step=limit), limit))

    def recent_listed(self, tenant: str, job: str, limit: int, step: int = STEP) -> Iterator[Listed]:
        """Return a job's newest occurrences. Those that a wrong clock has left in the future would hide today's."""
        present_ms = self._context.stamp.wall_ms + AHEAD_MS
        newest = next(self.walk_live(tenant, job), None)
        history = self._occurrences.sealed.get((tenant, job))
        is_ahead = (newest and newest.created_wall_ms > present_ms) or (history and history.newest[0] > present_ms)
        before = (present_ms - present_ms % 1_000, 0) if is_ahead else None  # The runs of one read must agree on it.
        return islice(self.walk_listed(tenant, job, before, step=step), limit)

    def recent_occurrences(self, tenant: str, job: str, limit: int, step: int = STEP) -> Iterator[Occurrence]:
        return self._load_all(self.recent_listed(tenant, job, limit, step), step)

    def recent_since_success(self, tenant: str, job: str, limit: int) -> Iterator[Occurrence]:
        """Like ``recent_occurrences``, but it may end at the latest success. That spares a healthy job a read."""
        history = self._occurrences.sealed.get((tenant, job))
        present = (self._context.stamp.wall_ms + AHEAD_MS, 0)
        if history is None or not history.last_failure < history.last_success < present:
            return self.recent_occurrences(tenant, job, limit)
        rows = self.walk_live(tenant, job, present)
        return islice(takewhile(lambda row: _position_of(row) >= history.last_success, rows), limit)

    def count_undone_triggers(self, job: Job, state: OccurrenceState) -> int:
        """Count the job's triggers that ended in ``state``, and still have their payload."""
        return self._occurrences.count_undone((job.tenant, job.name), state)

    def undone_triggers(self, job: Job, state: OccurrenceState) -> list[Occurrence]:
        """Return the newest and the oldest of those, if there are any."""
        if not self.count_undone_triggers(job, state):
            return []
        walks = (self._walk_ended(job, state, Kept.UNDONE, latest_first=each, step=1) for each in (True, False))
        return [row for walk in walks for row in self._load_all(islice(walk, 1), 1)]

    def walk_failures(self, job: Job) -> Iterator[Occurrence]:
        """Yield the job's failed occurrences, the latest end first."""
        kinds = (Kept.UNDONE, Kept.COUNTED)
        walks = (self._walk_ended(job, OccurrenceState.FAILED, each, latest_first=True, step=STEP) for each in kinds)
        return self._load_all(heapq.merge(*walks, key=_end_of, reverse=True), STEP)

    def _walk_ended(
        self, job: Job, state: OccurrenceState, kept: Kept, *, latest_first: bool, step: int
    ) -> Iterable[Listed]:
        key = (job.tenant, job.name)
        index = self._occurrences.by_job.get(key)
        positions = [] if index is None else (index.undone if kept is Kept.UNDONE else index.counted).get(state, [])
        in_order = reversed(positions) if latest_first else positions
        live = (self._occurrences.table[(*key, due_ms, sequence)] for _, due_ms, sequence in in_order)
        sealed = self.walk_shelf(key, (state, kept), step, latest_first=latest_first)
        return heapq.merge(live, sealed, key=_end_of, reverse=latest_first)

    def has_sweep(self, tenant: str, job: str) -> bool:
        """Return whether a sweep has yet to update rows of the job. Reading those takes much longer."""
        return (tenant, job) in self._occurrences.sweeps

    # ---- the leader's reads (duties/history.py) ----------------------------------------------------------------------

    @property
    def sealed_histories(self) -> Mapping[Key, SealedHistory]:
        return self._occurrences.sealed

    def count_beyond(self, job: Key, state: OccurrenceState) -> int:
        return self._occurrences.count_beyond(job, state)

    def find_crowded(self) -> Callable[[Key], bool]:
        return self._context.part(Shortening).find_crowded()

    @property
    def erasures_on_disk(self) -> Mapping[Key, int]:
        return self._context.part(Erasure).on_disk

    def walk_groups(self, job: Key, step: int) -> Iterator[tuple[ProgressKey, int]]:
        """Yield the group and the size of each row of a job's bundles."""
        rows = self._occurrences.get_view().scan(bundles.bundle_span(job), step)
        return ((bundles.group_in(row.key, job), len(row.body)) for row in rows)

    # ---- what belongs to an occurrence -------------------------------------------------------------------------------

    def _find_bundle(self, row: Occurrence | Run) -> Bundle | None:
        return None if row_key(row) in self._occurrences.table else self._occurrences.find_bundle(progress_key(row))

    def _sealed_rows(self, row: Occurrence | Run, table: Table[T]) -> list[T]:
        bundle = self._find_bundle(row)
        return [] if bundle is None else bundle.rows(table)

    def steps_of(self, row: Occurrence | Run) -> Mapping[str, StoredStep]:
        return self._occurrences.find_steps(progress_key(row))

    def journal_of(self, run: Run) -> Mapping[str, StoredStep]:
        return self._steps.journal_of(progress_key(run))

    def steps_since(self, row: Occurrence, first: StoredStep) -> list[StoredStep]:
        """Return a step and those that its occurrence saved after it."""
        return list_since(self.steps_of(row).values(), first)

    def loss_of(self, occurrence: ProgressKey) -> Loss | None:
        """Return which step results of the occurrence were evicted or never stored, or None."""
        if bundle := self._occurrences.find_bundle(occurrence):
            return next(iter(bundle.rows(LOSSES)), None)
        return self._steps.losses.get(occurrence)

    def calls_of(self, row: Occurrence) -> list[LoggedCall]:
        """Return the reported calls of all attempts, in order."""
        sealed = [each for each in self._sealed_rows(row, CALLS) if each.occurrence == row_key(row)]
        return sealed or self._calls.of(row_key(row))

    def has_call_notice(self, row: Listed, notice: int) -> bool:
        if row_key(row) in self._occurrences.table:
            return self._calls.has_notice(row_key(row), notice)
        return notice in (row.notices if isinstance(row, Brief) else [each.call.notice for each in self.calls_of(row)])

    def actions_of(self, row: Occurrence) -> list[Action]:
        """Return an occurrence's open requests and its decisions."""
        if row_key(row) not in self._occurrences.table:
            return [each for each in self._sealed_rows(row, ACTIONS) if each.occurrence == row_key(row)]
        return self._actions.decisions(row) if self._occurrences.is_ending(row) else self._actions.of(row)

    def is_rejected(self, row: Listed) -> bool:
        """Like ``Occurrence.is_rejected``, and also for rows from before that mark, while their calls are kept."""
        if isinstance(row, Brief) or not row.may_be_rejected or row.is_rejected:
            return row.is_rejected
        if row_key(row) in self._occurrences.table:
            return self._actions.is_only_rejected(row)
        briefs = self._walk_sealed(row.tenant, row.job, (row.due_ms, row.sequence + 1), since_ms=row.due_ms, step=1)
        return any(each.is_rejected and each.sequence == row.sequence for each in islice(briefs, 1))

    def run_cost(self, row: Occurrence, run: str) -> RunCost | None:
        sealed = (each for each in self._sealed_rows(row, RUN_COSTS) if each.run == run)
        return self.run_costs.get(row.tenant, run) or next(sealed, None)

    def unconfirmed_of(self, row: Occurrence | Run) -> list[RunCost]:
        """Return the ended runs of an occurrence that have an unconfirmed cost."""
        sealed = (each for each in self._sealed_rows(row, RUN_COSTS) if each.occurrence == row_key(row))
        found = {each.run: each for each in (*sealed, *self.run_costs.unconfirmed_of(row)) if each.booked.in_doubt}
        return list(found.values())

    # ---- the records of jobs -----------------------------------------------------------------------------------------

    def effects_of(self, row: Occurrence) -> list[Record]:
        group = progress_key(row)
        bundle = self._find_bundle(row)
        keys = [] if bundle is None else bundle.list_records()
        sealed = self._find_records(group, (key for key in keys if (row.tenant, key) not in self._records.table))
        return [*self._records.effects(group), *(each for each in sealed if each.effect)]

    def _find_records(self, group: ProgressKey, keys: Iterable[str]) -> list[Record]:
        records = [self.record(group[0], key) for key in keys]
        return [each for each in records if each is not None and each.group == group]

    def effect_counts(self, row: Occurrence | Run) -> tuple[int, int]:
        """Return how many effects the occurrence has, and how many of them are in doubt."""
        bundle = self._find_bundle(row)
        ends = (end for key, end in (bundle.effects if bundle else ()) if (row.tenant, key) not in self._records.table)
        sealed = sum(until_ms > self._context.now_ms for until_ms in ends)
        return self._records.effect_count(progress_key(row)) + sealed, self._records.doubts(progress_key(row))

    def stood_for(self, record: Record) -> Record | None:
        """Return the earlier effect that a held effect may repeat."""
        if record.effect is None or not record.effect.placement.stands_for:
            return None
        found = self._records.stood_for(record)
        if found is None and self._occurrences.find_bundle(record.effect.occurrence):
            return next(iter(self._find_records(record.effect.occurrence, [record.effect.placement.stands_for])), None)
        return found

    def trigger_key_of(self, key: OccurrenceKey) -> Record | None:
        """Return the record of the key with which an occurrence was triggered, while that key is remembered."""
        bundle = self._occurrences.find_bundle(key)
        if bundle is None or not bundle.trigger_key:
            return self._records.trigger_key_of(key)
        return next(iter(self._find_records(key, [bundle.trigger_key])), None)

    def jobs_with_trigger_keys(self) -> Iterable[Key]:
        """Return (tenant, name) of the jobs that may have keys, including deleted jobs, in no particular order."""
        return self._records.trigger_keys.keys() | self._occurrences.sealed.keys()

    def list_records(self, tenant: str, prefix: str, after: str, limit: int) -> list[Record]:
        """Return up to ``limit`` records, sorted by key. Large sealed ones end the list early."""
        found = self._records.page(tenant, prefix, after, limit, None)
        bytes_left = RECORD_BYTES_MAX
        for row in islice(self._occurrences.get_view().scan(Span(*record_span(tenant, prefix, after)), limit), limit):
            if (record := decode_record(row)).visible_until_ms > self._context.now_ms:
                found.append(record)
            bytes_left -= len(row.body)
            if bytes_left <= 0:
                break
        return sorted(found, key=lambda each: each.key)[:limit]


def _position_of(row: Listed) -> Position:
    return row.due_ms, row.sequence


def _end_of(row: Listed) -> tuple[int, int, int]:
    return row.ended_ms, row.due_ms, row.sequence
