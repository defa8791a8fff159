"""The queue in which a client's own tasks wait for a lease, before they queue in the cluster."""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress


class LocalQueue:
    """A first-in, first-out queue of this client's tasks for each lease name. Any thread can use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}

    async def enter(self, name: str, wait: float) -> bool:
        """Wait until the caller has ``name``. Return False if that does not happen within ``wait`` seconds."""
        with self._lock:
            queue = self._waiting.get(name)
            # A name has a queue exactly while someone has it, even if nobody waits behind it.
            if queue is None:
                self._waiting[name] = deque()
                return True
            if wait <= 0:
                return False
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            queue.append(waiter)
        try:
            async with asyncio.timeout(None if wait == math.inf else wait):
                await waiter
        except TimeoutError:
            self._withdraw(name, queue, waiter)
            return False
        except asyncio.CancelledError:
            self._withdraw(name, queue, waiter)
            raise
        return True

    def _withdraw(self, name: str, queue: deque[asyncio.Future[None]], waiter: asyncio.Future[None]) -> None:
        """Remove a waiter that has given up. If it has just got the name, pass that on."""
        with self._lock:
            if waiter in queue:
                queue.remove(waiter)
                return
        self.leave(name)

    def try_enter(self, name: str) -> bool:
        with self._lock:
            if name in self._waiting:
                return False
            self._waiting[name] = deque()
            return True

    def leave_once(self, name: str) -> Callable[[], None]:
        """Return a function that gives up ``name``. Only its first call has an effect."""
        lock = threading.Lock()
        has_left = False

        def leave() -> None:
            # Hold the lock while leaving, so that a second caller returns only after the name is given up.
            nonlocal has_left
            with lock:
                if not has_left:
                    has_left = True
                    self.leave(name)

        return leave

    def leave(self, name: str) -> None:
        """Pass ``name`` to the first waiter whose event loop is open, or free the name."""
        while True:
            with self._lock:
                queue = self._waiting[name]
                if not queue:
                    del self._waiting[name]
                    return
                waiter = queue.popleft()
            with suppress(RuntimeError):  # the waiter's event loop is closed
                waiter.get_loop().call_soon_threadsafe(_wake, waiter)
                return


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
