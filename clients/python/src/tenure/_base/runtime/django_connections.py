"""Closes Django's database connections after a run or a term, as Django does after a request.

Django keeps one connection per thread and alias. Closing one returns it to Django's pool, if there is one.

Rules:

* A plain function has its own thread, whose connections are closed when the function ends.
* The threads of executors, which ``sync_to_async`` and ``to_thread`` use, also work for others. A connection that a
  scope's call creates there is *parked* between calls: it is taken out of Django's registry, so that only scopes can
  use it. It is closed when those have ended. Closing it after each call would be slow, and would break open cursors.
* In an executor with several threads, no call can count on the connection of an earlier one. A pooled connection is
  returned after each call there, because idle threads would exhaust the pool.
* anyio's threads count as such an executor, but only during a step, an effect or an adapter's tool. The code around a
  step may have begun a transaction, so the thread's own connections go before parked ones there.
* A connection that other code has opened in an executor's thread is closed only if it is broken.
* A connection is never closed inside an atomic block, or while it is shared between threads.
* Django is never imported or configured here.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, ParamSpec

from tenure._base.runtime import forks
from tenure._base.runtime.host_process.executors import pass_to_thread_pools, surround_pool_calls
from tenure._base.runtime.spawned import track_executors

log = logging.getLogger("tenure")

P = ParamSpec("P")
# Django's ``DatabaseWrapper`` objects, by alias.
Connections = dict[str, Any]

_current: ContextVar[ConnectionScope | None] = ContextVar("tenure_connection_scope", default=None)
_of_test: ContextVar[Connections] = ContextVar("tenure_test_connections")


@dataclass
class _Parked:
    """The connections that scopes have created in one thread of an executor."""

    connections: Connections = field(default_factory=dict)
    users: set[ConnectionScope] = field(default_factory=set)


# A thread removes an entry before it uses or closes its connections, so no other thread can reach them meanwhile.
_parked: dict[threading.Thread, _Parked] = {}
_lock = threading.Lock()
_inherited: list[_Parked] = []
_managed_anyio_threads: set[threading.Thread] = set()


class _Block(AbstractContextManager[None]):
    def __init__(self, steps: Iterator[None]) -> None:
        self._steps = steps

    def __enter__(self) -> None:
        next(self._steps)

    def __exit__(self, *_: object) -> None:
        next(self._steps, None)


def _around_user_code(steps: Callable[P, Iterator[None]]) -> Callable[P, _Block]:
    """Like ``contextmanager``, but hide the block's exception. contextlib assigns to it, which a frozen one rejects."""
    return lambda *args, **kwargs: _Block(steps(*args, **kwargs))


