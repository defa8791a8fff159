"""Tracks the tasks and executor calls that a piece of user code has started.

Rules:

* Each handler, lease block and idempotent function has a `SpawnTracker`. Tasks and executor calls that start inside
  that code belong to its tracker and to all enclosing trackers.
* A cancelled ``await asyncio.to_thread(f)`` returns at once while ``f`` continues, so a coroutine can finish before its
  work does. Agent frameworks run synchronous tools and nodes this way.
* Tasks and anyio calls are found by the context that they inherit. Executor calls inherit no context, so they are
  recorded when they are submitted (host_process/executors.py).
* Plain threads and child processes are not tracked. Libraries start some that never finish, and those look the same as
  unfinished work.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextvars import Context, ContextVar
from typing import Any
from weakref import WeakKeyDictionary

from tenure._base.runtime.host_process.executors import watch_executors
from tenure._base.runtime.host_process.inspection import anyio_calls, task_contexts
from tenure._base.runtime.host_process.waits import waits_for_tasks

__all__ = [
    "SpawnTracker",
    "count_running_calls",
    "has_runnable_task",
    "is_tracked",
    "list_handler_tasks",
    "runs_alone",
    "track_executors",
]

log = logging.getLogger("tenure")

POLL_S = 0.02
POLL_MAX_S = 0.5

_current: ContextVar[SpawnTracker | None] = ContextVar("tenure_inside", default=None)
# The latest task scan of each event loop: its start time, and the task names keyed by the id of their tracker.
_last_scans: WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[float, dict[int, list[str]]]] = WeakKeyDictionary()


class SpawnTracker:
    """Tracks the tasks and executor calls that one handler, lease block or idempotent function has started."""

    def __init__(self, parent: SpawnTracker | None = None) -> None:
        track_executors()
        self._parent = parent if parent is not None else _current.get()
        self._calls: dict[Future[Any], str] = {}
        self._loop: asyncio.AbstractEventLoop | None = None

    def enter(self, context: Context | None = None) -> Callable[[], None]:
        """Start tracking in ``context``, or by default in the current context.

        Return a function that restores the current context to its previous state.
        """
        if context is not None:
            context.run(_current.set, self)
            return lambda: None
        before = _current.get()
        _current.set(self)

        def leave() -> None:
            _current.set(before)

        return leave

    def set_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Set the event loop in which to search for tasks."""
        self._loop = loop

    def calls(self) -> list[str]:
        """Return the names of the tracked calls that are still running in other threads or processes."""
        anyio_names = [name for name, context in anyio_calls() if self._owns(context)]
        return [*list(self._calls.values()), *anyio_names]

    def has_pending_work(self) -> bool:
        """Return whether an executor call may still act. A connection's abandoned lookup of an address cannot."""
        return any(not call.done() and "getaddrinfo" not in name for call, name in self._calls.copy().items())

    def list_unfinished(self, since: float) -> list[str]:
        """Return the names of all unfinished calls and tasks.

        Finding the tasks requires a scan of the event loop. If a scan has started after ``since`` (a ``perf_counter``
        time), its result is reused. Runs that finish together thus share one scan. One scan per run would take
        quadratic time.
        """
        return [*self.calls(), *self._task_names(since)]

    def _task_names(self, since: float) -> list[str]:
        """Return the names of this tracker's tasks, from a scan that has started after ``since``."""
        if self._loop is None or self._loop.is_closed():
            return []
        scanned_at, names = _last_scans.get(self._loop, (-math.inf, {}))
        is_scan_outdated = scanned_at <= since
        if is_scan_outdated:
            scanned_at = time.perf_counter()
            names = _scan_tasks(self._loop)
            _last_scans[self._loop] = scanned_at, names
        return names.get(id(self), [])

    def tasks(self) -> list[asyncio.Task[Any]]:
        if self._loop is None or self._loop.is_closed():
            return []
        return [task for task, context in task_contexts(self._loop).items() if self._owns(context)]

    def _owns(self, context: Context) -> bool:
        """Return whether the code with this context was started inside this tracker, or inside an inner one."""
        tracker = context.get(_current)
        while tracker is not None and tracker is not self:
            tracker = tracker._parent
        return tracker is self

    async def wait_for_calls(self, too_late: Callable[[], bool]) -> None:
        """Wait until all tracked calls have finished. If ``too_late()`` becomes true first, log them and return."""
        delay = POLL_S
        while calls := self.calls():
            if too_late():
                log.error("stopped waiting for calls that are still running in threads: %s", ", ".join(calls))
                return
            await asyncio.sleep(delay)
            delay = min(delay * 1.5, POLL_MAX_S)

    def add_call(self, call: Future[Any], name: str) -> None:
        for each in self._with_parents():
            each._calls[call] = name
            call.add_done_callback(each._forget_call)

    def _forget_call(self, call: Future[Any]) -> None:
        self._calls.pop(call, None)

    def _with_parents(self) -> Iterator[SpawnTracker]:
        each: SpawnTracker | None = self
        while each is not None:
            yield each
            each = each._parent


