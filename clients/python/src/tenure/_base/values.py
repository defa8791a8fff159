"""The immutable values that the client returns instead of protobuf messages. Cluster times are in milliseconds."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TypeVar

from tenure.v1 import dedup_pb2, lease_pb2, watch_pb2

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class LeaseHolder:
    """A session that holds a lease. ``granted_ms`` and ``deadline_ms`` are cluster times."""

    session_id: str
    token: int
    granted_ms: int
    deadline_ms: int
    remaining_ms: int
    metadata: str
    agent: str
    host: str


@dataclass(frozen=True, slots=True)
class LeaseWaiter:
    """A session in a lease's queue. ``queued_ms`` and ``deadline_ms`` are cluster times."""

    session_id: str
    priority: int
    queued_ms: int
    deadline_ms: int
    agent: str = ""
    host: str = ""


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """The state of a lease at ``revision``. A lease without holders and waiters is free.

    ``holders`` and ``waiters`` contain at most 1,000 entries each, or 20 in `Client.list_leases`. The counts are exact.
    """

    name: str
    tenant: str
    capacity: int
    holders: tuple[LeaseHolder, ...]
    waiters: tuple[LeaseWaiter, ...]
    holder_count: int
    waiter_count: int
    delayed_until_ms: int
    revision: int

    @property
    def held(self) -> bool:
        return bool(self.holders)


@dataclass(frozen=True, slots=True)
class TokenCheck:
    """The result of checking a fencing token. It is true if the token is current.

    ``current_token`` is the largest token that is held now, or 0 if the lease is free.
    """

    current: bool
    current_token: int
    holder_session_id: str
    remaining_ms: int

    def __bool__(self) -> bool:
        return self.current


class EventKind(Enum):
    UNKNOWN = 0
    SESSION_OPENED = 1
    SESSION_ATTACHED = 2
    SESSION_DETACHED = 3
    SESSION_CLOSED = 4
    SESSION_EXPIRED = 5
    LEASE_GRANTED = 10
    LEASE_RELEASED = 11
    LEASE_EXPIRED = 12
    LEASE_TRANSFERRED = 13
    LEASE_WAITING = 14
    LEASE_WAIT_ENDED = 15
    RECORD_BEGUN = 20
    RECORD_COMPLETED = 21
    RECORD_FAILED = 22
    RECORD_OWNER_LOST = 23
    RECORD_RESOLVED = 24
    RECORD_FORGOTTEN = 25
    JOB_APPLIED = 30
    JOB_DELETED = 31
    OCCURRENCE_CREATED = 40
    OCCURRENCE_ENDED = 41
    OCCURRENCE_MISSED = 42
    OCCURRENCE_RESOLVED = 43
    APPROVAL_ASKED = 44
    APPROVAL_DECIDED = 45
    RUN_ASSIGNED = 50
    RUN_ENDED = 51
    RUN_INTERRUPTED = 52
    RUN_INTERRUPT_ACKNOWLEDGED = 53
    RUN_CHECKPOINTED = 54
    RUN_SHARE_CHANGED = 55
    SWITCH_SET = 60
    SWITCH_CLEARED = 61
    LIMIT_WAIT_ENDED = 70


@dataclass(frozen=True, slots=True)
class Event:
    """One change in the cluster. If its kind is newer than this client, ``kind`` is UNKNOWN; see ``kind_number``."""

    revision: int
    kind: EventKind
    kind_number: int
    tenant: str
    subject: str
    session_id: str
    token: int
    attempt: int
    cause: str
    actor: str
    reason: str
    cluster_ms: int
    wall_ms: int
    # The next four fields are set only for job events. `due_wall_ms` (UTC) and `sequence` identify the occurrence.
    # `count` is the number of due times, if the event reports several missed ones.
    due_wall_ms: int = 0
    sequence: int = 0
    run_id: str = ""
    count: int = 0
    # The authenticated identity behind the unverified `actor`. Empty if none was recorded.
    identity: str = ""


class RecordState(Enum):
    UNSPECIFIED = 0
    IN_PROGRESS = 1
    COMPLETED = 2
    FAILED = 3
    UNKNOWN = 4
    RETRYABLE = 5


@dataclass(frozen=True, slots=True)
class RecordInfo:
    """The record of one idempotency key."""

    key: str
    tenant: str
    state: RecordState
    attempt: int
    owner_session_id: str
    result: bytes
    error: str
    begun_ms: int
    ended_ms: int
    expires_ms: int


def from_message(kind: type[T], message: object, /, **converted: object) -> T:
    """Build a dataclass from the message's fields of the same names, except for those that are given."""
    # `__match_args__` lists a dataclass's fields in the order of its constructor.
    names: tuple[str, ...] = kind.__match_args__  # type: ignore[attr-defined]
    return kind(*[converted[name] if name in converted else getattr(message, name) for name in names])


def lease_info(lease: lease_pb2.Lease, revision: int) -> LeaseInfo:
    holders = tuple(from_message(LeaseHolder, each) for each in lease.holders)
    waiters = tuple(from_message(LeaseWaiter, each) for each in lease.waiters)
    return from_message(LeaseInfo, lease, holders=holders, waiters=waiters, revision=revision)


def token_check(response: lease_pb2.CheckLeaseResponse) -> TokenCheck:
    return from_message(TokenCheck, response, current=response.state == lease_pb2.TOKEN_STATE_CURRENT)


_KINDS = {kind.value: kind for kind in EventKind}
_STATES = {state.value: state for state in RecordState}


def event(message: watch_pb2.Event) -> Event:
    return from_message(Event, message, kind=_KINDS.get(message.kind, EventKind.UNKNOWN), kind_number=message.kind)


def record_info(record: dedup_pb2.Record) -> RecordInfo:
    return from_message(RecordInfo, record, state=_STATES.get(record.state, RecordState.UNSPECIFIED))
