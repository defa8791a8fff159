"""Warns when an application's event loop is blocked while it serves handlers or leaders, or runs a ``with`` block."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from tenure._base.runtime.host_process.inspection import current_line, is_at_breakpoint

log = logging.getLogger("tenure")

# How often a user's event loop is pinged, and how long a reply may take before the loop counts as blocked.
PING_INTERVAL_S = 0.25
STALL_THRESHOLD_S = 1.0
STALL_WARNING = (
    "the application's event loop has been blocked for %.1f s%s. Leases and runs are still renewed, but nothing can "
    "start or be cancelled. Wrap blocking calls in `await asyncio.to_thread(...)`, or use a plain function, which "
    "runs in a thread"
)


class StallDetector:
    """Detects a blocked event loop by pinging it from the I/O thread. Warns then, and when the loop resumes.

    A breakpoint gets no warning, which would overwrite the debugger's prompt. The loop still counts as blocked.
    """

    def __init__(self, post: Callable[[Callable[[], None]], object]) -> None:
        """Create a detector in the loop's own thread. ``post`` schedules a function in that loop."""
        self._post = post
        self._pinged_at: float | None = None
        self._thread = threading.get_ident()
        self._has_warned = False
        self._is_debugged = False

    @property
    def blocked_s(self) -> float:
        """The time for which the latest ping has been unanswered."""
        pinged_at = self._pinged_at
        return 0.0 if pinged_at is None else time.monotonic() - pinged_at

    def find_line(self) -> str:
        return current_line(self._thread)

    def ping(self) -> None:
        """Send a ping, or warn if the last one is overdue. Runs on the I/O thread."""
        if self._pinged_at is None:
            self._has_warned = self._is_debugged = False
            self._pinged_at = time.monotonic()
            self._post(self._pong)
        elif not self._has_warned and (blocked_s := self.blocked_s) >= STALL_THRESHOLD_S:
            self._has_warned = True
            self._is_debugged = is_at_breakpoint(self._thread)
            if not self._is_debugged:
                line = self.find_line()
                log.warning(STALL_WARNING, blocked_s, f" in {line}" if line else "")

    def _pong(self) -> None:
        """Answer a ping in the application's event loop, and warn if it has waited too long."""
        blocked_s = self.blocked_s
        is_debugged = self._is_debugged
        self._pinged_at = None
        if blocked_s >= STALL_THRESHOLD_S and not is_debugged:
            log.warning("the application's event loop was blocked for %.1f s, and is running again", blocked_s)
