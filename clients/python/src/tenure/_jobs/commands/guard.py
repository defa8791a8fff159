"""The guard process: starts one program, stops it by its deadline, and reports when all its descendants have exited.

The *owner* (``tenure lock``, ``tenure worker`` or an agent) runs it as
``python -I -S guard.py COMMANDS REPORTS OPTIONS DIRECTORY PROGRAM ARGUMENTS``.
COMMANDS and REPORTS are pipe descriptors. DIRECTORY, if not empty, is removed if the owner dies. OPTIONS is a list of:

* ``group``: give the program its own process group. Otherwise it stays in the terminal's group.
* ``tree``: track all descendants. Otherwise the guard tracks only the process group.
* ``keep``: if the program exits by itself, leave its descendants running.

The owner writes one command per line:

* ``until SECONDS``: the program may run until this time, on the clock of ``now``.
* ``signal NUMBER``: send this signal to the program.
* ``stop SECONDS``: send SIGTERM now, and SIGKILL after this delay.

The guard writes one report per line:

* ``started PID`` or ``failed REASON``.
* ``errno NUMBER``: the fork or the exec failed. After a failed exec, the status is 126 or 127, as in a shell.
* ``overdue``: the program reached its deadline and was killed.
* ``signalled``: the program was told to stop before it exited.
* ``ended STATUS``: the program exited.
* ``left PID COMMAND``: this process outlived the program, and is being killed.
* ``stuck PID COMMAND``: this process survived SIGKILL.
* ``gone``: all processes have exited.

Rules:

* The guard is a subreaper: orphaned descendants become its children, whatever their session or group. When it has no
  children left, all processes have exited and no zombies remain.
* If the command pipe closes, the owner is dead and the guard kills everything immediately. If the owner is suspended or
  hangs, the deadline takes effect.
* After a pause, the guard reads all pending commands before it checks the clock.
* When the program exits, its remaining descendants have ``SETTLE_S`` to exit too, unless it was stopped. They then get
  SIGTERM, and SIGKILL after ``LEFT_S``. A process may start cleanup commands after its SIGTERM. These get no SIGTERM
  while that process is alive.
* The guard shares no process group or descriptors with the program, so Ctrl-C, Ctrl-Z and full pipes cannot affect it.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import select
import signal
import sys
import time
from collections.abc import Callable, Collection
from typing import NamedTuple

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
POLL_S = 0.25  # Wake up regularly, because poll's timeout does not advance while the machine is suspended.
# Kill this long before the deadline, so that the kernel has terminated the program by the deadline.
MARGIN_S = 0.1
# A filter such as `exec > >(tee log)` ends only after the program has closed its pipe.
SETTLE_S = 0.5
LEFT_S = 3.0
STUCK_S = 3.0
REPORTED_MAX = 10
COMMAND_CHARS_MAX = 100
REAPED_MAX = 1_000
# Signals that stay blocked in the guard, so that it survives a Ctrl-C or stop signal meant for its owner.
BLOCKED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP)
NOT_EXECUTABLE = 126
NOT_FOUND = 127


def now() -> float:
    """Read the same clock as ``tenure.now``, which this script cannot import."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def adopt_orphans() -> bool:
    """Make orphaned descendants children of this process. Return False if the system does not support that."""
    if sys.platform != "linux" or not os.path.exists("/proc/self/stat"):
        return False
    return bool(ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0)


class ProcessInfo(NamedTuple):
    """A process's entry in /proc."""

    command: str
    group: int
    ended: bool  # True for a zombie.


def find_descendants(root: int, skip: Collection[int] = ()) -> dict[int, ProcessInfo]:
    """Return the descendants of a process by pid, skipping the subtrees in ``skip``. Linux only."""
    processes, children = read_processes()
    found = {}
    stack = [root]
    while stack:
        for pid in children.get(stack.pop(), ()):
            if pid not in skip:
                stack.append(pid)
                found[pid] = processes[pid]
    return found


def read_processes() -> tuple[dict[int, ProcessInfo], dict[int, list[int]]]:
    """Return all processes in /proc by pid, and the pids of each one's children."""
    children: dict[int, list[int]] = {}
    seen: dict[int, ProcessInfo] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:
            # The line is "PID (COMMAND) STATE PARENT GROUP ...", and COMMAND may contain parentheses.
            head, _, tail = file.read().rpartition(b")")
            state, parent, group, *_ = tail.split()
            children.setdefault(int(parent), []).append(int(name))
            command = head.partition(b"(")[2].decode(errors="replace")
            seen[int(name)] = ProcessInfo(command, int(group), ended=state in (b"Z", b"X"))
    return seen, children


