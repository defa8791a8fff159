"""Finds the errors whose `except` blocks are executing."""

from __future__ import annotations

import ast
import asyncio
import functools
import gc
import linecache
from types import CoroutineType

from tenure._base.tracebacks import identify_error, list_causes

__all__ = ["list_handled", "list_handled_in_task"]


def list_handled(error: BaseException | None) -> list[object]:
    """Identify a value of `sys.exception` and its causes. Cleanup handles no error, because it also follows success."""
    if error is None or error.__traceback__ is None:
        return []
    frame = error.__traceback__.tb_frame
    if frame.f_lineno in _list_cleanup_lines(frame.f_code.co_filename):
        return []
    return [identify_error(each) for each in list_causes(error)]


def list_handled_in_task(task: object) -> list[object]:
    """Like `list_handled`, for a task that is suspended."""
    found: list[object] = []
    coroutine: object = task.get_coro() if isinstance(task, asyncio.Task) else None
    while isinstance(coroutine, CoroutineType):
        # No attribute has the exception that a coroutine is handling, but it is the last object that it refers to.
        last = gc.get_referents(coroutine)[-1]
        if issubclass(type(last), BaseException):
            found += list_handled(last)
        coroutine = coroutine.cr_await
    return found


@functools.lru_cache(maxsize=64)
def _list_cleanup_lines(file: str) -> set[int]:
    """Return the lines of `finally` blocks and the heads of `with` statements, other than inside `except` blocks."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError, RecursionError):
        return set()
    cleanup: set[int] = set()
    handlers: set[int] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.ExceptHandler):
            handlers.update(range(node.lineno, (node.end_lineno or 0) + 1))
        elif isinstance(node, ast.With | ast.AsyncWith):
            cleanup.update(range(node.lineno, node.body[0].lineno))
        elif isinstance(node, ast.Try | ast.TryStar) and node.finalbody:
            cleanup.update(range(node.finalbody[0].lineno, (node.end_lineno or 0) + 1))
    return cleanup - handlers
