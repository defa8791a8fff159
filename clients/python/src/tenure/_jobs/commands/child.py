"""Runs a user's program and tracks it until the program and all its descendants have exited.

Rules:

* A separate guard process (guard.py) starts and stops the program. The guard enforces the deadline even if this process
  is suspended, hangs or is killed. The program never runs without a guard.
* The program's descendants may keep working after it exits. Use ``wait_descendants`` to wait for them too.
* If the guard is killed, the kernel kills the program, and this process kills the remaining descendants.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar

from tenure._base.clock import to_system_clock
from tenure._jobs.commands import guard

GUARD_SCRIPT = str(Path(guard.__file__))
# A copy of the environment at startup, which programs inherit. os.environ is not used directly, because the client
# library briefly changes it for gRPC when it first connects.
INITIAL_ENVIRONMENT = dict(os.environ)
# True if a guard can find all descendants of its program. Otherwise it can only signal the process group.
WHOLE_TREE = sys.platform == "linux"
DEADLINE_UPDATE_S = 0.25  # How often a renewed deadline is passed to the guard.
# If a guard is this many seconds late in stopping its program, the guard is considered hung and is killed.
GUARD_SLACK_S = 5.0
POLL_S = 0.01


class NotStarted(Exception):
    """The program could not be started, so no process is running."""


class GuardedChild:
    """A program that runs under a guard. The constructor starts it.

    Use it as an asynchronous context manager, which kills any remaining processes on exit.
    """

    # The pids of this process's running guards.
    _guards: ClassVar[set[int]] = set()
    _adopts: ClassVar[bool] = False

    def __init__(
        self,
        command: Sequence[str],
        variables: Mapping[str, str],
        safe_until: Callable[[], float],
        *,
        with_terminal: bool = False,
        keep_background: bool = False,
        directory: str = "",
        stdin: int | None = None,
        stdout: int | None = None,
        stderr: int | None = None,
        text: bool = False,
        cwd: str | os.PathLike[str] | None = None,
        inherited: Mapping[str, str] = INITIAL_ENVIRONMENT,
    ) -> None:
        """Start the guard and the program. Raise NotStarted on failure.

        * ``variables`` are added to ``inherited``, by default the environment that this process started with.
        * ``safe_until`` returns the program's deadline, on the clock of ``tenure.now``. It is called repeatedly.
        * ``with_terminal`` keeps the program in the foreground process group. The program can then read the terminal
          and receive Ctrl-C.
        * ``directory`` is removed by the guard if this process dies.
        """
        self._loop = asyncio.get_running_loop()
        self._safe_until = safe_until
        self.sent_deadline = float("nan")  # It equals no deadline, so the first one is always sent.
        self._keeps_background = keep_background
        self.pid = 0
        self.errno = 0  # Set if the fork or the exec has failed.
        self._why_not_started = ""
        self._status: asyncio.Future[int] = self._loop.create_future()
        self._over: asyncio.Future[None] = self._loop.create_future()  # See `wait_descendants`.
        self._gone: asyncio.Future[None] = self._loop.create_future()  # See `wait_until_gone`.
        self._all_ended = False  # True once the guard has reported that no process is left.
        self._partial_line = b""
        self._ending: asyncio.Task[None] | None = None
        # True if the guard killed the program because this process did not stop it before the deadline.
        self.overdue = False
        self.was_signalled = False  # True if it was told to stop before it exited, so that its status proves nothing.
        # Processes, as "PID COMMAND", that outlived the program (``left``) or survived SIGKILL (``stuck``).
        self.left: list[str] = []
        self.stuck: list[str] = []

        # Put the deadline into the pipe first, so that the guard knows it before it starts the program.
        commands_read, self.commands = os.pipe()
        self._reports, reports_write = os.pipe()
        os.set_blocking(self.commands, False)
        self._send_deadline()  # This also starts ``_timer``, which sends the next one.
        flags = {"tree": WHOLE_TREE, "group": not with_terminal, "keep": keep_background}
        options = [name for name, is_set in flags.items() if is_set]
        # Block signals while the guard starts, so that a signal meant for this process cannot kill it.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, guard.BLOCKED_SIGNALS)
        try:
            self._guard = subprocess.Popen(
                [sys.executable, "-I", "-S", GUARD_SCRIPT, str(commands_read), str(reports_write), ",".join(options),
                 directory, *command],
                env={**inherited, **variables}, stdin=stdin, stdout=stdout, stderr=stderr, text=text, cwd=cwd,
                pass_fds=(commands_read, reports_write),
            )  # fmt: skip
        except Exception as error:
            self._timer.cancel()
            os.close(self.commands)
            os.close(self._reports)
            raise NotStarted(f"{sys.executable}: {getattr(error, 'strerror', error)}") from error
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            os.close(commands_read)
            os.close(reports_write)
        self._guards.add(self._guard.pid)
        self._loop.add_reader(self._reports, self._read_reports)

    @classmethod
    def adopt_orphans(cls) -> None:
        """Adopt the descendants of killed guards, and let the kernel reap all zombies.

        Call this only in a process that does nothing but run programs. It also works as process 1 of a container.
        """
        cls._adopts = guard.adopt_orphans()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)

    # ---- public methods ------------------------------------------------------------------------------------------

    async def wait(self) -> int:
        """Wait for the program to exit, and return its status as ``subprocess`` would. May raise NotStarted."""
        await asyncio.wait({self._status})
        if self._why_not_started:
            raise NotStarted(self._why_not_started)
        return self._status.result()

    async def wait_descendants(self) -> None:
        """Wait until all descendants have exited too, or until the survivors are listed in ``stuck``."""
        await asyncio.wait({self._over})

    async def wait_until_gone(self) -> None:
        """Wait until all processes have exited, including stuck ones, however long that takes."""
        await asyncio.wait({self._gone})

    def communicate(self, data: Any) -> tuple[Any, Any]:
        """Serve the program's pipes as ``Popen.communicate`` does. This blocks, so call it in another thread."""
        return self._guard.communicate(data)

    def send(self, number: signal.Signals) -> None:
        self._send_command(f"signal {int(number)}")

    @property
    def guard_pid(self) -> int:
        return self._guard.pid

    def stop(self, within_s: float) -> None:
        """Send SIGTERM now and SIGKILL after ``within_s``. If called repeatedly, the earliest deadline applies."""
        self._send_command(f"stop {max(within_s, 0.0):.3f}")
        self._loop.call_later(within_s + guard.STUCK_S + GUARD_SLACK_S, self._kill_hung_guard)

    def abandon(self) -> None:
        """Stop waiting for processes that SIGKILL has not ended yet. The guard keeps trying."""
        if self._over.done():
            return
        if not self.stuck:
            self.stuck = list(self.left) or ["processes that it started"]
        self._wake_waiters()

    async def __aenter__(self) -> GuardedChild:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Kill any remaining processes and wait for them. A cancellation is re-raised only after the wait."""
        if not self._over.done():
            self.stop(within_s=0)
        cancelled: asyncio.CancelledError | None = None
        while not self._over.done():
            try:
                await self.wait_descendants()
            except asyncio.CancelledError as again:
                cancelled = again
        self._timer.cancel()
        if cancelled is not None:
            raise cancelled

    # ---- communication with the guard ----------------------------------------------------------------------------

    def _send_command(self, line: str) -> None:
        # The write fails if the guard has exited, or if it is suspended and its pipe is full.
        with contextlib.suppress(OSError):
            os.write(self.commands, f"{line}\n".encode())

    def _send_deadline(self) -> None:
        """Pass the deadline to the guard if it has changed, and schedule the next check."""
        until = self._safe_until()
        if until != self.sent_deadline:
            self.sent_deadline = until
            self._send_command(f"until {to_system_clock(until):.6f}")
        self._timer = self._loop.call_later(DEADLINE_UPDATE_S, self._send_deadline)

    def _read_reports(self) -> None:
        """Apply the complete lines that the guard has written. guard.py lists the reports."""
        data = os.read(self._reports, 65_536)
        if not data:  # The guard has closed its pipe.
            self._loop.remove_reader(self._reports)
            self._ending = self._loop.create_task(self._clean_up_after_guard())
            return
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        for line in lines:
            self._apply_report(line.decode(errors="replace"))

    def _apply_report(self, line: str) -> None:
        report, _, argument = line.partition(" ")
        if report == "started":
            self.pid = int(argument)
        elif report == "failed":
            self._why_not_started = argument
            self._all_ended = True
        elif report == "errno":
            self.errno = int(argument)
        elif report == "ended" and not self._status.done():
            self._status.set_result(int(argument))
        elif report == "overdue":
            self.overdue = True
        elif report == "signalled":
            self.was_signalled = True
        elif report == "gone":
            self._all_ended = True
        elif report == "left":
            self.left.append(argument)
        elif report == "stuck":
            self.stuck.append(argument)
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        """Let `wait` and `wait_descendants` return. A program without a reported status counts as killed."""
        if not self._status.done():
            self._status.set_result(-signal.SIGKILL)
        if not self._over.done():
            self._over.set_result(None)

    async def _clean_up_after_guard(self) -> None:
        """Clean up after the guard has closed its pipe, and kill the processes that it has left behind."""
        self._timer.cancel()
        os.close(self._reports)
        os.close(self.commands)
        # Forget the closed descriptor. Otherwise a later command could go to another file that reuses its number.
        self.commands = -1
        while self._guard.poll() is None:  # noqa: ASYNC110  Its pipes have closed, so it is about to exit.
            await asyncio.sleep(POLL_S)
        self._guards.discard(self._guard.pid)
        if not self._all_ended:
            await self._kill_orphans()
        self._wake_waiters()
        # If a stuck process has outlived the guard, nothing will report its exit, and `wait_until_gone` keeps waiting.
        has_survivors = bool(self.stuck) and not self._all_ended
        if not has_survivors:
            self._gone.set_result(None)

    def _kill_hung_guard(self) -> None:
        if not self._over.done():
            self._guard.kill()

    async def _kill_orphans(self) -> None:
        """Kill the program's remaining processes after the guard was killed."""
        if self.pid:
            # A negative pid addresses the process group.
            guard.send(-self.pid, signal.SIGKILL)
        give_up_at = time.monotonic() + guard.STUCK_S
        # Descendants outside that group can be found only if this process adopts orphans.
        while self._adopts and not self._keeps_background:
            strays = guard.find_descendants(os.getpid(), skip=self._guards)
            guard.kill_processes(strays, spared_group=os.getpgrp())
            running = {pid: each.command for pid, each in strays.items() if not each.ended}
            if not running:
                return
            if time.monotonic() > give_up_at:
                self.stuck += [guard.describe_process(pid, command) for pid, command in running.items()]
                return
            await asyncio.sleep(POLL_S)
