"""Tracks the tasks and executor calls that a piece of user code has started.

Rules:

* Each handler, lease block and idempotent function has a `SpawnTracker`. Tasks and executor calls that start inside
  that code belong to its tracker and to all enclosing trackers.
* A cancelled ``await asyncio.to_thread(f)`` returns at once while ``f`` continues, so a coroutine can finish before its
  work does. Agent frameworks run synchronous tools and nodes this way.
* Tasks and anyio calls are found by the context that they inherit. Executor calls inherit no context, so they are
  recorded when they are submitted (host_process/executors.py).
* A tracker lists a task when that is first seen, or enters the tracker. No later question reads the tasks of others.
* Plain threads and child processes are not tracked. Libraries start some that never finish, and those look the same as
  unfinished work.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import Context, ContextVar
from typing import Any
from weakref import WeakValueDictionary

from tenure._base.runtime.host_process.executors import watch_executors
from tenure._base.runtime.host_process.inspection import anyio_calls
from tenure._base.runtime.host_process.tasks import read_context, visit_new_tasks
from tenure._base.runtime.host_process.waits import waits_for_tasks

log = logging.getLogger("tenure")

POLL_S = 0.02
POLL_MAX_S = 0.5

_current: ContextVar[SpawnTracker | None] = ContextVar("tenure_inside", default=None)


class SpawnTracker:
    """Tracks the tasks and executor calls that one handler, lease block or idempotent function has started."""

    def __init__(self, parent: SpawnTracker | None = None) -> None:
        track_executors()
        self._parent = parent if parent is not None else _current.get()
        self._calls: dict[Future[Any], str] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        # The tasks that have been inside this tracker, by their ids. They may have left it since.
        self._tasks: WeakValueDictionary[int, asyncio.Task[Any]] = WeakValueDictionary()

    def enter(self, context: Context | None = None) -> Callable[[], None]:
        """Start tracking in ``context``, or by default in the current context.

        Return a function that restores the current context to its previous state.
        """
        if context is not None:
            context.run(_current.set, self)
            return lambda: None
        before = _current.get()
        _move_to(self)
        return functools.partial(_move_to, before)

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

    def list_unfinished(self) -> list[str]:
        """Return the names of all unfinished calls and tasks."""
        return [*self.calls(), *(task.get_name() for task in self.tasks())]

    def tasks(self) -> list[asyncio.Task[Any]]:
        return list(self._find_tasks(self._loop))

    def has_other_tasks(self) -> bool:
        """Return whether a task other than the calling one is unfinished."""
        return next(self._find_tasks(self._loop, without=asyncio.current_task()), None) is not None

    def _find_tasks(
        self, loop: asyncio.AbstractEventLoop | None, without: object = None
    ) -> Iterator[asyncio.Task[Any]]:
        if loop is None or loop.is_closed():
            return
        visit_new_tasks(loop, _track_task)
        for reference in self._tasks.valuerefs():  # This is a copy, so other threads may add tasks meanwhile.
            task = reference()
            if task is None or task is without:
                continue
            if task.done():
                self._tasks.pop(id(task), None)
            elif task.get_loop() is loop and (context := read_context(task)) and self._owns(context):
                yield task

    def _add_task(self, task: asyncio.Task[Any]) -> None:
        for each in self._with_parents():
            each._tasks[id(task)] = task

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
    calling_task = asyncio.current_task() if running_loop else None
    others = handler_tracker._find_tasks(running_loop or handler_tracker._loop, without=calling_task)
    return any(task not in waiting and not waits_for_tasks(task) for task in others)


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


def _move_to(tracker: SpawnTracker | None) -> None:
    """Make the calling code belong to a tracker. Its task may have been seen already, and is not read again."""
    if tracker is not None and asyncio._get_running_loop() is not None and (task := asyncio.current_task()):
        tracker._add_task(task)
    _current.set(tracker)


def _track_task(task: asyncio.Task[Any]) -> None:
    if not task.done() and (context := read_context(task)) and (tracker := context.get(_current)):
        tracker._add_task(task)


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
