"""A minimal asyncio event loop that runs on the virtual clock of a simulated host."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any, Protocol, TypeVar, cast

from sidecar.consensus.ports import Background

T = TypeVar("T")

_CLOSE_ATTEMPTS_MAX = 20  # maximum attempts to close a coroutine, which may await again during cleanup


class Clock(Protocol):
    def monotonic_s(self) -> float: ...
    def until_us(self, monotonic_s: float) -> int: ...


class _ProcessDied(BaseException):
    """Raised in the coroutines of a process that has died."""


class _Task(asyncio.Task[T]):
    """A task with a deterministic hash, so that sets of tasks iterate in the same order in every simulation."""

    def __init__(self, number: int, work: Coroutine[Any, Any, T], **options: Any) -> None:
        self._number = number
        super().__init__(work, **options)

    def __hash__(self) -> int:
        return self._number


class _Future(asyncio.Future[T]):
    def __init__(self, number: int, loop: Loop) -> None:
        self._number = number
        super().__init__(loop=cast(Any, loop))

    def __hash__(self) -> int:
        return self._number


class Loop:
    """The event loop of one simulated process, from start to crash.

    It implements only what tasks, futures and timeouts need. Callbacks are run by the ``after`` function given to the
    constructor, so an exception in a callback propagates to that function.
    """

    run_on_thread: Background  # set by a process that has such threads

    def __init__(
        self,
        clock: Clock,
        after: Callable[[int, Callable[[], None]], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        """Create the loop.

        ``after`` schedules a function on the process's thread, with this loop as the running loop. ``failed`` receives
        exceptions that no task retrieved.
        """
        self._clock = clock
        self._after = after
        self._failed = failed
        self._numbers = 0
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._closed = False

    def time(self) -> float:
        return self._clock.monotonic_s()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:
        return self._call(0, callback, args, context)

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        return self._call(self._clock.until_us(when), callback, args, context)

    def _call(
        self, delay_us: int, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, cast(Any, self), context)

        def fire() -> None:
            if not handle.cancelled() and not self._closed:
                cast(Any, handle)._context.run(callback, *args)

        if not self._closed:
            self._after(delay_us, fire)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        self._numbers += 1
        return _Future(self._numbers, self)

    def run_in_executor(self, _: object, work: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        future = self.create_future()

        def finish(outcome: object | BaseException) -> None:
            if future.cancelled():
                return
            if isinstance(outcome, BaseException):
                future.set_exception(outcome)
            else:
                future.set_result(outcome)

        self.run_on_thread(lambda: work(*args), finish)
        return future

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None) -> asyncio.Task[Any]:
        self._numbers += 1
        task: asyncio.Task[Any] = _Task(
            self._numbers, coro, loop=self, name=name or f"task-{self._numbers}", context=context
        )
        self._tasks[task] = None
        task.add_done_callback(lambda task: self._tasks.pop(task, None) and None)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._closed and context.get("exception") is not None:
            self._failed(context["exception"])

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not self._closed

    def is_closed(self) -> bool:
        return self._closed

    def end(self) -> None:
        """Stop the loop because the process has died, and close its coroutines.

        The coroutines' cleanup code has no effect on the simulation, but must run now. Otherwise the garbage collector
        would run it at a different moment each time, which would break determinism.
        """
        if self._closed:
            return
        self._closed = True
        with running(self):
            while self._tasks:  # closing a task may start other tasks
                task = next(iter(self._tasks))
                del self._tasks[task]
                cast(Any, task)._log_destroy_pending = False
                work = cast(Coroutine[Any, Any, Any], task.get_coro())
                # ``work.close()`` would abandon an inner coroutine that awaits during its cleanup.
                with suppress(Exception, BaseExceptionGroup, _ProcessDied, asyncio.CancelledError):
                    for _ in range(_CLOSE_ATTEMPTS_MAX):
                        work.throw(_ProcessDied())


@contextmanager
def running(loop: Loop | None) -> Iterator[None]:
    before = asyncio._get_running_loop()
    asyncio._set_running_loop(cast(Any, loop))
    try:
        yield
    finally:
        asyncio._set_running_loop(before)
