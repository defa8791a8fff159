"""Batches unary writes so that they share a Raft log entry.

gRPC delivers one call at a time and does not report how many are queued. Without batching, each call would get its own
log entry, and processing that entry would delay the next call.

While an earlier write is being committed, new calls therefore collect in a batch. When that write finishes, the batcher
yields to the event loop until gRPC has delivered the calls that are still queued, and then closes the batch. A write
that arrives while none is in progress never waits.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

# gRPC's queue counts as empty after this many event loop iterations without a new call. A queued call needs several
# iterations and a hand-off between two threads to arrive.
QUIET_ITERATIONS = 24
# A batch also closes at this age, because calls may keep arriving, and the earlier write may wait for a lease.
AGE_MAX_S = 0.008
# A call never waits if the previous one arrived this long ago, so that a loop that is busy with streams does not delay
# occasional calls.
GAP_S = 0.05


class Batcher:
    """The batches of one service. Every ``join`` needs a ``leave``, even if it was cancelled."""

    def __init__(self, is_committing: Callable[[], bool]) -> None:
        self._is_committing = is_committing
        self._closed: asyncio.Event | None = None  # None unless a batch is open
        self._age_limit: asyncio.TimerHandle | None = None  # None unless that batch waits for an earlier write
        self._active_writes = 0  # the writes between ``join`` and ``leave``
        self._quiet_iterations = 0  # the event loop iterations without a new call, while a batch is closing
        self._arrived_s = self._until_s = -math.inf

    async def join(self) -> None:
        """Join the open batch, or open one if an earlier write is being committed. Return when that batch closes.

        Without a batch, return at once. The calls of a batch resume together, in arrival order.
        """
        loop = asyncio.get_running_loop()
        previous_s = self._arrived_s
        self._arrived_s = loop.time()
        self._active_writes += 1
        if self._closed is None:  # No batch is open.
            is_only_write = self._active_writes == 1
            is_occasional = self._arrived_s - previous_s >= GAP_S
            if is_only_write or is_occasional or not self._is_committing():
                return
            self._closed = asyncio.Event()
            self._until_s = self._arrived_s + AGE_MAX_S
            self._age_limit = loop.call_at(self._until_s, self._begin_closing)
        self._quiet_iterations = 0
        await self._closed.wait()

    def leave(self) -> None:
        """Record that a write has finished."""
        self._active_writes -= 1
        self._begin_closing()

    def _begin_closing(self) -> None:
        """Start closing the open batch. The calls that gRPC has already queued can still join."""
        if self._age_limit is None:
            return  # No batch is open, or the batch is already closing.
        self._age_limit.cancel()
        self._age_limit = None
        self._close_if_complete(asyncio.get_running_loop())

    def _close_if_complete(self, loop: asyncio.AbstractEventLoop) -> None:
        """Close the batch if no more calls arrive or it is too old. Otherwise check again in the next iteration."""
        self._quiet_iterations += 1
        if self._quiet_iterations < QUIET_ITERATIONS and loop.time() < self._until_s:
            loop.call_soon(self._close_if_complete, loop)
        elif self._closed is not None:
            self._closed.set()
            self._closed = None
