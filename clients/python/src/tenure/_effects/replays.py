"""Releases concurrent replays in the order in which their calls first finished.

Stored results all arrive at once. Without this order, a task with new work could take a semaphore, or the first place
in ``as_completed``, ahead of the tasks that still have to reach their earlier effects (path.py).
"""

from __future__ import annotations

import asyncio
import bisect
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import TypeVar

from tenure._effects.drivers import IN_THREAD, Driver

__all__ = ["ReplayOrder"]

T = TypeVar("T")
# When a call finished, in cluster time, and a number that orders the calls of one millisecond.
Position = tuple[int, int]
# A replay goes ahead if the queue has not moved for this many seconds, for example because an event loop is blocked.
STALL_S = 1.0


@dataclass(eq=False)
class _Waiter:
    position: Position
    woken: Future[None] = field(default_factory=Future)


class ReplayOrder:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._queue: list[_Waiter] = []
        self._loading = self._moves = 0

    async def load(self, driver: Driver, loading: Awaitable[T], position_of: Callable[[T], Position | None]) -> T:
        """Return the result of ``loading``. If it has a position, first wait for all loads and for earlier results."""
        if driver is IN_THREAD and asyncio._get_running_loop() is not None:
            return await loading  # Waiting would block the tasks that it waits for.
        waiter = None
        self._change(loading=1)
        try:
            result = await loading
            if (position := position_of(result)) is not None:
                with self._lock:
                    bisect.insort(self._queue, waiter := _Waiter(position), key=lambda each: each.position)
        finally:
            self._change(loading=-1)
        if waiter is not None:
            try:
                await self._wait(driver, waiter)
            finally:
                self._change(leaving=waiter)
        return result

    async def _wait(self, driver: Driver, waiter: _Waiter) -> None:
        moves = None
        while True:
            with self._lock:
                if (not self._loading and self._queue[0] is waiter) or moves == self._moves:
                    return
                waiter.woken, moves = Future(), self._moves
            await driver.wait(waiter.woken, STALL_S)

    def _change(self, loading: int = 0, leaving: _Waiter | None = None) -> None:
        with self._lock:
            self._loading, self._moves = self._loading + loading, self._moves + 1
            if leaving is not None:
                self._queue.remove(leaving)
            if self._queue and not self._loading and not self._queue[0].woken.done():
                self._queue[0].woken.set_result(None)
