"""The event loop of voters and relays, which keeps gRPC moving while the loop is busy.

gRPC's thread writes one byte to a socket for each event, and its callback reads only one. When events outnumber the
loop's iterations, that socket fills, and Linux blocks the thread until about 200 bytes are read. With long iterations,
no message would then arrive or leave for seconds, not even a renewal.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial
from typing import Any

import uvloop

# Enough to unblock the thread. With more, thousands of calls that end together would hold up Raft's heartbeats.
WAKEUPS_MAX = 256


class EventLoop(uvloop.Loop):
    def add_reader(self, fd: Any, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        if isinstance(callback, partial) and callback.func.__module__.startswith("grpc."):
            callback = partial(_read_wakeups, fd, callback)
        super().add_reader(fd, callback, *args)


def _read_wakeups(source: socket.socket, callback: Callable[..., object], *args: Any) -> None:
    """Call gRPC's callback for as long as its socket is readable, as later iterations would."""
    for _ in range(WAKEUPS_MAX):
        callback(*args)
        try:
            source.recv(1, socket.MSG_PEEK)
        except OSError:  # It is empty or closed.
            return
