"""Bounds the memory that the messages of open calls take in a voter or a relay.

Rules:
1. gRPC buffers only WINDOW_BYTES (wire.py) of a request that nobody reads. It reveals the size only after the read, so
   the unfinished reads are limited by number. A small request is read at once, so these are large or slow ones.
2. While READS_MAX are unfinished, a new call pauses once, unless none of them is of its method. It then takes the place
   of another, which is rejected. So slow senders cannot block a call, and the older half of the reads always finishes.
3. A message that has been read, or waits to be sent, counts against HELD_BYTES_MAX. The calls of one tenant and method
   never hold more than they leave to the others. Messages up to SMALL_BYTES are limited only by the number of calls.

An agent stream always has an unfinished read, for its keepalives. Only rule 3 applies to it.
"""

from __future__ import annotations

import asyncio
import ctypes
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import grpc

from sidecar.services.calls.rejection import ApiError, ErrorRow
from sidecar.services.calls.wire import WINDOW_BYTES

READS_MAX = 64
PAUSE_S = 0.5
HELD_BYTES_MAX = 160 << 20
SMALL_BYTES = 4 << 10  # more than any keepalive, renewal or release
TRIM_AFTER_S = 2.0
_FULL = "this sidecar is overloaded: too many large or slow messages are in transit. Try again, with fewer at once"
_OVERLOADED = ErrorRow(grpc.StatusCode.RESOURCE_EXHAUSTED, True, 500, "")
_UNKNOWN = ErrorRow(grpc.StatusCode.DEADLINE_EXCEEDED, False, 500, "")

Owner = tuple[str, str]  # tenant, method


class MessageMemory:
    def __init__(self) -> None:
        self._reads: dict[grpc.aio.ServicerContext[Any, Any], str] = {}  # the method of each call, oldest first
        self._rejections: dict[object, asyncio.Task[None]] = {}
        self._held: Counter[Owner] = Counter()
        self._trim: asyncio.TimerHandle | None = None

    async def read(self, context: grpc.aio.ServicerContext[Any, Any], method: str) -> bytes:
        """Return the call's only request. Raise AbortError if the call was rejected meanwhile (rule 2)."""
        if len(self._reads) >= READS_MAX and method in self._reads.values():
            await asyncio.sleep(PAUSE_S)
        if len(self._reads) >= READS_MAX:
            self._reject(list(self._reads)[READS_MAX // 2])
        self._reads[context] = method
        try:
            data = await context.read()
            if data is grpc.aio.EOF:  # The caller has cancelled the call, or gRPC has rejected it as too large.
                raise asyncio.CancelledError
            if len(data) > WINDOW_BYTES:
                self._trim_later()
            return cast(bytes, data)
        finally:
            data = None  # gRPC keeps an AbortError, and with it this frame.
            if self._reads.pop(context, None) is None:
                await self._rejections.pop(context)

    def _reject(self, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        """End a call, which also ends its read. If the read were cancelled instead, gRPC could leak the message."""
        del self._reads[context]
        error = overloaded(may_be_applied=False)
        ending = context.abort(error.code, error.message, error.trailing_metadata())
        self._rejections[context] = asyncio.create_task(ending)

    def hold(self, owner: Owner, size: int, *, may_be_applied: bool = False) -> Callable[[], None]:
        """Count a large message, and return the function to call when it is gone. Raise ApiError if it does not fit."""
        if self._held[owner] + size <= HELD_BYTES_MAX - self._held.total() - size:
            self._held[owner] += size
            return partial(self._release, owner, size)
        raise overloaded(may_be_applied=may_be_applied)

    def hold_for_call(self, owner: Owner, size: int, *, may_be_applied: bool = False) -> None:
        """Count a message until the current call ends, unless the message is small."""
        if size > SMALL_BYTES:
            after_call(self.hold(owner, size, may_be_applied=may_be_applied))

    def _release(self, owner: Owner, size: int) -> None:
        self._held -= Counter({owner: size})
        if size > WINDOW_BYTES:
            self._trim_later()

    def _trim_later(self) -> None:
        """Return freed memory to the system once large messages have paused. The C library would keep it."""
        if self._trim is not None:
            self._trim.cancel()
        self._trim = asyncio.get_running_loop().call_later(TRIM_AFTER_S, _trim)


def overloaded(*, may_be_applied: bool) -> ApiError:
    if may_be_applied:
        return ApiError("OUTCOME_UNKNOWN", _UNKNOWN, _FULL, {"cause": "OVERLOADED"})
    return ApiError("OVERLOADED", _OVERLOADED, _FULL)


def _trim() -> None:
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):  # Only glibc has it.
        trim(0)


def after_call(callback: Callable[[], None]) -> None:
    """Run the callback once gRPC has sent everything of the current call, or its caller has left."""
    task = asyncio.current_task()  # The context's own callbacks would form a reference cycle.
    assert task is not None
    task.add_done_callback(lambda _: callback())


def drop_frames(error: BaseException) -> None:
    """Free the request that an error's frames refer to. gRPC keeps the error of a call in a reference cycle."""
    error.__traceback__ = None
    error.__context__ = None
