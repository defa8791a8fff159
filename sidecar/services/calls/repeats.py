"""Recognizes a request that a session repeats under a new request id because it missed the first response.

For example, a session releases a lease and then repeats the release. The state machine rejects the repeat, and the
client would conclude that it had lost the lease. This module searches the event history for the first release, and
returns its result in place of the rejection.

Repeated reports of a run's outcome are much more common, so ended_runs.py handles them with an index instead.
"""

from __future__ import annotations

from sidecar.core.commands import CloseSession, Command, FailRecord, ReleaseLease, TransferLease
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.results import Done, LeaseTransferred
from sidecar.core.machine import Machine

EVENTS_MAX = 10_000


def find_original_result(machine: Machine, command: Command) -> Done | LeaseTransferred | None:
    """Return the original result if the same session recently made the same change, otherwise None."""
    # The event that the original request produced: (kind, cause, subject, session, token, attempt).
    match command:
        case ReleaseLease(session=session, name=name, token=token) if session:
            wanted = (Kind.LEASE_RELEASED, "released", name, session, token, 0)
        case TransferLease(session=session, name=name, token=token) if session:
            wanted = (Kind.LEASE_TRANSFERRED, "transferred", name, session, token, 0)
        case FailRecord(session=session, key=key, attempt=attempt, took_effect=False, retryable=retryable):
            wanted = (Kind.RECORD_FAILED, "retryable" if retryable else "final", key, session, 0, attempt)
        case CloseSession(session=session):
            wanted = (Kind.SESSION_CLOSED, "", session, session, 0, 0)
        case _:
            return None

    # Search the last EVENTS_MAX events, newest first.
    first = max(machine.first_revision(), machine.revision + 1 - EVENTS_MAX)
    events = machine.events_from(first, EVENTS_MAX)
    for number in range(len(events) - 1, -1, -1):
        event = events[number]
        if event.kind is not wanted[0] or event.tenant != command.tenant:
            continue
        if (event.kind, event.cause, event.subject, event.session, event.token, event.attempt) != wanted:
            continue
        if not isinstance(command, TransferLease):
            return Done(revision=event.revision)
        # A transfer's event is followed by the grant to the new holder.
        granted = events[number + 1]
        same = granted.session == command.to_session
        return LeaseTransferred(token=granted.token, revision=granted.revision) if same else None
    return None
