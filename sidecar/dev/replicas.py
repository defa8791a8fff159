"""Runs a replica of the user's command, in the user's directory and environment."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

from sidecar.dev import keeper
from sidecar.dev.output import Output
from sidecar.dev.processes import Process

# A replica inherits no other TENURE_* variable, because those may describe another cluster.
INHERITED = ("TENURE_DISABLE_PATCHES",)
# Output that shows a problem of running several replicas, with its remedy.
HINTS = (
    (
        re.compile(
            r"\bEADDRINUSE\b|(^|[]:'\"(] ?)address (already )?in use|\bport (\d+ )?is already in use", re.IGNORECASE
        ),
        "found its port in use, and all replicas share this machine's ports. "
        "Start with --replicas 1, or let each choose a free port, as with port 0",
    ),
    (
        re.compile(r"^(\(Pdb\+*\)|ipdb>) "),
        "reached a breakpoint, but has no input. Start with --replicas 1, which gives it the terminal",
    ),
)


class Replica(Process):
    """A command that runs below a keeper (keeper.py). ``pid`` and signals refer to the command."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        address: str,
        tenant: str,
        log: Path,
        *,
        gets_input: bool = False,
        screen: Callable[[bytes], None] | None = None,
    ) -> None:
        """Prepare a replica. ``screen`` gives it the terminal, and ``gets_input`` a redirected standard input."""
        environment = {each: os.environ[each] for each in INHERITED if each in os.environ}
        environment |= {"TENURE_ADDRESS": address, "TENURE_TENANT": tenant, "PYTHONUNBUFFERED": "1"}
        super().__init__(name, command, environment, log)
        self.output = Output(log, screen)
        self._gets_input = gets_input
        self._keeper: asyncio.subprocess.Process | None = None
        self._command_pid = 0
        self._hinted: set[str] = set()

    @property
    def pid(self) -> int:
        return self._command_pid

    async def spawn(self, command: Sequence[str], environment: Mapping[str, str]) -> asyncio.subprocess.Process:
        self.output.drain()
        self._hinted.clear()
        with self.output.capture() as descriptor, self._open_input(descriptor) as source:
            self._keeper = await asyncio.create_subprocess_exec(
                *(sys.executable, "-I", "-S", keeper.__file__, str(source.fileno()), *command),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=descriptor,
                pass_fds=[source.fileno()],
                env=environment,
                start_new_session=True,
            )
        assert self._keeper.stdout is not None
        self._command_pid = int(await self._keeper.stdout.readline() or 0)
        return self._keeper

    def _open_input(self, output: int) -> BinaryIO:
        if self.output.has_screen and os.isatty(output):
            return open(os.dup(output), "rb")
        is_redirected = sys.stdin is not None and not os.isatty(0)
        return open(os.dup(0) if self._gets_input and is_redirected else os.devnull, "rb")

    async def until_ended(self) -> None:
        await super().until_ended()
        self.output.drain()  # The view then shows its error above the note about its exit.

    def take_hints(self, lines: Sequence[str]) -> list[str]:
        """Return the hints that these lines of output call for, each at most once per process."""
        found = [hint for sign, hint in HINTS if hint not in self._hinted and any(map(sign.search, lines))]
        self._hinted.update(found)
        return [f"{self.name} {hint}" for hint in found]

    def signal(self, number: signal.Signals) -> None:
        if self.running and self._keeper and self._keeper.stdin:
            self._keeper.stdin.write(bytes([number]))
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._keeper.pid, signal.SIGCONT)
