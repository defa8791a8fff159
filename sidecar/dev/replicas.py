"""Runs a replica of the user's command, in the user's directory and environment."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from sidecar.dev import keeper
from sidecar.dev.output import Output
from sidecar.dev.processes import Process

# A replica inherits no other TENURE_* variable, because those may describe another cluster.
INHERITED = ("TENURE_DISABLE_PATCHES",)


class Replica(Process):
    """A command that runs below a keeper (keeper.py). ``pid`` and signals refer to the command."""

    def __init__(
        self, name: str, command: Sequence[str], address: str, tenant: str, log: Path, on_end: Callable[[Process], None]
    ) -> None:
        environment = {each: os.environ[each] for each in INHERITED if each in os.environ}
        environment |= {"TENURE_ADDRESS": address, "TENURE_TENANT": tenant, "PYTHONUNBUFFERED": "1"}
        super().__init__(name, command, environment, log, on_end)
        self.output = Output(log)
        self._keeper: asyncio.subprocess.Process | None = None
        self._command_pid = 0

    @property
    def pid(self) -> int:
        return self._command_pid

    async def spawn(self, command: Sequence[str], environment: Mapping[str, str]) -> asyncio.subprocess.Process:
        with self.output.capture() as descriptor:
            self._keeper = await asyncio.create_subprocess_exec(
                *(sys.executable, "-I", "-S", keeper.__file__, *command),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=descriptor,
                env=environment,
                start_new_session=True,
            )
        assert self._keeper.stdout is not None
        self._command_pid = int(await self._keeper.stdout.readline() or 0)
        return self._keeper

    def signal(self, number: signal.Signals) -> None:
        if self.running and self._keeper and self._keeper.stdin:
            self._keeper.stdin.write(bytes([number]))
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._keeper.pid, signal.SIGCONT)
