"""A part of the technique ``exit``: keeps ``sys.exit`` in a task of a run or a leader from ending the process.

asyncio raises a task's SystemExit out of its event loop, which the other runs share. So ``create_task`` is wrapped, and
gives the tasks of a handler a coroutine that raises an ordinary error instead. A task factory would not do, because
the application can replace it, and a plain handler can start event loops of its own. ``get_task_factory`` is wrapped
too, because anyio bypasses ``create_task`` under an eager factory, and calls that factory's task class itself.
"""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar
from typing import Any, NamedTuple

from tenure._base.runtime.host_process.techniques import enabled

SUCCESS = (None, 0)
# An exit that has passed through one of these modules comes from a pool, or from what `wait_for` awaits.
_RELAYS = ("concurrent.futures.", "anyio.to_thread", "asyncio.tasks")


class _Guard(NamedTuple):
    pid: int
    on_exit: Callable[[RuntimeError], object]


_guard: ContextVar[_Guard | None] = ContextVar("tenure_exit_guard", default=None)
_wrapping = threading.Lock()
_wrapped: set[type] = set()


def guard_tasks(on_exit: Callable[[RuntimeError], object]) -> None:
    """Guard the tasks that the calling context starts. ``on_exit`` gets the error too, as nobody may await them."""
    if not enabled("exit"):
        return
    _guard.set(_Guard(os.getpid(), on_exit))
    for loop_class in filter(None, (asyncio.BaseEventLoop, getattr(sys.modules.get("uvloop"), "Loop", None))):
        with _wrapping:
            if loop_class not in _wrapped:
                _wrap_create_task(loop_class)
                _wrap_get_task_factory(loop_class)
                _wrapped.add(loop_class)


def is_success(end: SystemExit) -> bool:
    """Return whether a handler has itself exited with 0, as scripts do. An exit of one part skips the other work."""
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(end.__traceback__)]
    modules.append(type(end.__cause__).__module__)  # A process pool passes the traceback as a cause.
    is_relayed = any(each.startswith(_RELAYS) for each in modules)
    return end.code in SUCCESS and not is_relayed and not is_for_process(end)


def as_error(end: SystemExit, who: str) -> RuntimeError:
    """Return the error for an exit that is no success."""
    message = f"{who} called sys.exit({end.code!r})"
    if end.code in SUCCESS:
        message += " in a task or a thread, which skips the remaining work. Return instead, or catch SystemExit there"
    return RuntimeError(message)


def is_for_process(end: SystemExit) -> bool:
    """Return whether a signal handler has raised the exit, in whichever code the signal has interrupted."""
    handlers = {getattr(signal.getsignal(each), "__code__", None) for each in signal.valid_signals()}
    is_from_signal = any(frame.f_code in handlers for frame, _ in traceback.walk_tb(end.__traceback__))
    return is_from_signal or isinstance(end, KeyboardInterrupt)


def _wrap_create_task(loop_class: Any) -> None:
    original = loop_class.create_task

    @functools.wraps(original)
    def create_task(self: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> Any:
        return original(self, _add_guard(coro, self, options.get("context")), **options)

    loop_class.create_task = create_task


def _wrap_get_task_factory(loop_class: Any) -> None:
    if sys.version_info < (3, 12):
        return
    original = loop_class.get_task_factory

    @functools.wraps(original)
    def get_task_factory(self: asyncio.AbstractEventLoop) -> Any:
        factory = original(self)
        if _guard.get() is None or getattr(factory, "__code__", None) is not asyncio.eager_task_factory.__code__:
            return factory
        task_class = factory.__closure__[0].cell_contents
        if getattr(task_class, "func", None) is _make_guarded_task:  # The handler has restored a saved factory.
            return factory
        return asyncio.create_eager_task_factory(functools.partial(_make_guarded_task, task_class))

    loop_class.get_task_factory = get_task_factory


def _make_guarded_task(task_class: Any, coro: Any, *, loop: asyncio.AbstractEventLoop, **options: Any) -> Any:
    return task_class(_add_guard(coro, loop, options.get("context")), loop=loop, **options)


def _add_guard(coro: Any, loop: asyncio.AbstractEventLoop, context: Context | None) -> Any:
    """Return the coroutine for a new task, with a guard if the task belongs to a run or a leader."""
    guard = _guard.get() if context is None else context.get(_guard)
    # The exit of a loop's main task reaches the plain handler that runs the loop, as its own.
    if guard is not None and loop.is_running() and asyncio.iscoroutine(coro):
        return GuardedCoroutine(coro, guard)
    return coro


class GuardedCoroutine(Coroutine[Any, Any, Any]):
    """Stands in for a task's coroutine. An ``async def`` would hide its name, arguments and state from `get_coro`."""

    def __init__(self, coroutine: Any, guard: _Guard) -> None:
        self.__wrapped__ = coroutine
        self._guard = guard

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self.__wrapped__)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __await__(self) -> Any:
        # A task factory can await this in a coroutine of its own, whose steps must pass through the guard too.
        return self

    __iter__ = __await__

    def __next__(self) -> Any:
        return self.send(None)

    def send(self, value: Any) -> Any:
        try:
            return self.__wrapped__.send(value)
        except SystemExit as end:
            self._raise_as_error(end)
            raise

    def throw(self, *error: Any) -> Any:
        try:
            return self.__wrapped__.throw(*error)
        except SystemExit as end:
            self._raise_as_error(end)
            raise
        finally:
            del error  # Its traceback has this frame, and the cycle would keep the task's variables in memory.

    def close(self) -> None:
        self.__wrapped__.close()

    def _raise_as_error(self, end: SystemExit) -> None:
        """Raise RuntimeError, unless the exit is that of a forked child or of the whole process."""
        if os.getpid() != self._guard.pid or is_for_process(end):
            return
        error = as_error(end, f"{getattr(self.__wrapped__, '__qualname__', 'a coroutine')}(...)")
        self._guard.on_exit(error)
        raise error from end
