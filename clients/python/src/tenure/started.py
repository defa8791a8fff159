"""What a piece of the user's code has started, and whether that is still at work.

Rules:

* A handler, a body under a lease and a function under a key each have a `Started`. Tasks, threads and calls in
  executors that begin inside belong to it, and to those around it.
* A cancelled ``await asyncio.to_thread(f)`` returns at once, and ``f`` goes on. So the end of a coroutine is not the
  end of the work. Frameworks run synchronous tools and nodes like this.
* Tasks, and calls of anyio, inherit the context in which they began: that is how they are found. Executors and threads
  inherit nothing, so ``Executor.submit`` and ``Thread.start`` are wrapped. The wrappers note what begins
  inside one of these pieces of code, and otherwise do nothing.
* A thread or task may also serve the whole program, such as that of a connection pool. Nobody can tell. So whoever
  waits for threads and tasks needs a limit. A call always ends.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import Context, ContextVar
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

__all__ = ["Started"]

log = logging.getLogger("tenure")

LOOKED_AT_S = 0.02
LOOKED_AT_MAX_S = 0.5
# So many are noted before those are left out that have ended.
THREADS_KEPT = 64

_inside: ContextVar[Started | None] = ContextVar("tenure_inside", default=None)
_wrapping = threading.Lock()
_wrapped: set[type] = set()
_submitting = threading.local()
# When the tasks of a loop were looked at, and their names by the id of each owner.
_last_looks: WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[float, dict[int, list[str]]]] = WeakKeyDictionary()


class Started:
    """See the rules at the top of this file."""

    def __init__(self, around: Started | None = None) -> None:
        _wrap_all()
        self._around = around if around is not None else _inside.get()
        self._calls: dict[Future[Any], str] = {}
        self._threads: set[threading.Thread] = set()
        self._loop: asyncio.AbstractEventLoop | None = None

    def enter(self, context: Context | None = None) -> Callable[[], None]:
        """What begins from now on, here or in ``context``, belongs to it. Returns the function that ends that."""
        if context is not None:
            context.run(_inside.set, self)
            return lambda: None
        before = _inside.get()
        _inside.set(self)

        def leave() -> None:
            _inside.set(before)

        return leave

    def runs_in(self, loop: asyncio.AbstractEventLoop) -> None:
        """Where its tasks are."""
        self._loop = loop

    def calls(self) -> list[str]:
        """Functions that threads work on, by name."""
        return [*list(self._calls.values()), *self._entered()]

    def going(self, since: float) -> list[str]:
        """All that is at work, by name. A look at the tasks counts if it began after ``since`` (``perf_counter``).
        So runs that end together share one look: a look for each would take quadratic time."""
        threads = [thread.name for thread in list(self._threads) if thread.is_alive()]
        return [*self.calls(), *threads, *self._task_names(since)]

    def _task_names(self, since: float) -> list[str]:
        if self._loop is None or self._loop.is_closed():
            return []
        looked_at, names = _last_looks.get(self._loop, (-math.inf, {}))
        if looked_at <= since:
            looked_at, names = time.perf_counter(), {}
            for task in asyncio.all_tasks(self._loop):
                for owner in _owners(_context_of(task)):
                    names.setdefault(id(owner), []).append(task.get_name())
            _last_looks[self._loop] = looked_at, names
        return names.get(id(self), [])

    def tasks(self) -> list[asyncio.Task[Any]]:
        if self._loop is None or self._loop.is_closed():
            return []
        return [task for task in asyncio.all_tasks(self._loop) if self in _owners(_context_of(task))]

    async def calls_over(self, too_late: Callable[[], bool]) -> None:
        """Waits until no thread works any more, or it is too late. The log has what goes on then."""
        delay = LOOKED_AT_S
        while calls := self.calls():
            if too_late():
                log.error("given up while work went on in threads: %s", ", ".join(calls))
                return
            await asyncio.sleep(delay)
            delay = min(delay * 1.5, LOOKED_AT_MAX_S)

    def note_call(self, call: Future[Any], name: str) -> None:
        for each in self._outwards():
            each._calls[call] = name
            call.add_done_callback(each._ended)

    def _ended(self, call: Future[Any]) -> None:
        self._calls.pop(call, None)

    def note_thread(self, thread: threading.Thread) -> None:
        for each in self._outwards():
            if len(each._threads) >= THREADS_KEPT:
                each._threads = {known for known in each._threads if known.is_alive()}
            each._threads.add(thread)

    def _outwards(self) -> Iterator[Started]:
        each: Started | None = self
        while each is not None:
            yield each
            each = each._around

    def _entered(self) -> list[str]:
        """Calls of anyio, whose threads take work from a queue of their own, each with a copy of the context."""
        if "anyio" not in sys.modules:
            return []
        names = {thread.ident: thread.name for thread in threading.enumerate()}
        here = threading.get_ident()
        return [
            names.get(ident, str(ident))
            for ident, frame in sys._current_frames().items()
            if ident != here and any(self in _owners(context) and _in_use(context) for context in _contexts(frame))
        ]


def _owners(context: Context | None) -> Iterable[Started]:
    inside = None if context is None else context.get(_inside)
    return () if inside is None else inside._outwards()


def _contexts(frame: FrameType | None) -> Iterator[Context]:
    while frame is not None:
        yield from (value for value in list(frame.f_locals.values()) if type(value) is Context)
        frame = frame.f_back


def _in_use(context: Context) -> bool:
    try:
        context.run(int)
    except RuntimeError:  # a thread has entered it
        return True
    return False


def _context_of(task: asyncio.Task[Any]) -> Context | None:
    if sys.version_info >= (3, 12):
        return task.get_context()
    return next((each for each in gc.get_referents(task) if type(each) is Context), None)


def _name(function: Callable[..., Any]) -> str:
    """Also of what runs in a copy of the context, as with ``asyncio.to_thread``."""
    while isinstance(function, functools.partial):
        function = function.args[0] if function.args and callable(function.args[0]) else function.func
    return getattr(function, "__qualname__", None) or repr(function)


def _wrap_all() -> None:
    """Whatever has been loaded by now."""
    wanted = [threading.Thread, ThreadPoolExecutor]
    if (processes := sys.modules.get("concurrent.futures.process")) is not None:
        wanted.append(processes.ProcessPoolExecutor)
    for each in wanted:
        if each not in _wrapped:
            with _wrapping:
                if each not in _wrapped:
                    _wrapped.add(each)
                    (_wrap_thread if each is threading.Thread else _wrap_executor)(each)


def _wrap_executor(executor: Any) -> None:
    submit: Callable[..., Future[Any]] = executor.submit

    @functools.wraps(submit)
    def noted(self: Executor, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        inside = _inside.get()
        if inside is None:
            return submit(self, fn, *args, **kwargs)
        _submitting.now = True  # a thread that this starts is the executor's
        try:
            call = submit(self, fn, *args, **kwargs)
        finally:
            _submitting.now = False
        inside.note_call(call, _name(fn))
        return call

    executor.submit = noted


def _wrap_thread(thread: Any) -> None:
    start: Callable[[threading.Thread], None] = thread.start

    @functools.wraps(start)
    def noted(self: threading.Thread) -> None:
        start(self)
        inside = _inside.get()
        if inside is not None and not getattr(_submitting, "now", False) and not _of_anyio(self):
            inside.note_thread(self)

    thread.start = noted


def _of_anyio(thread: threading.Thread) -> bool:
    """Its threads wait for more work when one call has ended."""
    return type(thread).__module__.startswith("anyio.")
