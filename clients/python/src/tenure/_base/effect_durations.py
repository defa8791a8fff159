"""Measures effects, so that a stopping replica starts none that is known to need more time than it has."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable

__all__ = ["EffectDurations"]

MARGIN_S = 2.0
# Shorter effects are not remembered. Hand-overs start for all calls while these still have time.
LONG_S = 10.0
NAMES_MAX = 1_000


class EffectDurations:
    """The longest call of each effect on one replica. ``time_left`` is infinite unless the replica is stopping."""

    def __init__(self, time_left: Callable[[], float] = lambda: math.inf) -> None:
        self._time_left = time_left
        self._started: dict[object, tuple[str, float]] = {}
        self._longest: dict[str, float] = {}
        self._lock = threading.RLock()  # A garbage collection can end an abandoned call at any point.

    def start(self, call: object, name: str) -> None:
        with self._lock:
            self._started[call] = name, time.monotonic()

    def end(self, call: object) -> None:
        with self._lock:
            name, started_at = self._started.pop(call)
            lasted = time.monotonic() - started_at
            if lasted >= LONG_S:
                self._longest[name] = max(lasted, self._longest.pop(name, 0))
                if len(self._longest) > NAMES_MAX:
                    del self._longest[next(iter(self._longest))]

    def may_outlast_replica(self, name: str) -> bool:
        if (left := self._time_left()) == math.inf:
            return False
        with self._lock:
            running = [time.monotonic() - at for each, at in self._started.copy().values() if each == name]
            return max([self._longest.get(name, 0), *running]) + MARGIN_S > left
