"""The results that the state machine returns, and the reasons for which it rejects a command.

Results are cached in the state (requests.py), so they follow the same compatibility rules as commands. A tag or reason
number is never reused, and a field is never moved or removed. A new field goes last and has a default.

Nodes of two releases must return equal results, so the message of a rejection never changes, even if it is not cached.
To give callers a better text, use ``MESSAGES`` in services/calls/errors.py.
"""

from __future__ import annotations

from enum import IntEnum, unique

import msgspec

from sidecar.core.kernel.costs import Cost


@unique
class Reason(IntEnum):
    """The reasons for which the state machine rejects a command. The services map each reason to a gRPC status."""

    EXPIRED_REQUEST = 1  # the caller's deadline passed before the command was applied
    REQUEST_ID_REUSED = 2  # the request key was already used for a different command
    REQUEST_FORGOTTEN = 3  # the client has already acknowledged this stream operation
    REQUESTS_FULL = 4
    INVALID_COMMAND = 5  # a field is out of bounds, and the services' validation did not catch it
    SESSION_NOT_FOUND = 10  # never existed, expired or closed
    SESSION_FOREIGN = 11  # belongs to another tenant
    SESSIONS_FULL = 12
    SESSION_TAKEN_OVER = 13  # a later stream of the same client has already attached
    LEASE_HELD = 20
    LEASE_CAPACITY_MISMATCH = 21
    LEASES_FULL = 22
    WAITERS_FULL = 23
    TOKEN_STALE = 24
    TOKEN_UNKNOWN = 25  # the fencing token is larger than any that was ever granted
    NOT_HOLDER = 26  # the fencing token is current, but belongs to another session
    LOCK_DELAY = 27
    TRANSFER_TARGET_INVALID = 28  # the target session is unknown, of another tenant, or already a holder
    WAIT_NOT_FOUND = 29
    RECORD_MISMATCH = 30  # fingerprint differs from the record's
    RECORD_NOT_FOUND = 31
    RECORD_NOT_RUNNING = 32  # the record has no running attempt to complete or fail
    ATTEMPT_STALE = 33
    FENCE_STALE = 34
    RECORDS_FULL = 35
    RECORD_RESULT_MISMATCH = 36  # the attempt was already completed with a different result
    RECORD_OWNED_BY_OTHER = 37
    STEPS_FULL = 38
    EFFECT_CLAIMED = 39  # an effect with job scope depends on a decision about another occurrence
    JOB_NOT_FOUND = 40
    JOB_REVISION_MISMATCH = 41  # the job does not match the caller's expected_revision
    JOB_REVISION_GONE = 42  # the revision never existed or is no longer retained
    JOBS_FULL = 43
    JOB_BEHIND = 44  # the leader has not yet processed the job's past due times; retry shortly
    OCCURRENCE_NOT_FOUND = 45
    OCCURRENCE_NOT_HELD = 46  # only an occurrence whose outcome is unknown can be resolved
    OCCURRENCES_FULL = 47
    RUN_NOT_FOUND = 48  # the run never existed or has ended
    RUN_STALE = 49  # the fencing token is wrong, or the run belongs to another session
    RUN_INTERRUPTED = 50  # an interrupted run accepts only commands that end it
    SWITCHED_OFF = 51  # an active pause, drain or kill forbids the command
    SWITCH_NOT_FOUND = 52
    SWITCH_STALE = 53  # the switch has ended; another switch may be active
    SWITCH_STRONGER = 54  # a stronger switch is active
    SWITCHES_FULL = 55
    SHARED_LIMITS_FULL = 56
    LIMIT_REACHED = 57  # a shared limit is exhausted
    BUDGET_NOT_FOUND = 58
    BUDGET_IN_USE = 59
    BUDGETS_FULL = 60
    APPROVAL_NOT_FOUND = 61
    # Only a caller with more rights may do this: decide an approval for a fleet budget, or delete a job whose changes
    # need approval.
    APPROVAL_PROTECTED = 62
    JOB_DELETED = 63  # an operator has deleted the job, which blocks this definition
    SWITCH_PROTECTED = 70  # the switch was set by a higher role
    TOKEN_EXISTS = 71
    TOKEN_NOT_FOUND = 72
    TOKENS_FULL = 73
    OCCURRENCE_NOT_RETRYABLE = 74
    OCCURRENCE_PROTECTED = 75  # only an operator may retry the occurrence
    RUN_ACTIVE = 78  # a cost cannot be corrected, nor an effect's result added, before the run has ended
    JOB_PROTECTED = 93  # only an operator may do this to the job (protection.py)
    TOKEN_CREATOR_INVALID = 96
    TOKEN_AMBIGUOUS = 97
    APPROVAL_TARGET_MISMATCH = 98
    ELECTION_NOT_FOUND = 99
    ELECTION_IN_USE = 100
    CHECKPOINT_SUPERSEDED = 101
    JOB_IN_DOUBT = 102
    CHECKPOINTS_FULL = 103


