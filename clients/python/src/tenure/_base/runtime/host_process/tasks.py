"""A part of the technique ``inspection``: finds the tasks that are new, and reads their contexts.

A web server has thousands of idle tasks, so each task is read only once. asyncio does not announce a new one: a task
factory would change the application's event loop, and miss ``asyncio.Task(...)``.

`asyncio.all_tasks` is enough, but before Python 3.14 it runs Python code for every task. On those versions, the set
behind it serves as a shortcut.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import operator
import sys
from collections.abc import Callable
from contextvars import Context
from typing import Any
from weakref import ref

from tenure._base.runtime.host_process.techniques import enabled

TaskReference = ref[asyncio.Task[Any]]

_REGISTRY_NAMES = {(3, 11): "_all_tasks", (3, 12): "_scheduled_tasks", (3, 13): "_scheduled_tasks"}
_registry = getattr(asyncio.tasks, _REGISTRY_NAMES.get(sys.version_info[:2], ""), None)
# Each value removes its entry when the task is freed. Callbacks run newest first, so this happens before asyncio
# forgets the task, and the keys are always a subset of the registry.
_visited: dict[TaskReference, TaskReference] = {}


def visit_new_tasks(loop: asyncio.AbstractEventLoop, visit: Callable[[asyncio.Task[Any]], None]) -> None:
    """Ensure that each unfinished task of ``loop`` has been visited. Other tasks may be too, and some repeatedly.

    Threads need no lock for this, because a task is marked only after its visit.
    """
    present: set[TaskReference] | None = getattr(_registry, "data", None)
    if present is not None and enabled("inspection"):
        for eager in list(getattr(asyncio.tasks, "_eager_tasks", ())):  # These register when they first wait.
            visit(eager)
        if operator.eq(*map(len, (present, _visited))):  # No other thread can run between these two readings.
            return
    elif sys.version_info >= (3, 12) or enabled("inspection"):
        present = set(map(ref, asyncio.all_tasks(loop)))
    else:
        return  # No context can be read.
    for reference in present.difference(_visited):
        if (task := reference()) is not None:
            visit(task)
        if isinstance(task, asyncio.Task):  # A library's own kind of task may leave the registry before it is freed.
            _visited[reference] = ref(task, functools.partial(_visited.pop, reference))


def read_context(task: asyncio.Task[Any]) -> Context | None:
    """Return a task's context, if that can be read."""
    if hasattr(task, "get_context"):  # since Python 3.12
        context: Context = task.get_context()
        return context
    for each in gc.get_referents(task) if enabled("inspection") else ():
        if type(each) is Context:  # The task's own context comes before those of its callbacks.
            return each
    return None
