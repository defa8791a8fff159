"""The pure, deterministic state machine of Tenure. The rules of each resource are at the top of its own file.

Rules of this package
  * ``apply(stamp, request)`` maps the state and a request to a result and events. It uses no clock, I/O, randomness or
    logging. Every node applies the same requests in the same order and gets the same state, bit for bit. No decision
    depends on ``hash()``, set order, floats or a node's own configuration.
  * User input never raises an exception. A rejection is a result (``Rejected``) and applies no part of the command.
    Only time advances, and finished rows may have been evicted to free capacity. A broken invariant is an assertion,
    which stops the node before the damage can spread.
  * Rows are frozen, and are replaced rather than modified. ``capture`` therefore copies only references, and another
    thread can encode the copy while the machine continues.
  * The state consists only of the tables and values that the parts declare. ``restore`` rebuilds the indexes and the
    agenda from them. A machine that is restored at any entry behaves like one that never stopped.
  * A rule that changes after a release gets a feature level (levels.py). In today's cluster, every
    ``context.has(Feature.NAME)`` is true. legacy/ has the old rules.

The steps of an apply
  1. Time advances to the stamp, and never moves back. The parts' ``before_request`` hooks run.
  2. Every deadline at or before the stamp fires, ordered by time, then by ``agenda.Rank``, then by key. Each part then
     removes its expired rows. So a renewal that reaches the log after its deadline is rejected, whether or not a tick
     came before it.
  3. A request with a known key gets its cached result. Any other request runs once. If it has a key, its result is
     cached, apart from the rejections in ``UNCACHED_REASONS``.
  4. The parts' ``after_request`` hooks run.
  5. Occurrences that may start are assigned to workers. Afterwards, each such occurrence that still waits either has no
     matching worker with a free slot, or is held back by the start rate or a shared limit.

When a session ends, every part is notified in the order of ``wiring.PARTS``. The session leaves its lease queues and
releases its leases, each of which goes to the next waiter immediately. It then loses its record attempts, its
registration as a worker and its runs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from sidecar.core.commands import (
    AcquireLease,
    AttachSession,
    BeginRecord,
    ClearSwitch,
    CloseSession,
    Command,
    DeleteJob,
    DetachSession,
    Limits,
    OpenSession,
    Request,
    RequestKey,
    SetLevel,
    SetLimits,
    SetSwitch,
    Stamp,
    SwitchMode,
    Tick,
)
from sidecar.core.coordination.election_balance import ElectionBalance
from sidecar.core.coordination.election_health import ElectionHealth
from sidecar.core.coordination.requests import fingerprint_of
from sidecar.core.coordination.restored import Restored, next_safe_value
from sidecar.core.coordination.switches import Switch
from sidecar.core.jobs.erasure import Erasure
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.limits.start_rate import StartRate
from sidecar.core.jobs.runs.ends import RunEnds
from sidecar.core.jobs.runs.progress import Progress
from sidecar.core.jobs.runs.starts import RunStarts
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.identity import CLUSTER_ACTOR
from sidecar.core.kernel.levels import Feature, FeatureLevel
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import (
    CAPACITY_REASONS,
    UNCACHED_REASONS,
    ActionDecided,
    BeginOutcome,
    Done,
    JobDeleted,
    LeaseGranted,
    LeaseQueued,
    Reason,
    RecordBegun,
    Rejected,
    Result,
    RunClaimed,
    SessionAttached,
    reject,
)
from sidecar.core.kernel.snapshot import Captured, Saved, SnapshotError, Stored, never_yield
from sidecar.core.legacy.level_2 import accept_queued_work
from sidecar.core.legacy.level_3 import assume_forgotten
from sidecar.core.legacy.level_4 import rank_resolved_calls, record_cap_causes
from sidecar.core.legacy.level_5 import recheck_ready_jobs, recompute_zoned_jobs
from sidecar.core.legacy.level_6 import recheck_failed_terms
from sidecar.core.legacy.level_7 import blank_cached_arguments
from sidecar.core.legacy.level_9 import declare_campaigns
from sidecar.core.reads import Reads
from sidecar.core.wiring import PARTS, Wiring

__all__ = ["Captured", "Machine", "SnapshotError"]


# The time of a tick that is needed only to remove expired rows is rounded up to a multiple of this interval. One tick
# then removes many rows.
_RETENTION_TICK_MS = 1_000
# How many characters of the last error are quoted in the reason for an automatic pause.
PAUSE_ERROR_MAX = 200


class Machine(Reads):
    def __init__(self, limits: Limits = Limits()) -> None:  # noqa: B008 - frozen
        """Create an empty state. ``limits`` must be equal on all nodes, and only ``SetLimits`` changes them later."""
        self._use(_build_parts(Context(limits=limits)))

    def _use(self, context: Context) -> None:
        """Make ``context`` the machine's state, and collect the hooks and command handlers of its parts."""
        wiring = context.part(Wiring)
        parts = wiring.parts
        self._bind(context)
        self._wiring = wiring
        self._parts = parts
        self._ends = context.part(RunEnds)
        # The result of ``next_deadline_ms`` is cached until the next apply, because the leader polls it often.
        self._deadline_is_known = False

        self._expiring_parts = _having("remove_expired", parts)
        self._timed_parts = _having("next_deadline_ms", parts)
        self._before_request = _having("before_request", parts)
        self._after_request = _having("after_request", parts)
        self._auditors = _having("on_authored", parts)

        self._handlers: dict[type[Any], Callable[[Any], Result]] = {
            Tick: lambda command: self._done_result(),
            SetLimits: self._set_limits,
            SetLevel: self._set_level,
            AttachSession: self._attach,
            DetachSession: self._detach,
            CloseSession: self._close,
            DeleteJob: lambda command: self._erase_job(command) if command.erases else self._delete_job(command),
            SetSwitch: self._set_switch,
            ClearSwitch: self._clear_switch,
        }
        for part in parts:
            handlers = part.handlers()
            assert not self._handlers.keys() & handlers.keys(), f"{type(part).__name__} has a command of another part"
            self._handlers |= handlers

    # ---- snapshots ---------------------------------------------------------------------------------------------------

    def collect_state(self) -> Saved:
        """Return the current contents of all tables and values."""
        saved = dict(self._context.collect_state())
        for part in self._parts:
            saved |= part.collect_state()
        return saved

    def capture(self) -> Captured:
        return Captured(self.collect_state())

    def restore(self, payload: bytes | memoryview) -> None:
        """Replace the state with a snapshot. If that raises ``SnapshotError``, the state is unchanged."""
        swap = self.load(payload)
        swap()

    def load(self, payload: bytes | memoryview, give_way: Callable[[], object] = never_yield) -> Callable[[], None]:
        """Build a snapshot's state, on any thread. Return a function that swaps it in, at a cost that is constant."""
        try:
            context = _build_parts(Context(Stored(payload, give_way)))
        except msgspec.MsgspecError as error:
            raise SnapshotError(f"not a snapshot of this state machine, or a damaged one: {error}") from error

        def swap() -> None:
            context.nodes_served = self.nodes_served | context.nodes_served
            self._use(context)

        return swap

    def digest(self) -> str:
        """Return a hash of the state, which is equal on all nodes at the same applied index.

        This encodes the whole state. For a large state, call ``capture().digest()`` in another thread.
        """
        return self.capture().digest()

    # ---- apply ---------------------------------------------------------------------------------------------------

    @property
    def stamp_wall_ms(self) -> int:
        """The leader's wall time of the last applied request, or 0 if there was none."""
        return self._context.stamp.wall_ms

    def apply(self, stamp: Stamp, request: Request) -> tuple[Result, Sequence[Event]]:
        """Apply one request at ``stamp``, and return its result and the new events.

        The module docstring lists the steps.
        """
        context = self._context
        before = context.stamp
        self._deadline_is_known = False
        self._capacities.forget()
        # The requests of one batch share their stamp.
        if stamp is not before:
            context.move_to(stamp)
        for part in self._before_request:
            part.before_request()
        is_first_after_restore = self._restoration.mark.actor != ""
        if is_first_after_restore:
            # The restore cannot predate the backup, even if the new leader's clock is behind.
            self._start_restored_cluster(max(before.wall_ms, stamp.wall_ms))

        context.agenda.fire_due(context.now_ms)
        is_tick = type(request.command) is Tick
        for part in self._expiring_parts:
            part.remove_expired(is_tick=is_tick)

        result = self._answer(request)
        # The request may have set a deadline that is already due, such as the end of a grace period of 0.
        context.agenda.fire_due(context.now_ms)
        self._pause_failing()

        for part in self._after_request:
            part.after_request()
        self._assign()

        # The request may have shortened how long a job keeps its history, so more rows may have expired.
        self._occurrences.remove_expired()
        self._remove_finished_jobs()
        self._occurrences.schedule_sweeps()
        return result, context.take_new_events()

    def _assign(self) -> None:
        """Start all work that can start."""
        self._starts.assign()
        # ``assign`` fails an occurrence if its idempotency record has failed, which may bring the job to
        # ``pause_after_failures``. That pause unblocks the work that waited behind the job for the start rate.
        while self._occurrences.failing:
            self._pause_failing()
            if not self._context.has(Feature.PROMPT_STARTS):
                return
            self._starts.assign()

    def _answer(self, request: Request) -> Result:
        """Validate a request and return its result, which comes from the cache if the request is a retry."""
        problem = request.problem(self._context.level)
        if problem is not None:
            return reject(Reason.INVALID_COMMAND, problem)
        if request.key is not None:
            return self._answer_once(request, request.key)
        if expired := self._reject_if_expired(request):
            return expired
        return self._run_as(request, None)

    def _answer_once(self, request: Request, key: RequestKey) -> Result:
        """Run a request and cache its result under ``key``. If the key is known, answer from the cache instead."""
        if key.origin:  # A stream's results are cached with its session, which must still exist.
            session = self._sessions.find(key.tenant, key.origin)
            if isinstance(session, Rejected):
                return session

        command = request.command
        fingerprint = fingerprint_of(command)
        answered = self._requests.recall(key, fingerprint)
        if answered is not None:
            return self._answer_retry(command, key, answered)

        if expired := self._reject_if_expired(request):
            return expired
        if refusal := self._requests.ensure_capacity(key):
            return refusal
        result = self._run_as(request, key)
        if type(command) is BeginRecord and not key.origin:
            self._share_attempt(command, result)
        if self._should_cache(command, key, result):
            self._requests.remember(key, fingerprint, self._without_payload(result))
        return result

    def _without_payload(self, result: Result) -> Result:
        """Return the form to cache. It omits what a record or the audit log stores."""
        if isinstance(result, RecordBegun) and _has_payload(result):
            return replace(result, result=b"", error="")
        if type(result) is ActionDecided and self._context.has(Feature.ERASURE):
            return replace(result, arguments="")
        return result

    def _share_attempt(self, command: BeginRecord, result: Result) -> None:
        """Protect a running attempt that a unary begin may report as ``yours``, even under another request id."""
        is_running = isinstance(result, RecordBegun) and result.outcome is BeginOutcome.IN_PROGRESS
        if is_running and self._context.has(Feature.SHARED_GRANTS):
            self._records.share_grant(command)

    def _reject_if_expired(self, request: Request) -> Rejected | None:
        if not request.not_after_ms:  # The caller has no deadline.
            return None
        late_ms = self._context.now_ms - request.not_after_ms
        if late_ms <= 0:
            return None
        message = f"the caller's deadline had passed {late_ms} ms before the request was applied"
        return reject(Reason.EXPIRED_REQUEST, message)

    def _run_as(self, request: Request, key: RequestKey | None) -> Result:
        """Call the command's handler on behalf of the request's author, if any, and audit the result."""
        command = request.command
        self._context.by = request.by
        if type(command) is AcquireLease:
            # Only this handler needs the key: when a wait ends, it replaces the cached result.
            result = self._leases.acquire(command, None if key is None else _identity(key))
        else:
            result = self._handlers[type(command)](command)
        if (by := self._context.by) is not None:
            for part in self._auditors:
                part.on_authored(by, command, result)
            self._context.by = None
        return result

    def _should_cache(self, command: Command, key: RequestKey, result: Result) -> bool:
        """Return whether to cache this result for retries."""
        if isinstance(result, Rejected):
            if result.reason not in CAPACITY_REASONS:
                return result.reason not in UNCACHED_REASONS
            # Clients redial with one request id until they have a session. One that a late attach opens only expires.
            is_attach = type(command) is OpenSession and command.connection != ""
            return self._context.has(Feature.FINAL_ANSWERS) and not is_attach
        if isinstance(result, LeaseQueued) and isinstance(command, AcquireLease):
            # Two requests may use the same waiter name. Cache "queued" only for the request that owns the queue
            # position, because only its cached result is updated when the wait ends.
            waiter = self._leases.waiters[(command.tenant, command.name, command.session, command.waiter)]
            return waiter.request == _identity(key)
        is_unary_call = not key.origin
        if is_unary_call:
            return True
        # A session's cached results are dropped when it ends, so do not cache the result of the request that closed it.
        return key.origin in self._sessions.table

    def _answer_retry(self, command: Command, key: RequestKey, answered: Result) -> Result:
        """Return the answer to a retry, given the cached result of the original request."""
        if isinstance(command, AcquireLease) and command.wait_ms and self._context.has(Feature.QUEUED_OPERATIONS):
            is_forgotten = isinstance(answered, Rejected) and answered.reason is Reason.REQUEST_FORGOTTEN
            if is_forgotten:  # Acknowledgements pass an acquire that waits.
                answered = self._leases.find_outcome(command, _identity(key)) or answered
        if isinstance(command, AcquireLease) and isinstance(answered, LeaseQueued | LeaseGranted):
            renamed = self._leases.rename(command, _identity(key), answered)
            if renamed is not answered:
                self._requests.amend(key, renamed)
            return renamed
        if isinstance(answered, RunClaimed) and self._context.has(Feature.SHARED_GRANTS):
            self._runs.share_grant(answered.run)
        if isinstance(command, BeginRecord) and isinstance(answered, RecordBegun) and _has_payload(answered):
            # The cache omits the record's result and error to save space, so read them from the record again.
            return self._records.refill(command, answered)
        return answered

    # ---- restoring a backup ------------------------------------------------------------------------------------------

    def mark_restored(self, mark: Restored, *, keep_identity: bool = False) -> None:
        """Mark the state as restored from a backup, so that the next apply starts a new cluster (restored.py).

        Call this before any node uses the state.
        """
        self._restoration.mark = mark
        if not keep_identity:
            self._restoration.cluster_identity = ""

    def is_marked_restored(self) -> bool:
        """Return True if the state was restored from a backup, and no entry has been applied to it since."""
        return bool(self._restoration.mark.actor)

    def _start_restored_cluster(self, wall_ms: int) -> None:
        """Start a new cluster from a backup: hold the work that may have run, end all sessions, and pause the fleet."""
        # The restore has left this marker in the snapshot. Clear it, so that only the first apply gets here.
        mark = self._restoration.mark
        self._restoration.mark = Restored()
        self._skip_old_counters(mark, wall_ms)
        # What was ended before the backup must count as ended below.
        self._occurrences.finish_sweeps()

        # Hold the work before the sessions end, or its runs would be retried like those of any lost worker.
        if self._context.has(Feature.RESTORE_ANSWERS):
            self._context.part(Progress).doubt_running_effects()
        self._ends.forget_outcomes()
        if self._context.has(Feature.SAFE_REPEATS):
            # An operator's statement that nothing happened since the backup was about the previous restore.
            self._occurrences.withdraw_statements()
            self._restoration.earlier_wall_ms = self._restoration.wall_ms

        is_safe_restore = self._context.has(Feature.SAFE_RESTORE)
        sessions = list(self._sessions.table.values())
        if is_safe_restore:
            # An overdue session frees its leases at once. End it last, when no waiter is left to get them.
            sessions.sort(key=lambda row: row.deadline_ms <= self._context.now_ms)
        for row in sessions:
            self._wiring.end_session(row, Kind.SESSION_EXPIRED)
        if is_safe_restore:
            self._restoration.wall_ms = wall_ms
            self._restoration.cluster_ms = self._context.now_ms

        # Jobs and rewound checkpoints can both repeat work that the old cluster did after the backup.
        if self._jobs.table or any(row.checkpoint for row in self.elections()):
            self._pause_restored_fleet(mark)

    def _skip_old_counters(self, mark: Restored, wall_ms: int) -> None:
        """Move the counters past every value that the old cluster may have issued after the backup."""
        self._context.jump(next_safe_value(self._context.revision, wall_ms))
        # The restore can choose the new cluster's first fencing token. Otherwise it is derived from the clock.
        last_token = mark.first_token - 1 if mark.first_token else next_safe_value(self.last_token, wall_ms)
        self._leases.last_token = max(self.last_token, last_token)
        self._switches.kill_epoch = next_safe_value(self.kill_epoch, wall_ms)

    def _pause_restored_fleet(self, mark: Restored) -> None:
        if self._context.has(Feature.SAFE_RESTORE):
            needs_pause = self._switches.make_way_for_restore()
            if not needs_pause:  # The fleet is killed, and stays so.
                return
        self._set_switch(SetSwitch(mode=SwitchMode.PAUSE, tenant="", job="", actor=mark.actor, reason=mark.reason))

    # ---- deadlines ---------------------------------------------------------------------------------------------------

    def next_deadline_ms(self) -> int | None:
        """Return the cluster time of the next deadline, at which the leader proposes a ``Tick``.

        Cached request results need no tick when they expire, because the next apply removes them.
        """
        is_just_restored = self._restoration.mark.actor != ""
        if is_just_restored:
            return self._context.now_ms
        if not self._deadline_is_known:
            self._deadline_ms = self._first_deadline_ms()
            self._deadline_is_known = True
        return self._deadline_ms

    def _first_deadline_ms(self) -> int | None:
        """Return the earliest cluster time at which the agenda, a part or an expiring row needs an apply."""
        known = (self._context.agenda.next_ms(), *(part.next_deadline_ms() for part in self._timed_parts))
        deadlines = [at_ms for at_ms in known if at_ms is not None]
        # Expiries are rounded up, so that one tick removes many rows.
        for part in self._expiring_parts:
            at_ms = part.next_expiry_ms()
            if at_ms is not None:
                ticks = (at_ms + _RETENTION_TICK_MS - 1) // _RETENTION_TICK_MS  # rounded up
                deadlines.append(ticks * _RETENTION_TICK_MS)
        return min(deadlines, default=None)

    # ---- commands that involve several parts -------------------------------------------------------------------------

    def _done_result(self) -> Done:
        return Done(revision=self._context.revision)

    def _set_limits(self, command: SetLimits) -> Done:
        self._context.set_limits(command.limits)
        return self._done_result()

    def _set_level(self, command: SetLevel) -> Done:
        """Raise the feature level, and migrate the existing rows for each feature that this enables."""
        context = self._context
        before = self._context.level
        if command.level > before:
            context.feature = FeatureLevel(
                level=command.level,
                release=command.release,
                actor=command.actor,
                reason=command.reason,
                wall_ms=context.stamp.wall_ms,
            )
        if before < Feature.ACCEPTED_WORK <= context.level:
            accept_queued_work(context)
        if before < Feature.SAFE_REPEATS <= context.level:
            assume_forgotten(context)
        if before < Feature.RESOLVED_CALLS <= context.level:
            rank_resolved_calls(context)
        if before < Feature.CAP_CAUSES <= context.level:
            record_cap_causes(context)
        if before < Feature.PROMPT_STARTS <= context.level:
            recheck_ready_jobs(context)
        if before < Feature.ZONE_UPDATES <= context.level:
            recompute_zoned_jobs(context)
        if before < Feature.BACKOFF_EVIDENCE <= context.level:
            recheck_ready_jobs(context)  # Work that waits for a failing replica may now belong in another side queue.
        if before < Feature.EXPIRED_TERMS <= context.level:
            recheck_failed_terms(context)
        if before < Feature.ERASURE <= context.level:
            blank_cached_arguments(context)
        if before < Feature.REMEMBERED_WAITS <= context.level:
            self._requests.index_expiries()
        if before < Feature.FAMILIES <= context.level:
            declare_campaigns(context)
            context.part(ElectionBalance).run_round()
        return self._done_result()

    def _attach(self, command: AttachSession) -> SessionAttached | Rejected:
        result = self._sessions.attach(command)
        self._workers.on_attached(command.session)
        return result

    def _detach(self, command: DetachSession) -> Done:
        self._sessions.detach(command)
        # If the session's disconnect grace period is 0, its new deadline is already due. End the session now.
        self._context.agenda.fire_due(self._context.now_ms)
        return self._done_result()

    def _close(self, command: CloseSession) -> Done | Rejected:
        row = self._sessions.find(command.tenant, command.session)
        if isinstance(row, Rejected):
            return row
        self._wiring.end_session(row, Kind.SESSION_CLOSED, abandoned=command.expired)
        return self._done_result()

    def _delete_job(self, command: DeleteJob) -> JobDeleted | Done | Rejected:
        job = self._jobs.find_deletable(command)
        if isinstance(job, Rejected):
            return job

        # The counts and the tombstone come first, because the removal ends the occurrences and drops the definitions.
        cancelled, interrupted = self.count_unfinished(job.tenant, job.name)
        blocked = False
        if command.blocks_definitions:
            blocked = self._definitions.block(command)
        revision = self._wiring.remove_job(job, command.actor, command.reason, keep_tombstone=blocked)
        # Results are cached in the replicated state, and older releases cannot decode JobDeleted.
        if not self._context.has(Feature.TOMBSTONES):
            return Done(revision=revision)
        # The audit log uses the age to decide which deletions to keep. The wall clock may have stepped back.
        age_ms = max(0, self._context.stamp.wall_ms - job.created_wall_ms)
        return JobDeleted(
            cancelled=cancelled, interrupted=interrupted, definitions_blocked=blocked, age_ms=age_ms, revision=revision
        )

    def _erase_job(self, command: DeleteJob) -> JobDeleted | Done | Rejected:
        key = (command.tenant, command.name)
        erasure = self._context.part(Erasure)
        result = erasure.check(key) or (self._delete_job(command) if key in self._jobs.table else self._done_result())
        if not isinstance(result, Rejected):
            erasure.start(key)
        return result

    def _remove_finished_jobs(self) -> None:
        """Delete the self-removing jobs that will never be due again, once their last history row has been removed."""
        if not self._occurrences.without_history:
            return
        gone = self._occurrences.without_history
        self._occurrences.without_history = {}
        for key in gone:
            job = self._jobs.table.get(key)
            # The job may have got a new occurrence later in the same apply.
            if job is not None and job.is_over and key not in self._occurrences.by_job:
                self._wiring.remove_job_if_idle(job)

    def _pause_failing(self) -> None:
        """Pause the jobs that have reached ``pause_after_failures``."""
        if not self._occurrences.failing:
            return
        failing = self._occurrences.failing
        self._occurrences.failing = {}
        for (tenant, name), error in failing.items():
            job = self._jobs.table.get((tenant, name))
            if job is None:
                continue
            has_own_switch = self._switches.of_scope(tenant, name) is not None
            if has_own_switch:
                continue
            reason = f"it failed {job.failed_in_row} times in a row, the last time with: {error[:PAUSE_ERROR_MAX]}"
            pause = SetSwitch(mode=SwitchMode.PAUSE, tenant=tenant, job=name, actor=CLUSTER_ACTOR, reason=reason)
            result = self._set_switch(pause)
            if isinstance(result, Rejected):
                continue  # The job's next failure causes another attempt to pause it.
            self._jobs.put(replace(self._jobs.table[(tenant, name)], failed_in_row=0))
            for listener in self._context.parts(JobListener):
                listener.on_job_paused(job, reason)

    def _set_switch(self, command: SetSwitch) -> Result:
        """Set a switch and apply it to the occurrences and runs in its scope.

        An unknown name is rejected, because a kill with a mistyped name must not appear to have worked.
        """
        if command.reason_for:  # The command only replaces the reason of that switch.
            return self._switches.explain(command)
        key = (command.tenant, command.job)
        refusal = self._jobs.check_switch(command, self._context.by)
        if refusal is not None:
            return refusal
        # The name has passed the check, so if it is no job, it is a lease.
        of_lease = bool(command.job) and key not in self._jobs.table
        result = self._switches.set(command, runs_at_set=self._runs.count_in_scope(*key), of_lease=of_lease)
        if isinstance(result, Rejected):
            return result
        self._enforce_switch(self._switches.table[result.switch])
        return result

    def _enforce_switch(self, row: Switch) -> None:
        """Apply a new switch to the fencing tokens, occurrences and runs in its scope."""
        key = (row.tenant, row.job)
        is_kill = row.mode is SwitchMode.KILL
        # A single lease or job stores the kill's epoch in its own row, which makes its earlier fencing tokens stale.
        if is_kill and row.of_lease:
            self._leases.kill(key, row.kill_epoch)
        if is_kill and key in self._jobs.table:
            self._jobs.put(replace(self._jobs.table[key], kill_floor=row.kill_epoch))
        self._context.part(ElectionHealth).on_switch_changed(row)
        beyond_slice = []
        for each in self._occurrences.jobs_with_unfinished(*key):
            if self._occurrences.reserve_in_slice(each):
                self._occurrences.on_switch_set(each)
            else:
                beyond_slice.append(each)
            if is_kill and row.runs_at_set:
                self._ends.kill(each, row)
        self._occurrences.stop_in_sweeps(beyond_slice)

    def _clear_switch(self, command: ClearSwitch) -> Done | Rejected:
        ended = self._switches.clear(command)
        if isinstance(ended, Rejected):
            return ended
        # Read the revision of the switch's own event now, because resuming the blocked work emits further events.
        revision = self._context.revision
        self._wiring.on_switch_ended(ended)
        return Done(revision=revision)


def _build_parts(context: Context) -> Context:
    """Construct all parts from the context's stored state, and return the context, in which they are registered."""
    Wiring(context, PARTS)
    context.stored = Stored()  # Every part has loaded its rows, so release the snapshot's memory.
    is_start_rate_used_up = not context.part(StartRate).allowance()
    if is_start_rate_used_up or context.part(SharedLimits).table:
        # Snapshots do not store which occurrences are held back by the start rate or a shared limit. ``assign``
        # recomputes that. It starts no run here, because the last apply already started every run that could start.
        context.part(RunStarts).assign()
    return context


def _having(hook: str, parts: list[Part]) -> list[Part]:
    """Return the parts that override a hook of ``Part``. Every apply calls the hooks, so the others are left out."""
    return [part for part in parts if getattr(type(part), hook) is not getattr(Part, hook)]


def _identity(key: RequestKey) -> RequestKey:
    """Return the part of a request key that is the same in every retry."""
    return replace(key, acknowledged=0)


def _has_payload(begun: RecordBegun) -> bool:
    return begun.outcome is BeginOutcome.COMPLETED or begun.outcome is BeginOutcome.FAILED