def track_executors() -> None:
    """Apply the technique ``executors`` to the executor classes that are loaded."""
    watch_executors(_track_call)


def runs_alone() -> bool:
    """Return whether the calling task or thread is known to be the only running work of its handler."""
    if (tracker := _current.get()) is None:
        return False
    *_, handler_tracker = tracker._with_parents()
    # The outermost tracker is the handler's. It lists the calling task too, but not a handler's own thread.
    own = [asyncio.current_task()] if asyncio._get_running_loop() is not None else []
    return not handler_tracker.calls() and handler_tracker.tasks() == own


def has_runnable_task(waiting: set[asyncio.Task[Any] | None]) -> bool:
    """Return whether another task of the calling handler can continue by itself. Those in ``waiting`` cannot."""
    if (tracker := _current.get()) is None:
        return False
    *_, handler_tracker = tracker._with_parents()
    running_loop = asyncio._get_running_loop()
    loop = running_loop or handler_tracker._loop
    if loop is None or loop.is_closed():
        return False
    calling_task = asyncio.current_task() if running_loop else None
    for task, context in task_contexts(loop).items():
        if task in waiting or task is calling_task:
            continue
        if handler_tracker._owns(context) and not waits_for_tasks(task):
            return True
    return False


def list_handler_tasks() -> list[asyncio.Task[Any]]:
    """Return the unfinished tasks of the calling handler."""
    if (tracker := _current.get()) is None:
        return []
    *_, handler_tracker = tracker._with_parents()
    return handler_tracker.tasks()


def count_running_calls() -> int:
    """Count the calling handler's functions that a pool has started and not finished."""
    if (tracker := _current.get()) is None:
        return 0
    *_, handler_tracker = tracker._with_parents()
    return sum(call.running() for call in list(handler_tracker._calls))


def _scan_tasks(loop: asyncio.AbstractEventLoop) -> dict[int, list[str]]:
    """Return the names of the loop's tasks, keyed by the id of each tracker that they belong to."""
    names: dict[int, list[str]] = {}
    for task, context in task_contexts(loop).items():
        for owner in _owners(context):
            names.setdefault(id(owner), []).append(task.get_name())
    return names


def _owners(context: Context) -> Iterable[SpawnTracker]:
    tracker = context.get(_current)
    return () if tracker is None else tracker._with_parents()


def _track_call(call: Future[Any], function: Callable[..., Any]) -> None:
    if (tracker := _current.get()) is not None:
        tracker.add_call(call, _name(function))


def _name(function: Callable[..., Any]) -> str:
    """Return a function's name, unwrapping partials such as the one that ``asyncio.to_thread`` creates."""
    while isinstance(function, functools.partial):
        runs_its_argument = function.args and callable(function.args[0])  # as `Context.run` does
        function = function.args[0] if runs_its_argument else function.func
    return getattr(function, "__qualname__", None) or repr(function)


def is_tracked() -> bool:
    """Return whether the calling code is known to belong to a handler or to another tracked block."""
    return _current.get() is not None
