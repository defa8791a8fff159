"""Spreads the work of many tasks over time, such as the deliveries to a thousand watchers.

A task that yields between its batches bounds only its own work. All such tasks still run in the same iteration of the
event loop, whose length then grows with their number. Renewals and Raft would wait for all of them.
"""

from __future__ import annotations

import asyncio
from collections import deque

# The pause after a full slice. Accepting a call takes several iterations, so one free iteration would not be enough.
# After a longer slice, the pause is as long as the slice, so that a node with little CPU time keeps some for renewals.
REST_S = 0.01
REST_MAX_S = 1.0
# The cost of writing a message to a stream, in units of building one of its rows.
WRITE_COST = 25


class Pace:
    """Admits about ``slice_max`` units of work at a time, in order of arrival. A slice should take about 10 ms."""

    def __init__(self, slice_max: int) -> None:
        self._slice_max = slice_max
        self._spent = 0
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    async def admit(self, cost: int) -> None:
        """Return when work of this positive cost may start. That is at once, unless the current slice is full."""
        loop = asyncio.get_running_loop()
        if not self._spent:
            loop.call_soon(self._end_slice, loop.time())
        if self._spent < self._slice_max:
            self._spent += cost
            return
        admitted = loop.create_future()
        self._waiting.append((cost, admitted))
        await admitted

    def _end_slice(self, started_s: float) -> None:
        if self._waiting:
            loop = asyncio.get_running_loop()
            loop.call_later(max(REST_S, min(loop.time() - started_s, REST_MAX_S)), self._start_slice)
        else:
            self._spent = 0

    def _start_slice(self) -> None:
        self._spent = 0
        while self._waiting and self._spent < self._slice_max:
            cost, admitted = self._waiting.popleft()
            if not admitted.cancelled():
                self._spent += cost
                admitted.set_result(None)
        if self._spent:
            loop = asyncio.get_running_loop()
            loop.call_soon(self._end_slice, loop.time())  # This runs after the admitted tasks.
