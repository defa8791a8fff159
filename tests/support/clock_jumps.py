"""Three real sidecars whose clocks a test can advance by days."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support import sidecars

_PRELUDE = """
import mmap
from sidecar.host.clock import SystemClock as Clock
with open({path!r}, "rb") as file:
    ahead_s = memoryview(mmap.mmap(file.fileno(), 8, access=mmap.ACCESS_READ)).cast("q")
monotonic_s = Clock.monotonic_s
wall_ms = Clock.wall_ms
Clock.monotonic_s = staticmethod(lambda: monotonic_s() + ahead_s[0])
Clock.wall_ms = lambda clock: wall_ms(clock) + 1000 * ahead_s[0]
"""


class Cluster:
    def __init__(self, folder: Path, **settings: object) -> None:
        self.nodes = list(sidecars.three(folder, **settings).values())
        self._file = folder / "ahead"
        self._file.write_bytes(bytes(8))
        for node in self.nodes:
            node.use_prelude(_PRELUDE.format(path=str(self._file)))

    async def restart(self) -> None:
        for node in self.nodes:
            node.kill()
        for node in self.nodes:
            node.start()
        await sidecars.all_ready(self.nodes)

    async def advance(self, hours: int) -> None:
        """Advance both clocks of every node. That ends all sessions, and causes an election."""
        with self._file.open("r+b") as file:
            ahead_s = memoryview(bytearray(file.read())).cast("q")
            ahead_s[0] += 3_600 * hours
            file.seek(0)
            file.write(ahead_s)
        await sidecars.all_ready(self.nodes)


@asynccontextmanager
async def running(folder: Path, **settings: object) -> AsyncIterator[Cluster]:
    cluster = Cluster(folder, **settings)
    try:
        await cluster.restart()
        yield cluster
    finally:
        for node in cluster.nodes:
            node.kill()
