"""The technique ``forks``: keeps a forked child away from its parent's connections and event loops."""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import socket
import stat
import sys
import threading
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from tenure._base.runtime.host_process.techniques import enabled


def detach_from_parent(
    loops: Mapping[asyncio.AbstractEventLoop, int], tasks: Iterable[asyncio.Task[Any]], grpc_objects: Iterable[object]
) -> None:
    """Keep a forked child from using its parent's sockets. ``loops`` maps each event loop to the id of its thread."""
    if not enabled("forks"):
        return
    for loop, thread_id in loops.items():
        _replace_selector(loop)
        # Reinitialize libuv only for the loop of the thread that forked. Another thread may have been inside libuv
        # during the fork, which leaves its loop in an inconsistent state.
        if thread_id == threading.get_ident() and loop.is_running():
            _fork_uvloop(loop)
    unregister = getattr(asyncio.tasks, "_unregister_task", None)
    for task in tasks:
        _never_collect(task)
        if unregister is not None:
            # Hide the parent's task from asyncio. Otherwise `asyncio.run` would cancel that task when it returns in the
            # child.
            unregister(task)
    for each in grpc_objects:
        _never_collect(each)


def endpoint_of(peer_name: object) -> object:
    """Return a comparable form of a socket address. gRPC reaches IPv4 addresses through IPv6 sockets."""
    if not isinstance(peer_name, tuple):
        return peer_name
    host, port, *_ = peer_name
    return host.removeprefix("::ffff:"), port


def close_connections(endpoints: Container[object]) -> None:
    """Close a forked child's copies of the connections to ``endpoints``. The parent's copies are not affected.

    gRPC does not reveal its file descriptors, so this function examines all of them. Each match is replaced with
    /dev/null, so that its number is not reused while gRPC still refers to it.
    """
    if not enabled("forks"):
        return
    # With a default timeout, wrapping a descriptor would make it non-blocking, for the parent too.
    default_timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    with suppress(OSError), Path(os.devnull).open("r+b", buffering=0) as null:
        for entry in list(Path("/proc/self/fd" if sys.platform == "linux" else "/dev/fd").iterdir()):
            if _remote_endpoint(int(entry.name)) in endpoints:
                os.dup2(null.fileno(), int(entry.name), inheritable=False)
    socket.setdefaulttimeout(default_timeout)


def _remote_endpoint(descriptor: int) -> object:
    """Return the endpoint that a file descriptor is connected to, or None if it is not a connected socket."""
    with suppress(OSError):
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            with socket.socket(fileno=os.dup(descriptor)) as copy:
                if copy.family in (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6):
                    return endpoint_of(copy.getpeername())
    return None


def _replace_selector(loop: Any) -> None:
    """Give the loop a new selector in a forked child.

    A child runs the loop once more when it closes the loop. With the inherited selector, the child would consume events
    that the parent is waiting for.
    """
    if not isinstance(loop, asyncio.SelectorEventLoop) or getattr(loop, "_selector", None) is None:
        return
    loop._selector = type(loop._selector)()  # type: ignore[attr-defined]
    # The socket pair that wakes the loop is shared with the parent too. Signals must then write to the new one.
    loop._close_self_pipe()  # type: ignore[attr-defined]
    loop._make_self_pipe()  # type: ignore[attr-defined]
    if getattr(loop, "_signal_handlers", None):
        signal.set_wakeup_fd(loop._csock.fileno())  # type: ignore[attr-defined]


def _fork_uvloop(loop: object) -> None:
    """Call libuv's ``uv_loop_fork``, which uvloop calls only for its own subprocesses."""
    uvloop = sys.modules.get("uvloop.loop")
    if uvloop is None or not isinstance(loop, uvloop.Loop):
        return
    with suppress(AttributeError, OSError):  # some builds hide the function
        pointer_of = ctypes.pythonapi["PyCapsule_GetPointer"]
        pointer_of.restype = ctypes.c_void_p
        pointer = pointer_of(ctypes.py_object(uvloop.libuv_get_loop_t_ptr(loop)), None)
        ctypes.PyDLL(uvloop.__file__).uv_loop_fork(ctypes.c_void_p(pointer))


def _never_collect(thing: object) -> None:
    """Add a reference that is never dropped, not even at interpreter shutdown."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))
