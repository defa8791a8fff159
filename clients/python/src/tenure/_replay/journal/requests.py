"""Finds the effects that have followed a recorded model request which this attempt has not reached.

A request is its own identity, so one that has changed is simply a new step, with a new answer. The effects that rested
on the old answer are then in the same position as those after a lost step (path.py).
"""

from __future__ import annotations

import math

from tenure._replay.journal.journal import Journal

__all__ = ["UnreachedRequests"]


class UnreachedRequests:
    """The calls are given by their ids."""

    def __init__(self) -> None:
        self._ends: dict[str, int] = {}  # positions in the journal
        self._starts: dict[str, int] = {}
        self._first = math.inf
        self.of_last_attempt: set[str] = set()

    def expect(self, journal: Journal) -> None:
        answered = {entry: at for entry, at in journal.positions.items() if entry.answered}
        if answered:
            self._ends = {entry.call: at for entry, at in answered.items()}
            self._starts = {entry.call: at for entry, at in journal.start_positions.items()}
            self._first = min(self._ends.values())
            self.of_last_attempt = {each.call for each in answered if each.token == journal.last_page.token}

    def reach(self, request: str) -> None:
        self.of_last_attempt.discard(request)
        if self._ends.pop(request, None) == self._first:
            self._first = min(self._ends.values(), default=math.inf)

    def precede(self, effect: str) -> bool:
        """Return whether one was answered before the effect. An effect without an entry came after the last page."""
        return self._first < self._starts.get(effect, math.inf)
