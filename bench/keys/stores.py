"""Tenure, Redis and Postgres, each loaded with the same keys, in a directory that later runs can use again."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import os
import shutil
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable, Sequence
from pathlib import Path

import grpc.aio
import redis.asyncio
from tenure.v1 import dedup_pb2, dedup_pb2_grpc, session_pb2, session_pb2_grpc

from bench.clients import CHANNEL_OPTIONS, RETENTION_MS, TENANT, TIMEOUT_S, connect_to_postgres
from bench.clusters import NO_DASHBOARD, POLL_S, Cluster, Redis, Tenure, find_redis
from bench.keys import memory
from bench.keys.loader import Templates, load_voters
from bench.keys.population import draw_sample, list_blocks, result_of
from bench.peer_jobs import AS_POSTGRES, NotInstalled, find_postgres
from bench.schedulers import NotMeasured
from sidecar.dev.processes import Process
from sidecar.dev.sidecars import SERVE, Sidecar
from sidecar.dev.state_dir import StateDir
from sidecar.sealed_rows import Row

READY_WITHIN_S = 3_600.0


class Store(ABC):
    """A product with ``count`` stored keys. ``cluster`` is valid inside ``running``."""

    key: str
    kind: str  # of its clients
    cluster: Cluster

    def __init__(self, work: Path, count: int, voters: int, memory_mb: int) -> None:
        self.count = count
        self.voters = voters
        self.memory_mb = memory_mb
        self.folder = StateDir(work / f"{self.key}-{count}{'-single' * (voters == 1 and self.key == Tenure.key)}")

    @staticmethod
    @abstractmethod
    def program() -> str:
        """Return the server's executable. Raise ``NotMeasured`` if a part of the product is missing."""

    @abstractmethod
    def build(self, cleanup: contextlib.ExitStack) -> Cluster: ...

    @abstractmethod
    async def fill(self) -> None:
        """Load the keys into the empty directory."""

    @abstractmethod
    async def read_results(self, node: str, keys: Sequence[bytes]) -> list[bytes | None]: ...

    async def load(self) -> bool:
        """Load the keys and return True, unless an earlier run has loaded them."""
        marker = self.folder.root / "loaded"
        if marker.exists():
            return False
        self.folder.open(keep=False)
        try:
            await self.fill()
            marker.touch()
        finally:
            self.folder.close(keep=marker.exists())
        return True

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the servers with an empty page cache."""
        with contextlib.ExitStack() as cleanup:
            self.folder.open(keep=True)
            cleanup.callback(self.folder.close, keep=True)
            self.cluster = self.build(cleanup)
            memory.drop_cached(self.folder.root)
            try:
                await self.cluster.start()
                for node in self.cluster.names:
                    await self.until_ready(node)
                yield
            finally:
                await self.cluster.stop()

    async def until_ready(self, node: str) -> None:
        async with asyncio.timeout(READY_WITHIN_S):
            while not await self.cluster.leader(node):
                self.cluster.require_running()
                await asyncio.sleep(POLL_S)

    async def check_sample(self) -> int:
        """Return the number of lookups. Raise ``NotMeasured`` unless each node has the results of some random keys."""
        checked = 0
        for node in self.cluster.names:
            keys = draw_sample(self.count)
            for key, result in zip(keys, await self.read_results(node, keys), strict=True):
                if result != result_of(key):
                    raise NotMeasured(f"{self.cluster.name} has lost the key {key.decode()}: {node} returns {result!r}")
            checked += len(keys)
        return checked

    def measure_disk(self) -> int:
        """Return the bytes of the first node's directory."""
        size_bytes = 0
        for path in memory.list_files(self.folder.data("n1")):
            with contextlib.suppress(FileNotFoundError):
                size_bytes += path.stat().st_blocks * 512
        return size_bytes


class TenureStore(Store):
    key = Tenure.key
    kind = "tenure-stream"
    program = staticmethod(Tenure.program)
    command: Sequence[str] = SERVE
    sidecars: dict[str, Sidecar]

    def build(self, cleanup: contextlib.ExitStack) -> Cluster:
        cluster = Tenure(self.folder, self.voters)
        self.sidecars = {}
        for node in cluster.names:
            command = (*cleanup.enter_context(memory.limit_memory(self.memory_mb)), *self.command)
            peers = cluster.peers(node)
            self.sidecars[node] = Sidecar(node, "bench", peers, self.folder, lambda _: None, NO_DASHBOARD, command)
        cluster.nodes = self.sidecars
        return cluster

    async def fill(self) -> None:
        voters = tuple(f"n{number + 1}" for number in range(self.voters))
        await load_voters(self.folder, voters, self.count, self.copy_more)

    def copy_more(self, templates: Templates) -> Iterable[list[Row]]:
        """Return the blocks of rows to load after the keys."""
        return ()

    async def until_ready(self, node: str) -> None:
        async with asyncio.timeout(READY_WITHIN_S):
            await self.sidecars[node].until_ready()

    async def read_results(self, node: str, keys: Sequence[bytes]) -> list[bytes | None]:
        """Begin each key again, as a repeated webhook does. The node answers from its own database."""
        async with grpc.aio.insecure_channel(self.cluster.addresses[node], CHANNEL_OPTIONS) as channel:
            opening = session_pb2.OpenSessionRequest(tenant=TENANT, ttl_ms=60_000)
            opened = await session_pb2_grpc.SessionServiceStub(channel).OpenSession(opening, timeout=TIMEOUT_S)
            begin = dedup_pb2_grpc.DedupServiceStub(channel).BeginRecord
            results: list[bytes | None] = []
            for key in keys:
                request = dedup_pb2.BeginRecordRequest(
                    tenant=TENANT, session_id=opened.session.session_id, key=key.decode()
                )
                begun = await begin(request, timeout=TIMEOUT_S)
                results.append(begun.record.result if begun.outcome == dedup_pb2.BEGIN_OUTCOME_COMPLETED else None)
            return results


