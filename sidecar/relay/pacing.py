"""Limits how many unary calls of one method a relay forwards at once.

A voter accepts calls one at a time, and cannot see or reject those that wait inside gRPC. Attaches and health checks
would wait behind them. Each client paces itself, but a relay can have many.

Calls that wait in the cluster cannot be paced. They may fill only nine tenths of ``rpcs_max``, or they would lock out
the streams and releases that end their waits.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from tenure.v1._call_classes import METHOD_CLASSES

from sidecar.relay.rejections import rejection

FORWARDED_MAX = 64
WAIT_MAX_S = 5.0
PACED = [method for method, call_class in METHOD_CLASSES.items() if call_class in ("bulk", "listing")]
WAITS = [method for method, call_class in METHOD_CLASSES.items() if call_class == "wait"]


class Pacing:
    def __init__(self, rpcs_max: int) -> None:
        self._waits = asyncio.Semaphore(rpcs_max - rpcs_max // 10)
        self._slots = {name: asyncio.Semaphore(FORWARDED_MAX) for name in PACED} | dict.fromkeys(WAITS, self._waits)

    @contextlib.asynccontextmanager
    async def take_turn(self, method: str, remaining_s: float) -> AsyncIterator[None]:
        """Wait for a slot, for at most half of the call's timeout. Then raise ApiError, with as long a retry delay."""
        slots = self._slots.get(method.rpartition("/")[2])
        if slots is None:
            yield
            return
        if slots is self._waits and slots.locked():
            raise rejection("OVERLOADED", "this relay has too many waiting calls. Close some, or raise its rpcs_max")
        wait_s = min(WAIT_MAX_S, remaining_s / 2)
        try:
            async with asyncio.timeout(wait_s):
                await slots.acquire()
        except TimeoutError:
            error = rejection("OVERLOADED", "this relay's voter is overloaded: the call did not get its turn in time")
            error.retry_delay_ms = max(error.retry_delay_ms, int(wait_s * 1000))
            raise error from None
        try:
            yield
        finally:
            slots.release()
