"""The table of occurrences: its indexes, the history of each job, and its capacity.

Rules
  * A job keeps up to ``history_count`` finished occurrences of each outcome, so many successes cannot push out a
    failure. The occurrence that ended first is removed first. Rows also expire after the job's current history age.
  * So that callers can collect their results, a count of at least ``COLLECTING_COUNT_MIN`` removes no trigger that
    ended in the last day. Such a row is marked as ``surplus`` instead, and no longer counts. shortening.py removes it.
  * A long history shrinks gradually (long_histories.py).
  * Occurrences that are held for review are never removed.
  * ``history_count`` does not apply to unsuccessful occurrences with their own payload, so all of them can be retried.
  * The table has only the recent history, and the rest is sealed (sealing.py). If unfinished and held work fills
    it, triggers and backfills are rejected. Due times may exceed the limit (occurrences.py).
  * The outcome of a run can always be stored.
  * The steps and effects of an occurrence are kept until it has left the history, or has succeeded and cannot be
    retried.

Terms
  * ``sequence`` is 0 for a scheduled occurrence. Only triggers and backfills have another one.
  * ``question`` is an open approval request (``ApprovalRequest``).
  * A row that ``awaits_actions`` waits for the approval of calls of its last run. It takes none of the job's slots.
  * A ``resumable`` row has ended, and still has the payload and the checkpoint that a retry needs.
  * ``special`` lists a job's unfinished occurrences, without the triggers and backfills that are merely queued,
    and without the retries of groups that merely wait.
  * ``progress_key`` identifies an occurrence's steps and effects. A backfill shares it with the scheduled occurrence.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from sidecar.core.coordination.ledger import Ledger
from sidecar.core.coordination.record_rows import ProgressKey
from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.jobs import bundles, reasons
from sidecar.core.jobs.bundles import Bundle, Kept, SealedHistory, Shelf
from sidecar.core.jobs.history_order import HistoryOrder, Standing
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.long_histories import ORDINARY_ROWS, REMOVED_PER_REQUEST_MAX, REMOVED_PER_TICK_MAX, LongHistories
from sidecar.core.jobs.occurrence_rows import (
    UNFINISHED,
    WAITING,
    Occurrence,
    OccurrenceKey,
    OccurrenceState,
    Origin,
    ResultType,
    progress_key,
    row_key,
)
from sidecar.core.jobs.reasons import Why
from sidecar.core.jobs.seams import OldEviction, OldHistory
from sidecar.core.jobs.specification import JobSpec
from sidecar.core.jobs.step_space import Need
from sidecar.core.jobs.steps import STEPS, Steps, StoredStep
from sidecar.core.jobs.sweeps import FIRST_ATTEMPTS, SLICE_MS, SWEEPS, WAITING_GROUPS, Backlog, Group, Sweep
from sidecar.core.jobs.trigger_groups import NO_GROUPS, GroupQueues
from sidecar.core.jobs.trimmed import Trimmed
from sidecar.core.jobs.waits import Wait, Waiter
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import Cost
from sidecar.core.kernel.deadlines import Deadlines
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key, Sorted, SortedKeys, unindex
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Reason, Rejected
from sidecar.core.kernel.sealed_view import View
from sidecar.core.kernel.snapshot import Saved, Table, Value

# The most history rows that are evicted to fit one new occurrence, without HISTORY_GIVES_WAY (legacy/).
EVICTIONS_MAX = 100
# Results of at least this size can be dropped without their rows (legacy/).
LARGE_BYTES = 4_096
# An occurrence needs attention once it has lost this many replicas in a row. runs/crashes.py decides by it too.
LOSSES_SHOWN = 4
COLLECTION_MS = 86_400_000
# The default ``history_count``. A lower one asks for few rows, so it is enforced at once.
COLLECTING_COUNT_MIN = 100

# ---- the index of one job ------------------------------------------------------------------------------------------

Position = tuple[int, int, int, int]  # negated priority, ready_ms, due_ms, sequence; the smallest starts first
# A job's queues of ready occurrences are called lanes. A lane is identified by (is a retry, is a canary, has a group).
Lane = tuple[bool, bool, bool]


class JobIndex:
    """The indexes over the occurrences of one job. They are derived from the table."""

    __slots__ = (
        "backlog", "counted", "crashed", "groups", "held", "held_since", "history", "key", "losing", "notable", "order",
        "over_budget", "ready", "running", "scheduled", "special", "undone",
    )  # fmt: skip

    def __init__(self, key: Key, sweeps: list[Sweep]) -> None:
        self.key = key
        self.order: list[tuple[int, int]] = []  # (due_ms, sequence) of every row, sorted
        self.notable: list[tuple[int, int]] = []  # like ``order``, without the plain successes
        self.scheduled: list[int] = []  # due_ms of the rows with sequence 0, sorted
        self.held: list[tuple[int, int]] = []  # like ``order``, for the rows that are held for review
        self.crashed: tuple[tuple[int, int], ...] = ()  # like ``held``, for those that crash their replicas
        self.history: list[tuple[int, int, int]] = []  # (ended_ms, due_ms, sequence) of finished rows, except held ones
        self.held_since: list[tuple[int, int, int]] = []  # like ``history``, for the held rows
        self.undone: dict[OccurrenceState, list[tuple[int, int, int]]] = {}  # the triggers that keep their payload
        self.counted: dict[OccurrenceState, list[tuple[int, int, int]]] = {}  # the rows that ``history_count`` limits
        self.special: dict[tuple[int, int], None] = {}  # without the rows that a sweep is to end
        self.losing: list[tuple[int, int, int]] = []  # see ``_losing_entry``; sorted
        self.backlog = Backlog(sweeps)
        self.groups = NO_GROUPS
        self.over_budget: list[tuple[int, int]] = []  # like ``order``, for the rows that ``_speaks_for_queue``
        self.running = 0
        self.ready: dict[Lane, list[Position]] = {}


class Shortening(NamedTuple):
    """A tenant's latest loss of history that its job would have kept."""

    tenant: str
    at_ms: int
    age_ms: int
    wanted_ms: int
    kind: str  # of the capacity that was short
    most: int  # the tenant's limit of that kind


