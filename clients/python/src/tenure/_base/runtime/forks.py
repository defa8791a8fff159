"""Keeps clients safe when the process forks.

A client belongs to the process that opened it. In a forked child, any use of an inherited client or lease raises
``ClientForkedError`` at once, and an inherited lease is not valid.

A child can open its own clients only if the parent had none open at the fork. gRPC's threads do not survive a fork and
cannot be restarted, so a new channel would hang. When all clients are closed, gRPC shuts down and can start again in
the child. A fork waits for gRPC's threads to exit, because the child would otherwise inherit locks that stay locked.

The child closes its copies of the connections to sidecars. Otherwise they would stay open when the parent dies, and the
sidecar would not notice the death until the TTL ran out.

gRPC writes to its socket when a call is cancelled or garbage collected, and its threads are gone in the child. The
child therefore never collects inherited calls, channels, or the tasks that use them. Each user event loop also gets a
new selector in the child, because the child would otherwise consume events that the parent is waiting for.

gRPC's own fork support starts threads in the child that read from the parent's connections and crash. The client
disables that support, unless ``GRPC_ENABLE_FORK_SUPPORT`` is set or the application has already used gRPC.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import threading
import time
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Final

import grpc

from tenure._base.errors import ClientForkedError, ConnectError
from tenure._base.runtime.host_process.forked_child import close_connections, detach_from_parent, endpoint_of

FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"

# Name prefixes of gRPC's threads.
GRPC_THREAD_PREFIXES = ("event_engine", "grpc_", "lifeguard", "timer_manager", "default-execut", "resolver-execut")
# How long a fork waits for those threads to exit, and how often it polls.
GRPC_EXIT_TIMEOUT_S = 1.0
POLL_S = 0.002

_generation = 0  # the number of forks between the first process and this one
_initialized = False
_used = False  # True while gRPC's threads may be running
# True if gRPC's threads kept running after all clients had closed, which means that another library uses gRPC too.
_grpc_shared = False
_inherited_after_use = False
_wire_objects: Final[weakref.WeakSet[object]] = weakref.WeakSet()
_tasks: Final[weakref.WeakSet[asyncio.Task[object]]] = weakref.WeakSet()
# Maps each user event loop to the id of its thread.
_loops: Final[weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, int]] = weakref.WeakKeyDictionary()
# The remote ends of connections to sidecars.
_endpoints: Final[set[object]] = set()
# The open objects that use gRPC.
clients: Final[weakref.WeakSet[object]] = weakref.WeakSet()


class Owner:
    """Records which process created an object."""

    def __init__(self) -> None:
        self._generation = _generation

    @property
    def is_current(self) -> bool:
        """True in the process that created the object, and False in a forked child."""
        return self._generation == _generation

    def check(self) -> None:
        if self._generation != _generation:
            raise ClientForkedError(
                "this client was opened before the process forked, and belongs to the parent; "
                "open one in the child after the parent has closed its own, or start workers with spawn",
                reason="CLIENT_FORKED",
            )


def mark_used() -> None:
    """Prepare gRPC for use. Raise ClientForkedError or ConnectError if gRPC cannot work in this process."""
    global _used, _grpc_shared
    if _inherited_after_use:
        raise ClientForkedError(
            "this process was forked from one that had a tenure client open, and gRPC does not work in such a child; "
            "fork before the first client is opened or after the last is closed (Celery: connect in "
            "worker_process_init), or start workers with spawn",
            reason="CLIENT_FORKED",
        )
    _reject_green_threads()
    _used = True
    _grpc_shared = False
    _initialize_grpc()


def _reject_green_threads() -> None:
    """Reject gevent and eventlet. With green threads, the first wait in gRPC or in the client would hang forever."""
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    by_gevent = gevent is not None and any(map(gevent.is_module_patched, ("threading", "selectors", "queue")))
    by_eventlet = eventlet is not None and any(map(eventlet.is_monkey_patched, ("thread", "select")))
    if by_gevent or by_eventlet:
        raise ConnectError(
            f"{'gevent' if by_gevent else 'eventlet'} has replaced the threads of this process, and gRPC needs real "
            "ones: use workers with threads or processes, such as gunicorn -k gthread or celery -P threads",
            reason="GREEN_THREADS",
        )


def _initialize_grpc() -> None:
    """Initialize gRPC without fork support. gRPC reads that setting when its first channel is created."""
    global _initialized
    if not _initialized and FORK_SUPPORT not in os.environ:
        os.environ[FORK_SUPPORT] = "0"
        try:
            # This channel never connects. The variable is removed afterwards, so that subprocesses do not inherit it.
            grpc.insecure_channel("unix:/not/used").close()
        finally:
            del os.environ[FORK_SUPPORT]
    _initialized = True


def keep_from_child(
    *,
    wire_object: object | None = None,
    task: asyncio.Task[object] | None = None,
    loop: asyncio.AbstractEventLoop | None = None,
) -> None:
    """Register objects that need protection in a forked child.

    The child never collects ``wire_object`` (a gRPC call or channel), never runs or cancels ``task``, and gives the
    user's ``loop`` a new selector.
    """
    if wire_object is not None:
        _wire_objects.add(wire_object)
    if task is not None:
        _tasks.add(task)
    if loop is not None:
        _loops[loop] = threading.get_ident()


def close_in_child(peer_name: object) -> None:
    """Have forked children close their connections to a sidecar. ``peer_name`` is a result of ``getpeername``."""
    _endpoints.add(endpoint_of(peer_name))


def _before_fork() -> None:
    """Let gRPC shut down if all clients are closed. gRPC stops only when its last object is garbage collected."""
    global _used, _grpc_shared
    can_grpc_stop = _used and not clients and not _grpc_shared
    if not can_grpc_stop:
        return
    gc.collect()
    if _wire_objects:
        return
    give_up_at = time.monotonic() + GRPC_EXIT_TIMEOUT_S
    while _grpc_running() and time.monotonic() < give_up_at:
        time.sleep(POLL_S)
    # Threads that still run belong to another library, so later forks do not wait for them again.
    _used = _grpc_shared = _grpc_running()


def _grpc_running() -> bool:
    """Return whether any gRPC thread is running. Always False outside Linux."""
    for thread in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # the thread has just exited
            if thread.read_text().startswith(GRPC_THREAD_PREFIXES):
                return True
    return False


def _after_fork_in_child() -> None:
    global _generation, _inherited_after_use
    _generation += 1
    _inherited_after_use = _inherited_after_use or _used
    if _used:
        close_connections(_endpoints)
    detach_from_parent(dict(_loops), list(_tasks), list(_wire_objects))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
