"""Warns when an application's event loop is blocked while it runs a handler or a ``with`` block."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from tenure._base.runtime.host_process.inspection import current_line

__all__ = ["StallDetector"]

log = logging.getLogger("tenure")

# How often a user's event loop is pinged, and how long a reply may take before the loop counts as blocked.
PING_INTERVAL_S = 0.25
STALL_THRESHOLD_S = 1.0
STALL_WARNING = (
    "the application's event loop was blocked for %.1f s%s. Leases and runs were still renewed, but nothing could be "
    "cancelled. Wrap blocking calls in `await asyncio.to_thread(...)`, or make the handler a plain function, which "
    "runs in a thread"
)


class StallDetector:
    """Detects a blocked event loop by pinging it from the I/O thread. Logs a warning when the loop resumes."""

    def __init__(self, post: Callable[[Callable[[], None]], object]) -> None:
        """Create a detector in the loop's own thread. ``post`` schedules a function in that loop."""
        self._post = post
        self._pinged_at: float | None = None
        self._thread = threading.get_ident()
        self._where = ""

    def ping(self) -> None:
        """Send a ping, or record where the loop is blocked if the last ping is overdue. Runs on the I/O thread."""
        if self._pinged_at is None:
            self._pinged_at = time.monotonic()
            self._post(self._pong)
        elif not self._where and time.monotonic() - self._pinged_at >= STALL_THRESHOLD_S:
            self._where = current_line(self._thread)

    def _pong(self) -> None:
        """Answer a ping in the application's event loop, and warn if it has waited too long."""
        blocked_for = time.monotonic() - (self._pinged_at or 0)
        where = self._where
        self._where = ""
        self._pinged_at = None
        if blocked_for >= STALL_THRESHOLD_S:
            log.warning(STALL_WARNING, blocked_for, f" in {where}" if where else "")
