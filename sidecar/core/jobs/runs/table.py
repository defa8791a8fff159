"""Runs and workers. A run is one attempt at an occurrence by one session, which is called its holder.

Starting a run
  * All checks and the start happen in one apply. The checks cover the switches, the overlap policy, the start rate, the
    occurrence's idempotency record, the wall clock, the job's shared limits, and approvals and budgets (gates.py). The
    run carries its budget allowance (spending.py).
  * The worker must have a live, connected session and a free slot, and must match the job's selector and canary.
  * If the idempotency record is already completed, no run starts. If its outcome is unknown, the occurrence is held.
  * Occurrences start in order of priority, ready time, due time, tenant, job and sequence. An occurrence that cannot
    start does not block other jobs.
  * The worker with the fewest runs per slot is chosen. Ties go to the worker that has waited longest since its last
    assignment, and then to the lowest session id.
  * A session that polls for runs follows the same rules, but has no slots.
  * An occurrence of a shadow job is matched with a worker and then ends without a run.
  * An at-most-once run is marked as delivered before it is sent to its holder. If the holder is lost before that, the
    occurrence goes to another worker.

Ending a run
  * Only the holder, identified by fencing token and session, can report on a run. A report on a run that has ended is
    rejected as not found. A retried report is harmless, because it gets the cached result.
  * An interrupt asks the holder to stop. If the holder acknowledges it, the occurrence is cancelled. If a timeout
    caused the interrupt, the occurrence is retried or fails instead. A run that completes despite an interrupt counts
    as completed.
  * If the grace period ends without an acknowledgement, the work may still be running. The outcome is then unknown,
    unless the interrupt was a timeout and a retry follows. For an at-most-once occurrence, the job's policy for a lost
    holder decides whether the occurrence is held.
  * If the holder's session ends, the holder is lost. The occurrence is retried if the job allows that and attempts
    remain. Otherwise the outcome is unknown, and the occurrence is held if the job's policy asks for that.
  * An attempt that timed out is not retried if the job's next occurrence is due and cannot run beside it. So a run that
    hangs does not also make the job skip its next occurrence.
  * An attempt whose worker was stopped or lost does not count against ``attempts_max``. Such attempts are called
    disturbed, and have their own limit (``DISTURBED_MAX``).
  * An attempt is also disturbed if it timed out and its holder reports that it never started the work.
  * A deferred attempt does not count against ``attempts_max`` either. deferrals.py and occurrences.py describe
    how the occurrence waits.
  * If an attempt completes, fails or times out while an effect is in doubt, the occurrence is held (holds.py). That
    attempt does not count against ``attempts_max``. After a deferral, a shutdown or a lost holder, the next attempt
    starts as usual and can do the work that is not in doubt.
  * An at-most-once occurrence starts again after a deferral or a shutdown only if the holder states that it has done
    nothing yet. Otherwise its outcome is unknown, and an operator can continue it.
  * A success that leaves retryable or failed effects counts them in its reason.

Older clients
  * All attempts of an occurrence must derive the same keys for their effects. Clients of 0.1.0 can only join the
    idempotency key and a suffix with a slash ("slash keys"). Newer clients normally use a dash ("plain keys").
  * An occurrence uses slash keys if such an old client serves the job at its first attempt. An occurrence that started
    with plain keys is never assigned to an old client. It waits for a newer client until its starting deadline, and is
    then held.
  * Likewise, an occurrence with a recorded path (progress.py) goes only to a session that has declared that it follows
    paths. This also applies to sessions that poll.
"""

from __future__ import annotations

from itertools import islice
from typing import Annotated, TypeVar

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.commands import SetUnreachableNodes, SwitchMode
from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.records import Records, RecordState
from sidecar.core.coordination.sessions import Session, Sessions
from sidecar.core.coordination.switches import Switch, Switches
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.extensions.budgets import run_caps
from sidecar.core.extensions.budgets.commands import ExtendAllowance
from sidecar.core.extensions.budgets.spending import Spending
from sidecar.core.extensions.gates import Gates
from sidecar.core.jobs import deferrals
from sidecar.core.jobs.commands import (
    AcknowledgeInterrupt,
    CheckpointRun,
    ClaimRun,
    CompleteRun,
    DelaySource,
    DeliverRun,
    FailRun,
    InterruptRun,
    SaveStep,
    ServeJobs,
)
from sidecar.core.jobs.holds import Holds
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.limits.start_rate import StartRate
from sidecar.core.jobs.occurrence_rows import (
    IN_DOUBT,
    KEY_FORMAT,
    NOT_DONE,
    NOT_KEPT,
    NOT_NOW,
    SETTLED,
    TIMELINE_TEXT_MAX,
    Occurrence,
    OccurrenceState,
    Origin,
    backoff_ms,
    legacy_idempotency_key,
    progress_key,
)
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.assignment import Assignment, Free, needed_limits
from sidecar.core.jobs.specification import Delivery, HolderLoss, Mode
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import NO_ALLOWANCE, NOTHING, Allowance, AllowanceChange, Cost
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.field_bounds import OUTCOME, RETRY_AFTER_MAX_MS
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import EndedSession, Handlers, Part
from sidecar.core.kernel.results import AllowanceExtended, Done, Reason, Rejected, RunClaimed, RunFailed
from sidecar.core.kernel.snapshot import Saved, Table

# An occurrence cannot start while another caller has an attempt in progress on the same idempotency key. The occurrence
# checks the key again after this delay.
RECORD_BUSY_MS = 1_000
# A worker's load is its runs per slot times this factor, as an integer. The factor is large enough to keep different
# loads distinct for workers with up to 1,000 slots.
_LOAD_SCALE = 1_000_000_000
# How many characters of an attempt's error go into the timeline. The row keeps the last error in full.
TIMELINE_ERROR_MAX = 200
NO_ACKNOWLEDGEMENT = "no acknowledgement"
# How many consecutive attempts may lose their worker. This stops an occurrence that crashes every worker it runs on.
DISTURBED_MAX = 10
# The most attempts of one occurrence that may lose their worker, consecutive or not. ``DISTURBED_MAX`` alone is not
# enough, because each new step or effect resets its count. A handler that saves a new step and then crashes would be
# retried forever.
DISTURBED_TOTAL_MAX = 100
# The minimum retry delay after an occurrence has repeatedly lost its worker, whatever the job's backoff. A worker that
# is shutting down rejects each new run. Without a delay, these rejections could reach ``DISTURBED_MAX`` almost
# instantly.
DISTURBED_WAIT_MS = 1_000


