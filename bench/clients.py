"""Clients for each product, behind one interface.

Each client is a task in one Python process and performs one operation at a time:

    async with open_clients("etcd", [address], count=64) as clients:
        await clients[0].acquire()

A client has its own lock and its own key, both named after its number. A failed operation raises one of ``FAILURES``.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

import grpc
import grpc.aio
import redis.asyncio
import redis.exceptions
import tenure
from tenure.v1 import (
    dedup_pb2,
    dedup_pb2_grpc,
    lease_pb2,
    lease_pb2_grpc,
    session_pb2,
    session_pb2_grpc,
)

from bench import etcd_api as etcd
from bench.schedulers import NotMeasured

Join = Callable[[str, bytes], Awaitable["Client"]]
"""A function that creates a client on an open connection, given the client's number and payload."""

FAILURES = (grpc.RpcError, tenure.TenureError, redis.exceptions.RedisError, ConnectionError, TimeoutError)
TIMEOUT_S = 30.0
LOCK_WAIT_S = 60.0
# The TTL of lock holders in all products. It is the shortest TTL that etcd accepts with its default settings.
HOLDER_TTL_MS = 2_000
# A TTL that outlasts every measurement. Only ``Stream`` clients renew their sessions automatically, so the sessions of
# the other clients would expire with a shorter TTL.
TTL_MS = 3_600_000
TENANT = "default"
VALUE_BYTES = 100
RETENTION_MS = 30 * 86_400_000  # of a key; Tenure's default
# Stay within the number of requests that the Tenure client allows in flight on one connection.
CLIENTS_PER_CONNECTION = 512
JOINING_MAX = 64  # clients that are created concurrently
# The Redis script that deletes a lock only if it still has its holder's value.
RELEASE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0"
# Reconnect to a restarted node within a second.
CHANNEL_OPTIONS = (
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
)


def describe_error(error: BaseException) -> str:
    """Return a one-line description of the error."""
    if isinstance(error, NotMeasured):
        return str(error)
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name}: {error.details()}"
    return " ".join(f"{type(error).__name__}: {error}".split())


class Client(ABC):
    """One benchmark client. ``number`` is unique across all processes, and ``value`` is the payload that it writes."""

    def __init__(self, number: str, value: bytes) -> None:
        self.name = f"bench/{number}"
        self.value = value
        self.timeout_s = TIMEOUT_S

    @abstractmethod
    async def acquire(self) -> None:
        """Acquire this client's own lock, which is uncontended."""

    @abstractmethod
    async def release(self) -> None: ...

    @abstractmethod
    async def write(self) -> None:
        """Write ``value`` to the same key again. This adds a log entry without growing the state."""

    async def store_key(self) -> None:
        """Begin a new random key, and complete it with a result. Only the clients of ``bench.keys`` can."""
        raise NotImplementedError

    async def run_job(self) -> None:
        """Trigger a job that this client serves, and wait for its start. Only one stream client of a process can."""
        raise NotImplementedError


def random_key() -> str:
    return os.urandom(16).hex()


