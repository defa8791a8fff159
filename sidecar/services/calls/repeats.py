"""Recognizes a request that a session repeats under a new request id because it missed the first response.

For example, a session releases a lease and then repeats the release. The state machine rejects the repeat, and the
client would conclude that it had lost the lease. This module looks the first release up in an index of events, and
returns its result in place of the rejection.

ended_runs.py does the same for repeated reports of a run's outcome.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple

from sidecar.core.coordination.commands import CloseSession, FailRecord, ReleaseLease, TransferLease
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.event_index import EventIndex
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Done, LeaseTransferred

EVENTS_MAX = 10_000
_HOLD_ENDS = (Kind.LEASE_RELEASED, Kind.LEASE_EXPIRED, Kind.LEASE_TRANSFERRED)


class _EventFields(NamedTuple):
    """The fields by which the event of an original request is recognized."""

    kind: Kind
    tenant: str
    cause: str
    subject: str
    session: str
    token: int = 0
    attempt: int = 0


def _expected_event(command: Command) -> _EventFields | None:
    """Return the event that the command produces when it succeeds, or None if its repeats are not recognized."""
    match command:
        case ReleaseLease(session=session, name=name, token=token) if session:
            return _EventFields(Kind.LEASE_RELEASED, command.tenant, "released", name, session, token=token)
        case TransferLease(session=session, name=name, token=token) if session:
            return _EventFields(Kind.LEASE_TRANSFERRED, command.tenant, "transferred", name, session, token=token)
        case FailRecord(session=session, key=key, attempt=attempt, took_effect=False, retryable=retryable):
            cause = "retryable" if retryable else "final"
            return _EventFields(Kind.RECORD_FAILED, command.tenant, cause, key, session, attempt=attempt)
        case CloseSession(session=session):
            return _EventFields(Kind.SESSION_CLOSED, command.tenant, cause="", subject=session, session=session)
    return None


def _key_of(event: Event | _EventFields) -> Hashable:
    """Return the key of an end. A hold ends once, so its fencing token is enough."""
    return event.token if event.kind in _HOLD_ENDS else (event.kind, event.subject, event.session, event.attempt)


class RecentEnds:
    """The events that have recently ended a hold, an attempt or a session."""

    def __init__(self, machine: Coordinator) -> None:
        self._machine = machine
        self._index = EventIndex((*_HOLD_ENDS, Kind.RECORD_FAILED, Kind.SESSION_CLOSED), _key_of, EVENTS_MAX)

    def catch_up(self) -> None:
        self._index.catch_up(self._machine.event_history, self._machine.revision)

    def find(self, key: Hashable) -> list[Event]:
        """Return an end and the event after it, or []. The key of a hold is its fencing token."""
        return self._index.find(self._machine.event_history, self._machine.revision, key)

    def find_original_result(self, command: Command) -> Done | LeaseTransferred | None:
        """Return the original result if the same session recently made the same change, otherwise None."""
        wanted = _expected_event(command)
        events = self.find(_key_of(wanted)) if wanted else []
        if not events or events[0].revision <= self._machine.revision - EVENTS_MAX:
            return None
        event = events[0]
        if (event.kind, event.tenant, event.cause, event.subject, event.session, event.token, event.attempt) != wanted:
            return None
        if not isinstance(command, TransferLease):
            return Done(revision=event.revision)
        # A transfer's event is followed by the grant to the new holder.
        granted = events[1]
        is_same_recipient = granted.session == command.to_session
        return LeaseTransferred(token=granted.token, revision=granted.revision) if is_same_recipient else None
