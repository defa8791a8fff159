"""Nodes with SQLite, snapshot files and TLS connections, and helpers that drive a cluster of them."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path

from sidecar.consensus.connection import TransportSettings
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.loop import NodeLoop
from sidecar.consensus.node import Node, NodeSettings
from sidecar.consensus.ports import StoreIdentity
from sidecar.consensus.snapshots import FileSnapshotStore
from sidecar.consensus.transport import TcpPeerTransport
from sidecar.tls.contexts import PeerContexts
from tests.consensus.harness import NO_DATABASES, ListApplication
from tests.support.waiting import eventually

NAMES = ("n1", "n2", "n3")


class SystemClock:
    def monotonic_s(self) -> float:
        return time.monotonic()

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


class Member:
    """One node of a cluster on this machine, started and stopped like a process."""

    def __init__(self, name: str, folder: Path, tls: PeerContexts | None) -> None:
        self.name = name
        self.folder = folder
        self.tls = tls
        self.port = 0
        self.application = ListApplication()
        self._task: asyncio.Task[None] | None = None

    async def start(self, ports: dict[str, int], *, bootstrap: bool = True) -> None:
        self.application = ListApplication()
        identity = StoreIdentity("cluster-a", self.name)
        others = tuple(name for name in NAMES if name != self.name)
        self.store = SqliteLogStore(self.folder, identity)
        self.snapshots = FileSnapshotStore(self.folder, identity)
        self.transport = TcpPeerTransport(
            TransportSettings(
                cluster_id="cluster-a",
                node_id=self.name,
                listen=("127.0.0.1", self.port),
                peers={other: ("127.0.0.1", ports.get(other, 1)) for other in others},
                insecure=self.tls is None,
            ),
            self.tls.server if self.tls else None,
            self.tls.client if self.tls else None,
        )
        self.port = self.transport.open()
        clock = SystemClock()
        self.loop = NodeLoop(clock)
        self.node = Node(
            NodeSettings(
                cluster_id="cluster-a",
                node_id=self.name,
                peers=others,
                bootstrap=bootstrap,
                heartbeat_ms=50,
                election_min_ms=400,
                election_max_ms=800,
                compact_entries=60,
                snapshot_chunk_bytes=5_000,
            ),
            self.application,
            self.store,
            self.snapshots,
            self.transport,
            clock,
            random.Random(self.name),
            self.loop.wake,
            self.loop.background,
            *NO_DATABASES,
        )
        self._task = asyncio.create_task(self.loop.run(self.node))

    async def stop(self) -> None:
        self.loop.stop()
        assert self._task is not None
        await self._task
        await self.transport.stop()
        self.store.close()

    def propose(self, payload: bytes) -> None:
        self.application.to_propose.append(payload)
        self.loop.wake()


@contextlib.asynccontextmanager
async def cluster(folder: Path, tls: dict[str, PeerContexts] | None = None) -> AsyncIterator[dict[str, Member]]:
    members = {name: Member(name, folder / name, tls[name] if tls else None) for name in NAMES}
    await start_all(members)
    try:
        yield members
    finally:
        for member in members.values():
            await member.stop()


async def start_all(members: dict[str, Member]) -> None:
    for member in members.values():
        await member.start({})
    for member in members.values():
        for other in members.values():
            if other is not member:
                member.transport.set_address(other.name, ("127.0.0.1", other.port))


async def leader(members: dict[str, Member]) -> Member:
    await eventually(lambda: any(member.node.is_leader() for member in members.values()), 20)
    return next(member for member in members.values() if member.node.is_leader())


async def commit(members: dict[str, Member], payloads: list[bytes]) -> None:
    """Propose and wait until every member has applied all of it."""
    first = await leader(members)
    for payload in payloads:
        first.propose(payload)
    await eventually(
        lambda: all(set(payloads) <= set(member.application.applied) for member in members.values()), 20, "all applied"
    )


def payloads(prefix: str, count: int, size: int = 300) -> list[bytes]:
    return [f"{prefix}-{number} ".encode().ljust(size, b".") for number in range(count)]
