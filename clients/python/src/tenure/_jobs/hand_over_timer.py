"""Decides when a stopping replica starts to hand its runs over.

A hand-over unwinds the handler, which rolls back its transactions and runs its cleanup. So runs first get time to
finish.

Rules
  * Hand-overs start ``HAND_OVER_S`` before the end of an explicit ``finish_timeout``, or else after ``DEFAULT_WAIT_S``.
  * They start no later than ``HAND_OVER_S`` before the sidecar stops. Its drain alone hands nothing over.
  * A drain counts until its announced end, even after a reconnect, because the next sidecar may be stopping too.
  * A run is handed over earlier if its next effect has lasted longer on this replica than `time_left`.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

HAND_OVER_S = 15.0
DEFAULT_WAIT_S = 15.0
USUAL_KILL_S = 30.0


def wait_before_hand_over(finish_timeout: float, *, is_default: bool) -> float:
    return min(DEFAULT_WAIT_S, finish_timeout) if is_default else max(finish_timeout - HAND_OVER_S, 0)


class HandOverTimer:
    """Calls ``on_due`` when hand-overs start. Used on the I/O thread only, except for `time_left`."""

    def __init__(self, on_due: Callable[[], None]) -> None:
        self._on_due = on_due
        self._clock: Callable[[], float] = time.monotonic
        self._due_at = math.inf
        self._ends_at = math.inf
        self._drain_ends_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    def time_left(self) -> float:
        """Return the seconds until this replica or its sidecar ends, or infinity if the replica is not stopping."""
        if self._due_at == math.inf:
            return math.inf
        now = self._clock()
        return min(self._ends_at, self._drain_ends_at if self._drain_ends_at > now else math.inf) - now

    def start(self, wait_s: float, ends_in_s: float = math.inf) -> None:
        """Start hand-overs in ``wait_s`` seconds at the latest, on a replica that has ``ends_in_s`` seconds left."""
        loop = asyncio.get_running_loop()
        self._clock = loop.time
        now = loop.time()
        self._ends_at = min(self._ends_at, now + ends_in_s)
        if self._drain_ends_at > now:
            wait_s = min(wait_s, self._drain_ends_at - now - HAND_OVER_S)
        if now + wait_s >= self._due_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._due_at = now + wait_s
        if wait_s > 0:
            self._timer = loop.call_later(wait_s, self._on_due)
        else:
            self._on_due()

    def note_drain(self, stops_in_s: float) -> None:
        now = asyncio.get_running_loop().time()
        # A relay and its voter may both be draining, and the earlier end counts.
        if not now < self._drain_ends_at < now + stops_in_s:
            self._drain_ends_at = now + stops_in_s
        if self._due_at < math.inf:
            self.start(stops_in_s - HAND_OVER_S)

    def cancel(self) -> None:
        self._due_at = self._ends_at = math.inf
        if self._timer is not None:
            self._timer.cancel()
