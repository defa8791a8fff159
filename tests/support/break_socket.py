"""Freezes its parent, and breaks the parent's connections to a sidecar. It needs Linux.

The parent passes on its sockets, and the sidecar's process id as the argument. It cannot reconnect until SIGCONT.
"""

import os
import signal
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path


def is_frozen(pid: int) -> bool:
    with suppress(OSError):  # A thread may just have ended.
        return all("State:\tT" in each.read_text() for each in Path(f"/proc/{pid}/task").glob("*/status"))
    return False


def main() -> None:
    parent = os.getppid()
    os.kill(parent, signal.SIGSTOP)
    while os.getppid() == parent and not is_frozen(parent):
        os.sched_yield()
    broken = 0
    for number in [int(each.name) for each in Path("/proc/self/fd").iterdir()]:
        with suppress(OSError), socket.fromfd(number, socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            peer, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if peer == int(sys.argv[1]):
                connection.shutdown(socket.SHUT_RDWR)
                broken += 1
    print(broken, flush=True)


if __name__ == "__main__":
    main()
