"""One call of a user's function, which is a leader or a job's handler, as the I/O thread tracks it."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Callable
from types import FunctionType
from typing import Any

from tenure._base.runtime.django_connections import ConnectionScope
from tenure._base.runtime.host_process.inspection import awaiting_line, current_line
from tenure._base.runtime.mailbox import Mailbox
from tenure._base.runtime.spawned import SpawnTracker
from tenure._base.runtime.stalls import STALL_THRESHOLD_S

Handler = Callable[[Any], Any]


def is_async(handler: Handler) -> bool:
    """Return whether a handler is declared async. A plain function may still return an awaitable."""
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(getattr(handler, "__call__", None))  # noqa: B004


def returns_awaitable(function: Callable[..., Any]) -> bool:
    """Return whether a function is async, or is a plain wrapper around an async function."""
    return is_async(function) or is_async(inspect.unwrap(function))


def takes_one_argument(handler: Handler) -> bool:
    try:
        inspect.signature(handler).bind(None)
    except TypeError:
        return False
    except ValueError:  # some C functions have no signature
        return True
    return True


def is_redefinition(old: Handler, new: Handler) -> bool:
    """Return whether ``new`` redefines ``old``, as happens when a module or notebook cell runs again."""
    if old is new or not isinstance(old, FunctionType) or not isinstance(new, FunctionType):
        return False
    return new.__name__ != "<lambda>" and (old.__module__, old.__qualname__) == (new.__module__, new.__qualname__)


class CallerContext:
    """The context variables and event loop of the code that called `work`.

    Each handler runs in a copy of the context, and async handlers run in the event loop.
    """

    def __init__(self, mailbox: Mailbox | None) -> None:
        self.mailbox = mailbox
        self.context = contextvars.copy_context()

    def is_blocked_for(self, seconds: float) -> bool:
        return self.mailbox is not None and self.mailbox.stall_detector.blocked_s >= seconds


class HandlerCall:
    """One call of a handler, as tracked by the I/O thread."""

    def __init__(self, outcome: asyncio.Future[Any], caller: CallerContext) -> None:
        self.outcome = outcome
        self.caller = caller
        self.tracker = SpawnTracker()
        self.context = caller.context.copy()
        self.tracker.enter(self.context)
        self.connections = self.context.run(ConnectionScope)
        if caller.mailbox is not None:
            self.tracker.set_loop(caller.mailbox.loop)
        self.task: asyncio.Task[Any] | None = None  # set if the handler runs in an event loop
        self.thread: threading.Thread | None = None  # set if it starts in a thread
        self._is_cancel_requested = False

    def find_line(self) -> str:
        """Return the line at which the handler waits, or the executor calls that it has left, or ""."""
        if self.outcome.done():
            return ", ".join(self.tracker.calls())
        if self.task is None:
            return "" if self.thread is None else current_line(self.thread.ident or 0)
        mailbox = self.caller.mailbox
        if mailbox is not None and (
            self.caller.is_blocked_for(STALL_THRESHOLD_S) or asyncio.current_task(mailbox.loop) is self.task
        ):
            return mailbox.stall_detector.find_line()
        return awaiting_line(self.task)

    def cancel(self) -> None:
        """Cancel the handler's task. If the handler has already finished, cancel the tasks that it left running.

        A handler in a thread cannot be cancelled. It must check ``run.cancelled`` itself.
        """
        if self.caller.mailbox is not None:
            self.caller.mailbox.post(self._cancel)

    def set_task(self, task: asyncio.Task[Any]) -> None:
        """Record the handler's task, and cancel it if `cancel` was already called. Runs in the user's event loop.

        `cancel` can be called before the task exists if a plain function ran in a thread and then returned a coroutine.
        """
        self.task = task
        if self._is_cancel_requested:
            task.cancel()

    def _cancel(self) -> None:
        """Cancel the handler's task. If that has ended, or there is none, cancel the tasks that it has started."""
        self._is_cancel_requested = True
        if self.task is not None and not self.task.done():
            self.task.cancel()
            return
        for task in self.tracker.tasks():
            task.cancel()

    def settle(self, value: Any, failure: BaseException | None, cancelled: bool = False) -> None:
        """Set the call's outcome, unless it already has one."""
        self.connections.close()
        if self.outcome.done():
            return
        if cancelled:
            self.outcome.cancel()
        elif failure is None:
            self.outcome.set_result(value)
        elif isinstance(failure, (StopIteration, asyncio.CancelledError)):
            # Replace the exception with a RuntimeError, because a future cannot carry StopIteration or CancelledError
            # as a failure.
            self.outcome.set_exception(RuntimeError(f"the handler raised {type(failure).__name__}"))
        else:
            self.outcome.set_exception(failure)

    def check_loop_closed(self) -> None:
        """Mark the call as cancelled if its event loop was closed. A closed loop runs no completion callbacks."""
        if self.task is not None and self.task.get_loop().is_closed():
            self.settle(value=None, failure=None, cancelled=True)
