"""Idempotency records, which store the state and outcome of each idempotency key.

Example: a webhook reaches two replicas, and both begin the key "order-7". The first gets NEW, charges the card, and
completes the key with the receipt. The second gets IN_PROGRESS, and later that receipt. If the first dies
before it reports, nobody knows whether the card was charged, so the key can wait for an operator instead of a retry.

Rules
  * Exactly one caller per attempt receives NEW. Attempt n+1 begins only after attempt n has ended as retryable.
  * ``complete`` and ``fail`` name their attempt and session, so a call for an earlier attempt changes nothing.
    Completing an attempt again with the same result also changes nothing.
  * A record can be fenced by a lease. Both ``begin`` and ``complete`` then check that the fencing token is current. Any
    session may hold the lease.
  * When the session of a running attempt expires or closes, the record's policy decides the outcome: the record becomes
    retryable, or stays unknown until an operator resolves it. An attempt that reports its effect as in doubt also
    leaves the record unknown. The agent of an ended session can still report the outcome (late_outcomes.py).
  * An operator can delete a completed record, but cannot change its result. One that was resolved without a result, or
    whose result was not kept, can still get one.
  * The retention starts when an attempt has an outcome. Retryable records expire too. After that, the key's next
    attempt has the number 1 again. Running and unknown records never expire.
  * Records are never evicted early. At a limit, new keys are rejected (record_space.py).
  * A finished plain record leaves the table for the disk (sealed_records.py). When the cluster reaches that feature, a
    deadline seals the older ones, a few in each slice of time.
  * If the caller chose no retention, the record is kept for a month.
  * If the work was done but its result cannot be stored, the record is completed with an error that explains why. A
    later ``begin`` receives that error as a failure.
  * Once an attempt has begun, there is always capacity for its error, or for a result of up to 4,096 bytes. A larger
    one may use an overdraft of its quota (tenants.py), and exceed any limit of the cluster (jobs/effect_space.py).
  * An expired record is invisible to all requests and reads from the exact millisecond of its expiry. If many records
    expire together, their rows are removed gradually, so that no apply takes long.
  * While the fleet or the tenant is killed, no attempt can begin. Attempts can still fail, and unfenced attempts can
    still complete.
  * Until a restore has been reviewed, a plain key begins no attempt, because the old cluster may have done its work.

Rules for jobs, which a reader of plain keys can skip. Their code is in jobs/job_records.py and jobs/runs.
  * The record of an occurrence's effect (progress.py) is kept past its retention while the occurrence can continue.
  * The key of a trigger is a completed record, which is kept past its retention while its occurrence is in the table.
    If its caller chose the retention, that applies only while the occurrence is unfinished or held.
  * An effect can stand for an earlier one (progress.py). If an operator resolves it as completed without a result, it
    gets the result of that effect. If the operator resolves it for a retry and accepts the new path, it is *cleared*.
  * A hold of the *whole path* is no effect and has no result. Resolving it as completed or for a retry clears it.
  * If the caller chose no retention, a decorated effect is kept only until a day after its occurrence's final success
    (spent_effects.py).

Terms
  * An *effect* is a record that a run has begun. ``record.effect`` links it to the run's occurrence.
  * A *doubt* is an effect whose outcome is UNKNOWN.
  * An effect's *placement* describes its call in the handler. The *decorated* effects form the occurrence's *recorded
    path*, which later attempts must follow (progress.py).
  * An *orphaned* record has its state only because its owner's session ended. It can still get a late outcome.
"""

from __future__ import annotations

import heapq
from abc import ABC, abstractmethod
from itertools import islice
from typing import Any, Protocol

from msgspec.structs import asdict, replace

from sidecar.core.coordination.commands import (
    BeginRecord,
    CompleteRecord,
    FailRecord,
    OwnerLoss,
    Resolution,
    ResolveRecord,
)
from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.record_rows import (
    AWAITING_OUTCOME,
    Effect,
    PastDoubt,
    ProgressKey,
    Record,
    RecordKey,
    RecordState,
    RetentionKind,
    placement_size,
    size_of,
)
from sidecar.core.coordination.record_space import RecordSpace, is_of_quota
from sidecar.core.coordination.sealed_records import Listing, Read, SealedRecords, can_seal
from sidecar.core.coordination.sessions import Sessions
from sidecar.core.coordination.switches import Switches, switched_off
from sidecar.core.coordination.tenants import RESERVE_PART, Tenants
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.deadlines import Deadlines
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.field_bounds import RETENTION_DEFAULT_MS, RETENTION_LONG_MS
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import SortedKeys, unindex
from sidecar.core.kernel.part import EndedSession, Part
from sidecar.core.kernel.results import (
    BeginOutcome,
    Done,
    Reason,
    RecordBegun,
    RecordCompleted,
    RecordShared,
    Rejected,
    Result,
    reject,
)
from sidecar.core.kernel.sealed import NotFetched
from sidecar.core.kernel.snapshot import Saved, Table

