"""Runs a call's function, and tells the tracker where its code can be running.

An async function runs in *slices*, from one suspension to the next. Between them, only its tasks and threads can act.

Each `_switch` compares the state, and then records where the call's code can run from now on. Comparisons use up the
call's *budget*. Without any left, the call counts as running all the time, like a thread.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from types import CoroutineType
from typing import Any

from tenure._base.runtime.host_process.executors import pass_to_thread_pools
from tenure._base.runtime.host_process.techniques import enabled
from tenure._base.runtime.spawned import SpawnTracker
from tenure._inspection.changes.tracker import Tracker, Watch

# The objects that the slices of one call may compare. After that, it counts as running all the time, like a thread.
COMPARISONS_MAX = 20_000


def _note_thread(slices: _Slices, _: object) -> _Slices:
    """Record that a call has submitted work to a thread pool, so its code can now run at any time."""
    if not slices.has_ended:
        slices.watch.in_threads = True
    return slices


_current: ContextVar[_Slices | None] = ContextVar("tenure_slices", default=None)
pass_to_thread_pools(_current, _note_thread)


def watch_function(tracker: Tracker, watch: Watch, function: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap a plain or async function, so that the changes made while it runs are assigned to ``watch``."""

    async def await_in_slices(coroutine: Coroutine[Any, Any, Any], compare_unrestored: Callable[[], None]) -> Any:
        try:
            return await _Slices(tracker, watch, coroutine)
        finally:
            compare_unrestored()

    async def call_async() -> Any:
        return await await_in_slices(function(), tracker.watch_unrestored(watch))

    def call() -> Any:
        _switch(tracker, watch, in_threads=True)
        compare_unrestored = tracker.watch_unrestored(watch)
        value: Any = None
        try:
            value = function()
        finally:
            _switch(tracker, watch)
            if type(value) is not CoroutineType:
                compare_unrestored()
        return await_in_slices(value, compare_unrestored) if type(value) is CoroutineType else value

    return call_async if inspect.iscoroutinefunction(function) else call


def _switch(
    tracker: Tracker, watch: Watch, *, in_slice: bool = False, in_tasks: bool = False, in_threads: bool = False
) -> None:
    """Assign the changes so far to their owners, and then record where the call's code can run from now on."""
    with tracker.lock:
        tracker.collect(watch)
        watch.in_slice = in_slice
        watch.in_tasks = in_tasks
        watch.in_threads = in_threads


class _Transparent(Generator[Any, Any, Any]):
    """Shows the frames of the coroutine that a generator drives, from which a replay learns what a task waits for."""

    def __init__(self, generator: Generator[Any, Any, Any], coroutine: Any) -> None:
        self._generator = generator
        self.__wrapped__ = coroutine

    cr_code = property(lambda self: self.__wrapped__.cr_code)
    cr_frame = property(lambda self: self.__wrapped__.cr_frame)
    cr_await = property(lambda self: self.__wrapped__.cr_await)

    def send(self, value: Any) -> Any:
        return self._generator.send(value)

    def throw(self, *error: Any) -> Any:
        return self._generator.throw(*error)


class _Slices:
    """Awaits a coroutine, and compares the state at both ends of each slice while the budget lasts."""

    def __init__(self, tracker: Tracker, watch: Watch, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._tracker = tracker
        self.watch = watch
        self._coroutine = coroutine
        self._spawned = SpawnTracker()
        self._spawned.set_loop(asyncio.get_running_loop())
        self._budget = COMPARISONS_MAX if enabled("inspection") and enabled("executors") else 0
        self.has_ended = False

    def __await__(self) -> Generator[Any, Any, Any]:
        return _Transparent(self._run(), self._coroutine)

    def _run(self) -> Generator[Any, Any, Any]:
        """Drive the coroutine as ``await`` does, and notify the tracker whenever it is suspended or resumed."""
        outer = _current.get()
        _current.set(self)
        leave = self._spawned.enter()
        with self._tracker.lock:
            self.watch.has_task_threads = self._has_task_threads
        _switch(self._tracker, self.watch, in_slice=self._budget > 0, in_threads=self._budget <= 0)
        error: BaseException | None = None
        try:
            while True:
                # Run one slice, and then pass the future that the coroutine waits for to the event loop.
                awaited = self._coroutine.send(None) if error is None else self._coroutine.throw(error)
                error = None
                self._suspend()
                try:
                    yield awaited
                except BaseException as thrown:  # noqa: BLE001  the coroutine gets it
                    # This frame would otherwise appear in the middle of the user's traceback.
                    error = thrown.with_traceback(thrown.__traceback__ and thrown.__traceback__.tb_next)
                if self._budget > 0:
                    _switch(self._tracker, self.watch, in_slice=True)
        except StopIteration as stop:
            return stop.value
        finally:
            error = None  # Its traceback refers to this frame.
            self.has_ended = True
            with self._tracker.lock:
                _switch(self._tracker, self.watch)
                self.watch.has_task_threads = None
            leave()
            _current.set(outer)

    def _suspend(self) -> None:
        """End a slice: charge its two comparisons to the budget, and record whether tasks or threads still run."""
        if self._budget <= 0:
            return
        self._budget -= 2 * sum(each.cost for each in self.watch.roots)
        in_threads = self._budget <= 0 or _awaits_anyio_thread(self._coroutine) or bool(self._spawned.calls())
        _switch(self._tracker, self.watch, in_tasks=self._spawned.has_other_tasks(), in_threads=in_threads)

    def _has_task_threads(self) -> bool:
        """Return whether one of the call's tasks has work in a thread."""
        if not self.watch.in_tasks:
            return False
        if self._spawned.calls():
            return True
        return any(_awaits_anyio_thread(each.get_coro()) for each in self._spawned.tasks())


def _awaits_anyio_thread(coroutine: Any) -> bool:
    """Return whether a coroutine waits in ``anyio.to_thread``.

    `SpawnTracker` misses a call that its thread is just picking up, or has just finished.
    """
    awaited = coroutine
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        if frame.f_globals.get("__name__") == "anyio.to_thread":
            return True
        awaited = awaited.cr_await
    return False
