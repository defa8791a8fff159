"""The commands of the state machine, and the request that carries a command through the log.

Tags are written to the log and to snapshots, so a tag is never reused and never changes its meaning. Structs are
encoded as arrays, so a field is never moved or removed. A new field goes last and has a default.

Times are integer milliseconds. The ``*_ms`` fields of commands are durations, and those of stored rows are cluster
times, unless a comment states otherwise.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, ClassVar

import msgspec

from sidecar.core.extensions.budgets.windows import UTC, Offsets
from sidecar.core.jobs.specification import Decision, HookTargets, JobSpec
from sidecar.core.kernel.costs import NOTHING, BudgetSpec, Cost
from sidecar.core.kernel.field_bounds import (
    CAPACITY_MAX,
    COUNT_MAX,
    DISCONNECT_GRACE_DEFAULT_MS,
    HOLD_MAX_MS,
    INFO_FIELD_BYTES_MAX,
    KEPT_BYTES_MAX,
    LOCK_DELAY_MAX_MS,
    NAME_BYTES_MAX,
    NOT_KEPT_BYTES_MAX,
    PRIORITY_MAX,
    PRIORITY_MIN,
    RAISE_MAX_MS,
    RAISE_MIN_MS,
    RETENTION_DEFAULT_MS,
    RETENTION_MAX_MS,
    RETENTION_MIN_MS,
    RETRY_AFTER_MAX_MS,
    SLOTS_MAX,
    STEP_DURATION_MAX_MS,
    SWITCH_EXPIRY_MAX_MS,
    TOKEN_EXPIRY_MAX_MS,
    TRACEPARENT_BYTES,
    TTL_DEFAULT_MS,
    TTL_MAX_MS,
    TTL_MIN_MS,
    TZDATA_BYTES_MAX,
    WAIT_MAX_MS,
    Actor,
    Bound,
    Checkpoint,
    Detail,
    Error,
    Fingerprint,
    Info,
    JobName,
    Key,
    Metadata,
    Name,
    Outcome,
    Payload,
    SessionId,
    Tenant,
    Why,
)
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.levels import LEVEL, Becomes, Since


class Limits(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """Limits on the size of the replicated state.

    ``SetLimits`` carries them through the log, so they are equal on all nodes. No node ever evicts or rejects anything
    because of its own configuration.
    """

    sessions_max: int = 20_000
    sessions_per_tenant_max: int = 20_000
    # The most lease names in use. The same maximum applies separately to the total number of lease holders.
    leases_max: int = 200_000
    waiters_per_lease_max: int = 10_000
    records_max: int = 1_000_000
    # The total size of all idempotency records: keys, fingerprints, results and errors, plus a reserve for each attempt
    # that has no outcome yet.
    record_bytes_max: int = 256 * 1024 * 1024
    requests_max: int = 200_000
    # How long the result of a unary request is cached. A full cache may evict a result sooner, but only once the result
    # is ``request_retention_min_ms`` old.
    request_retention_ms: int = 300_000
    request_retention_min_ms: int = 30_000
    events_max: int = 10_000
    waiters_max: int = 200_000
    # The most operations per stream whose results the client has not acknowledged.
    stream_requests_max: int = 10_000
    jobs_max: int = 20_000
    # The total size of the specifications of all retained job revisions, and of the payloads, checkpoints, results and
    # errors of occurrences.
    job_bytes_max: int = 256 * 1024 * 1024
    job_revisions_max: int = 20
    # The most occurrences of all jobs, including finished ones. At this limit, new ones are recorded as missed.
    occurrences_max: int = 500_000
    # The most runs that the whole fleet may start in any one second. A node can apply about 2,000.
    starts_per_second_max: Annotated[int, Becomes(3, 2_000)] = 200
    switches_max: int = 10_000
    # The total size of the results, keys and names of all stored steps.
    step_bytes_max: Annotated[int, Since(3)] = 64 * 1024 * 1024


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    """The timestamp that the leader gives a batch: monotonic cluster time, and UTC wall time."""

    cluster_ms: int
    wall_ms: int


class _Command(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    # The feature level that introduced the command. A cluster below that level does not accept it (see levels.py).
    LEVEL: ClassVar[int] = 1
    # True if applying the command twice is harmless. The proposer may then propose the command again when it cannot
    # tell whether the first proposal was applied, even without a request key.
    REPEATABLE: ClassVar[bool] = False
    # True if the command adds rows. Only such commands are rejected when the state is full or the node is overloaded.
    # The other commands finish existing work, so they must still be accepted.
    GROWS: ClassVar[bool] = False
    # True if a background task of the leader proposes the command. Such a command is accepted even when the cluster is
    # overloaded, because schedules would otherwise stall.
    IS_DUTY: ClassVar[bool] = False
    # The names of the string fields that must not be empty. Session ids need not be listed, because the command's
    # handler rejects any session, fencing token or attempt that does not exist.
    REQUIRED: ClassVar[tuple[str, ...]] = ()


class Tick(_Command, frozen=True, tag=1):
    """Advance time, so that every deadline at or before the batch's timestamp expires."""

    REPEATABLE = True