# The most expired records that one request or one tick removes. After a long time without a leader, a million records
# may have expired, and removing them all at once would stall the node.
FORGOTTEN_PER_REQUEST_MAX = 10
FORGOTTEN_PER_TICK_MAX = 2_000
NOT_KEPT = "it is done, and its result was not kept"
LATE = "late"  # the reason in the event of a late outcome
# An expired record is kept while the occurrence that began it can still be retried. Its expiry is then postponed by
# this much at a time.
RETAINED_MS = 86_400_000
PAST_DOUBTS_MAX = 3  # for each effect
# The pace at which older records are sealed. A slow disk keeps up with it.
SEALING_SLICE_MS = 50
SEALED_PER_SLICE = 100
SEALED_BYTES_PER_SLICE = 256 << 10

JobGroup = tuple[str, str, bool]  # tenant, job, and whether the records are running or in doubt

_KNOWN = {
    RecordState.IN_PROGRESS: BeginOutcome.IN_PROGRESS,
    RecordState.COMPLETED: BeginOutcome.COMPLETED,
    RecordState.FAILED: BeginOutcome.FAILED,
    RecordState.UNKNOWN: BeginOutcome.UNKNOWN,
}


RECORDS = Table(3, list[Record])


class RecordFollower(Protocol):
    """A later part that derives an index from the effects."""

    def on_record_stored(self, record: Record) -> None: ...
    def on_record_removed(self, record: Record) -> None: ...


class RecordKeeper(Protocol):
    """A later part that can keep effects past their retention."""

    def on_retention_changed(self, occurrence: ProgressKey) -> None: ...  # it has entered or left ``retained``
    def needs(self, record: Record) -> bool: ...


class TriggerHistory(Protocol):
    def keeps_key(self, key: ProgressKey, *, only_open: bool) -> bool: ...


class OldDoubts(ABC):
    """The seam for older clients, which report an effect in doubt as a final failure. legacy/ implements it."""

    @abstractmethod
    def is_reported(self, command: FailRecord, record: Record) -> bool:
        """Return whether this report of a failure means a doubt."""

    @abstractmethod
    def is_stored(self, record: Record) -> bool:
        """Return whether such a report was stored as a failure, before the record was known to be an effect."""


class OldRetention(ABC):
    """The seam for default retentions that depend on the free space. legacy/ implements it."""

    @abstractmethod
    def count(self, record: Record, sign: int) -> None:
        """Count a record that is stored, with the sign 1, or removed, with -1."""

    @abstractmethod
    def denies_month(self) -> bool:
        """Return whether a record that begins now gets only a day."""

    @abstractmethod
    def extend(self, record: Record, stored: Record | None) -> Record:
        """Return a record that gets its outcome now, with a month instead of a day if there is space."""


class OldResults(ABC):
    """The seam for results that a full store drops. legacy/ implements it."""

    @abstractmethod
    def count(self, record: Record, sign: int) -> None:
        """Count a record that is stored, with the sign 1, or removed, with -1."""

    @abstractmethod
    def drop_result(self, tenant: str, growth: int) -> Record | None:
        """Return a record without its result, if that gives way to a tenant that cannot grow by ``growth``."""


