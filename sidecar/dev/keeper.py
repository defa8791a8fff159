"""Runs a command, and kills all its descendants when it exits or when ``tenure dev`` dies.

Run as ``python -I -S keeper.py <descriptor> <program> <arguments>``, in a new session. The keeper prints the command's
process id. The command reads from the descriptor, and writes all its output to the keeper's standard error. Each byte
of the keeper's standard input is a signal for the command's process group. The end of that input counts as SIGKILL.

On Linux the keeper adopts orphans, so it also finds those that have left the process group.
"""

import contextlib
import ctypes
import fcntl
import os
import select
import signal
import subprocess
import sys
import termios
from pathlib import Path

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
CANNOT_START = 127


def parent_of(pid: int) -> int:
    """Return the id of a process's parent, or 0 if it is unknown. Linux only."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    except (OSError, IndexError):
        return 0


def signal_group(group: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


def supervise(command: int, own_signals: int) -> int:
    """Forward signals until the command exits or must be killed. Return its exit status."""
    status = -int(signal.SIGKILL)
    stopping = False
    while True:
        for source in select.select([0, own_signals], [], [])[0]:
            (number,) = os.read(source, 1) or [signal.SIGKILL]
            if number == signal.SIGKILL:
                return status
            if number != signal.SIGCHLD:
                signal_group(command, number)
            if number == signal.SIGTERM:
                stopping = True
                signal_group(command, signal.SIGCONT)  # A frozen process cannot stop gracefully.
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == command:
                    status = os.waitstatus_to_exitcode(ended[1])
                    # A shell exits at once on SIGTERM, while the program behind it is still releasing its leases.
                    if not stopping:
                        return status
        except ChildProcessError:
            return status


def kill_children() -> bool:
    """Kill this process's children, which makes it the parent of theirs. Return True if there were any."""
    killed = []
    for pid in (int(path.name) for path in Path("/proc").glob("[0-9]*")):
        if parent_of(pid) == os.getpid():
            with contextlib.suppress(PermissionError):
                os.kill(pid, signal.SIGKILL)
                killed.append(pid)
    for pid in killed:
        os.waitpid(pid, 0)
    return bool(killed)


def start(command: list[str], source: int) -> subprocess.Popen[bytes]:
    """Start the command in its own process group, and in the foreground if ``source`` is a terminal."""
    if not os.isatty(source):
        return subprocess.Popen(command, stdin=source, stdout=2, start_new_session=True)
    # The keeper leads the session. If a wrapping shell did, its exit would send SIGHUP to the program behind it.
    fcntl.ioctl(source, termios.TIOCSCTTY, 0)

    def enter_foreground() -> None:
        previous = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
        os.tcsetpgrp(0, os.getpid())
        signal.signal(signal.SIGTTOU, previous)

    return subprocess.Popen(command, stdin=source, stdout=2, process_group=0, preexec_fn=enter_foreground)  # noqa: PLW1509  no threads


def main() -> int:
    if sys.platform == "linux":
        prctl = ctypes.CDLL(None).prctl
        prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        prctl(PR_SET_PDEATHSIG, signal.SIGCONT, 0, 0, 0)  # Even a frozen keeper must clean up.
    own_signals, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.set_wakeup_fd(wakeup)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    try:
        command = start(sys.argv[2:], int(sys.argv[1]))
    except OSError as error:
        sys.stderr.write(f"cannot start {sys.argv[2]}: {error.strerror}. Check the file, and its '#!' line.\n")
        return CANNOT_START
    try:
        os.write(1, b"%d\n" % command.pid)
        status = supervise(command.pid, own_signals)
    finally:
        signal_group(command.pid, signal.SIGKILL)
        while kill_children():
            pass
    return status if status >= 0 else 128 - status  # as a shell reports a signal


if __name__ == "__main__":
    sys.exit(main())
