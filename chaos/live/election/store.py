"""A store that checks fencing tokens. It runs in the suite's process, so a frozen replica cannot block it."""

from __future__ import annotations

import asyncio
import contextlib

import msgspec

from chaos.history import StoreWrite, Writer
from sidecar.dev.ports import free_ports

RECENT_US = 250_000


class FencedStore:
    """Rejects a write whose token is below the highest that it has seen, and records every write in the history."""

    def __init__(self, history: Writer) -> None:
        self.port = free_ports(1)[0]
        self._history = history
        self._latest: StoreWrite | None = None
        self._count = 0

    async def listen(self) -> asyncio.Server:
        return await asyncio.start_server(self._receive, "127.0.0.1", self.port)

    @property
    def leader(self) -> str:
        """The replica whose write was accepted a moment ago, or "" if there is none."""
        latest = self._latest
        return latest.client if latest and self._history.now_us() - latest.at_us < RECENT_US else ""

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                self._apply(msgspec.json.decode(await reader.readuntil(), type=StoreWrite))

    def _apply(self, write: StoreWrite) -> None:
        self._count += 1
        accepted = self._latest is None or write.token >= self._latest.token
        write = msgspec.structs.replace(write, number=self._count, at_us=self._history.now_us(), accepted=accepted)
        if accepted:
            self._latest = write
        self._history.write(write)
