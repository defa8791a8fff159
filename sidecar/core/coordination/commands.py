"""The commands for sessions, leases, idempotency records, switches and quotas."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Self

import msgspec
from msgspec.structs import replace

from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.commands import Command, RequestKey
from sidecar.core.kernel.field_bounds import (
    Actor,
    Bound,
    Error,
    Info,
    JobName,
    Key,
    Metadata,
    Name,
    Payload,
    ReasonText,
    SessionId,
    Tenant,
)
from sidecar.core.kernel.levels import Feature, Since


class OpenSession(Command, frozen=True, tag=10):
    REQUIRED = ("tenant", "suffix")

    tenant: Tenant
    # The random end of the new session's id, chosen by the proposing sidecar. A retry may have another suffix and still
    # counts as the same request.
    suffix: Info
    agent: Info = ""
    version: Info = ""
    host: Info = ""
    labels: tuple[tuple[str, str], ...] = ()
    ttl_ms: Annotated[int, Bound(bounds.TTL_MIN_MS, bounds.TTL_MAX_MS)] = bounds.TTL_DEFAULT_MS
    disconnect_grace_ms: Annotated[int, Bound(0, bounds.TTL_MAX_MS)] = bounds.DISCONNECT_GRACE_DEFAULT_MS
    # The stream that carries the session, and the sidecar that serves the stream. Both are empty if unary calls keep
    # the session alive. A retry may have other values and still counts as the same request.
    connection: Name = ""
    node: Name = ""
    # The client's number for the stream that opens the session (see AttachSession). A retry arrives on a new stream
    # with a higher number, and still counts as the same request.
    generation: Annotated[int, Bound(0, bounds.COUNT_MAX)] = 1
    # True if the caller has at least the operator role. Agents cannot use such a session.
    of_operator: Annotated[bool, Since(Feature.OPERATOR_RIGHTS)] = False

    def normalized(self) -> Self:
        return replace(self, suffix="", connection="", node="", generation=1, of_operator=False)

    def problem(self) -> str | None:
        if self.disconnect_grace_ms > self.ttl_ms:
            return "disconnect_grace_ms must be at most ttl_ms"
        return bounds.labels_problem(self.labels, bounds.LABELS_MAX)


class RenewSessions(Command, frozen=True, tag=11):
    """Renew a batch of sessions. A session that has already ended stays ended, and is listed in the result."""

    REPEATABLE = True

    sessions: tuple[str, ...]
    # For each session, the stream on which its keepalive arrived, or "" for a unary call. The tuple may also be empty.
    #
    # A keepalive is ignored if its stream no longer carries the session. Otherwise a late keepalive could extend a
    # deadline that was shortened because the stream broke. A unary call always renews the session, because it proves
    # that the agent is alive.
    connections: tuple[str, ...] = ()

    def problem(self) -> str | None:
        if self.connections and len(self.connections) != len(self.sessions):
            return "connections must be empty or as many as sessions"
        return None


class AttachSession(Command, frozen=True, tag=12):
    """Move a session to a new stream, and renew it. A later detach of the previous stream has no effect."""

    REPEATABLE = True
    REQUIRED = ("connection",)

    tenant: Tenant
    session: SessionId
    connection: Name
    node: Name
    # The client numbers the streams of a session, starting at 1 for the stream that opened it. An attach with an
    # outdated number is rejected, because it would move the session back to a dead stream. 0 skips this check.
    generation: Annotated[int, Bound(0, bounds.COUNT_MAX)] = 0


class DetachSession(Command, frozen=True, tag=13):
    """Report a broken stream, which shortens the session's deadline to its disconnect grace period.

    The command has no effect if another stream has attached in the meantime.
    """

    REPEATABLE = True

    session: SessionId
    connection: Name
    # True if the agent may not have noticed that the stream ended. Such an agent relies on its leases until its TTL has
    # passed, so the session's deadline is not shortened. The session receives no more work.
    agent_unaware: Annotated[bool, Since(Feature.LOST_WORKERS)] = False
    # True if the sidecar cannot shorten the session yet. The session receives no more work, and a later detach counts
    # the grace period from this one.
    provisional: Annotated[bool, Since(Feature.PROVISIONAL_DETACH)] = False


class CloseSession(Command, frozen=True, tag=14):
    tenant: Tenant
    session: SessionId
    # True if the session has expired by its client's clock. Cluster time stops in an outage, so only the client knows.
    expired: Annotated[bool, Since(Feature.EXPIRED_TERMS)] = False

    def normalized(self) -> Self:
        return replace(self, expired=False)


class StallCause(IntEnum):
    MISSED_HEARTBEAT = 1
    BLOCKED_LOOP = 2
    IGNORED_STOP = 3


class ReportedStall(msgspec.Struct, frozen=True, array_like=True):
    cause: StallCause
    lease: str = ""  # empty if the stall concerns the session's jobs
    job: str = ""
    detail: str = ""
    duration_ms: int = 0


class ReportStalls(Command, frozen=True, tag=115):
    LEVEL = Feature.STALLS

    tenant: Tenant
    session: SessionId
    stalls: tuple[ReportedStall, ...] = ()

    def problem(self) -> str | None:
        if len(self.stalls) > bounds.STALLS_MAX:
            return f"stalls must be at most {bounds.STALLS_MAX}"
        texts = (
            ("lease", 0, bounds.NAME_BYTES_MAX),
            ("job", 0, bounds.JOB_NAME_BYTES_MAX),
            ("detail", 0, bounds.STALL_DETAIL_BYTES_MAX),
        )
        numbers = (("duration_ms", 0, bounds.STEP_DURATION_MAX_MS),)
        for each in self.stalls:
            if found := bounds.texts_problem(each, "stalls.", texts) or bounds.numbers_problem(
                each, "stalls.", numbers
            ):
                return found
        return None


class SetUnreachableNodes(Command, frozen=True, tag=15):
    """Set the nodes that the leader has lost contact with.

    Sessions on these nodes receive no work, because the work could not reach them. Their deadlines are not shortened,
    because an agent on a partitioned node still relies on its leases.
    """

    LEVEL = Feature.LOST_WORKERS
    REPEATABLE = True
    IS_DUTY = True

    nodes: tuple[str, ...]

    def problem(self) -> str | None:
        each_fits = (bounds.fits(node, 1, bounds.NAME_BYTES_MAX) for node in self.nodes)
        valid = len(self.nodes) <= bounds.NODES_MAX and all(each_fits)
        return None if valid else f"nodes must be at most {bounds.NODES_MAX} names"


class ElectionSpec(msgspec.Struct, frozen=True, array_like=True):
    owner: str = ""
    runbook_url: str = ""


_ELECTION: tuple[bounds.Check, ...] = (
    ("owner", 0, bounds.OWNER_BYTES_MAX),
    ("runbook_url", 0, bounds.RUNBOOK_BYTES_MAX),
)


class TermEnd(IntEnum):
    """The reason why a term ended. A holder can report those up to SHUTDOWN."""

    NONE = 0
    RETURNED = 1
    FAILED = 2
    STALLED = 3
    NOT_STARTED = 4
    SHUTDOWN = 5
    RELEASED = 6
    SESSION_EXPIRED = 7
    TRANSFERRED = 8
    OPERATOR = 9
    SWITCHED_OFF = 10


class RetireElection(Command, frozen=True, tag=116):
    LEVEL = Feature.ELECTIONS
    REQUIRED = ("tenant", "name", "actor", "reason")

    tenant: Tenant
    name: Name
    actor: Actor
    reason: ReasonText


class CheckpointLease(Command, frozen=True, tag=119):
    LEVEL = Feature.LEASE_CHECKPOINTS
    REQUIRED = ("tenant", "name", "session")

    tenant: Tenant
    name: Name
    session: SessionId
    token: int
    sequence: Annotated[int, Bound(1, bounds.SEQUENCE_MAX)]
    state: Annotated[bytes, Bound(0, bounds.LEASE_CHECKPOINT_BYTES_MAX)]


class AcquireLease(Command, frozen=True, tag=20):
    REQUIRED = ("tenant", "name")

    tenant: Tenant
    name: Name
    session: SessionId
    capacity: Annotated[int, Bound(1, bounds.CAPACITY_MAX)] = 1
    # How long the caller stays queued, counted from the batch's timestamp. 0 tries once without queueing.
    wait_ms: Annotated[int, Bound(0, bounds.WAIT_MAX_MS)] = 0
    priority: Annotated[int, Bound(bounds.PRIORITY_MIN, bounds.PRIORITY_MAX)] = 0
    lock_delay_ms: Annotated[int, Bound(0, bounds.LOCK_DELAY_MAX_MS)] = 0
    metadata: Metadata = ""
    # A name for this call, so that CancelWait undoes only this call's wait or grant. Required when wait_ms > 0.
    #
    # A retry has a new ``waiter`` and a smaller ``wait_ms``, but still counts as the same request. It takes over the
    # original call's queue position, or shares its grant.
    waiter: Name = ""
    # Sidecars omit the fields of ELECTIONS below its level, which can rise between a request and its retry.
    election: Annotated[ElectionSpec | None, Since(Feature.ELECTIONS)] = None
    steps_down: Annotated[bool, Since(Feature.ELECTIONS)] = False

    def normalized(self) -> Self:
        return replace(self, wait_ms=0, waiter="", election=None, steps_down=False)

    def problem(self) -> str | None:
        if self.election is not None and (found := bounds.texts_problem(self.election, "election.", _ELECTION)):
            return found
        return "waiter is required when wait_ms is over 0" if self.wait_ms and not self.waiter else None


class CancelWait(Command, frozen=True, tag=21):
    """Remove a waiter from the queue, or release the lease if that waiter has been granted it in the meantime.

    The cached result of the cancelled request is dropped too, so that a retry runs again, unless it has ``timed_out``.
    """

    REPEATABLE = True

    tenant: Tenant
    name: Name
    session: SessionId
    waiter: Name
    # Set if an agent has cancelled this stream operation, and so wants the grant of none of its tries.
    request: Annotated[RequestKey | None, Since(Feature.SHARED_GRANTS)] = None
    # Set if the call's deadline has ended the wait. The caller gets a rejection, which every other try must get too.
    timed_out: Annotated[bool, Since(Feature.FINAL_ANSWERS)] = False


class CancelWaits(Command, frozen=True, tag=120):
    """Remove waiters of a session from their queues. It releases nothing, and their requests stay rejected."""

    LEVEL = Feature.FAMILIES
    REPEATABLE = True

    tenant: Tenant
    session: SessionId
    waits: tuple[tuple[str, str], ...]  # the names of each lease and its waiter

    def problem(self) -> str | None:
        is_valid = len(self.waits) <= bounds.CANCELLED_WAITS_MAX
        return None if is_valid else f"waits must be at most {bounds.CANCELLED_WAITS_MAX}"


class ReleaseLease(Command, frozen=True, tag=22):
    tenant: Tenant
    name: Name
    token: int
    # Empty if an operator releases the lease. The operator must then give an actor and a reason.
    session: SessionId = ""
    actor: Actor = ""
    reason: ReasonText = ""
    end: Annotated[TermEnd, Since(Feature.ELECTIONS)] = TermEnd.NONE
    error: Annotated[str, Bound(0, bounds.TERM_ERROR_BYTES_MAX), Since(Feature.ELECTIONS)] = ""
    # True if the holder has stopped because its session was about to expire. Older releases reject that ``end``.
    expired: Annotated[bool, Since(Feature.EXPIRED_TERMS)] = False

    def normalized(self) -> Self:
        return replace(self, end=TermEnd.NONE, error="", expired=False)

    def problem(self) -> str | None:
        if self.end > TermEnd.SHUTDOWN:
            return "end must be one that a holder can report"
        return bounds.operator_problem(self.session, self.actor, self.reason)


class TransferLease(Command, frozen=True, tag=23):
    tenant: Tenant
    name: Name
    token: int
    to_session: SessionId
    session: SessionId = ""
    actor: Actor = ""
    reason: ReasonText = ""
    stop_timeout_ms: Annotated[int, Bound(0, bounds.STOP_TIMEOUT_MAX_MS), Since(Feature.ELECTIONS)] = 0

    def normalized(self) -> Self:
        return replace(self, stop_timeout_ms=0)

    def problem(self) -> str | None:
        return bounds.operator_problem(self.session, self.actor, self.reason)


class OwnerLoss(IntEnum):
    RETRY = 1
    UNKNOWN = 2


class Placement(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """The place of an effect in its handler (progress.py). Only clients interpret ``key_definition`` and ``inside``."""

    decorated: bool = False
    key_definition: str = ""
    inside: str = ""
    # If the effect is held without having started, the key of the earlier effect that it may repeat.
    stands_for: str = ""
    # Digests of the call's arguments, which only clients compare.
    arguments: Annotated[str, Since(Feature.LOST_ANSWERS)] = ""
    # True if the effect may depend on a step result or a journal that is gone (steps.py).
    after_loss: Annotated[bool, Since(Feature.LOST_ANSWERS)] = False
    # True if the record is no effect, but asks whether the occurrence may leave its recorded path.
    whole_path: Annotated[bool, Since(Feature.LOST_ANSWERS)] = False
    job_scope: Annotated[bool, Since(Feature.JOB_SCOPE)] = False
    # Digests of the call's inputs by their names, which only clients compare.
    inputs: Annotated[str, Since(Feature.FIRST_TRIES)] = ""


NO_PLACEMENT = Placement()


_PLACEMENT: tuple[bounds.Check, ...] = (
    ("key_definition", 0, bounds.KEY_DEFINITION_BYTES_MAX),
    ("inside", 0, bounds.INSIDE_BYTES_MAX),
    ("stands_for", 0, bounds.KEY_BYTES_MAX),
    ("arguments", 0, bounds.ARGUMENT_DIGESTS_BYTES_MAX),
    ("inputs", 0, bounds.INPUT_DIGESTS_BYTES_MAX),
)


class BeginRecord(Command, frozen=True, tag=30):
    REQUIRED = ("tenant", "key")
    NAMES_RECORD = True

    tenant: Tenant
    key: Key
    session: SessionId
    fingerprint: Annotated[bytes, bounds.RECORD_FINGERPRINT] = b""
    owner_loss: OwnerLoss = OwnerLoss.RETRY
    retention_ms: Annotated[int, Bound(bounds.RETENTION_MIN_MS, bounds.RETENTION_MAX_MS)] = bounds.RETENTION_DEFAULT_MS
    # An optional lease whose fencing token must be current both when the attempt begins and when it completes.
    fence_lease: Name = ""
    fence_token: int = 0
    # True if the caller chose no retention. The record is then kept longer if the table has plenty of capacity. This
    # field is ignored when a retry is compared with the original request.
    keep_long: Annotated[bool, Since(Feature.LONG_RETENTION)] = False
    # A readable name for the work. Operators see it if a run of a job began the record (see progress.py).
    name: Annotated[str, Since(Feature.EFFECTS), Bound(0, bounds.INFO_FIELD_BYTES_MAX)] = ""
    detail: Annotated[str, Since(Feature.EFFECTS), Bound(0, bounds.NAME_BYTES_MAX)] = ""
    placement: Annotated[Placement, Since(Feature.RECORDED_PATHS)] = NO_PLACEMENT
    # True if the caller only wants the known outcome of an effect with job scope, and no new attempt.
    peek: Annotated[bool, Since(Feature.JOB_SCOPE)] = False
    # No round of the request follows this one. Only the fingerprint of its cached result records that (requests.py).
    is_last: Annotated[bool, Since(Feature.FINAL_ANSWERS)] = False

    def normalized(self) -> Self:
        # A request lacks its inputs below their feature level, which may rise before the retry.
        return replace(self, keep_long=False, placement=replace(self.placement, inputs=""))

    def problem(self) -> str | None:
        if self.peek and not self.placement.job_scope:
            return "peek needs placement.job_scope"
        # ``whole_path`` asks an operator whether one occurrence may leave its recorded path (records.py). So it must
        # name the earlier effect that may be repeated, and cannot be shared with other occurrences.
        may_hold_path = bool(self.placement.stands_for) and not self.placement.job_scope
        if self.placement.whole_path and not may_hold_path:
            return "placement.whole_path needs stands_for, and excludes job_scope"
        return bounds.texts_problem(self.placement, "placement.", _PLACEMENT)


class CompleteRecord(Command, frozen=True, tag=31):
    NAMES_RECORD = True

    tenant: Tenant
    key: Key
    session: SessionId
    attempt: int
    result: Payload = b""
    # For a late outcome, the earlier session that began the attempt (late_outcomes.py).
    lost_session: Annotated[SessionId, Since(Feature.LATE_OUTCOMES)] = ""


class FailRecord(Command, frozen=True, tag=32):
    NAMES_RECORD = True

    tenant: Tenant
    key: Key
    session: SessionId
    attempt: int
    retryable: bool
    error: Error = ""
    # True if the work was done but its result cannot be stored. ``error`` explains why.
    took_effect: Annotated[bool, Since(Feature.LARGE_RESULTS)] = False
    # True if the caller does not know whether the effect happened.
    in_doubt: Annotated[bool, Since(Feature.EFFECTS)] = False
    # True if no attempt at the effect can have happened. It counts only if the record becomes retryable.
    rejected: Annotated[bool, Since(Feature.RECORDED_PATHS)] = False
    # For a late outcome, the earlier session that began the attempt (late_outcomes.py).
    lost_session: Annotated[SessionId, Since(Feature.LATE_OUTCOMES)] = ""
    # True if a sidecar takes back an attempt that it could not deliver. That is rejected for a shared grant.
    is_undo: Annotated[bool, Since(Feature.SHARED_GRANTS)] = False

    def problem(self) -> str | None:
        # An agent that never learned its attempt's number cannot have started the effect (late_outcomes.py).
        is_only_retryable = self.retryable and not self.took_effect and not self.in_doubt
        is_late_without_attempt = bool(self.lost_session) and not self.attempt
        if is_late_without_attempt and not is_only_retryable:
            return "a late outcome without its attempt can only be retryable"
        return None


class Resolution(IntEnum):
    COMPLETED = 1
    FAILED = 2
    RETRY = 3
    FORGET = 4


class ResolveRecord(Command, frozen=True, tag=33):
    REQUIRED = ("actor", "reason")
    NAMES_RECORD = True

    tenant: Tenant
    key: Key
    attempt: int
    resolution: Resolution
    result: Payload = b""
    error: Error = ""
    actor: Actor = ""
    reason: ReasonText = ""
    new_path: Annotated[bool, Since(Feature.RECORDED_PATHS)] = False
    stopped_before: Annotated[bool, Since(Feature.RESTORE_ANSWERS)] = False


class SwitchMode(IntEnum):
    """Switch modes, from the weakest to the strongest."""

    PAUSE = 1
    DRAIN = 2
    KILL = 3


class SetSwitch(Command, frozen=True, tag=60):
    """Pause, drain or kill a job, a whole tenant (``job`` is empty), or the fleet (``tenant`` is empty too)."""

    mode: SwitchMode
    REQUIRED = ("actor", "reason")

    actor: Actor
    reason: ReasonText
    tenant: Tenant = ""
    job: JobName = ""
    # 0 keeps the switch active until it is cleared.
    expires_after_ms: Annotated[int, Bound(0, bounds.SWITCH_EXPIRY_MAX_MS)] = 0
    # The id of an active switch. If set, the command only replaces that switch's reason.
    reason_for: Annotated[Name, Since(Feature.SWITCH_REASONS)] = ""

    def problem(self) -> str | None:
        if self.job and not self.tenant:
            return "a job's switch must name its tenant"
        if 0 < self.expires_after_ms < bounds.SWITCH_EXPIRY_MIN_MS:
            return f"expires_after_ms must be 0, or {bounds.SWITCH_EXPIRY_MIN_MS} to {bounds.SWITCH_EXPIRY_MAX_MS}"
        return None


class ClearSwitch(Command, frozen=True, tag=61):
    REQUIRED = ("switch", "actor", "reason")

    # The tenant that the switch belongs to. Empty for a fleet switch.
    tenant: Tenant
    switch: Name
    actor: Actor
    reason: ReasonText


class SetQuotas(Command, frozen=True, tag=80):
    """Set a tenant's quotas. Tenant "" sets the default quotas for tenants that have none of their own."""

    LEVEL = Feature.QUOTAS
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    # (kind, maximum) pairs, with kinds from tenants.KINDS. If empty, the tenant falls back to the default quotas.
    most: tuple[tuple[str, int], ...]
    actor: Actor
    reason: ReasonText

    def problem(self) -> str | None:
        # ``self.most`` has the quotas, as (kind of resource, maximum) pairs.
        each_valid = (
            bounds.fits(kind, 1, bounds.NAME_BYTES_MAX) and 0 <= most <= bounds.COUNT_MAX for kind, most in self.most
        )
        valid = len(self.most) <= bounds.QUOTAS_MAX and all(each_valid)
        return None if valid else f"most must be at most {bounds.QUOTAS_MAX} kinds, each with a number from 0 on"


class SetClusterIdentity(Command, frozen=True, tag=4):
    """Give the cluster its identity, unless it has one. See restored.py."""

    LEVEL = Feature.SAFE_RESTORE
    REPEATABLE = True
    IS_DUTY = True
    REQUIRED = ("identity",)

    identity: Name