class RedisStore(Store):
    """Redis has no memory limit, because all its keys must be in memory."""

    key = kind = Redis.key
    program = staticmethod(find_redis)

    def build(self, cleanup: contextlib.ExitStack) -> Cluster:
        return Redis(self.folder)

    def _connect(self) -> redis.asyncio.Redis:
        return redis.asyncio.Redis(host="127.0.0.1", port=self.cluster.ports["n1"], socket_timeout=READY_WITHIN_S)

    async def fill(self) -> None:
        """Load the keys without the append-only file, and then write that in its compact form."""
        cluster = self.cluster = Redis(self.folder)
        expires = b"%d" % (time.time() * 1_000 + RETENTION_MS)
        await cluster.start()
        try:
            await self.until_ready("n1")
            async with self._connect() as server:
                await server.config_set("appendonly", "no")
                reader, writer = await asyncio.open_connection("127.0.0.1", cluster.ports["n1"])
                with contextlib.closing(writer):
                    for keys in list_blocks(self.count):
                        writer.write(
                            b"".join(b"SET %b '%b' PXAT %b\n" % (key, result_of(key), expires) for key in keys)
                        )
                        assert await reader.readexactly(5 * len(keys)) == b"+OK\r\n" * len(keys)
                await server.config_set("appendonly", "yes")
                while any(map((await server.info()).get, ("aof_rewrite_in_progress", "aof_rewrite_scheduled"))):
                    cluster.require_running()
                    await asyncio.sleep(POLL_S)
        finally:
            await cluster.stop()

    async def read_results(self, node: str, keys: Sequence[bytes]) -> list[bytes | None]:
        async with self._connect() as server:
            return list(await server.mget(keys))


class Postgres(Cluster):
    """A single Postgres server with default settings. ``prefix`` precedes its command."""

    key = "postgres"
    name = "Postgres"
    clients = ("postgres",)

    def __init__(self, folder: StateDir, prefix: Sequence[str] = ()) -> None:
        super().__init__(folder, 1)
        self._user = AS_POSTGRES if os.getuid() == 0 else ()
        self._data = folder.data("n1")
        where = ("-D", str(self._data), "-h", "127.0.0.1", "-p", str(self.ports["n1"]), "-k", "")
        command = (*prefix, *self._user, self.program(), *where)
        self.nodes = {"n1": Process("postgres", command, {}, folder.log("n1"))}
        self.addresses = {"n1": f"postgresql://bench@127.0.0.1:{self.ports['n1']}/postgres"}

    @staticmethod
    def program() -> str:
        if importlib.util.find_spec("asyncpg") is None:
            raise NotInstalled("its client is missing: pip install asyncpg")
        return str(find_postgres() / "postgres")

    def initialize(self) -> None:
        self._data.mkdir(mode=0o700)
        if self._user:
            self.folder.root.chmod(0o711)
            shutil.chown(self._data, "postgres")
        options = ("-D", str(self._data), "-A", "trust", "-U", "bench", "-N", "--locale=C")
        done = subprocess.run([*self._user, find_postgres() / "initdb", *options], capture_output=True, check=False)
        if done.returncode:
            raise NotMeasured(f"initdb failed: {done.stderr.decode(errors='replace').strip()}")

    async def leader(self, node: str) -> str:
        with contextlib.suppress(OSError):
            async with connect_to_postgres(self.addresses[node]):
                return node
        return ""

    async def _can_write_everywhere(self) -> bool:
        return True  # A single server that accepts a connection also accepts writes.

    async def stop(self) -> None:
        server = self.nodes["n1"]
        if server.running:
            os.kill(server.pid, signal.SIGINT)  # Its children must get no signal, or the next start needs a recovery.
            await server.until_ended()


class PostgresStore(Store):
    key = kind = Postgres.key
    program = staticmethod(Postgres.program)

    def build(self, cleanup: contextlib.ExitStack) -> Cluster:
        return Postgres(self.folder, cleanup.enter_context(memory.limit_memory(self.memory_mb)))

    async def fill(self) -> None:
        async def encode() -> AsyncIterator[bytes]:
            for keys in list_blocks(self.count):
                yield b"".join(b"%b\t%b\n" % (key, result_of(key)) for key in keys)

        cluster = self.cluster = Postgres(self.folder)
        cluster.initialize()
        await cluster.start()
        try:
            await self.until_ready("n1")
            async with connect_to_postgres(cluster.addresses["n1"]) as connection:
                columns = "key text NOT NULL, expires timestamptz DEFAULT now() + interval '30 days', result bytea"
                async with connection.transaction():  # FREEZE saves the vacuum, and needs a new table.
                    await connection.execute(f"CREATE TABLE keys ({columns})")
                    await connection.copy_to_table("keys", source=encode(), columns=("key", "result"), freeze=True)
                await connection.execute("ALTER TABLE keys ADD PRIMARY KEY (key); CREATE INDEX ON keys (expires)")
                await connection.execute("ANALYZE keys")
        finally:
            await cluster.stop()

    async def read_results(self, node: str, keys: Sequence[bytes]) -> list[bytes | None]:
        async with connect_to_postgres(self.cluster.addresses[node]) as connection:
            return [await connection.fetchval("SELECT result FROM keys WHERE key = $1", key.decode()) for key in keys]


STORES: dict[str, type[Store]] = {each.key: each for each in (TenureStore, RedisStore, PostgresStore)}
