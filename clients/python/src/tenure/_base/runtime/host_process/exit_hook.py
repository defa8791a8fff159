"""Shuts down the work of daemon threads when the interpreter exits, which would otherwise cut it off.

Rules
  * With the technique ``exit``, that happens in threading's private exit hook, while the standard executors still work.
    asyncio needs one to look up an address.
  * That hook fires when the main thread ends. It first waits for other non-daemon threads, as Python would.
  * If one is left after ``THREADS_WAIT_S``, it may be the application or wait for this hook, so ``atexit`` is used.
  * There, and on Python 3.12.0 to 3.12.2, executors or new threads no longer work, so the shutdown is *hurried*.
"""

from __future__ import annotations

import atexit
import functools
import importlib
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from tenure._base.runtime.host_process import techniques
from tenure._base.stop_window import StopWindow

POLL_S = 0.5  # The wait wakes up this often, so that signal handlers can run.
THREADS_WAIT_S = 5.0
THREADS_POLL_S = 0.01
CLOSE_TIMEOUT_S = 2.0  # the time that a thread has to close its client after its work has ended
REJECTS_THREADS = (3, 12) <= sys.version_info < (3, 12, 3)
# The modules of the standard executors, and the variables that list their threads.
POOLS = {"concurrent.futures.thread": "_threads_queues", "concurrent.futures.process": "_threads_wakeups"}


class Shutdown(NamedTuple):
    start: Callable[[bool, float], None]  # receives True if it is hurried, and the seconds that the exit has taken
    cancel: Callable[[], None]
    ended: threading.Event


_shutdowns: dict[Shutdown, threading.Thread] = {}
_exiting = threading.Event()


@contextmanager
def stop_at_exit(shutdown: Shutdown) -> Iterator[None]:
    """Perform ``shutdown`` if the interpreter exits during the block."""
    _shutdowns[shutdown] = threading.current_thread()
    try:
        _install(os.getpid())
        if _exiting.is_set():  # Nothing would wait for this work.
            shutdown.start(True, 0)
        yield
    finally:
        _shutdowns.pop(shutdown, None)


@functools.cache
def _install(_pid: int) -> None:
    """Register the hooks. They run before those that were registered earlier, such as the I/O thread's."""
    atexit.register(_stop_all, is_hurried=True)
    if techniques.enabled("exit"):
        with suppress(RuntimeError, AttributeError, ImportError):  # The main thread may have ended already.
            for module in POOLS:
                importlib.import_module(module)
            threading._register_atexit(_after_main_thread)  # type: ignore[attr-defined]


def _after_main_thread() -> None:
    began = time.monotonic()
    while _has_other_threads():
        if not _shutdowns or time.monotonic() - began >= THREADS_WAIT_S:
            return
        time.sleep(THREADS_POLL_S)
    _stop_all(is_hurried=REJECTS_THREADS, spent_s=time.monotonic() - began)


def _has_other_threads() -> bool:
    """Return whether a thread keeps the process alive. Those of executors end after this hook."""
    others = [each for each in threading.enumerate() if each is not threading.main_thread() and not each.daemon]
    pools = [getattr(sys.modules.get(module), variable, ()) for module, variable in POOLS.items()]
    return not all(any(each in pool for pool in pools) for each in others)


def _stop_all(*, is_hurried: bool, spent_s: float = 0) -> None:
    _exiting.set()
    running = {each: thread for each, thread in _shutdowns.copy().items() if not each.ended.is_set()}
    unstarted = list(running)
    window = StopWindow()
    window.open()  # A signal may have ended the main thread, and its copy may follow.
    while True:
        try:
            while unstarted:
                unstarted[-1].start(is_hurried, spent_s)
                unstarted.pop()
            for each, thread in running.items():
                while thread.is_alive() and not each.ended.is_set():
                    each.ended.wait(POLL_S)
                thread.join(CLOSE_TIMEOUT_S)
            return
        except (KeyboardInterrupt, SystemExit):
            if window.open():  # a second request
                for each in running:
                    each.cancel()
                raise


def _reset_after_fork() -> None:
    _shutdowns.clear()
    _exiting.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)
