"""Recognizes a request that a session repeats under a new request id because it missed the first response.

For example, a session releases a lease and then repeats the release. The state machine rejects the repeat, and the
client would conclude that it had lost the lease. This module searches the event history for the first release, and
returns its result in place of the rejection.

Repeated reports of a run's outcome are much more common, so ended_runs.py handles them with an index instead.
"""

from __future__ import annotations

from typing import NamedTuple

from sidecar.core.commands import CloseSession, Command, FailRecord, ReleaseLease, TransferLease
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.results import Done, LeaseTransferred
from sidecar.core.machine import Machine

EVENTS_MAX = 10_000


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


def find_original_result(machine: Machine, command: Command) -> Done | LeaseTransferred | None:
    """Return the original result if the same session recently made the same change, otherwise None."""
    wanted = _expected_event(command)
    if wanted is None:
        return None

    first = max(machine.first_revision(), machine.revision + 1 - EVENTS_MAX)
    events = machine.events_from(first, EVENTS_MAX)
    for index in reversed(range(len(events))):
        event = events[index]
        if event.kind is not wanted.kind or event.tenant != wanted.tenant:
            continue
        if (event.kind, event.tenant, event.cause, event.subject, event.session, event.token, event.attempt) != wanted:
            continue
        if not isinstance(command, TransferLease):
            return Done(revision=event.revision)
        # A transfer's event is followed by the grant to the new holder.
        granted = events[index + 1]
        is_same_recipient = granted.session == command.to_session
        return LeaseTransferred(token=granted.token, revision=granted.revision) if is_same_recipient else None
    return None
