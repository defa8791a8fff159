"""Executes a program so that it cannot outlive the process that started it.

Run as ``python -I -S child.py <pid of the parent> <program> <arguments>``. On Linux, the kernel kills this process when
its parent dies for any reason, even after ``exec``. On other systems, the child is only stopped if the parent shuts
down gracefully. This is a separate script because ``preexec_fn`` would fork a process that has gRPC threads.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1


def main() -> None:
    parent = int(sys.argv[1])
    program = sys.argv[2]
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # The parent died before prctl took effect.
        sys.exit(1)
    os.execv(program, sys.argv[2:])


if __name__ == "__main__":
    main()
