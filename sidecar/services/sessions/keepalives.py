"""Tracks the keepalives of one stream, and warns the agent that its session may expire if they are not confirmed."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from tenure.v1 import session_pb2

UNCONFIRMED_MAX = 64


class Keepalives:
    """The keepalive state of one stream. ``acknowledge`` and ``push`` send messages to the agent."""

    def __init__(
        self,
        ttl_ms: int,
        confirmed_s: float,
        acknowledge: Callable[[session_pb2.KeepAliveAck], None],
        push: Callable[[session_pb2.Push], None],
    ) -> None:
        """Start tracking. The session is known to live for at least its TTL after the time ``confirmed_s``."""
        self._loop = asyncio.get_running_loop()
        self.ttl_ms = ttl_ms
        self.ttl_s = ttl_ms / 1000
        self._confirmed_s = confirmed_s
        self._acknowledge = acknowledge
        self._push = push
        # The id and arrival time of each unacknowledged keepalive, oldest first.
        self._unconfirmed: deque[tuple[int, float]] = deque()
        self._is_in_jeopardy = False
        self._timer: asyncio.TimerHandle | None = None

    def record_arrival(self, number: int, arrived_s: float) -> None:
        """Track a keepalive until it is confirmed."""
        if len(self._unconfirmed) >= UNCONFIRMED_MAX:
            self._unconfirmed.pop()  # Drop the newest entry. The oldest one determines when the agent is warned.
        self._unconfirmed.append((number, arrived_s))
        self._watch()

    def confirm(self, number: int | None, arrived_s: float) -> None:
        """Record that the cluster renewed the session.

        ``number`` is the id of the keepalive that caused the renewal, or None if an operation caused it.
        """
        # A renewal also covers every keepalive that arrived before its request.
        self._confirmed_s = max(self._confirmed_s, arrived_s)
        while self._unconfirmed:
            _, oldest_arrived_s = self._unconfirmed[0]
            if oldest_arrived_s > arrived_s:
                break
            self._unconfirmed.popleft()
        if number is not None:
            self._acknowledge(session_pb2.KeepAliveAck(id=number, ttl_ms=self.ttl_ms))
        if self._is_in_jeopardy:  # The agent was warned that its session may expire.
            self._is_in_jeopardy = False
            self._push(session_pb2.Push(safe=session_pb2.SessionSafe()))

    def report_jeopardy(self, cause: str) -> None:
        """Warn the agent that its session may expire (SessionJeopardy), unless the agent has already been warned."""
        if not self._is_in_jeopardy:
            self._is_in_jeopardy = True
            remaining_s = max(0.0, self._confirmed_s + self.ttl_s - self._loop.time())
            warning = session_pb2.SessionJeopardy(remaining_ms=int(remaining_s * 1000), cause=cause)
            self._push(session_pb2.Push(jeopardy=warning))

    def stop(self) -> None:
        """Stop the timer, and drop the references to the stream."""
        self._acknowledge = lambda _: None
        self._push = lambda _: None
        if self._timer is not None:
            self._timer.cancel()

    def _watch(self) -> None:
        """Schedule a check for when the oldest unconfirmed keepalive has waited a third of the TTL."""
        if self._timer is None and self._unconfirmed:
            _, oldest_arrived_s = self._unconfirmed[0]
            self._timer = self._loop.call_at(oldest_arrived_s + self.ttl_s / 3, self._check)

    def _check(self) -> None:
        """Warn the agent if a keepalive has waited a third of the TTL. Otherwise watch the one that is now oldest."""
        self._timer = None
        if not self._unconfirmed:
            return
        _, oldest_arrived_s = self._unconfirmed[0]
        if self._loop.time() >= oldest_arrived_s + self.ttl_s / 3:
            self.report_jeopardy("the cluster does not confirm renewals")
        else:
            self._watch()
