"""Starting runs: how a ready occurrence gets exactly one holder.

Rules
  * All checks and the start happen in one apply. That apply changes the occurrence to RUNNING, which takes it out of
    every queue. The occurrence can start again only after that run has ended (ends.py).
  * Each run gets a new fencing token, from the same counter as leases.
  * The checks cover the switches, the overlap policy, the start rate, the occurrence's idempotency record, the wall
    clock, the job's shared limits, space (space_waits.py), and the conditions of extensions (``StartChecks``).
  * The worker must match the job's selector and canary. workers.py says which of several workers is chosen.
    crashes.py restricts that choice for an occurrence that keeps losing its replica.
  * If the idempotency record is already completed, no run starts. If its outcome is unknown, the occurrence is held.
  * Occurrences start in order of priority, turn and queue time (turns.py), ready time, due time, tenant, job and
    sequence. An occurrence that cannot start does not block other jobs.
  * A session that polls for runs follows the same rules, but has no slots.
  * An occurrence of a shadow job is matched with a worker and then ends without a run.
  * An at-most-once run is marked as delivered before it is sent to its holder. If the holder is lost before that, the
    occurrence goes to another worker.
  * An occurrence with a recorded path (progress.py) goes only to a session that has declared that it follows paths.
    It waits for such a session until its starting deadline, and is then held.

Terms
  * A run is ``claimed`` if a polling session has requested it. Other runs are assigned to workers.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.coordination.sessions import Session, Sessions
from sidecar.core.coordination.switches import WORDS, Switches
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.jobs.interfaces import start_checks
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.limits.start_rate import StartRate
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, Origin, append_to_timeline, progress_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import WaitCause, Waiting, Why
from sidecar.core.jobs.runs.commands import ClaimRun, DeliverRun
from sidecar.core.jobs.runs.crashes import LAST_TRIAL, Crashes, Full
from sidecar.core.jobs.runs.groups import demand_of, needed_limits
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.runs.space_waits import SpaceWaits
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.jobs.runs.workers import Workers
from sidecar.core.jobs.seams import OldKeys
from sidecar.core.jobs.specification import Delivery, Mode
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import NOTHING
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Rejected, RunClaimed

# An occurrence cannot start while another caller has an attempt in progress on the same idempotency key. The occurrence
# checks the key again after this delay.
RECORD_BUSY_MS = 1_000
# An occurrence whose crashes keep it from every free worker is checked again on this beat, so that one tick serves
# all such occurrences.
CRASH_BEAT_MS = 1_000


class RunStarts(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self._switches = context.part(Switches)
        self._leases = context.part(Leases)
        self._records = context.part(JobRecords)
        self._jobs = context.part(Jobs)
        self._occurrences = context.part(Occurrences)
        self._start_rate = context.part(StartRate)
        self._shared_limits = context.part(SharedLimits)
        self._runs = context.part(Runs)
        self._workers = context.part(Workers)
        self._tenants = context.part(Tenants)
        self._crashes = context.part(Crashes)
        self._space = context.part(SpaceWaits)
        self._old_keys = context.seam(OldKeys)
        self._assignment = self._workers.assignment
        # True if the start rate is keeping an occurrence from starting.
        self.held_back = False

    def handlers(self) -> Handlers:
        return {ClaimRun: self.claim, DeliverRun: self.deliver}

    def next_deadline_ms(self) -> int | None:
        return self._start_rate.next_ms() if self.held_back else None

    def assign(self) -> None:
        """Assign ready occurrences to workers, as far as free slots and the start rate allow."""
        self.held_back = False
        if self._assignment.is_idle():
            return
        self._assignment.begin_pass()
        full: Full = {}
        # Each pass starts, delays or ends its occurrence, so ``next`` moves on to another one.
        while True:
            pair = self._assignment.next()
            if pair is None:
                return
            row, session = pair
            job = self._jobs.table[(row.tenant, row.job)]
            # A shadow job starts no run, so the start rate does not limit it.
            if job.spec.mode is not Mode.SHADOW and not self._start_rate.allowance(row.tenant):
                self.held_back = True
                return
            if worker := self._avoid_crashes(row, job, session, full) if row.disturbed else session:
                self._try_start(row, job, worker)

    def _avoid_crashes(
        self, row: Occurrence, job: Job, session: Session, full: Full, *, is_claim: bool = False
    ) -> Session | None:
        """Return this session or another free worker that the occurrence's crashes allow. Without one, delay it."""
        is_barred = self._crashes.find_barred(row, job, full)
        if is_barred is None or not is_barred(session.session):
            return session
        demand = demand_of(job, row.canary, row.needs_plain_keys, row.needs_paths)
        other = None if is_claim else self._assignment.worker_for(row, demand, is_barred)
        if other is None:
            self._occurrences.put(replace(row, ready_ms=(self._context.now_ms // CRASH_BEAT_MS + 1) * CRASH_BEAT_MS))
        return other

    def _try_start(self, row: Occurrence, job: Job, session: Session) -> None:
        """Start the occurrence on a worker, or record a shadow run. A failed check delays or ends the occurrence."""
        if not self._check_before_start(row, job):
            return
        if job.spec.mode is Mode.SHADOW:
            self._record_shadow(row, session)
        else:
            run = self._start(row, job, session, polled=None)
            if run is None:
                return
        self._workers.on_assigned(session.session)

    def claim(self, command: ClaimRun) -> RunClaimed | Rejected:
        """Start the next ready occurrence for a polling session. The result names no run if none can start."""
        session = self._sessions.find(command.tenant, command.session)
        if isinstance(session, Rejected):
            return session
        full: Full = {}
        # An occurrence that gets no run has ended or been delayed, so the next poll does not offer it again.
        while True:
            row = self._assignment.poll(session, command.jobs)
            if row is None:
                if refusal := self._reject_if_all_off(command):
                    return refusal
                return RunClaimed(run="", token=0, revision=self._context.revision)

            job = self._jobs.table[(row.tenant, row.job)]
            shadow = job.spec.mode is Mode.SHADOW
            if not shadow and not self._start_rate.allowance(row.tenant):
                return RunClaimed(run="", token=0, revision=self._context.revision)
            if not self._avoid_crashes(row, job, session, full, is_claim=True):
                continue
            if not self._check_before_start(row, job):
                continue
            if shadow:
                self._record_shadow(row, session)
                continue
            run = self._start(row, job, session, polled=command.jobs)
            if run is not None:
                return RunClaimed(run=run.run, token=run.token, revision=self._context.revision)

    def _reject_if_all_off(self, command: ClaimRun) -> Rejected | None:
        """Return a rejection if every requested job is paused, drained or killed.

        A request for a job name prefix, such as ``mail-*``, is blocked only by a switch on the tenant or the fleet.
        """
        refusal: Rejected | None = None
        for job in command.jobs:
            refusal = self._switches.refusal(command.tenant, "" if job.endswith("*") else job)
            if refusal is None:
                return None
        return refusal

    def _check_before_start(self, row: Occurrence, job: Job) -> bool:
        """Check the wall-clock deadline and the idempotency record, and return whether the occurrence may start.

        If it may not, end or delay the occurrence.
        """
        # Cluster time stops while the whole cluster is down, so the deadline is checked again in wall time.
        late_ms = self._context.stamp.wall_ms - row.due_ms
        if late_ms > job.spec.starting_deadline_ms and self._has_original_deadline(row):
            self._occurrences.end(row, OccurrenceState.MISSED, Why.STARTING_DEADLINE)
            return False

        # A shadow job does no work, so it cannot repeat any. An empty table saves computing the idempotency key.
        if job.spec.mode is Mode.SHADOW or not self._records.table:
            return True
        # A record under the occurrence's own key shows that a caller has begun the same work.
        record = self._find_record(row)
        if record is None or record.state is RecordState.RETRYABLE:
            return True
        if record.state is RecordState.IN_PROGRESS:
            self._occurrences.put(replace(row, ready_ms=self._context.now_ms + RECORD_BUSY_MS))
        elif record.state is RecordState.COMPLETED:
            self._occurrences.end(row, OccurrenceState.SUCCEEDED, Why.RECORD_COMPLETED, result=record.result)
        elif record.state is RecordState.FAILED:
            self._occurrences.end(row, OccurrenceState.FAILED, Why.RECORD_FAILED, error=record.error)
        else:
            self._occurrences.end(row, OccurrenceState.UNKNOWN, Why.RECORD_UNKNOWN, held=True)
        return False

    def _has_original_deadline(self, row: Occurrence) -> bool:
        """Return whether the occurrence's starting deadline still counts from its due time."""
        is_untouched = row.state is OccurrenceState.PENDING and not row.waited
        return is_untouched and row.origin is Origin.SCHEDULE and not self._occurrences.is_accepted(row)

    def _record_shadow(self, row: Occurrence, session: Session) -> None:
        """Record which session would have run a shadow occurrence, and end the occurrence as skipped."""
        row = self._occurrences.with_timeline_entry(
            row, "assigned", session=session.session, agent=session.agent, host=session.host, cause="shadow"
        )
        self._occurrences.end(replace(row, shadow=True), OccurrenceState.SKIPPED, Why.SHADOW, session=session.session)

    def _start(self, row: Occurrence, job: Job, session: Session, *, polled: tuple[str, ...] | None) -> Run | None:
        """Start a run. Return None if the occurrence must wait or has ended instead.

        ``polled`` has the job names and patterns of a claim, and is None for an assignment.
        """
        claimed = polled is not None
        # An older client could repeat effects, by ignoring the recorded path or by forming other keys for them.
        if self._would_ignore_path(row, session):
            self._await_newer_client(replace(row, needs_paths=True), job)
            return None
        if not claimed and self._old_keys.would_change_keys(row, session.session):
            self._await_newer_client(replace(row, needs_plain_keys=True), job)
            return None
        if row.shortage and not self._space.admit(row, self.waits_for):
            return None
        allowance = start_checks(self._context).admit(row, job)
        if allowance is None:
            return None

        context = self._context
        token = self._leases.next_token()
        self._start_rate.count_start()
        self._tenants.record_start(row.tenant)
        self._jobs.record_start((row.tenant, row.job), row.ready_ms, token)
        tracks_delivery = job.spec.delivery is Delivery.AT_MOST_ONCE and context.has(Feature.LOST_WORKERS)
        tracks_health = context.has(Feature.REPLICA_BACKOFF)
        run = Run(
            run=f"r{token}",
            tenant=row.tenant,
            job=row.job,
            due_ms=row.due_ms,
            sequence=row.sequence,
            origin=row.origin,
            session=session.session,
            token=token,
            attempt=row.attempt + 1,
            kill_epoch=self._switches.kill_epoch,
            job_revision=job.revision,
            started_ms=context.now_ms,
            deadline_ms=context.now_ms + job.spec.timeout_ms,
            timeout_ms=job.spec.timeout_ms,
            claimed=claimed,
            # A claimed run is delivered by the response to the claim itself.
            undelivered=tracks_delivery and not claimed,
            limits=needed_limits(job),
            share=allowance,
            handler=self._assignment.handler_of(session, row.job, polled) if tracks_health else "",
            has_overdraft=row.shortage is not None and self._space.lacks_space(row),
        )
        self._shared_limits.record_start(run.tenant, run.limits)

        row = self._old_keys.mark_start(row, session.session, claimed=claimed)
        row = self._occurrences.without_report_wait(row, job)
        row = self._as_running(row, run)
        pid = session.pid if context.has(Feature.TIMELINE_PIDS) else ""
        replica = {"session": session.session, "agent": session.agent, "host": session.host, "pid": pid}
        entry = self._occurrences.new_timeline_entry("assigned", row.attempt, run=run.run, **replica)
        if row.disturbed and context.has(Feature.DEATHS):
            entry = replace(entry, session_opened_ms=session.opened_ms)
            if self._crashes.is_last_trial(row, job, session):
                entry = replace(entry, cause=LAST_TRIAL)
        self._occurrences.put(replace(row, steps=append_to_timeline(row.steps, entry)))
        self._runs.start(run)
        return run

    def deliver(self, command: DeliverRun) -> Done | Rejected:
        """Record that an at-most-once run is being sent to its holder. From now on, its work may have started."""
        run = self._runs.held_by(command)
        if isinstance(run, Rejected):
            return run
        self._runs.put(replace(run, undelivered=False))
        return Done(revision=self._context.revision)

    def waits_for(self, row: Occurrence, has_worker: Callable[[Job, bool], bool] | None = None) -> Waiting | None:
        """Return why a ready occurrence cannot start, or None if it only waits for a free slot or the start rate.

        A read passes the ``has_worker`` of its cache.
        """
        job = self._jobs.table.get((row.tenant, row.job))
        index = self._occurrences.by_job.get((row.tenant, row.job))
        if job is None or index is None:
            return None
        if row.parked and row.question is None and self._occurrences.is_disabled(row):
            return Waiting(WaitCause.DISABLED)
        if row.wait is not None:
            return start_checks(self._context).waits_for(row.tenant, row.wait)
        retrying = row.state is OccurrenceState.RETRYING
        switch = self._switches.blocking_switch(row.tenant, row.job, retrying=retrying)
        if switch is not None and not switch.is_overridden(row.despite_pause):
            return Waiting(WaitCause(WORDS[switch.mode]), subject=switch.switch)
        if row.behind:
            return Waiting(WaitCause.GROUP)
        if (waiter := self._occurrences.find_budget_waiter(index, row)) and waiter.wait:
            return start_checks(self._context).waits_for(row.tenant, replace(waiter.wait, question=None))
        if not self._occurrences.may_start(index, row):
            return Waiting(WaitCause.OVERLAP)
        if row.needs_newer_client:
            return Waiting(WaitCause.NEWER_CLIENT)
        if not (has_worker or self._workers.has_worker)(job, row.canary):
            return Waiting(WaitCause.NO_WORKER)
        limit = self._shared_limits.blocking_limit(row.tenant, needed_limits(job))
        if limit is None:
            return None
        return Waiting(WaitCause.LIMIT, self._shared_limits.describe_block(limit), limit.name)

    def _would_ignore_path(self, row: Occurrence, session: Session) -> bool:
        """Return whether the session's client could repeat an effect, because it does not check recorded paths."""
        return self.has_path(row) and not self._workers.follows_paths(session.session)

    def _await_newer_client(self, row: Occurrence, job: Job) -> None:
        """Store a row that this worker's client cannot continue, with a new deadline for finding one that can."""
        self._occurrences.put(replace(row, start_by_ms=self._context.now_ms + job.spec.starting_deadline_ms))

    def has_path(self, row: Occurrence) -> bool:
        """Return whether attempts must follow a recorded path, after a decorated effect or an approval request."""
        return row.asked > 0 or self._records.has_path(progress_key(row))

    def _as_running(self, row: Occurrence, run: Run) -> Occurrence:
        """Return the row as RUNNING, without the fields that applied only to the wait for this start."""
        row = replace(row, state=OccurrenceState.RUNNING, attempt=run.attempt, run=run.run, shadow=False, reason="")
        row = replace(row, waited=False, woken=False, needed=NOTHING, may_exceed=(), shortage=None)
        return replace(row, needs_plain_keys=False, needs_paths=False, forgotten=())

    def _find_record(self, row: Occurrence) -> Record | None:
        """Return the record under the occurrence's own idempotency key, in today's format or else in the older one."""
        record = self._records.find(row.tenant, self._occurrences.key_of(row))
        if record is None:
            return self._records.find(row.tenant, self._old_keys.key_of(row))
        return record
