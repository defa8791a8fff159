"""Distinguishes a second request to stop from a copy of the first.

Launchers such as ``uv run`` and ``npm start`` forward signals, so one that is sent to the process group arrives twice.
"""

from __future__ import annotations

import math
import time

SAME_STOP_S = 0.5


class StopWindow:
    """The time after a request to stop in which another signal is the same request."""

    def __init__(self) -> None:
        self._ends_at = -math.inf

    @property
    def remaining_s(self) -> float:
        return max(self._ends_at - time.monotonic(), 0.0)

    def open(self) -> bool:
        """Return whether a signal that arrives now is a new request. A copy does not extend the window."""
        now = time.monotonic()
        if now < self._ends_at:
            return False
        self._ends_at = now + SAME_STOP_S
        return True
