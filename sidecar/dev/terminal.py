"""The user's terminal: reads its keys, and shares its screen with a single replica.

The replica has a pseudo-terminal of its own, and ``tenure dev`` copies bytes both ways. So its output is still logged,
Ctrl-C still stops the cluster, and a replica that dies cannot leave the user's terminal in raw mode.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import termios
import tty
from collections.abc import Callable, Iterator

INPUT = 0
ERASE_LINE = b"\r\x1b[K"
# An unfinished line that is longer than this is no prompt, and is not drawn again.
PROMPT_BYTES_MAX = 1_024


def is_in_foreground() -> bool:
    """Return whether standard input is a terminal that this process can read without being suspended."""
    try:
        return os.tcgetpgrp(INPUT) == os.getpgrp()
    except OSError:  # Job control applies only to the controlling terminal.
        return os.isatty(INPUT)


@contextlib.contextmanager
def keyboard(on_input: Callable[[bytes], None], on_close: Callable[[], None]) -> Iterator[None]:
    """Pass the typed bytes to ``on_input`` without waiting for Enter, and restore the terminal afterwards."""
    before = termios.tcgetattr(INPUT)
    loop = asyncio.get_running_loop()

    def set_mode() -> None:
        if is_in_foreground():
            tty.setcbreak(INPUT)
            mode = termios.tcgetattr(INPUT)
            mode[tty.IFLAG] &= ~termios.ICRNL
            mode[tty.LFLAG] &= ~termios.IEXTEN  # macOS would keep Ctrl-T for itself.
            termios.tcsetattr(INPUT, termios.TCSANOW, mode)

    def readable() -> None:
        typed = b""
        with contextlib.suppress(OSError):
            typed = os.read(INPUT, 1_024)
        if typed:
            on_input(typed)
        else:
            loop.remove_reader(INPUT)
            on_close()

    set_mode()
    loop.add_signal_handler(signal.SIGCONT, set_mode)  # After Ctrl-Z, the shell has set its own mode.
    loop.add_reader(INPUT, readable)
    try:
        yield
    finally:
        loop.remove_reader(INPUT)
        loop.remove_signal_handler(signal.SIGCONT)
        with contextlib.suppress(termios.error):  # The terminal has closed.
            termios.tcsetattr(INPUT, termios.TCSANOW, before)


class SharedScreen:
    """Shows a replica's output unchanged, and keeps its prompt below the cluster's lines."""

    def __init__(self, write: Callable[[bytes], object], *, can_erase: bool) -> None:
        self._write = write
        self._can_erase = can_erase
        self._unfinished = b""

    def show(self, output: bytes) -> None:
        """Show the replica's next bytes. No bytes mean that it has exited."""
        if not output:
            self.end_line()
        self._write(output)
        self._unfinished = (self._unfinished + output).rpartition(b"\n")[2][-PROMPT_BYTES_MAX - 1 :]

    @property
    def has_prompt(self) -> bool:
        return bool(self._unfinished)

    def end_line(self) -> None:
        if self._unfinished:
            self.show(b"\n")

    @contextlib.contextmanager
    def above_prompt(self) -> Iterator[None]:
        """Move the prompt below the lines that the ``with`` block prints."""
        prompt = self._unfinished if len(self._unfinished) <= PROMPT_BYTES_MAX else b""
        if self._unfinished:
            self._write(ERASE_LINE if prompt and self._can_erase else b"\n")
        yield
        self._write(prompt)
        self._unfinished = prompt
