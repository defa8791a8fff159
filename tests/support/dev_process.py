"""Runs ``tenure dev`` as a process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import subprocess
import sys
import termios
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from sidecar.dev import control
from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import StateDir
from tests.support.processes import alive
from tests.support.waiting import eventually

READY_S = 60.0


class Dev:
    """A development cluster in a process of its own."""

    def __init__(
        self, state: Path, output: str = "output.txt", terminal: int | None = None, options=(), stdin=subprocess.DEVNULL
    ) -> None:
        """``terminal``: a descriptor that it writes to instead of the file."""
        self.state = state
        self.folder = StateDir(state)
        self.output = state.with_name(output)
        command = [sys.executable, "-m", "sidecar", "dev", "--plain", "--state-dir", str(state), *options]
        with self.output.open("w") as written:
            shown = written.fileno() if terminal is None else terminal
            self.process = subprocess.Popen(command, stdout=shown, stderr=written, stdin=stdin)
        self.children: set[int] = set()

    async def order(self, **order: Any) -> dict[str, Any]:
        return await control.send(str(self.folder.find_control_socket()), order)

    async def status(self) -> dict[str, Any]:
        status: dict[str, Any] = (await self.order(order="status"))["status"]
        self.children |= {each["pid"] for each in (*status["nodes"], *status["agents"])} - {0}
        return status

    async def working(self) -> bool:
        """Whether all nodes are ready, all agents are there, and a run has posted a document."""
        try:
            status = await self.status()
        except DevError:
            assert self.process.poll() is None, self.output.read_text()
            return False
        ready = all(node["health"] == "ready" for node in status["nodes"])
        return ready and status["sessions"] == 3 and (status["work"]["posted"] or 0) > 0

    async def goes_on(self) -> None:
        """Wait until something more is posted."""
        before = (await self.status())["work"]["posted"]

        async def more() -> bool:
            return bool((await self.status())["work"]["posted"] > before)

        await eventually(more, 20)

    async def job(self, name: str) -> dict[str, Any]:
        jobs: list[dict[str, Any]] = (await self.status())["jobs"]
        return next(job for job in jobs if job["name"] == name)

    async def says(self, pattern: str) -> re.Match[str]:
        with contextlib.suppress(AssertionError):
            await eventually(lambda: re.search(pattern, self.output.read_text()), READY_S)
        found = re.search(pattern, self.output.read_text())
        assert found, self.output.read_text()
        return found

    async def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a ``tenure`` command against this cluster."""
        if words[0] == "dev":
            words = ("dev", "--state-dir", str(self.state), *words[1:])
        environment = os.environ | {"TENURE_ADDRESS": (await self.status())["nodes"][0]["address"]}
        command = [sys.executable, "-m", "sidecar", *words]
        return await asyncio.to_thread(
            subprocess.run, command, env=environment, capture_output=True, text=True, timeout=90
        )

    def started(self) -> bool:
        return self.state.exists()

    async def ended(self) -> None:
        try:
            await eventually(lambda: self.process.poll() is not None, 20)
        except AssertionError:
            raise AssertionError(f"it did not end: {self.output.read_text()}") from None
        await eventually(lambda: not any(map(alive, self.children)))


@contextlib.asynccontextmanager
async def running(folder: Path, *options: str, stdin=subprocess.DEVNULL) -> AsyncIterator[Dev]:
    dev = Dev(folder / "dev", options=options, stdin=stdin)
    try:
        yield dev
    finally:
        if dev.process.poll() is None:
            dev.process.terminate()
            await dev.ended()


# Makes standard input the controlling terminal, as a shell would, and starts tenure.
LOGIN = "import os, sys; os.login_tty(0); os.execv(sys.executable, [sys.executable, '-m', 'sidecar', *sys.argv[1:]])"


class DevInTerminal(Dev):
    """A development cluster in a pseudo-terminal, whose screen is copied to ``output``."""

    def __init__(self, state: Path, options) -> None:
        self.state = state
        self.folder = StateDir(state)
        self.output = state.with_name("screen.txt")
        self.output.touch()
        self.children = set()
        self.keyboard, self.terminal = os.openpty()
        self.first_mode = termios.tcgetattr(self.terminal)
        termios.tcsetwinsize(self.terminal, (40, 200))
        command = [sys.executable, "-c", LOGIN, "dev", "--state-dir", str(state), *options]
        environment = {name: value for name, value in os.environ.items() if name not in ("COLUMNS", "LINES")}
        self.process = subprocess.Popen(command, stdin=self.terminal, env=environment | {"TERM": "xterm"})

    def type(self, keys: str) -> None:
        os.write(self.keyboard, keys.encode())

    def copy_screen(self) -> None:
        with self.output.open("a") as output:
            output.write(re.sub(r"\x1b\[[\d;]*m", "", os.read(self.keyboard, 65_536).decode(errors="replace")))


@contextlib.asynccontextmanager
async def in_terminal(folder: Path, *options: str) -> AsyncIterator[DevInTerminal]:
    dev = DevInTerminal(folder / "dev", options)
    asyncio.get_running_loop().add_reader(dev.keyboard, dev.copy_screen)
    try:
        yield dev
    finally:
        dev.process.terminate()
        await dev.ended()
        asyncio.get_running_loop().remove_reader(dev.keyboard)
        os.close(dev.keyboard)
        os.close(dev.terminal)
