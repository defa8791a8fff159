"""Delivers the change stream to watchers, starting at any retained revision and then following new events.

Rules:

1. A watcher is a cursor into the state machine's shared event history, so a slow watcher uses no extra memory.
2. Every event is delivered exactly once and in order, or the watch fails. Nothing is skipped silently.
   ``CompactedError`` means that an event of the watched tenants was evicted at or after the cursor.
   ``SlowWatcherError`` means that the watcher lags by too many events and its reader has been busy for a while. Both
   errors carry a revision to resume at.
3. A ``from_revision`` of 0 means "from now on". The next revision is also a valid start. A later one is rejected with
   ``FutureRevisionError``, after a read barrier has confirmed that no node can have reached it.
4. The first delivery is sent immediately, even if it is empty. It confirms the watch and gives a revision to resume
   from. If the revision advances but no event matches the filter, an empty delivery is sent every few seconds.
5. The watchers are paced, so their number delays only themselves. That wait does not count as being busy. An event
   costs nothing for the idle watchers that it does not match.
6. In a crowd, a watcher can also get ``SlowWatcherError`` as a test of whether anybody reads it (readers.py).
7. One commit can emit more events than the history retains, as when a replica that leads thousands of elections dies.
   The hub keeps such a *burst* for a while, so that watchers which were up to date continue.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import NamedTuple, Protocol

import msgspec

from sidecar.core.coordination.tenants import OBSERVERS, WATCHES
from sidecar.core.kernel.event_history import EventHistory
from sidecar.core.kernel.events import RECORD_KINDS, Event, Kind
from sidecar.proposer import Failed, Subscriber
from sidecar.services.calls.stream_quotas import StreamQuota
from sidecar.services.streams.pacing import WRITE_COST, Pace
from sidecar.services.streams.readers import StreamReaders


class WatchFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects the events that a watcher receives. The default matches all events."""

    tenants: frozenset[str] = frozenset()
    kinds: frozenset[Kind] = frozenset()
    subject_prefix: str = ""
    hides_keys: bool = False  # A viewer could otherwise find a key letter by letter.

    def matches(self, event: Event) -> bool:
        if self.tenants and event.tenant not in self.tenants:
            return False
        if self.kinds and event.kind not in self.kinds:
            return False
        if self.hides_keys and self.subject_prefix and event.kind in RECORD_KINDS:
            return False
        return event.subject.startswith(self.subject_prefix)


class Delivery(NamedTuple):
    """A batch of events that completes the stream up to ``revision``. An empty batch only reports progress."""

    events: list[Event]
    revision: int


class WatchError(Exception):
    """A watch cannot start or continue."""


class CompactedError(WatchError):
    def __init__(self, first_revision: int) -> None:
        super().__init__(f"the revision has been compacted; the first retained revision is {first_revision}")
        self.first_revision = first_revision


class FutureRevisionError(WatchError):
    def __init__(self, revision: int) -> None:
        super().__init__(f"the revision is in the future; the current revision is {revision}")
        self.revision = revision


class SlowWatcherError(WatchError):
    def __init__(self, resume_revision: int) -> None:
        super().__init__(f"the watcher is too slow, or is one of a crowd; resume from revision {resume_revision}")
        self.resume_revision = resume_revision


class UnconfirmedRevisionError(WatchError):
    """There is no quorum, so this node cannot tell whether the requested revision is in the future."""

    def __init__(self, failed: Failed) -> None:
        super().__init__(failed.message)
        self.failed = failed


class History(Protocol):
    """The part of the state machine that the hub uses."""

    @property
    def revision(self) -> int: ...
    @property
    def event_history(self) -> EventHistory: ...
    def share(self, tenant: str, kind: str) -> int | None: ...


class EventSource(Protocol):
    """The part of the proposer that the hub uses."""

    def subscribe(self, subscriber: Subscriber, on_gap: Callable[[], None] | None = None) -> Callable[[], None]: ...


class _Watcher:
    """A cursor. Every event before ``next_revision`` was either delivered or filtered out."""

    def __init__(self, next_revision: int, wanted: WatchFilter, on_cut: Callable[[], None] | None) -> None:
        self.wanted = wanted
        self.owners = wanted.tenants - {""}  # fleet events count against no quota
        self.next_revision = next_revision
        self.on_cut = on_cut
        self.cut = False
        # The time at which the reader got the delivery that it is still processing. None while the reader is idle.
        self.busy_since_s: float | None = None
        self.wakeup = asyncio.Event()


