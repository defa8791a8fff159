"""Occurrences: how each due time of a job is created, waits, and reaches its outcome.

Example: a job is due every hour. At 09:00 the leader creates an occurrence, which is PENDING until a worker has a free
slot, and then RUNNING. Its first attempt fails, so it is RETRYING, and the second succeeds. Had it still been running
at 10:00, the job's overlap policy would have decided whether the next occurrence is skipped, waits or runs beside it.

The rows are defined in occurrence_rows.py and stored in occurrence_table.py. holds.py resolves unknown outcomes.
sweeps.py has the rules for changing thousands of rows, and trigger_groups.py those for triggers that name a group.

Rules
  * A scheduled occurrence is identified by its due time. A trigger or a backfill is also identified by the revision
    that created it. An occurrence that exists is never created again.
  * A backfill leaves out the due times that may have run (repeats.py). If such a time becomes due by the schedule, its
    occurrence is skipped, or held if nothing is left to show the earlier outcome.
  * The states are PENDING -> RUNNING -> (RETRYING -> RUNNING)* -> one outcome. Only a resolution (holds.py) or a
    retry by command (retries.py) changes an outcome.
  * Every due time becomes one occurrence, or is counted in one range of missed due times.
  * An occurrence is ready at its due time plus a deterministic jitter, or immediately if that time has passed.
  * An occurrence that does not start within the job's starting deadline is missed. The deadline counts from the due
    time in cluster time. It is checked again in wall time when the run starts, because cluster time stops while the
    whole cluster is down. Catch-ups, triggers and backfills are ready at their creation, and their
    deadline counts from then.
  * The overlap policy is applied at creation, against all unfinished occurrences of the job, catch-ups included.
    For a trigger with ``despite_pause``, only running ones count. Catch-ups and backfills are always queued.
  * A trigger with its own payload is always queued too. So is a one-shot job, unless it has a twin (reminders.py).
  * A program's trigger that the overlap policy would skip is queued as a *follow-up*. Until that starts, it answers
    for further such triggers.
  * With the policy SKIP, a due time that meets only follow-ups and triggers with another payload is queued.
  * A one-shot time that is too old to run when it is applied is recorded as missed, unless it may have run before.
  * A trigger with a key has its own payload, by default a copy of the job's. While its record lasts (records.py), a
    repeat returns the first occurrence, whatever has become of it or of the job. A rejected trigger stores no key.
  * A job runs one occurrence at a time, or up to ``concurrent_max`` with the policy ALLOW. An occurrence that waits for
    a retry keeps its slot.
  * An ordinary pause queues a trigger that has a key or a group. A drain, a kill and the pause after a restore reject
    every trigger.
  * With the policy SKIP, a scheduled occurrence that overlaps with just one run is not skipped at once. It waits up to
    a second, because that run may have ended and its report may be in flight. If that run has timed out or was
    interrupted, the occurrence also waits for the run's grace period. Once it starts, it has its usual deadline.
  * An attempt may end with a deferral ("not now"), which does not use up an attempt. The occurrence then waits without
    a run. It must start again within the starting deadline, which does not include the time spent running. Once an
    effect is done, the handler's own deferral extends a default deadline to an hour before the next due time.
  * An effect is in doubt if nobody knows whether it happened. An occurrence with such an effect does not finish. It is
    held as UNKNOWN until all such effects are resolved. A hold is not a failure, and later occurrences still run.
  * An occurrence that waits for the approval of actions has no slot, and the overlap policy ignores it. Later
    occurrences never replace it, even after it has continued.
  * A trigger with ``despite_pause`` runs although the job is paused, and gets one attempt. Its caller needs the right
    to end every pause over the job. If another switch is set before it starts, it waits like any other trigger.

Accepted work
  * A recurring occurrence is followed by another one, so a switch, a budget or a deadline may skip it. A trigger, a
    backfill, a one-shot job and a retried occurrence exist only once. They are called accepted work, and so is an
    occurrence that has asked for the approval of an action.
  * Accepted work stays queued through a pause, a drain, an exhausted budget and a lack of workers. A newer occurrence
    does not cancel it while it waits. Once it is queued, only a kill, a delete, a rejected approval, shadow mode,
    the outcome of its idempotency record or an edit (reminders.py) ends it without a run.
  * Accepted work gets the longest possible starting deadline, which restarts when a pause or a drain ends. Accepted
    work that would be missed is held for review instead.
  * The occurrence of a one-shot job stays accepted work if the job's schedule changes. It is created even if the table
    is full, unless the job already has an unfinished one-shot occurrence.
  * While one occurrence waits for a budget, the job's other accepted work stays ready and does not try. It needs the
    same amount, and setting thousands aside in one apply would stall the cluster.
  * No queue of triggers makes a job miss a due time. In a full table, a due time uses an overdraft (tenants.py). Even
    beyond that, it is created if its job has no unfinished or held occurrence.
  * An occurrence that ends without success keeps its payload and checkpoint, so that it can be retried (retries.py).
    So does a success with effects not done.

Terms
  * ``sequence`` is 0 for a scheduled occurrence, and ``attempt`` is 0 until the first run starts.
  * ``ready_ms`` is the earliest start, and ``start_by_ms`` the starting deadline. Both are cluster times.
  * A ``parked`` occurrence waits for a pause or a drain to end, or for its job to be enabled. One that is *set aside*
    has a ``wait`` for an approval or a budget.
  * ``question`` is an open approval request. While there is one, ``start_by_ms`` is the deadline for the decision.
  * ``awaits_report`` marks the short wait for an overlapping run to report its end.
  * ``forgotten`` marks due times that another occurrence may have run before it left the history (repeats.py).
  * An occurrence's ``steps`` are its timeline entries, not the stored steps of its handler.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Container, Iterable
from itertools import islice
from typing import Any, Protocol

from msgspec.structs import replace

from sidecar.core.coordination.commands import SwitchMode
from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.coordination.restored import Restoration
from sidecar.core.coordination.switches import WORDS, Switch, Switches, switched_off
from sidecar.core.coordination.tenants import OVERDRAFT_PART
from sidecar.core.jobs import deferrals, protection, reasons, sweeps, trigger_payloads
from sidecar.core.jobs.commands import BackfillJob, SetClusterName, SettleDue, TriggerJob
from sidecar.core.jobs.interfaces import JobListener, start_checks
from sidecar.core.jobs.jobs import Job, revision_mismatch
from sidecar.core.jobs.occurrence_rows import (
    UNFINISHED,
    ClusterName,
    Occurrence,
    OccurrenceKey,
    OccurrenceRef,
    OccurrenceState,
    Origin,
    Spans,
    TimelineEntry,
    append_to_timeline,
    idempotency_key,
    is_canary,
    jitter,
    progress_key,
    row_key,
    spread,
)
from sidecar.core.jobs.occurrence_table import JobIndex, OccurrenceTable, history_age_ms
from sidecar.core.jobs.reasons import SWITCHED, Waiting, Why
from sidecar.core.jobs.repeats import OUTCOME_LOST, SUPERSEDED, Obstacle, Repeats, merged
from sidecar.core.jobs.runs.commands import FailRun
from sidecar.core.jobs.seams import OldEvidence, OldKeys
from sidecar.core.jobs.specification import HOUR_MS, STARTING_DEADLINE_MAX_MS, Mode, Overlap, ScheduleKind
from sidecar.core.jobs.sweeps import FIRST_ATTEMPTS, IN_LINE, SLICE, WAITING_GROUPS, Ending, Group, Slice, Sweep
from sidecar.core.jobs.trigger_groups import RESERVE_PART, stops_group
from sidecar.core.jobs.waits import Wait
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import NOTHING
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Handlers
from sidecar.core.kernel.results import (
    Backfilled,
    Done,
    OccurrenceCreated,
    PauseOverridden,
    Reason,
    Rejected,
    TriggerRepeated,
    job_not_found,
    reject,
)
from sidecar.core.kernel.snapshot import Saved, Value

# How long to keep an occurrence that ended after its job was deleted.
ORPHAN_AGE_MS = 30 * 86_400_000
_CLEARED_AT_END: dict[str, object] = {
    "run": "", "parked": False, "behind": False, "stays": False, "shortage": None, "wait": None, "waited": False,
    "may_exceed": (), "needs_plain_keys": False, "needs_paths": False,
}  # fmt: skip
# An occurrence that ends for one of these reasons does not make its job late. The reasons are: a switch stopped it, the
# job is in shadow mode, or its idempotency record was already completed.
NOT_EXPECTED = (*SWITCHED, Why.SHADOW, Why.RECORD_COMPLETED)
# An occurrence that overlaps with the previous run waits for that run to report its end. It waits at most one second,
# and at most a tenth of the job's period.
REPORT_WAIT_MAX_MS = 1_000
REPORT_WAIT_DIVISOR = 10
# The jitter after a deferral is a percentage of the delay. A longer delay gets only as much jitter as one of this
# length.
NOT_NOW_SPREAD_MAX_MS = 60_000
# How many of a job's latest occurrences ``is_overtaken`` searches.
OVERTAKING_SEARCH_MAX = 100

IDENTITY = Value(11, ClusterName, ClusterName(), since=Feature.UNIQUE_KEYS)


class OccurrenceCallbacks(Protocol):
    """The calls that ``Occurrences`` makes to parts that are constructed after it. See wiring.py."""

    @abstractmethod
    def interrupt_run(self, run: str, cause: Why) -> None:
        """Ask the run with this id to stop."""

    @abstractmethod
    def run_ends_by(self, run: str, by_ms: int) -> int:
        """Return when the run's grace period ends, if the run is interrupted or will time out by ``by_ms``.

        Return 0 for any other run.
        """

    @abstractmethod
    def waits_for(self, row: Occurrence) -> Waiting | None:
        """Return the reason why a ready occurrence cannot start."""

    @abstractmethod
    def on_left_history(self, row: Occurrence) -> None:
        """Handle a removed occurrence, before the listeners drop what they have kept for it."""


class Occurrences(OccurrenceTable):
    """The commands that create occurrences, and the transitions between their states."""

    def __init__(self, context: Context, callbacks: OccurrenceCallbacks) -> None:
        super().__init__(context)
        self._callbacks = callbacks
        self._switches = context.part(Switches)
        self._repeats = context.part(Repeats)
        self._restoration = context.part(Restoration)
        self._old_keys = context.seam(OldKeys)
        self._old_evidence = context.seam(OldEvidence)
        self.identity = context.stored.value(IDENTITY)
        # The jobs that have reached ``pause_after_failures``, each with its last error. At the end of each apply,
        # ``Machine`` pauses these jobs and clears the dict.
        self.failing: dict[Key, str] = {}
        # The budgets that have lost a waiter to a sweep in this apply. ``Gates`` checks their other waiters.
        self.swept_budgets: dict[Key, None] = {}
        self._slice = context.stored.value(SLICE)
        self._next_slice = context.agenda.kind(Rank.SWEEP, self._next_slice_ms, self._sweep_slice)
        self.schedule_sweeps()

    def handlers(self) -> Handlers:
        return {
            SettleDue: self.settle,
            TriggerJob: self.trigger,
            BackfillJob: self.backfill,
            SetClusterName: self.name_cluster,
        }

    def collect_state(self) -> Saved:
        return {**super().collect_state(), IDENTITY: self.identity, SLICE: self._slice}

    def key_of(self, row: OccurrenceRef) -> str:
        """Return the idempotency key of an occurrence or a run."""
        predates_name = not self.identity.cluster or row.due_ms <= self.identity.since_ms
        if predates_name:
            return self._old_keys.key_of(row)
        return idempotency_key(row, self.identity)

    # ---- commands ------------------------------------------------------------------------------------------------

    def settle(self, command: SettleDue) -> Done:
        """Create the occurrences and missed ranges that the leader has computed. Ignore outdated settlements."""
        for settlement in command.settlements:
            job = self._jobs.settle(settlement)
            if job is None:
                continue
            if settlement.failed:
                for listener in self._context.overriding(JobListener, "on_schedule_failed"):
                    listener.on_schedule_failed(job)
            if settlement.ahead:
                for listener in self._context.overriding(JobListener, "on_schedule_ahead"):
                    listener.on_schedule_ahead(job)
            for missed in settlement.missed:
                self._miss(job, missed.first_due_ms, missed.last_due_ms, missed.count, missed.reason)
            # A switch also skips a due time within its lifetime if it was cleared before this entry.
            ended = self._switches.ended_since(settlement.settled_ms)
            for due in settlement.due:
                is_new = (job.tenant, job.name, due.due_ms, 0) not in self.table
                if is_new:
                    origin = Origin.CATCH_UP if due.catch_up else Origin.SCHEDULE
                    self._create(job, due.due_ms, 0, origin, was_off=_switch_at(ended, job, due.due_ms))
        return Done(revision=self._context.revision)

    def name_cluster(self, command: SetClusterName) -> Done:
        """Set the name that goes into idempotency keys, unless the cluster already has one."""
        if not self.identity.cluster:
            since_ms = 0
            if self._jobs.table or self.table:
                # Earlier due times keep their keys, because their effects may already be recorded under them.
                since_ms = max([self._context.stamp.wall_ms, *(row.due_ms for row in self.table.values())])
            self.identity = ClusterName(command.cluster, since_ms)
        return Done(revision=self._context.revision)

    def trigger(self, command: TriggerJob) -> OccurrenceCreated | Rejected:
        """Create an occurrence that is due now. A repeat with a known key returns the first occurrence instead."""
        record = self._records.look_up(command.tenant, command.key) if command.key else None
        if record is not None:
            return self._repeat_trigger(command, record)

        job = self._jobs.table.get((command.tenant, command.name))
        if job is None:
            return job_not_found(command.name)
        switch = self._switches.effective(job.tenant, job.name)
        is_paused = switch is not None and not switch.is_overridden(command.despite_pause)
        if switch is not None and is_paused and (refusal := self._check_intake(command, switch)):
            return refusal
        overrides = command.despite_pause and self._context.has(Feature.OPERATOR_RIGHTS)
        if refusal := self._check_trigger_rights(command, job, overrides=overrides):
            return refusal
        if command.payload is None and (waiting := self._find_shared(job, command)):
            return TriggerRepeated(due_ms=waiting.due_ms, sequence=waiting.sequence, revision=self._context.revision)

        payload = command.payload
        if command.key and payload is None:
            # With its own payload, the occurrence is always queued, so the overlap policy cannot skip keyed work.
            payload = job.spec.payload
        count = 1
        size = len(payload or b"")
        if command.group or is_paused:
            count += self._rows.most(job.tenant) // RESERVE_PART
            size += self._bytes.most(job.tenant) // RESERVE_PART
        if refusal := self._reserve(command.tenant, count, size):
            return refusal
        if not command.key and (refusal := self._records.space.check_new_work(command.tenant)):
            return refusal

        due_ms = self._context.stamp.wall_ms
        sequence = self._context.revision + 1
        if command.key:
            created = (job.tenant, job.name, due_ms, sequence)
            fingerprint = trigger_payloads.fingerprint(self._context, command.payload)
            if refusal := self._records.add_trigger_key(command.key, fingerprint, created, command.retention_ms):
                return refusal
        self._create(
            job,
            due_ms,
            sequence,
            Origin.TRIGGER,
            payload,
            actor=command.actor,
            reason=command.reason,
            despite_pause=command.despite_pause,
            traceparent=command.traceparent,
            key_words=command.key_words,
            follow_up=command.follow_up,
            group=command.group,
        )

        # This result names the overridden pauses for the audit log.
        overridden = self._switches.pauses_over(job.tenant, job.name) if overrides else []
        if overridden:
            pauses = tuple(row.switch for row in overridden)
            return PauseOverridden(due_ms=due_ms, sequence=sequence, revision=self._context.revision, switches=pauses)
        return OccurrenceCreated(due_ms=due_ms, sequence=sequence, revision=self._context.revision)

    def _check_intake(self, command: TriggerJob, switch: Switch) -> Rejected | None:
        """Return the rejection of a trigger under a switch, or None if it is queued until the switch ends."""
        can_wait = bool(command.key or command.group) and self._context.has(Feature.PAUSED_INTAKE)
        if not can_wait or switch.mode is not SwitchMode.PAUSE:
            return switched_off(switch, self._context.level)
        review = self._switches.awaits_review(command.tenant)
        return None if review is None else switched_off(review, self._context.level)

    def _find_shared(self, job: Job, command: TriggerJob) -> Occurrence | None:
        """Return the waiting occurrence that answers for a trigger without a payload, if there is one."""
        if not command.group:
            return self._find_follow_up(job) if command.follow_up else None
        index = self.by_job.get((job.tenant, job.name))
        if command.key or index is None or command.group not in index.groups.queues:
            return None
        last = self.as_swept(self.table[(*index.key, *index.groups.queues[command.group][-1].row_id)])
        return last if last.state is OccurrenceState.PENDING and last.payload is None and not last.attempt else None

    def _find_follow_up(self, job: Job) -> Occurrence | None:
        """Return the job's follow-up that has yet to start, unless a switch has stopped it."""
        rows = (self.as_swept(row) for row in self.special((job.tenant, job.name)) if row.is_follow_up)
        waiting = (row for row in rows if row.state is OccurrenceState.PENDING and not row.attempt)
        return next((row for row in waiting if not self.is_switched_off(row)), None)

    def _repeat_trigger(self, command: TriggerJob, record: Record) -> TriggerRepeated | Rejected:
        """Answer a trigger whose key is known with the occurrence that the first trigger created."""
        is_same = trigger_payloads.matches(self._context, command.payload, record.fingerprint)
        if record.triggered is None or not is_same:
            message = f"job {command.name} was already triggered with this key and another payload"
            return reject(Reason.RECORD_MISMATCH, f"{message}: send the same payload, or use a new key")
        _, _, due_ms, sequence = record.triggered
        return TriggerRepeated(due_ms=due_ms, sequence=sequence, revision=self._context.revision)

    def _check_trigger_rights(self, command: TriggerJob, job: Job, *, overrides: bool) -> Rejected | None:
        """Return a rejection if the caller may not set the payload or, with ``overrides``, override the pauses."""
        by = self._context.by
        if command.payload is not None or command.group:
            action = "trigger it in a group" if command.payload is None else "trigger it with a payload"
            refusal = protection.check_action(job.name, job.spec, action, by)
            if refusal is not None:
                return refusal
        if overrides and by is not None:
            return self._switches.check_override(job.tenant, job.name, by, for_fleet=command.for_fleet)
        return None

    def backfill(self, command: BackfillJob) -> Backfilled | Rejected:
        """Create an occurrence for each due time that may run, and report the obstacle for each of the others."""
        job = self._find_backfillable(command)
        if isinstance(job, Rejected):
            return job
        refusal = self._reserve(command.tenant, count=len(command.due_ms), size=0)
        refusal = refusal or self._records.space.check_new_work(command.tenant)
        if refusal is not None:
            return refusal

        # Each entry has a due time, the sequence of its new occurrence or 0, and the obstacle or "".
        due: list[tuple[int, int, str]] = []
        for due_ms in command.due_ms:
            self.sweep_early((job.tenant, job.name, due_ms, 0))
            skipped_for = self.why_no_backfill(job, due_ms, command)
            sequence = 0
            # Without the feature, the core leaves out only succeeded and unfinished due times (legacy/level_3.py).
            if not self._context.has(Feature.SAFE_REPEATS) and skipped_for not in SUPERSEDED:
                skipped_for = ""
            if not skipped_for:
                sequence = self._context.revision + 1
                self._create(job, due_ms, sequence, Origin.BACKFILL, actor=command.actor, reason=command.reason)
            due.append((due_ms, sequence, skipped_for))
        return Backfilled(due=tuple(due), revision=self._context.revision)

    def check_backfill(self, command: BackfillJob) -> Rejected | None:
        """Return the rejection that a backfill would get. This changes nothing."""
        job = self._find_backfillable(command)
        if isinstance(job, Rejected):
            return job
        refusal = self._check_reserve(command.tenant, len(command.due_ms))
        return refusal or self._records.space.check_new_work(command.tenant)

    def _find_backfillable(self, command: BackfillJob) -> Job | Rejected:
        job = self._jobs.table.get((command.tenant, command.name))
        if job is None:
            return job_not_found(command.name)
        if switch := self._switches.effective(job.tenant, job.name):
            return switched_off(switch, self._context.level)
        if job.revision != command.revision:
            return revision_mismatch(job, command.revision)
        return job

    def why_no_backfill(self, job: Job, due_ms: int, command: BackfillJob, sealed: Iterable[Occurrence] = ()) -> str:
        """Return the obstacle for which a backfill must leave out this due time, or "" if it may run.

        A dry run recalls nothing, and passes the due time's ``sealed`` rows instead.
        """
        waived = [*OUTCOME_LOST] if command.repeat_forgotten else []
        if command.repeat_at_most_once:
            waived.append(Obstacle.AT_MOST_ONCE)
        obstacle = self._obstacle(job, due_ms, waived, sealed)
        return "" if obstacle is None else str(obstacle)

    def _obstacle(
        self, job: Job, due_ms: int, waived: Container[Obstacle] = (), sealed: Iterable[Occurrence] = ()
    ) -> Obstacle | None:
        rows = [*self._evidence(job, due_ms), *sealed]
        return self._repeats.obstacle(job, due_ms, rows, waived, restored=self._restoration.covers(due_ms))

    def _evidence(self, job: Job, due_ms: int) -> list[Occurrence]:
        """Return the rows that show what has happened to a due time."""
        rows = [self.as_swept(row) for row in self.at(job.tenant, job.name, due_ms) if row.origin is not Origin.TRIGGER]
        if not self._context.has(Feature.SAFE_REPEATS):
            return [self._old_evidence.with_assumed_mark(row) for row in rows]
        return rows

    def _mark_forgotten(self, row: Occurrence) -> None:
        """Record that a removed row may have run its due time, so that a backfill does not run it again unnoticed."""
        if row.origin is Origin.TRIGGER:  # A trigger is separate work, which no backfill repeats.
            return
        may_have_run = row.attempt or row.state in (OccurrenceState.SUCCEEDED, OccurrenceState.UNKNOWN)
        if not may_have_run or not self._context.has(Feature.SAFE_REPEATS):
            return
        span = ((row.due_ms, row.due_ms),)
        self._repeats.forget((row.tenant, row.job), span)

        # The remaining rows of this due time no longer prove its outcome, so mark them too.
        for other in self.at(row.tenant, row.job, row.due_ms):
            if other.origin is Origin.TRIGGER:
                continue
            # If ``other`` has started, it keeps the due time's steps and effects, so its retry repeats nothing. It
            # then needs the mark only if the removed row had succeeded.
            if row.state is OccurrenceState.SUCCEEDED or not other.attempt:
                self.put(replace(other, forgotten=merged(other.forgotten + span)))

    def withdraw_statements(self) -> None:
        """Clear ``nothing_since_backup`` on all rows, because it was stated about an earlier backup."""
        for row in self.list_undone_by_restore():
            if row.nothing_since_backup:
                self.put(replace(row, nothing_since_backup=False))

    # ---- creation ------------------------------------------------------------------------------------------------

    def _create(
        self,
        job: Job,
        due_ms: int,
        sequence: int,
        origin: Origin,
        payload: bytes | None = None,
        *,
        actor: str = "",
        reason: str = "",
        was_off: Switch | None = None,
        despite_pause: bool = False,
        traceparent: str = "",
        key_words: bytes = b"",
        follow_up: bool = False,
        group: str = "",
    ) -> None:
        """Create an occurrence, and skip it if a switch or the overlap policy requires that.

        ``was_off`` is a switch that covered the job at the due time and has ended since.
        """
        scheduled = origin in (Origin.SCHEDULE, Origin.CATCH_UP)
        if scheduled:  # A trigger or a backfill has already reserved its capacity.
            fits = self._ensure_capacity(job.tenant)
            if not fits and not self._may_exceed_capacity(job, due_ms):
                self._miss(job, due_ms, due_ms, count=1, reason=reasons.write(Why.TABLE_FULL))
                return

        row = self._new_row(job, due_ms, sequence, origin, payload, actor, reason)
        by = self._context.by
        if not scheduled and by is not None and self._context.has(Feature.AUTHORS):
            row = replace(row, triggered_by=by.identity, by_operator=by.role >= Role.OPERATOR)
        if traceparent or key_words or group:
            row = replace(row, traceparent=traceparent, key_words=key_words, group=group)
        is_checked_backfill = origin is Origin.BACKFILL and self._context.has(Feature.SAFE_REPEATS)
        if is_checked_backfill and self._repeats.is_forgotten(job, due_ms, self._evidence(job, due_ms)):
            # The operator has allowed only this backfill to repeat the due time. A later one must be confirmed again.
            row = replace(row, forgotten=((due_ms, due_ms),))
        self.emit(Kind.OCCURRENCE_CREATED, row, cause=origin.name.lower(), actor=actor, reason=reason)

        switch = self._switches.effective(job.tenant, job.name) or was_off
        if despite_pause:
            # The flag allows only one attempt, so set it only if there is a pause to override.
            row = replace(row, despite_pause=switch is not None)
        elif switch is not None and switch.mode is not SwitchMode.KILL and self.is_accepted(row):
            # Accepted work waits for the end of a pause or a drain, which may already have come.
            row = replace(row, parked=self.is_switched_off(row))
        elif switch is not None:
            self._switches.count_suppressed(switch.switch, 1)
            self.end(row, OccurrenceState.SKIPPED, _stopped_by(switch))
            return

        if scheduled and self._end_if_repeat(job, row):
            return
        if follow_up and self._why_overlap_skips(job, row):
            row = replace(row, is_follow_up=True)
        self._apply_overlap_policy(job, row)

    def _apply_overlap_policy(self, job: Job, row: Occurrence) -> None:
        """Skip a new occurrence, or queue it and cancel those that it replaces."""
        if row.one_shot and self.twins(job):  # The twin does the work, so nothing needs this copy of the payload.
            self.end(replace(row, payload=None), OccurrenceState.SKIPPED, Why.OVERLAP)
            return
        if why := self._why_overlap_skips(job, row):
            if not self._may_await_report(job, row.origin):
                self.end(row, OccurrenceState.SKIPPED, why)
                return
            row = replace(row, awaits_report=True, start_by_ms=self._report_deadline_ms(job, row))
        replaces_others = job.spec.overlap is Overlap.CANCEL_RUNNING and row.origin in (Origin.SCHEDULE, Origin.TRIGGER)
        # An occurrence that must wait for a switch to end replaces nothing.
        if replaces_others and not row.parked and not row.group:
            self._cancel_others(job)

        row = self.queue(row)
        if row.awaits_report:  # It may still be skipped, so it is checked later.
            return
        is_queue_blocked = self.by_job[job.tenant, job.name].over_budget and self._context.has(Feature.BUDGET_QUEUES)
        if is_queue_blocked and not self.is_accepted(row):
            # Behind the blocked queue, a due time would miss its deadline before it meets the budget's policy.
            start_checks(self._context).admit(row, job)
        else:
            start_checks(self._context).review(row, job)  # Request any approval without waiting for a free worker.

    def _end_if_repeat(self, job: Job, row: Occurrence) -> bool:
        """Skip or hold a new scheduled occurrence if its due time may have run. Return whether it has ended."""
        if not self._context.has(Feature.SAFE_REPEATS):
            return False
        self.sweep_early(row_key(row))
        obstacle = self._obstacle(job, row.due_ms)
        if obstacle is None:
            return False
        held = obstacle in OUTCOME_LOST
        state = OccurrenceState.UNKNOWN if held else OccurrenceState.SKIPPED
        self.end(row, state, reasons.write(Why.REPEAT, obstacle), held=held)
        return True

    def queue(self, row: Occurrence) -> Occurrence:
        """Store an occurrence that is new, or that is to run again after an outcome or after decisions on actions."""
        if row.group and not row.behind:
            groups = self._index_of((row.tenant, row.job)).groups
            is_active = row.group in groups.active and groups.active[row.group].sequence == row.sequence
            # A parked row does not become active, because an older one may be retried during the same pause.
            row = replace(row, behind=not is_active and (row.group in groups.queues or row.parked))
        self.put(row)
        for listener in self._context.overriding(JobListener, "on_occurrence_queued"):
            listener.on_occurrence_queued(self._jobs.table[(row.tenant, row.job)], row)
        return row

    def advance_groups(self) -> None:
        """Make the oldest row of each idle group active. Call this only while no caller keeps a copy of a row."""
        now_ms = self._context.now_ms
        while self.idle_groups:
            (key, group), _ = self.idle_groups.popitem()
            first = self.by_job[key].groups.first(group) if key in self.by_job else None
            row = None if first is None else self.table[(*key, *first.row_id)]
            if row is not None and row.behind and not row.parked and self._sweep_of(row) is None:
                self.put(replace(released(row, now_ms), behind=False, ready_ms=max(row.ready_ms, now_ms)))

    def _new_row(
        self, job: Job, due_ms: int, sequence: int, origin: Origin, payload: bytes | None, actor: str, reason: str
    ) -> Occurrence:
        """Build a pending occurrence with its ready time and starting deadline. The caller stores it."""
        spec = job.spec
        now_ms = self._context.now_ms
        wall_ms = self._context.stamp.wall_ms
        ready_ms = now_ms
        start_by_ms = now_ms + spec.starting_deadline_ms
        if origin is Origin.SCHEDULE:
            # The due time can be later than ``wall_ms``, so clamp the difference at 0. This happens if one leader found
            # the job due, and a new leader with a slower clock stamped this log entry.
            late_ms = max(0, wall_ms - due_ms)
            # The jitter and the deadline both count from the due time.
            jitter_ms = jitter(spec, job.tenant, job.name, due_ms, sequence)
            ready_ms = now_ms + max(0, jitter_ms - late_ms)
            start_by_ms = now_ms + max(0, spec.starting_deadline_ms - late_ms)
        elif self._is_payload_trigger(origin, payload):
            # This matters only without ACCEPTED_WORK. With it, the last line gives every trigger this deadline.
            start_by_ms = now_ms + STARTING_DEADLINE_MAX_MS

        row = Occurrence(
            tenant=job.tenant,
            job=job.name,
            due_ms=due_ms,
            sequence=sequence,
            origin=origin,
            state=OccurrenceState.PENDING,
            job_revision=job.revision,
            created_ms=now_ms,
            created_wall_ms=wall_ms,
            ready_ms=ready_ms,
            start_by_ms=start_by_ms,
            priority=spec.priority,
            payload=payload,
            one_shot=not sequence and self.is_one_shot(job, due_ms),
            first_due_ms=due_ms,
            canary=is_canary(spec, job.tenant, job.name, due_ms),
            shadow=spec.mode is Mode.SHADOW,
            steps=(self.new_timeline_entry("created", 0, cause=origin.name.lower(), actor=actor, reason=reason),),
        )

        if origin is Origin.BACKFILL:
            row = self._old_keys.mark_backfill(row)
        if row.one_shot:  # copy the payload, because the job may get a new time and payload while this occurrence waits
            row = replace(row, payload=spec.payload)
        return replace(row, start_by_ms=now_ms + STARTING_DEADLINE_MAX_MS) if self.is_accepted(row) else row

    def is_accepted(self, row: Occurrence) -> bool:
        """Return whether the occurrence is accepted work: a trigger, backfill, one-shot or retried occurrence.

        No later occurrence replaces such work.
        """
        return self._context.has(Feature.ACCEPTED_WORK) and row.exists_once

    def is_one_shot(self, job: Job, due_ms: int) -> bool:
        """Return whether ``due_ms`` is the single due time of a one-shot job."""
        schedule = job.spec.schedule
        return (
            schedule.kind is ScheduleKind.ONCE and schedule.at_ms == due_ms and self._context.has(Feature.ACCEPTED_WORK)
        )

    def unstarted_reminders(self, job: Job) -> list[Occurrence]:
        """Return the job's one-shot occurrences that wait for their first attempt, and that a change reaches."""
        rows = self.special((job.tenant, job.name)) if self._context.has(Feature.EDITED_REMINDERS) else ()
        return [row for row in rows if row.one_shot and not row.attempt]

    def twins(self, job: Job) -> list[Occurrence]:
        """Return the unstarted one-shot occurrences that make another one with the job's payload redundant."""
        merges = job.spec.overlap in (Overlap.SKIP, Overlap.BUFFER_ONE)
        return [row for row in self.unstarted_reminders(job) if merges and row.payload == job.spec.payload]

    def create_again(self, job: Job, withdrawn: Occurrence) -> None:
        self.remove(withdrawn)
        self._jobs.count((job.tenant, job.name), "cancelled", -1)
        self._create(job, withdrawn.due_ms, 0, Origin.CATCH_UP)

    def _may_exceed_capacity(self, job: Job, due_ms: int) -> bool:
        """Return whether an occurrence for this due time may be created although the table is full.

        Beyond the overdraft, a job gets only one recurring and one one-shot occurrence, so the table stays bounded.
        """
        if self._context.has(Feature.SPACE_WAITS):
            key = (job.tenant, job.name)
            is_idle = key not in self.open and self.longest_held(key) is None
            if is_idle or self._tenants.overdraw(OVERDRAFT_PART, lambda: self._ensure_capacity(job.tenant)):
                return True
        if not self.is_one_shot(job, due_ms):
            return False
        return not any(row.one_shot for row in self.special((job.tenant, job.name)))

    def starting_deadline_ms(self, row: Occurrence, job: Job) -> int:
        """Return how long the occurrence may wait for its next start."""
        return STARTING_DEADLINE_MAX_MS if self.is_accepted(row) else job.spec.starting_deadline_ms

    def is_switched_off(self, row: Occurrence) -> bool:
        """Return whether a switch, or the disabling of its job, keeps this pending occurrence from starting."""
        switch = self._switches.effective(row.tenant, row.job)
        return (switch is not None and not switch.is_overridden(row.despite_pause)) or self.is_disabled(row)

    def is_disabled(self, row: Occurrence) -> bool:
        """Return whether a one-shot occurrence must wait until its job is enabled. A retry by command need not."""
        job = self._jobs.table.get((row.tenant, row.job))
        is_first_try = row.one_shot and row.state is OccurrenceState.PENDING and not row.retries
        return is_first_try and job is not None and job.spec.is_disabled and self._context.has(Feature.EDITED_REMINDERS)

    def _is_payload_trigger(self, origin: Origin, payload: bytes | None) -> bool:
        """Return whether this is a trigger with its own payload, which the overlap policy never skips."""
        return origin is Origin.TRIGGER and payload is not None and self._context.has(Feature.OVERLAP_WAITS)

    def _why_overlap_skips(self, job: Job, row: Occurrence) -> str:
        """Return the reason why the overlap policy skips the new occurrence, or "" if the occurrence may be queued."""
        spec = job.spec
        index = self.by_job.get((job.tenant, job.name))
        if index is None or row.group or index.key not in self.open:
            return ""
        # During a pause the waiting occurrences cannot start, so only runs overlap with a trigger that overrides it.
        kinds = (Group.RUNNING,) if row.despite_pause else (Group.RUNNING, *IN_LINE)
        others = index.backlog.count(kinds, with_ordered=False)
        if not others:
            return ""
        catches_up = row.origin in (Origin.CATCH_UP, Origin.BACKFILL)
        is_always_queued = catches_up or row.one_shot or self._is_payload_trigger(row.origin, row.payload)
        if is_always_queued or row.is_follow_up:
            return ""

        match spec.overlap:
            case Overlap.SKIP if not self._meets_only_other_work(job, row):
                return Why.OVERLAP
            case Overlap.ALLOW if others >= spec.concurrent_max:
                return Why.OVERLAP
            # One of the others has the job's slot, and the rest are in the buffer.
            case Overlap.BUFFER_ONE if others > 1:
                return Why.OVERLAP_BUFFER_FULL
            case Overlap.BUFFER_ALL if others > spec.buffer_max:
                return Why.OVERLAP_BUFFER_FULL
        return ""

    def _meets_only_other_work(self, job: Job, row: Occurrence) -> bool:
        """Return whether a due time overlaps only with follow-ups, and triggers whose payload is not the job's."""
        if row.origin is not Origin.SCHEDULE or not self._context.has(Feature.OVERLAP_BY_PAYLOAD):
            return False
        key = (job.tenant, job.name)
        remaining = self.by_job[key].backlog.remaining(with_ordered=False)
        groups = (rows for group, rows in remaining if group is not Group.ASKING)
        # Short groups go first, so that an earlier due time is found without reading thousands of triggers.
        others = (self.table[(*key, *position)] for rows in sorted(groups, key=len) for position in rows)
        own = (None, job.spec.payload)
        return all(each.is_follow_up or (each.origin is Origin.TRIGGER and each.payload not in own) for each in others)

    def _may_await_report(self, job: Job, origin: Origin) -> bool:
        """Return whether a new occurrence should briefly wait instead of being skipped for overlap.

        It waits if it overlaps with only one run, because that run may have ended and its report may be in flight.
        """
        if not self._context.has(Feature.OVERLAP_WAITS):
            return False
        if job.spec.overlap is not Overlap.SKIP or origin is not Origin.SCHEDULE:
            return False
        backlog = self.by_job[(job.tenant, job.name)].backlog
        return len(backlog.unordered(Group.RUNNING)) == 1 and not backlog.count(IN_LINE, with_ordered=False)

    def _report_deadline_ms(self, job: Job, row: Occurrence) -> int:
        """Return the cluster time until which the occurrence waits for the overlapping run to report its end."""
        wait_ms = REPORT_WAIT_MAX_MS
        if job.next_due_ms > row.due_ms:
            period_ms = job.next_due_ms - row.due_ms
            wait_ms = min(wait_ms, period_ms // REPORT_WAIT_DIVISOR)
        by_ms = max(row.ready_ms, self._context.now_ms) + wait_ms

        # The overlapping run is the job's only unfinished occurrence. If it is interrupted or times out by then, it is
        # about to end, so also wait for its grace period. For any other run, ``grace_ends_ms`` is 0.
        (position,) = self.by_job[(job.tenant, job.name)].backlog.unordered(Group.RUNNING)
        running = self.table[(job.tenant, job.name, *position)]
        grace_ends_ms = self._callbacks.run_ends_by(running.run, by_ms)
        return max(by_ms, grace_ends_ms + wait_ms)

    def without_report_wait(self, row: Occurrence, job: Job) -> Occurrence:
        """Return a starting row with its usual starting deadline, which a later deferral needs.

        While a row waits for the previous run to report its end, it has only the short deadline of that wait.
        """
        is_waiting = row.awaits_report and row.state is OccurrenceState.PENDING
        if not is_waiting or not self._context.has(Feature.OWN_DEADLINES):
            return row
        # The deadline counts from the due time, so subtract how late the row was created, as ``_new_row`` does.
        late_ms = max(0, row.created_wall_ms - row.due_ms)
        left_ms = max(0, job.spec.starting_deadline_ms - late_ms)
        return replace(row, awaits_report=False, start_by_ms=row.created_ms + left_ms)

    def is_overtaken(self, row: Occurrence) -> bool:
        """Return whether this occurrence blocks a later scheduled occurrence that is already due."""
        job = self._jobs.table.get((row.tenant, row.job))
        is_recurring = not row.sequence and not self.is_accepted(row)
        if not is_recurring or not self._context.has(Feature.OVERLAP_WAITS):
            return False
        # Only the policy SKIP drops a later occurrence because of this one.
        return job is not None and job.spec.overlap is Overlap.SKIP and self._has_later_due_time(row)

    def _has_later_due_time(self, row: Occurrence) -> bool:
        sealed = self.sealed.get((row.tenant, row.job))
        if sealed is not None and sealed.last_scheduled_ms > row.due_ms:
            return True
        latest = self.by_job[(row.tenant, row.job)].order[-OVERTAKING_SEARCH_MAX:]
        scheduled_ms = (due_ms for due_ms, sequence in reversed(latest) if not sequence)
        return any(due_ms > row.due_ms for due_ms in scheduled_ms)

    def _cancel_others(self, job: Job) -> None:
        """Apply CANCEL_RUNNING for a new occurrence. Spare queued accepted work, and runs that follow approvals."""
        key = (job.tenant, job.name)
        # The rows that ``special`` leaves out are accepted work, which is never cancelled here.
        others = self.special(key) if self._context.has(Feature.ACCEPTED_WORK) else self.unfinished(key)
        for row in others:
            # An occurrence that has ``asked`` for the approval of actions is accepted work, so both branches spare it.
            if row.state is OccurrenceState.RUNNING and not row.asked and not row.group:
                self._callbacks.interrupt_run(row.run, Why.OVERLAP)
            elif not self.is_accepted(row):
                self.end(row, OccurrenceState.CANCELLED, Why.OVERLAP)

    def _miss(self, job: Job, first_due_ms: int, last_due_ms: int, count: int, reason: str) -> None:
        """Record consecutive missed due times as one row.

        If they were missed because the table is full, and so were those of the previous row, merge the two rows.
        """
        is_recorded = (job.tenant, job.name, last_due_ms, 0) in self.table
        if is_recorded:
            return
        # A single due time may be that of a one-shot job, which is held for review instead.
        if count == 1 and reason not in (Why.TABLE_FULL, Why.ALREADY_PAST):
            is_held = self._hold_missed_one_shot(job, last_due_ms, reason)
            if is_held:
                return

        total = count
        forgotten = Spans()
        before = self._last_missed_while_full(job) if reason == Why.TABLE_FULL else None
        if before is not None and before.due_ms < first_due_ms:
            self.remove(before)
            first_due_ms = before.first_due_ms
            total = before.count + count
            forgotten = before.forgotten

        context = self._context
        row = Occurrence(
            tenant=job.tenant,
            job=job.name,
            due_ms=last_due_ms,
            sequence=0,
            origin=Origin.SCHEDULE,
            state=OccurrenceState.MISSED,
            job_revision=job.revision,
            created_ms=context.now_ms,
            created_wall_ms=context.stamp.wall_ms,
            ready_ms=context.now_ms,
            start_by_ms=context.now_ms,
            reason=reason,
            ended_ms=context.now_ms,
            ended_wall_ms=context.stamp.wall_ms,
            expires_ms=context.now_ms + history_age_ms(job.spec),
            first_due_ms=first_due_ms,
            count=total,
            forgotten=forgotten,
        )
        self.put(row)
        self._jobs.count((job.tenant, job.name), "missed", count)
        self.emit(Kind.OCCURRENCE_MISSED, row, reason=reason, count=count)
        for listener in self._context.overriding(JobListener, "on_occurrence_ended"):
            listener.on_occurrence_ended(row)
        self.trim_history((job.tenant, job.name))

    def _hold_missed_one_shot(self, job: Job, due_ms: int, reason: str) -> bool:
        """Hold a one-shot job's occurrence for review, because it is too late to run. Return False for other jobs."""
        row = self._new_row(job, due_ms, sequence=0, origin=Origin.CATCH_UP, payload=None, actor="", reason="")
        if not row.one_shot:
            return False
        self.emit(Kind.OCCURRENCE_CREATED, row, cause=row.origin.name.lower())
        if not self._end_if_repeat(job, row):
            self.end(row, OccurrenceState.UNKNOWN, reason, held=True)
        return True

    def _last_missed_while_full(self, job: Job) -> Occurrence | None:
        """Return the job's latest history row, if it was missed because the table was full."""
        index = self.by_job.get((job.tenant, job.name))
        if index is None or not index.history:
            return None
        _, due_ms, sequence = index.history[-1]
        row = self.table[(job.tenant, job.name, due_ms, sequence)]
        return row if row.state is OccurrenceState.MISSED and row.reason == Why.TABLE_FULL else None

    # ---- state transitions -------------------------------------------------------------------------------------------

    def end(
        self,
        row: Occurrence,
        state: OccurrenceState,
        reason: str = "",
        *,
        result: bytes = b"",
        error: str = "",
        run: str = "",
        session: str = "",
        held: bool = False,
        decided: Ending | None = None,
    ) -> int:
        """Give an unfinished occurrence its outcome, and return the revision of the event.

        If one of its effects is in doubt, the occurrence is held as UNKNOWN instead. A sweep passes ``decided``.
        """
        assert row.state in UNFINISHED, f"{row.job} of {row.due_ms} has ended {row.state.name}"
        row = self._with_pause_applied(row)
        row = replace(row, result=result, error=error, held=held)
        row = self._with_outcome(row, state, reason, decided, run=run, session=session)
        cause = row.state.name.lower()
        reason = row.reason
        ended = self.put_ended(row, row.state, reason, decided)
        self._count_failures(ended)
        for listener in self._context.overriding(JobListener, "on_occurrence_ended"):
            listener.on_occurrence_ended(ended)
        revision = self.emit(
            Kind.OCCURRENCE_ENDED, ended, cause=cause, reason=reason, session=session, run=run, attempt=row.attempt
        )
        self.trim_history((row.tenant, row.job))
        return revision

    def _with_outcome(
        self, row: Occurrence, state: OccurrenceState, reason: str, decided: Ending | None, **facts: str
    ) -> Occurrence:
        """Return the row with this outcome, or else with a hold for review. ``facts`` go into its timeline."""
        held = row.held
        if reasons.parse(reason).why is Why.CANCELLED and row.attempt and self.may_have_doubts(row):
            # An effect that is still in progress may yet end in doubt, so the cancellation waits for it too.
            row = replace(row, cancelled_for=Why.CANCELLED.value)
            state = OccurrenceState.UNKNOWN
            in_doubt = self._records.doubts(progress_key(row))
            reason = (
                reasons.IN_DOUBT_CANCELLED if in_doubt else reasons.write(Why.CANCELLED, reasons.NO_ACKNOWLEDGEMENT)
            )
            held = True
        elif row.attempt and state is OccurrenceState.UNKNOWN:
            # The outcome is unknown anyway, so keep its reason. An effect without an outcome needs a review.
            held = held or self.may_have_doubts(row)
        elif row.attempt and self._records.doubts(progress_key(row)):
            # Hold the occurrence until its doubts are settled. A cancellation takes effect then (holds.py).
            cancelled = state is OccurrenceState.CANCELLED
            row = replace(row, cancelled_for=str(reason) if cancelled else "")
            state = OccurrenceState.UNKNOWN
            reason = reasons.IN_DOUBT_CANCELLED if cancelled else Why.IN_DOUBT
            held = True
        elif (
            state is OccurrenceState.MISSED
            and reasons.parse(reason).why is Why.STARTING_DEADLINE
            and self.is_accepted(row)
        ):
            # No later occurrence would do this work, so an operator must decide about it.
            state = OccurrenceState.UNKNOWN
            held = True

        reason = str(reason)
        step = self.new_timeline_entry("ended", row.attempt, cause=state.name.lower(), reason=reason, **facts)
        if decided is not None:
            step = replace(step, wall_ms=decided.stamp.wall_ms, cluster_ms=decided.stamp.cluster_ms)
        return replace(row, state=state, reason=reason, held=held, steps=append_to_timeline(row.steps, step))

    def may_have_doubts(self, row: Occurrence) -> bool:
        """Return whether any effect of the occurrence may have happened without a recorded outcome.

        Such an effect is either marked as in doubt, or still in progress in a handler that no longer responds.
        """
        effects = self._records.effects(progress_key(row))
        return any(record.state in (RecordState.UNKNOWN, RecordState.IN_PROGRESS) for record in effects)

    def _count_failures(self, row: Occurrence) -> None:
        """Update the count of consecutive failures, if the job has ``pause_after_failures``."""
        key = (row.tenant, row.job)
        job = self._jobs.table.get(key)
        # A hold for an effect in doubt is no failure.
        if job is None or not job.spec.pause_after_failures or reasons.parse(row.reason).why is Why.IN_DOUBT:
            return
        # Nor is a hold before the first attempt, unless a record shows that the work was begun without an outcome.
        is_held_before_start = row.held and not row.attempt
        if is_held_before_start and row.reason != Why.RECORD_UNKNOWN:
            return

        in_a_row = job.failed_in_row
        if row.state is OccurrenceState.SUCCEEDED:
            in_a_row = 0
        elif row.state in (OccurrenceState.FAILED, OccurrenceState.UNKNOWN) and not row.is_rejected:
            in_a_row += 1
            if in_a_row >= job.spec.pause_after_failures:
                # The machine pauses the job before this apply ends, and quotes this error.
                self.failing[key] = row.error or row.reason
        self._jobs.table[key] = replace(job, failed_in_row=in_a_row)

    def put_ended(
        self, row: Occurrence, state: OccurrenceState, reason: str, decided: Ending | None = None
    ) -> Occurrence:
        """Store the row with its outcome, and update the job's counters."""
        key = (row.tenant, row.job)
        ended = self._as_ended(row, state, reason, decided)
        self.put(ended)
        if decided is not None:
            # The job's totals have had this row since the decision. Only an effect in doubt changes its outcome.
            if decided.is_counted and state is not decided.state:
                self._jobs.count(key, decided.state.name.lower(), -1)
                self._jobs.count(key, state.name.lower(), 1)
            return ended
        self._jobs.count(key, state.name.lower(), 1)
        # Neither a success nor an intended stop, such as a pause, may get the job reported as late.
        parsed = reasons.parse(reason)
        is_excused = parsed.why in NOT_EXPECTED and not parsed.unacknowledged
        if state is OccurrenceState.SUCCEEDED or is_excused:
            self._jobs.mark_met(key, row.due_ms)
        return ended

    def _as_ended(self, row: Occurrence, state: OccurrenceState, reason: str, decided: Ending | None) -> Occurrence:
        """Return the row as the history keeps it.

        The checkpoint and the payload are kept for a retry. A success keeps them only if ``row`` is ``resumable``.
        """
        context = self._context
        job = self._jobs.table.get((row.tenant, row.job))
        age_ms = ORPHAN_AGE_MS if job is None else history_age_ms(job.spec)
        stamp = context.stamp
        if decided is not None:
            age_ms = decided.history_age_ms
            stamp = decided.stamp

        # An ended row keeps its payload and checkpoint in two cases:
        # * Its outcome is unknown. It is marked as ``spared``, which protects its payload from ``history_count``.
        # * Its outcome is known and work is left, as after a failure. It is marked as ``resumable``.
        unknown = state is OccurrenceState.UNKNOWN
        all_done = state is OccurrenceState.SUCCEEDED and not row.resumable
        has_work_left = not unknown and not all_done
        resumable = has_work_left and context.has(Feature.ACCEPTED_WORK)
        keeps_inputs = unknown or resumable
        if not unknown:  # Only a retry by command can follow.
            row = row.without_kept_payload(None if job is None else job.spec)
        return replace(
            row,
            state=state,
            reason=str(reason),
            checkpoint=row.checkpoint if keeps_inputs else b"",
            payload=row.payload if keeps_inputs else None,
            resumable=resumable,
            held=row.held or (bool(row.group) and job is not None and stops_group(state, reason)),
            succeeded_token=0 if all_done else row.succeeded_token,
            spared=unknown and context.has(Feature.SAFE_REPEATS),
            ended_ms=stamp.cluster_ms,
            ended_wall_ms=stamp.wall_ms,
            expires_ms=stamp.cluster_ms + age_ms,
            **_CLEARED_AT_END,
        )

    def retry(self, row: Occurrence, wait_ms: int, *, error: str = "", keep_place: bool = False) -> None:
        """Schedule the next attempt in ``wait_ms``. If a kill switch covers the job, cancel the occurrence instead.

        With ``keep_place``, the occurrence is ready at once, ahead of those that were queued behind it.
        """
        switch = self._switches.effective(row.tenant, row.job)
        if switch is not None and switch.mode is SwitchMode.KILL:
            self.end(row, OccurrenceState.CANCELLED, _stopped_by(switch), error=error)
            return
        step = self.new_timeline_entry("retrying", row.attempt, reason=f"after {wait_ms} ms" if wait_ms else "")
        self.put(
            replace(
                row,
                state=OccurrenceState.RETRYING,
                run="",
                ready_ms=row.ready_ms if keep_place else self._context.now_ms + wait_ms,
                error=error,
                steps=append_to_timeline(row.steps, step),
            )
        )

    def postpone(self, row: Occurrence, job: Job, began_ms: int, command: FailRun, by: str) -> None:
        """Schedule the next attempt after a deferral, or miss the occurrence if that would be after its deadline.

        ``began_ms`` is when the deferred attempt started. ``by`` names the agent.
        """
        error = command.error
        # Count from the start of the attempt, because the time spent running does not use up the deadline.
        left_ms = row.start_by_ms - began_ms
        # This attempt was a retry that started after the original starting deadline. Give the occurrence a full new
        # deadline.
        if left_ms <= 0:
            left_ms = self.starting_deadline_ms(row, job)
        elif row.has_fixed_deadline:
            left_ms = row.start_by_ms - self._context.now_ms
        if deferrals.is_own(command) and (longer_ms := self._extended_wait_ms(row, job)) > max(left_ms, 0):
            left_ms = longer_ms
            row = replace(row, has_fixed_deadline=True)

        wait_ms = deferrals.delay_ms(row, job.spec.retry, command, left_ms, self._context.level)
        if wait_ms >= left_ms:
            # With an effect in doubt, ``end`` holds the occurrence instead of recording it as missed. Store the delay,
            # so that it still applies when the occurrence continues.
            if self._records.doubts(progress_key(row)):
                row = replace(row, ready_ms=self._context.now_ms + wait_ms)
            reason = reasons.write(Why.STARTING_DEADLINE, f"not now, said {by}")
            self.end(row, OccurrenceState.MISSED, reason, error=error)
            return

        # Add jitter, so that occurrences that were deferred together do not all return together.
        span_ms = min(wait_ms, NOT_NOW_SPREAD_MAX_MS) * job.spec.retry.jitter_percent // 100
        span_ms = min(span_ms, (left_ms - wait_ms) // 2)  # The jitter must not reach the deadline.
        wait_ms += spread(span_ms, "not_now", *row_key(row), row.attempt)
        row = replace(row, reason=reasons.write(Why.DEFERRED, by), start_by_ms=self._context.now_ms + left_ms)
        self.retry(row, wait_ms, error=error)

    def _extended_wait_ms(self, row: Occurrence, job: Job) -> int:
        """Return how long a recurring occurrence may defer itself because it has done an effect, or else 0."""
        if row.has_fixed_deadline or self.is_accepted(row) or not self._context.has(Feature.LONG_DEFERRALS):
            return 0
        if job.spec.starting_deadline_ms != job.spec.default_deadline_ms or self._has_later_due_time(row):
            return 0
        if all(each.state is not RecordState.COMPLETED for each in self._records.effects(progress_key(row))):
            return 0
        if not job.next_due_ms:
            return STARTING_DEADLINE_MAX_MS
        return min(STARTING_DEADLINE_MAX_MS, job.next_due_ms - HOUR_MS - self._context.stamp.wall_ms)

    def set_aside(self, row: Occurrence, wait: Wait, start_by_ms: int) -> None:
        """Keep the occurrence from being assigned until ``resume`` is called."""
        self.put(replace(row, wait=wait, waited=True, awaits_report=False, start_by_ms=start_by_ms))

    def resume(self, row: Occurrence) -> Occurrence:
        """Make an occurrence that was set aside eligible again. After an approval request, restart its deadline."""
        row = self._with_pause_applied(row)
        awaited_approval = row.question is not None
        if awaited_approval:
            # ``start_by_ms`` was the deadline for the decision, so the start needs a new one.
            deadline_ms = self.starting_deadline_ms(row, self._jobs.table[(row.tenant, row.job)])
            # No later occurrence would process this payload, so it may wait as long as possible. With ACCEPTED_WORK,
            # the line above already gives that deadline to every trigger.
            if self._is_payload_trigger(row.origin, row.payload):
                deadline_ms = STARTING_DEADLINE_MAX_MS
            # If the occurrence is not ready yet, as during its jitter, the deadline counts from when it is.
            row = replace(row, start_by_ms=max(self._context.now_ms, row.ready_ms) + deadline_ms)
        row = replace(row, wait=None)
        self.put(row)
        return row

    def with_timeline_entry(self, row: Occurrence, what: str, **facts: str) -> Occurrence:
        """Return a copy of the row with a new entry in its timeline. The caller stores the copy."""
        return replace(row, steps=append_to_timeline(row.steps, self.new_timeline_entry(what, row.attempt, **facts)))

    # ---- deadlines ---------------------------------------------------------------------------------------------------

    def _on_start_deadline(self, key: OccurrenceKey) -> None:
        """Handle an occurrence whose ``start_by_ms`` has passed. The outcome depends on what it was waiting for."""
        row = self.table[key]
        awaits_approval = row.question is not None
        if sweep := self._sweep_of(row):
            self._sweep_row(sweep, row)  # If the deadline still applies afterwards, it fires again.
        elif awaits_approval:
            start_checks(self._context).on_review_timeout(row)
        elif row.needs_newer_client:
            # The older clients could repeat its effects, so an operator must decide.
            self.end(row, OccurrenceState.UNKNOWN, Why.KEY_FORMAT, held=True)
        elif row.awaits_report:
            self.end(row, OccurrenceState.SKIPPED, Why.OVERLAP)
        else:
            waited_for = str(self._callbacks.waits_for(row) or "")
            self.end(row, OccurrenceState.MISSED, reasons.write(Why.STARTING_DEADLINE, waited_for))

    # ---- changes of jobs and switches --------------------------------------------------------------------------------

    def on_job_changed(self, job: Job) -> None:
        """Apply a new revision to the job's occurrences: its canary rollout, approvals, budgets and history limits."""
        self._miss_past_reminder(job)
        key = (job.tenant, job.name)
        index = self.by_job.get(key)
        if index is None:
            return
        # Only a canary rollout can affect the rows that are merely queued.
        affected = self.special(key) if job.spec.canary is None else self.unfinished(key)
        for row in affected:
            canary = is_canary(job.spec, row.tenant, row.job, row.due_ms)
            if row.canary != canary:
                self.put(replace(row, canary=canary))
            # The approval or budget check was made for the job's previous revision, so discard it and check again.
            was_checked = row.waited or bool(row.needed)
            if was_checked and not row.awaits_actions:
                resumed = self.resume(replace(row, canary=canary, may_exceed=(), needed=NOTHING))
                start_checks(self._context).review(resumed, job)

        self.changed[key] = None
        self.trim_history(key)
        self._arm_expiry(index)

    def _miss_past_reminder(self, job: Job) -> None:
        """Record a new one-shot time as missed if it will never be due, so that it does not vanish unnoticed."""
        at_ms = job.spec.schedule.at_ms
        is_past = 0 < at_ms <= min(job.settled_ms, self._context.stamp.wall_ms)
        if not is_past or job.spec.is_disabled or not self._context.has(Feature.MISSED_REMINDERS):
            return
        *earlier, _ = self._jobs.revisions[job.tenant, job.name]
        is_new_time = not earlier or earlier[-1].spec.schedule.at_ms != at_ms
        sealed = self.sealed.get((job.tenant, job.name))
        if sealed is not None and sealed.newest[0] >= at_ms:  # It may have run.
            return
        if is_new_time and not self._evidence(job, at_ms) and self._obstacle(job, at_ms) is None:
            self._ensure_capacity(job.tenant)
            self._miss(job, at_ms, at_ms, count=1, reason=reasons.write(Why.ALREADY_PAST))

    def is_idle(self, key: Key) -> bool:
        """Return whether the job has nothing left to run.

        A job is not idle while accepted work (such as a trigger) is held for review. An operator may retry that work,
        and the job must still exist then.
        """
        index = self.by_job.get(key)
        if index is None:
            return True
        rows = (self.table[(*key, *position)] for position in index.held)
        return key not in self.open and not any(map(self.is_accepted, rows))

    def end_all(self, job: Job) -> None:
        """Interrupt the runs and cancel the waiting occurrences of a job that is being deleted."""
        key = (job.tenant, job.name)
        if key in self.open and not self.reserve_in_slice(key):
            self._withdraw_waiting(self.by_job[key])
            for sweep in self._sweeps_for(self.by_job[key], WAITING_GROUPS):
                self._end_later(key, sweep, OccurrenceState.CANCELLED, Why.JOB_DELETED.value)
        for row in self.unfinished(key):
            if row.state is OccurrenceState.RUNNING:
                self._callbacks.interrupt_run(row.run, Why.JOB_DELETED)
            else:
                self.end(row, OccurrenceState.CANCELLED, Why.JOB_DELETED)

    def hold_restored(self, key: Key) -> None:
        """Hold a job's started and accepted work after a restore. The pause that follows skips the rest."""
        if self._context.has(Feature.SWEPT_RESTORES) and not self.reserve_in_slice(key):
            self._withdraw_waiting(self.by_job[key])
            for sweep in self._sweeps_for(self.by_job[key], WAITING_GROUPS):
                if sweep.group is Group.RECURRING:
                    self._end_later(key, sweep, OccurrenceState.SKIPPED, Why.PAUSED.value)
                else:
                    self._end_later(key, sweep, OccurrenceState.UNKNOWN, Why.RESTORED.value)
        for row in self.unfinished(key):
            if row.state is not OccurrenceState.PENDING or self.is_accepted(row):
                self.end(row, OccurrenceState.UNKNOWN, Why.RESTORED.value, run=row.run, held=True)

    def _on_removed(self, row: Occurrence) -> None:
        self._callbacks.on_left_history(row)
        key = row_key(row)
        for listener in self._context.overriding(JobListener, "on_occurrence_removed"):
            listener.on_occurrence_removed(key)
        self._mark_forgotten(row)

    def job_gone(self, key: Key) -> None:
        """Reschedule the expiry of a deleted job's history. Each row now expires at its own ``expires_ms``."""
        self._repeats.job_gone(key)
        for sweep in self.sweeps.get(key, ()):
            if sweep.ending is not None:
                sweep.ending = replace(sweep.ending, is_counted=False)
        index = self.by_job.get(key)
        if index is not None:
            self._arm_expiry(index)

    def on_switch_set(self, key: Key) -> None:
        """Apply a new switch to the waiting occurrences of a job.

        Under a pause or a drain, accepted work (such as a trigger) waits for the switch to end, and the other pending
        occurrences are skipped. A kill ends all waiting occurrences.
        """
        switch = self._switches.effective(*key)
        assert switch is not None, f"no switch over {key}"
        kill = switch.mode is SwitchMode.KILL
        skipped = 0
        cancelled = 0
        for row in self.unfinished(key):
            if row.state is OccurrenceState.PENDING and not kill and self.is_accepted(row):
                # A trigger's override covered only the earlier pauses, so it ends here.
                self.put(replace(row, parked=True, despite_pause=False))
            elif row.state is OccurrenceState.PENDING:
                self.end(row, OccurrenceState.SKIPPED, _stopped_by(switch))
                skipped += 1
            elif row.state is OccurrenceState.RETRYING and kill:
                self.end(row, OccurrenceState.CANCELLED, _stopped_by(switch))
                cancelled += 1
        self._count_stopped(switch, skipped, cancelled)
        self.changed[key] = None

    def stop_in_sweeps(self, keys: Iterable[Key]) -> None:
        """Make the decisions of ``on_switch_set`` for whole groups of rows, of up to thousands of jobs."""
        for switch, jobs in self._switches.group_by_effective(keys):
            assert switch is not None, f"no switch over {jobs[0]}"
            self._stop_jobs_in_sweeps(switch, jobs)

    def _stop_jobs_in_sweeps(self, switch: Switch, keys: Iterable[Key]) -> None:
        kill = switch.mode is SwitchMode.KILL
        withdraw = self._withdraw_waiting if kill else self._withdraw_pending
        groups = WAITING_GROUPS if kill else (Group.RECURRING, Group.QUEUED)
        reason = _stopped_by(switch)
        skipped = 0
        cancelled = 0
        for key in keys:
            index = self.by_job.get(key)
            if index is None:  # The kill has ended the job's only run, and the job keeps no history.
                continue
            withdraw(index)
            for sweep in self._sweeps_for(index, groups):
                if not kill and sweep.group is Group.QUEUED:
                    sweep.group = Group.PARKED
                elif sweep.group in FIRST_ATTEMPTS:
                    self._end_later(key, sweep, OccurrenceState.SKIPPED, reason)
                    skipped += len(sweep.rows)
                else:
                    self._end_later(key, sweep, OccurrenceState.CANCELLED, reason)
                    cancelled += len(sweep.rows)
        self._count_stopped(switch, skipped, cancelled)

    def _count_stopped(self, switch: Switch, skipped: int, cancelled: int) -> None:
        self._switches.count_suppressed(switch.switch, skipped)
        if switch.mode is SwitchMode.KILL and self._context.has(Feature.ACCEPTED_WORK):
            self._switches.count_cancelled(switch.switch, skipped + cancelled)

    def on_switch_ended(self, key: Key) -> None:
        """Release the occurrences that waited for a pause or drain to end, unless another switch covers the job."""
        now_ms = self._context.now_ms
        if self.reserve_in_slice(key):
            for row in self.unfinished(key):
                if row.parked and not self.is_switched_off(row):
                    self.put(released(row, now_ms))
        elif self._switches.effective(*key) is None:
            for sweep in self._sweeps_for(self.by_job[key], (Group.PARKED,)):
                sweep.group = Group.QUEUED
                sweep.released_ms = now_ms
        self.changed[key] = None

    # ---- sweeps (sweeps.py) ------------------------------------------------------------------------------------------

    def as_swept(self, row: Occurrence) -> Occurrence:
        """Return a stored row as its sweep will leave it, if it is in one. This changes nothing."""
        sweep = self._sweep_of(row)
        if sweep is None:
            return row
        row = self._parked_or_released(row, sweep)
        ending = sweep.ending
        if ending is None:
            return row
        row = replace(row, result=b"", error="", held=ending.is_restore)
        row = self._with_outcome(row, ending.state, ending.reason, ending)
        return self._as_ended(row, row.state, row.reason, ending)

    def reserve_in_slice(self, key: Key) -> bool:
        """Count the job's waiting rows against this slice. Return False if they need sweeps instead."""
        is_used_up = self._slice.rows >= sweeps.ROWS_PER_SLICE and self._context.now_ms < self._slice.ends_ms
        if is_used_up or key in self.sweeps:
            return False
        if not self._context.has(Feature.SWEEPS):
            return True
        # While there are sweeps, only their deadline begins a slice, so that commands cannot postpone them.
        if not self.sweeps and self._context.now_ms >= self._slice.ends_ms:
            self._begin_slice()
        rows = self._slice.rows + self.by_job[key].backlog.weigh(WAITING_GROUPS)
        self._slice = replace(self._slice, rows=rows)
        return rows <= sweeps.ROWS_PER_SLICE

    def _begin_slice(self) -> None:
        self._slice = Slice(ends_ms=self._context.now_ms + sweeps.SLICE_MS)

    def _end_later(self, key: Key, sweep: Sweep, state: OccurrenceState, reason: str) -> None:
        """Decide that a sweep's rows are skipped, cancelled or held, and add them to the job's totals."""
        job = self._jobs.table[key]
        sweep.ending = Ending(state, reason, self._context.stamp, job.spec.history_count, history_age_ms(job.spec))
        self._jobs.count(key, state.name.lower(), len(sweep.rows))
        if not sweep.ending.is_restore:
            last_due_ms, _ = sweep.rows[-1]
            self._jobs.mark_met(key, last_due_ms)

    def schedule_sweeps(self) -> None:
        """Set the deadline of the next slice. The machine calls this at the end of each apply."""
        if self.sweeps:
            self._next_slice.arm((), self._slice.ends_ms)
        else:
            self._next_slice.disarm(())

    def _next_slice_ms(self, _: tuple[()]) -> int | None:
        return self._slice.ends_ms if self.sweeps else None

    def _sweep_slice(self, _: tuple[()]) -> None:
        """Update the next rows. Jobs alternate, so that a long backlog does not delay the others."""
        self._begin_slice()
        left = sweeps.ROWS_PER_SLICE
        for key in list(islice(self.sweeps, left)):
            while left > 0 and key in self.sweeps:
                left -= sweeps.ORDERED_WEIGHT if self.sweeps[key][-1].is_ordered else 1
                self._sweep_next_row(key)
            if key in self.sweeps:
                self.sweeps[key] = self.sweeps.pop(key)
            if left <= 0:
                return

    def finish_sweeps(self) -> None:
        for key in list(self.sweeps):
            while key in self.sweeps:
                self._sweep_next_row(key)

    def sweep_early(self, key: OccurrenceKey) -> None:
        """Update an occurrence and those that share its work, because a command depends on their outcomes."""
        tenant, job, _, _ = key
        if (tenant, job) not in self.sweeps:
            return
        named = self.table.get(key)
        for row in self.sharing_progress(key if named is None else progress_key(named)):
            if sweep := self._sweep_of(row):
                # Read the row again, because ending the previous one may have marked it.
                self._sweep_row(sweep, self.table[row_key(row)])

    def _sweep_next_row(self, key: Key) -> None:
        # The latest sweep goes first, so that a resume does not wait for the rest of an earlier kill.
        sweep = self.sweeps[key][-1]
        self._sweep_row(sweep, self.table[(*key, *sweep.rows[0])])

    def _sweep_row(self, sweep: Sweep, row: Occurrence) -> None:
        """Apply a sweep's decision to one of its rows."""
        self._leave_sweep(sweep, row)
        row = self._parked_or_released(row, sweep)
        ending = sweep.ending
        if ending is None:
            self.put(row)
            return
        if row.wait is not None and row.wait.budget is not None:
            self.swept_budgets[row.wait.budget] = None
        self.end(row, ending.state, ending.reason, held=ending.is_restore, decided=ending)
        # The job may have been deleted since the decision, or have got a longer history.
        self._trim_history_to((row.tenant, row.job), ending.history_count, ended_by_ms=ending.stamp.cluster_ms)

    def _with_pause_applied(self, row: Occurrence) -> Occurrence:
        """Take a row out of the sweep of a pause or a resume, and return its update. The caller stores that."""
        sweep = self._sweep_of(row)
        if sweep is None:
            return row
        assert sweep.ending is None, f"{row.job} of {row.due_ms} has already ended"
        self._leave_sweep(sweep, self.table[row_key(row)])
        return self._parked_or_released(row, sweep)

    def _parked_or_released(self, row: Occurrence, sweep: Sweep) -> Occurrence:
        """Return a row after the pauses and resumes that its sweep has recorded."""
        if sweep.released_ms:
            row = replace(released(row, sweep.released_ms), despite_pause=False)
        if sweep.group is Group.PARKED or (sweep.released_ms and self.is_disabled(row)):
            row = replace(row, parked=True, despite_pause=False)
        return row

    # ---- concurrency -------------------------------------------------------------------------------------------------

    def may_start(self, index: JobIndex, row: Occurrence) -> bool:
        """Return whether the job's concurrency limit, the switches and its budget let a ready occurrence try to start.

        An occurrence that waits for a retry keeps its slot, unless it has a group.
        """
        job = self._jobs.table.get(index.key)
        if job is None or (index.over_budget and self.find_budget_waiter(index, row)):
            return False
        retrying = row.state is OccurrenceState.RETRYING
        if job.spec.overlap is Overlap.ALLOW:
            free = job.spec.concurrent_max - index.running
        else:
            free = 1 if row.group or (Group.RUNNING, False) not in index.backlog.groups else 0
        if free <= 0:
            return False
        # A pause has already skipped or set aside the job's pending occurrences, except those that were triggered with
        # ``despite_pause``. So a first attempt that reaches this check during a pause may start.
        switch = self._switches.blocking_switch(*index.key, retrying=retrying)
        if switch is not None:
            return switch.mode is SwitchMode.PAUSE and not retrying
        # A retry already has its slot. A first attempt needs one that no waiting retry keeps.
        if retrying or row.group:
            return True
        if index.backlog.sweeps and index.backlog.is_releasing():
            return False
        return len(index.backlog.groups.get((Group.RETRYING, False), ())) < free

    def find_budget_waiter(self, index: JobIndex, row: Occurrence) -> Occurrence | None:
        """Return the occurrence whose wait for a budget keeps this one from trying."""
        if not index.over_budget or not self._context.has(Feature.BUDGET_QUEUES):
            return None
        is_queued = row.state is OccurrenceState.PENDING and not row.waited and self.is_accepted(row)
        return self.table[(*index.key, *index.over_budget[0])] if is_queued else None

    # ---- timeline and events -----------------------------------------------------------------------------------------

    def new_timeline_entry(self, what: str, attempt: int, **facts: Any) -> TimelineEntry:
        context = self._context
        if facts.get("actor"):
            facts["identity"] = context.caller_identity
        return TimelineEntry(
            what=what, wall_ms=context.stamp.wall_ms, cluster_ms=context.now_ms, attempt=attempt, **facts
        )

    def emit(self, kind: Kind, row: Occurrence, **facts: Any) -> int:
        return self._context.emit(kind, row.tenant, row.job, due_ms=row.due_ms, sequence=row.sequence, **facts)


def released(row: Occurrence, at_ms: int) -> Occurrence:
    """Return a row after a resume. Its starting deadline restarts, but an open approval request keeps its own."""
    by_ms = row.start_by_ms if row.question else at_ms + STARTING_DEADLINE_MAX_MS
    return replace(row, parked=False, start_by_ms=by_ms)


def _stopped_by(switch: Switch) -> str:
    """Return the reason of an occurrence that a switch has ended."""
    return reasons.write(WORDS[switch.mode], subject=switch.switch)


def _switch_at(ended: Iterable[Switch], job: Job, due_ms: int) -> Switch | None:
    """Return the ended switch that covered the job at the due time, if any."""
    for row in ended:
        covers_job = row.tenant in ("", job.tenant) and row.job in ("", job.name)
        if covers_job and row.set_wall_ms <= due_ms < row.ended_wall_ms:
            return row
    return None