def kill_processes(processes: dict[int, ProcessInfo], spared_group: int) -> None:
    """Kill the processes. Signal their groups first, which also reaches processes that are just being forked."""
    for group in {each.group for each in processes.values()} - {spared_group, os.getpgrp()}:
        send(-group, signal.SIGKILL)
    for pid, each in processes.items():
        if not each.ended:
            send(pid, signal.SIGKILL)


def describe_process(pid: int, command: str) -> str:
    """Format a process as "PID COMMAND", with its full command line if readable and without control characters."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as file:
        line = file.read(4 * COMMAND_CHARS_MAX).rstrip(b"\0")
        if line:
            command = line.replace(b"\0", b" ").decode(errors="replace")
    shown = "".join(letter if letter.isprintable() else "?" for letter in command)
    return f"{pid} {shown[:COMMAND_CHARS_MAX]}"


class Guard:
    """Supervises one program. The module docstring describes the protocol and the rules."""

    def __init__(self, commands: int, reports: int, options: Collection[str]) -> None:
        self._commands = commands
        self._reports = reports
        self._has_own_group = "group" in options
        self._keeps_background = "keep" in options
        self._tracks_tree = "tree" in options and adopt_orphans()
        self._program_pid = 0
        self._owners_group = os.getpgrp()
        self._until = float("inf")  # The owner's latest deadline.
        self._kill_at = float("inf")  # When all remaining processes get SIGKILL.
        self._status: int | None = None  # The program's exit status, once it has exited.
        self._signalled: set[int] = set()  # The descendants that have received SIGTERM.
        self._stopping = False
        self._settling_until: float | None = None  # Set while leftover processes may still exit by themselves.
        self._has_scanned = False
        self._stuck_reported = False
        self._childless = False
        self.ownerless = False
        # SIGCHLD writes a byte to this pipe, which wakes up the guard when a child exits.
        self._child_exit_pipe, end = os.pipe()
        os.set_blocking(self._child_exit_pipe, False)
        os.set_blocking(end, False)
        signal.set_wakeup_fd(end, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def start(self, program: str, arguments: list[str]) -> bool:
        """Start the program. Return False if its deadline has passed or the fork fails."""
        self._read_commands()
        if self.ownerless or self._stopping or now() >= self._until - MARGIN_S:
            self._report("failed its time was over before it could start")
            return False
        try:
            self._program_pid = fork_program(program, arguments, self._report, grouped=self._has_own_group)
        except OSError as error:
            self._report(f"errno {error.errno}")
            self._report(f"failed {error.strerror}")
            return False
        return True

    def watch(self) -> None:
        """Supervise until all processes have exited, or until the owner is dead and only stuck processes remain."""
        while True:
            self._reap()
            if self._is_finished():
                self._report("gone")
                return
            self._read_commands()
            self._enforce_deadlines()
            if self.ownerless and self._stuck_reported:
                return
            self._wait()

    # ---- event handling ------------------------------------------------------------------------------------------

    def _reap(self) -> None:
        """Collect the children that have exited, and report the program's status if it is among them."""
        try:
            # The limit lets the guard check its deadline even if processes fork faster than they are reaped.
            for _ in range(REAPED_MAX):
                pid, status = os.waitpid(-1, os.WNOHANG)
                if not pid:
                    return
                if pid == self._program_pid:
                    self._status = os.waitstatus_to_exitcode(status)
                    # A service manager signals every process of a unit, and so the guard too.
                    if self._stopping or signal.sigpending() & {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}:
                        self._report("signalled")
                    self._report(f"ended {self._status}")
                    if not self._stopping:
                        self._settling_until = now() + SETTLE_S
        except ChildProcessError:
            self._childless = True

    def _is_finished(self) -> bool:
        """Return whether the program has exited, and no descendant is left that the guard must wait for."""
        if self._status is None:
            return False
        may_leave_descendants = self._keeps_background and not self._stopping and not self.ownerless
        if may_leave_descendants:
            return True
        return self._childless if self._tracks_tree else not self._find_running()

    def _wait(self) -> None:
        """Sleep until a child exits, a command arrives or the next deadline is due, for at most ``POLL_S``."""
        next_s = min(self._until - MARGIN_S, self._kill_at) - now()
        timeout_s = min(POLL_S, next_s) if next_s > 0 else POLL_S
        # A closed pipe is always readable, and would end every wait at once.
        pipes = [self._child_exit_pipe] if self.ownerless else [self._child_exit_pipe, self._commands]
        readable(timeout_s, *pipes)
        with contextlib.suppress(BlockingIOError):
            os.read(self._child_exit_pipe, 4_096)

    def _read_commands(self) -> None:
        """Read and execute all pending commands from the owner."""
        received = b""
        while not self.ownerless and readable(0, self._commands):
            data = os.read(self._commands, 65_536)
            received += data
            self.ownerless = not data  # The pipe closes when the owner dies.
        for line in received.splitlines():
            command, _, value = line.decode().partition(" ")
            if command == "until":
                self._until = float(value)
            elif command == "signal":
                self._signal(int(value))
            elif command == "stop":
                self._stop(float(value))

    def _stop(self, within_s: float) -> None:
        self._stopping = True
        # The SIGTERM below reaches the program's whole process group. Record the group's members as signalled,
        # so that they do not get a second SIGTERM later.
        if self._tracks_tree and self._has_own_group and self._status is None:
            descendants = find_descendants(os.getpid())
            self._signalled |= {pid for pid, each in descendants.items() if each.group == self._program_pid}
        self._signal(signal.SIGTERM)
        self._kill_at = min(self._kill_at, now() + within_s)

    def _enforce_deadlines(self) -> None:
        """Kill everything if time is up or the owner is dead.

        Otherwise stop the processes that outlived the program.
        """
        moment = now()
        must_kill_now = self.ownerless or moment >= self._until - MARGIN_S
        if must_kill_now:
            is_being_killed = moment >= self._kill_at
            is_running = self._status is None
            if is_running and not is_being_killed:
                self._report("overdue")
            self._stopping = True
            self._kill_at = min(self._kill_at, moment)
        if self._settling_until is not None:
            if moment < self._settling_until and not self._stopping:
                return
            self._settling_until = None
            self._kill_at = min(self._kill_at, moment + LEFT_S)
            self._report_processes("left", self._find_running())
        if moment >= self._kill_at:
            self._kill_all(moment)
        elif self._status is not None:
            self._terminate_leftovers()

    def _terminate_leftovers(self) -> None:
        """Send SIGTERM to the descendants that outlived the program."""
        is_first_scan = not self._has_scanned
        self._has_scanned = True
        leftovers = self._find_running()
        targets = self._find_unsignalled(is_first_scan) if self._tracks_tree else leftovers.keys() - self._signalled
        self._signalled |= targets
        for pid in targets:
            send(pid, signal.SIGTERM)

        # A suspended process cannot handle SIGTERM. The first scan also resumes those that `_stop` has signalled.
        to_resume = (targets | leftovers.keys()) if is_first_scan else targets
        for pid in to_resume:
            send(pid, signal.SIGCONT)

    def _find_unsignalled(self, is_first_scan: bool) -> set[int]:
        """Return the processes that still need SIGTERM.

        A process that has received SIGTERM may start child processes to clean up. Those children get no SIGTERM while
        their parent is alive.
        """
        found = set(find_descendants(os.getpid(), skip=self._signalled))
        # Before the first scan, SIGTERM has gone at most to the program's own process group. Every descendant outside
        # that group still needs it, even if its parent was signalled.
        if is_first_scan:
            found |= {pid for pid, each in find_descendants(os.getpid()).items() if each.group != self._program_pid}
        return found

    def _kill_all(self, moment: float) -> None:
        """Send SIGKILL to all processes. Report once those that are still alive after ``STUCK_S``."""
        self._signal(signal.SIGKILL)
        if self._tracks_tree:
            kill_processes(find_descendants(os.getpid()), self._owners_group)
        if moment >= self._kill_at + STUCK_S and not self._stuck_reported:
            self._stuck_reported = True
            self._report_processes("stuck", self._find_running() or {self._program_pid: "and what it has started"})

    # ---- helpers -------------------------------------------------------------------------------------------------

    def _find_running(self) -> dict[int, str]:
        """Return the running descendants by pid. Without ``tree``, one entry stands for the whole process group."""
        if self._tracks_tree:
            return {pid: each.command for pid, each in find_descendants(os.getpid()).items() if not each.ended}
        if not self._has_own_group:
            return {}
        try:
            os.killpg(self._program_pid, 0)  # Signal 0 only tests whether the group exists.
        except OSError:  # The group no longer exists, or contains only zombies.
            return {}
        return {-self._program_pid: "its process group"}  # A negative pid addresses a group.

    def _signal(self, number: int) -> None:
        """Signal the program, or its process group if it has its own."""
        if not self._program_pid:
            return
        is_running = self._status is None
        tracks_only_group = self._has_own_group and not self._tracks_tree
        # Once the program has exited, another process may reuse its pid. The group is then signalled only if the guard
        # has no other way to reach the descendants.
        if is_running or tracks_only_group:
            send(-self._program_pid if self._has_own_group else self._program_pid, number)

    def _report_processes(self, report: str, processes: dict[int, str]) -> None:
        for pid, command in list(processes.items())[:REPORTED_MAX]:
            self._report(f"{report} {describe_process(pid, command)}")

    def _report(self, line: str) -> None:
        with contextlib.suppress(OSError):  # The write fails if the owner is dead.
            os.write(self._reports, f"{line}\n".encode())


