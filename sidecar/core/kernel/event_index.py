"""Finds a recent event by a key, so that no request searches the history. It is derived state."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable

from sidecar.core.kernel.event_history import EventHistory
from sidecar.core.kernel.events import Event, Kind


class EventIndex:
    """The revision of the latest event with each key. It reads each event once, and follows a replaced history."""

    def __init__(self, kinds: Collection[Kind], key_of: Callable[[Event], Hashable], span: int = 0) -> None:
        """Cover all recent events of these kinds, or with ``span``, those among at least that many last events."""
        self._kinds = frozenset(kinds)
        self._key_of = key_of
        self._span = span
        self._history: EventHistory | None = None

    def catch_up(self, history: EventHistory, revision: int) -> None:
        """Index the events up to ``revision``, which is the history's last."""
        first = history.first_revision()
        if history is not self._history:
            self._history = history
            self._indexed = 0
            # The older of two generations is dropped at once, which is cheaper than evicting each event.
            self._newer: dict[Hashable, int] = {}
            self._older: dict[Hashable, int] = {}
            self._older_end = 0
        if self._older_end < first or 0 < self._span <= self._indexed - self._older_end:
            self._older = self._newer
            self._newer = {}
            self._older_end = self._indexed
        events = history.events_from(max(first, self._indexed + 1), revision - self._indexed)
        self._newer.update({self._key_of(each): each.revision for each in events if each.kind in self._kinds})
        self._indexed = revision

    def find(self, history: EventHistory, revision: int, key: Hashable) -> list[Event]:
        """Return the latest event with this key, and the event after it if there is one. Return [] if none is found."""
        self.catch_up(history, revision)
        found = self._newer.get(key) or self._older.get(key, 0)
        return history.events_from(found, 2) if found >= history.first_revision() else []
