"""Holds back the ending of a lease or a run until its earlier saves have their outcomes.

Sending them in order is not enough. A save can wait in the backlog, or be rejected for load and sent again, and an
ending passes it in both cases.
"""

from __future__ import annotations

import asyncio
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class Saves(Generic[T]):
    def __init__(self) -> None:
        # The open saves and held endings of each lease or run, in order. The first is a save, whose value is None.
        self.queues: dict[str, dict[object, T | None]] = {}
        self.finished = asyncio.Event()
        self.finished.set()

    def add(self, request: Any, call: object) -> None:
        """Note a save. All its tries have the same ``call``."""
        self.queues.setdefault(_subject_of(request), {})[call] = None
        self.finished.clear()

    def hold(self, request: Any, call: object, ending: T) -> bool:
        """Keep the ending and return True if it must wait."""
        queue = self.queues.get(_subject_of(request))
        if queue:
            queue[call] = ending
        return bool(queue)

    def remove(self, request: Any, call: object) -> list[T]:
        """Forget a call, and return the endings that no longer wait."""
        subject = _subject_of(request)
        queue = self.queues.get(subject, {})
        queue.pop(call, None)
        endings = []
        while queue and (ending := queue[first := next(iter(queue))]) is not None:
            del queue[first]
            endings.append(ending)
        if not queue:
            self.queues.pop(subject, None)
        if not self.queues:
            self.finished.set()
        return endings

    def take_endings(self) -> list[T]:
        endings = [each for queue in self.queues.values() for each in queue.values() if each is not None]
        self.queues.clear()
        self.finished.set()
        return endings


def _subject_of(request: Any) -> str:
    return getattr(request, "run_id", "") or f"lease {getattr(request, 'name', '')}"
