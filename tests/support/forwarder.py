"""A byte-level forwarder between an agent and its sidecar, like socat or ``ssh -L``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from sidecar.dev.ports import free_ports


class Forwarder:
    """Copies bytes in both directions. It never passes on the end of a connection, unless a test injects that fault."""

    def __init__(self, target: str) -> None:
        self.address = ""
        self.passing = asyncio.Event()  # While this is cleared, the agents' bytes are held back.
        self.passing.set()
        self._target = target
        self._server: asyncio.Server | None = None
        self._agents: list[asyncio.StreamWriter] = []
        self._sidecars: list[asyncio.StreamWriter] = []
        self._copies: list[asyncio.Task[None]] = []

    async def listen(self, path: Path | None) -> None:
        if path is None:
            # Agents keep dialing after a fault has closed the listener, so no other test may get this port.
            (port,) = free_ports(1)
            self._server = await asyncio.start_server(self._accept, "127.0.0.1", port)
            self.address = f"127.0.0.1:{port}"
        else:
            self._server = await asyncio.start_unix_server(self._accept, path)
            self.address = f"unix:{path}"

    async def _accept(self, from_agent: asyncio.StreamReader, to_agent: asyncio.StreamWriter) -> None:
        self._agents.append(to_agent)
        if self._target.startswith("unix:"):
            from_sidecar, to_sidecar = await asyncio.open_unix_connection(self._target.removeprefix("unix:"))
        else:
            from_sidecar, to_sidecar = await asyncio.open_connection(*self._target.split(":"))
        self._sidecars.append(to_sidecar)
        self._copies += [asyncio.create_task(_copy(from_agent, to_sidecar, self.passing))]
        self._copies += [asyncio.create_task(_copy(from_sidecar, to_agent))]

    def freeze(self) -> None:
        """Stop copying and accepting, and close no connection."""
        assert self._server is not None
        self._server.close()
        for copy in self._copies:
            copy.cancel()

    def half_close(self) -> None:
        """Send an end of file to the sidecar only."""
        self.freeze()
        for writer in self._sidecars:
            with suppress(OSError):
                writer.write_eof()

    def close_one_side(self) -> None:
        """Close the connections to the sidecar, and leave the agent unaware."""
        self.freeze()
        for writer in self._sidecars:
            writer.transport.abort()

    def cut(self) -> None:
        """Break the present connections, and keep accepting new ones."""
        for writer in (*self._agents, *self._sidecars):
            writer.transport.abort()

    def die(self) -> None:
        """Close everything, as the exit of the forwarder's process would."""
        self.close_one_side()
        for writer in self._agents:
            writer.transport.abort()


async def _copy(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, passing: asyncio.Event | None = None
) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            if passing is not None:
                await passing.wait()
            writer.write(data)
            await writer.drain()


@asynccontextmanager
async def forwarding(target: str, path: Path | None = None) -> AsyncIterator[Forwarder]:
    """Forward to ``target`` from the Unix socket ``path``, or from a loopback port if ``path`` is None."""
    forwarder = Forwarder(target)
    await forwarder.listen(path)
    try:
        yield forwarder
    finally:
        forwarder.die()