class ConnectionScope:
    """One call of a handler or a leader. It lasts until `close`, and until its tasks that use executors have ended."""

    def __init__(self) -> None:
        """Become the scope of the current context."""
        track_executors()
        self._owner = forks.Owner()
        self._of_test = _of_test.get({})
        self._has_ended = False
        self._tasks: set[asyncio.Task[Any]] = set()
        _current.set(self)

    @property
    def is_active(self) -> bool:
        return not self._has_ended or bool(self._tasks)

    def close(self) -> None:
        """Record the function's end. This does not block, and is safe in any thread."""
        self._has_ended = True
        _close_unused_soon()

    @_around_user_code
    def in_own_thread(self) -> Iterator[None]:
        """Surround a plain function, in a thread that works for nobody else."""
        with _registered(self._of_test):
            yield
        if self._owner.is_current:  # A forked child would end its parent's database session.
            _close_all(_find_connections())

    def prepare_call(self, has_one_thread: bool) -> AbstractContextManager[None] | None:
        """Return the context manager for a call that the current thread submits to an executor."""
        if not self._owner.is_current:
            return None
        task = asyncio.current_task() if "django" in sys.modules and asyncio._get_running_loop() else None
        if task is not None and task not in self._tasks:
            self._tasks.add(task)
            task.add_done_callback(self._forget_task)
        return self._in_executor(has_one_thread)

    def _forget_task(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not self.is_active:
            _close_unused_soon()

    @_around_user_code
    def in_anyio_thread(self, thread: threading.Thread) -> Iterator[None]:
        _managed_anyio_threads.add(thread)
        try:
            with self._in_executor(has_one_thread=False) if self._owner.is_current else nullcontext():
                yield
        finally:
            _managed_anyio_threads.discard(thread)

    @_around_user_code
    def _in_executor(self, has_one_thread: bool) -> Iterator[None]:
        _close_parked(_take_unused())  # A long term may start and end many executors.
        with _lock:
            parked = _parked.pop(threading.current_thread(), None) or _Parked()
        if threading.current_thread() in _managed_anyio_threads:
            superseded = parked.connections.keys() & _find_connections().keys()
            _close_all({alias: parked.connections.pop(alias) for alias in superseded})
        with _registered(parked.connections | self._of_test):
            before = _find_connections()
            if self not in parked.users:  # The database may have restarted since the last use.
                for connection in before.values():
                    _close_if_broken(connection)
            parked.users = {self, *(each for each in parked.users if has_one_thread and each.is_active)}
            were_closed = {alias for alias, each in before.items() if each.connection is None}
            yield
            if self._owner.is_current:
                _finish_call(parked, before, were_closed, has_one_thread)


def _finish_call(parked: _Parked, before: Connections, were_closed: set[str], has_one_thread: bool) -> None:
    """Park the connections that an executor's call has created, and close those that no later call needs."""
    found = _find_connections()
    for alias, connection in found.items():
        if alias not in before and not _is_permanent(connection):
            parked.connections[alias] = connection
            del _find_registry()[alias]
        if connection.errors_occurred:
            _close_if_broken(connection)
        if has_one_thread or not _is_idle(connection):
            continue
        with _logging_errors():
            if alias in parked.connections:
                if connection.settings_dict.get("OPTIONS", {}).get("pool"):
                    connection.close()
            elif alias in were_closed:  # Other code has created it, and could use it while the scope ends.
                connection.close_if_unusable_or_obsolete()
    if found:
        with _lock:
            _parked[threading.current_thread()] = parked
        _close_parked(_take_unused())  # A cancelled call outlasts its scope.


def manage_anyio_thread() -> AbstractContextManager[None]:
    """Treat a block in a worker thread of anyio like an executor's call. Elsewhere, or if nested, do nothing."""
    thread = threading.current_thread()
    is_unmanaged = type(thread).__module__.startswith("anyio.") and thread not in _managed_anyio_threads
    scope = _current.get() if is_unmanaged and asyncio._get_running_loop() is None else None
    return nullcontext() if scope is None else scope.in_anyio_thread(thread)


@_around_user_code
def share_transactions() -> Iterator[None]:
    """Let the scopes that start in this block work inside the caller's atomic blocks, such as those of a TestCase."""
    shared = {alias: each for alias, each in _find_connections().items() if each.in_atomic_block}
    with ExitStack() as stack:
        for connection in shared.values():
            connection.inc_thread_sharing()
            stack.callback(connection.dec_thread_sharing)
        stack.callback(_of_test.reset, _of_test.set(shared))
        yield


# ---- Django's registry -----------------------------------------------------------------------------------------


def _find_registry() -> Any:
    """Return ``django.db.connections``, or None if nothing has used it."""
    registry = getattr(sys.modules.get("django.db"), "connections", None)
    # The registry caches its settings at first use. Reading them earlier would configure Django, or raise.
    is_used = "settings" in getattr(registry, "__dict__", ())
    return registry if is_used and sys.modules["django"].VERSION >= (4, 1) else None


def _find_connections() -> Connections:
    """Return the connections of the current thread, whether open or not."""
    if (registry := _find_registry()) is not None:
        with _logging_errors():  # Another thread may be adding an alias.
            return {each.alias: each for each in registry.all(initialized_only=True)}
    return {}


@contextmanager
def _registered(connections: Connections) -> Iterator[None]:
    """Make ``connections`` those of the current thread for a block."""
    registry = _find_registry()
    displaced = _find_connections() if connections else {}
    for alias, connection in connections.items():
        registry[alias] = connection
    try:
        yield
    finally:
        for alias in connections:
            if alias in displaced:
                registry[alias] = displaced[alias]
            else:
                with suppress(AttributeError):  # The block has removed it.
                    del registry[alias]


# ---- closing ---------------------------------------------------------------------------------------------------


def _is_permanent(connection: Any) -> bool:
    """Return whether a connection is shared between threads, or holds a database that would vanish with it."""
    return bool(connection.allow_thread_sharing or (connection.vendor == "sqlite" and connection.is_in_memory_db()))


def _is_idle(connection: Any) -> bool:
    """Return whether a connection is open, outside a transaction, and may be closed."""
    in_transaction = connection.in_atomic_block or not connection.autocommit
    return connection.connection is not None and not in_transaction and not _is_permanent(connection)


@contextmanager
def _logging_errors() -> Iterator[None]:
    """Keep an error of the cleanup from replacing the outcome of the application's function."""
    try:
        yield
    except Exception as error:  # noqa: BLE001  each database backend has its own errors
        log.warning("could not clean up a database connection of Django: %r", error)


def _close_if_broken(connection: Any) -> None:
    with _logging_errors():
        if _is_idle(connection):
            if connection.is_usable():
                connection.errors_occurred = False
            else:
                connection.close()


def _close_all(connections: Connections) -> None:
    """Close connections that no thread is using. They may come from another thread."""
    for alias, connection in connections.items():
        with _logging_errors():
            if _is_permanent(connection):
                continue
            if connection.in_atomic_block:
                log.warning("an atomic block on database %r was never exited, so its writes are not committed", alias)
                continue
            connection.inc_thread_sharing()
            try:
                connection.close()
            finally:
                connection.dec_thread_sharing()


def _take_unused() -> list[_Parked]:
    """Remove and return the parked connections whose thread or whose scopes have ended."""
    if not _parked:
        return []
    with _lock:
        unused = [
            thread
            for thread, parked in _parked.items()
            if not thread.is_alive() or not any(each.is_active for each in parked.users)
        ]
        return [_parked.pop(thread) for thread in unused]


def _close_parked(unused: list[_Parked]) -> None:
    for parked in unused:
        _close_all(parked.connections)


def _close_unused_soon() -> None:
    """Close in a new thread. Django rejects that in an event loop, and an executor may be waiting for the pool."""
    if unused := [each for each in _take_unused() if each.connections]:
        with suppress(RuntimeError):  # The process is exiting.
            threading.Thread(target=_close_parked, args=(unused,), name="tenure-django", daemon=True).start()


def _prepare_call(has_one_thread: bool) -> AbstractContextManager[None] | None:
    scope = _current.get()
    return None if scope is None else scope.prepare_call(has_one_thread)


def _after_fork_in_child() -> None:
    global _lock
    _lock = threading.Lock()
    # The parent still uses these sockets, so they must be neither closed nor finalized.
    _inherited.extend(_parked.values())
    _parked.clear()


pass_to_thread_pools(_current)
surround_pool_calls(_prepare_call)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
