"""The queue in which a client's own tasks wait for a lease, before they queue in the cluster."""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

__all__ = ["LocalQueue"]


class LocalQueue:
    """A first-in, first-out queue of this client's tasks for each lease name. Any thread can use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}

    async def enter(self, name: str, wait: float) -> bool:
        """Wait for the caller's turn at ``name``. Return False if the turn does not come within ``wait`` seconds."""
        with self._lock:
            queue = self._waiting.get(name)
            # A name has a queue exactly while someone has the turn, even if nobody waits behind it.
            if queue is None:
                self._waiting[name] = deque()
                return True
            if wait <= 0:
                return False
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            queue.append(turn)
        try:
            async with asyncio.timeout(None if wait == math.inf else wait):
                await turn
        except TimeoutError:
            self._withdraw(name, queue, turn)
            return False
        except asyncio.CancelledError:
            self._withdraw(name, queue, turn)
            raise
        return True

    def _withdraw(self, name: str, queue: deque[asyncio.Future[None]], turn: asyncio.Future[None]) -> None:
        """Remove a waiter that has given up. If its turn has just arrived, pass the turn on."""
        with self._lock:
            if turn in queue:
                queue.remove(turn)
                return
        self.leave(name)

    def try_enter(self, name: str) -> bool:
        with self._lock:
            if name in self._waiting:
                return False
            self._waiting[name] = deque()
            return True

    def leave_once(self, name: str) -> Callable[[], None]:
        """Return a function that ends the caller's turn at ``name``. Only its first call has an effect."""
        lock = threading.Lock()
        has_left = False

        def leave() -> None:
            # Hold the lock while leaving, so that a second caller returns only after the turn has ended.
            nonlocal has_left
            with lock:
                if not has_left:
                    has_left = True
                    self.leave(name)

        return leave

    def leave(self, name: str) -> None:
        """Pass the turn at ``name`` to the first waiter whose event loop is open, or free the name."""
        while True:
            with self._lock:
                queue = self._waiting[name]
                if not queue:
                    del self._waiting[name]
                    return
                turn = queue.popleft()
            with suppress(RuntimeError):  # the waiter's event loop is closed
                turn.get_loop().call_soon_threadsafe(_grant_turn, turn)
                return


def _grant_turn(turn: asyncio.Future[None]) -> None:
    if not turn.done():
        turn.set_result(None)
