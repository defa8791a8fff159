"""Measures effects, so that a stopping replica starts none that may need more time than it has."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable

MARGIN_S = 2.0
# A new replica has seen few calls. So, as in TCP's timeout, a multiple of their spread is added to the longest.
SPREADS = 5
ESTIMATE_MAX_S = 25.0  # A spread alone leaves runs a few of the usual 30 seconds to finish.
CALLS_MAX = 20
NAMES_MAX = 1_000


class EffectDurations:
    """The latest calls of each effect on one replica. ``time_left`` is infinite unless the replica is stopping."""

    def __init__(self, time_left: Callable[[], float] = lambda: math.inf) -> None:
        self._time_left = time_left
        self._started: dict[object, tuple[str, float]] = {}
        self._recent: dict[str, deque[float]] = {}
        self._lock = threading.RLock()  # A garbage collection can end an abandoned call at any point.

    def start(self, call: object, name: str) -> None:
        with self._lock:
            self._started[call] = name, time.monotonic()

    def end(self, call: object) -> None:
        with self._lock:
            name, started_at = self._started.pop(call)
            recent = self._recent[name] = self._recent.pop(name, deque(maxlen=CALLS_MAX))
            recent.append(time.monotonic() - started_at)
            if len(self._recent) > NAMES_MAX:
                del self._recent[next(iter(self._recent))]

    def may_outlast_replica(self, name: str) -> bool:
        if (left := self._time_left()) == math.inf:
            return False
        with self._lock:
            running = [time.monotonic() - at for each, at in self._started.copy().values() if each == name]
            ended = list(self._recent.get(name, ()))
        longest = max([0, *ended, *running])
        estimate = min(longest + SPREADS * (longest - min(ended, default=longest)), ESTIMATE_MAX_S)
        return max(longest, estimate) + MARGIN_S > left
