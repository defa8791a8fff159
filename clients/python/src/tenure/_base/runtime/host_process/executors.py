"""The technique ``executors``: wraps ``submit``, to track the calls of a pool and to pass them their run."""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, ContextVar
from types import FrameType
from typing import Any

from tenure._base.runtime.host_process.techniques import enabled

OnSubmit = Callable[[Future[Any], Callable[..., Any]], None]
# Returns the value for a call in a pool, given that of its submitter, and the function with its arguments.
Derive = Callable[[Any, tuple[object, ...]], object]
# Returns the context manager for a call in a pool, if any, given whether the pool has only one thread.
Surround = Callable[[bool], AbstractContextManager[None] | None]

_wrapping = threading.Lock()
_wrapped: set[type] = set()
# The variables that calls in thread pools inherit from their submitter.
_passed: Mapping[ContextVar[Any], Derive] = {}
_surround: Surround | None = None


def watch_executors(on_submit: OnSubmit) -> None:
    """Call ``on_submit`` after each ``submit`` of the executor classes that are loaded. Each is wrapped only once."""
    processes = getattr(sys.modules.get("concurrent.futures.process"), "ProcessPoolExecutor", None)
    for executor in filter(None, (ThreadPoolExecutor, processes)):
        if executor not in _wrapped and enabled("executors"):
            with _wrapping:
                # Another thread may have wrapped it during the wait for the lock.
                if executor not in _wrapped:
                    _wrap_submit(executor, on_submit)
                    _wrapped.add(executor)


def _wrap_submit(executor: Any, on_submit: OnSubmit) -> None:
    original: Callable[..., Future[Any]] = executor.submit

    @functools.wraps(original)
    def submit(self: Executor, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        # The pool of interpreters is a subclass of the thread pool, but cannot share objects with its calls.
        in_thread = executor is ThreadPoolExecutor and type(self).__name__ != "InterpreterPoolExecutor"
        values = _derive_values((fn, *args, *kwargs.values())) if in_thread else {}
        manager = _surround(getattr(self, "_max_workers", 1) == 1) if values and _surround else None
        function = functools.partial(_call_with, fn, values, manager) if values else fn
        call = original(self, function, *args, **kwargs)
        on_submit(call, fn)
        return call

    executor.submit = submit


def _derive_values(submitted: tuple[object, ...]) -> dict[ContextVar[Any], object]:
    """Return the context variables for a pool's call. ``submitted`` is its function, followed by its arguments."""
    values = {}
    for variable, derive in _passed.items():
        if value := variable.get(None):
            values[variable] = derive(value, submitted)
    return values


def pass_to_thread_pools(variable: ContextVar[Any], derive: Derive = lambda value, _: value) -> None:
    """Set ``variable`` in the calls of thread pools, which inherit no context, to its value in their submitter."""
    global _passed
    with _wrapping:
        _passed = {**_passed, variable: derive}


def surround_pool_calls(surround: Surround) -> None:
    """Run each call that inherits a variable inside a context manager. The submitter calls ``surround`` for it."""
    global _surround
    _surround = surround


def find_passed_context(stack: Iterable[FrameType]) -> Context:
    """Return the variables that a pool's thread has inherited for its present call. Any other thread has none."""
    context = Context()
    for frame in stack:
        if frame.f_code is _call_with.__code__:
            for variable, value in frame.f_locals["values"].items():
                context.run(variable.set, value)
    return context


def _call_with(
    function: Callable[..., Any],
    values: dict[Any, Any],
    manager: AbstractContextManager[None] | None,
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    tokens = [variable.set(value) for variable, value in values.items()]
    try:
        with manager or nullcontext():
            return function(*args, **kwargs)
    finally:
        for token in tokens:
            token.var.reset(token)
