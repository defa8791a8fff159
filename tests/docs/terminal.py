"""A reader's terminal: an interactive shell that commands are pasted into."""

from __future__ import annotations

import asyncio
import fcntl
import os
import pty
import re
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Mapping
from pathlib import Path

from tests.support.waiting import eventually

# bash with job control: it needs the terminal as its controlling one.
# Whoever runs the tests in the background may have made it deaf to Ctrl-C and Ctrl-\, and bash would stay so.
BASH = """
import fcntl, os, signal, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
for number in (signal.SIGINT, signal.SIGQUIT):
    signal.signal(number, signal.SIG_DFL)
os.execvp("bash", ["bash", "--noprofile", "--norc", "--noediting", "-i"])
"""
SHELL = [sys.executable, "-I", "-S", "-c", BASH]
# Before each prompt the shell says how the last command has ended.
PROMPT = {"PS1": "", "PS2": "", "PROMPT_COMMAND": r"printf '\036%s\036' $?", "TERM": "xterm", "LC_ALL": "C.UTF-8"}
STATUS = re.compile("\x1e(\\d+)\x1e")
CONTROL = re.compile(r"\x1b\[[0-9;?]*[a-zA-Z]|\x1e\w*\x1e|\r")
ROWS = 40
COLUMNS = 160
BLOCK_S = 120.0


class Terminal:
    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self._master, slave = pty.openpty()
        modes = termios.tcgetattr(slave)
        modes[3] &= ~termios.ECHO
        termios.tcsetattr(slave, termios.TCSANOW, modes)
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", ROWS, COLUMNS, 0, 0))
        self._shell = subprocess.Popen(
            SHELL,
            stdin=slave,
            stdout=slave,
            stderr=slave,
            cwd=folder,
            env={**environment, **PROMPT},
            start_new_session=True,
        )
        os.close(slave)
        self._said = ""
        self._from = 0  # where the output of the last block begins
        self._ends = 0
        self.busy = False  # with a command that does not end by itself
        asyncio.get_running_loop().add_reader(self._master, self._read)

    def _read(self) -> None:
        try:
            self._said += os.read(self._master, 65_536).decode(errors="replace")
        except OSError:  # the shell has ended
            asyncio.get_running_loop().remove_reader(self._master)

    @property
    def output(self) -> str:
        """Return the output of the last block, as a person sees it."""
        return CONTROL.sub("", self._said[self._from :])

    async def paste(self, text: str, *, stays: bool = False) -> None:
        """``stays``: the last command does not end by itself. Others must end well."""
        assert not self.busy, f"this terminal is busy, so nobody can type there:\n{text}"
        self._from = len(self._said)
        os.write(self._master, f"{text}\n".encode())
        self.busy = stays
        if not stays:
            await self._ended(text)

    async def says(self, text: str) -> str:
        """Wait until the last block has said this (a regular expression), and return it."""
        try:
            await eventually(lambda: re.search(text, self.output), BLOCK_S if self.busy else 0)
        except AssertionError:
            raise AssertionError(f"it does not say {text}, but:\n{self.output}") from None
        found = re.search(text, self.output)
        assert found
        return found[0]

    async def press(self, key: str) -> None:
        """``^C`` or another one that ends what is at work, or a letter for the running program."""
        if len(key) == 1:
            os.write(self._master, key.encode())
            return
        os.write(self._master, bytes([ord(key[-1]) - 64]))
        # What is typed before that would be read by the program.
        await eventually(lambda: os.tcgetpgrp(self._master) == self._shell.pid, BLOCK_S, f"{key} ends it")
        self.busy = False
        await self._ended(key, (0, 130, 131))

    async def _ended(self, text: str, allowed: tuple[int, ...] = (0,)) -> None:
        self._ends += 1
        end = f"\x1eend{self._ends}\x1e"
        # The shell drops the first character that comes while it is being interrupted: a space.
        os.write(self._master, rf" printf '\036end{self._ends}\036'".encode() + b"\n")
        try:
            await eventually(lambda: end in self._said, BLOCK_S)
        except AssertionError:
            raise AssertionError(f"this does not end:\n{text}\n---- it said:\n{self.output}") from None
        statuses = map(int, STATUS.findall(self._said[self._from : self._said.index(end)]))
        assert all(status in allowed for status in statuses), f"{text}\n---- ended badly:\n{self.output}"

    async def close(self) -> None:
        try:
            if self.busy:
                await self.press("^C")
        finally:
            self._shell.send_signal(signal.SIGHUP)  # it passes this on to what it has in the background
            self._shell.wait()
            asyncio.get_running_loop().remove_reader(self._master)
            os.close(self._master)