class Records(Part):
    """The table of live records. Its commands arrive through record_commands.py."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self._leases = context.part(Leases)
        self._switches = context.part(Switches)
        self._old_doubts = context.seam(OldDoubts)
        self._old_retention = context.seam(OldRetention)
        self._old_results = context.seam(OldResults)
        self._sealed = SealedRecords(context)
        self.table = {(row.tenant, row.key): row for row in context.stored.rows(RECORDS)}
        # The remaining attributes are derived from the table.
        self.space = self.create_space()
        self.effects_total = 0
        keys_by_state: dict[RecordState, list[RecordKey]] = {state: [] for state in RecordState}
        self._running: dict[str, dict[RecordKey, None]] = {}
        # ``_effects`` holds the record keys of each occurrence's effects, ``_doubts`` those with an unknown outcome,
        # ``_decorated`` the decorated ones, and ``_path_holds`` the holds of its whole path. ``retained`` counts, per
        # occurrence, the rows that may run again and therefore still need these records.
        self._effects: dict[ProgressKey, dict[RecordKey, None]] = {}
        self._doubts: dict[ProgressKey, dict[RecordKey, None]] = {}
        self._decorated: dict[ProgressKey, dict[RecordKey, None]] = {}
        self._path_holds: dict[ProgressKey, dict[RecordKey, None]] = {}
        self.retained: dict[ProgressKey, int] = {}
        self.occurrences: TriggerHistory | None = None  # the table of occurrences, once it is constructed
        self.trigger_keys: dict[tuple[str, str], dict[ProgressKey, RecordKey]] = {}  # by tenant and job
        self._of_job: dict[JobGroup, SortedKeys] = {}
        self.followers: list[RecordFollower] = []
        self.keepers: list[RecordKeeper] = []
        self._expiries: Deadlines[RecordKey] = Deadlines(self._expires_ms)
        self._unsealed: Deadlines[RecordKey] = Deadlines(self._expires_ms)  # the expiries of those that can be sealed
        self._slice_ms = 0
        self._slices = context.agenda.kind(Rank.SEALING, self._sealing_due_ms, self._seal_slice)
        for key, row in self.table.items():
            keys_by_state[row.state].append(key)
            self._index(key, row)
        self._order = {state: SortedKeys(keys) for state, keys in keys_by_state.items()}
        self.schedule_sealing()

    def create_space(self) -> RecordSpace:
        return RecordSpace(self._context)

    def collect_state(self) -> Saved:
        return {RECORDS: list(self.table.values())}

    # ---- commands ------------------------------------------------------------------------------------------------

    def check_caller(self, command: BeginRecord) -> Rejected | None:
        """Return a rejection if the caller may begin nothing: it has no session, is killed, or has lost its lease."""
        session = self._sessions.find(command.tenant, command.session)
        if isinstance(session, Rejected):
            return session
        # Check for a kill before looking up the record, so that a kill also stops callers whose key already has a
        # result.
        if killed := self._switches.check_kill(command.tenant):
            return killed
        # Check the fencing token before returning a stored result. A caller that has lost its lease must be rejected,
        # even if another caller has completed the work.
        return self._stale_fence(command.tenant, command.fence_lease, command.fence_token)

    def begin(
        self, command: BeginRecord, earlier_tries: int = 0, first_key: str = "", *, is_effect: bool = False
    ) -> RecordBegun | Rejected:
        """Begin an attempt, or return the known outcome. A new attempt gets a number above ``earlier_tries``."""
        if refusal := self.check_caller(command):
            return refusal
        record = self._current(command.tenant, command.key)
        if record is not None and record.fingerprint != command.fingerprint:
            return reject_other_payload()
        if record is not None and record.state is not RecordState.RETRYABLE:
            return self.answer_from(record)
        if not is_effect and (switch := self._switches.awaits_review(command.tenant)):
            return switched_off(switch, self._context.level)
        is_accepted = command.placement.decorated or (is_effect and self._context.has(Feature.SPACE_WAITS))
        return self._begin_attempt(command, record, earlier_tries, first_key, is_accepted)

    def _begin_attempt(
        self, command: BeginRecord, before: Record | None, earlier_tries: int, first_key: str, is_accepted: bool
    ) -> RecordBegun | Rejected:
        """Store a new running attempt. ``before`` is the key's retryable record, or None for a new key."""
        new_rows = 0 if before is not None and before.is_counted else 1
        is_new_key = before is None and not is_accepted
        refusal = self.space.check_rows(command.tenant, new_rows, is_new_key=is_new_key)
        if refusal is not None:
            return refusal

        keep_long = command.keep_long and not self._old_retention.denies_month()
        last_attempt = 0 if before is None else before.attempt
        effect = None
        if before is not None and before.effect is not None:
            # Keep the link to the occurrence, but reset the facts about how the last attempt ended.
            effect = replace(before.effect, stopped_ms=0, ended_revision=0, rejected=False)
        record = Record(
            tenant=command.tenant,
            key=command.key,
            state=RecordState.IN_PROGRESS,
            attempt=max(earlier_tries, last_attempt) + 1,
            owner=command.session,
            fingerprint=command.fingerprint,
            owner_loss=command.owner_loss,
            retention_ms=RETENTION_LONG_MS if keep_long else command.retention_ms,
            retention_kind=self._retention_kind(command),
            begun_ms=self._context.now_ms,
            fence_lease=command.fence_lease,
            fence_token=command.fence_token,
            effect=effect,
            first_key=first_key,
        )

        # ``link`` stores the placement afterwards and cannot reject it, so it must fit now.
        refusal = self._check_capacity(record, extra=placement_size(command.placement), is_new_key=is_new_key)
        if refusal is not None:
            return refusal
        self._put(record)
        revision = self._emit(Kind.RECORD_BEGUN, record)
        return RecordBegun(outcome=BeginOutcome.NEW, attempt=record.attempt, owner=record.owner, revision=revision)

    def share_grant(self, command: BeginRecord) -> None:
        """Note that a further call has found its own session's attempt running. No index or size depends on that."""
        record = self.table.get((command.tenant, command.key))
        if record is not None and record.state is RecordState.IN_PROGRESS and record.owner == command.session:
            self.table[record.tenant, record.key] = replace(record, grant_shared=True)

    def _retention_kind(self, command: BeginRecord) -> RetentionKind:
        if not command.keep_long or not self._context.has(Feature.EXTENDED_KEYS):
            return RetentionKind.GIVEN
        is_decorated = command.placement.decorated and not command.placement.after_loss
        if not is_decorated:
            return RetentionKind.DEFAULT
        return RetentionKind.UNTIL_SUCCESS if self._context.has(Feature.LASTING_KEYS) else RetentionKind.DECORATED

    def complete(self, command: CompleteRecord) -> RecordCompleted | Rejected:
        """Store an attempt's result. A late outcome is checked against the lost session, which owns the attempt."""
        record = self._attempt(command.tenant, command.key, command.lost_session or command.session, command.attempt)
        if isinstance(record, Rejected):
            return record
        if record.state is RecordState.COMPLETED:
            if record.result == command.result:
                return RecordCompleted(already_completed=True, revision=self._context.revision)
            message = "this attempt was completed before, with another result"
            return reject(Reason.RECORD_RESULT_MISMATCH, message)
        if not _takes_report(record, command):
            return _not_running(record)
        stale = self._stale_fence(record.tenant, record.fence_lease, record.fence_token)
        if stale is not None:
            return stale

        ended = self._with_outcome(record, RecordState.COMPLETED, result=command.result)
        refusal = self._check_capacity(ended)
        if self._context.has(Feature.SPACE_WAITS):
            refusal = self.check_result(ended, exceeds_limit=refusal is not None)
        if refusal is not None:
            return refusal
        return RecordCompleted(already_completed=False, revision=self._store_report(ended, command))

    def check_result(self, ended: Record, *, exceeds_limit: bool) -> Rejected | None:
        """Return a rejection if the result of an attempt that has begun cannot be kept."""
        if not exceeds_limit:
            return None
        refusal = self._context.part(Tenants).overdraw(RESERVE_PART, lambda: self._check_capacity(ended))
        return None if refusal and can_seal(ended) and not is_of_quota(refusal) else refusal

    def fail(self, command: FailRecord) -> Done | Rejected:
        """End an attempt without a result. The fencing token is not checked, because giving up does no harm."""
        record = self._attempt(command.tenant, command.key, command.lost_session or command.session, command.attempt)
        if isinstance(record, Rejected):
            return record
        if not _takes_report(record, command):
            return _not_running(record)
        if command.is_undo and record.grant_shared:
            return reject(Reason.ATTEMPT_STALE, f"another call has received attempt {record.attempt}")

        if command.took_effect:
            ended = self._with_outcome(record, RecordState.COMPLETED, error=command.error or NOT_KEPT)
            return Done(revision=self._store_report(ended, command, "result not kept"))
        if command.in_doubt or self._old_doubts.is_reported(command, record):
            ended = self._with_outcome(record, RecordState.UNKNOWN, error=command.error)
            return Done(revision=self._store_report(ended, command, "in doubt"))

        if not command.retryable:
            ended = self._with_outcome(record, RecordState.FAILED, error=command.error)
            return Done(revision=self._store_report(ended, command, "final"))

        # ``rejected`` states that no attempt can have happened, so the next one need not look the effect up.
        if command.rejected and record.effect is not None:
            record = replace(record, effect=replace(record.effect, rejected=True))
        ended = self._with_outcome(record, RecordState.RETRYABLE, error=command.error)
        return Done(revision=self._store_report(ended, command, "retryable"))

    def _store_report(self, ended: Record, command: CompleteRecord | FailRecord, cause: str = "") -> int:
        """Store the outcome that the owner has reported, and return the revision of its event."""
        is_late = bool(command.lost_session)
        self._put(replace(ended, late=True) if is_late else ended)
        kind = Kind.RECORD_COMPLETED if ended.state is RecordState.COMPLETED else Kind.RECORD_FAILED
        return self._emit(kind, ended, cause=cause, reason=LATE if is_late else "")

    def resolve(self, command: ResolveRecord) -> Done | Rejected:
        """Apply an operator's decision: forget the record, add its missing result, or give it an outcome."""
        record = self._current(command.tenant, command.key)
        if record is None:
            return _not_found(command.key)
        if record.attempt != command.attempt:
            return _attempt_stale(record, command.attempt)

        if command.resolution is Resolution.FORGET:
            audit = {"actor": command.actor, "reason": command.reason}
            self._remove(record)
            return Done(revision=self._emit(Kind.RECORD_FORGOTTEN, record, cause="operator", **audit))

        can_repair = self._context.has(Feature.REPAIRS)
        if can_repair and record.lacks_result and command.resolution is Resolution.COMPLETED:
            return self._store_resolution(replace(record, result=command.result, error="", resolved=True), command)
        if record.state is RecordState.COMPLETED:
            message = "the record is completed, and completes once: it can only be forgotten"
            return reject(Reason.RECORD_NOT_RUNNING, message, state=record.state.name)

        ended = self._with_resolution(record, command)
        # ``resolved`` marks an outcome that an operator has given. The field exists only with REPAIRS.
        return self._store_resolution(replace(ended, resolved=can_repair), command)

    def _with_resolution(self, record: Record, command: ResolveRecord) -> Record:
        """Return a copy of the record with the outcome that an operator has given it."""
        state = {
            Resolution.COMPLETED: RecordState.COMPLETED,
            Resolution.FAILED: RecordState.FAILED,
            Resolution.RETRY: RecordState.RETRYABLE,
        }[command.resolution]

        if record.effect is not None:
            is_cleared = _is_new_path_accepted(record, record.effect, command)
            # The decision replaces the owner's statement that no attempt can have happened.
            record = replace(record, effect=replace(record.effect, cleared=is_cleared, rejected=False))

        if state is not RecordState.COMPLETED:
            return self._with_outcome(record, state, error=command.error)
        if record.holds_whole_path:  # This record is a question to an operator, and never has a result.
            return self._with_outcome(record, state)
        earlier = self.stood_for(record)
        if not command.result and earlier is not None and earlier.state is RecordState.COMPLETED:
            # The record was held because it may repeat ``earlier``. Completing it without a result confirms that both
            # are the same work, so the handler continues with the earlier result.
            return self._with_outcome(record, state, result=earlier.result, error=earlier.error)
        return self._with_outcome(record, state, result=command.result)

    def _store_resolution(self, record: Record, command: ResolveRecord) -> Done | Rejected:
        refusal = self._check_capacity(record)
        if refusal is not None:
            return refusal
        self._put(record)
        facts = {"cause": command.resolution.name.lower(), "actor": command.actor, "reason": command.reason}
        return Done(revision=self._emit(Kind.RECORD_RESOLVED, record, **facts))

    def refill(self, command: BeginRecord, begun: RecordBegun) -> Result:
        """Rebuild the result of a retried ``begin`` from the record, because the cached result omits the payload."""
        key = begun.key if isinstance(begun, RecordShared) else command.key
        record = self.look_up(command.tenant, key) if key == command.key else self.find(command.tenant, key)
        if record is not None and record.state is not RecordState.RETRYABLE:
            is_unchanged = record.attempt == begun.attempt and outcome_of(record) is begun.outcome
            if is_unchanged:
                return replace(begun, **asdict(self.answer_from(record)))
        message = "the record was known when the request was first answered, and has been forgotten since"
        return reject(Reason.RECORD_NOT_FOUND, message)

    # ---- expiry and cleanup --------------------------------------------------------------------------------------

    def end_session(self, ended: EndedSession) -> None:
        """End the session's running attempts. Each record's policy decides whether it becomes retryable or unknown."""
        for key in sorted(self._running.get(ended.session, {})):
            record = self.table[key]
            retry = record.owner_loss is OwnerLoss.RETRY
            lost = self._with_outcome(record, RecordState.RETRYABLE if retry else RecordState.UNKNOWN)
            if self._context.has(Feature.LATE_OUTCOMES):
                lost = replace(lost, orphaned=True, of_operator=ended.of_operator)
            self._put(lost)
            self._emit(Kind.RECORD_OWNER_LOST, lost, cause="retry" if retry else "unknown")

    def remove_expired(self, *, is_tick: bool) -> None:
        """Remove a batch of expired records, including retryable ones."""
        now_ms = self._context.now_ms
        if not (self._expiries.could_be_due(now_ms) or self._unsealed.could_be_due(now_ms)):
            return
        for _ in range(FORGOTTEN_PER_TICK_MAX if is_tick else FORGOTTEN_PER_REQUEST_MAX):
            if not self._forget_first():
                return

    def next_expiry_ms(self) -> int | None:
        return self._find_first_to_expire().next_ms()

    def _find_first_to_expire(self) -> Deadlines[RecordKey]:
        if not self._unsealed:
            return self._expiries
        heaps = (heap for heap in (self._expiries, self._unsealed) if heap)
        return min(heaps, key=lambda heap: (heap.next_ms(), heap.first()))

    def _forget_first(self) -> bool:
        """Remove the first expired record, or postpone its expiry if its occurrence still needs it.

        An extended record is also due at its original expiry, and then only stops counting against the limits.
        Return False if no record is due.
        """
        now_ms = self._context.now_ms
        key = self._find_first_to_expire().pop(now_ms)
        if key is None:
            return False
        record = self.table[key]
        if self._is_retained(record):
            until_ms = now_ms + RETAINED_MS
            counted_until_ms = until_ms if record.counted_until_ms else 0
            self._put(replace(record, expires_ms=max(record.expires_ms, until_ms), counted_until_ms=counted_until_ms))
        elif record.expires_ms > now_ms:
            self._put(replace(record, counted_until_ms=0))
        else:
            self._forget(record)
        return True

    def _forget(self, record: Record) -> None:
        is_live = (record.tenant, record.key) in self.table
        self._remove(record)
        if is_live:  # No sealed record has such an event, because most end without being read.
            self._emit(Kind.RECORD_FORGOTTEN, record, cause="retention")

    def _expires_ms(self, key: RecordKey) -> int | None:
        record = self.table.get(key)
        return None if record is None else record.counted_until_ms or record.expires_ms or None

    # ---- sealing the records of older releases -------------------------------------------------------------------

    def schedule_sealing(self) -> None:
        if self._unsealed and self._context.has(Feature.SEALED_ROWS):
            # A node that loads a snapshot must find the same time.
            self._slice_ms = (self._context.now_ms // SEALING_SLICE_MS + 1) * SEALING_SLICE_MS
            self._slices.arm((), self._slice_ms)

    def _sealing_due_ms(self, _: tuple[()]) -> int | None:
        return self._slice_ms if self._unsealed else None

    def _seal_slice(self, _: tuple[()]) -> None:
        bytes_left = SEALED_BYTES_PER_SLICE
        for _count in range(SEALED_PER_SLICE):
            if bytes_left <= 0 or (key := self._unsealed.first()) is None:
                break
            record = self.table[key]
            bytes_left -= len(record.result)
            if self._is_expired(record):
                self._forget(record)
            else:
                self._put(record)
        self.schedule_sealing()

    # ---- reads ---------------------------------------------------------------------------------------------------

    def find(self, tenant: str, key: str) -> Record | None:
        """Return a live record. That is enough for the keys of jobs, and for records without a final outcome."""
        record = self.table.get((tenant, key))
        return None if record is None or self._is_expired(record) else record

    def look_up(self, tenant: str, key: str) -> Record | None:
        """Return a live or sealed record. Raise NotFetched unless a recent command has named the key."""
        record = self._get(tenant, key)
        return None if record is None or self._is_expired(record) else record

    def _get(self, tenant: str, key: str) -> Record | None:
        return self.table.get((tenant, key)) or self._sealed.get(tenant, key)

    def plan_lookup(self, tenant: str, key: str) -> Read[Record | None]:
        try:
            record = self.look_up(tenant, key)
        except NotFetched:
            return self._sealed.plan_lookup(tenant, key)
        return Read(None, lambda _: record)

    def plan_page(self, tenant: str, prefix: str, after: str, limit: int, state: RecordState | None) -> Read[Listing]:
        live = self.page(tenant, prefix, after, limit, state)
        return self._sealed.plan_page(tenant, prefix, after, limit, state, live)

    def _is_expired(self, record: Record) -> bool:
        expires_ms = record.expires_ms
        if record.retention_kind is RetentionKind.GIVEN_TO_TRIGGER:  # Its stored expiry may have been postponed.
            expires_ms = record.ended_ms + record.retention_ms
        return 0 < expires_ms <= self._context.now_ms and not self._is_retained(record)

    def _is_retained(self, record: Record) -> bool:
        """Return whether an occurrence still needs the record, as an effect or a trigger's key, despite its expiry."""
        if record.kept:
            return True
        if record.effect is None:
            # A trigger's key lasts as long as the occurrence that it created. Other records have no ``triggered``.
            if record.triggered is None or self.occurrences is None:
                return False
            only_open = record.retention_kind is RetentionKind.GIVEN_TO_TRIGGER
            return self.occurrences.keeps_key(record.triggered, only_open=only_open)
        if record.effect.occurrence in self.retained:  # The occurrence may run again.
            return True
        return any(keeper.needs(record) for keeper in self.keepers)

    def effect_count(self, occurrence: ProgressKey) -> int:
        return len(self._effects.get(occurrence, ())) - len(self._path_holds.get(occurrence, ()))

    def stood_for(self, record: Record) -> Record | None:
        """Return the earlier effect of the same occurrence that a held effect may repeat, or None."""
        if record.effect is None:
            return None
        key = (record.tenant, record.effect.placement.stands_for)
        return self.table[key] if key in self._effects.get(record.effect.occurrence, ()) else None

    def page(self, tenant: str, prefix: str, after: str, limit: int, state: RecordState | None) -> list[Record]:
        states = tuple(RecordState) if state is None else (state,)
        keys = heapq.merge(*(self._order[each].after(tenant, prefix, after) for each in states))
        records = (self.table[key] for key in keys)
        return list(islice((record for record in records if not self._is_expired(record)), limit))

    # ---- helpers -------------------------------------------------------------------------------------------------

    def _current(self, tenant: str, key: str) -> Record | None:
        """Return the record for a command to act on. If the record has expired, remove it and return None."""
        record = self._get(tenant, key)
        if record is not None and self._is_expired(record):
            self._forget(record)
            return None
        return record

    def _attempt(self, tenant: str, key: str, session: str, attempt: int) -> Record | Rejected:
        """Return the record if ``attempt`` is its latest attempt and belongs to the session, or else a rejection."""
        record = self._current(tenant, key)
        if record is None:
            return _not_found(key)
        if record.attempt != attempt:
            return _attempt_stale(record, attempt)
        if record.owner != session:
            message = f"attempt {attempt} belongs to session {record.owner}"
            return reject(Reason.RECORD_OWNED_BY_OTHER, message, owner=record.owner)
        return record

    def _stale_fence(self, tenant: str, lease: str, token: int) -> Rejected | None:
        if not lease or self._leases.is_current(tenant, lease, token):
            return None
        return Rejected(
            reason=Reason.FENCE_STALE,
            message=f"token {token} of lease {lease} is not current",
            facts=(("lease", lease), *self._leases.current_facts(tenant, lease)),
        )

    def answer_from(self, record: Record) -> RecordBegun:
        """Return the result of ``begin`` for a record that permits no new attempt."""
        return RecordBegun(
            outcome=outcome_of(record),
            attempt=record.attempt,
            owner=record.owner,
            result=record.result,
            error=record.error,
            expires_ms=record.expires_ms,
            revision=self._context.revision,
        )

    def _with_outcome(self, record: Record, state: RecordState, *, result: bytes = b"", error: str = "") -> Record:
        """Return a copy of the record with its outcome. The retention starts now, unless the outcome is unknown."""
        now_ms = self._context.now_ms
        record = without_extension(record)
        if state is not RecordState.UNKNOWN and record.retention_ms < RETENTION_LONG_MS:
            record = self._old_retention.extend(record, self.table.get((record.tenant, record.key)))
        expires_ms = 0 if state is RecordState.UNKNOWN else now_ms + record.retention_ms
        # An effect records when a doubt starts, and keeps a trace of a doubt that ends.
        if state is RecordState.UNKNOWN and record.effect is not None:
            # If the attempt had already ended, the doubt dates from then.
            record = replace(record, effect=replace(record.effect, stopped_ms=record.ended_ms or now_ms))
        elif record.state is RecordState.UNKNOWN:
            record = self._with_past_doubt(record)

        was_running = record.state is RecordState.IN_PROGRESS
        if was_running and record.effect is not None and self._context.has(Feature.RECORDED_PATHS):
            # The revision of the coming event orders the effect among steps and checkpoints.
            record = replace(record, effect=replace(record.effect, ended_revision=self._context.revision + 1))
        return replace(
            record, state=state, ended_ms=now_ms, expires_ms=expires_ms, result=result, error=error, orphaned=False
        )

    def _with_past_doubt(self, record: Record) -> Record:
        """Return the record with a trace of the doubt that ends now, for the occurrence's story.

        An effect that stands for another one gets no trace, because it has never started.
        """
        effect = record.effect
        if effect is None or effect.placement.stands_for or not self._context.has(Feature.PAST_DOUBTS):
            return record
        doubt = PastDoubt(
            begun_wall_ms=effect.begun_wall_ms,
            duration_ms=max(0, effect.stopped_ms - record.begun_ms),
            settled_wall_ms=self._context.stamp.wall_ms,
        )
        latest = (*effect.past_doubts, doubt)[-PAST_DOUBTS_MAX:]
        return replace(record, effect=replace(effect, past_doubts=latest))

    def _check_capacity(self, record: Record, extra: int = 0, *, is_new_key: bool = False) -> Rejected | None:
        """Return a rejection if storing the record would exceed a limit on bytes, even without a few expired ones."""
        before = None if is_new_key else self._get(record.tenant, record.key)
        replaced_bytes = size_of(before) if before is not None and before.is_counted else 0
        size_bytes = size_of(record) + extra
        removed = 0
        facts = {"is_new_key": is_new_key, "is_sealed": can_seal(record)}
        while refusal := self.space.check_bytes(record, size_bytes, replaced_bytes, **facts):
            if removed >= FORGOTTEN_PER_TICK_MAX and self._context.has(Feature.SEALED_ROWS):
                break
            removed += 1
            if self._forget_first():
                continue
            emptied = self._old_results.drop_result(record.tenant, size_bytes - replaced_bytes)
            if emptied is None:
                break
            self._put(emptied)
        return refusal

    # ---- the table -----------------------------------------------------------------------------------------------

    def _put(self, record: Record) -> None:
        key = (record.tenant, record.key)
        before = self.table.get(key)
        if before is None:
            self._sealed.discard(*key)
        if self._context.has(Feature.SEALED_ROWS) and can_seal(record):
            if before is not None:
                self._remove(before)
            self._sealed.add(record)
            return
        if before is not None:
            self._unindex(key, before)
        self.table[key] = record
        self._order[record.state].add(key)
        self._index(key, record)
        for follower in self.followers:
            follower.on_record_stored(record)

    def _count(self, record: Record, sign: int) -> None:
        self.effects_total += sign * (record.effect is not None)
        if record.is_counted:
            self.space.count(record, sign)
        self._old_results.count(record, sign)
        self._old_retention.count(record, sign)

    def _index(self, key: RecordKey, record: Record) -> None:
        self._count(record, 1)
        if group := _job_group(record):
            if group not in self._of_job:
                self._of_job[group] = SortedKeys()
            self._of_job[group].add(key)
        if record.state is RecordState.IN_PROGRESS:
            self._running.setdefault(record.owner, {})[key] = None
        if record.expires_ms:
            expiries = self._unsealed if can_seal(record) else self._expiries
            expiries.arm(key, record.counted_until_ms or record.expires_ms)
        if record.triggered is not None:
            self.trigger_keys.setdefault(record.triggered[:2], {})[record.triggered] = key
        if record.effect is not None:
            self._effects.setdefault(record.effect.occurrence, {})[key] = None
            if record.state is RecordState.UNKNOWN:
                self._doubts.setdefault(record.effect.occurrence, {})[key] = None
            if record.effect.placement.decorated:
                self._decorated.setdefault(record.effect.occurrence, {})[key] = None
            if record.holds_whole_path:
                self._path_holds.setdefault(record.effect.occurrence, {})[key] = None

    def _remove(self, record: Record) -> None:
        key = (record.tenant, record.key)
        if key not in self.table:
            self._sealed.discard(*key)
            return
        self._unindex(key, record)
        del self.table[key]
        self._sealed.note_absent(*key)
        for follower in self.followers:
            follower.on_record_removed(record)

    def _unindex(self, key: RecordKey, record: Record) -> None:
        self._count(record, -1)
        if group := _job_group(record):
            self._of_job[group].remove(key)
            if not self._of_job[group]:
                del self._of_job[group]
        self._order[record.state].remove(key)
        self._expiries.disarm(key)
        self._unsealed.disarm(key)
        if record.triggered is not None:
            unindex(self.trigger_keys, record.triggered[:2], record.triggered)
        if record.effect is not None:
            for index in (self._effects, self._doubts, self._decorated, self._path_holds):
                keys = index.get(record.effect.occurrence, {})
                keys.pop(key, None)
                if not keys:
                    index.pop(record.effect.occurrence, None)
        if record.state is RecordState.IN_PROGRESS:
            unindex(self._running, record.owner, key)

    def _emit(self, kind: Kind, record: Record, **facts: Any) -> int:
        return self._context.emit(
            kind, record.tenant, record.key, session=record.owner, attempt=record.attempt, **facts
        )


def outcome_of(record: Record) -> BeginOutcome:
    """Return the outcome that ``begin`` reports for a record, which must not be retryable."""
    if record.state is RecordState.COMPLETED and record.error:
        # The work was done, but its result could not be stored. The caller receives the error that explains why.
        return BeginOutcome.FAILED
    return _KNOWN[record.state]


def _job_group(record: Record) -> JobGroup | None:
    occurrence = record.effect.occurrence if record.effect else record.triggered or record.rejected_for
    return None if occurrence is None else (occurrence[0], occurrence[1], record.state in AWAITING_OUTCOME)


def _is_new_path_accepted(record: Record, effect: Effect, command: ResolveRecord) -> bool:
    """Return whether the occurrence may leave its recorded path after an operator's decision about the record."""
    if record.holds_whole_path:
        # The record itself asks for permission to leave the path, and only FAILED declines.
        return command.resolution is not Resolution.FAILED
    if command.resolution is Resolution.RETRY and effect.placement.stands_for:
        # The effect was held because it may repeat an earlier one. The operator lets it run, and may accept the path.
        return command.new_path
    return effect.cleared  # The decision is not about the path.


def _takes_report(record: Record, command: CompleteRecord | FailRecord) -> bool:
    """Return whether the attempt's owner can still report its outcome."""
    is_late_outcome = record.orphaned and bool(command.lost_session)
    return record.state is RecordState.IN_PROGRESS or is_late_outcome


def without_extension(record: Record) -> Record:
    if not record.extended:
        return record
    return replace(record, retention_ms=RETENTION_DEFAULT_MS, extended=False, counted_until_ms=0)


def reject_other_payload() -> Rejected:
    return reject(Reason.RECORD_MISMATCH, "the key was used before, for another payload (the fingerprints differ)")


def _not_found(key: str) -> Rejected:
    return reject(Reason.RECORD_NOT_FOUND, f"nothing is known of the key {key}")


def _attempt_stale(record: Record, attempt: int) -> Rejected:
    return reject(
        Reason.ATTEMPT_STALE,
        f"attempt {attempt} is not the current one, which is {record.attempt}",
        attempt=record.attempt,
        state=record.state.name,
    )


def _not_running(record: Record) -> Rejected:
    return reject(
        Reason.RECORD_NOT_RUNNING,
        f"attempt {record.attempt} is over: the record is {record.state.name}",
        attempt=record.attempt,
        state=record.state.name,
    )
