"""Holds the operations that exceed a session's ``in_flight_max``, until earlier ones are answered."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, TypeVar

from tenure.v1._call_classes import CallClass

T = TypeVar("T")

# Endings go first, because they free what the others may wait for. A run's last report must stay ahead of its outcome.
GOES_FIRST: tuple[CallClass, ...] = ("ending", "report")
# Under overload, slow calls can occupy every slot, so endings have extra slots. A sidecar accepts 1,024 in all.
ENDING_RESERVE = 24


class Backlog(Generic[T]):
    def __init__(self, in_flight_max: int) -> None:
        self._in_flight_max = in_flight_max
        self._ending: OrderedDict[T, None] = OrderedDict()
        self._others: OrderedDict[T, None] = OrderedDict()
        self.size = 0  # An attribute, because every operation reads it.

    def add(self, operation: T, call_class: CallClass) -> None:
        (self._ending if call_class in GOES_FIRST else self._others)[operation] = None
        self.size += 1

    def discard(self, operation: T) -> None:
        self._ending.pop(operation, None)
        self._others.pop(operation, None)
        self.size = len(self._ending) + len(self._others)

    def take(self, in_flight: int) -> T | None:
        """Remove and return the next operation, if a slot is free for it."""
        for queue, reserve in ((self._ending, ENDING_RESERVE), (self._others, 0)):
            if queue and in_flight < self._in_flight_max + reserve:
                self.size -= 1
                return queue.popitem(last=False)[0]
        return None
