"""A server that receives webhooks, and a cluster that may notify it."""

from __future__ import annotations

import asyncio
import base64
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

from tenure.v1 import cluster_pb2

from sidecar.core.kernel.levels import LEVEL
from tests.services.api import DEADLINE_S
from tests.services.cluster import Stubs, running_cluster
from tests.support.waiting import eventually

SECRET = base64.b64encode(b"tenure" * 6).decode()
Request = tuple[str, dict[str, str], bytes]


class Server:
    """A webhook receiver that responds with each status line in ``answers``, and then repeats the last."""

    def __init__(self) -> None:
        self.answers = ["HTTP/1.1 204 No Content"]
        self.requests: list[Request] = []

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # The cluster can stop in the middle of a retried request.
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            await self._respond(reader, writer)

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
        headers = dict(line.split(": ", 1) for line in lines)
        self.requests.append((first, headers, await reader.readexactly(int(headers["Content-Length"]))))
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        writer.write(f"{answer}\r\nLocation: /elsewhere\r\nContent-Length: 0\r\n\r\n".encode())
        await writer.drain()


@asynccontextmanager
async def hooked(allowed: str = "/tenure") -> AsyncIterator[tuple[Stubs, Server, str]]:
    server = Server()
    async with await asyncio.start_server(server.answer, "127.0.0.1", 0) as listening:
        address = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        with tempfile.TemporaryDirectory() as folder:
            secret = Path(folder) / "hooks.key"
            secret.write_text(SECRET)
            settings = {"hooks_allowed": (address + allowed,), "hooks_key": secret}
            async with running_cluster(Path(folder), **settings) as cluster:
                await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
                yield cluster.stubs(local=True), server, address


async def status_warnings(stubs: Stubs) -> str:
    return "\n".join((await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S)).warnings)
