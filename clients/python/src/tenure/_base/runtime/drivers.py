"""The two ways to run the engine: in the caller's event loop, or in the caller's thread.

The protocols of steps and effects are coroutines, and do all their waiting through a driver. The methods of
`InThread` block instead of suspending, so `run_blocking` finishes such a coroutine without an event loop.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

from tenure._base import errors
from tenure._base.runtime.django_connections import manage_anyio_thread
from tenure._base.runtime.loop import IOThread
from tenure._base.runtime.scopes import wait_uninterrupted

T = TypeVar("T")
Work = Callable[[], Coroutine[Any, Any, T]]
# A function's value, its exception, and the cancellation that arrived while it could not be interrupted.
Called = tuple[Any, BaseException | None, asyncio.CancelledError | None]


class InLoop:
    async def call(self, function: Callable[[], Any]) -> Called:
        """Call the user's function."""
        return await call_off_loop(function, (), {})

    async def io(self, io_thread: IOThread, work: Work[T], undo: Callable[[T], object] | None = None) -> T:
        """Run ``work`` on the I/O thread. If the caller is cancelled too late to stop it, ``undo`` gets the result."""
        return await io_thread.run_async(work, undo)

    async def finish(self, io_thread: IOThread, work: Work[None]) -> Called:
        """Run ``work`` on the I/O thread to its end, even if the caller is cancelled."""
        done, _ = io_thread.submit(work)
        cancelled = await wait_uninterrupted(done, lambda: None)
        return None, done.exception(), cancelled

    def detach(self, io_thread: IOThread, work: Work[None]) -> None:
        """Start ``work`` on the I/O thread, and ignore its outcome."""
        future, _ = io_thread.submit(work)
        # asyncio logs an exception that nobody has retrieved.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())

    async def wait(self, future: Future[None], seconds: float) -> None:
        """Wait until ``future`` is done, or for ``seconds``."""
        await asyncio.wait([asyncio.wrap_future(future)], timeout=seconds)

    async def let_tasks_run(self) -> None:
        """Give the event loop one iteration."""
        await asyncio.sleep(0)


class InThread:
    async def call(self, function: Callable[[], Any]) -> Called:
        try:
            return reject_awaitable(function(), getattr(function, "__name__", "a step")), None, None
        except BaseException as error:  # noqa: BLE001  the caller records the error and then raises it
            return None, error, None

    async def io(self, io_thread: IOThread, work: Work[T], undo: Callable[[T], object] | None = None) -> T:
        return io_thread.run(work, undo)

    async def finish(self, io_thread: IOThread, work: Work[None]) -> Called:
        try:
            io_thread.run(work)
        except errors.TenureError as error:
            return None, error, None
        return None, None, None

    def detach(self, io_thread: IOThread, work: Work[None]) -> None:
        io_thread.start(work)

    async def wait(self, future: Future[None], seconds: float) -> None:
        concurrent.futures.wait([future], timeout=seconds)

    async def let_tasks_run(self) -> None:
        pass


Driver = InLoop | InThread
IN_LOOP = InLoop()
IN_THREAD = InThread()


def run_blocking(protocol: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that waits only through `IN_THREAD`, and return its value."""
    try:
        # The coroutine never suspends, so this one step runs it to its end.
        with manage_anyio_thread():
            protocol.send(None)
    except StopIteration as stop:
        value: T = stop.value
        return value
    except RuntimeError as error:
        # Python has replaced the user's StopIteration, because it passed through a coroutine.
        if error.args == ("coroutine raised StopIteration",) and error.__cause__ is not None:
            raise error.__cause__ from None
        raise
    raise AssertionError("the protocol has waited without its driver")


def bind_work(driver: Driver, work: Work[Any]) -> functools.partial[Any]:
    """Return ``work``, which waits only through ``driver``, as a function that the driver can call."""
    if driver is IN_THREAD:
        return functools.partial(lambda: run_blocking(work()))
    return functools.partial(work)


async def call_either(function: Callable[[], Any]) -> Any:
    """Call a plain or an async function in the present thread."""
    value = function()
    return await value if inspect.isawaitable(value) else value


async def call_off_loop(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Called:
    """Call a function without blocking the event loop. Return its value, its exception, and any cancellation.

    A plain function runs in a thread, which cannot be cancelled. A cancellation is therefore returned, so that the
    caller can record the function's outcome before raising it.
    """
    cancelled: asyncio.CancelledError | None = None
    try:
        if inspect.iscoroutinefunction(function):
            return await function(*args, **kwargs), None, None
        call = functools.partial(contextvars.copy_context().run, function, *args, **kwargs)
        work = asyncio.get_running_loop().run_in_executor(None, call)
        cancelled = await wait_uninterrupted(work, lambda: None)
        value = work.result()
        if inspect.isawaitable(value):
            value = await value
        return value, None, cancelled
    except BaseException as error:  # noqa: BLE001  the caller records the error and then raises it
        return None, error, cancelled


def reject_awaitable(value: Any, name: str) -> Any:
    """Return ``value`` unless it is awaitable. A thread cannot await it, so its work would never start."""
    if not inspect.isawaitable(value):
        return value
    if inspect.iscoroutine(value):
        value.close()
    message = f"{name!r} is asynchronous, but was called as a plain function. Make the handler `async def`"
    raise errors.UnsupportedType(
        f"{message}, and also any function that has a decorator of Tenure and awaits something"
    )


async def await_if_needed(value: Awaitable[T] | T) -> T:
    """Await ``value`` if it is awaitable, so that one implementation serves blocking and asynchronous clients."""
    return await value if inspect.isawaitable(value) else value