class SetLimits(_Command, frozen=True, tag=2):
    """Replace the limits. A new leader proposes this if its configured limits differ from the replicated ones."""

    REPEATABLE = True

    limits: Limits


class SetLevel(_Command, frozen=True, tag=3):
    """Raise the cluster's feature level from this log entry on. A level that is not higher changes nothing.

    The leader proposes this once every voter has reported that it supports the level, or when an operator requests it.
    The command itself belongs to level 1, so every release can read it.
    """

    REPEATABLE = IS_DUTY = True
    REQUIRED = ("release", "actor")

    level: Annotated[int, Bound(1, LEVEL)]
    # The first release that supports the level.
    release: Info
    actor: Actor
    reason: Why = ""


class OpenSession(_Command, frozen=True, tag=10):
    GROWS = True
    REQUIRED = ("tenant", "suffix")

    tenant: Tenant
    # The random end of the new session's id, chosen by the proposing sidecar. A retry may have another suffix and still
    # counts as the same request.
    suffix: Info
    agent: Info = ""
    version: Info = ""
    host: Info = ""
    labels: tuple[tuple[str, str], ...] = ()
    ttl_ms: Annotated[int, Bound(TTL_MIN_MS, TTL_MAX_MS)] = TTL_DEFAULT_MS
    disconnect_grace_ms: Annotated[int, Bound(0, TTL_MAX_MS)] = DISCONNECT_GRACE_DEFAULT_MS
    # The stream that carries the session, and the sidecar that serves the stream. Both are empty if unary calls keep
    # the session alive. A retry may have other values and still counts as the same request.
    connection: Name = ""
    node: Name = ""
    # The client's number for the stream that opens the session (see AttachSession). A retry arrives on a new stream
    # with a higher number, and still counts as the same request.
    generation: Annotated[int, Bound(0, COUNT_MAX)] = 1
    # True if the caller has at least the operator role. Agents cannot use such a session.
    of_operator: Annotated[bool, Since(3)] = False


class RenewSessions(_Command, frozen=True, tag=11):
    """Renew a batch of sessions. A session that has already ended stays ended, and is listed in the result."""

    REPEATABLE = True

    sessions: tuple[str, ...]
    # For each session, the stream on which its keepalive arrived, or "" for a unary call. The tuple may also be empty.
    #
    # A keepalive is ignored if its stream no longer carries the session. Otherwise a late keepalive could extend a
    # deadline that was shortened because the stream broke. A unary call always renews the session, because it proves
    # that the agent is alive.
    connections: tuple[str, ...] = ()


class AttachSession(_Command, frozen=True, tag=12):
    """Move a session to a new stream, and renew it. A later detach of the previous stream has no effect."""

    REPEATABLE = True
    REQUIRED = ("connection",)

    tenant: Tenant
    session: SessionId
    connection: Name
    node: Name
    # The client numbers the streams of a session, starting at 1 for the stream that opened it. An attach with an
    # outdated number is rejected, because it would move the session back to a dead stream. 0 skips this check.
    generation: Annotated[int, Bound(0, COUNT_MAX)] = 0


class DetachSession(_Command, frozen=True, tag=13):
    """Report a broken stream, which shortens the session's deadline to its disconnect grace period.

    The command has no effect if another stream has attached in the meantime.
    """

    REPEATABLE = True

    session: SessionId
    connection: Name
    # True if the agent may not have noticed that the stream ended. Such an agent relies on its leases until its TTL has
    # passed, so the session's deadline is not shortened. The session receives no more work.
    agent_unaware: Annotated[bool, Since(2)] = False


class CloseSession(_Command, frozen=True, tag=14):
    tenant: Tenant
    session: SessionId


class SetNodesAway(_Command, frozen=True, tag=15):
    """Set the nodes that the leader has lost contact with.

    Sessions on these nodes receive no work, because the work could not reach them. Their deadlines are not shortened,
    because an agent on a partitioned node still relies on its leases.
    """

    LEVEL = 2
    REPEATABLE = IS_DUTY = True

    nodes: tuple[str, ...]


