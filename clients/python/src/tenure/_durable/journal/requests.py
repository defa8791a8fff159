"""Finds the effects that have followed a recorded model request which this attempt has not reached.

A request is its own identity, so one that has changed is simply a new step, with a new answer. The effects that rested
on the old answer are then in the same position as those after a lost step (decisions.py).
"""

from __future__ import annotations

import math
from collections import OrderedDict

from tenure._durable.journal.entries import Entry

__all__ = ["UnreachedRequests"]


class UnreachedRequests:
    """The calls are given by their ids."""

    def __init__(self) -> None:
        self._ends: OrderedDict[str, int] = OrderedDict()  # positions in the journal, lowest first
        self._starts: dict[str, int] = {}
        self._first_end = math.inf
        self.of_last_attempt: set[str] = set()

    def expect(self, starts: dict[Entry, int], ends: dict[Entry, int], last_token: int) -> None:
        """Read the positions of the journal. ``last_token`` is that of the run that wrote its last page."""
        # Only a model request whose response the handler has seen can have led to an effect.
        answered = {entry: at for entry, at in ends.items() if entry.answered}
        if answered:
            by_call = {entry.call: at for entry, at in answered.items()}
            self._ends = OrderedDict(sorted(by_call.items(), key=lambda item: item[1]))
            self._starts = {entry.call: at for entry, at in starts.items()}
            self._find_first_end()
            self.of_last_attempt = {each.call for each in answered if each.token == last_token}

    def reach(self, request: str) -> None:
        self.of_last_attempt.discard(request)
        self._ends.pop(request, None)
        self._find_first_end()

    def _find_first_end(self) -> None:
        self._first_end = next(iter(self._ends.values()), math.inf)

    def precede(self, effect: str) -> bool:
        """Return whether an unreached request was answered before an effect started.

        An effect without an entry came after the last page.
        """
        return self._first_end < self._starts.get(effect, math.inf)
