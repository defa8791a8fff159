"""Items on their way into this leader's log, its own and those of its followers."""

from __future__ import annotations

from collections import deque

import msgspec

from sidecar.proposer.waiters import Pending

# Followers send again what does not fit, so more of theirs is taken than of this node's own.
FORWARDED_FACTOR = 4


class Queued(msgspec.Struct):
    origin: str
    sequence: int
    encoded: bytes
    pending: Pending | None = None  # when it is this node's own


class Queue:
    """Bounded by items and bytes. It also knows the names of forwarded items that are not applied yet."""

    def __init__(self, items_max: int, bytes_max: int) -> None:
        self._items_max, self._bytes_max = items_max, bytes_max
        self._items: deque[Queued] = deque()
        self._bytes = 0
        self._held: set[tuple[str, int]] = set()

    def __len__(self) -> int:
        return len(self._items)

    def full(self, *, forwarded: bool = False) -> bool:
        return len(self._items) >= self._items_max * (FORWARDED_FACTOR if forwarded else 1) or (
            self._bytes >= self._bytes_max
        )

    def holds(self, origin: str, sequence: int) -> bool:
        return (origin, sequence) in self._held

    def put(self, queued: Queued) -> None:
        if queued.pending is None:
            self._held.add((queued.origin, queued.sequence))
        self._items.append(queued)
        self._bytes += len(queued.encoded)

    def take(self, bytes_max: int) -> Queued | None:
        """The first whose caller still waits, if it is not larger."""
        while self._items and len(self._items[0].encoded) <= bytes_max:
            queued = self._items.popleft()
            self._bytes -= len(queued.encoded)
            if queued.pending is None or not queued.pending.finished:
                return queued
        return None

    def applied(self, origin: str, sequence: int) -> None:
        self._held.discard((origin, sequence))

    def clear(self) -> None:
        self._items.clear()
        self._bytes = 0
        self._held.clear()