class AcquireLease(_Command, frozen=True, tag=20):
    GROWS = True
    REQUIRED = ("tenant", "name")

    tenant: Tenant
    name: Name
    session: SessionId
    capacity: Annotated[int, Bound(1, CAPACITY_MAX)] = 1
    # How long the caller stays queued, counted from the batch's timestamp. 0 tries once without queueing.
    wait_ms: Annotated[int, Bound(0, WAIT_MAX_MS)] = 0
    priority: Annotated[int, Bound(PRIORITY_MIN, PRIORITY_MAX)] = 0
    lock_delay_ms: Annotated[int, Bound(0, LOCK_DELAY_MAX_MS)] = 0
    metadata: Metadata = ""
    # A name for this call, so that CancelWait undoes only this call's wait or grant. Required when wait_ms > 0.
    #
    # A retry has a new ``waiter`` and a smaller ``wait_ms``, but still counts as the same request. It takes over the
    # original call's queue position or grant.
    waiter: Name = ""


class CancelWait(_Command, frozen=True, tag=21):
    """Remove a waiter from the queue, or release the lease if that waiter has been granted it in the meantime.

    The cached result of the cancelled request is dropped too, so a retry counts as a new request.
    """

    REPEATABLE = True

    tenant: Tenant
    name: Name
    session: SessionId
    waiter: Name


class ReleaseLease(_Command, frozen=True, tag=22):
    tenant: Tenant
    name: Name
    token: int
    # Empty if an operator releases the lease. The operator must then give an actor and a reason.
    session: SessionId = ""
    actor: Actor = ""
    reason: Why = ""


class TransferLease(_Command, frozen=True, tag=23):
    tenant: Tenant
    name: Name
    token: int
    to_session: SessionId
    session: SessionId = ""
    actor: Actor = ""
    reason: Why = ""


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


NO_PLACEMENT = Placement()


class BeginRecord(_Command, frozen=True, tag=30):
    GROWS = True
    REQUIRED = ("tenant", "key")

    tenant: Tenant
    key: Key
    session: SessionId
    fingerprint: Fingerprint = b""
    owner_loss: OwnerLoss = OwnerLoss.RETRY
    retention_ms: Annotated[int, Bound(RETENTION_MIN_MS, RETENTION_MAX_MS)] = RETENTION_DEFAULT_MS
    # An optional lease whose fencing token must be current both when the attempt begins and when it completes.
    fence_lease: Name = ""
    fence_token: int = 0
    # True if the caller chose no retention. The record is then kept longer if the table has plenty of capacity. This
    # field is ignored when a retry is compared with the original request.
    keep_long: Annotated[bool, Since(2)] = False
    # A readable name for the work. Operators see it if a run of a job began the record (see progress.py).
    name: Annotated[str, Since(3), Bound(0, INFO_FIELD_BYTES_MAX)] = ""
    detail: Annotated[str, Since(3), Bound(0, NAME_BYTES_MAX)] = ""
    placement: Annotated[Placement, Since(4)] = NO_PLACEMENT


class CompleteRecord(_Command, frozen=True, tag=31):
    tenant: Tenant
    key: Key
    session: SessionId
    attempt: int
    result: Payload = b""


class FailRecord(_Command, frozen=True, tag=32):
    tenant: Tenant
    key: Key
    session: SessionId
    attempt: int
    retryable: bool
    error: Error = ""
    # True if the work was done but its result cannot be stored. ``error`` explains why.
    took_effect: Annotated[bool, Since(2)] = False
    # True if the caller does not know whether the effect happened.
    in_doubt: Annotated[bool, Since(3)] = False
    # True if no attempt at the effect can have happened. It counts only if the record becomes retryable.
    rejected: Annotated[bool, Since(4)] = False


class Resolution(IntEnum):
    COMPLETED = 1
    FAILED = 2
    RETRY = 3
    FORGET = 4


class ResolveRecord(_Command, frozen=True, tag=33):
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    key: Key
    attempt: int
    resolution: Resolution
    result: Payload = b""
    error: Error = ""
    actor: Actor = ""
    reason: Why = ""
    new_path: Annotated[bool, Since(4)] = False


# ---- jobs


