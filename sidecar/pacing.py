"""Spreads the work of many tasks over time, such as the deliveries to a thousand watchers.

A task that yields between its batches bounds only its own work. All such tasks still run in the same iteration of the
event loop, whose length then grows with their number. Renewals and Raft would wait for all of them.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable

# The pause after a full slice. Accepting a call takes several iterations, so one free iteration would not be enough.
REST_S = 0.01
# The cost of writing a message to a stream, in units of building one of its rows.
WRITE_COST = 25
# A time share is one part in so many. Delivering a message costs about as much again outside its turn, in gRPC.
SHARE_PARTS = 24
# Unused time is saved up for this long, so that one change reaches a thousand streams quickly.
SAVED_MAX_S = 2.0
TURN_S = 0.000_15  # the estimate for a turn that did not wait, and so is not measured
QUIET_S = 0.5  # without an event. Even a busy node has shorter gaps between its commits.
SLICE_TURNS = 8
SLICE_MAX_S = 0.1  # A CPU quota can pause a slice for this long, which must count. A longer pause has another cause.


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
            loop.call_soon(self._end_slice)
        if self._spent < self._slice_max:
            self._spent += cost
            return
        admitted = loop.create_future()
        self._waiting.append((cost, admitted))
        await admitted

    def _end_slice(self) -> None:
        if self._waiting:
            asyncio.get_running_loop().call_later(REST_S, self._start_slice)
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
            asyncio.get_running_loop().call_soon(self._end_slice)  # This runs after the admitted tasks.


class TimeShare:
    """Limits many streams together to a small part of the event loop's time, or to half while the cluster is quiet.

    A turn lasts until its task next suspends. Groups of streams take turns, so a crowd mostly delays itself.
    """

    def __init__(self, now_s: Callable[[], float], read_revision: Callable[[], int]) -> None:
        self._now_s = now_s
        self._read_revision = read_revision
        self._revision = 0  # at the end of the last slice
        self._quiet_from_s = 0.0
        self._used_until_s = -math.inf
        self._began_s = 0.0
        self._unmeasured = 0  # the turns that have started at once in this iteration
        self._has_queue = False
        self._groups: OrderedDict[Hashable, deque[asyncio.Future[None]]] = OrderedDict()

    def request_turn(self, group: Hashable) -> asyncio.Future[None]:
        """Return a future to await, which is already done if there is time. Resolve or cancel it to leave the queue."""
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        if not self._has_queue:
            rest_s = self._charge(TURN_S)
            if rest_s <= 0 and self._unmeasured < SLICE_TURNS:
                self._unmeasured += 1
                loop.call_soon(self._reset_count)
                turn.set_result(None)
                return turn
            self._has_queue = True
            loop.call_later(rest_s, self._start_slice)
        self._groups.setdefault(group, deque()).append(turn)
        return turn

    def _reset_count(self) -> None:
        self._unmeasured = 0

    def _charge(self, spent_s: float) -> float:
        """Return the time until the next turn may start."""
        now_s = self._now_s()
        self._used_until_s = max(self._used_until_s, now_s - SAVED_MAX_S) + spent_s * SHARE_PARTS
        return self._used_until_s - now_s

    def _start_slice(self) -> None:
        # The admitted tasks run between these two callbacks, and nothing else does.
        loop = asyncio.get_running_loop()
        loop.call_soon(self._note_start)
        admitted = 0
        while self._groups and admitted < SLICE_TURNS:
            group, turns = self._groups.popitem(last=False)
            turn = turns.popleft()
            if turns:
                self._groups[group] = turns
            if not turn.done():
                turn.set_result(None)
                admitted += 1
        loop.call_soon(self._end_slice)

    def _note_start(self) -> None:
        self._began_s = self._now_s()

    def _end_slice(self) -> None:
        spent_s = min(self._now_s() - self._began_s, SLICE_MAX_S)
        if self._revision != self._read_revision():
            self._revision = self._read_revision()
            self._quiet_from_s = self._now_s() + QUIET_S
        rest_s = spent_s if self._now_s() >= self._quiet_from_s else max(spent_s, self._charge(spent_s))
        self._has_queue = bool(self._groups)
        if self._has_queue:
            asyncio.get_running_loop().call_later(rest_s, self._start_slice)
