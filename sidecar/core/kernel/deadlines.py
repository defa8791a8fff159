"""A priority queue of deadlines. It is derived state: rebuilt on restore, and never written to a snapshot."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Generic, TypeVar

# Keys break ties between equal deadlines, so they must be totally ordered.
Key = TypeVar("Key", bound=tuple[object, ...])

# The heap is rebuilt when it holds too many stale entries. This margin keeps a small heap from being rebuilt often.
# It is small, because each tenant has heaps that are read only once its store is full.
_SLACK = 64
_MOVES = 8
_REBUILT_MAX = 1_000


class Deadlines(Generic[Key]):
    """A heap of deadlines with lazy deletion and lazy postponement.

    The ``due_ms`` callback returns a key's real deadline. The key's heap entry may have an earlier time, but never a
    later one. To postpone a deadline, the owner only changes what ``due_ms`` returns. The entry is moved when it
    reaches the top of the heap. Renewing a session therefore costs no heap operation, and each entry moves at most once
    per TTL.
    """

    def __init__(self, due_ms: Callable[[Key], int | None]) -> None:
        """Create an empty heap.

        ``due_ms(key)`` returns the key's real deadline in cluster time, or None if the key has no deadline.
        """
        self._due_ms = due_ms
        self._heap: list[tuple[int, Key]] = []
        self._older: list[tuple[int, Key]] = []  # an earlier heap, whose valid entries gradually move to ``_heap``
        # Each key's valid heap entry. Any other entry for the key is stale.
        self._armed: dict[Key, tuple[int, Key]] = {}

    def __len__(self) -> int:
        return len(self._armed)

    def arm(self, key: Key, at_ms: int) -> None:
        """Ensure that the key's deadline is checked at or before ``at_ms``."""
        valid = self._armed.get(key)
        if valid is None or at_ms < valid[0]:
            entry = self._armed[key] = (at_ms, key)
            heapq.heappush(self._heap, entry)
            if self._older or len(self._heap) > 2 * len(self._armed) + _SLACK:
                self._compact()

    def disarm(self, key: Key) -> None:
        if self._armed.pop(key, None) and self._older:
            self._compact()

    def pop(self, now_ms: int) -> Key | None:
        """Remove and return the first key that is due at or before ``now_ms``, or return None."""
        due_ms = self.next_ms()
        if due_ms is None or due_ms > now_ms:
            return None
        _, key = heapq.heappop(self._heap)
        del self._armed[key]
        return key

    def next_ms(self) -> int | None:
        """Return the earliest real deadline, and leave its key at the top of the heap."""
        heap = self._heap
        armed = self._armed
        older = self._older
        while heap or older:
            if older and not (heap and heap[0] <= older[0]):
                heapq.heappush(heap, heapq.heappop(older))
            at_ms, key = heap[0]
            if armed.get(key) != heap[0]:  # The key was disarmed, or armed for another time.
                heapq.heappop(heap)
                continue
            due_ms = self._due_ms(key)
            if due_ms == at_ms:
                return at_ms
            if due_ms is None:
                heapq.heappop(heap)
                del armed[key]
                continue
            # The owner has postponed the deadline, so move its entry.
            assert due_ms > at_ms, f"{key!r} is due at {due_ms}, before {at_ms} at which it was armed"
            entry = armed[key] = (due_ms, key)
            heapq.heapreplace(heap, entry)
        return None

    def first(self) -> Key | None:
        """Return the key with the earliest deadline, without removing it."""
        if self.next_ms() is None:
            return None
        _, key = self._heap[0]  # ``next_ms`` has removed the stale entries above it.
        return key

    def could_be_due(self, now_ms: int) -> bool:
        """Check cheaply whether a deadline may have passed. True can be wrong, because the top entry may be stale."""
        return bool(self._older) or (bool(self._heap) and self._heap[0][0] <= now_ms)

    def _compact(self) -> None:
        """Drop the stale entries. A large heap loses a few at a time, because rebuilding it would stall an apply."""
        if self._older:
            for entry in self._older[-_MOVES:]:  # A heap without its last entries is still a heap.
                if self._armed.get(entry[1]) is entry:
                    heapq.heappush(self._heap, entry)
            del self._older[-_MOVES:]
        elif len(self._armed) > _REBUILT_MAX:
            self._older = self._heap
            self._heap = []
        else:
            self._heap = sorted(self._armed.values())
