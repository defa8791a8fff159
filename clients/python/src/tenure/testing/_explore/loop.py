"""An event loop that makes asynchronous handlers fast and repeatable: it skips sleeps and serializes threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import selectors
import time
from collections.abc import Callable
from typing import Any

# How long the event loop blocks while a thread runs. A thread that takes longer may be waiting for the loop, so the
# loop then continues alongside the thread.
THREAD_ALONE_S = 0.25
# Each loop iteration advances the virtual clock by this much, so that code that polls the clock terminates.
ITERATION_S = 1e-6


class _SkippingSelector(selectors.DefaultSelector):
    """A selector that advances a virtual clock instead of waiting. It really waits only for sockets and threads."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.threads: set[concurrent.futures.Future[Any]] = set()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.now += ITERATION_S
        if timeout is not None and not self._can_be_woken():
            self.now += timeout
            return []
        started = time.monotonic()
        ready = super().select(timeout)
        self.now += time.monotonic() - started
        return ready

    def _can_be_woken(self) -> bool:
        """Return whether a socket or a thread could end a wait."""
        has_sockets = len(self.get_map()) > 1  # The event loop always registers its own wakeup socket.
        return has_sockets or bool(self.threads)


class SimulationLoop(asyncio.SelectorEventLoop):
    """An event loop with a virtual clock and two extension points.

    The loop calls ``observe`` after each callback, in the callback's context. It wraps each function that it passes to
    a thread with ``in_thread``.
    """

    def __init__(self) -> None:
        self._skipping = _SkippingSelector()
        super().__init__(self._skipping)
        self._pool = concurrent.futures.ThreadPoolExecutor(max_workers=32, thread_name_prefix="tenure-explore")
        self.observe: Callable[[], None] = lambda: None
        self.in_thread: Callable[[Callable[[], Any]], Any] = lambda work: work()
        # The tasks of a crashed attempt end with exceptions that are never retrieved. Do not log them.
        self.set_exception_handler(lambda loop, context: None)

    def time(self) -> float:
        return self._skipping.now

    def set_time(self, now: float) -> None:
        self._skipping.now = now

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        return super().call_soon(self._run_observed, callback, args, context=context)

    def _run_observed(self, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        callback(*args)
        self.observe()

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Block the loop while the function runs, for up to ``THREAD_ALONE_S``, so that the order is repeatable."""
        if isinstance(executor, concurrent.futures.ThreadPoolExecutor | None):
            context = contextvars.copy_context()
            work = (executor or self._pool).submit(self._work, context, func, args)
        else:  # such as a process pool, whose work cannot be watched
            work = executor.submit(func, *args)
        try:
            error = work.exception(THREAD_ALONE_S)
        except TimeoutError:
            # The function may be waiting for the loop, so let both run side by side.
            self._skipping.threads.add(work)
            slow = asyncio.wrap_future(work, loop=self)
            slow.add_done_callback(lambda _: self._skipping.threads.discard(work))
            return slow
        outcome = self.create_future()
        result = work.result() if error is None else None
        super().call_soon(_deliver, outcome, result, error)
        return outcome

    def _work(self, context: contextvars.Context, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        """Call the function in a pool's thread. Then observe its effects in the submitting task's ``context``."""
        try:
            return self.in_thread(lambda: function(*args))
        finally:
            context.run(self.observe)

    def cancel_tasks(self) -> list[asyncio.Task[Any]]:
        """Cancel all unfinished tasks, and return them."""
        tasks = list(asyncio.all_tasks(self))
        for task in tasks:
            task.cancel()
        return tasks

    def close(self) -> None:
        self._pool.shutdown(wait=False)
        super().close()


def _deliver(outcome: asyncio.Future[Any], value: object, error: BaseException | None) -> None:
    """Pass a thread's outcome to a future. A future rejects StopIteration, so that becomes a RuntimeError."""
    if outcome.done():
        return
    if error is None:
        outcome.set_result(value)
    else:
        outcome.set_exception(RuntimeError("StopIteration") if isinstance(error, StopIteration) else error)
