"""Fails the run whose plain thread has called an effect. That call is refused, and its error reaches nobody.

A thread inherits no context, and does not know who has started it. But a run that joins it must have it in a variable.
So a thread counts as a run's if it is newer than the run, and one of the run's functions refers to it.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextvars import Context
from types import FrameType
from weakref import WeakKeyDictionary

from tenure._base.runtime.host_process.executors import find_passed_context
from tenure._base.runtime.host_process.inspection import list_stacks, refers_to, task_frames
from tenure._base.runtime.host_process.tasks import read_context
from tenure._jobs.handler_errors import final_error
from tenure._jobs.views import find_run
from tenure._session.serving.handler_calls import HandlerCall

# A thread of these pools serves every caller, and not only the run that started it.
POOLS = ("concurrent.futures.", "anyio.")

_noting = threading.Lock()
_older_threads: WeakKeyDictionary[HandlerCall, list[threading.Thread]] = WeakKeyDictionary()


def note_older_threads(call: HandlerCall) -> None:
    with _noting:
        _older_threads[call] = threading.enumerate()


def fail_starting_run(error: RuntimeError) -> RuntimeError:
    """Fail the run that has started the calling thread, if any, and its calls that hold it. Return the error."""
    thread = threading.current_thread()
    if str(getattr(getattr(thread, "_target", None) or thread, "__module__", "")).startswith(POOLS):
        return error
    with _noting:
        calls = [call for call, older in _older_threads.items() if thread not in older]
    stacks = list_stacks() if calls else {}
    for call in calls:
        for context, frames in _list_work(call, stacks):
            run = context.copy().run(find_run)
            if run is not None and refers_to(frames, thread):
                # A step that stored its result would be replayed without the effect.
                context.copy().run(run.durable.reject, final_error(str(error)))
                run.rejections.setdefault("", final_error(str(error)))
    return error


def _list_work(call: HandlerCall, stacks: dict[int, list[FrameType]]) -> Iterator[tuple[Context, list[FrameType]]]:
    """Yield the context and the frames of a handler's thread, of each of its tasks, and of its calls in pools."""
    if call.thread is not None and call.thread.is_alive():
        yield call.context, stacks.get(call.thread.ident or 0, [])
    for task in call.tracker.tasks():
        if context := read_context(task):
            yield context, task_frames(task, stacks.values())
    run = call.context.copy().run(find_run)
    for frames in stacks.values():
        if (context := find_passed_context(frames)) and context.run(find_run) is run:
            yield context, frames
