"""The apply loop of the pure, deterministic state machine. The rules of each resource are at the top of its own file.

Rules of the whole core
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
  5. The attached parts start the work that can start (attachments.py).

When a session ends, every part is notified in the order of its construction. The session leaves its lease queues and
releases its leases, each of which goes to the next waiter immediately. It then loses its record attempts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.commands import (
    AcquireLease,
    AttachSession,
    BeginRecord,
    ClearSwitch,
    CloseSession,
    DetachSession,
    OpenSession,
    SetSwitch,
    SetUnreachableNodes,
    SwitchMode,
)
from sidecar.core.coordination.election_balance import ElectionBalance
from sidecar.core.coordination.requests import fingerprint_of
from sidecar.core.coordination.restored import Restored, next_safe_value
from sidecar.core.coordinator.reads import CoordinatorReads
from sidecar.core.coordinator.standalone import Standalone, Vacancies
from sidecar.core.coordinator.wiring import COORDINATION, CoordinatorWiring
from sidecar.core.kernel.commands import Command, Limits, Request, RequestKey, SetLevel, SetLimits, Stamp, Tick
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.levels import Feature, FeatureLevel
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import (
    CAPACITY_REASONS,
    UNCACHED_REASONS,
    ActionDecided,
    BeginOutcome,
    Done,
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
from sidecar.core.legacy.level_6 import recheck_failed_terms
from sidecar.core.legacy.level_7 import blank_cached_arguments
from sidecar.core.legacy.level_9 import declare_campaigns

# The time of a tick that is needed only to remove expired rows is rounded up to a multiple of this interval. One tick
# then removes many rows.
_RETENTION_TICK_MS = 1_000


class Coordinator(CoordinatorReads):
    def __init__(self, limits: Limits = Limits()) -> None:  # noqa: B008 - frozen
        """Create an empty state. ``limits`` must be equal on all nodes, and only ``SetLimits`` changes them later."""
        context = Context(limits=limits)
        self._use(context, self.wire(context))

    def wire(self, context: Context) -> CoordinatorWiring:
        """Construct all parts from the context's stored state. ``Machine`` adds those of jobs and extensions."""
        return Standalone(context, (*COORDINATION, Vacancies))

    def _use(self, context: Context, wiring: CoordinatorWiring) -> None:
        """Make ``context`` the machine's state, and collect the hooks and command handlers of its parts."""
        parts = wiring.parts
        self.bind(context)
        self._wiring = wiring
        self._parts = parts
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
            SetUnreachableNodes: self._set_nodes_away,
            SetSwitch: wiring.set_switch,
            ClearSwitch: wiring.clear_switch,
        }
        for part in parts:
            handlers = part.handlers()
            assert not self._handlers.keys() & handlers.keys(), f"{type(part).__name__} has a command of another part"
            self._handlers |= handlers
        self._handlers |= wiring.wrap_handlers(self._handlers)

    @property
    def commands(self) -> tuple[type[Command], ...]:
        """The commands that this machine applies."""
        return (AcquireLease, *self._handlers)

    def has_job(self, tenant: str, name: str) -> bool:
        """Return whether an attached job has this name. Jobs and leases share the names that a switch can stop."""
        return self._wiring.has_job((tenant, name))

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
            context = Context(Stored(payload, give_way))
            wiring = self.wire(context)
        except msgspec.MsgspecError as error:
            raise SnapshotError(f"not a snapshot of this state machine, or a damaged one: {error}") from error

        def swap() -> None:
            context.nodes_served = self.nodes_served | context.nodes_served
            self._use(context, wiring)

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

    def apply(self, stamp: Stamp, request: Request[Command]) -> tuple[Result, Sequence[Event]]:
        """Apply one request at ``stamp``, and return its result and the new events.

        The module docstring lists the steps.
        """
        context = self._context
        before = context.stamp
        self._deadline_is_known = False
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
        self._wiring.on_answered()

        for part in self._after_request:
            part.after_request()
        self._wiring.finish_apply()
        return result, context.take_new_events()

    def _answer(self, request: Request[Command]) -> Result:
        """Validate a request and return its result, which comes from the cache if the request is a retry."""
        problem = request.problem(self._context.level)
        if problem is not None:
            return reject(Reason.INVALID_COMMAND, problem)
        if request.key is not None:
            return self._answer_once(request, request.key)
        if expired := self._reject_if_expired(request):
            return expired
        return self._run_as(request, None)

    def _answer_once(self, request: Request[Command], key: RequestKey) -> Result:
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

    def _reject_if_expired(self, request: Request[Command]) -> Rejected | None:
        if not request.not_after_ms:  # The caller has no deadline.
            return None
        late_ms = self._context.now_ms - request.not_after_ms
        if late_ms <= 0:
            return None
        message = f"the caller's deadline had passed {late_ms} ms before the request was applied"
        return reject(Reason.EXPIRED_REQUEST, message)

    def _run_as(self, request: Request[Command], key: RequestKey | None) -> Result:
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
            self._wiring.on_claim_repeated(answered)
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
        # Hold the work before the sessions end, or its runs would be retried like those of any lost worker.
        self._wiring.on_restored()
        if self._context.has(Feature.SAFE_REPEATS):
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

        # Lost keys, jobs and rewound checkpoints can all repeat work that the old cluster did after the backup.
        needs_review = self._context.has(Feature.RESTORE_REVIEW) or self._wiring.has_jobs()
        if needs_review or any(row.checkpoint for row in self.elections()):
            self._pause_restored_fleet(mark)
            self._switches.require_review()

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
        pause = SetSwitch(mode=SwitchMode.PAUSE, tenant="", job="", actor=mark.actor, reason=mark.reason)
        self._wiring.set_switch(pause)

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
            self._wiring.on_level_raised(before)
        if before < Feature.EXPIRED_TERMS <= context.level:
            recheck_failed_terms(context)
        if before < Feature.ERASURE <= context.level:
            blank_cached_arguments(context)
        if before < Feature.REMEMBERED_WAITS <= context.level:
            self._requests.index_expiries()
        if before < Feature.FAMILIES <= context.level:
            declare_campaigns(context)
            context.part(ElectionBalance).run_round()
        if before < Feature.SEALED_ROWS:
            self._records.schedule_sealing()
        return self._done_result()

    def _attach(self, command: AttachSession) -> SessionAttached | Rejected:
        result = self._sessions.attach(command)
        self._wiring.on_session_attached(command.session)
        return result

    def _detach(self, command: DetachSession) -> Done:
        self._sessions.detach(command)
        # If the session's disconnect grace period is 0, its new deadline is already due. End the session now.
        self._context.agenda.fire_due(self._context.now_ms)
        return self._done_result()

    def _set_nodes_away(self, command: SetUnreachableNodes) -> Done:
        returned = [node for node in self._sessions.nodes_away if node not in command.nodes]
        self._sessions.nodes_away = command.nodes
        if returned:
            self._wiring.on_nodes_returned(returned)
        return self._done_result()

    def _close(self, command: CloseSession) -> Done | Rejected:
        row = self._sessions.find(command.tenant, command.session)
        if isinstance(row, Rejected):
            return row
        self._wiring.end_session(row, Kind.SESSION_CLOSED, abandoned=command.expired)
        return self._done_result()


def _having(hook: str, parts: list[Part]) -> list[Part]:
    """Return the parts that override a hook of ``Part``. Every apply calls the hooks, so the others are left out."""
    return [part for part in parts if getattr(type(part), hook) is not getattr(Part, hook)]


def _identity(key: RequestKey) -> RequestKey:
    """Return the part of a request key that is the same in every retry."""
    return replace(key, acknowledged=0)


def _has_payload(begun: RecordBegun) -> bool:
    return begun.outcome is BeginOutcome.COMPLETED or begun.outcome is BeginOutcome.FAILED