# Rejections with these reasons are not final, so they are not cached: a retry with the same key runs the command.
UNCACHED_REASONS = frozenset(
    (
        Reason.EXPIRED_REQUEST,
        Reason.REQUEST_ID_REUSED,
        Reason.REQUEST_FORGOTTEN,
        Reason.INVALID_COMMAND,
        Reason.JOB_BEHIND,
    )
)
CAPACITY_REASONS = frozenset(reason for reason in Reason if reason.name.endswith("_FULL")) | {Reason.LIMIT_REACHED}


class _Result(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    pass


class Done(_Result, frozen=True, tag=1):
    """The command succeeded and has no other result. ``revision`` is the revision of the latest event."""

    revision: int = 0


class Rejected(_Result, frozen=True, tag=2):
    """The command was rejected. ``facts`` holds details for the caller, such as the current holder or the limit."""

    reason: Reason
    message: str
    facts: tuple[tuple[str, str], ...] = ()
    retry_delay_ms: int = 0


def reject(reason: Reason, message: str, /, *, retry_delay_ms: int = 0, **facts: str | int) -> Rejected:
    """Build a rejection. Unless the reason is in ``UNCACHED_REASONS``, its text and facts are replicated state.

    They must then stay the same in every release, including the order of the facts.
    """
    texts = tuple((name, str(value)) for name, value in facts.items())
    return Rejected(reason=reason, message=message, facts=texts, retry_delay_ms=retry_delay_ms)


class SessionOpened(_Result, frozen=True, tag=10):
    session: str
    opened_ms: int
    deadline_ms: int
    revision: int


class SessionsRenewed(_Result, frozen=True, tag=11):
    """The result of a batch of renewals. Each session that is not listed here now expires one TTL from now.

    ``ended`` lists the sessions that no longer exist. ``superseded`` lists live sessions whose keepalive did not count,
    because it arrived on a stream that no longer carries the session.
    """

    ended: tuple[str, ...] = ()
    superseded: tuple[str, ...] = ()


class SessionAttached(_Result, frozen=True, tag=12):
    deadline_ms: int
    ttl_ms: int
    revision: int


class LeaseGranted(_Result, frozen=True, tag=20):
    token: int
    already_held: bool
    ttl_ms: int
    revision: int


class LeaseQueued(_Result, frozen=True, tag=21):
    """The caller is queued. An event that names the waiter later reports the grant or the end of the wait."""

    waiter: str
    deadline_ms: int
    revision: int


class LeaseTransferred(_Result, frozen=True, tag=22):
    token: int  # 0 if the holder was asked to stop first
    revision: int


@unique
class BeginOutcome(IntEnum):
    NEW = 1
    IN_PROGRESS = 2
    COMPLETED = 3
    FAILED = 4
    UNKNOWN = 5


class RecordBegun(_Result, frozen=True, tag=30):
    outcome: BeginOutcome
    attempt: int
    # The remaining fields are copied from the record. ``result`` and ``error`` are empty unless the record has them.
    owner: str = ""
    result: bytes = b""
    error: str = ""
    expires_ms: int = 0
    revision: int = 0


class RecordShared(RecordBegun, frozen=True, tag=32):
    """The answer for an effect with job scope, taken from another occurrence's record, which has ``key``."""

    key: str = ""


class RecordCompleted(_Result, frozen=True, tag=31):
    already_completed: bool
    revision: int


@unique
class JobChange(IntEnum):
    CREATED = 1
    CHANGED = 2
    UNCHANGED = 3


class AppliedJob(msgspec.Struct, frozen=True, array_like=True):
    tenant: str
    name: str
    change: JobChange
    revision: int


class JobsApplied(_Result, frozen=True, tag=40):
    jobs: tuple[AppliedJob, ...]
    revision: int


class JobRolledBack(_Result, frozen=True, tag=41):
    from_revision: int
    job_revision: int
    revision: int


class JobDeleted(_Result, frozen=True, tag=44):
    """The result of deleting a job, with the numbers of occurrences and runs that were ended."""

    cancelled: int
    interrupted: int
    definitions_blocked: bool
    revision: int
    age_ms: int = 0  # how long the job had existed


class OccurrenceCreated(_Result, frozen=True, tag=42):
    """The occurrence that a trigger created. Check its state: the overlap policy may have skipped it at once."""

    due_ms: int
    sequence: int
    revision: int


class PauseOverridden(OccurrenceCreated, frozen=True, tag=45):
    """The occurrence of a trigger that overrode the pauses with the ids ``switches``."""

    switches: tuple[str, ...]


class StepsDropped(Done, frozen=True, tag=46):
    """The result of a retry that dropped stored steps. ``summary`` goes to the audit log."""

    summary: str = ""


class TriggerRepeated(OccurrenceCreated, frozen=True, tag=47):
    """The occurrence that an earlier trigger with the same key created."""


class JobUnknown(Done, frozen=True, tag=48):
    """The result of erasing a name of which no job, occurrence, record or tombstone is left."""


class Backfilled(_Result, frozen=True, tag=43):
    """The result of a backfill, with one (due time, sequence, reason) entry per due time.

    If no occurrence was created, the sequence is 0 and the reason is an obstacle (repeats.py).
    """

    due: tuple[tuple[int, int, str], ...]
    revision: int


class RunClaimed(_Result, frozen=True, tag=50):
    """The result of a claim. ``run`` is empty if there is nothing to run."""

    run: str
    token: int
    revision: int


class RunFailed(_Result, frozen=True, tag=51):
    retrying: bool
    retry_in_ms: int
    revision: int


class LimitQueued(_Result, frozen=True, tag=61):
    """The request is queued. A LIMIT_WAIT_ENDED event later reports the outcome."""


class AllowanceExtended(_Result, frozen=True, tag=62):
    """The run's current budget allowance. If it was not increased, ``refused_by`` names the exhausted budget."""

    budgets: tuple[tuple[str, str], ...]
    granted: Cost
    refused_by: str = ""
    explanation: str = ""
    new_window_wall_ms: int = 0
    held_by_others: bool = False


class RunCorrected(_Result, frozen=True, tag=64):
    """An operator has corrected the total cost of a run."""

    job: str
    before: Cost
    after: Cost
    revision: int


class ActionDecided(_Result, frozen=True, tag=65):
    """A request for an action is decided. The audit log records ``summary`` and the shortened ``arguments``."""

    summary: str
    arguments: str
    revision: int


class TokenRevoked(_Result, frozen=True, tag=105):
    """The access token ``token_id`` is revoked, with the (tenant, name) ``descendants``."""

    token_id: str
    descendants: tuple[tuple[str, str], ...] = ()


class SwitchIsSet(_Result, frozen=True, tag=60):
    switch: str
    replaced: str
    revision: int


Result = (
    Done
    | Rejected
    | SessionOpened
    | SessionsRenewed
    | SessionAttached
    | LeaseGranted
    | LeaseQueued
    | LeaseTransferred
    | RecordBegun
    | RecordShared
    | RecordCompleted
    | JobsApplied
    | JobRolledBack
    | JobDeleted
    | OccurrenceCreated
    | PauseOverridden
    | StepsDropped
    | JobUnknown
    | TriggerRepeated
    | Backfilled
    | RunClaimed
    | RunFailed
    | SwitchIsSet
    | TokenRevoked
    | LimitQueued
    | AllowanceExtended
    | RunCorrected
    | ActionDecided
)


def job_not_found(name: str) -> Rejected:
    return reject(Reason.JOB_NOT_FOUND, f"there is no job {name}", job=name)
