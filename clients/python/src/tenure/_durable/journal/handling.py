"""Finds the errors whose `except` blocks are executing."""

from __future__ import annotations

import asyncio
import functools
import linecache
import math
import re
from types import CoroutineType

from tenure._base.runtime.host_process.inspection import list_referents
from tenure._base.tracebacks import identify_error, list_causes

STATEMENT = re.compile(r"(\s*)(?:async +)?(\w+)")


def list_handled(error: BaseException | None) -> list[object]:
    """Identify a value of `sys.exception` and its causes. Cleanup handles no error, because it also follows success."""
    if error is None or error.__traceback__ is None:
        return []
    frame = error.__traceback__.tb_frame
    if _is_cleanup(frame.f_code.co_filename, frame.f_lineno or 0):
        return []
    return [identify_error(each) for each in list_causes(error)]


def list_handled_in_task(task: object) -> list[object]:
    """Like `list_handled`, for a task that is suspended."""
    found: list[object] = []
    coroutine: object = task.get_coro() if isinstance(task, asyncio.Task) else None
    while isinstance(coroutine, CoroutineType):
        # No attribute has the exception that a coroutine is handling, but it is the last object that it refers to.
        for last in list_referents(coroutine)[-1:]:
            if isinstance(last, BaseException):
                found += list_handled(last)
        coroutine = getattr(coroutine.cr_await, "__wrapped__", coroutine.cr_await)  # see changes/slices.py
    return found


@functools.lru_cache(maxsize=1_024)
def _is_cleanup(file: str, line: int) -> bool:
    """Return whether a line is in a `finally` block or leaves a `with` block, other than inside an `except` block."""
    # This goes by indentation, because `ast.parse` can fail when another thread parses too.
    heads: list[str] = []
    indent = math.inf
    for text in reversed(linecache.getlines(file)[:line]):
        if (start := STATEMENT.match(text)) and len(start[1]) < indent and "def" not in heads:
            indent = len(start[1])
            heads.append(start[2])
    return "except" not in heads and ("finally" in heads or heads[:1] == ["with"])
