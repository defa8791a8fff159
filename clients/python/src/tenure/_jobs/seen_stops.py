"""Remembers which code has seen that its run must stop. Such code may have left work out, so its return is no success.

Code sees a stop if the run answers a question with "stop", if it gets RunEnded, or if it is cancelled and does not call
``uncancel``. That counts for the handler, and for the steps, effects and idempotent functions around that code.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from tenure._base.runtime.drivers import Called, Driver
from tenure._base.runtime.host_process.executors import pass_to_thread_pools
from tenure._jobs.origins import current_location


@dataclass(eq=False)
class _Function:
    is_step: bool
    older_threads: list[threading.Thread] = field(default_factory=threading.enumerate)
    has_seen: bool = False


_enclosing: ContextVar[tuple[_Function, ...]] = ContextVar("tenure_functions", default=())
pass_to_thread_pools(_enclosing)


class SeenStops:
    def __init__(self, cancel_event: threading.Event) -> None:
        self.has_any = False
        self._cancel_event = cancel_event
        self._running: set[_Function] = set()

    def note(self, is_stop: bool = True) -> bool:
        """Record an answer that the calling code gets, and return it."""
        if is_stop:
            self.note_error()
            for each in () if _enclosing.get() else filter(_may_learn_of_it, self._running.copy()):
                each.has_seen = True
        return is_stop

    def note_error(self) -> None:
        """Record that a stop fails one of the calling code's calls. The functions beside it can still finish."""
        self.has_any = True
        for each in _enclosing.get():
            each.has_seen = True

    def note_cancellations(self, before: int = 0) -> None:
        """Record a stop if the calling task has caught a cancellation since it had ``before`` of them."""
        self.note(self._cancel_event.is_set() and _count_cancellations() > before)

    async def call(self, driver: Driver, function: Callable[[], Any], *, is_step: bool) -> tuple[Called, bool]:
        """Call a user's function. Return its outcome, and whether it has returned after it saw a stop."""
        running = _Function(is_step)
        self._running.add(running)
        token = _enclosing.set((*_enclosing.get(), running))
        before = _count_cancellations()
        value, error, cancelled = await driver.call(function)
        if error is None and cancelled is None:  # Otherwise the cancellation goes on, or has not reached a thread.
            self.note_cancellations(before)
        _enclosing.reset(token)
        self._running.discard(running)
        return (value, error, cancelled), error is None and running.has_seen


def _may_learn_of_it(function: _Function) -> bool:
    """Return whether a stop that is seen outside every function counts for this one.

    A flag can pass it on to a step, which is safe to repeat. An effect would be in doubt, so only its threads count.
    """
    is_plain_thread = current_location.get(None) is None  # Such a thread inherits no context.
    return function.is_step or (is_plain_thread and threading.current_thread() not in function.older_threads)


def _count_cancellations() -> int:
    """Count the cancellations that have reached the calling task, and that it has not taken back."""
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    return 0 if task is None else task.cancelling() - getattr(task, "_must_cancel", False)
