"""The event loop of a leader under test. It reports when it is idle, and can skip to its next timer.

Time is never skipped while the leader waits for a socket, a thread or the cluster. A timeout around that wait would
otherwise expire at once.
"""

from __future__ import annotations

import asyncio
import selectors
import sys
import threading
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from tenure._base.runtime.spawned import is_tracked

# The futures of these modules wait for timers and for other tasks.
INTERNAL_WAITS = ("asyncio.tasks", "asyncio.taskgroups", "asyncio.locks", "asyncio.queues")


class _Selector(selectors.DefaultSelector):
    def __init__(self, may_skip: Callable[[float], bool]) -> None:
        super().__init__()
        self._may_skip = may_skip
        self.skipped_s = 0.0
        self.external_waits: WeakSet[asyncio.Future[Any]] = WeakSet()
        self.is_frozen = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self.is_frozen:
            threading.Event().wait()
        if ready := super().select(0):
            return ready
        has_sockets = len(self.get_map()) > 1  # The event loop always registers its own wakeup socket.
        only_sleeps = not has_sockets and all(each.done() for each in self.external_waits)
        if timeout and only_sleeps and self._may_skip(timeout):
            self.skipped_s += timeout
            return []
        return super().select(timeout)


class LeaderLoop(asyncio.SelectorEventLoop):
    def __init__(self, may_skip: Callable[[float], bool]) -> None:
        """``may_skip`` is called before each sleep, with its length in seconds."""
        self._skipping = _Selector(may_skip)
        super().__init__(self._skipping)

    def time(self) -> float:
        return super().time() + self._skipping.skipped_s

    def create_future(self) -> asyncio.Future[Any]:
        future = super().create_future()
        if is_tracked() and sys._getframe(1).f_globals.get("__name__") not in INTERNAL_WAITS:
            self._skipping.external_waits.add(future)
        return future

    def freeze(self) -> None:
        """Block the loop's thread for good at its next iteration. Any thread may call this."""
        self._skipping.is_frozen = True
