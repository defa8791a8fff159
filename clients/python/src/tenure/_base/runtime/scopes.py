"""Cancellation helpers: cancel an ``async with`` block from another thread, or wait for work despite cancellation."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from tenure._base.runtime import forks, loop


class BlockScope:
    """Lets any thread cancel the code inside an ``async with`` block. Create it in the task that runs the block."""

    def __init__(self, what: str) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError(f"{what} must be used inside a task")
        self.task: asyncio.Task[Any] = task
        self.stopped = False
        self.running: bool | None = None  # None until the block starts
        self._early_stop_reason: str | None = None  # the reason of a `stop` that came before the block started
        self._cancellations_before = task.cancelling()
        self._io_thread = loop.current()
        self._mailbox = self._io_thread.mailbox()

    def enter(self) -> None:
        self.running = True
        self._mailbox.active_scopes += 1
        self._io_thread.watch_for_stalls()
        if self._early_stop_reason is not None:
            self._cancel(self._early_stop_reason)

    def stop(self, why: str) -> None:
        """Cancel the block, at most once. Safe to call from any thread.

        A block that has not started yet is cancelled when it starts.
        """
        self._mailbox.post(self._cancel, why)

    def _cancel(self, why: str) -> None:
        if self.running is None:  # The block has not started yet.
            self._early_stop_reason = why
        elif self.running and not self.stopped:
            self.stopped = True
            self.task.cancel(msg=why)

    def exit(self, error: BaseException | None) -> bool:
        """Mark the block as finished. Return whether ``error`` is a cancellation that only `stop` caused."""
        if self.running:
            self._mailbox.active_scopes -= 1
        self.running = False
        if not self.stopped:
            return False
        cancellations_left = self.task.uncancel()  # This takes back the cancellation of `stop`.
        is_cancelled_by_others = cancellations_left > self._cancellations_before
        return isinstance(error, asyncio.CancelledError) and not is_cancelled_by_others


async def wait_uninterrupted(
    work: asyncio.Future[Any], cancelled: Callable[[], object]
) -> asyncio.CancelledError | None:
    """Wait until ``work`` is done, even if the caller is cancelled. Call ``cancelled`` on each cancellation.

    Return the first CancelledError, if any. The caller must raise it after cleaning up.
    """
    first: asyncio.CancelledError | None = None
    owner = forks.Owner()
    while not work.done():
        try:
            # anyio repeats its cancellation at every await, so after the first one this loop would spin without a
            # shield.
            with nullcontext() if first is None else _shield():
                await asyncio.wait({work})
        except asyncio.CancelledError as error:
            if not owner.is_current:
                raise  # the work belongs to the parent process and never finishes in a forked child
            first = first or error
            cancelled()
    return first


def _shield() -> AbstractContextManager[Any]:
    """Return an anyio shield if anyio is loaded. Without one, anyio cancels the task again on every loop iteration."""
    anyio = sys.modules.get("anyio")
    shield: AbstractContextManager[Any] = nullcontext() if anyio is None else anyio.CancelScope(shield=True)
    return shield