OCCURRENCES = Table(11, list[Occurrence])
SEALED = Table(56, list[SealedHistory], since=Feature.SEALED_ROWS)
SHORTENINGS = Value[list[Shortening]](20, list[Shortening], [], since=Feature.HISTORY_GIVES_WAY)


class OccurrenceTable(Part, ABC):
    """The occurrence rows and their indexes. The subclass ``Occurrences`` decides how a row changes."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._records = context.part(JobRecords)
        self._steps = context.part(Steps)
        self._ledger = context.part(Ledger)
        self._old_history = context.seam(OldHistory)
        self._old_eviction = context.seam(OldEviction)
        self._start_by = context.agenda.kind(Rank.OCCURRENCE_START, self._start_due_ms, self._on_start_deadline)
        self._becomes_ready = context.agenda.kind(Rank.OCCURRENCE_READY, self._ready_due_ms, self._become_ready)
        self.table: dict[OccurrenceKey, Occurrence] = {}
        self.sealed: dict[Key, SealedHistory] = {}
        self.sealed_total = 0
        self._records.occurrences = self
        self.trimmed = Trimmed()
        # The jobs that have sweeps, in round-robin order. Each list is shared with the job's ``backlog``.
        self.sweeps: dict[Key, list[Sweep]] = {}
        for saved in context.stored.rows(SWEEPS):
            self.sweeps.setdefault(saved.job, []).append(saved.loaded())
        self.shortenings = {each.tenant: each for each in context.stored.value(SHORTENINGS)}
        # The remaining attributes are derived from the table.
        self._tenants = context.part(Tenants)
        self._rows = self._tenants.usage["occurrences"]
        self._bytes = self._tenants.usage["job_bytes"]
        self._long = LongHistories(context)
        self.pending = 0
        self.history_rows = 0  # number of history rows of all jobs
        self.by_job: dict[Key, JobIndex] = {}
        self.job_order = SortedKeys()
        self.ready_order = SortedKeys()  # jobs that have a ready occurrence
        self.open: dict[Key, None] = {}  # jobs that have an unfinished occurrence
        self.held_order = SortedKeys()  # jobs that have a held occurrence
        # Rows that wait for an approval or a budget. ``by_approval`` is keyed by approval id. ``budget_waiters`` is
        # keyed by budget, and then by (tenant, need, spent), which decide whether a waiter resumes. Lists are sorted.
        self.by_approval: dict[str, OccurrenceKey] = {}
        self.budget_waiters: dict[Key, dict[tuple[str, Cost, bool], list[Waiter]]] = {}
        # The rows with an open approval request, as (start_by_ms, key). Each is listed under its job and (tenant, "").
        self.approval_order: dict[Key, Sorted[tuple[int, OccurrenceKey]]] = {}
        self._ending_requests = Counter[Key]()  # how many rows of each ``approval_order`` a sweep is to end
        self.expiries: Deadlines[Key] = Deadlines(self._expires_ms)
        self._expiries_of: dict[str, Deadlines[Key]] = {}  # like ``expiries``, per tenant
        self.history_order = HistoryOrder()
        self._undone_by_restore: dict[OccurrenceKey, None] = {}
        self._attached: dict[OccurrenceKey, int] = {}  # see ``count_bytes``
        # Jobs to recheck at the end of the apply, because a change may let one of their occurrences start. The
        # table marks a job whenever one of its rows is stored, becomes ready or goes into a sweep.
        self.changed: dict[Key, None] = {}
        self.without_history: dict[Key, None] = {}
        self.idle_groups: dict[tuple[Key, str], None] = {}  # those that may be able to advance
        for row in context.stored.rows(OCCURRENCES):
            self.put(row)
            if row.question is not None and self.is_ending(row):
                self._count_ending_requests((row.tenant, row.job), 1)
        self.idle_groups.clear()  # The last apply has advanced all that could.
        for history in context.stored.rows(SEALED):
            self.put_sealed((history.tenant, history.job), history)

    def collect_state(self) -> Saved:
        sweeps = [sweep.saved(job) for job, of_job in self.sweeps.items() for sweep in of_job]
        rows: Saved = {OCCURRENCES: list(self.table.values()), SEALED: list(self.sealed.values())}
        return {**rows, SWEEPS: sweeps, SHORTENINGS: sorted(self.shortenings.values())}

    def on_jobs_erased(self, jobs: Collection[Key]) -> None:
        self.trimmed.forget(jobs)

    # ---- deadlines and expiry ----------------------------------------------------------------------------------------

    def _ready_due_ms(self, key: OccurrenceKey) -> int | None:
        row = self.table.get(key)
        return None if row is None else row.ready_ms

    def _start_due_ms(self, key: OccurrenceKey) -> int | None:
        row = self.table.get(key)
        return None if row is None else row.start_by_ms

    def _become_ready(self, key: OccurrenceKey) -> None:
        self._add_ready(self.by_job[key[:2]], self.table[key])

    @abstractmethod
    def _on_start_deadline(self, key: OccurrenceKey) -> None:
        """Handle an occurrence whose ``start_by_ms`` has passed."""

    @abstractmethod
    def _on_removed(self, row: Occurrence) -> None:
        """Handle an occurrence that has left the table."""

    def remove_expired(self, *, is_tick: bool = False) -> None:
        """Remove expired history rows, and the next few that long histories must lose. This emits no events."""
        now_ms = self._context.now_ms
        left = REMOVED_PER_TICK_MAX if is_tick else REMOVED_PER_REQUEST_MAX
        while left and (history := self._long.next_to_shorten()):
            tenant, job, outcome = history
            positions = self.by_job[tenant, job].counted[outcome]
            if usage := self._long.find_shortage(history):
                self.note_shortening((tenant, job), positions[0][0], usage)
            self.trim_oldest((tenant, job), positions)
            if not self._is_long(len(positions)):
                self.trim_history((tenant, job))
            left -= 1
        while self.expiries.could_be_due(now_ms):
            key = self.expiries.pop(now_ms)
            if key is None:
                break
            if left <= 0 and self._is_long(len(self.by_job[key].history)):
                self._arm_expiry(self.by_job[key])
                break
            self.drop_oldest(key)
            left -= 1

    def next_expiry_ms(self) -> int | None:
        return None if self._has_expired_rows() else self.expiries.next_ms()

    def next_deadline_ms(self) -> int | None:
        """Ask for a tick soon while a long history is shrinking."""
        is_shrinking = self._has_expired_rows() or self._long.next_to_shorten() is not None
        return self._context.now_ms + SLICE_MS if is_shrinking else None

    def _has_expired_rows(self) -> bool:
        at_ms = self.expiries.next_ms()
        return at_ms is not None and at_ms <= self._context.now_ms

    def _expires_ms(self, key: Key) -> int | None:
        """Return when the job's oldest history row expires.

        The job's current history age applies. If the job was deleted, the expiry stored in the row applies.
        """
        index = self.by_job.get(key)
        if index is None or not index.history:
            return None
        ended_ms, due_ms, sequence = index.history[0]
        job = self._jobs.table.get(key)
        if job is not None:
            return ended_ms + history_age_ms(job.spec)
        return self.table[(*key, due_ms, sequence)].expires_ms

    # ---- reads ---------------------------------------------------------------------------------------------------

    def unfinished(self, key: Key) -> list[Occurrence]:
        """Return the job's unfinished occurrences, sorted by due time, without those that a sweep is to end."""
        index = self.by_job.get(key)
        positions = [] if index is None else sorted(chain(*(rows for _, rows in index.backlog.remaining())))
        return [self.table[(*key, *position)] for position in positions]

    def special(self, key: Key) -> list[Occurrence]:
        """Like ``unfinished``, without the triggers and backfills that are merely queued, which can be thousands."""
        index = self.by_job.get(key)
        return [] if index is None else [self.table[(*key, *position)] for position in sorted(index.special)]

    def oldest_waiting(self, key: Key, kinds: Container[Group]) -> Occurrence | None:
        """Return the job's oldest row of these kinds. One that only waits for its own group says nothing of the job."""
        index = self.by_job.get(key)
        if index is None:
            return None
        firsts = sorted(rows[0] for kind, rows in index.backlog.remaining() if kind in kinds)
        if index.groups.queues:
            firsts = sorted((*firsts, *index.over_budget[:1], *(lane[0][2:] for lane in index.ready.values())))
        rows = (self.table[(*key, *position)] for position in firsts)
        return next((row for row in rows if row.parked or not row.behind), None)

    def at(self, tenant: str, job: str, due_ms: int) -> list[Occurrence]:
        """Return the occurrences of one due time, the scheduled one first.

        If the due time lies in a range of missed due times, include the row of that range.
        """
        index = self.by_job.get((tenant, job))
        if index is None:
            return []
        start = bisect_left(index.order, (due_ms, 0))
        end = bisect_left(index.order, (due_ms + 1, 0))
        found = [self.table[(tenant, job, *position)] for position in index.order[start:end]]

        # A range of missed due times is one scheduled row, which is stored under its last due time. So only the next
        # scheduled row can be a range that contains ``due_ms``.
        after = bisect_right(index.scheduled, due_ms)
        if after < len(index.scheduled):
            row = self.table[(tenant, job, index.scheduled[after], 0)]
            if row.first_due_ms <= due_ms:
                found.append(row)
        return found

    def walk(
        self, tenant: str, job: str, before: tuple[int, int] | None, *, held: bool, notable: bool = False
    ) -> Iterator[Occurrence]:
        """Yield a job's occurrences, latest due time first. ``before`` is an exclusive (due_ms, sequence) cursor."""
        index = self.by_job.get((tenant, job))
        if index is None:
            return
        order = index.notable if notable else index.order
        if held:
            order = index.held
        end = len(order) if before is None else bisect_left(order, before)
        for at in reversed(range(end)):
            yield self.table[(tenant, job, *order[at])]

    def without_extra(self, tenant: str) -> Iterator[Occurrence]:
        """Yield a tenant's rows, except the plain successes that are extra (long_histories.py). Some come twice."""
        for key in self.job_order.after(tenant, "", ""):
            yield from self.walk(*key, None, held=False, notable=True)
            for _, due_ms, sequence in self.by_job[key].counted.get(OccurrenceState.SUCCEEDED, [])[-ORDINARY_ROWS:]:
                yield self.table[(*key, due_ms, sequence)]

    def longest_held(self, key: Key) -> Occurrence | None:
        index = self.by_job.get(key)
        if index is None or not index.held_since:
            return None
        _, due_ms, sequence = index.held_since[0]
        return self.table[(*key, due_ms, sequence)]

    def held(self, tenant: str, limit: int) -> list[Occurrence]:
        """Return the tenant's occurrences that are held for review, longest held first."""
        jobs = self.held_order.after(tenant, prefix="", after="")
        rows = [self.table[(*job, *position)] for job in jobs for position in self.by_job[job].held]
        return sorted(rows, key=lambda row: (row.ended_ms, row.job, row.due_ms, row.sequence))[:limit]

    def list_undone_by_restore(self) -> list[Occurrence]:
        """Return the rows with a permission to continue that a restore must withdraw, sorted."""
        return [self.table[key] for key in sorted(self._undone_by_restore)]

    def sharing_progress(self, occurrence: ProgressKey) -> list[Occurrence]:
        """Return the rows that share steps and effects: one trigger, or a scheduled occurrence and its backfills."""
        tenant, job, due_ms, sequence = occurrence
        is_trigger = bool(sequence)
        if not is_trigger:
            return [row for row in self.at(tenant, job, due_ms) if progress_key(row) == occurrence]
        # A whole batch of triggers has one due time, so a trigger is looked up by its own key.
        trigger = self.table.get(occurrence)
        if trigger is None or trigger.origin is not Origin.TRIGGER:
            return []
        return [trigger]

    def jobs_with_unfinished(self, tenant: str, job: str) -> list[Key]:
        """Return the sorted keys of the jobs that have unfinished occurrences.

        An empty ``tenant`` matches all tenants, and an empty ``job`` matches all jobs.
        """
        if job:
            return [(tenant, job)] if (tenant, job) in self.open else []
        keys = self.job_order.after(tenant, "", "") if tenant else self.job_order
        return [key for key in keys if key in self.open]

    def count(self, key: Key, groups: Container[Group]) -> int:
        index = self.by_job.get(key)
        return 0 if index is None else index.backlog.count(groups)

    def count_unfinished(self, key: Key) -> tuple[int, int]:
        """Return the numbers of a job's waiting and running occurrences."""
        index = self.by_job.get(key)
        if index is None:
            return 0, 0
        return index.backlog.count(WAITING_GROUPS), index.running

    def count_pending(self) -> int:
        """Count the PENDING rows of all jobs, without those that a sweep is to end."""
        ending = (sweep for sweep in chain(*self.sweeps.values()) if sweep.ending is not None)
        return self.pending - sum(len(sweep.rows) for sweep in ending if sweep.group in FIRST_ATTEMPTS)

    def count_awaiting_approval(self, scope: Key) -> int:
        """Count the rows of a job, or of a tenant (job ""), that have an open approval request."""
        return len(self.approval_order.get(scope, ())) - self._ending_requests[scope]

    # ---- sealed work (sealing.py). An apply may ask only about the groups that are in memory ---------------------

    def find_bundle(self, group: ProgressKey) -> Bundle | None:
        if group[:2] not in self.sealed or self.sharing_progress(group):
            return None
        view = self.get_view()
        chunks = bundles.find_chunks(group, view.get)
        if chunks and chunks[0].serial not in view.decoded:
            view.decoded[chunks[0].serial] = bundles.join(chunks)
        return view.decoded[chunks[0].serial] if chunks else None

    def find_group(self, group: ProgressKey) -> list[Occurrence]:
        """Like ``sharing_progress``, and also for sealed rows."""
        bundle = self.find_bundle(group)
        return self.sharing_progress(group) if bundle is None else bundle.rows(OCCURRENCES)

    def find(self, key: OccurrenceKey) -> Occurrence | None:
        rows = (row for group in bundles.groups_at(*key) for row in self.find_group(group))
        return self.table.get(key) or next((row for row in rows if row_key(row) == key), None)

    def find_steps(self, group: ProgressKey) -> dict[str, StoredStep]:
        bundle = self.find_bundle(group)
        return self._steps.of(group) if bundle is None else {s.key: s for s in bundle.rows(STEPS) if not s.page}

    def get_view(self) -> View:
        return self._ledger.view or View(self._ledger.rows, can_wait=False).start_run(self._context.now_ms)

    def count_sealed(self, key: Key, shelf: Shelf) -> int:
        return self.sealed[key].count(shelf) if key in self.sealed else 0

    def count_undone(self, key: Key, state: OccurrenceState) -> int:
        live = self.by_job[key].undone.get(state, ()) if key in self.by_job else ()
        return len(live) + self.count_sealed(key, (state, Kept.UNDONE))

    def count_beyond(self, key: Key, state: OccurrenceState) -> int:
        """Return by how many rows of an outcome a job exceeds its ``history_count``. A deleted job has none."""
        job = self._jobs.table.get(key)
        if job is None:
            return 0
        live = self.by_job[key].counted.get(state, ()) if key in self.by_job else ()
        return len(live) + self.count_sealed(key, (state, Kept.COUNTED)) - job.spec.history_count

    def is_one_too_many(self, key: Key, *, part: int = 1) -> bool:
        """Return whether the job is deleted, and more such jobs have sealed work than this part of ``jobs_max``."""
        jobs = self._jobs.table
        return key not in jobs and len(self.sealed) > len(jobs) + self._context.limits.jobs_max // part

    def put_sealed(self, key: Key, history: SealedHistory | None) -> None:
        for each, sign in ((self.sealed.get(key), -1), (history, 1)):
            self.sealed_total += sign * sum(count for _, count in (each.counts if each else ()))
        if history is None:
            self.sealed.pop(key, None)
            return
        self.sealed[key] = history
        if history.counts:
            self._index_of(key)

    def put_steps(self, group: ProgressKey, bundle: Bundle) -> None:
        self._steps.put_back(bundle)
        self._update_steps(group)

    # ---- the rows in sweeps (sweeps.py) --------------------------------------------------------------------------

    def _sweep_of(self, row: Occurrence) -> Sweep | None:
        key = (row.tenant, row.job)
        return self.by_job[key].backlog.sweep_of(row) if key in self.sweeps else None

    def is_ending(self, row: Occurrence) -> bool:
        """Return whether a switch or a deletion has ended the occurrence, although its row does not show that yet."""
        sweep = self._sweep_of(row)
        return sweep is not None and sweep.ending is not None

    def _sweeps_for(self, index: JobIndex, groups: Container[Group]) -> list[Sweep]:
        """Move all rows of these groups into sweeps. Return those, for the caller to record its decision in."""
        if self._context.has(Feature.PROMPT_STARTS):
            self.changed[index.key] = None
        backlog = index.backlog
        found = []
        for sweep in backlog.sweeps:
            if sweep.ending is None and sweep.group in groups:
                found.append(sweep)
        for group, is_ordered in sorted(backlog.groups):
            if group in groups:
                sweep = Sweep(group, is_ordered, backlog.groups.pop((group, is_ordered)))
                found.append(sweep)
                backlog.sweeps.append(sweep)
                self.sweeps[index.key] = backlog.sweeps
        return found

    def _leave_sweep(self, sweep: Sweep, stored: Occurrence) -> None:
        key = (stored.tenant, stored.job)
        self.by_job[key].backlog.leave(sweep, stored)
        if not self.sweeps[key]:
            del self.sweeps[key]
        if sweep.ending is not None and stored.question is not None:
            self._count_ending_requests(key, -1)

    def _withdraw_waiting(self, index: JobIndex) -> None:
        """Hide all of a job's waiting rows from starts and approvals, because sweeps are to end them."""
        if index.ready:
            index.ready.clear()
            self.ready_order.remove(index.key)
        if index.special:
            index.special = dict.fromkeys(
                chain(*(rows for kind, rows in index.backlog.remaining() if kind is Group.RUNNING))
            )
        if index.key in self.approval_order:
            self._count_ending_requests(index.key, self.count_awaiting_approval(index.key))

    def _withdraw_pending(self, index: JobIndex) -> None:
        """Like ``_withdraw_waiting``, before sweeps end the few recurring rows and park the other pending ones."""
        if index.ready:
            index.ready = {lane: rows for lane, rows in index.ready.items() if lane[0]}  # the retries
            if not index.ready:
                self.ready_order.remove(index.key)
        for position in index.backlog.unordered(Group.RECURRING):
            del index.special[position]
            if self.table[(*index.key, *position)].question is not None:
                self._count_ending_requests(index.key, 1)

    def _count_ending_requests(self, key: Key, change: int) -> None:
        tenant, _ = key
        for scope in (key, (tenant, "")):
            self._ending_requests[scope] += change
            if not self._ending_requests[scope]:
                del self._ending_requests[scope]

    # ---- the table -----------------------------------------------------------------------------------------------

    def _index_of(self, key: Key) -> JobIndex:
        if key not in self.by_job:
            self.by_job[key] = JobIndex(key, self.sweeps.get(key, []))
            self.job_order.add(key)
        return self.by_job[key]

    def put(self, row: Occurrence) -> None:
        """Insert or replace a row, and update all indexes and deadlines."""
        key = (row.tenant, row.job, row.due_ms, row.sequence)
        job_key = (row.tenant, row.job)
        index = self.by_job.get(job_key) or self._index_of(job_key)

        before = self.table.get(key)
        if before is None:
            self._rows.add(row.tenant, 1)
            insort(index.order, (row.due_ms, row.sequence))
            if not row.sequence:
                insort(index.scheduled, row.due_ms)
        else:
            self._remove_from_indexes(index, key, before)
        was_notable = before is not None and not before.is_plain_success
        if was_notable and row.is_plain_success:
            del index.notable[bisect_left(index.notable, (row.due_ms, row.sequence))]
        elif not was_notable and not row.is_plain_success:
            insort(index.notable, (row.due_ms, row.sequence))
        self.table[key] = row
        self._add_to_indexes(index, key, row)
        self.changed[index.key] = None

        # Keep the effects and steps for as long as a later attempt may need them.
        could_continue = before is not None and before.can_continue
        if row.can_continue != could_continue:
            self._retain(progress_key(row), -1 if could_continue else 1)
        if before is None or _need_of(row) is not _need_of(before):
            self._update_steps(progress_key(row))

    def put_costs(self, row: Occurrence) -> None:
        """Replace a row of which only the costs have changed. No index of a running row depends on them."""
        if row.state is OccurrenceState.RUNNING:
            self.table[row.tenant, row.job, row.due_ms, row.sequence] = row
            self.changed[row.tenant, row.job] = None
        else:
            self.put(row)

    def _update_steps(self, occurrence: ProgressKey) -> None:
        """Keep an occurrence's steps for the row that needs them most. Remove them if no row is left."""
        if not self._steps.uses_space(occurrence):
            return
        rows = self.sharing_progress(occurrence)
        if rows:
            self._steps.set_need(occurrence, max(map(_need_of, rows)))
        else:
            self._steps.forget(occurrence)

    def _retain(self, occurrence: ProgressKey, change: int) -> None:
        """Add ``change`` to the number of rows that still need an occurrence's steps and effects.

        When that number reaches 0, the stored step results are dropped.
        """
        self._records.retain(occurrence, change)
        if occurrence not in self._records.retained:
            self._steps.release(occurrence)

    def _add_to_indexes(self, index: JobIndex, key: OccurrenceKey, row: Occurrence) -> None:
        self._bytes.add(row.tenant, data_size_of(row))
        if row.group or row.held or row.nothing_since_backup:
            self._add_to_rare_indexes(index, key, row)
        if row.state in UNFINISHED:
            self._add_unfinished(index, key, row)
        elif row.held:
            self._add_held(index, row)
        else:
            self._add_to_history(index, key, row)

    def _add_to_rare_indexes(self, index: JobIndex, key: OccurrenceKey, row: Occurrence) -> None:
        if row.nothing_since_backup or (row.held and row.reason == Why.IN_DOUBT):
            self._undone_by_restore[key] = None
        if row.group and (row.held or row.state in UNFINISHED):
            if index.groups is NO_GROUPS:
                index.groups = GroupQueues()
            index.groups.add(row)
            self._bytes.add(row.tenant, len(row.group))
        if row.group in index.groups.queues and row.group not in index.groups.active:
            self.idle_groups[index.key, row.group] = None

    def _remove_from_rare_indexes(self, index: JobIndex, key: OccurrenceKey, row: Occurrence) -> None:
        self._undone_by_restore.pop(key, None)
        if row.group and (row.held or row.state in UNFINISHED):
            index.groups.remove(row)
            self._bytes.add(row.tenant, -len(row.group))

    def _add_held(self, index: JobIndex, row: Occurrence) -> None:
        if not index.held:
            self.held_order.add(index.key)
        insort(index.held, (row.due_ms, row.sequence))
        if row.reason == reasons.CRASHED:
            index.crashed = tuple(sorted((*index.crashed, (row.due_ms, row.sequence))))
        insort(index.held_since, (row.ended_ms, row.due_ms, row.sequence))

    def _add_to_history(self, index: JobIndex, key: OccurrenceKey, row: Occurrence) -> None:
        position = (row.ended_ms, row.due_ms, row.sequence)
        self.history_rows += 1
        self._rows.add_in_history(row.tenant, 1)
        self._bytes.add_in_history(row.tenant, data_size_of(row) + self._attached.get(key, 0))
        insort(index.history, position)
        if row.is_undone_trigger:
            insort(index.undone.setdefault(row.state, []), position)
        if _is_counted(row):
            insort(index.counted.setdefault(row.state, []), position)
            self._count_extra(index, row, 1)
        if droppable := _droppable_bytes(row):
            self._bytes.add_evictable(row.tenant, droppable)
        self.history_order.count(row, 1, data_size_of(row), droppable)
        self._arm_expiry(index)

    def _add_unfinished(self, index: JobIndex, key: OccurrenceKey, row: Occurrence) -> None:
        """Index and count an unfinished row, arm its deadlines, and queue it if it is ready to start."""
        position = (row.due_ms, row.sequence)
        self.open[index.key] = None
        if _is_special(row) and not (self.sweeps and self.is_ending(row)):
            index.special[position] = None
        if row.disturbed and (losing := _losing_entry(row)):
            insort(index.losing, losing)

        index.backlog.add(row)
        if row.state is OccurrenceState.PENDING:
            self.pending += 1
        elif row.state is OccurrenceState.RUNNING:
            index.running += 1

        if row.has_deadline:
            self._start_by.arm(key, row.start_by_ms)
        if row.wait is not None:
            self._add_aside(index, key, row, row.wait)
        elif row.state in WAITING and not row.parked and not row.behind:
            if row.ready_ms > self._context.now_ms:
                self._becomes_ready.arm(key, row.ready_ms)
            else:
                self._add_ready(index, row)

    def _remove_from_indexes(self, index: JobIndex, key: OccurrenceKey, row: Occurrence) -> None:
        self._bytes.add(row.tenant, -data_size_of(row))
        if row.group or row.held or row.nothing_since_backup:
            self._remove_from_rare_indexes(index, key, row)
        if row.state in UNFINISHED:
            self._remove_unfinished(index, key, row)
        elif row.held:
            self._remove_held(index, row)
        else:
            self._remove_from_history(index, key, row)

    def _remove_held(self, index: JobIndex, row: Occurrence) -> None:
        del index.held[bisect_left(index.held, (row.due_ms, row.sequence))]
        if row.reason == reasons.CRASHED:
            index.crashed = tuple(each for each in index.crashed if each != (row.due_ms, row.sequence))
        del index.held_since[bisect_left(index.held_since, (row.ended_ms, row.due_ms, row.sequence))]
        if not index.held:
            self.held_order.remove(index.key)

    def _remove_from_history(self, index: JobIndex, key: OccurrenceKey, row: Occurrence) -> None:
        position = (row.ended_ms, row.due_ms, row.sequence)
        self.history_rows -= 1
        self._rows.add_in_history(row.tenant, -1)
        self._bytes.add_in_history(row.tenant, -data_size_of(row) - self._attached.get(key, 0))
        del index.history[bisect_left(index.history, position)]
        if row.is_undone_trigger:
            undone = index.undone[row.state]
            del undone[bisect_left(undone, position)]
        if _is_counted(row):
            self._count_extra(index, row, -1)
            counted = index.counted[row.state]
            del counted[bisect_left(counted, position)]
        if droppable := _droppable_bytes(row):
            self._bytes.add_evictable(row.tenant, -droppable)
        self.history_order.count(row, -1, data_size_of(row), droppable)
        self._arm_expiry(index)

    def _remove_unfinished(self, index: JobIndex, key: OccurrenceKey, row: Occurrence) -> None:
        """Undo ``_add_unfinished``."""
        position = (row.due_ms, row.sequence)
        index.special.pop(position, None)
        if row.disturbed and (losing := _losing_entry(row)):
            del index.losing[bisect_left(index.losing, losing)]
        index.backlog.remove(row)
        if not (index.backlog.groups or index.backlog.sweeps):
            del self.open[index.key]

        if row.state is OccurrenceState.PENDING:
            self.pending -= 1
        elif row.state is OccurrenceState.RUNNING:
            index.running -= 1

        if row.has_deadline:
            self._start_by.disarm(key)
        if row.wait is not None:
            self._remove_aside(index, key, row, row.wait)
        elif row.state in WAITING and not row.parked and not row.behind:
            was_ready = self._remove_ready(index, row)
            if not was_ready:
                self._becomes_ready.disarm(key)

    def _add_aside(self, index: JobIndex, key: OccurrenceKey, row: Occurrence, wait: Wait) -> None:
        """Index a row that is set aside for an approval or a budget."""
        if wait.question is not None:
            # Requests about actions have their own index by id (actions.py).
            if not row.awaits_actions:
                self.by_approval[wait.question.approval] = key
            # Approvals can be listed for one job, or for the whole tenant (job "").
            for scope in ((row.tenant, row.job), (row.tenant, "")):
                self.approval_order.setdefault(scope, Sorted()).add((row.start_by_ms, key))
        if wait.budget is not None:
            # These three values decide whether a waiter can resume, so each queue can be judged by its first waiter.
            group = (row.tenant, wait.need, wait.spent)
            queue = self.budget_waiters.setdefault(wait.budget, {}).setdefault(group, [])
            insort(queue, Waiter(-row.priority, row.due_ms, key, wait))
            if _speaks_for_queue(row):
                insort(index.over_budget, key[2:])

    def _remove_aside(self, index: JobIndex, key: OccurrenceKey, row: Occurrence, wait: Wait) -> None:
        if wait.question is not None:
            if not row.awaits_actions:
                del self.by_approval[wait.question.approval]
            for scope in ((row.tenant, row.job), (row.tenant, "")):
                self.approval_order[scope].remove((row.start_by_ms, key))
                if not self.approval_order[scope]:
                    del self.approval_order[scope]
        if wait.budget is not None:
            group = (row.tenant, wait.need, wait.spent)
            queue = self.budget_waiters[wait.budget][group]
            # The tuple is the start of the row's ``Waiter``, which is enough to find it.
            del queue[bisect_left(queue, (-row.priority, row.due_ms, key))]
            if not queue:
                unindex(self.budget_waiters, wait.budget, group)
            if _speaks_for_queue(row):
                del index.over_budget[bisect_left(index.over_budget, key[2:])]

    def remove(self, row: Occurrence) -> None:
        """Delete a row, and release its steps and effects unless another row needs them."""
        self.take_out(row)
        self._on_removed(row)

    def evict(self, row: Occurrence) -> None:
        """Remove a row whose caller may still be waiting for its result (trimmed.py)."""
        self.remove(row)
        self.trimmed.add(row, self._context.now_ms)

    def take_out(self, row: Occurrence) -> None:
        key = (row.tenant, row.job, row.due_ms, row.sequence)
        index = self.by_job[row.tenant, row.job]
        self._remove_from_indexes(index, key, row)
        self._rows.add(row.tenant, -1)
        del self.table[key]
        del index.order[bisect_left(index.order, (row.due_ms, row.sequence))]
        if not row.is_plain_success:
            del index.notable[bisect_left(index.notable, (row.due_ms, row.sequence))]
        if not row.sequence:
            del index.scheduled[bisect_left(index.scheduled, row.due_ms)]
        if not index.order and not (index.key in self.sealed and self.sealed[index.key].counts):
            del self.by_job[index.key]
            self.job_order.remove(index.key)
            # The machine may now delete a job that has ``remove_when_over``.
            self.without_history[index.key] = None

        occurrence = progress_key(row)
        if row.can_continue:
            self._retain(occurrence, -1)
        self._update_steps(occurrence)

    def _add_ready(self, index: JobIndex, row: Occurrence) -> None:
        if index.backlog.sweep_of(row) is not None:
            return
        if not index.ready:
            self.ready_order.add(index.key)
        insort(index.ready.setdefault(lane_of(row), []), position_of(row))
        self.changed[index.key] = None

    def _remove_ready(self, index: JobIndex, row: Occurrence) -> bool:
        """Remove the row from its job's ready lists, and return whether it was listed."""
        lane = lane_of(row)
        position = position_of(row)
        positions = index.ready.get(lane, [])
        at = bisect_left(positions, position)
        if at == len(positions) or positions[at] != position:
            return False
        del positions[at]
        if not positions:
            del index.ready[lane]
            if not index.ready:
                self.ready_order.remove(index.key)
        return True

    # ---- capacity ----------------------------------------------------------------------------------------------------

    def _is_long(self, rows: int) -> bool:
        return rows > ORDINARY_ROWS and self._context.has(Feature.LONG_HISTORIES)

    def keeps_key(self, key: OccurrenceKey, *, only_open: bool = False) -> bool:
        """Return whether an occurrence keeps its trigger's key past the key's retention."""
        row = self.table.get(key)
        if row is None or row.surplus:
            return False
        return (row.held or row.state in UNFINISHED) if only_open else not self._is_extra(key)

    def _is_extra(self, key: OccurrenceKey) -> bool:
        if self._context.has(Feature.SEALED_ROWS):
            return False
        row = self.table[key]
        positions = self.by_job[key[:2]].counted.get(row.state, [])
        if row.held or row.has_undone_payload or not self._is_long(len(positions)):
            return False
        return (row.ended_ms, row.due_ms, row.sequence) < positions[-ORDINARY_ROWS]

    def _count_extra(self, index: JobIndex, row: Occurrence, change: int) -> None:
        """Count the row that is extra because ``row`` is listed: that row itself, or the one that it displaces."""
        positions = index.counted[row.state]
        if len(positions) > ORDINARY_ROWS:
            _, due_ms, sequence = min((row.ended_ms, row.due_ms, row.sequence), positions[-ORDINARY_ROWS - 1])
            self._long.count((*index.key, row.state), change, data_size_of(self.table[(*index.key, due_ms, sequence)]))

    def trim_history(self, key: Key) -> None:
        """Remove the job's oldest history rows until at most ``history_count`` of each outcome remain."""
        if not self._context.has(Feature.HISTORY_BY_OUTCOME):
            self._old_history.trim(key)
            return
        job = self._jobs.table.get(key)
        if job is not None:
            self._trim_history_to(key, job.spec.history_count, ended_by_ms=self._context.now_ms)

    def _trim_history_to(self, key: Key, count: int, ended_by_ms: int) -> None:
        """Keep ``count`` rows of each outcome, among those that had ended by that time."""
        index = self.by_job.get(key)
        if index is None:
            return
        for outcome in self._outcomes_to_trim(index):
            positions = index.counted[outcome]
            while bisect_left(positions, (ended_by_ms + 1,)) > count:
                self.trim_oldest(key, positions)
                if self._is_long(len(positions)):
                    break  # ``remove_expired`` continues.

    def trim_oldest(self, key: Key, positions: list[tuple[int, int, int]]) -> None:
        _, due_ms, sequence = positions[0]
        row = self.table[(*key, due_ms, sequence)]
        if self._awaits_collection(row):
            self.put(replace(row, surplus=True))
        else:
            self.evict(row)

    def _awaits_collection(self, row: Occurrence) -> bool:
        job = self._jobs.table.get((row.tenant, row.job))
        if job is None or job.spec.history_count < COLLECTING_COUNT_MIN or not self._context.has(Feature.SPARED_WORK):
            return False
        return row.origin is Origin.TRIGGER and self._context.now_ms < row.ended_ms + COLLECTION_MS

    def _outcomes_to_trim(self, index: JobIndex) -> list[OccurrenceState]:
        """Return the outcomes in the order of trimming, which decides how forgotten due times merge (repeats.py)."""
        return sorted(index.counted) if self._context.has(Feature.ORDERED_TRIMS) else list(index.counted)

    def drop_oldest(self, key: Key) -> None:
        """Remove the job's history row that ended first."""
        self.remove(self.oldest(key))

    def oldest(self, key: Key) -> Occurrence:
        _, due_ms, sequence = self.by_job[key].history[0]
        return self.table[(*key, due_ms, sequence)]

    def _arm_expiry(self, index: JobIndex) -> None:
        """Schedule the expiry of the job's oldest history row, in the cluster's heap and in its tenant's."""
        expires_ms = self._expires_ms(index.key)
        tenant = index.key[0]
        if tenant not in self._expiries_of:
            self._expiries_of[tenant] = Deadlines(self._expires_ms)
        if expires_ms is None:
            for heap in (self.expiries, self._expiries_of[tenant]):
                heap.disarm(index.key)
        else:
            self.expiries.arm(index.key, expires_ms)
            self._expiries_of[tenant].arm(index.key, expires_ms)

    def next_to_expire(self, tenant: str) -> Key | None:
        """Return the tenant's job whose history row expires next."""
        expiries = self._expiries_of.get(tenant)
        return None if expiries is None else expiries.first()

    def first_ended(self, tenant: str, standings: Iterable[Standing], *, large: bool = False) -> Occurrence | None:
        """Return the tenant's oldest history row. A ``large`` one has a large result or the inputs of a retry."""
        key = self.history_order.oldest(tenant, standings, large=large)
        return None if key is None else self.table[key]

    def drop_large(self, row: Occurrence) -> None:
        """Drop the inputs that a row keeps for a retry, or else its result. A success keeps its result until then."""
        if row.resumable:
            result = row.result if row.state is OccurrenceState.SUCCEEDED else b""
            self.put(replace(row, result=result, payload=None, checkpoint=b"", resumable=False))
            # Without its payload, the row counts against ``history_count``.
            self.trim_history((row.tenant, row.job))
        else:
            reason = row.reason or reasons.write(Why.RESULT_NOT_KEPT, "it has made room for later ones")
            result_type = ResultType.NOT_KEPT if self._context.has(Feature.RESULT_TYPES) else row.result_type
            self.put(replace(row, result=b"", reason=reason, result_type=result_type))

    def note_shortening(self, key: Key, ended_ms: int, usage: Usage) -> None:
        """Record that a job loses history for lack of capacity, unless that history has expired anyway."""
        job = self._jobs.table.get(key)
        now_ms = self._context.now_ms
        if job and now_ms - ended_ms < job.spec.history_age_ms and self._context.has(Feature.HISTORY_GIVES_WAY):
            limit = (usage.kind, usage.most(job.tenant))
            shortening = Shortening(job.tenant, now_ms, now_ms - ended_ms, job.spec.history_age_ms, *limit)
            self.shortenings[job.tenant] = shortening

    def _ensure_capacity(self, tenant: str, count: int = 1) -> bool:
        """Return whether ``count`` new rows fit, if need be in place of the history."""
        if not self._context.has(Feature.HISTORY_GIVES_WAY):
            return self._old_eviction.evict_for(tenant, count)
        return self._rows.fits(tenant, count) and self._bytes.fits(tenant, 0)

    def _reserve(self, tenant: str, count: int, size: int) -> Rejected | None:
        """Return a rejection if the rows and payloads of a trigger or a backfill do not fit."""
        if not self._context.has(Feature.HISTORY_BY_OUTCOME):
            return self._old_history.reserve(tenant, count, size)
        if refusal := self.free_bytes_for(tenant, size):
            return refusal
        return None if self._ensure_capacity(tenant, count) else self._rows.refusal(tenant, count)

    def _check_reserve(self, tenant: str, count: int) -> Rejected | None:
        """Return the rejection that ``_reserve`` would give for rows without payloads, but change nothing."""
        if not self._context.has(Feature.HISTORY_GIVES_WAY):
            return self._old_eviction.check_rows(tenant, count)
        return self._rows.refusal(tenant, count)

    def free_bytes_for(self, tenant: str, growth: int) -> Rejected | None:
        """Return a rejection if a payload, a checkpoint or a result does not fit, even in place of the history."""
        if growth > 0 and not self._context.has(Feature.HISTORY_GIVES_WAY):
            self._old_eviction.drop_results(tenant, growth)
        refusal = self._bytes.refusal(tenant, growth, "no room for what it carries")
        if refusal is None:
            return None
        # Jobs share this byte limit, so its own rejection is JOBS_FULL.
        return replace(refusal, reason=Reason.OCCURRENCES_FULL)

    def count_bytes(self, key: OccurrenceKey, growth: int) -> None:
        """Count data against ``job_bytes_max`` that an extension keeps, at most for as long as the occurrence."""
        self._bytes.add(key[0], growth)
        if attached := self._attached.pop(key, 0) + growth:
            self._attached[key] = attached
        row = self.table.get(key)
        if row is not None and row.state not in UNFINISHED and not row.held:
            self._bytes.add_in_history(row.tenant, growth)


