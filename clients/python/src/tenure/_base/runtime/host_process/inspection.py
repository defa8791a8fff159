"""The technique ``inspection``: reads stacks, tasks and the references between objects. It changes nothing."""

from __future__ import annotations

import asyncio
import gc
import inspect
import operator
import queue
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator
from contextvars import Context
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from tenure._base.runtime.host_process.exits import GuardedCoroutine
from tenure._base.runtime.host_process.techniques import enabled

# Enough references to lead from a variable to an item of a list in an attribute.
REFERENCES_MAX = 3


def read_frames() -> dict[int, FrameType]:
    """Return each thread's innermost frame. Python 3.11 can deadlock if it collects garbage while it lists them."""
    if sys.version_info >= (3, 12) or not gc.isenabled():
        frames = sys._current_frames()
    else:
        # No bytecode runs between these calls, so no other thread and no interrupt finds the collector disabled.
        calls: list[Any] = [gc.disable, sys._current_frames, gc.enable]
        _, frames, _ = map(operator.call, calls)
    # This function's own frame would form a reference cycle with the result.
    frames[threading.get_ident()] = sys._getframe(1)
    return frames


def list_stacks() -> dict[int, list[FrameType]]:
    """Return the frames of the other threads, innermost first."""
    frames = read_frames() if enabled("inspection") else {}
    frames.pop(threading.get_ident(), None)
    return {ident: [each for each, _ in traceback.walk_stack(frame)] for ident, frame in frames.items()}


def task_frames(task: asyncio.Task[Any], stacks: Iterable[list[FrameType]] = ()) -> list[FrameType]:
    """Return a task's frames, outermost first. Those of a running task are on one of the ``stacks``."""
    frames: list[FrameType] = []
    coroutine: Any = task.get_coro() if enabled("inspection") else None
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        frames.append(frame)
        coroutine = coroutine.cr_await
    for stack in stacks:
        if frames and frames[0] in stack:
            return stack[stack.index(frames[0]) :: -1]
    return frames


def refers_to(frames: Iterable[FrameType], target: object) -> bool:
    """Return whether a variable is ``target``, or is close to it. Tenure's own variables and globals do not count."""
    foreign = (each for each in frames if not each.f_globals.get("__name__", "").startswith("tenure."))
    found = [value for each in foreign for value in list(each.f_locals.values())]
    for _ in range(REFERENCES_MAX):
        data = (each for each in found if not issubclass(type(each), type | ModuleType | FunctionType))
        found += gc.get_referents(*data)
    return any(each is target for each in found)


def anyio_calls() -> Iterator[tuple[str, Context]]:
    """Yield the thread name and the context of each running ``anyio.to_thread`` call. anyio uses no executor."""
    if "anyio" not in sys.modules or not enabled("inspection"):
        return
    # Each suspension of a tool comes here, so other threads must cost next to nothing.
    threads = threading.enumerate()
    kinds = {kind for kind in set(map(type, threads)) if kind.__module__.startswith("anyio.")}
    if not kinds:
        return
    frames = read_frames()
    del frames[threading.get_ident()]
    for worker in threads:
        if type(worker) in kinds:
            for context in _call_contexts(worker, frames.get(worker.ident or 0)):
                yield worker.name, context


def _call_contexts(worker: threading.Thread, frame: FrameType | None) -> list[Context]:
    """Return the contexts among the local variables of an anyio worker thread's ``run`` method.

    The local variables of the application's function, which ``run`` calls, are never read.
    """
    # Walk outward to the frame of ``run``. ``called`` ends as the code of the function that ``run`` is calling.
    called = None
    while frame is not None and frame.f_code is not type(worker).run.__code__:
        called = frame.f_code
        frame = frame.f_back
    # Ignore a worker thread that is idle (waiting in `Queue.get`). Its variables may still hold the context of a
    # finished call.
    if frame is None or called is queue.Queue.get.__code__:
        return []
    return [value for value in list(frame.f_locals.values()) if type(value) is Context]


def list_referents(value: object) -> list[Any]:
    """Return the objects that an object refers to, without running any of its code."""
    if type(value) is GuardedCoroutine:
        value = value.__wrapped__
    return gc.get_referents(value) if enabled("inspection") else []


def list_names(code: CodeType) -> Iterator[str]:
    """Yield the global and attribute names that code uses, including its nested functions."""
    yield from code.co_names
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from list_names(each)


def task_arguments(task: asyncio.Task[Any]) -> list[object]:
    """Return the values that distinguish a task from its siblings: the arguments of its coroutine.

    A nested function without parameters gets its item from its closure, so its captured texts are returned instead.
    """
    frame = getattr(task.get_coro(), "cr_frame", None) if enabled("inspection") else None
    if frame is None:
        return []
    found = inspect.getargvalues(frame)
    arguments = [found.locals.get(name) for name in (*found.args, found.varargs, found.keywords) if name]
    captured = [found.locals.get(name) for name in frame.f_code.co_freevars]
    return arguments or [each for each in captured if issubclass(type(each), str)]


def find_in_callers(candidates: list[type]) -> type | None:
    """Return the candidate that the nearest function of the application on this stack has in a variable."""
    frame = inspect.currentframe() if enabled("inspection") else None
    while frame is not None:
        if not frame.f_globals.get("__name__", "").startswith("tenure."):
            for each in candidates:
                variable: object = frame.f_locals.get(each.__name__)
                if variable is each:
                    return each
        frame = frame.f_back
    return None


def find_main_task() -> object:
    """Return the task that ``asyncio.run`` waits for in this thread, if any."""
    frame = inspect.currentframe() if enabled("inspection") else None
    while frame is not None and frame.f_globals is not vars(asyncio.runners):
        frame = frame.f_back
    return None if frame is None else frame.f_locals.get("task")


def list_instances(cls: type | None) -> list[Any]:
    if cls is None or not enabled("inspection"):
        return []
    return [each for each in gc.get_objects() if issubclass(type(each), cls)]


def current_line(thread_id: int) -> str:
    """Return the innermost line of application code that a thread is running, or "" if it is not known."""
    frame = read_frames().get(thread_id) if enabled("inspection") else None
    while frame is not None:
        if line := _application_line(frame):
            return f"{line}, at a breakpoint" if is_at_breakpoint(thread_id) else line
        frame = frame.f_back
    return ""


def is_at_breakpoint(thread_id: int) -> bool:
    """Return whether pdb, or a debugger that is built on it, waits for commands in a thread."""
    frame = read_frames().get(thread_id) if enabled("inspection") else None
    while frame is not None and (frame.f_globals.get("__name__"), frame.f_code.co_name) != ("pdb", "interaction"):
        frame = frame.f_back
    return frame is not None


def awaiting_line(task: asyncio.Task[Any]) -> str:
    """Return the innermost line of application code at which a task waits, or "" if it is not known."""
    return next(filter(None, map(_application_line, reversed(task_frames(task)))), "")


def _application_line(frame: FrameType) -> str:
    path = frame.f_code.co_filename
    is_library = path.startswith(("<frozen", sys.prefix, sys.base_prefix)) or "site-packages" in path
    is_client = frame.f_globals.get("__name__", "").startswith("tenure.")
    return "" if is_library or is_client else f"{frame.f_code.co_name} ({path}:{frame.f_lineno})"
