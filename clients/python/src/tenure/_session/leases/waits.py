"""The calls that are waiting for a lease, so that a shutdown can end them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from tenure._base import errors


class Waits:
    """The lease waits of one client. Any thread can use it."""

    def __init__(self) -> None:
        self._loops: dict[asyncio.Timeout, asyncio.AbstractEventLoop] = {}
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._loops)

    @asynccontextmanager
    async def until_shutdown(self) -> AsyncIterator[None]:
        """Run a block that `end` cancels. It then raises ClientClosed."""
        # This timeout has no deadline. `_expire` gives it one, to cancel just this block.
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._loops[limit] = asyncio.get_running_loop()
                # Check only after registering, so that a shutdown in another thread cannot miss this block.
                if self._is_closed:
                    raise _shutdown_error()
                yield
        except TimeoutError:
            if limit.expired():
                raise _shutdown_error() from None
            raise
        finally:
            self._loops.pop(limit, None)

    def end(self) -> None:
        """End the current waits."""
        for limit, loop in self._loops.copy().items():
            with suppress(RuntimeError):  # the waiter's event loop is closed
                loop.call_soon_threadsafe(self._expire, limit)

    def close(self) -> None:
        """End the current waits, and reject later ones."""
        self._is_closed = True
        self.end()

    def _expire(self, limit: asyncio.Timeout) -> None:
        if limit in self._loops and not limit.expired():
            limit.reschedule(0)


def _shutdown_error() -> errors.ClientClosed:
    return errors.ClientClosed("stopped waiting for the lease: the client is shutting down", reason="CLIENT_CLOSED")