def lane_of(row: Occurrence) -> Lane:
    return (row.state is OccurrenceState.RETRYING, row.canary, bool(row.group))


def position_of(row: Occurrence) -> Position:
    return (-row.priority, row.ready_ms, row.due_ms, row.sequence)


def history_age_ms(spec: JobSpec) -> int:
    """Return how long the job keeps its history.

    A job with ``remove_when_over`` keeps its history for at least the catch-up window. Otherwise a one-shot job would
    run twice if a program created it again within that window.
    """
    return max(spec.history_age_ms, spec.catch_up_window_ms) if spec.remove_when_over else spec.history_age_ms


def _need_of(row: Occurrence) -> Need:
    """Return how much the row needs its stored steps, which decides when they are evicted (step_space.py)."""
    if row.state in UNFINISHED:
        return Need.RUN
    if not row.can_continue:
        return Need.NONE
    return Need.REVIEW if row.held else Need.RETRY


def _losing_entry(row: Occurrence) -> tuple[int, int, int] | None:
    """Return (negated losses, due_ms, sequence) of an unfinished row that keeps losing its replica."""
    lost = row.lost_in_a_row
    return (-lost, row.due_ms, row.sequence) if lost >= LOSSES_SHOWN else None


def _is_special(row: Occurrence) -> bool:
    """Return whether an unfinished row is anything other than accepted work that merely waits, as thousands may."""
    if row.group and row.state is OccurrenceState.RETRYING:
        was_checked = (row.waited or bool(row.needed)) and not row.awaits_actions
        return was_checked or row.canary or row.disturbed_in_a_row > 0
    is_queued = row.state is OccurrenceState.PENDING and row.origin in (Origin.TRIGGER, Origin.BACKFILL)
    if not is_queued:
        return True
    was_held_back = row.waited or row.wait is not None or bool(row.needed)  # by an approval or a budget
    return was_held_back or row.canary or row.one_shot or row.is_follow_up


def _speaks_for_queue(row: Occurrence) -> bool:
    """Return whether a row that waits for a budget needs only the job's estimate, as the queued rows will."""
    return row.state is OccurrenceState.PENDING and not row.needed


def _is_counted(row: Occurrence) -> bool:
    """Return whether ``history_count`` limits a history row. One with the only copy of a payload stays for a retry."""
    return not row.has_undone_payload and not row.surplus


def _droppable_bytes(row: Occurrence) -> int:
    """Return the size of a finished row's large result, and of the payload and checkpoint that it keeps for a retry."""
    large_result = len(row.result) if len(row.result) >= LARGE_BYTES else 0
    return large_result + (len(row.payload or b"") + len(row.checkpoint) if row.resumable else 0)


def data_size_of(row: Occurrence) -> int:
    """Return the number of bytes that the row counts against ``job_bytes_max``."""
    return len(row.checkpoint) + len(row.result) + len(row.error) + len(row.payload or row.kept_payload or b"")
