"""The events that the state machine emits. Each event is immutable and has a revision.

The numbers of event kinds are part of the log format and are never reused. They equal those of ``tenure.v1.EventKind``.
"""

from __future__ import annotations

from enum import IntEnum, unique
from typing import Annotated

import msgspec

from sidecar.core.kernel.levels import Feature, Since


@unique
class Kind(IntEnum):
    SESSION_OPENED = 1
    SESSION_ATTACHED = 2
    SESSION_DETACHED = 3
    SESSION_CLOSED = 4
    SESSION_EXPIRED = 5
    LEASE_GRANTED = 10
    LEASE_RELEASED = 11
    LEASE_EXPIRED = 12  # the holder's session ended
    LEASE_TRANSFERRED = 13  # followed by LEASE_GRANTED for the new holder
    LEASE_WAITING = 14
    LEASE_WAIT_ENDED = 15  # the wait ended without a grant; cause: timeout, cancelled or session_ended
    LEASE_CHANGED = 16  # its metadata, a graceful transfer or its election; watch.proto lists the causes
    RECORD_BEGUN = 20
    RECORD_COMPLETED = 21  # reason, also of RECORD_FAILED: "late" for a late outcome
    RECORD_FAILED = 22
    RECORD_OWNER_LOST = 23  # cause: retry or unknown, depending on the record's policy
    RECORD_RESOLVED = 24
    RECORD_FORGOTTEN = 25  # cause: retention or operator
    JOB_APPLIED = 30  # subject: job name; sequence: job revision; cause: created, changed or rolled_back
    JOB_DELETED = 31
    OCCURRENCE_CREATED = 40  # subject: job name; cause: schedule, catch_up, trigger or backfill
    OCCURRENCE_ENDED = 41  # cause: the outcome in lower case; reason: the explanation
    OCCURRENCE_MISSED = 42  # covers ``count`` due times, of which due_ms is the last; reason: the explanation
    OCCURRENCE_RESOLVED = 43  # an operator resolved it; cause: succeeded, failed or retry
    APPROVAL_ASKED = 44  # cause: run, change, budget or action; reason: the approval's id
    APPROVAL_DECIDED = 45  # cause: approved or rejected; the actor is empty if the default decision applied
    RUN_ASSIGNED = 50
    RUN_ENDED = 51  # cause: succeeded, failed, handed_over or another ``EndCause``
    RUN_INTERRUPTED = 52  # the run was asked to stop; cause: killed, timeout, operator, overlap or job_deleted
    RUN_INTERRUPT_ACKNOWLEDGED = 53
    RUN_CHECKPOINTED = 54
    RUN_SHARE_CHANGED = 55  # a change of a budget or of the job has changed the run's allowance
    SWITCH_SET = 60  # subject: the switch's id; cause: the mode
    SWITCH_CLEARED = 61  # cause: cleared, expired or replaced
    LIMIT_WAIT_ENDED = 70  # subject: the limit's name; cause: granted, timeout, cancelled or limit_lowered


# The subject of these events is a record's key.
RECORD_KINDS = frozenset(kind for kind in Kind if kind.name.startswith("RECORD_"))


class Event(msgspec.Struct, frozen=True, array_like=True, gc=False):
    revision: int
    kind: Kind
    tenant: str
    subject: str  # session id, lease name, idempotency key, job name or switch id
    cluster_ms: int
    wall_ms: int
    session: str = ""
    token: int = 0
    attempt: int = 0
    waiter: str = ""  # for LEASE_GRANTED to a waiter, LEASE_WAITING, LEASE_WAIT_ENDED and LIMIT_WAIT_ENDED
    cause: str = ""
    actor: str = ""
    reason: str = ""
    due_ms: int = 0  # the occurrence's due time in UTC wall milliseconds
    sequence: int = 0  # the occurrence's sequence number; for JOB_APPLIED, the job's revision
    run: str = ""
    count: int = 0
    identity: Annotated[str, Since(Feature.AUTHORS)] = ""  # authenticated, unlike ``actor``
