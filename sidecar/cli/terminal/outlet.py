"""Non-blocking output, for processes that must keep running even if their output is not read.

A terminal stopped with Ctrl-S, or a full log pipe, blocks the writer. So writes go to a buffer, and a background thread
does the blocking write. If the buffer exceeds ``BYTES_MAX``, the oldest output is dropped, and a line reports how many
bytes were lost.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import io
import os
import select
import sys
import threading
from collections import deque

BYTES_MAX = 262_144
# At this buffer size, writers that can wait should pause (see ``full``).
FULL_BYTES = 65_536
EXIT_DRAIN_S = 1.0


class NonBlockingOutput(io.RawIOBase):
    """A stream that buffers writes and copies them to a file descriptor, in order, from a background thread."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = self.name = descriptor
        self._buffer: deque[bytes] = deque()
        self._bytes = 0
        self._dropped = 0
        self._changed = threading.Condition()
        threading.Thread(target=self._write_loop, name="tenure-outlet", daemon=True).start()

    @property
    def full(self) -> bool:
        return self._bytes >= FULL_BYTES

    def write(self, data: bytes) -> int:  # type: ignore[override]
        """Buffer ``data`` without blocking. On overflow, drop the oldest data: the newest may explain a failure."""
        with self._changed:
            self._buffer.append(bytes(data))
            self._bytes += len(data)
            while self._bytes > BYTES_MAX and self._buffer:
                size = len(self._buffer.popleft())
                self._bytes -= size
                self._dropped += size
            self._changed.notify_all()
        return len(data)

    def drain(self, within_s: float) -> bool:
        """Wait until the buffer is written. Return False on timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._bytes, within_s)

    def _write_loop(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._buffer)
                data = self._buffer.popleft()
                dropped = self._dropped
                self._dropped = 0
            if dropped:
                write_all(
                    self._descriptor,
                    f"\ntenure: {dropped} bytes of output were dropped because they were not read\n".encode(),
                )
            write_all(self._descriptor, data)
            with self._changed:
                # Subtract the bytes only after writing them, so that ``drain`` also waits for a write in progress.
                self._bytes -= len(data)
                self._changed.notify_all()

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def fileno(self) -> int:
        return self._descriptor


def write_all(descriptor: int, data: bytes) -> None:
    """Write all of ``data``, blocking if necessary. Discard it on an error, such as a closed pipe."""
    rest = memoryview(data)
    with contextlib.suppress(OSError):
        while rest:
            try:
                rest = rest[os.write(descriptor, rest) :]
            except BlockingIOError:  # another process made the descriptor non-blocking
                select.select([], [descriptor], [], 1)


@functools.cache
def standard_error() -> NonBlockingOutput:
    return NonBlockingOutput(2)


@functools.cache
def standard_output() -> NonBlockingOutput:
    return NonBlockingOutput(1)


def replace_standard_error() -> None:
    """Send all further output to ``sys.stderr``, including logs, through a non-blocking outlet."""
    sys.stderr = _wrap_as_text(standard_error(), sys.stderr.encoding)


def replace_standard_output() -> None:
    sys.stdout = _wrap_as_text(standard_output(), sys.stdout.encoding)


def _wrap_as_text(outlet: NonBlockingOutput, encoding: str) -> io.TextIOWrapper:
    atexit.register(outlet.drain, EXIT_DRAIN_S)
    return io.TextIOWrapper(outlet, encoding, "backslashreplace", write_through=True)