def readable(within_s: float, *descriptors: int) -> bool:
    """Wait up to ``within_s`` seconds, and return True if a descriptor is readable or its writer has closed it."""
    poll = select.poll()  # Use poll(), because select() supports only descriptors below 1,024.
    for each in descriptors:
        poll.register(each, select.POLLIN)
    return bool(poll.poll(within_s * 1_000))


def send(pid: int, number: int) -> None:
    """Send a signal, ignoring a process that has exited or belongs to another user."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def fork_program(program: str, arguments: list[str], report: Callable[[str], None], *, grouped: bool) -> int:
    """Start the program in a child process and return its pid. On Linux, the program dies if the guard does."""
    guard_pid = os.getpid()
    early_signals = signal.sigpending()
    pid = os.fork()
    if pid:
        if grouped:
            # The call fails if the child has already called exec. By then the child has set the group itself.
            with contextlib.suppress(OSError):
                os.setpgid(pid, pid)
        return pid
    # Only the child gets here. It either becomes the program or exits.
    status = NOT_EXECUTABLE
    try:
        if grouped:
            os.setpgid(0, 0)
        if sys.platform == "linux":
            ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        # If the guard died before the prctl call, the kernel will never send the SIGKILL, so exit now.
        if os.getppid() != guard_pid:
            os._exit(status)
        # The guard may hang or die right after the fork. The owner then needs this pid to kill the process group.
        report(f"started {os.getpid()}")
        restore_default_signals()
        # A signal that the terminal sent before the fork, such as Ctrl-C, did not reach this process. Deliver it now.
        if not grouped:
            for number in early_signals:
                os.kill(os.getpid(), number)
        execute(program, arguments)
    except OSError as error:
        report(f"errno {error.errno}")
        os.write(2, f"tenure: {program}: {error.strerror}\n".encode())
        status = NOT_FOUND if error.errno == errno.ENOENT else NOT_EXECUTABLE
    finally:
        os._exit(status)


def restore_default_signals() -> None:
    """Undo how Python and the guard treat signals, so that the program does not inherit those settings."""
    ignored_by_python = (signal.SIGPIPE, signal.SIGXFSZ)
    for number in ignored_by_python:
        signal.signal(number, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, BLOCKED_SIGNALS)


def execute(program: str, arguments: list[str]) -> None:
    try:
        os.execvp(program, [program, *arguments])
    except OSError as error:
        is_path_of_script = error.errno == errno.ENOEXEC and "/" in program
        if not is_path_of_script:
            raise
        os.execv("/bin/sh", ["/bin/sh", program, *arguments])  # Like a shell, run a script without #! through sh.


def detach() -> None:
    """Leave the program's process group and close the shared streams, so that readers do not wait for the guard."""
    os.setpgid(0, 0)
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in (0, 1, 2):
        os.dup2(nothing, number)
    os.chdir("/")


def main() -> None:
    commands, reports, options, directory, program, *arguments = sys.argv[1:]
    guard = Guard(int(commands), int(reports), options.split(","))
    for number in (int(commands), int(reports)):
        os.set_inheritable(number, False)
    if guard.start(program, arguments):
        detach()
        guard.watch()
    if guard.ownerless and directory:
        import shutil

        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
