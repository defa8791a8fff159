"""Intervals of whole calendar days, which keep their local time of day across clock changes."""

from __future__ import annotations


class EveryDays:
    """The pattern of local times anchor + n * interval, for any integer n."""

    def __init__(self, interval_ms: int, local_anchor_ms: int) -> None:
        self._interval = interval_ms
        self._anchor = local_anchor_ms

    def next(self, from_ms: int) -> int | None:
        return from_ms + (self._anchor - from_ms) % self._interval

    def previous(self, until_ms: int) -> int | None:
        return until_ms + (self._anchor - until_ms) % self._interval - self._interval

    def count(self, from_ms: int, until_ms: int) -> int:
        if until_ms <= from_ms:
            return 0
        first = self.next(from_ms)
        first_beyond = self.next(until_ms)
        assert first is not None and first_beyond is not None
        return (first_beyond - first) // self._interval

    def matches(self, local_ms: int) -> bool:
        return (local_ms - self._anchor) % self._interval == 0
