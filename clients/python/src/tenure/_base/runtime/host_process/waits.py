"""A part of the technique ``inspection``: reads from their stacks whether tasks and threads only wait."""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from types import FrameType
from typing import Any

from tenure._base.runtime.host_process.inspection import read_frames, task_frames
from tenure._base.runtime.host_process.techniques import enabled

_OWN_WAITS = "tenure._base.runtime.drivers"
_SYNCHRONIZING = {f"asyncio.{name}" for name in ("locks", "queues", "taskgroups", "tasks", "threads")}


def is_loop_at_rest() -> bool:
    """Return whether the running event loop is known to have nothing ready besides the caller."""
    # asyncio keeps the callbacks that are due in ``_ready``. Other event loops do not show them.
    ready = getattr(asyncio.get_running_loop(), "_ready", None)
    return ready is not None and not ready and enabled("inspection")


def find_unread_error(tasks: Iterable[asyncio.Task[Any]]) -> BaseException | None:
    """Return the exception of a task that has failed without anybody retrieving it."""
    # asyncio keeps ``_log_traceback`` true until then.
    return next((each.exception() for each in tasks if each.done() and getattr(each, "_log_traceback", False)), None)


def is_racing_call(task: asyncio.Task[Any]) -> bool:
    """Return whether a task is a single call of Tenure, and is in `asyncio.wait` or `asyncio.as_completed`."""
    # asyncio keeps the callbacks of those who wait for a task in ``_callbacks``.
    for callback, _ in getattr(task, "_callbacks", None) or ():
        if getattr(callback, "__name__", "") in ("_on_completion", "_handle_completion"):
            return any(each.f_globals.get("__name__", "").startswith("tenure.") for each in task_frames(task)[:1])
    return False


def waits_for_tasks(task: asyncio.Task[Any]) -> bool:
    """Return whether only another task or thread can wake a task, as opposed to a timer or a socket."""
    # asyncio keeps the future that a task awaits in ``_fut_waiter``.
    waiter = getattr(task, "_fut_waiter", None) if enabled("inspection") else None
    if waiter is None or waiter.done():
        return False
    if isinstance(waiter, asyncio.Task) or type(waiter).__name__ == "_GatheringFuture":
        return True
    # A plain future does not show what completes it.
    return _awaits_synchronization(task.get_coro())


def _awaits_synchronization(awaited: Any) -> bool:
    """Follow a coroutine's awaits inward, and return whether they end at a lock, a queue, a task or a thread."""
    module = ""
    function = ""
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        module = frame.f_globals.get("__name__", "")
        function = frame.f_code.co_name
        waits_inside_tenure = module == _OWN_WAITS and function == "wait"
        if waits_inside_tenure:
            return True
        # A timer will end this wait.
        if module == "asyncio.tasks" and function == "wait" and frame.f_locals.get("timeout") is not None:
            return False
        if module.startswith("anyio.") and function != "__aexit__":
            return False  # anyio uses asyncio's events to wait for sockets, which would look like a wait for a task.
        awaited = awaited.cr_await
    return module in _SYNCHRONIZING and function != "sleep"


def waits_for_lock(owner: object) -> bool:
    """Return whether a task waits for a semaphore or a lock, or a thread for a semaphore."""
    if not enabled("inspection"):
        return False
    if isinstance(owner, asyncio.Task):
        awaited: Any = owner.get_coro()
        while hasattr(inner := getattr(awaited, "cr_await", None), "cr_code"):
            awaited = inner
        return getattr(awaited, "cr_code", None) in (asyncio.Semaphore.acquire.__code__, asyncio.Lock.acquire.__code__)
    frame = read_frames().get(getattr(owner, "ident", 0))
    caller = frame and frame.f_back  # The thread itself is in `Condition.wait`.
    return caller is not None and caller.f_code is threading.Semaphore.acquire.__code__


class ThreadState(Enum):
    RUNNING = auto()
    WAITING = auto()  # for another thread
    TIMED = auto()  # It waits for a result, but continues without it after a timeout.
    FREE = auto()  # It has ended, or is idle in its pool.


def thread_states(thread_ids: set[int]) -> dict[int, ThreadState]:
    frames = read_frames() if thread_ids and enabled("inspection") else {}
    # Drop the calling thread. Its frame has the variable ``frames``, so keeping it would create a reference cycle.
    frames.pop(threading.get_ident(), None)
    return {each: _thread_state(frames.get(each), frames) for each in thread_ids}


def _thread_state(frame: FrameType | None, frames: Mapping[int, FrameType]) -> ThreadState:
    """Classify a thread by its innermost frame. ``frames`` has those of all other threads, by their ids."""
    if frame is None:
        return ThreadState.FREE
    module = frame.f_globals.get("__name__")
    function = frame.f_code.co_name
    is_idle_pool_thread = module == "concurrent.futures.thread" and function == "_worker"
    if is_idle_pool_thread:
        return ThreadState.FREE
    is_in_wait = module == "threading" and function in ("wait", "join", "_wait_for_tstate_lock")
    if not is_in_wait:
        return ThreadState.RUNNING
    if _is_waking(frame, frames):
        return ThreadState.RUNNING
    if frame.f_locals.get("timeout") is not None and _is_users_wait_for_futures(frame):
        return ThreadState.TIMED
    # `Thread.start` waits only briefly for the new thread. It is two frames up, because it calls `Event.wait`.
    caller = frame.f_back and frame.f_back.f_back
    is_starting = caller is not None and caller.f_code.co_qualname == "Thread.start"
    return ThreadState.RUNNING if is_starting else ThreadState.WAITING


def _is_users_wait_for_futures(frame: FrameType) -> bool:
    """Return whether a thread waits in ``concurrent.futures``, called by the application and not by Tenure."""
    modules = (str(each.f_globals.get("__name__")) for each, _ in traceback.walk_stack(frame))
    callers = (each for each in modules if each != "threading")
    if next(callers, "") != "concurrent.futures._base":
        return False
    waiting_module = next(callers, "")
    return not waiting_module.startswith("tenure.")


def _is_waking(frame: FrameType, frames: Mapping[int, FrameType]) -> bool:
    """Return whether a thread's wait is over or about to be, although the thread has not run since."""
    awaited = frame.f_locals.get("self")
    if isinstance(awaited, threading.Thread):
        # This is a ``join``. The other thread is ending if it has returned to the code that has called its function.
        other = frames.get(awaited.ident or 0)
        is_ending = other is None or other.f_code.co_name in ("_worker", "run", "_bootstrap_inner", "_delete")
        return is_ending and awaited is not threading.current_thread()
    # `Condition.notify` removes a waiter from this list when it wakes it.
    return frame.f_locals.get("waiter") not in list(getattr(awaited, "_waiters", ()))