@contextlib.asynccontextmanager
async def open_clients(
    kind: str,
    addresses: Sequence[str],
    count: int = 1,
    *,
    connections: int = 0,
    ttl_ms: int | None = None,
) -> AsyncIterator[list[Client]]:
    """Open ``count`` clients, spread evenly over the addresses.

    ``connections`` is the minimum number of connections. With 0, as few as possible are opened, but at least one per
    address. ``ttl_ms`` is how long a client's locks outlive it. With None, stream clients use the library's default and
    other clients use ``TTL_MS``.
    """
    # ``process`` is a random ID that keeps the names of these clients distinct from those of any other process.
    value = b"x" * VALUE_BYTES
    process = os.urandom(8).hex()
    wanted = max(connections, len(addresses), -(-count // CLIENTS_PER_CONNECTION))
    async with contextlib.AsyncExitStack() as stack:
        opening = [KINDS[kind](addresses[number % len(addresses)], ttl_ms) for number in range(wanted)]
        # Connect one at a time. If a connection fails, the exit stack then knows all open connections and closes them.
        shared = [await stack.enter_async_context(each) for each in opening]
        clients: list[Client] = []
        while len(clients) < count:
            numbers = range(len(clients), min(count, len(clients) + JOINING_MAX))
            clients += await asyncio.gather(*(shared[each % wanted](f"{process}-{each}", value) for each in numbers))
        yield clients


# ---- Tenure: unary calls ----


class Unary(Client):
    """A client that makes one call per request through the generated stubs, as any language can."""

    def __init__(self, channel: grpc.aio.Channel, session: str, number: str, value: bytes) -> None:
        super().__init__(number, value)
        self._leases = lease_pb2_grpc.LeaseServiceStub(channel)
        self._records = dedup_pb2_grpc.DedupServiceStub(channel)
        self._sessions = session_pb2_grpc.SessionServiceStub(channel)
        self._session = session
        self._held = lease_pb2.ReleaseLeaseRequest()
        self._written: dedup_pb2.CompleteRecordRequest | None = None

    async def acquire(self) -> None:
        request = lease_pb2.AcquireLeaseRequest(tenant=TENANT, name=self.name, session_id=self._session)
        granted: lease_pb2.AcquireLeaseResponse = await self._leases.AcquireLease(request, timeout=self.timeout_s)
        self._held = lease_pb2.ReleaseLeaseRequest(
            tenant=TENANT, name=request.name, session_id=self._session, token=granted.token
        )

    async def release(self) -> None:
        await self._leases.ReleaseLease(self._held, timeout=self.timeout_s)

    async def renew(self) -> None:
        request = session_pb2.RenewSessionRequest(tenant=TENANT, session_id=self._session)
        await self._sessions.RenewSession(request, timeout=self.timeout_s)

    async def _begin_record(self, key: str) -> dedup_pb2.CompleteRecordRequest:
        beginning = dedup_pb2.BeginRecordRequest(tenant=TENANT, session_id=self._session, key=key)
        await self._records.BeginRecord(beginning, timeout=self.timeout_s)
        return dedup_pb2.CompleteRecordRequest(
            tenant=TENANT, session_id=self._session, key=key, attempt=1, result=self.value
        )

    async def write(self) -> None:
        """Complete one idempotency record on every call, always with the same result. The first call creates it."""
        if self._written is None:
            self._written = await self._begin_record(self.name)
        await self._records.CompleteRecord(self._written, timeout=self.timeout_s)


@contextlib.asynccontextmanager
async def _tenure_unary(address: str, ttl_ms: int | None) -> AsyncIterator[Join]:
    async with grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS) as channel:

        async def join(number: str, value: bytes) -> Client:
            stub = session_pb2_grpc.SessionServiceStub(channel)
            opening = session_pb2.OpenSessionRequest(tenant=TENANT, ttl_ms=ttl_ms or TTL_MS)
            opened: session_pb2.OpenSessionResponse = await stub.OpenSession(opening, timeout=TIMEOUT_S)
            return Unary(channel, opened.session.session_id, number, value)

        yield join


# ---- Tenure: the client library's stream ----


class Stream(Client):
    """A client that uses the Python library, like a task of an agent next to its sidecar."""

    def __init__(self, agent: tenure.Client, number: str, value: bytes) -> None:
        super().__init__(number, value)
        self._agent = agent
        self._held: tenure.Lease | None = None
        self._written: tenure.Attempt | None = None
        self._working: asyncio.Task[None] | None = None
        self._starts: asyncio.Queue[tenure.Run] = asyncio.Queue()

    async def acquire(self) -> None:
        self._held = await self._agent.acquire(self.name, timeout=self.timeout_s)

    async def release(self) -> None:
        assert self._held is not None
        await self._held.release(timeout=self.timeout_s)

    async def _begin_record(self) -> tenure.Attempt:
        attempt = await self._agent.begin(self.name, on_owner_loss="retry", timeout=self.timeout_s)
        assert isinstance(attempt, tenure.Attempt)
        return attempt

    async def write(self) -> None:
        if self._written is None:
            self._written = await self._begin_record()
        await self._written.complete(self.value, timeout=self.timeout_s)

    async def store_key(self) -> None:
        attempt = await self._agent.begin(random_key(), on_owner_loss="retry", timeout=self.timeout_s)
        assert isinstance(attempt, tenure.Attempt)
        await attempt.complete(self.value, timeout=self.timeout_s)

    async def run_job(self) -> None:
        job = self.name.replace("/", "-")
        if self._working is None:
            await self._agent.apply_job(job, owner="bench", runbook_url="https://example.org/bench")
            self._agent.job(job)(self._note_start)
            self._working = asyncio.create_task(self._agent.work())
        await self._agent.trigger_job(job, payload=self.value, timeout=self.timeout_s)
        await asyncio.wait_for(self._starts.get(), self.timeout_s)

    async def _note_start(self, run: tenure.Run) -> None:
        self._starts.put_nowait(run)


@contextlib.asynccontextmanager
async def _tenure_stream(address: str, ttl_ms: int | None) -> AsyncIterator[Join]:
    options: tenure.ConnectOptions = {"ttl_ms": ttl_ms, "disconnect_grace_ms": ttl_ms} if ttl_ms else {}
    async with tenure.connect(address, **options) as agent:

        async def join(number: str, value: bytes) -> Client:
            return Stream(agent, number, value)

        yield join


# ---- etcd ------------------------------------------------------------------------------------------------------------


class Etcd(Client):
    """An etcd client. Its lock is a put-if-absent of a key that is attached to the client's lease."""

    def __init__(self, api: etcd.Api, lease: int, number: str, value: bytes) -> None:
        super().__init__(number, value)
        self._api = api
        self._lease = lease

    @property
    def key(self) -> bytes:
        return self.name.encode()

    async def acquire(self) -> None:
        request = etcd.put_if_absent(self.key, b"", self._lease)
        done = await self._api("KV/Txn", request, "TxnDone", self.timeout_s)
        assert done.succeeded, self.name

    async def release(self) -> None:
        await self._api("KV/DeleteRange", etcd.M["Delete"](key=self.key), "Nothing", self.timeout_s)

    async def write(self) -> None:
        await self._api("KV/Put", etcd.M["Put"](key=self.key, value=self.value), "Nothing", self.timeout_s)


@contextlib.asynccontextmanager
async def _etcd(address: str, ttl_ms: int | None) -> AsyncIterator[Join]:
    async with grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS) as channel:
        api = etcd.Api(channel)

        async def join(number: str, value: bytes) -> Client:
            lease = await api(
                "Lease/LeaseGrant", etcd.M["Grant"](ttl=(ttl_ms or TTL_MS) // 1_000), "Granted", TIMEOUT_S
            )
            return Etcd(api, lease.id, number, value)

        yield join


# ---- Redis -----------------------------------------------------------------------------------------------------------

REDIS_CONNECTIONS_MAX = 10_000


class Redis(Client):
    """A client that uses the lock from the Redis documentation.

    It acquires with ``SET NX PX`` and a unique value. It releases with a script that deletes the key only if the value
    still matches.
    """

    def __init__(self, server: redis.asyncio.Redis, number: str, value: bytes, ttl_ms: int) -> None:
        super().__init__(number, value)
        self._server = server
        self._ttl_ms = ttl_ms
        self._release = server.register_script(RELEASE)

    async def acquire(self) -> None:
        assert await self._server.set(self.name, self.name, nx=True, px=self._ttl_ms), self.name

    async def release(self) -> None:
        await self._release(keys=[self.name], args=[self.name])

    async def write(self) -> None:
        await self._server.set(self.name, self.value)

    async def store_key(self) -> None:
        key = random_key()
        assert await self._server.set(key, b"", nx=True, px=self._ttl_ms), key
        await self._server.set(key, self.value, px=RETENTION_MS)


@contextlib.asynccontextmanager
async def _redis(address: str, ttl_ms: int | None) -> AsyncIterator[Join]:
    """Open a connection pool. The Redis protocol needs a separate connection for each concurrent client."""
    host, _, port = address.rpartition(":")
    options = {"socket_timeout": TIMEOUT_S, "max_connections": REDIS_CONNECTIONS_MAX}
    async with redis.asyncio.Redis(host=host, port=int(port), **options) as server:

        async def join(number: str, value: bytes) -> Client:
            return Redis(server, number, value, ttl_ms or TTL_MS)

        yield join


# ---- Postgres ----

BEGIN_KEY = "INSERT INTO keys VALUES ($1, now() + interval '30 days') ON CONFLICT DO NOTHING"


class Postgres(Client):
    """A client with its own connection to the table of ``bench.keys``. Each statement is a transaction."""

    def __init__(self, connection: Any, number: str, value: bytes) -> None:
        super().__init__(number, value)
        self._connection = connection

    async def acquire(self) -> None:
        raise NotImplementedError

    release = write = acquire

    async def store_key(self) -> None:
        key = random_key()
        assert await self._connection.execute(BEGIN_KEY, key) == "INSERT 0 1", key
        await self._connection.execute("UPDATE keys SET result = $2 WHERE key = $1", key, self.value)


@contextlib.asynccontextmanager
async def connect_to_postgres(url: str) -> AsyncIterator[Any]:
    """Open a connection. Raise ConnectionError if the server accepts none yet."""
    import asyncpg  # optional

    try:
        connection = await asyncpg.connect(url, timeout=TIMEOUT_S, command_timeout=None)
    except asyncpg.CannotConnectNowError as error:
        raise ConnectionError(str(error)) from error
    try:
        yield connection
    finally:
        await connection.close()


@contextlib.asynccontextmanager
async def _postgres(address: str, ttl_ms: int | None) -> AsyncIterator[Join]:
    async with contextlib.AsyncExitStack() as stack:

        async def join(number: str, value: bytes) -> Client:
            return Postgres(await stack.enter_async_context(connect_to_postgres(address)), number, value)

        yield join


KINDS: dict[str, Callable[[str, int | None], contextlib.AbstractAsyncContextManager[Join]]] = {
    "tenure": _tenure_unary,
    "tenure-stream": _tenure_stream,
    "etcd": _etcd,
    "redis": _redis,
    "postgres": _postgres,
}


# ---- Lock holders ----


@contextlib.asynccontextmanager
async def hold_lock(kind: str, address: str, name: str, grace_ms: int | None) -> AsyncIterator[None]:
    """Wait for a lock and hold it during the ``with`` block, using the shortest TTL that all products allow.

    ``grace_ms`` is how long the lock outlives a broken connection, or None for the default. Only Tenure supports it.
    """
    if kind == "etcd":
        channel = grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
        async with channel, _etcd_lock(etcd.Api(channel), name):
            yield
    else:
        async with tenure.connect(address, ttl_ms=HOLDER_TTL_MS, disconnect_grace_ms=grace_ms) as client:
            await client.acquire(name, wait=LOCK_WAIT_S)
            yield


@contextlib.asynccontextmanager
async def _etcd_lock(api: etcd.Api, name: str) -> AsyncIterator[None]:
    lease = await api("Lease/LeaseGrant", etcd.M["Grant"](ttl=1), "Granted", TIMEOUT_S)
    keeping = asyncio.create_task(_keep_alive(api, lease))
    try:
        await api("Lock/Lock", etcd.M["Lock"](name=name.encode(), lease=lease.id), "Nothing", LOCK_WAIT_S)
        yield
    finally:
        keeping.cancel()
        with contextlib.suppress(grpc.RpcError):
            await api("Lease/LeaseRevoke", etcd.M["Lease"](id=lease.id), "Nothing", TIMEOUT_S)


async def _keep_alive(api: etcd.Api, lease: Any) -> None:
    """Renew the lease three times per TTL, as etcd's own clients do."""
    stream = api.stream("Lease/LeaseKeepAlive", "Lease", "Nothing")
    while True:
        await stream.write(etcd.M["Lease"](id=lease.id))
        await stream.read()
        await asyncio.sleep(lease.ttl / 3)
