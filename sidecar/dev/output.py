"""Collects a replica's output as printable lines. It never blocks the replica, and uses bounded memory and disk."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import termios
import time
import tty
from collections.abc import Callable, Iterator
from pathlib import Path

from sidecar.text import display

# One ``take`` returns at most this much. It keeps the newest output, which may explain a failure.
BYTES_MAX = 32_768
LINES_MAX = 500
# A log that exceeds this size starts again.
LOG_BYTES_MAX = 16 * 2**20
# How long an unfinished line waits for its end.
UNFINISHED_S = 1.0
# Colours, cursor movements, window titles and links. Other control characters are shown escaped.
ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b\(B")


class Output:
    """The output that has not been shown yet. ``since`` is the monotonic time at which its first byte arrived."""

    def __init__(self, log: Path, screen: Callable[[bytes], None] | None = None) -> None:
        """``screen`` receives the output at once and unchanged, in place of ``take``, and no bytes at its end."""
        self.has_screen = screen is not None
        self._show = screen or self._collect
        self.since = 0.0
        self._log = log
        self._pending = b""
        self._skipped = False
        self._sources: set[int] = set()

    @contextlib.contextmanager
    def capture(self) -> Iterator[int]:
        """Yield a descriptor for a child's output. It is a terminal, so that programs flush each line."""
        try:
            source, sink = os.openpty()
        except OSError:  # Some containers have no pseudo-terminals.
            source, sink = os.pipe()
        else:
            mode = termios.tcgetattr(sink)
            mode[tty.OFLAG] &= ~termios.OPOST  # The user's terminal adds the carriage returns.
            termios.tcsetattr(sink, termios.TCSANOW, mode)
        os.set_blocking(source, False)
        self._sources.add(source)
        self.resize()
        asyncio.get_running_loop().add_reader(source, self._read, source)
        try:
            yield sink
        finally:
            os.close(sink)

    def resize(self) -> None:
        """Give the replica's terminal the size of the user's."""
        size = shutil.get_terminal_size()
        for source in filter(os.isatty, self._sources):
            termios.tcsetwinsize(source, (size.lines, size.columns))

    def type(self, keys: bytes) -> None:
        """Type into the replica's terminal. Keys are dropped while it is down, or its unread input is full."""
        for source in self._sources:
            with contextlib.suppress(OSError):
                os.write(source, keys)

    def drain(self) -> None:
        """Read the last output of a replica that has exited."""
        deadline = time.monotonic() + UNFINISHED_S  # A process of another user can survive, and keep writing.
        for source in list(self._sources):
            while self._read(source) and time.monotonic() < deadline:
                pass

    def _read(self, source: int) -> bool:
        """Read once, and return True if there may be more."""
        try:
            data = os.read(source, BYTES_MAX)
        except BlockingIOError:
            return False
        except OSError:  # Linux reports a closed terminal as EIO.
            data = b""
        if not data:
            asyncio.get_running_loop().remove_reader(source)
            self._sources.remove(source)
            os.close(source)
            self._show(b"")
            return False
        with contextlib.suppress(OSError), self._log.open("ab") as log:
            if log.tell() > LOG_BYTES_MAX:
                log.truncate(0)
            log.write(data)
        self._show(data)
        return True

    def _collect(self, data: bytes) -> None:
        if not self._pending:
            self.since = time.monotonic()
        self._skipped |= len(self._pending) + len(data) > BYTES_MAX
        self._pending = (self._pending + data)[-BYTES_MAX:]

    def take(self) -> list[str]:
        """Return the lines that have arrived since the last call."""
        lines = self._pending.splitlines(keepends=True)
        self._pending = b""
        if len(lines) > 1:
            self.since = time.monotonic()
        may_continue = self._sources and time.monotonic() - self.since < UNFINISHED_S
        if lines and may_continue and not lines[-1].endswith(b"\n"):
            self._pending = lines.pop()
        shown = [make_printable(line) for line in lines[-LINES_MAX:]]
        if lines and (self._skipped or len(lines) > LINES_MAX):
            self._skipped = False
            shown.insert(0, display.one_line(f"(too much output to show; more is in {self._log})"))
        return shown


def make_printable(line: bytes) -> str:
    text = line.rstrip(b"\r\n").decode(errors="replace")
    return display.one_line(ESCAPE_SEQUENCE.sub("", text).expandtabs())
