"""Shuts down `work` gracefully on SIGTERM and Ctrl-C, unless the application handles those signals itself.

Rules:

* The client replaces only default handlers: the default action of SIGTERM, and the Ctrl-C handlers of Python and
  ``asyncio.run``.
* The first signal starts a graceful shutdown. The second cancels running job handlers and restores the original signal
  handlers, which receive any further signal.
* If `work` runs in the main task or main thread, it returns and the application continues. If it runs in another task,
  other tasks could keep the process alive, so the client calls ``sys.exit`` after `work` has finished.
* If the shutdown runs out of time, for example because the event loop is blocked, the client terminates the process
  (_session/serving). Without the client's handler, the signal would have terminated it too.
* After Ctrl-C, the synchronous `work` raises `Interrupted` when it has finished.
"""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from tenure._base.runtime.host_process import inspection

__all__ = ["Interrupted", "handle_signals"]

Handler = Any  # a signal handler, as accepted and returned by signal.signal
SIGNALS_HANDLED_MAX = 2


class Interrupted(SystemExit, KeyboardInterrupt):
    """The KeyboardInterrupt that the synchronous `work` raises after Ctrl-C. If uncaught, it prints no traceback."""


class _Signals:
    def __init__(self) -> None:
        self.listeners: list[Callable[[int], object]] = []
        self._originals: dict[int, Handler] = {}
        self._received: list[int] = []

    def install(self, numbers: Iterable[int]) -> None:
        self._received.clear()
        for number in numbers:
            if _has_default_handler(number):
                self._originals[number] = signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, frame: object) -> None:
        """Notify the listeners of a signal. This runs in the main thread, even while the event loop is blocked."""
        self._received.append(number)
        if len(self._received) >= SIGNALS_HANDLED_MAX:
            self._restore()
        for listener in list(self.listeners):
            listener(number)

    def _restore(self) -> None:
        """Put the original handlers back, except where the application has since installed its own."""
        before = self._originals
        self._originals = {}
        for number, handler in before.items():
            if signal.getsignal(number) == self._on_signal:
                signal.signal(number, handler)

    def reset_after_fork(self) -> None:
        """Restore the signal handlers in a forked child, where no `work` is running."""
        self._restore()
        self.listeners.clear()

    def uninstall(self, *, is_main_task: bool) -> None:
        """Restore the handlers. After a signal, exit the process unless `work` ran in the main task."""
        self._restore()
        if self._received and not is_main_task:
            asyncio.get_running_loop().call_soon(sys.exit, 128 + self._received[0])


_signals = _Signals()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_signals.reset_after_fork)


@contextmanager
def handle_signals(listener: Callable[[int], object], *numbers: int) -> Iterator[None]:
    """Call ``listener`` when one of the signals arrives during the ``with`` block. The listener must not block."""
    # Python lets only the main thread install signal handlers.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    is_main_task = _in_main_task()
    _signals.listeners.append(listener)
    is_first_listener = len(_signals.listeners) == 1
    if is_first_listener:
        _signals.install(numbers)
    try:
        yield
    finally:
        # In a forked child, `reset_after_fork` has already removed the listener.
        if listener in _signals.listeners:
            _signals.listeners.remove(listener)
            if not _signals.listeners:
                _signals.uninstall(is_main_task=is_main_task)


def _has_default_handler(number: int) -> bool:
    handler = signal.getsignal(number)
    return handler in (signal.SIG_DFL, signal.default_int_handler) or _main_task_of(handler) is not None


def _main_task_of(handler: Handler) -> object:
    """Return the task that ``asyncio.run`` cancels on Ctrl-C, or None if ``handler`` is not its signal handler."""
    return handler.keywords.get("main_task") if isinstance(handler, functools.partial) else None


def _in_main_task() -> bool:
    """Return whether the caller is the main task of ``asyncio.run``, or is not in an event loop at all."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return True
    # asyncio installs no handler if Ctrl-C is ignored, as in a background process, or if the application handles it.
    main = _main_task_of(signal.getsignal(signal.SIGINT)) or inspection.find_main_task()
    return task is not None and main is task