class Worker(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """A session that serves jobs.

    ``assigned`` is the revision of its last assignment. Among equally busy workers, the lowest value gets the next run.
    """

    session: str
    tenant: str
    jobs: tuple[str, ...]
    slots: int
    assigned: int = 0
    plain_keys: Annotated[bool, Since(Feature.UNIQUE_KEYS)] = False
    follows_paths: Annotated[bool, Since(Feature.RECORDED_PATHS)] = False


class Run(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """One attempt at an occurrence. Its id is "r" followed by its fencing token."""

    run: str
    tenant: str
    job: str
    due_ms: int
    sequence: int
    origin: Origin
    session: str
    token: int
    attempt: int
    kill_epoch: int
    job_revision: int
    started_ms: int
    # The cluster time at which the run times out or, once it is interrupted, at which its grace period ends.
    deadline_ms: int
    timeout_ms: int
    # True if a polling session claimed the run. Such a run takes no slot.
    claimed: bool = False
    # Why the run was interrupted: killed, timeout, operator, overlap or job_deleted. Empty if it was not.
    interrupt_cause: str = ""
    interrupt_reason: str = ""
    interrupt_switch: str = ""
    interrupted_ms: int = 0
    # True until an at-most-once run is sent to its holder. Before that, the work cannot have started.
    undelivered: Annotated[bool, Since(Feature.LOST_WORKERS)] = False
    # The names of the shared limits that the run counts against.
    limits: Annotated[tuple[str, ...], Since(Feature.SHARED_LIMITS)] = ()
    share: Annotated[Allowance, Since(Feature.BUDGETS)] = NO_ALLOWANCE
    # True if the run skipped an effect because it was in doubt, and the doubt has since been resolved. Another attempt
    # must then follow.
    skipped_effect: Annotated[bool, Since(Feature.EFFECTS)] = False
    change: Annotated[AllowanceChange, Since(Feature.LIVE_BUDGETS)] = AllowanceChange()

    @property
    def allowance(self) -> Cost:
        """The total that the holder may spend. After a change of the budgets, it can be less than what is reserved."""
        return self.share.granted if self.change.allowed is None else self.change.allowed


# The commands that only a run's holder may send.
HolderCommand = DeliverRun | CheckpointRun | SaveStep | CompleteRun | FailRun | AcknowledgeInterrupt | ExtendAllowance

RUNS = Table(12, list[Run])
WORKERS = Table(13, list[Worker])


class Runs(Part):
    """The tables of runs and workers, and the commands that start and end runs."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions, self._switches = context.part(Sessions), context.part(Switches)
        self._leases, self._records = context.part(Leases), context.part(Records)
        self._jobs, self._start_rate = context.part(Jobs), context.part(StartRate)
        self._occurrences, self._holds = context.part(Occurrences), context.part(Holds)
        # The deadlines of runs, keyed by each run's fencing token.
        self._deadlines = context.agenda.kind(Rank.RUN, self._due_ms, self._on_deadline)
        self.table: dict[str, Run] = {}
        self.workers = {row.session: row for row in context.stored.rows(WORKERS)}
        # Derived indexes. The first three map fencing tokens to run ids, per session, job and tenant. ``_busy`` counts
        # each session's slots in use.
        self._of_session: dict[str, dict[int, str]] = {}
        self._of_job: dict[Key, dict[int, str]] = {}
        self._of_tenant: dict[str, dict[int, str]] = {}
        self._busy: dict[str, int] = {}
        # Each session's run ids by idempotency key, for ``owner_of_key``. A session's entry is built only when the
        # session first begins an idempotency record.
        self._by_key: dict[str, dict[str, str]] = {}
        self._slash_workers = {session: None for session, row in self.workers.items() if not row.plain_keys}
        self._tenants, self._shared_limits = context.part(Tenants), context.part(SharedLimits)
        self._gates, self._spending = context.part(Gates), context.part(Spending)
        self._assignment = Assignment(
            self._occurrences,
            self._jobs.table.get,
            self._sessions.table.get,
            self._free_rank,
            self._tenants.turn,
            self._shared_limits,
            self._slash_workers,
            self._follows_paths,
        )
        # True if the start rate is keeping an occurrence from starting.
        self.held_back = False
        for run in context.stored.rows(RUNS):
            self._add(run)
        for worker in self.workers.values():
            self._assignment.join(worker.session, worker.tenant, worker.jobs)

    def handlers(self) -> Handlers:
        return {
            ServeJobs: self.serve,
            ClaimRun: self.claim,
            CheckpointRun: self.checkpoint,
            CompleteRun: self.complete,
            FailRun: self.fail,
            AcknowledgeInterrupt: self.acknowledge,
            InterruptRun: self.interrupt_by_operator,
            DeliverRun: self.deliver,
            SetUnreachableNodes: self.set_nodes_away,
        }

    def collect_state(self) -> Saved:
        return {RUNS: list(self.table.values()), WORKERS: list(self.workers.values())}

    # ---- workers -------------------------------------------------------------------------------------------------

    def serve(self, command: ServeJobs) -> Done | Rejected:
        session = self._sessions.find(command.tenant, command.session)
        if isinstance(session, Rejected):
            return session
        before = self.workers.get(session.session)
        self.workers[session.session] = Worker(
            session=session.session,
            tenant=session.tenant,
            jobs=command.jobs,
            slots=command.slots,
            assigned=0 if before is None else before.assigned,
            plain_keys=command.plain_keys,
            follows_paths=command.follows_paths,
        )
        if command.plain_keys:
            self._slash_workers.pop(session.session, None)
        else:
            self._slash_workers[session.session] = None
        self._assignment.join(session.session, session.tenant, command.jobs)
        return Done(revision=self._context.revision)

    def on_attached(self, session: str) -> None:
        """Make a session available for runs after its stream has connected or reconnected."""
        self._assignment.on_slot_freed(session)

    def set_nodes_away(self, command: SetUnreachableNodes) -> Done:
        before, self._sessions.nodes_away = self._sessions.nodes_away, command.nodes
        back = [node for node in before if node not in command.nodes]
        for session in self.workers if back else ():
            if self._sessions.table[session].node in back:
                self._assignment.on_slot_freed(session)
        return Done(revision=self._context.revision)

    def _follows_paths(self, session: str) -> bool:
        return session in self.workers and self.workers[session].follows_paths

    def _free_rank(self, session: str) -> Free | None:
        worker = self.workers.get(session)
        busy = self._busy.get(session, 0)
        if worker is None or busy >= worker.slots or not self._sessions.can_be_given_work(session):
            return None
        return (busy * _LOAD_SCALE // worker.slots, worker.assigned, session)

    # ---- starting runs -----------------------------------------------------------------------------------------------

    def assign(self) -> None:
        """Assign ready occurrences to workers, as far as free slots and the start rate allow."""
        self.held_back = False
        if self._assignment.is_idle():
            return
        self._assignment.begin_round()
        while True:
            pair = self._assignment.next()
            if pair is None:
                return
            row, session = pair
            job = self._jobs.table[(row.tenant, row.job)]
            if job.spec.mode is not Mode.SHADOW and not self._start_rate.allowance(row.tenant):
                self.held_back = True
                return
            self._try_start(row, job, session)

    def _try_start(self, row: Occurrence, job: Job, session: Session) -> None:
        if not self._check_before_start(row, job):
            return
        if job.spec.mode is Mode.SHADOW:
            self._record_shadow(row, session)
        elif self._would_ignore_path(row, session):
            self._wait_for_newer_client(replace(row, needs_paths=True), job)
            return
        elif session.session in self._slash_workers and self._began_with_plain_keys(row):
            self._wait_for_newer_client(replace(row, needs_plain_keys=True), job)
            return
        elif self._start(row, job, session, claimed=False) is None:
            return
        worker = self.workers[session.session]
        self.workers[session.session] = replace(worker, assigned=self._context.revision)
        self._assignment.on_assigned(session.session)

    def _would_ignore_path(self, row: Occurrence, session: Session) -> bool:
        return self._records.has_path(progress_key(row)) and not self._follows_paths(session.session)

    def _wait_for_newer_client(self, row: Occurrence, job: Job) -> None:
        self._occurrences.put(replace(row, start_by_ms=self._context.now_ms + job.spec.starting_deadline_ms))

    def _began_with_plain_keys(self, row: Occurrence) -> bool:
        if not self._context.has(Feature.STABLE_KEYS) or "/" in self._occurrences.key_of(row):
            return False
        begun = [each for each in self._occurrences.sharing_progress(progress_key(row)) if each.attempt]
        return bool(begun) and not any(each.slash_keys for each in begun)

    def _uses_slash_keys(self, row: Occurrence, session: Session, *, claimed: bool) -> bool:
        """Return whether the new attempt must build its effect keys as "<idempotency key>/<suffix>", like 0.1.0."""
        if row.slash_keys or not self._context.has(Feature.UNIQUE_KEYS) or not self._slash_workers:
            return row.slash_keys
        if not claimed and session.session in self._slash_workers:
            return True
        if not self._context.has(Feature.STABLE_KEYS) or self._began_with_plain_keys(row):
            return False
        groups = self._assignment.groups.serving(row.tenant, row.job)
        return any(member in self._slash_workers for group in groups for member in group.members)

    def claim(self, command: ClaimRun) -> RunClaimed | Rejected:
        session = self._sessions.find(command.tenant, command.session)
        if isinstance(session, Rejected):
            return session
        while True:
            row = self._assignment.poll(session, command.jobs)
            if row is None:
                return self._reject_if_all_off(command) or RunClaimed(run="", token=0, revision=self._context.revision)
            job = self._jobs.table[(row.tenant, row.job)]
            shadow = job.spec.mode is Mode.SHADOW
            if not shadow and not self._start_rate.allowance(row.tenant):
                return RunClaimed(run="", token=0, revision=self._context.revision)
            if not self._check_before_start(row, job):
                continue
            if shadow:
                self._record_shadow(row, session)
                continue
            if self._would_ignore_path(row, session):
                self._wait_for_newer_client(replace(row, needs_paths=True), job)
                continue
            run = self._start(row, job, session, claimed=True)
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
        late_ms = self._context.stamp.wall_ms - row.due_ms
        first = row.state is OccurrenceState.PENDING and not row.waited and not self._occurrences.is_accepted(row)
        if first and row.origin is Origin.SCHEDULE and late_ms > job.spec.starting_deadline_ms:
            self._occurrences.end(row, OccurrenceState.MISSED, "starting_deadline")
            return False
        if job.spec.mode is Mode.SHADOW or not self._records.table:
            return True
        record = self._records.find(row.tenant, self._occurrences.key_of(row))
        record = record or self._records.find(row.tenant, legacy_idempotency_key(row))
        if record is None or record.state is RecordState.RETRYABLE:
            return True
        if record.state is RecordState.IN_PROGRESS:
            self._occurrences.put(replace(row, ready_ms=self._context.now_ms + RECORD_BUSY_MS))
        elif record.state is RecordState.COMPLETED:
            self._occurrences.end(row, OccurrenceState.SUCCEEDED, "record_completed", result=record.result)
        elif record.state is RecordState.FAILED:
            self._occurrences.end(row, OccurrenceState.FAILED, "record_failed", error=record.error)
        else:
            self._occurrences.end(row, OccurrenceState.UNKNOWN, "record_unknown", held=True)
        return False

    def _record_shadow(self, row: Occurrence, session: Session) -> None:
        """Record which session would have run a shadow occurrence, and end the occurrence as skipped."""
        row = self._occurrences.with_timeline_entry(
            row, "assigned", session=session.session, agent=session.agent, host=session.host, cause="shadow"
        )
        self._occurrences.end(replace(row, shadow=True), OccurrenceState.SKIPPED, "shadow", session=session.session)

    def _start(self, row: Occurrence, job: Job, session: Session, *, claimed: bool) -> Run | None:
        """Start a run. Return None if an approval or a budget stops it."""
        share = self._gates.admit(row, job)
        if share is None:
            return None
        context, token = self._context, self._leases.next_token()
        self._start_rate.count_start()
        self._tenants.record_start(row.tenant)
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
            undelivered=not claimed
            and job.spec.delivery is Delivery.AT_MOST_ONCE
            and self._context.has(Feature.LOST_WORKERS),
            limits=needed_limits(job),
            share=share,
        )
        self._shared_limits.record_start(run.tenant, run.limits)
        slash_keys = self._uses_slash_keys(row, session, claimed=claimed)
        row = replace(row, state=OccurrenceState.RUNNING, attempt=run.attempt, run=run.run, shadow=False, reason="")
        row = replace(row, waited=False, needed=NOTHING, may_exceed=(), slash_keys=slash_keys)
        row = replace(row, needs_plain_keys=False, needs_paths=False)
        self._occurrences.put(
            self._occurrences.with_timeline_entry(
                row, "assigned", run=run.run, session=session.session, agent=session.agent, host=session.host
            )
        )
        self._add(run)
        self._emit(Kind.RUN_ASSIGNED, run)
        return run

    def deliver(self, command: DeliverRun) -> Done | Rejected:
        run = self.held_by(command)
        if isinstance(run, Rejected):
            return run
        self.table[run.run] = replace(run, undelivered=False)
        return Done(revision=self._context.revision)

    # ---- reports from the holder -------------------------------------------------------------------------------------

    def checkpoint(self, command: CheckpointRun) -> Done | Rejected:
        run = self.held_by(command)
        if isinstance(run, Rejected):
            return run
        if run.interrupt_cause:
            message = f"run {run.run} was asked to stop ({run.interrupt_cause}): only its end is accepted"
            facts = (("cause", run.interrupt_cause), ("run", run.run))
            return Rejected(reason=Reason.RUN_INTERRUPTED, message=message, facts=facts)
        row = self._occurrence(run)
        refusal = self._occurrences.free_bytes_for(row.tenant, len(command.state) - len(row.checkpoint))
        if refusal is not None:
            return refusal
        updated = self._occurrences.with_timeline_entry(row, "checkpointed", run=run.run, session=run.session)
        in_a_row = row.deferrals_in_a_row if command.state == row.checkpoint else 0
        if self._context.has(Feature.RECORDED_PATHS) and (
            command.state != row.checkpoint or not row.checkpoint_revision
        ):
            updated = replace(updated, checkpoint_revision=self._context.revision + 1)
        self._occurrences.put(replace(updated, checkpoint=command.state, deferrals_in_a_row=in_a_row))
        return Done(revision=self._emit(Kind.RUN_CHECKPOINTED, run))

    def extend_share(self, command: ExtendAllowance, withdrawn: Cost = NOTHING) -> AllowanceExtended | Rejected:
        run = self.held_by(command)
        if isinstance(run, Rejected):
            return run
        job, needed = (run.tenant, run.job), command.needed
        if (over := run_caps.exceeded_unit(run.share.cap, needed)) is not None:
            command = replace(command, needed=NOTHING, wanted=NOTHING)  # only record the spending
        share, shortage = self._spending.extend(job, run.share, command, withdrawn)
        if over is not None or not needed.fits(run.share.granted):
            share = replace(share, cap_reached=over is not None)
        self.table[run.run] = replace(run, share=share)
        if over is not None:
            text = run_caps.describe_refusal(over, share.cap, needed)
            return AllowanceExtended(
                budgets=share.budgets, granted=share.granted, refused_by=run_caps.OPTIONS[over], explanation=text
            )
        if shortage is None:
            return AllowanceExtended(budgets=share.budgets, granted=share.granted)
        return AllowanceExtended(
            budgets=share.budgets,
            granted=share.granted,
            refused_by=shortage.budget.name,
            explanation=shortage.text,
            new_window_wall_ms=shortage.ends_wall_ms,
            held_by_others=not shortage.is_spent,
        )

    def set_share(self, run: Run, share: Allowance, change: AllowanceChange) -> Run:
        """Replace a run's allowance and its reservation, and return the new row."""
        self._spending.hold(run.share, -1)
        self._spending.hold(share, 1)
        self.table[run.run] = row = replace(run, share=share, change=change)
        return row

    def announce_share(self, run: Run) -> None:
        self._emit(Kind.RUN_SHARE_CHANGED, run)

    def complete(self, command: CompleteRun) -> Done | Rejected:
        """Record a run's success. This is accepted even after an interrupt, because the work was done."""
        run = self.held_by(command)
        if isinstance(run, Rejected):
            return run
        self._end(run, "succeeded", acknowledged=True, spent=command.spent, in_doubt=command.in_doubt)
        if self._stop_for_doubts(run):
            return Done(revision=self._context.revision)
        reason = f"after_interrupt:{run.interrupt_cause}" if run.interrupt_cause else ""
        result, not_kept = command.result, command.not_kept
        growth = len(result) - len(self._occurrence(run).checkpoint)
        if len(result) > OUTCOME.high and self._occurrences.free_bytes_for(run.tenant, growth) is not None:
            result, not_kept = b"", f"it has {len(result)} bytes, and there is no room"
        if not_kept:
            reason = f"{NOT_KEPT}: {not_kept}"
        if not_done := self._count_not_done(run):
            reason += f"{'; ' if reason else ''}{NOT_DONE}: {not_done}"
        revision = self._occurrences.end(
            self._occurrence(run),
            OccurrenceState.SUCCEEDED,
            reason,
            result=result,
            run=run.run,
            session=run.session,
        )
        return Done(revision=revision)

    def _count_not_done(self, run: Run) -> int:
        effects = self._records.effects(progress_key(run)) if self._context.has(Feature.RECORDED_PATHS) else ()
        left = (each.effect for each in effects if each.state in (RecordState.RETRYABLE, RecordState.FAILED))
        # A hold that was never tried does not count. The handler may have made that call with other arguments.
        return sum(effect is not None and not effect.placement.stands_for for effect in left)

    def fail(self, command: FailRun) -> RunFailed | Rejected:
        run = self.held_by(command)
        if isinstance(run, Rejected):
            return run
        # The job may have been deleted since the timeout, and then no attempt can follow.
        may_repeat = _timed_out_before_start(run, command) and (run.tenant, run.job) in self._jobs.table
        if run.interrupt_cause and not may_repeat:
            self._end_interrupted(
                run, acknowledged=True, error=command.error, spent=command.spent, in_doubt=command.in_doubt
            )
            return self._failure_result(run)
        row, job = self._occurrence(run), self._jobs.table[(run.tenant, run.job)]
        if over_cap := command.not_now and run.share.cap_reached:
            command = replace(command, not_now=False, worker_stopped=False)
        begun_once = job.spec.delivery is Delivery.AT_MOST_ONCE and not command.nothing_done
        if begun_once and (command.not_now or command.worker_stopped) and self._context.has(Feature.STOPPED_RUNS):
            self._end_at_most_once(run, job, command)
            return self._failure_result(run)
        if command.not_now and not row.despite_pause and not self._legacy_fails_deferral(command, begun_once):
            self._postpone(run, job, command)
            return self._failure_result(run)
        self._end(run, "failed", acknowledged=True, spent=command.spent, in_doubt=command.in_doubt)
        row = self._occurrence(run)
        if command.worker_stopped:
            row = _count_disturbed(row)
        elif self._stop_for_doubts(run, command.error):
            return self._failure_result(run)
        why_not = run_caps.OVER_CAP if over_cap else self._why_no_retry(row, command)
        if why_not:
            self._occurrences.end(
                row, OccurrenceState.FAILED, why_not, error=command.error, run=run.run, session=run.session
            )
        else:
            wait_ms = _wait_after_disturbance(row, job) if command.worker_stopped else backoff_ms(job.spec.retry, row)
            wait_ms = max(wait_ms, min(command.retry_after_ms, RETRY_AFTER_MAX_MS))
            cause = "stopped" if command.worker_stopped and self._context.has(Feature.STOPPED_RUNS) else "failed"
            self._retry(row, run, cause, wait_ms, error=command.error)
        return self._failure_result(run)

    def note_progress(self, run: Run) -> None:
        """Reset the occurrence's counts of consecutive lost workers and deferrals.

        The run has reached a new step or effect, so the occurrence is not in a crash loop.
        """
        row = self._occurrence(run)
        if row.disturbed_in_a_row or row.deferrals_in_a_row:
            self._occurrences.put(replace(row, disturbed_before_progress=row.disturbed, deferrals_in_a_row=0))

    def _stop_for_doubts(self, run: Run, error: str = "") -> bool:
        """Hold, cancel or retry the occurrence of an ended run, if one of its effects is unresolved or was left out.

        This applies if an effect is in doubt, or if the run skipped an effect that was in doubt at the time. Otherwise
        return False and change nothing.
        """
        in_doubt = bool(self._records.doubts(progress_key(run)))
        if not in_doubt and not run.skipped_effect:
            return False
        row = self._occurrence(run)
        row = replace(row, doubted=row.doubted + 1)
        cancelled = run.interrupt_cause not in ("", "timeout")
        job = self._jobs.table.get((run.tenant, run.job))
        if cancelled or job is None:
            state, reason = OccurrenceState.CANCELLED, run.interrupt_cause
        elif in_doubt:
            state, reason = OccurrenceState.UNKNOWN, IN_DOUBT
        elif job.spec.delivery is Delivery.AT_MOST_ONCE:
            state, reason = OccurrenceState.UNKNOWN, f"{SETTLED}: at most once"
        else:
            self._retry(row, run, SETTLED, 0, error=error)
            return True
        held = state is OccurrenceState.UNKNOWN
        self._occurrences.end(row, state, reason, error=error, run=run.run, session=run.session, held=held)
        return True

    def _end_at_most_once(self, run: Run, job: Job, command: FailRun) -> None:
        """End an at-most-once run that was deferred or stopped after it may have done part of its work."""
        self._end(run, "failed", acknowledged=True, spent=command.spent, in_doubt=command.in_doubt)
        self._occurrences.end(
            self._occurrence(run),
            OccurrenceState.UNKNOWN,
            f"at most once: {'deferred' if command.not_now else 'stopped'}",
            error=command.error,
            run=run.run,
            session=run.session,
            held=_holds_unknown_outcome(job),
        )
        if command.not_now:
            self._hold_limit(run, command)

    def _postpone(self, run: Run, job: Job, command: FailRun) -> None:
        self._end(run, NOT_NOW, acknowledged=True, spent=command.spent or NOTHING, in_doubt=command.in_doubt)
        session = self._sessions.table[run.session]
        row = self._occurrences.with_timeline_entry(
            _count_deferral(self._occurrence(run)),
            "run_ended",
            run=run.run,
            session=run.session,
            agent=session.agent,
            host=session.host,
            cause=NOT_NOW,
            reason=command.error[:TIMELINE_ERROR_MAX],
        )
        row = replace(row, needed=command.needed)
        if deferrals.backs_off(command, self._context.level):
            row = replace(row, deferrals_in_a_row=row.deferrals_in_a_row + 1)
        self._occurrences.postpone(row, job, run.started_ms, command, _agent_name(session))
        self._hold_limit(run, command)

    def _hold_limit(self, run: Run, command: FailRun) -> None:
        """Block the run's only shared limit for the delay of a deferral, so that all replicas wait.

        A client that reports the source of the delay knows which provider requested it, and holds the limit itself.
        """
        unknown = command.delay_source is DelaySource.UNKNOWN
        if unknown and command.retry_after_ms and len(run.limits) == 1 and not command.needed:
            by, error = _agent_name(self._sessions.table[run.session]), command.error[:TIMELINE_ERROR_MAX]
            self._shared_limits.hold_for((run.tenant, run.limits[0]), command.retry_after_ms, by, error)

    def _failure_result(self, run: Run) -> RunFailed:
        row = self._occurrences.table.get((run.tenant, run.job, run.due_ms, run.sequence))
        retrying = row is not None and row.state is OccurrenceState.RETRYING
        retry_in_ms = row.ready_ms - self._context.now_ms if row is not None and retrying else 0
        return RunFailed(retrying=retrying, retry_in_ms=retry_in_ms, revision=self._context.revision)

    def _why_no_retry(self, row: Occurrence, command: FailRun) -> str:
        """Return the reason why a failed attempt is not retried, or "" if it is retried."""
        job = self._jobs.table.get((row.tenant, row.job))
        if not command.retryable:
            return "not retryable"
        if job is None or not (job.spec.retry.on_failure or command.worker_stopped):
            return "no retries of failures"
        return self._why_no_attempt(row, job, begun=not (command.worker_stopped and command.nothing_done))

    def _why_no_attempt(self, row: Occurrence, job: Job, *, begun: bool = True) -> str:
        if job.spec.delivery is Delivery.AT_MOST_ONCE and begun:
            return "at most once"
        if row.despite_pause:
            return "triggered despite a pause"
        if row.disturbed_in_a_row >= DISTURBED_MAX or row.disturbed >= DISTURBED_TOTAL_MAX:
            return "workers lost too often"
        if run_caps.exhausted_unit(job.spec, row) is not None:
            return run_caps.OVER_CAP
        return "attempts used up" if row.attempts_counted >= job.spec.retry.attempts_max else ""

    def acknowledge(self, command: AcknowledgeInterrupt) -> Done | Rejected:
        run = self.held_by(command)
        if isinstance(run, Rejected):
            return run
        if not run.interrupt_cause:
            message = f"run {run.run} was not asked to stop: say how it ended"
            return Rejected(reason=Reason.RUN_STALE, message=message, facts=(("run", run.run),))
        detail = command.detail[:TIMELINE_TEXT_MAX]
        row = self._occurrences.with_timeline_entry(
            self._occurrence(run), "acknowledged", run=run.run, session=run.session, reason=detail
        )
        self._occurrences.put(row)
        self._emit(Kind.RUN_INTERRUPT_ACKNOWLEDGED, run, cause=run.interrupt_cause, reason=detail)
        self._end_interrupted(run, acknowledged=True, spent=command.spent, in_doubt=command.in_doubt)
        return Done(revision=self._context.revision)

    def held_by(self, command: HolderCommand) -> Run | Rejected:
        """Return the run that the command names, or a rejection if the caller does not hold it."""
        run = self.table.get(command.run)
        if run is None or run.tenant != command.tenant:
            return run_not_found(command.run)
        if run.token == command.token and run.session == command.session:
            return run
        whose = "belongs to another session" if run.token == command.token else f"has token {run.token}"
        facts = (("run", run.run), ("token", str(run.token)), ("holder", run.session))
        return Rejected(reason=Reason.RUN_STALE, message=f"run {run.run} {whose}", facts=facts)

    # ---- interrupts ----------------------------------------------------------------------------------------------

    def interrupt_by_operator(self, command: InterruptRun) -> Done | Rejected:
        """Interrupt a run at an operator's request. A run that is already interrupted is left unchanged."""
        run = self.table.get(command.run)
        if run is None or run.tenant != command.tenant:
            return run_not_found(command.run)
        self.interrupt(run.run, "operator", actor=command.actor, reason=command.reason)
        return Done(revision=self._context.revision)

    def interrupt(self, name: str, cause: str, *, actor: str = "", reason: str = "", switch: str = "") -> None:
        run = self.table[name]
        if run.interrupt_cause:
            return
        context = self._context
        job = self._jobs.table[(run.tenant, run.job)]
        interrupted = replace(
            run,
            interrupt_cause=cause,
            interrupt_reason=reason,
            interrupt_switch=switch,
            interrupted_ms=context.now_ms,
            deadline_ms=context.now_ms + job.spec.interrupt_grace_ms,
        )
        self.table[name] = interrupted
        self._deadlines.disarm(run.token)
        self._deadlines.arm(run.token, interrupted.deadline_ms)
        row = self._occurrence(run)
        self._occurrences.put(
            self._occurrences.with_timeline_entry(
                row, "interrupted", run=name, session=run.session, cause=cause, actor=actor, reason=reason
            )
        )
        self._emit(Kind.RUN_INTERRUPTED, interrupted, cause=cause, actor=actor, reason=reason)

    def kill(self, key: Key, switch: Switch) -> None:
        for name in list(self._of_job.get(key, {}).values()):
            self.interrupt(name, "killed", actor=switch.actor, reason=switch.reason, switch=switch.switch)

    # ---- timeouts and lost holders -----------------------------------------------------------------------------------

    def _due_ms(self, token: int) -> int | None:
        run = self.table.get(f"r{token}")
        return None if run is None else run.deadline_ms

    def _on_deadline(self, token: int) -> None:
        """Interrupt a run that has timed out, or end an interrupted run whose grace period is over."""
        run = self.table[f"r{token}"]
        if run.interrupt_cause:
            self._end_interrupted(run, acknowledged=False)
        else:
            self.interrupt(run.run, "timeout", reason=f"after {run.timeout_ms} ms")

    def ends_by(self, name: str, by_ms: int) -> int:
        run = self.table[name]
        if run.interrupt_cause:
            return run.deadline_ms
        grace_ms: int = self._jobs.table[(run.tenant, run.job)].spec.interrupt_grace_ms
        return run.deadline_ms + grace_ms if run.deadline_ms <= by_ms else 0

    def end_session(self, ended: EndedSession) -> None:
        session = ended.session
        for name in list(self._of_session.get(session, {}).values()):
            run = self.table[name]
            if run.interrupt_cause:
                self._end_interrupted(run, acknowledged=False)
            else:
                self._lose(run)
        if self.workers.pop(session, None) is not None:
            self._slash_workers.pop(session, None)
            self._assignment.leave(session)

    def _lose(self, run: Run) -> None:
        self._end(run, "lost", acknowledged=False)
        row, job = self._occurrence(run), self._jobs.table[(run.tenant, run.job)]
        if self._context.has(Feature.LOST_WORKERS):
            row = _count_disturbed(row)
        policy = job.spec.on_holder_loss
        if run.undelivered and row.disturbed_in_a_row < DISTURBED_MAX:
            self._retry(row, run, "not delivered", 0)
            return
        if policy is HolderLoss.RETRY:
            why_not = self._why_no_attempt(row, job)
            if not why_not:
                self._retry(row, run, "lost", _wait_after_disturbance(row, job))
                return
            reason = f"holder_lost: {why_not}"
        else:
            reason = "holder_lost"
        self._occurrences.end(
            row,
            OccurrenceState.UNKNOWN,
            reason,
            run=run.run,
            session=run.session,
            held=policy is HolderLoss.HOLD_FOR_PERSON,
        )

    def forget_outcomes(self, reason: str) -> None:
        """End all runs after a restore from a backup, and hold the affected occurrences for review.

        This holds every started occurrence and all accepted work (such as triggers). The work may have continued after
        the backup was taken, so only an operator can determine its outcome.
        """
        self._holds.hold_for_operator(reason)
        for run in list(self.table.values()):
            self._end(replace(run, undelivered=False), "lost", acknowledged=False, reason=reason)
        for key in self._occurrences.jobs_with_unfinished("", ""):
            for row in self._occurrences.unfinished(key):
                if row.state is not OccurrenceState.PENDING or self._occurrences.is_accepted(row):
                    self._occurrences.end(row, OccurrenceState.UNKNOWN, reason, run=row.run, held=True)

    # ---- ending runs -------------------------------------------------------------------------------------------------

    def _end_interrupted(
        self, run: Run, *, acknowledged: bool, error: str = "", spent: Cost | None = None, in_doubt: Cost = NOTHING
    ) -> None:
        """End an interrupted run, and retry or end its occurrence according to the cause of the interrupt.

        Without an acknowledgement, the work may still be running.
        """
        cause = run.interrupt_cause
        timeout = cause == "timeout"
        reason = "" if acknowledged else f"{cause}: {NO_ACKNOWLEDGEMENT}"
        self._end(
            run,
            "timeout" if timeout else "interrupted",
            acknowledged=acknowledged,
            reason=reason or cause,
            spent=spent,
            in_doubt=in_doubt,
        )
        if acknowledged and self._stop_for_doubts(run, error):
            return
        row = self._occurrence(run)
        job = self._jobs.table.get((run.tenant, run.job))
        overtaken = timeout and self._occurrences.is_overtaken(row)
        may_retry = timeout and job is not None and job.spec.retry.on_timeout and not self._why_no_attempt(row, job)
        if may_retry and job is not None and not overtaken:
            self._retry(row, run, reason or cause, backoff_ms(job.spec.retry, row), error=error)
            return
        if may_retry and acknowledged:
            reason = f"{cause}: the next due time has come"
        state = OccurrenceState.FAILED if timeout else OccurrenceState.CANCELLED
        self._occurrences.end(
            row,
            state if acknowledged else OccurrenceState.UNKNOWN,
            reason or cause,
            error=error,
            run=run.run,
            session=run.session,
            held=not acknowledged
            and job is not None
            and _holds_unknown_outcome(job)
            and self._context.has(Feature.LOST_WORKERS),
        )

    def _retry(self, row: Occurrence, run: Run, cause: str, wait_ms: int, *, error: str = "") -> None:
        updated = self._occurrences.with_timeline_entry(
            row, "run_ended", run=run.run, session=run.session, cause=cause, reason=error[:TIMELINE_ERROR_MAX]
        )
        self._occurrences.retry(updated, wait_ms, error=error)

    def _end(
        self,
        run: Run,
        cause: str,
        *,
        acknowledged: bool,
        reason: str = "",
        spent: Cost | None = None,
        in_doubt: Cost = NOTHING,
    ) -> None:
        """Remove the run and charge its cost to its budgets. The caller must then update the occurrence."""
        self._remove(run)
        self._emit(Kind.RUN_ENDED, run, cause=cause, reason=reason)
        if spent is not None or run.share != NO_ALLOWANCE:
            key = (run.tenant, run.job, run.due_ms, run.sequence)
            if acknowledged:
                self._spending.charge_ended_run(
                    key, run.share, run.run, spent, in_doubt, succeeded=cause == "succeeded"
                )
            elif not run.undelivered:
                self._spending.charge_lost_run(key, run.share, run.run, run.session)
            else:
                self._spending.forget_undelivered_run(run.run)
        if run.interrupt_switch:
            self._switches.run_ended(run.interrupt_switch, acknowledged=acknowledged)

    def _occurrence(self, run: Run) -> Occurrence:
        return self._occurrences.table[(run.tenant, run.job, run.due_ms, run.sequence)]

    # ---- reads ---------------------------------------------------------------------------------------------------

    def page(self, tenant: str, job: str, after: int, limit: int) -> list[Run]:
        """Return a page of runs, sorted by fencing token."""
        tokens = self._of_job.get((tenant, job), {}) if job else self._of_tenant.get(tenant, {})
        return [self.table[name] for name in islice((name for token, name in tokens.items() if token > after), limit)]

    def of_job(self, job: Key) -> list[Run]:
        return [self.table[name] for name in self._of_job.get(job, {}).values()]

    def of_session(self, session: str) -> list[Run]:
        return [self.table[name] for name in self._of_session.get(session, {}).values()]

    def owner_of_key(self, session: str, key: str) -> Run | None:
        """Return the session's run that the record key ``key`` belongs to, or None.

        The record key must start with the run's idempotency key, followed by "-" or "/". The longest match wins.
        """
        if session not in self._of_session:
            return None
        if session not in self._by_key:
            self._by_key[session] = {self._occurrences.key_of(run): run.run for run in self.of_session(session)}
        runs = self._by_key[session]
        prefixes = (key[:end] for end in range(len(key) - 1, 0, -1) if key[end] in "-/")
        return next((self.table[runs[prefix]] for prefix in prefixes if prefix in runs), None)

    def workers_stopping(self) -> bool:
        return any(not worker.slots for each in self._of_session if (worker := self.workers.get(each)) is not None)

    def count_of_job(self, tenant: str, job: str) -> int:
        return len(self._of_job.get((tenant, job), {}))

    def count_in_scope(self, tenant: str, job: str) -> int:
        """Return the number of runs in the scope of a switch."""
        if job:
            return self.count_of_job(tenant, job)
        return len(self._of_tenant.get(tenant, {}) if tenant else self.table)

    def capacity(self, job: Job, canary: bool | None = None) -> tuple[int, int]:
        """Return the number of connected workers that match the job, and the number of their free slots.

        ``canary`` selects the canary workers (True), the other workers (False), or both (None).
        """
        workers = [
            self.workers[session]
            for session in self._assignment.workers_of(job, canary)
            if self._sessions.can_be_given_work(session) and self.workers[session].slots
        ]
        return len(workers), sum(max(0, row.slots - self._busy.get(row.session, 0)) for row in workers)

    def worker_counts(self) -> dict[str, tuple[int, int, int]]:
        """Return (connected workers, free slots, runs) for each tenant."""
        found = {tenant: (0, 0, len(tokens)) for tenant, tokens in self._of_tenant.items()}
        for session, worker in self.workers.items():
            if worker.slots and self._sessions.can_be_given_work(session):
                tenant = self._sessions.table[session].tenant
                workers, free, runs = found.get(tenant, (0, 0, 0))
                found[tenant] = (workers + 1, free + max(0, worker.slots - self._busy.get(session, 0)), runs)
        return found

    def waits_for(self, row: Occurrence) -> str:
        """Return why a ready occurrence cannot start, or "" if it only waits for a free slot or the start rate."""
        job = self._jobs.table.get((row.tenant, row.job))
        index = self._occurrences.by_job.get((row.tenant, row.job))
        if job is None or index is None:
            return ""
        if row.wait is not None:
            return self._gates.waits_for(row.tenant, row.wait)
        retrying = row.state is OccurrenceState.RETRYING
        switch = self._switches.blocking_switch(row.tenant, row.job, retrying=retrying)
        if switch is not None and not (row.despite_pause and switch.mode is SwitchMode.PAUSE):
            return switch.why
        if not self._occurrences.may_start(index, retrying):
            return "overlap"
        if row.needs_newer_client:
            return KEY_FORMAT
        if not self.capacity(job, row.canary)[0]:
            return "no worker"
        limit = self._shared_limits.blocking_limit(row.tenant, needed_limits(job))
        return "" if limit is None else f"limit {limit.name}: {self._shared_limits.describe_block(limit)}"

    # ---- the table -----------------------------------------------------------------------------------------------

    def _add(self, run: Run) -> None:
        self.table[run.run] = run
        self._of_session.setdefault(run.session, {})[run.token] = run.run
        if run.session in self._by_key:
            self._by_key[run.session][self._occurrences.key_of(run)] = run.run
        self._of_job.setdefault((run.tenant, run.job), {})[run.token] = run.run
        self._of_tenant.setdefault(run.tenant, {})[run.token] = run.run
        if not run.claimed:
            self._busy[run.session] = self._busy.get(run.session, 0) + 1
        self._shared_limits.count(run.tenant, run.limits, 1)
        self._spending.hold(run.share, 1)
        self._deadlines.arm(run.token, run.deadline_ms)

    def _remove(self, run: Run) -> None:
        del self.table[run.run]
        _drop(self._of_session, run.session, run.token)
        if run.session not in self._of_session:
            self._by_key.pop(run.session, None)
        elif run.session in self._by_key:
            runs, key = self._by_key[run.session], self._occurrences.key_of(run)
            runs.pop(key, None)
            # A backfill shares its idempotency key with the scheduled occurrence, so the key just removed may still
            # belong to another run of this session. Drop the session's index, so that it is rebuilt on its next use.
            if len(runs) != len(self._of_session[run.session]):
                del self._by_key[run.session]
        _drop(self._of_job, (run.tenant, run.job), run.token)
        _drop(self._of_tenant, run.tenant, run.token)
        self._deadlines.disarm(run.token)
        self._shared_limits.count(run.tenant, run.limits, -1)
        self._spending.hold(run.share, -1)
        if not run.claimed:
            self._busy[run.session] -= 1
            if not self._busy[run.session]:
                del self._busy[run.session]
            self._assignment.on_slot_freed(run.session)

    def _emit(self, kind: Kind, run: Run, *, cause: str = "", actor: str = "", reason: str = "") -> int:
        return self._context.emit(
            kind,
            run.tenant,
            run.job,
            session=run.session,
            token=run.token,
            attempt=run.attempt,
            cause=cause,
            actor=actor,
            reason=reason,
            due_ms=run.due_ms,
            sequence=run.sequence,
            run=run.run,
        )

    def _legacy_fails_deferral(self, command: FailRun, begun_once: bool) -> bool:
        """Return whether a deferral counts as a failure under the rules of an older feature level.

        Below level 3, that is the case if a budget stopped an at-most-once run midway.
        """
        return not self._context.has(Feature.STOPPED_RUNS) and begun_once and bool(command.needed)


AnyKey = TypeVar("AnyKey")


def _drop(table: dict[AnyKey, dict[int, str]], key: AnyKey, token: int) -> None:
    found = table[key]
    del found[token]
    if not found:
        del table[key]


def _agent_name(session: Session) -> str:
    return (session.agent or session.session) + (f" on {session.host}" if session.host else "")


def _timed_out_before_start(run: Run, command: FailRun) -> bool:
    """Return whether the run timed out before its holder could start it. ``nothing_done`` exists only from level 3."""
    return run.interrupt_cause == "timeout" and command.worker_stopped and command.nothing_done


def _count_disturbed(row: Occurrence) -> Occurrence:
    """Count an attempt whose worker was stopped or lost. Such an attempt does not count against ``attempts_max``."""
    return replace(row, disturbed=row.disturbed + 1)


def _count_deferral(row: Occurrence) -> Occurrence:
    """Count a deferred attempt. Such an attempt does not count against ``attempts_max``."""
    return replace(row, postponed=row.postponed + 1)


def _holds_unknown_outcome(job: Job) -> bool:
    """Return whether the job is at-most-once and its policy is to hold unknown outcomes for review."""
    once = job.spec.delivery is Delivery.AT_MOST_ONCE
    return once and job.spec.on_holder_loss is HolderLoss.HOLD_FOR_PERSON


def _wait_after_disturbance(row: Occurrence, job: Job) -> int:
    """Return the delay before retrying an attempt whose worker was stopped or lost.

    The first retry is immediate. Later retries back off, so that a run that crashes its workers cannot quickly take
    down the whole fleet.
    """
    if row.disturbed_in_a_row <= 1:
        return 0
    return max(backoff_ms(job.spec.retry, row, step=row.disturbed_in_a_row - 1), DISTURBED_WAIT_MS)


def run_not_found(run: str) -> Rejected:
    message = f"there is no run {run}: it has ended, or never was"
    return Rejected(reason=Reason.RUN_NOT_FOUND, message=message, facts=(("run", run),))
