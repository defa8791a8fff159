"""Chooses ports for the cluster outside the kernel's ephemeral port range.

A killed node must find its port free when it restarts. In the meantime, the kernel could have assigned an ephemeral
port to any outgoing connection on the machine.
"""

from __future__ import annotations

import atexit
import random
import socket
import sys
from collections import deque
from pathlib import Path

FIRST_PORT = 10_240
LAST_PORT = 32_767
TRIES_MAX = 200
KEPT_MAX = 200
# One bound socket for each port that ``free_ports`` has returned. The socket reserves the port, so that no other
# cluster on this machine picks it. The process that was given the port can still listen on it, because the reserving
# socket never listens and both sockets set SO_REUSEADDR.
_kept: deque[socket.socket] = deque()


def bind() -> socket.socket:
    """Return a socket that is bound to a free loopback port but is not listening."""
    for _ in range(TRIES_MAX):
        sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            sock.bind(("127.0.0.1", _candidate()))
        except OSError:
            sock.close()
        else:
            # Set SO_REUSEADDR only after bind. Otherwise bind would succeed on a port that another process has
            # reserved.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            return sock
    raise RuntimeError(f"no free port found between {FIRST_PORT} and {LAST_PORT} in {TRIES_MAX} tries")


def free_ports(count: int) -> list[int]:
    """Return ``count`` free ports. On Linux, they stay reserved until this process exits or reserves many more."""
    sockets = [bind() for _ in range(count)]
    ports = [sock.getsockname()[1] for sock in sockets]
    _kept.extend(sockets)
    # Only Linux lets a node bind a port while the reserving socket is open.
    kept_max = max(KEPT_MAX, count) if sys.platform == "linux" else 0
    while len(_kept) > kept_max:
        _kept.popleft().close()
    return ports


@atexit.register
def _release_ports() -> None:
    while _kept:
        _kept.pop().close()


def _candidate() -> int:
    """Return a random port outside the ephemeral range."""
    first, last = _ephemeral_range()
    while True:
        port = random.randint(FIRST_PORT, LAST_PORT)
        if not first <= port <= last:
            return port


def _ephemeral_range() -> tuple[int, int]:
    """Return the port range for outgoing connections. Read it from /proc on Linux, else assume the IANA range."""
    try:
        text = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text()
    except OSError:
        return 49_152, 65_535
    first, last = (int(word) for word in text.split())
    covers_all_candidates = first <= FIRST_PORT and last >= LAST_PORT
    if covers_all_candidates:
        return 0, 0  # The range cannot be avoided, so report it as empty.
    return first, last
