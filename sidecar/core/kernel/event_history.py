"""The retained events, which are part of the replicated state.

Rules
  * The last ``events_max`` events of the cluster are *recent*. Their revisions are contiguous.
  * An event that is no longer recent is retained as an *older* event of its tenant, so that one tenant's events do
    not evict another's. Fleet events count as tenant "".
  * A tenant's older events are evicted, oldest first, while the tenant has more events in all than its quota or than
    ``events_max``. If all tenants together have more than ``events_max`` older events, those of the tenant with the
    most events are evicted.
  * The last evicted revision of each tenant is stored. ``first_revision_of`` therefore tells exactly from where a
    tenant's history is complete.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Collection
from itertools import chain, islice
from operator import attrgetter

import msgspec

from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Saved, Stored, Table, Value

# Events are deleted from the recent list only once this many have accumulated, because deleting from the front of a
# list moves all other entries.
_TRIM_EVENTS = 1_024
# The largest tenant loses this fraction of its older events at once, so that it is not searched for at every event.
_EVICTED_PART = 32

_REVISION = attrgetter("revision")


class OlderEventsHeader(msgspec.Struct, frozen=True, array_like=True):
    """The description of the older events, which are the first ``count`` rows of ``EVENTS``."""

    count: int = 0
    since: int = 0  # the first revision that was retained as an older event, or 0 if none was
    evicted: tuple[tuple[str, int], ...] = ()  # sorted (tenant, last evicted revision) pairs


EVENTS = Table(7, list[Event])
OLDER = Value(16, OlderEventsHeader, OlderEventsHeader(), since=Feature.TENANT_ISOLATION)


class EventHistory:
    def __init__(self, stored: Stored, revision: int) -> None:
        rows = stored.rows(EVENTS)
        older = stored.value(OLDER)
        # Derived by ``Tenants``: the quota of events of each tenant that has quotas. Tenant "" holds the default.
        self.quotas: dict[str, int | None] = {}
        self.clear(revision)
        # The snapshot has one list of events, which starts with the ``older.count`` older ones.
        self._recent: list[Event] = rows[older.count :]
        for event in rows[: older.count]:
            self._older.setdefault(event.tenant, deque()).append(event)
        self._older_count = older.count
        self._since = older.since
        self._evicted: dict[str, int] = dict(older.evicted)
        self.used.update(event.tenant for event in rows)

    def clear(self, revision: int) -> None:
        """Discard all events. The next event follows ``revision``."""
        self._revision = revision
        # The recent events are ``self._recent[self._start:]``.
        self._recent = []
        self._start = 0
        self._older: dict[str, deque[Event]] = {}
        self._older_count = 0
        self._since = 0
        self._evicted = {}
        # Derived: the number of recent and older events of each tenant.
        self.used: Counter[str] = Counter()

    def collect_state(self) -> Saved:
        older = chain.from_iterable(self._older[tenant] for tenant in sorted(self._older))
        return {
            EVENTS: [*older, *self._recent[self._start :]],
            OLDER: OlderEventsHeader(self._older_count, self._since, tuple(sorted(self._evicted.items()))),
        }

    def __len__(self) -> int:
        return len(self._recent) - self._start + self._older_count

    def most(self, tenant: str, events_max: int) -> int:
        """Return the number of events above which a tenant's older events are evicted."""
        if not tenant:  # The fleet's own events have no quota.
            return events_max
        default_quota = self.quotas.get("")
        quota = self.quotas.get(tenant, default_quota)
        return events_max if quota is None else min(quota, events_max)

    # ---- reading -------------------------------------------------------------------------------------------------

    def first_revision(self) -> int:
        """Return the revision of the first recent event, or the next revision if there is none."""
        recent_count = len(self._recent) - self._start
        return self._revision - recent_count + 1

    def first_revision_of(self, tenants: Collection[str]) -> int:
        """Return the revision from which no event of ``tenants`` is missing. No tenants means all."""
        if not self._since:  # No older event was ever retained.
            return self.first_revision()
        selected = tenants or self._evicted
        last_evicted = max((self._evicted.get(tenant, 0) for tenant in selected), default=0)
        # Events before ``_since`` were dropped without a trace, so no history is complete before it.
        return max(self._since, last_evicted + 1)

    def events_from(self, revision: int, limit: int) -> list[Event]:
        first = self.first_revision()
        assert revision >= first, f"revision {revision} is no longer held, the first is {first}"
        position = self._start + revision - first
        return self._recent[position : position + limit]

    def events_for(self, tenants: Collection[str], revision: int, limit: int) -> list[Event]:
        """Return up to ``limit`` events from ``revision`` on, without a gap for ``tenants``. No tenants means all.

        The result may include events of other tenants, which the caller must filter out.
        """
        first = self.first_revision()
        if revision >= first:
            return self.events_from(revision, limit)
        # The revision precedes the recent events, so merge the tenants' queues of older events.
        selected = tenants or self._older
        tails = []
        for tenant in selected:
            if tenant in self._older:
                queue = self._older[tenant]
                start = bisect_left(queue, revision, key=_REVISION)
                tails.append(islice(queue, start, None))
        older = list(islice(heapq.merge(*tails, key=_REVISION), limit))
        if older:
            return older
        return self.events_from(first, limit)

    # ---- writing -------------------------------------------------------------------------------------------------

    def append(self, event: Event, events_max: int, keeps_older: bool) -> None:
        self._revision = event.revision
        self._recent.append(event)
        self.used[event.tenant] += 1
        self.trim(events_max, keeps_older)
        if event.tenant in self._older:
            self._enforce_quota(event.tenant, events_max)

    def blank_reasons(self, kinds: Collection[Kind], subjects: Collection[Key]) -> None:
        """Remove the reason from the events of these kinds about these (tenant, subject) pairs."""
        for events in (self._recent, *self._older.values()):
            for at, event in enumerate(list(events)):
                if event.reason and event.kind in kinds and (event.tenant, event.subject) in subjects:
                    events[at] = msgspec.structs.replace(event, reason="")

    def rewrite(self, tenant: str, revision: int, limit: int, change: Callable[[Event], Event]) -> int:
        """Change a tenant's events from ``revision`` on, reading at most ``limit``. Return the next revision, or 0."""
        for events in (self._older.get(tenant, deque[Event]()), self._recent):
            start = bisect_left(events, revision, self._start if events is self._recent else 0, key=_REVISION)
            for at, event in enumerate(list(islice(events, start, start + limit + 1)), start):
                if not limit:
                    return event.revision
                limit -= 1
                if event.tenant == tenant and (changed := change(event)) is not event:
                    events[at] = changed
        return 0

    def trim(self, events_max: int, keeps_older: bool) -> None:
        """Move the events beyond the last ``events_max`` to their tenants' older events, and enforce their limits.

        Without ``keeps_older``, drop these events instead.
        """
        # The entries of ``_recent`` before ``_start`` have already been moved or dropped.
        while len(self._recent) - self._start > events_max:
            event = self._recent[self._start]
            self._start += 1
            tenant = event.tenant
            if not keeps_older:
                self.used[tenant] -= 1
                continue
            self._since = self._since or event.revision  # the first event that ever became an older one
            if tenant not in self._older and self.used[tenant] > self.most(tenant, events_max):
                # The quota would evict the event at once. With a single tenant, that happens to every event.
                self._evicted[tenant] = event.revision
                self.used[tenant] -= 1
            else:
                self._older.setdefault(tenant, deque()).append(event)
                self._older_count += 1
                self._enforce_quota(tenant, events_max)

        # Delete the moved entries in batches, because deleting from the front of a list moves all other entries.
        if self._start >= _TRIM_EVENTS:
            del self._recent[: self._start]
            self._start = 0

        # Evict several events at once, so that the largest tenant is not searched for at every event.
        while self._older_count > events_max:
            largest = max(self._older, key=lambda tenant: (self.used[tenant], tenant))
            self._evict(largest, 1 + len(self._older[largest]) // _EVICTED_PART)

    def _enforce_quota(self, tenant: str, events_max: int) -> None:
        surplus = self.used[tenant] - self.most(tenant, events_max)
        if surplus > 0:
            self._evict(tenant, min(surplus, len(self._older[tenant])))

    def _evict(self, tenant: str, count: int) -> None:
        queue = self._older[tenant]
        for _ in range(count):
            self._evicted[tenant] = queue.popleft().revision
        self._older_count -= count
        self.used[tenant] -= count
        if not queue:
            del self._older[tenant]