class WatchHub:
    """Serves all watchers of one node. It must be used from a single event loop."""

    # A watcher is dropped as slow only if its consumer has been busy with one delivery for this long. A burst of events
    # alone therefore drops no watcher.
    SLOW_AFTER_S = 1.0
    CONFIRM_TIMEOUT_MS = 2_000  # for the check of whether a requested revision is in the future
    SLICE_EVENTS = 2_000
    BURST_KEPT_S = 30.0
    CHECK_S = 0.1  # from an event to the search for slow watchers

    def __init__(
        self,
        machine: History,
        changes: EventSource,
        barrier: Callable[[int], Awaitable[Failed | None]],
        *,
        watchers_max: int = 1_000,
        observers_max: int = 10_000,
        lag_max: int = 1_000,
        delivery_max: int = 256,
        progress_s: float = 5.0,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        """Create the hub.

        ``barrier(timeout_ms)`` waits until the state machine has caught up with the cluster, or returns Failed.
        ``lag_max`` and ``delivery_max`` are numbers of events.
        """
        self._machine = machine
        self._barrier = barrier
        self.watches = StreamQuota(WATCHES, watchers_max, machine.share)
        self.observers = StreamQuota(OBSERVERS, observers_max, machine.share)  # the streams of ObserveLease
        self._lag_max = lag_max
        self._delivery_max = delivery_max
        self._progress_s = progress_s
        self._watchers: set[_Watcher] = set()
        self._idle: dict[str, dict[WatchFilter, set[_Watcher]]] = {}  # those that have read all events, by prefix
        self._prefix_lengths: set[int] = set()
        # The scans of this iteration, by filter and first revision. Equal watchers wake together, and share them.
        self._scans: dict[tuple[WatchFilter, int], tuple[int, list[Event]]] = {}
        self._published = 0  # No event up to this revision concerns an idle watcher.
        self._burst: list[Event] = []
        self._check: asyncio.TimerHandle | None = None
        self._now_s = now_s
        self.readers = StreamReaders(now_s, lambda: self.watches.total + self.observers.total)
        self._pace = Pace(self.SLICE_EVENTS)
        self._bulk_pace = Pace(self.SLICE_EVENTS)  # so that a watcher of a few events waits behind no large delivery
        self._unsubscribe = changes.subscribe(self._on_events, self._wake_all)
        self._closed = False

    @property
    def count(self) -> int:
        return len(self._watchers)

    async def watch(
        self, from_revision: int, wanted: WatchFilter | None = None, *, on_cut: Callable[[], None] | None = None
    ) -> AsyncGenerator[Delivery, None]:
        """Yield deliveries until the consumer closes the generator or the hub is closed.

        Raise StreamsFullError at a quota, or a WatchError as described in the module's rules.

        ``on_cut`` is called if the hub drops the watcher while the consumer is still processing a delivery. The
        consumer's next iteration then raises SlowWatcherError.
        """
        start_revision = from_revision or self._machine.revision + 1  # 0 means "from now on".
        watcher = _Watcher(start_revision, wanted or WatchFilter(), on_cut)
        self.watches.acquire(watcher.owners)
        self._watchers.add(watcher)
        try:
            if from_revision > self._machine.revision + 1:
                await self._confirm(from_revision)
            # The time and revision of the last delivery. These initial values make the first delivery due at once.
            sent_s = -self._progress_s
            sent_revision = -1
            while not self._closed:
                if watcher.cut:
                    raise SlowWatcherError(watcher.next_revision)
                events = self._scan(watcher)
                revision = watcher.next_revision - 1
                if is_current := revision >= self._machine.revision:
                    self._add_idle(watcher)  # So the events during its delivery cost nothing, unless they match.
                if events or (revision > sent_revision and self._now_s() >= sent_s + self._progress_s / 2):
                    is_change = bool(events) and sent_revision >= 0
                    await (self._bulk_pace if len(events) > WRITE_COST else self._pace).admit(WRITE_COST + len(events))
                    if is_change and self.readers.should_end(watcher):
                        yield Delivery(events[:1], events[0].revision)  # Clients resume after their last delivery.
                        raise SlowWatcherError(events[0].revision + 1)
                    sent_revision = revision
                    sent_s = self._now_s()
                    watcher.busy_since_s = sent_s
                    yield Delivery(events, revision)
                    watcher.busy_since_s = None
                    retained = revision - self._machine.event_history.first_revision()
                    if is_change and is_current and retained >= self._lag_max:  # A rest could outlast a short history.
                        await self.readers.rest()
                elif not is_current:
                    await asyncio.sleep(0)  # yield, so that skipping many events does not block the event loop
                if is_current:
                    await self._wait(watcher)
        finally:
            self._remove(watcher)

    def close(self) -> None:
        """End all watches. Each one stops after its current delivery."""
        self._closed = True
        self._unsubscribe()
        self._wake_all()

    async def _confirm(self, from_revision: int) -> None:
        """Catch up with the cluster before rejecting ``from_revision`` as being in the future.

        The client may have seen that revision on a node that is ahead of this one.
        """
        failed = await self._barrier(self.CONFIRM_TIMEOUT_MS)
        if failed is not None:
            raise UnconfirmedRevisionError(failed)
        if from_revision > self._machine.revision + 1:
            raise FutureRevisionError(self._machine.revision)

    def _scan(self, watcher: _Watcher) -> list[Event]:
        """Advance the cursor by up to ``delivery_max`` events, and return those that match the filter."""
        history = self._machine.event_history
        wanted = watcher.wanted
        start = watcher.next_revision - self._burst[0].revision if self._burst else -1
        burst = self._burst[start : start + self._delivery_max] if start >= 0 else []
        # Evicted events fail the watch only if they belonged to a watched tenant (rule 2).
        if not burst and watcher.next_revision < history.first_revision():
            first_revision = history.first_revision_of(wanted.tenants)
            if watcher.next_revision < first_revision:
                raise CompactedError(first_revision)
        if not self._scans:
            asyncio.get_running_loop().call_soon(self._scans.clear)
        if (key := (wanted, watcher.next_revision)) not in self._scans:
            events = burst or history.events_for(wanted.tenants, watcher.next_revision, self._delivery_max)
            next_revision = events[-1].revision + 1 if events else watcher.next_revision
            self._scans[key] = (next_revision, [event for event in events if wanted.matches(event)])
        watcher.next_revision, matches = self._scans[key]
        return matches

    def _add_idle(self, watcher: _Watcher) -> None:
        wanted = watcher.wanted
        self._prefix_lengths.add(len(wanted.subject_prefix))
        self._idle.setdefault(wanted.subject_prefix, {}).setdefault(wanted, set()).add(watcher)
        watcher.wakeup.clear()

    async def _wait(self, watcher: _Watcher) -> None:
        """Wait for a matching event, or until it is time to report progress (rule 4)."""
        timer = asyncio.get_running_loop().call_later(self._progress_s, watcher.wakeup.set)
        try:
            await watcher.wakeup.wait()
        finally:
            timer.cancel()
            self._wake(watcher)

    def _wake(self, watcher: _Watcher) -> None:
        """End a watcher's wait, if it is idle, and move its cursor past the events that did not match."""
        wanted = watcher.wanted
        filters = self._idle.get(wanted.subject_prefix, {})
        if watcher not in filters.get(wanted, ()):
            return
        filters[wanted].remove(watcher)
        if not filters[wanted]:
            del filters[wanted]
        if not filters:
            del self._idle[wanted.subject_prefix]
        watcher.next_revision = max(watcher.next_revision, self._published + 1)
        watcher.wakeup.set()

    def _on_events(self, events: Sequence[Event]) -> None:
        is_contiguous = events[-1].revision - events[0].revision < len(events)  # A restore skips revisions.
        if len(events) > self._lag_max and self._watchers and is_contiguous:
            self._burst = list(events)
            asyncio.get_running_loop().call_later(self.BURST_KEPT_S, self._burst.clear)
        for event in events:
            if not self._idle:
                break
            for watcher in self._find_idle(event):
                self._wake(watcher)
        self._published = events[-1].revision
        if self._watchers and self._check is None:
            self._check = asyncio.get_running_loop().call_later(self.CHECK_S, self._drop_slow)

    def _find_idle(self, event: Event) -> list[_Watcher]:
        """Return the idle watchers that match an event."""
        found: list[_Watcher] = []
        for length in self._prefix_lengths:
            for wanted, watchers in self._idle.get(event.subject[:length], {}).items():
                if wanted.matches(event):
                    found += watchers
        return found

    def _drop_slow(self) -> None:
        """Drop the watchers that are too slow (rule 2)."""
        self._check = None
        now_s = self._now_s()
        for watcher in list(self._watchers):
            is_stuck = watcher.busy_since_s is not None and now_s - watcher.busy_since_s >= self.SLOW_AFTER_S
            if is_stuck and self._machine.revision - watcher.next_revision >= self._lag_max:
                self._drop(watcher)

    def _remove(self, watcher: _Watcher) -> None:
        self._wake(watcher)
        if watcher in self._watchers:
            self._watchers.remove(watcher)
            self.watches.release(watcher.owners)

    def _drop(self, watcher: _Watcher) -> None:
        watcher.cut = True
        self._remove(watcher)
        if watcher.on_cut is not None:
            watcher.on_cut()

    def _wake_all(self) -> None:
        for watcher in self._watchers:
            self._wake(watcher)
        self._published = 0  # The state may have been replaced.
        self._scans.clear()
