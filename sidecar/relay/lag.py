"""Decides whether a relay's voter lags behind another one.

An overdue renewal alone is no reason to move: every voter may be slow, and a move costs one write per session. A voter
answers only after it has applied an entry, so the relay compares when two voters apply the same entries.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from tenure.v1.cluster_pb2 import GetStatusResponse
from tenure.v1.session_pb2 import ConnectRequest, ConnectResponse

# A renewal or an attach that is unanswered for this long starts a comparison.
OVERDUE_S = 1.0
SAMPLE_EVERY_S = 0.25
# A voter lags if it lacks an entry that the other one had applied this many samples ago.
LAG_SAMPLES = 4
SAMPLES = 16

ReadStatus = Callable[[], Awaitable[GetStatusResponse]]


class Renewals:
    """Times the renewals of one stream to a voter, one at a time."""

    def __init__(self, on_overdue: Callable[[], None]) -> None:
        self._on_overdue = on_overdue
        self._timer: asyncio.TimerHandle | None = None
        self._timed_id = 0

    def record_request(self, request: ConnectRequest) -> None:
        if self._timer is None and (request.HasField("attach") or request.HasField("keep_alive")):
            self._timed_id = request.keep_alive.id
            self._timer = asyncio.get_running_loop().call_later(OVERDUE_S, self._report)

    def record_response(self, response: ConnectResponse) -> None:
        if response.HasField("attached") or any(ack.id >= self._timed_id for ack in response.keep_alive_acks):
            self.clear()

    def clear(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _report(self) -> None:
        self._timer = None
        self._on_overdue()


async def lags_behind(own: ReadStatus, other: ReadStatus) -> bool:
    """Watch two voters for a few seconds. Return True as soon as ``own`` lags, provided that ``other`` stays ready."""
    applied_by_other: deque[int] = deque()
    for _ in range(SAMPLES):
        status = await other()
        if not status.ready:
            return False
        applied_by_other.append(status.applied_index)
        if len(applied_by_other) > LAG_SAMPLES and (await own()).applied_index < applied_by_other.popleft():
            return True
        await asyncio.sleep(SAMPLE_EVERY_S)
    return False
