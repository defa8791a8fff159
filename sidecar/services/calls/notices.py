"""Dispatches committed events to the waiting calls, lease observers and agent streams on this node.

All of them share one subscription. An event that concerns none of them costs only a few dictionary lookups.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Generic, Protocol, TypeVar

from sidecar.core.coordination.record_rows import ProgressKey
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.events import Event, Kind
from sidecar.proposer import AsyncProposer
from sidecar.services.calls.repeats import RecentEnds

K = TypeVar("K", bound=Hashable)

# A callback that receives an event. It receives None if this node has missed events because it installed a snapshot.
# The callback must then re-read the state.
Notice = Callable[[Event | None], None]
NameKey = tuple[str, str]  # tenant, lease name or idempotency key

_LEASE_EVENTS = frozenset(range(Kind.LEASE_GRANTED, Kind.RECORD_BEGUN))
_RECORD_EVENTS = frozenset(range(Kind.RECORD_BEGUN, Kind.JOB_APPLIED))
_SWITCH_EVENTS = (Kind.SWITCH_SET, Kind.SWITCH_CLEARED)
# Events that can make a run available to a waiting ClaimRun call.
_WORK_EVENTS = frozenset(
    {
        Kind.OCCURRENCE_CREATED,
        Kind.OCCURRENCE_ENDED,
        Kind.OCCURRENCE_RESOLVED,
        Kind.APPROVAL_DECIDED,
        Kind.RUN_ENDED,
        Kind.SWITCH_CLEARED,
    }
)
FLEET = ""


class StreamSink(Protocol):
    """The part of an agent stream that receives events."""

    def on_event(self, event: Event | None) -> None: ...
    def push_switches(self) -> None: ...


class Registry(Generic[K]):
    """Event callbacks, grouped by key."""

    def __init__(self) -> None:
        self._by_key: dict[K, dict[int, Notice]] = {}
        self._count = 0

    def add(self, key: K, notice: Notice) -> Callable[[], None]:
        """Register a callback and return a function that removes it. Removing it twice is harmless."""
        self._count += 1
        number = self._count
        self._by_key.setdefault(key, {})[number] = notice

        def remove() -> None:
            notices = self._by_key.get(key)
            if notices is None or number not in notices:
                return
            del notices[number]
            if not notices:
                del self._by_key[key]

        return remove

    def notify(self, key: K, event: Event | None) -> None:
        notices = self._by_key.get(key)
        if notices is not None:
            for notice in list(notices.values()):
                notice(event)

    def notify_all(self) -> None:
        """Call every callback with None, which makes it read the state again."""
        for notices in list(self._by_key.values()):
            for notice in list(notices.values()):
                notice(None)

    def __len__(self) -> int:
        return len(self._by_key)


class EventDispatcher:
    def __init__(self, proposer: AsyncProposer[Coordinator]) -> None:
        self.waiters: Registry[str] = Registry()  # the waits for a lease or a limit, by waiter name
        self.lease_waits: Registry[tuple[str, str]] = Registry()  # by session and lease name
        self.records: Registry[NameKey] = Registry()
        self.leases: Registry[NameKey] = Registry()
        self.outcomes: Registry[ProgressKey] = Registry()
        self.work: Registry[str] = Registry()  # by tenant
        self.switches: Registry[str] = Registry()  # by tenant, with "" for the fleet
        self.streams: dict[str, StreamSink] = {}  # by session
        self.ends = RecentEnds(proposer.machine)
        proposer.subscribe(self._on_events, self._on_gap)

    def _on_events(self, events: Sequence[Event]) -> None:
        self.ends.catch_up()
        ended_waits: dict[tuple[str, str], None] = {}
        for event in events:
            # Do not wake a waiting call for LEASE_WAITING. That event only reports that the call joined the queue,
            # which the call already knows.
            if event.waiter and event.kind is not Kind.LEASE_WAITING:
                self.waiters.notify(event.waiter, event)
                ended_waits[event.session, event.subject] = None
            if event.kind in _LEASE_EVENTS:
                self.leases.notify((event.tenant, event.subject), event)
            elif event.kind in _RECORD_EVENTS:
                self.records.notify((event.tenant, event.subject), event)
            elif event.kind > Kind.RECORD_FORGOTTEN:  # The kinds for jobs, runs and switches have higher numbers.
                self._dispatch_job_event(event)
            sink = self.streams.get(event.session)
            if sink is not None:
                sink.on_event(event)
        # Wake the session's other calls only once, or many waits that end together would take quadratic time.
        for key in ended_waits:
            self.lease_waits.notify(key, None)

    def _dispatch_job_event(self, event: Event) -> None:
        """Notify the listeners for switches and outcomes, and the ClaimRun calls that may now find work."""
        if event.kind in _SWITCH_EVENTS:
            self.switches.notify(event.tenant, event)
        elif event.kind is Kind.OCCURRENCE_ENDED:
            self.outcomes.notify((event.tenant, event.subject, event.due_ms, event.sequence), event)
        if event.kind not in _WORK_EVENTS or not self.work:
            return
        if event.tenant == FLEET:
            self.work.notify_all()
        else:
            self.work.notify(event.tenant, event)

    def _on_gap(self) -> None:
        """Make every listener read the state again, because this node has missed events."""
        self.lease_waits.notify_all()
        self.waiters.notify_all()
        self.work.notify_all()
        self.leases.notify_all()
        self.records.notify_all()
        self.outcomes.notify_all()
        self.switches.notify_all()
        for sink in list(self.streams.values()):
            sink.on_event(None)
