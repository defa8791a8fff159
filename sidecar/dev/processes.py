"""Runs a child process in its own session, logs its output to a file, and cleans up its descendants."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from sidecar.dev.keeper import parent_of

CHILD = str(Path(__file__).with_name("child.py"))
# An environment variable that marks a child and all its descendants, so that they can be found and killed.
MARK = "STARTED_BY"
ROUNDS_MAX = 20
ROUND_S = 0.01
LOG_TAIL_BYTES = 16_384


class Process:
    """A restartable child process. ``on_end`` is called at each exit. Signals go to its whole process group."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        on_end: Callable[[Process], None] = lambda _: None,
        folder: Path | None = None,
    ) -> None:
        self.name = name
        self.started_at = 0.0  # Seconds, on the event loop's clock.
        # True if the process was stopped on purpose. Any other exit is a failure.
        self.killed = False
        self._command = list(command)
        self._environment = dict(environment)
        self._log = log
        self._log_start = 0
        self._on_end = on_end
        self._folder = folder
        self._process: asyncio.subprocess.Process | None = None
        self._reaper: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int:
        return self._process.pid if self._process else 0

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    @property
    def exit_status(self) -> int | None:
        return self._process.returncode if self._process else None

    async def start(self) -> None:
        assert not self.running, f"{self.name} is running"
        mark = uuid.uuid4().hex
        with contextlib.suppress(OSError):
            self._log_start = self._log.stat().st_size
        self._process = await self.spawn(self._command, {**base_environment(), **self._environment, MARK: mark})
        loop = asyncio.get_running_loop()
        self.started_at = loop.time()
        self.killed = False
        self._reaper = loop.create_task(self._reap(self._process, mark))

    async def spawn(self, command: Sequence[str], environment: Mapping[str, str]) -> asyncio.subprocess.Process:
        """Create the process for ``start``."""
        with self._log.open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *tie_to_parent(command),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                cwd=self._folder,
                start_new_session=True,  # Ctrl-C in the terminal must reach only the supervisor.
            )

    def includes(self, pid: int) -> bool:
        """Return whether ``pid`` is this process or, on Linux, one of its descendants."""
        while pid and self._process:
            if pid == self._process.pid:
                return True
            pid = parent_of(pid)
        return False

    async def _reap(self, process: asyncio.subprocess.Process, mark: str) -> None:
        """Wait for the process to exit, kill its descendants, and call ``on_end``."""
        await process.wait()
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)  # Kill the rest of its process group.
        for _ in range(ROUNDS_MAX):  # Repeat, because descendants may fork while they are being killed.
            # Descendants inherit the mark in their environment, even if they have left the process group.
            if not kill_marked(f"{MARK}={mark}".encode()):
                break
            await asyncio.sleep(ROUND_S)
        self._on_end(self)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process group, unless the process has exited."""
        if self.running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, number)

    async def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.killed = True
        self.signal(signal.SIGKILL)
        if self._process:
            await self._process.wait()

    async def until_ended(self) -> None:
        """Wait until the process has exited, and its descendants have been killed."""
        if self._reaper:
            await asyncio.shield(self._reaper)

    async def stop(self, grace_s: float) -> bool:
        """Send SIGTERM. If the process has not exited within ``grace_s`` seconds, kill it and return False."""
        if not self.running:
            return True
        # Mark the exit as intended, so that it is not reported as a failure.
        self.killed = True
        self.signal(signal.SIGTERM)
        try:
            assert self._process is not None
            await asyncio.wait_for(self._process.wait(), grace_s)
        except TimeoutError:
            await self.kill()
            return False
        return True

    def log_tail(self, lines: int = 5, *, since_start: bool = False) -> str:
        """Return the last lines of the process's output. ``since_start`` omits those from before a restart."""
        with contextlib.suppress(OSError), self._log.open("rb") as log:
            size = log.seek(0, os.SEEK_END)
            log.seek(max(self._log_start if since_start else 0, size - LOG_TAIL_BYTES))
            return "\n".join(log.read().decode(errors="replace").splitlines()[-lines:])
        return ""


def kill_marked(mark: bytes) -> bool:
    """Kill all processes with ``mark`` in their environment, and return True if there were any. Linux only."""
    found = False
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has just exited, or belongs to another user.
            if mark in (folder / "environ").read_bytes().split(b"\0"):
                os.kill(int(folder.name), signal.SIGKILL)
                found = True
    return found


def tie_to_parent(command: Sequence[str]) -> list[str]:
    """Wrap a command so that it cannot outlive this process."""
    return [sys.executable, "-I", "-S", CHILD, str(os.getpid()), *command]


def describe_exit(process: Process) -> str:
    """Describe a process's exit in one line. Include the error from its log, unless SIGKILL ended the process."""
    status = process.exit_status or 0
    log = process.log_tail(1_000)
    if status == -signal.SIGKILL:
        return f"{process.name} was killed by signal 9"
    how = f"was killed by signal {-status}" if status < 0 else f"ended with status {status}"
    # A Go program that crashes prints a "panic:" line before its stack trace.
    panic = next((line for line in log.splitlines() if line.startswith("panic: ")), "")
    return f"{process.name} {how}: {panic or last_error(log) or 'no output'}"


def last_error(log: str) -> str:
    """Return the last error or critical entry in a log, or the last line if there is no such entry."""
    lines = log.splitlines()
    for line in reversed(lines):
        with contextlib.suppress(ValueError):
            entry = json.loads(line)
            if isinstance(entry, dict) and entry.get("level") in ("error", "critical"):
                # The last line of a traceback names the exception.
                _, _, exception_line = str(entry.get("exception", "")).rpartition("\n")
                error = entry.get("error") or exception_line
                return f"{entry.get('event', '')} {error}".strip()
    return lines[-1] if lines else ""


def base_environment() -> dict[str, str]:
    """Return the environment without TENURE_* variables, which are meant for another sidecar or client."""
    return {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
