"""Shuts down `work` gracefully on SIGTERM and Ctrl-C, unless the application handles those signals itself.

Rules:

* The client replaces only default handlers: the default action of SIGTERM, and the Ctrl-C handlers of Python and
  ``asyncio.run``.
* The first request starts a graceful shutdown, and the second cancels running job handlers. The original signal
  handlers receive any further one.
* Signals within half a second are one request. A copy may arrive after `work` has returned, so the handlers then
  stay until a new request, which they pass on. The process does not exit within that half second.
* The log warns if other code replaces a handler and discards it. Code that keeps it can call it or put it back, as
  uvicorn does.
* If `work` runs in the main task or main thread, it returns and the application continues. If it runs in another task,
  other tasks could keep the process alive, so the client calls ``sys.exit`` after `work` has finished.
* If the shutdown runs out of time, for example because the event loop is blocked, the client terminates the process
  (_session/serving). Without the client's handler, the signal would have terminated it too.
* After Ctrl-C, the synchronous `work` raises `Interrupted` when it has finished.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import logging
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from tenure._base.runtime.host_process import inspection
from tenure._base.stop_window import StopWindow

log = logging.getLogger("tenure")

Handler = Any  # a signal handler, as accepted and returned by signal.signal
SIGNALS_HANDLED_MAX = 2


class Interrupted(SystemExit, KeyboardInterrupt):
    """The KeyboardInterrupt that the synchronous `work` raises after Ctrl-C. If uncaught, it prints no traceback."""


class _OwnHandler:
    """The client's handler of one signal. The client refers to it only weakly, to notice when it is discarded."""

    def __init__(self, original: Handler) -> None:
        self._original = original

    @property
    def original(self) -> Handler:
        task = _main_task_of(self._original)
        has_outlived_its_loop = task is not None and task.done()
        return signal.default_int_handler if has_outlived_its_loop else self._original

    def __call__(self, number: int, frame: object) -> None:
        _signals.receive(number)


class _Signals:
    def __init__(self) -> None:
        self.listeners: dict[Callable[[int], object], Callable[[], bool]] = {}
        self._numbers: set[int] = set()
        self._watched: list[weakref.ref[_OwnHandler]] = []
        self._received: list[int] = []
        self._window = StopWindow()

    def install(self, numbers: Iterable[int]) -> None:
        self._received.clear()
        self._window = StopWindow()
        for number in numbers:
            if _is_default(original := _find_original(number)):
                handler = _OwnHandler(original)
                self._numbers.add(number)
                self._watched.append(weakref.ref(handler, functools.partial(self._warn_of_replacement, number)))
                signal.signal(number, handler)

    def receive(self, number: int) -> None:
        """Notify the listeners of a request. This runs in the main thread, even while the event loop is blocked."""
        if self.listeners and len(self._received) < SIGNALS_HANDLED_MAX:
            if self._window.open():
                self._received.append(number)
                for listener in list(self.listeners):
                    listener(number)
        elif not self._window.remaining_s and isinstance(signal.getsignal(number), _OwnHandler):
            self._restore()
            signal.raise_signal(number)

    def _warn_of_replacement(self, number: int, _: object) -> None:
        """Warn once. This runs in the code that has discarded the handler."""
        if self._received or not any(needs_signals() for needs_signals in list(self.listeners.values())):
            return
        self._watched.clear()
        line = inspection.current_line(threading.get_ident())
        log.warning(
            "Tenure's signal handler for %s was replaced%s, so that signal no longer starts a graceful shutdown. Turn "
            "off the library's signal handling (aiogram: handle_signals=False). To handle signals yourself, install "
            "your handler before serving starts, and let it stop the work",
            signal.Signals(number).name,
            f" in {line}" if line else "",
        )

    def _restore(self) -> None:
        """Put the original handlers back, except where the application has since installed its own."""
        self._watched.clear()
        for number in self._numbers:
            if isinstance(handler := signal.getsignal(number), _OwnHandler):
                signal.signal(number, handler.original)

    def reset_after_fork(self) -> None:
        """Restore the signal handlers in a forked child, where no `work` is running."""
        self._restore()
        self.listeners.clear()
        self._window = StopWindow()

    def uninstall(self, *, is_main_task: bool) -> None:
        """Restore the handlers. After a signal, exit the process unless `work` ran in the main task."""
        self._watched.clear()
        if not self._window.remaining_s:
            self._restore()
        if self._received and not is_main_task:
            asyncio.get_running_loop().call_soon(sys.exit, 128 + self._received[0])

    def wait_for_copies(self) -> None:
        """Delay the exit, because Python then removes all handlers, and a copy would change the exit status."""
        if remaining_s := self._window.remaining_s:
            time.sleep(remaining_s)


_signals = _Signals()
atexit.register(_signals.wait_for_copies)  # It runs after later hooks, such as the one that closes the clients.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_signals.reset_after_fork)


@contextmanager
def handle_signals(
    listener: Callable[[int], object], *numbers: int, needs_signals: Callable[[], bool] = lambda: True
) -> Iterator[None]:
    """Call ``listener`` for each request to stop during the ``with`` block. The listener must not block.

    ``needs_signals`` is called when a handler is discarded, and returns whether that deserves a warning.
    """
    # Python lets only the main thread install signal handlers.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    is_main_task = _in_main_task()
    _signals.listeners[listener] = needs_signals
    is_first_listener = len(_signals.listeners) == 1
    if is_first_listener:
        _signals.install(numbers)
    try:
        yield
    finally:
        # In a forked child, `reset_after_fork` has already removed the listener.
        if listener in _signals.listeners:
            del _signals.listeners[listener]
            if not _signals.listeners:
                _signals.uninstall(is_main_task=is_main_task)


def _find_original(number: int) -> Handler:
    """Return the handler that a signal would have without the client."""
    handler = signal.getsignal(number)
    return handler.original if isinstance(handler, _OwnHandler) else handler


def _is_default(handler: Handler) -> bool:
    return handler in (signal.SIG_DFL, signal.default_int_handler) or _main_task_of(handler) is not None


def _main_task_of(handler: Handler) -> asyncio.Task[Any] | None:
    """Return the task that ``asyncio.run`` cancels on Ctrl-C, or None if ``handler`` is not its signal handler."""
    return handler.keywords.get("main_task") if isinstance(handler, functools.partial) else None


def _in_main_task() -> bool:
    """Return whether the caller is the main task of ``asyncio.run``, or is not in an event loop at all."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return True
    # asyncio installs no handler if Ctrl-C is ignored, as in a background process, or if the application handles it.
    main = _main_task_of(_find_original(signal.SIGINT)) or inspection.find_main_task()
    return task is not None and main is task
