"""Notifications for a session: runs to stop, changed allowances, lost runs and leases, and leases transferred to it.

A client with a stream receives the notifications as pushes. A client without a stream receives them in its renewal
responses.

Rules:
1. The runs to stop, the allowances, and the leases that a kill switch has invalidated, are read from the current state.
   Every node collects the other notifications from events.
2. A notification is repeated for three TTLs. That is enough, because an agent that gets no response for one TTL
   considers its session expired and stops working.
3. A session is not notified of its own actions.
4. A node that has just started may have missed events. It reports ``told_all=False`` until three TTLs have passed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from tenure.v1 import session_pb2

from sidecar.core.coordination.lease_rows import Lease
from sidecar.core.coordination.sessions import Session
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.events import Event, Kind
from sidecar.services.attachments import ServiceAttachments

NOTIFICATIONS_MAX = 4_096
REPEAT_FOR_TTLS = 3
_ENDS = (Kind.SESSION_CLOSED, Kind.SESSION_EXPIRED)
_CAUSES = {
    Kind.LEASE_RELEASED: "released",
    Kind.LEASE_EXPIRED: "session_ended",
    Kind.LEASE_TRANSFERRED: "transferred",
}
LOSSES = tuple(_CAUSES)
_RELEVANT = frozenset((*_ENDS, *LOSSES, Kind.LEASE_GRANTED, Kind.RUN_ENDED))
_OWN_CAUSES = ("released", "transferred", "cancelled", "session_closed")


class Notifications:
    """Recent notifications for each live session, collected from the events that this node has seen."""

    def __init__(self, machine: Coordinator, attached: ServiceAttachments) -> None:
        self._machine = machine
        self._attached = attached
        self.on_gap()

    def on_gap(self) -> None:
        """Rebuild the notifications from the retained event history, after this node has missed events."""
        machine = self._machine
        first = machine.first_revision()
        held = machine.events_from(first, machine.limits.events_max)
        self._by_session: dict[str, deque[Event]] = {}
        # The cluster time from which this node has every event. It is 0 if the whole history is retained.
        if first == 1:
            self._complete_since_ms = 0
        elif held:
            self._complete_since_ms = held[0].cluster_ms
        else:
            self._complete_since_ms = machine.stamp.cluster_ms
        self._revision = 0
        self.on_events(held)

    def on_events(self, events: Sequence[Event]) -> None:
        """Collect the events to report to each live session. Skip those that ``on_gap`` has already read."""
        for event in events:
            if event.kind not in _RELEVANT or event.revision <= self._revision:
                continue
            if event.kind in _ENDS:
                self._by_session.pop(event.session, None)
            elif self._needs_notification(event):
                self._by_session.setdefault(event.session, deque(maxlen=NOTIFICATIONS_MAX)).append(event)
        self._revision = max(self._revision, self._machine.revision)

    def _needs_notification(self, event: Event) -> bool:
        """Return whether the event gave or took a lease, or ended a run, without the session's action (rule 3)."""
        if event.kind is Kind.RUN_ENDED:
            return self._attached.is_lost_run(event)
        if event.kind is Kind.LEASE_GRANTED:
            return event.cause == "transfer" and not event.waiter  # a waiting acquire call reports its own grant
        return event.kind in LOSSES and event.cause not in _OWN_CAUSES

    def build_renewal(self, session: Session) -> session_pb2.RenewSessionResponse:
        """Build the renewal response for a session, including its notifications."""
        machine = self._machine
        now_ms = self._machine.stamp.cluster_ms
        repeat_ms = REPEAT_FOR_TTLS * session.ttl_ms
        events: deque[Event] | tuple[()] = self._by_session.get(session.session, ())
        # Drop the notifications that have been repeated long enough (rule 2).
        while events and events[0].cluster_ms + repeat_ms < now_ms:
            events.popleft()
        if not events:
            self._by_session.pop(session.session, None)

        held = {(lease.name, token): lease for lease, token in machine.session_leases(session.session)}
        # Rule 4: events that this node has missed do not matter if they are older than the session, or have expired.
        gap_precedes_session = self._complete_since_ms <= session.opened_ms
        gap_has_expired = self._complete_since_ms + repeat_ms < now_ms
        has_every_event = gap_precedes_session or gap_has_expired
        response = session_pb2.RenewSessionResponse(
            ttl_ms=session.ttl_ms,
            told_all=has_every_event and len(events) < NOTIFICATIONS_MAX,  # A full queue may have dropped some.
        )
        self._attached.add_run_changes(response, session.session)

        for (name, token), lease in held.items():
            if is_killed(machine, lease, token):
                response.lost_leases.append(build_lease_killed(name, token))
        for event in events:
            if event.kind is Kind.RUN_ENDED:
                response.lost_runs.add(run_id=event.run, cause=event.cause)
            elif event.kind in LOSSES:
                response.lost_leases.append(build_lease_lost(machine, event))
            elif (event.subject, event.token) in held:  # A grant is reported only while the session still holds it.
                response.granted_leases.add(name=event.subject, token=event.token)
        return response


def build_lease_lost(machine: Coordinator, event: Event) -> session_pb2.LeaseLost:
    """Build the notification for a lost lease. The event's kind must be in LOSSES."""
    cause = _CAUSES[event.kind]
    if event.kind is Kind.LEASE_RELEASED and event.cause in ("operator", "killed"):
        cause = event.cause
    elif event.cause == "session_closed":
        cause = "session_ended"
    lease = machine.lease(event.tenant, event.subject)
    current = lease.holders[-1].token if lease is not None and lease.holders else 0
    return session_pb2.LeaseLost(name=event.subject, token=event.token, cause=cause, current_token=current)


def build_lease_killed(name: str, token: int) -> session_pb2.LeaseLost:
    """Build the notification for a lease that is still held, but whose fencing token a kill has made stale."""
    return session_pb2.LeaseLost(name=name, token=token, cause="killed")


def is_killed(machine: Coordinator, lease: Lease, token: int) -> bool:
    holders = (holder for holder in lease.holders if holder.token == token)
    return any(machine.holder_killed_by(lease.tenant, lease.name, holder) for holder in holders)
