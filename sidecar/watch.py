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
5. The watchers share one pace, so their number delays only themselves. That wait does not count as being busy.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import NamedTuple, Protocol

import msgspec

from sidecar.core.coordination.tenants import OBSERVERS, WATCHES
from sidecar.core.kernel.event_history import EventHistory
from sidecar.core.kernel.events import RECORD_KINDS, Event, Kind
from sidecar.pacing import WRITE_COST, Pace
from sidecar.proposer import Failed, Subscriber
from sidecar.stream_quotas import StreamQuota
from sidecar.text.short_keys import hide_key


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
        is_hidden = self.hides_keys and self.subject_prefix and event.kind in RECORD_KINDS
        return (hide_key(event.subject) if is_hidden else event.subject).startswith(self.subject_prefix)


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
        super().__init__(f"the watcher is too slow and was disconnected; resume from revision {resume_revision}")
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
        self.wakeup: asyncio.Future[None] | None = None
        self.has_timer = False  # whether the watcher is waiting, and a timer will wake it to report progress

    def wake(self) -> None:
        if self.wakeup is not None and not self.wakeup.done():
            self.wakeup.set_result(None)


class WatchHub:
    """Serves all watchers of one node. It must be used from a single event loop."""

    # A watcher is dropped as slow only if its consumer has been busy with one delivery for this long. A burst of events
    # alone therefore drops no watcher.
    SLOW_AFTER_S = 1.0
    CONFIRM_TIMEOUT_MS = 2_000  # for the check of whether a requested revision is in the future
    SLICE_EVENTS = 2_000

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
        self._pace = Pace(self.SLICE_EVENTS)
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
                events = self._scan(watcher)
                revision = watcher.next_revision - 1
                # The time of the next empty delivery (rule 4), or None if there is no progress to report.
                report_at_s = sent_s + self._progress_s if revision > sent_revision else None
                if events or self._has_passed(report_at_s):
                    await self._pace.admit(WRITE_COST + len(events))
                    sent_revision = revision
                    sent_s = self._now_s()
                    watcher.busy_since_s = sent_s
                    yield Delivery(events, revision)
                    watcher.busy_since_s = None
                elif revision < self._machine.revision:
                    await asyncio.sleep(0)  # yield, so that skipping many events does not block the event loop
                else:
                    await self._wait(watcher, report_at_s)
        finally:
            self._remove(watcher)

    def _has_passed(self, time_s: float | None) -> bool:
        return time_s is not None and self._now_s() >= time_s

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
        if watcher.cut:  # The hub has dropped it as too slow.
            raise SlowWatcherError(watcher.next_revision)
        history = self._machine.event_history
        wanted = watcher.wanted
        # Evicted events fail the watch only if they belonged to a watched tenant (rule 2).
        if watcher.next_revision < history.first_revision():
            first_revision = history.first_revision_of(wanted.tenants)
            if watcher.next_revision < first_revision:
                raise CompactedError(first_revision)
        events = history.events_for(wanted.tenants, watcher.next_revision, self._delivery_max)
        if events:
            watcher.next_revision = events[-1].revision + 1
        return [event for event in events if wanted.matches(event)]

    async def _wait(self, watcher: _Watcher, until_s: float | None) -> None:
        """Wait for new events, or until the loop time ``until_s``."""
        loop = asyncio.get_running_loop()
        watcher.wakeup = loop.create_future()
        timer = loop.call_at(until_s, watcher.wake) if until_s is not None else None
        watcher.has_timer = timer is not None
        try:
            await watcher.wakeup
        finally:
            watcher.wakeup = None
            watcher.has_timer = False
            if timer is not None:
                timer.cancel()

    def _on_events(self, events: Sequence[Event]) -> None:
        """Wake the watchers that must read the new events, and drop those that are too slow (rule 2)."""
        now_s = self._now_s()
        newest = events[-1].revision
        oldest = events[0].revision
        for watcher in list(self._watchers):
            # An idle watcher has read all earlier events, and its timer will report the progress (rule 4).
            is_idle = watcher.has_timer and watcher.next_revision == oldest
            if is_idle and not any(map(watcher.wanted.matches, events)):
                # Advance the cursor without waking the watcher, which would delay those that have events to deliver.
                watcher.next_revision = newest + 1
                continue
            watcher.wake()
            stuck = watcher.busy_since_s is not None and now_s - watcher.busy_since_s >= self.SLOW_AFTER_S
            if stuck and newest - watcher.next_revision >= self._lag_max:
                self._drop(watcher)

    def _remove(self, watcher: _Watcher) -> None:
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
            watcher.wake()

    @staticmethod
    def _now_s() -> float:
        return asyncio.get_running_loop().time()
