"""Limits how many unary calls of one method a client sends at once.

A sidecar accepts calls one at a time, and cannot see or reject those that wait inside gRPC. So they wait here instead.
A waiting call's timeout restarts whenever an earlier call is answered. A long queue therefore fails no call while it
moves, and an outage still fails all of them within their timeouts.
"""

from __future__ import annotations

import asyncio
import copy
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import TypeVar

from tenure._base import errors
from tenure._session.connection.resending import UNANSWERED
from tenure.v1._call_classes import METHOD_CLASSES

T = TypeVar("T")

CALLS_MAX = 16
# Calls on the stream share log entries, so more are sent at once. Their responses must still fit its send buffer.
STREAM_CALLS_MAX = 64


def is_queued(method: str) -> bool:
    return METHOD_CLASSES[method] in ("bulk", "listing")


class CallQueue:
    """The calls of one method, in order of arrival. Used on the I/O thread only."""

    def __init__(self, size: int = CALLS_MAX) -> None:
        self._free = size
        self._waiting: OrderedDict[asyncio.Future[bool], None] = OrderedDict()
        self._answered_at = -math.inf
        self._problem: errors.TenureError | None = None  # the latest definite failure since the last answer

    async def run(self, call: Callable[[float, bool], Awaitable[T]], timeout: float) -> T:
        """Wait for a turn. Pass ``call`` its remaining time, and whether the turn's last call was just answered."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        turn: asyncio.Future[bool] = loop.create_future()
        self._waiting[turn] = None
        self._pass_on(after_answer=False)
        left = timeout
        is_answered = False
        try:
            while not turn.done() and left > 0:
                await asyncio.wait({turn}, timeout=left)
                left = round(max(started_at, self._answered_at) + timeout - loop.time(), 3)
            # With almost no time left, sending would only turn a definite error into an unknown outcome.
            if not turn.done() or left < timeout / 10:
                raise self._not_sent(timeout)
            try:
                response = await call(left, turn.result())
            except errors.TenureError as error:
                is_answered = not isinstance(error, (*UNANSWERED, errors.ClientClosed))
                if isinstance(error, errors.Unavailable | errors.Overloaded):
                    self._problem = copy.copy(error)  # without its traceback, which would keep the call's frames alive
                raise
            is_answered = True
            return response
        finally:
            if is_answered:
                self._answered_at = loop.time()
                self._problem = None
            self._waiting.pop(turn, None)
            if turn.done():
                self._free += 1
                self._pass_on(after_answer=is_answered)

    def _pass_on(self, *, after_answer: bool) -> None:
        if self._free and self._waiting:
            self._free -= 1
            self._waiting.popitem(last=False)[0].set_result(after_answer)

    def _not_sent(self, timeout: float) -> errors.TenureError:
        """Return a definite error, of the same kind as that of the earlier calls if possible."""
        message = f"the call was not sent, because earlier calls of this client got no answer within {timeout:g} s"
        problem = self._problem
        if problem is not None:
            return type(problem)(
                f"{message}: {problem.message}", reason=problem.reason, retry_delay=problem.retry_delay
            )
        return errors.Unavailable(message, reason="CLIENT_TIMEOUT")
