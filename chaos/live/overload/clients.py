"""A process with many real clients, which work for jobs or call as fast as they can when the scenario asks them to.

It also runs on the client of a release, so it uses only the public API. Each connection to its control socket carries
one call of a method of ``Clients``, as a line of JSON, and the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import sys
import time
import traceback
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any

import grpc.aio
import msgspec
import tenure
from tenure.v1 import lease_pb2, lease_pb2_grpc, watch_pb2, watch_pb2_grpc

from chaos.live.overload.figures import TTL_S, Calls, Holders

RUNBOOK_URL = "https://wiki.example/chaos"
CONCURRENT_MAX = 1_000
SHORT_RUN_S = 1.0
SETUP_CALLERS = 64
CONNECTING_MAX = 24
# A caller waits this long after an error that names no delay.
PAUSE_S = 0.1
WARM_UP_S = 1.0
HOT_LEASE = "hot"
CALLS = {"locks": ("acquire", "release"), "hot lock": ("acquire", "release"), "triggers": ("trigger_job",)}


class Clients:
    def __init__(self) -> None:
        self._clients: list[tenure.Client] = []
        self._leases: list[tenure.Lease] = []
        self._lost: set[tenure.Client] = set()
        self._workers = asyncio.TaskGroup()
        self._started: set[tuple[str, int]] = set()
        self._restarted: set[tuple[str, int]] = set()
        self._finished = 0
        self._callers = 0
        self._unread: list[object] = []

    async def serve(self, path: str) -> None:
        requests: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        server = await asyncio.start_unix_server(lambda *streams: requests.put_nowait(streams), path)
        # Any failure of a task ends the process, so that the scenario cannot overlook it.
        async with server, self._workers:
            while True:
                self._workers.create_task(self._respond(*await requests.get()))

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            method, arguments = msgspec.json.decode(await reader.readline())
            try:
                writer.write(msgspec.json.encode(await getattr(self, method)(*arguments)))
            except Exception:
                traceback.print_exc()  # The workers' graceful shutdown would delay it.
                raise

    async def connect(self, addresses: list[str], count: int) -> None:
        """Spread clients over the addresses. Each holds a lease, which shows when its session was last renewed."""
        targets = itertools.islice(itertools.cycle(addresses), count)
        while batch := list(itertools.islice(targets, CONNECTING_MAX)):
            for client, lease in await asyncio.gather(*map(self._connect, batch)):
                self._clients.append(client)
                self._leases.append(lease)

    async def _connect(self, address: str) -> tuple[tenure.Client, tenure.Lease]:
        name = f"client-{uuid.uuid4().hex[:12]}"
        client = await tenure.connect(address, agent=name, ttl_ms=round(TTL_S * 1_000))
        client.on_session_lost(lambda _: self._lost.add(client))
        return client, await client.acquire(name)

    async def count(self) -> Holders:
        pairs = zip(self._clients, self._leases, strict=True)
        kept = [lease for client, lease in pairs if client not in self._lost and not lease.lost]
        return Holders(
            sessions=len(self._clients),
            lost=len(self._clients) - len(kept),
            renewal_age_s=max((TTL_S - lease.remaining() for lease in kept), default=0.0),
            started=len(self._started),
            finished=self._finished,
            restarted=len(self._restarted),
        )

    async def probe(self, count: int, limit_s: float) -> bool:
        """Return whether each of the first ``count`` clients can take and release a lock within ``limit_s``."""

        async def lock(client: tenure.Client) -> None:
            await (await client.acquire(f"probe-{uuid.uuid4().hex}")).release()

        try:
            async with asyncio.timeout(limit_s):
                return not any(await asyncio.gather(*map(lock, self._clients[:count]), return_exceptions=True))
        except TimeoutError:
            return False

    # ---- jobs ------------------------------------------------------------------------------------------------------

    async def queue(self, job: str, count: int) -> None:
        """Define a job, and trigger it ``count`` times."""
        await self._clients[0].apply_job(
            job, overlap_policy="allow", concurrent_max=CONCURRENT_MAX, owner="chaos", runbook_url=RUNBOOK_URL
        )
        numbers = iter(range(count))

        async def trigger(client: tenure.Client) -> None:
            for number in numbers:
                while True:
                    try:
                        await client.trigger_job(job, payload={"number": number})
                        break
                    except tenure.Overloaded as error:
                        await asyncio.sleep(error.retry_delay or PAUSE_S)

        await asyncio.gather(*map(trigger, itertools.islice(itertools.cycle(self._clients), SETUP_CALLERS)))

    async def schedule(self, due_wall_s: float | None) -> None:
        """Define one short job for each client. All are due at the same time, or with None never."""
        due = datetime.fromtimestamp(due_wall_s, UTC) if due_wall_s else None
        async with asyncio.TaskGroup() as applying:
            for number, client in enumerate(self._clients):
                job = f"short-{number}"
                applying.create_task(client.apply_job(job, schedule=due, owner="chaos", runbook_url=RUNBOOK_URL))

    async def count_queued(self, job: str) -> int:
        return (await self._clients[0].get_job(job, timeout=2 * TTL_S)).pending

    async def wait_for_workers(self, job: str) -> None:
        async with asyncio.timeout(2 * TTL_S):
            while (await self._clients[0].get_job(job)).workers < len(self._clients):  # noqa: ASYNC110
                await asyncio.sleep(PAUSE_S)

    async def work(self, slots: int, jobs: list[str]) -> None:
        """Let every client serve these jobs. The runs of the job ``long`` never end."""
        for client in self._clients:
            for job in jobs:
                client.job(job)(self._handle)
            self._workers.create_task(client.work(slots=slots))

    async def _handle(self, run: tenure.Run) -> None:
        occurrence = (run.job, run.sequence)
        if occurrence in self._started or run.attempt > 1:
            self._restarted.add(occurrence)
        self._started.add(occurrence)
        try:
            await (asyncio.Event().wait() if run.job == "long" else asyncio.sleep(SHORT_RUN_S))
        except asyncio.CancelledError:
            self._restarted.add(occurrence)
            raise
        self._finished += 1

    # ---- floods ----------------------------------------------------------------------------------------------------

    async def flood(self, kind: str, callers: int, seconds: float) -> Calls:
        """Keep ``callers`` calls in flight for ``seconds``, and then wait for the outcomes of the last ones."""
        operation = {"locks": _lock, "hot lock": lambda client: _lock(client, HOT_LEASE), "triggers": _trigger}[kind]
        began_s = time.monotonic()
        confirmed_s: list[float] = []
        rejected, failed, unknown = Counter[str](), Counter[str](), Counter[str]()

        async def call(client: tenure.Client) -> None:
            while (time.monotonic() - began_s) < seconds:
                names = iter(CALLS[kind])
                try:
                    async for _ in operation(client):
                        next(names)
                        confirmed_s.append(time.monotonic() - began_s)
                except tenure.TenureError as error:
                    is_definite = isinstance(error, tenure.Definite)
                    counts = unknown if not is_definite else rejected if error.retry_delay else failed
                    counts[f"{type(error).__name__} ({error.reason}) in {next(names)}"] += 1
                    await asyncio.sleep(min(error.retry_delay or PAUSE_S, began_s + seconds - time.monotonic()))
            self._callers -= 1

        self._callers = callers
        await asyncio.gather(*map(call, itertools.islice(itertools.cycle(self._clients), callers)))
        return Calls(
            callers=callers,
            confirmed=len(confirmed_s),
            per_s=sum(WARM_UP_S <= at_s < seconds for at_s in confirmed_s) / (seconds - WARM_UP_S),
            rejected=rejected,
            failed=failed,
            unknown=unknown,
        )

    async def open_unread(self, address: str, watches: int, idle: int, observers: int) -> None:
        """Open streams that are never read again. ``idle`` of the watches match no event, and the others all."""
        channel = grpc.aio.insecure_channel(address)
        watch = watch_pb2_grpc.WatchServiceStub(channel).Watch
        observe = lease_pb2_grpc.LeaseServiceStub(channel).ObserveLease
        prefixes = [f"none-{number}" if number < idle else "" for number in range(watches)]
        streams: list[grpc.aio.UnaryStreamCall[Any, Any]] = [
            *(watch(watch_pb2.WatchRequest(tenant="default", subject_prefix=prefix)) for prefix in prefixes),
            *(observe(lease_pb2.ObserveLeaseRequest(tenant="default", name=HOT_LEASE)) for _ in range(observers)),
        ]
        self._unread += (channel, streams)
        await asyncio.gather(*(stream.read() for stream in streams))

    async def count_callers(self) -> int:
        """Return how many callers of the flood have not finished."""
        return self._callers


async def _lock(client: tenure.Client, name: str = "") -> AsyncIterator[None]:
    """Yield after each confirmed call. Whole locks would come in waves, because all callers start together."""
    lease = await client.acquire(name or f"lock-{uuid.uuid4().hex}")
    yield
    await lease.release()
    yield


async def _trigger(client: tenure.Client) -> AsyncIterator[None]:
    await client.trigger_job("keyed", key=uuid.uuid4().hex)
    yield


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    asyncio.run(Clients().serve(sys.argv[1]))
