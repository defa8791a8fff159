"""Passes function calls from any thread to an event loop or to a dedicated thread."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import logging
import queue
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar

from tenure._base.runtime.stalls import StallDetector

log = logging.getLogger("tenure")

T = TypeVar("T")


class Mailbox:
    """Calls functions in one event loop, in the order in which they were posted. Any thread may post.

    A burst of calls wakes the target loop only once. If ``io_loop`` posts a call, the target loop is woken only after
    the current iteration of ``io_loop`` has finished. The two threads then alternate, which is faster than competing
    for the GIL.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, io_loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.loop = loop
        self._io_loop = io_loop
        self._calls: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._woken = False
        # The number of handlers and ``with`` blocks that are running in this loop. Only the loop's thread changes it.
        self.active_scopes = 0
        self.stall_detector = StallDetector(self.post)

    def post(self, function: Callable[..., object], *arguments: Any) -> bool:
        """Schedule a call in the event loop. Return False if the loop is closed."""
        self._calls.append((function, arguments))
        return self.flush()

    def add(self, function: Callable[[], object]) -> None:
        """Queue a call without waking the event loop. The next `post` or `flush` delivers it."""
        self._calls.append((function, ()))

    def flush(self) -> bool:
        """Wake the event loop for the queued calls, unless that is under way. Return False if it is found closed."""
        if self._woken or not self._calls:
            return True
        self._woken = True
        # Let the I/O thread finish its iteration first, so that the two threads do not compete for the GIL.
        if self._io_loop is not None and asyncio._get_running_loop() is self._io_loop:
            self._io_loop.call_soon(self._wake)
            return not self.loop.is_closed()
        return self._wake()

    def _wake(self) -> bool:
        try:
            # Use an empty context, so that the caller's context variables do not leak into the calls.
            self.loop.call_soon_threadsafe(self._deliver, context=contextvars.Context())
        except RuntimeError:  # The loop is closed.
            self._woken = False
            return False
        return True

    def _deliver(self) -> None:
        # Reset the flag before delivering, so that a call that is posted during the delivery wakes the loop again.
        self._woken = False
        while self._calls:
            function, arguments = self._calls.popleft()
            try:
                function(*arguments)
            except Exception as error:  # noqa: BLE001  one failure must not block the remaining calls
                self.loop.call_exception_handler({"message": f"{function!r} failed", "exception": error})


class CallbackThread:
    """Calls posted functions one at a time in a daemon thread. The first call starts the thread."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._calls: queue.SimpleQueue[tuple[Callable[..., object], tuple[Any, ...]]] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def post(self, function: Callable[..., object], *arguments: Any) -> bool:
        self._calls.put((function, arguments))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
            self._thread.start()
        return True

    def flush(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for all posted calls to finish."""
        done = threading.Event()
        if self._thread is not None:
            self.post(done.set)
            done.wait(timeout)

    def _run(self) -> None:
        while True:
            function, arguments = self._calls.get()
            try:
                function(*arguments)
            except BaseException:  # includes SystemExit, which would end the thread and block later callbacks
                log.exception("a callback failed")


class Dispatcher(Protocol):
    """An event loop or thread in which user code can be scheduled."""

    def post(self, function: Callable[..., object], *arguments: Any) -> bool: ...


_callback_tasks: set[asyncio.Future[Any]] = set()


def for_callback(callback: Callable[[T], object], dispatcher: Dispatcher) -> Callable[[T], object]:
    """Wrap a callback so that any thread can trigger it.

    The callback runs in ``dispatcher``, with the context variables that are set when this function is called.
    """
    return functools.partial(dispatcher.post, contextvars.copy_context().run, _call_back, callback)


def _call_back(callback: Callable[[T], object], value: T) -> None:
    """Call a function or coroutine function. Its exceptions go to the event loop's exception handler."""
    result = callback(value)
    if inspect.isawaitable(result):
        task = asyncio.ensure_future(_await(result))
        _callback_tasks.add(task)  # the event loop holds only weak references to tasks
        task.add_done_callback(_callback_tasks.discard)


async def _await(awaitable: Awaitable[Any]) -> None:
    await awaitable
