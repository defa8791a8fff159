"""A TCP proxy between an agent and its sidecar that can forget connections, like a NAT gateway or load balancer.

When the proxy forgets a connection, the sidecar's end closes immediately. The agent finds out only when it next sends
data. If the proxy silently drops that data, the agent never finds out.
"""

from __future__ import annotations

import asyncio
import socket

from sidecar.dev.links import RESET
from sidecar.dev.ports import bind

PIECE_BYTES_MAX = 1 << 16


class DroppingProxy:
    """Forwards connections from ``port`` to ``target_port``, both on loopback."""

    def __init__(self, target_port: int) -> None:
        self._target_port = target_port
        self._socket = bind()
        self.port: int = self._socket.getsockname()[1]
        self._connections: set[_Connection] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._accept, sock=self._socket)

    async def stop(self) -> None:
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def refuse(self) -> None:
        """Stop accepting new connections."""
        self._server.close()

    def forget(self, *, silently: bool) -> int:
        """Forget all open connections and return their number.

        With ``silently``, further data from an agent is dropped instead of causing a reset.
        """
        known = [connection for connection in self._connections if connection.forget(silently)]
        return len(known)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        connection = _Connection(reader, writer)
        self._connections.add(connection)
        try:
            await connection.serve(self._target_port)
        except OSError:
            pass  # One side has disconnected. The other side is closed below.
        finally:
            self._connections.discard(connection)
            connection.close()


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._far: asyncio.StreamWriter | None = None
        self._forgotten = False
        self._silent = False

    def forget(self, silently: bool) -> bool:
        if self._far is None or self._forgotten:
            return False
        self._forgotten = True
        self._silent = silently
        self._far.close()
        return True

    async def serve(self, port: int) -> None:
        answers, self._far = await asyncio.open_connection("127.0.0.1", port)
        answering = asyncio.create_task(self._answer(answers))
        try:
            while data := await self._reader.read(PIECE_BYTES_MAX):
                if not self._forgotten:
                    self._far.write(data)
                    await self._far.drain()
                elif not self._silent:
                    return
        finally:
            answering.cancel()

    async def _answer(self, answers: asyncio.StreamReader) -> None:
        while data := await answers.read(PIECE_BYTES_MAX):
            self._writer.write(data)
            await self._writer.drain()
        if not self._forgotten:
            self._writer.close()

    def close(self) -> None:
        """Close both sides. If the connection was forgotten, the agent receives a reset."""
        if self._far is not None:
            self._far.close()
        agent: socket.socket | None = self._writer.get_extra_info("socket")
        if agent is not None and self._forgotten:
            agent.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        self._writer.transport.abort()