class JobDefinition(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    tenant: str
    name: str
    spec: JobSpec
    # -1 applies unconditionally, 0 requires that the job does not exist, and n requires that it is at revision n.
    expected_revision: int = -1
    # The file that defines the job.
    source: Annotated[str, Since(2)] = ""


class ApplyJobs(_Command, frozen=True, tag=40):
    """Create or update jobs atomically. A job that already has the given specification is left unchanged."""

    GROWS = True

    jobs: tuple[JobDefinition, ...]
    REQUIRED = ("actor",)

    actor: Actor
    reason: Why = ""


class DeleteJob(_Command, frozen=True, tag=41):
    REQUIRED = ("tenant", "name", "actor", "reason")

    tenant: Tenant
    name: JobName
    actor: Actor
    reason: Why
    # If True, running or restarted agents cannot create the job again from a definition that the cluster has already
    # seen (see tombstones.py).
    blocks_definitions: Annotated[bool, Since(3)] = False


class RollbackJob(_Command, frozen=True, tag=42):
    """Create a new revision of a job from the specification of an earlier, retained revision."""

    REQUIRED = ("tenant", "name", "actor", "reason")

    tenant: Tenant
    name: JobName
    # 0 means the revision before the current one.
    to_revision: Annotated[int, Bound(0, COUNT_MAX)]
    actor: Actor
    reason: Why


class Due(msgspec.Struct, frozen=True, array_like=True):
    """An occurrence to create. Times are UTC wall milliseconds."""

    due_ms: int
    catch_up: bool = False


class Missed(msgspec.Struct, frozen=True, array_like=True):
    """A range of consecutive due times that are not run, with the reason."""

    first_due_ms: int
    last_due_ms: int
    count: int
    reason: str


class Settlement(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The scheduler's decision on which of a job's due times run and which are missed.

    It covers the due times after ``settled_ms``, up to and including ``through_ms``. ``next_due_ms`` is the job's next
    due time, or 0 if the job will never be due again.

    The decision is ignored unless the job's ``revision`` and ``settled_ms`` still equal those given here. Each due time
    is therefore handled exactly once, despite leader changes and repeated proposals.
    """

    tenant: str
    name: str
    revision: int
    settled_ms: int
    through_ms: int
    next_due_ms: int
    due: tuple[Due, ...] = ()
    missed: tuple[Missed, ...] = ()
    failed: Annotated[bool, Since(3)] = False  # True if the leader cannot compute the schedule


class SettleDue(_Command, frozen=True, tag=43):
    """Record the leader's decisions on which due times run and which are missed.

    A decision is ignored if its job has changed since the leader computed it.
    """

    REPEATABLE = IS_DUTY = True

    settlements: tuple[Settlement, ...]


class SetTzdata(_Command, frozen=True, tag=44):
    """Record the version of the time zone database that the leader uses to compute due times.

    When the version changes, the leader recomputes every job's next due time. Due times that the leader has already
    processed do not change.
    """

    REPEATABLE = IS_DUTY = True
    REQUIRED = ("version",)

    version: Annotated[str, Bound(0, TZDATA_BYTES_MAX)]


class TriggerJob(_Command, frozen=True, tag=45):
    GROWS = True
    REQUIRED = ("tenant", "name", "actor", "reason")

    tenant: Tenant
    name: JobName
    actor: Actor
    reason: Why
    # None uses the job's payload. A trigger with its own payload is always queued, regardless of the overlap policy.
    payload: bytes | None = None
    # True to run one attempt even though the job is paused.
    despite_pause: Annotated[bool, Since(2)] = False
    # The caller's W3C trace context.
    traceparent: Annotated[str, Since(2), Bound(0, TRACEPARENT_BYTES)] = ""
    # True if the caller's role applies to all tenants, which ``despite_pause`` needs during a pause of the fleet.
    for_fleet: Annotated[bool, Since(3)] = False


class BackfillJob(_Command, frozen=True, tag=46):
    """Create occurrences for past due times.

    The due times were computed from the schedule of ``revision``. The command is rejected if the job has changed since.
    """

    GROWS = True
    REQUIRED = ("tenant", "name", "actor", "reason")

    tenant: Tenant
    name: JobName
    revision: int
    due_ms: tuple[int, ...]
    actor: Actor
    reason: Why


class DefineJob(_Command, frozen=True, tag=47):
    """Register a job definition from an agent's code. Among all live sessions, the newest definition wins."""

    LEVEL = 2
    GROWS = True
    REQUIRED = ("tenant", "name")

    tenant: Tenant
    name: JobName
    session: SessionId
    spec: JobSpec
    # True to also overwrite changes that were made to the job outside of the code.
    replaces: bool = False
    # The authenticated identity of the caller, which approvers see.
    identity: Annotated[Why, Since(3)] = ""


class NameCluster(_Command, frozen=True, tag=48):
    """Give the cluster a name, which makes the idempotency keys of occurrences unique across tenants and clusters.

    The leader proposes this once.
    """

    LEVEL = 2
    REPEATABLE = IS_DUTY = True
    REQUIRED = ("cluster",)

    # The name is partly random, so that two clusters that are configured with the same id still get different names.
    cluster: Name


class IdentifyCluster(_Command, frozen=True, tag=4):
    """Give the cluster its identity, unless it has one. See restored.py."""

    LEVEL = 3
    REPEATABLE = IS_DUTY = True
    REQUIRED = ("identity",)

    identity: Name


class ServeJobs(_Command, frozen=True, tag=50):
    """Replace the list of jobs that a session serves. Each entry is a job name, or a prefix followed by ``*``."""

    tenant: Tenant
    session: SessionId
    jobs: tuple[str, ...]
    slots: Annotated[int, Bound(0, SLOTS_MAX)]
    plain_keys: Annotated[bool, Since(2)] = False
    follows_paths: Annotated[bool, Since(4)] = False


class ClaimRun(_Command, frozen=True, tag=51):
    """Assign the next run of these jobs to a session that polls for work. The session needs no free slot."""

    tenant: Tenant
    session: SessionId
    jobs: tuple[str, ...]


class CheckpointRun(_Command, frozen=True, tag=52):
    tenant: Tenant
    session: SessionId
    run: Name
    token: int
    state: Checkpoint


class SaveStep(_Command, frozen=True, tag=59):
    """Store the result of a step, so that later attempts of the same occurrence can reuse it."""

    LEVEL = 3
    REQUIRED = ("key",)

    tenant: Tenant
    session: SessionId
    run: Name
    token: int
    key: Key
    name: Info = ""
    detail: Name = ""
    result: Annotated[bytes, Bound(0, KEPT_BYTES_MAX)] = b""
    # The reason why the step's result could not be stored, or empty.
    not_stored: Annotated[str, Bound(0, NOT_KEPT_BYTES_MAX)] = ""
    duration_ms: Annotated[int, Bound(0, STEP_DURATION_MAX_MS)] = 0


class CompleteRun(_Command, frozen=True, tag=53):
    tenant: Tenant
    session: SessionId
    run: Name
    token: int
    result: Outcome = b""
    # If the run succeeded but its result could not be stored, the reason why.
    not_kept: Annotated[str, Since(2), Bound(0, NOT_KEPT_BYTES_MAX)] = ""
    # The total cost of the run, or None if the worker reported none.
    spent: Annotated[Cost | None, Since(2)] = None
    in_doubt: Annotated[Cost, Since(3)] = NOTHING  # the part of ``spent`` that may not have been billed


class DelaySource(IntEnum):
    """The source of a deferral's delay (deferrals.py). Clients before 0.3.0 do not report it."""

    UNKNOWN = 0
    HANDLER = 1
    PROVIDER = 2
    GUESS = 3


class FailRun(_Command, frozen=True, tag=54):
    tenant: Tenant
    session: SessionId
    run: Name
    token: int
    error: Error
    retryable: bool
    retry_after_ms: Annotated[int, Bound(0, RETRY_AFTER_MAX_MS)] = 0
    # The attempt ended because its worker was stopped, not because the work failed.
    worker_stopped: Annotated[bool, Since(2)] = False
    # True for a deferral: the run did not fail, but an external service asked the run to try again later.
    not_now: Annotated[bool, Since(2)] = False
    spent: Annotated[Cost | None, Since(2)] = None
    # If a budget stopped the run, the amount that the next attempt needs from its budgets. ``not_now`` is then True.
    needed: Annotated[Cost, Since(2)] = NOTHING
    # True if the worker states that the attempt had no effect. Even an at-most-once occurrence may then start again.
    nothing_done: Annotated[bool, Since(3)] = False
    in_doubt: Annotated[Cost, Since(3)] = NOTHING  # the part of ``spent`` that may not have been billed
    delay_source: Annotated[DelaySource, Since(3)] = DelaySource.UNKNOWN


class AcknowledgeInterrupt(_Command, frozen=True, tag=55):
    tenant: Tenant
    session: SessionId
    run: Name
    token: int
    detail: Detail = ""
    spent: Annotated[Cost | None, Since(2)] = None
    in_doubt: Annotated[Cost, Since(3)] = NOTHING  # the part of ``spent`` that may not have been billed


class InterruptRun(_Command, frozen=True, tag=56):
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    run: Name
    actor: Actor
    reason: Why


class DeliverRun(_Command, frozen=True, tag=58):
    """Record that a run is about to be sent to its worker. The worker cannot have started it before this entry."""

    LEVEL = 2
    REPEATABLE = True

    tenant: Tenant
    session: SessionId
    run: Name
    token: int


class OccurrenceResolution(IntEnum):
    SUCCEEDED = 1
    FAILED = 2
    RETRY = 3


class ResolveOccurrence(_Command, frozen=True, tag=57):
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    job: JobName
    due_ms: int
    sequence: int
    attempt: int
    resolution: OccurrenceResolution
    actor: Actor
    reason: Why
    result: Outcome = b""
    error: Error = ""


class RetryOccurrence(_Command, frozen=True, tag=49):
    """Give new attempts to an occurrence that ended without success (see retries.py).

    If ``attempt`` is not None, it must be the number of the occurrence's last attempt.
    """

    LEVEL = 3
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    job: JobName
    due_ms: int
    sequence: int
    actor: Actor
    reason: Why
    attempt: int | None = None
    repeat_at_most_once: bool = False
    nothing_since_backup: bool = False


# ---- switches


class SwitchMode(IntEnum):
    """Switch modes, from the weakest to the strongest."""

    PAUSE = 1
    DRAIN = 2
    KILL = 3


class SetSwitch(_Command, frozen=True, tag=60):
    """Pause, drain or kill a job, a whole tenant (``job`` is empty), or the fleet (``tenant`` is empty too)."""

    mode: SwitchMode
    REQUIRED = ("actor", "reason")

    actor: Actor
    reason: Why
    tenant: Tenant = ""
    job: JobName = ""
    # 0 keeps the switch active until it is cleared.
    expires_after_ms: Annotated[int, Bound(0, SWITCH_EXPIRY_MAX_MS)] = 0
    # The id of an active switch. If set, the command only replaces that switch's reason.
    reason_for: Annotated[Name, Since(2)] = ""


class ClearSwitch(_Command, frozen=True, tag=61):
    REQUIRED = ("switch", "actor", "reason")

    # The tenant that the switch belongs to. Empty for a fleet switch.
    tenant: Tenant
    switch: Name
    actor: Actor
    reason: Why


class SetShares(_Command, frozen=True, tag=80):
    """Set a tenant's quotas. Tenant "" sets the default quotas for tenants that have none of their own."""

    LEVEL = 2
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    # (kind, maximum) pairs, with kinds from tenants.KINDS. If empty, the tenant falls back to the default quotas.
    most: tuple[tuple[str, int], ...]
    actor: Actor
    reason: Why


class SetSharedLimit(_Command, frozen=True, tag=90):
    """Create or change a shared limit (see shared_limits.py). Setting all maximums to 0 removes the limit."""

    LEVEL = 2
    GROWS = True
    REQUIRED = ("name", "actor")

    tenant: Tenant
    name: Name
    actor: Actor
    runs_max: Annotated[int, Bound(0, COUNT_MAX)] = 0
    starts_max: Annotated[int, Bound(0, COUNT_MAX)] = 0
    requests_max: Annotated[int, Bound(0, COUNT_MAX)] = 0
    tokens_max: Annotated[int, Bound(0, COUNT_MAX)] = 0
    # The file that defines the limit.
    source: Name = ""
    reason: Why = ""
    # For a fleet limit, the tenants whose HTTP 429 responses pause the limit for all tenants. "*" means every tenant.
    trusted: tuple[str, ...] = ()


class TakeFromLimit(_Command, frozen=True, tag=92):
    """Take requests and model tokens from a shared limit, queueing for up to ``wait_max_ms`` (see limit_queues.py)."""

    LEVEL = 2
    REQUIRED = ("tenant", "name", "request")

    tenant: Tenant
    name: Name
    # The request id, equal to ``RequestKey.name``.
    request: Name
    requests: Annotated[int, Bound(0, COUNT_MAX)]
    tokens: Annotated[int, Bound(0, COUNT_MAX)]
    # A retry has less time left to wait, so it may have a smaller value here and still count as the same request.
    wait_max_ms: Annotated[int, Bound(0, WAIT_MAX_MS)]
    priority: Annotated[int, Bound(PRIORITY_MIN, PRIORITY_MAX)] = 0
    # The run that makes the request, if any. While that run exists, its job's priority is used instead of ``priority``.
    run: Name = ""


class LeaveLimit(_Command, frozen=True, tag=110):
    """Remove a request from the queue of a shared limit, if it is still waiting."""

    LEVEL = 2
    REPEATABLE = True

    tenant: Tenant
    request: Name


class HoldSharedLimit(_Command, frozen=True, tag=91):
    """Block all runs and requests that need a shared limit for ``for_ms``. A value of 0 lifts the hold."""

    LEVEL = 2
    GROWS = True
    REQUIRED = ("name", "held_by")

    tenant: Tenant
    name: Name
    for_ms: Annotated[int, Bound(0, HOLD_MAX_MS)]
    held_by: Actor
    # The operator who sets or lifts the hold. Empty when an agent reports an HTTP 429 response, because such reports
    # are too frequent for the audit log.
    actor: Actor = ""
    reason: Why = ""
    # The caller's authenticated identity. A request without an actor has no audited author to take it from.
    identity: Annotated[Why, Since(3)] = ""


# ---- budgets and approvals


class SetBudget(_Command, frozen=True, tag=93):
    """Create or change a budget, or remove it if ``spec`` is None."""

    LEVEL = 2
    GROWS = True
    REQUIRED = ("name", "actor")

    tenant: Tenant
    name: Name
    spec: BudgetSpec | None
    actor: Actor
    reason: Why = ""
    source: Name = ""
    # The UTC offsets of the budget's time zone, as computed by the proposing sidecar. A retry may have other offsets
    # and still counts as the same request.
    offsets: Offsets = UTC


class ApplyFile(_Command, frozen=True, tag=111):
    """Apply the limits, budgets and jobs of a file atomically. ``tenant``, ``actor`` and ``reason`` are audited."""

    LEVEL = 2
    GROWS = True
    REQUIRED = ("actor",)

    tenant: Tenant
    actor: Actor
    reason: Why = ""
    limits: tuple[SetSharedLimit, ...] = ()
    budgets: tuple[SetBudget, ...] = ()  # A parent budget must come before the budgets that refer to it.
    jobs: ApplyJobs | RollbackJob | None = None


class RaiseBudget(_Command, frozen=True, tag=94):
    LEVEL = 2
    REQUIRED = ("name", "actor", "reason")

    tenant: Tenant
    name: Name
    by: Cost
    for_ms: Annotated[int, Bound(RAISE_MIN_MS, RAISE_MAX_MS)]
    actor: Actor
    reason: Why


class ExtendShare(_Command, frozen=True, tag=95):
    """Report a run's spending and request a larger budget allowance.

    All amounts are totals for the run, not increments.
    """

    LEVEL = 2

    tenant: Tenant
    session: SessionId
    run: Name
    token: int
    spent: Cost = NOTHING
    needed: Cost = NOTHING
    wanted: Cost = NOTHING
    in_doubt: Annotated[Cost, Since(3)] = NOTHING  # the part of ``spent`` that may not have been billed
    # The version of the allowance that the holder obeys, and its spending plus its open reservations (coverage.py).
    share_version: Annotated[int, Bound(0, COUNT_MAX), Since(3)] = 0
    in_use: Annotated[Cost, Since(3)] = NOTHING


class SettleRun(_Command, frozen=True, tag=96):
    """Report the actual cost of an ended run. ``session`` is empty if an operator reports it."""

    LEVEL = 2

    tenant: Tenant
    run: Name
    spent: Cost
    session: SessionId = ""
    actor: Actor = ""
    reason: Why = ""
    in_doubt: Annotated[Cost, Since(3)] = NOTHING  # the part of ``spent`` that may not have been billed
    # An operator's exact totals, which replace ``spent`` if either is set. None leaves that unit unchanged.
    usd_micros: Annotated[int | None, Since(3)] = None
    tokens: Annotated[int | None, Since(3)] = None


class DecideApproval(_Command, frozen=True, tag=97):
    LEVEL = 2
    REQUIRED = ("actor",)

    tenant: Tenant
    approval: Name
    decision: Decision
    actor: Actor
    reason: Why = ""
    # True if the caller may act for all tenants.
    for_fleet: bool = False


class AddApprovalLink(_Command, frozen=True, tag=98):
    LEVEL = 2
    REQUIRED = ("actor",)

    tenant: Tenant
    approval: Name
    digest: Fingerprint
    actor: Actor
    reason: Why = ""
    # True if the caller may act for all tenants.
    for_fleet: bool = False


class TrustApprovalTarget(_Command, frozen=True, tag=107):
    """Let a job's ``approval.notify`` receive approval links, if it equals ``notify``."""

    LEVEL = 3
    REQUIRED = ("tenant", "name", "notify", "actor")

    tenant: Tenant
    name: JobName
    notify: Why
    actor: Actor
    reason: Why = ""


# ---- webhooks


class SetHooks(_Command, frozen=True, tag=81):
    """Set the default notification targets for jobs that define none. Tenant "" sets the defaults of the fleet."""

    LEVEL = 2
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    hooks: HookTargets
    actor: Actor
    reason: Why


class TellLate(_Command, frozen=True, tag=82):
    """Report that a job should have succeeded by ``by_ms`` and has not. The leader proposes this.

    ``met_ms`` is the value of ``Job.met_ms`` that the leader saw. A success changes that value, so the report is
    ignored if the job has succeeded in the meantime. Both fields are wall times.
    """

    LEVEL = 2
    REPEATABLE = IS_DUTY = True

    tenant: Tenant
    name: JobName
    met_ms: Annotated[int, Bound(0, COUNT_MAX)]
    by_ms: Annotated[int, Bound(0, COUNT_MAX)]


class HookTried(_Command, frozen=True, tag=83):
    """Record the outcome of the leader's attempt to deliver a notification. ``tries`` counts the earlier attempts."""

    LEVEL = 2
    REPEATABLE = IS_DUTY = True

    number: Annotated[int, Bound(0, COUNT_MAX)]
    tries: Annotated[int, Bound(0, COUNT_MAX)]
    trouble: Why = ""  # the delivery error; empty on success


class MessageTried(_Command, frozen=True, tag=112):
    """Record the outcome of one message, which can carry several notifications. It replaces ``HookTried``."""

    LEVEL = 3
    REPEATABLE = IS_DUTY = True

    sent: tuple[tuple[int, int, int], ...]  # the ``number``, ``tries`` and ``times`` of each notification
    trouble: Why = ""  # the delivery error; empty on success
    retry_after_ms: Annotated[int, Bound(0, RETRY_AFTER_MAX_MS)] = 0
    gone: bool = False
    overtaken: tuple[int, ...] = ()  # the earlier notifications that a success leaves out of date


# ---- access


class MakeToken(_Command, frozen=True, tag=70):
    """Create an access token with a role in ``tenant``, or in all tenants if ``tenant`` is empty."""

    LEVEL = 2
    GROWS = True
    REQUIRED = ("name", "digest", "actor", "reason")

    tenant: Tenant
    name: Name
    digest: Fingerprint
    role: Role
    expires_after_ms: Annotated[int, Bound(1_000, TOKEN_EXPIRY_MAX_MS)]
    actor: Actor
    reason: Why
    # The hash of the access token that the caller presented, if any.
    creator: Annotated[Fingerprint, Since(3)] = b""


class RevokeToken(_Command, frozen=True, tag=71):
    """Revoke an access token. ``cascade`` includes its descendants. ``token_id`` selects among namesakes."""

    LEVEL = 2
    REQUIRED = ("name", "actor", "reason")

    tenant: Tenant
    name: Name
    actor: Actor
    reason: Why
    cascade: Annotated[bool, Since(3)] = False
    token_id: Annotated[Name, Since(3)] = ""


class NoteAct(_Command, frozen=True, tag=72):
    """Write an audit log entry for a cluster operation that does not change the replicated state."""

    LEVEL = 2

    actor: Actor = ""
    reason: Why = ""
    tenant: Annotated[Tenant, Since(3)] = ""


Command = (
    Tick
    | SetLimits
    | SetLevel
    | OpenSession
    | RenewSessions
    | AttachSession
    | DetachSession
    | CloseSession
    | SetNodesAway
    | AcquireLease
    | CancelWait
    | ReleaseLease
    | TransferLease
    | BeginRecord
    | CompleteRecord
    | FailRecord
    | ResolveRecord
    | ApplyJobs
    | DeleteJob
    | RollbackJob
    | SettleDue
    | SetTzdata
    | TriggerJob
    | BackfillJob
    | DefineJob
    | NameCluster
    | IdentifyCluster
    | ServeJobs
    | ClaimRun
    | CheckpointRun
    | SaveStep
    | CompleteRun
    | FailRun
    | AcknowledgeInterrupt
    | InterruptRun
    | DeliverRun
    | ResolveOccurrence
    | RetryOccurrence
    | SetSwitch
    | ClearSwitch
    | SetShares
    | SetSharedLimit
    | HoldSharedLimit
    | TakeFromLimit
    | LeaveLimit
    | ApplyFile
    | SetBudget
    | RaiseBudget
    | ExtendShare
    | SettleRun
    | DecideApproval
    | AddApprovalLink
    | TrustApprovalTarget
    | SetHooks
    | TellLate
    | HookTried
    | MessageTried
    | MakeToken
    | RevokeToken
    | NoteAct
)


class RequestKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The key that makes a request exactly-once: a retry with the same key and command gets the original result.

    For a unary call, ``origin`` is empty, ``name`` is the caller's request id, and ``sequence`` is 0. The result is
    kept for the request retention.

    For an operation on a stream, ``origin`` is the session id, ``name`` is empty, and ``sequence`` is the operation's
    id. The result is kept until the session ends or the client acknowledges it. ``acknowledged`` is the sequence number
    up to which results may be dropped.
    """

    tenant: str
    origin: str
    name: str
    sequence: int = 0
    acknowledged: int = 0


class Request(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A command, together with its deduplication key, deadline and author."""

    command: Command
    # None if applying the command twice is harmless, as for ticks, renewals, attach, detach and cancelled waits.
    key: RequestKey | None = None
    # The caller's deadline in cluster time, or 0 for none. After the deadline, the command is not applied.
    not_after_ms: int = 0
    # The author, if the change goes into the audit log. It is ignored when a retry is compared with the original.
    by: Annotated[Author | None, Since(2)] = None
