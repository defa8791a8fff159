"""Tracks the idempotency keys that one term of a leader has open, and delays new ones while that term is stopping.

Rules:

* A key belongs to the term whose context begins it, through any client. Tasks and thread pools inherit that context.
* A key is open from its request until the cluster has answered its outcome, or the program has dropped its attempt.
* A key is *nested* if its context has begun another that is still open. It is never delayed, as that one may need it.
* A blocking call in an event loop is never delayed either, because the open keys could then not finish.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from concurrent.futures import Future
from contextvars import Context, ContextVar
from typing import NamedTuple

from tenure._base.runtime import forks
from tenure._base.runtime.host_process.executors import pass_to_thread_pools


class OpenKey:
    """One key of a term. Only its request and its attempt refer to it strongly."""

    def __init__(self) -> None:
        self.is_open = True

    def close(self) -> None:
        self.is_open = False


class _Scope(NamedTuple):
    keys: OpenKeys
    enclosing: tuple[weakref.ref[OpenKey], ...] = ()


_scope: ContextVar[_Scope | None] = ContextVar("tenure_open_keys", default=None)
pass_to_thread_pools(_scope)


class OpenKeys:
    """The keys of one term. Any thread can use it."""

    def __init__(self, context: Context) -> None:
        self.owner = forks.Owner()
        self._lock = threading.Lock()
        self._keys: weakref.WeakSet[OpenKey] = weakref.WeakSet()
        self._delays = False
        self._delays_threads = False
        self._has_drained = False
        self.has_delayed = False
        self._verdict: Future[Exception | None] = Future()
        context.run(_scope.set, _Scope(self))

    @property
    def has_drained(self) -> bool:
        """True if no key is open, or if none was at some moment of the current delay."""
        with self._lock:
            return self._has_drained or self._is_idle()

    def _is_idle(self) -> bool:
        return not any(key.is_open for key in self._keys)

    def delay_new(self) -> None:
        with self._lock:
            self._delays = self._delays_threads = True

    def allow_new(self) -> None:
        """Let later keys start. Those that are already delayed still wait for `end_delays`."""
        with self._lock:
            self._delays = self._has_drained = False

    def end_delays(self, error: Exception | None) -> None:
        """Raise ``error`` in the delayed calls. With None, they try again."""
        with self._lock:
            self._delays_threads = False  # The event loop may be blocked on a thread, and never call `allow_new`.
            verdict = self._verdict
            self._verdict = Future()
        verdict.set_result(error)

    def admit(self, scope: _Scope, *, blocks: bool) -> OpenKey | Future[Exception | None]:
        """Open a key in the caller's context, or return the future that it must wait for."""
        with self._lock:
            enclosing = [each for each in scope.enclosing if (outer := each()) is not None and outer.is_open]
            if self._delays and not enclosing:
                if not blocks or (self._delays_threads and asyncio._get_running_loop() is None):
                    self.has_delayed = True
                    return self._verdict
                self._has_drained |= self._is_idle()  # A series of such calls must not prolong the delay.
            key = OpenKey()
            self._keys.add(key)
        _scope.set(_Scope(self, (*enclosing, weakref.ref(key))))
        return key


def _admit(*, blocks: bool) -> OpenKey | Future[Exception | None]:
    scope = _scope.get()
    if scope is None or not scope.keys.owner.is_current:
        return OpenKey()
    return scope.keys.admit(scope, blocks=blocks)


async def open_key() -> OpenKey:
    """Count a key as open in the caller's term, if any. Wait first if that term delays new keys."""
    while isinstance(admitted := _admit(blocks=False), Future):
        if error := await asyncio.shield(asyncio.wrap_future(admitted)):
            raise error
    return admitted


def open_key_in_thread() -> OpenKey:
    """Like `open_key`, but block."""
    while isinstance(admitted := _admit(blocks=True), Future):
        if error := admitted.result():
            raise error
    return admitted
