"""Times locks, steps, effects and jobs on a slow cluster, in multiples of its unit."""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

import tenure

from bench.clients import TIMEOUT_S, open_clients
from bench.clusters import Cluster, Tenure
from bench.schedulers import NotMeasured

LOCK, STEP, EFFECT, START, RESULT = CALLS = ("lock", "step", "effect", "trigger to start", "trigger to result")
LEADER, FOLLOWER = PLACES = ("leader", "follower")
ALONE, BUSY = LOADS = ("alone", "busy")
WRITES_PER_UNIT = 2
# A busy lock varies by whole syncs, and its aim is for the median, so it needs more samples than the other calls.
BUSY_LOCKS_PER_SAMPLE = 7


class Case(NamedTuple):
    call: str
    load: str
    place: str


Samples = dict[Case, list[float]]


async def echo(number: int) -> int:
    return number


DURABLE = {STEP: tenure.step(echo, name="step"), EFFECT: tenure.effect(echo, name="effect")}


async def define_jobs(address: str, *names: str) -> None:
    """Define jobs without a schedule. They get one attempt, because a second one would time replays."""
    async with tenure.connect(address) as client:
        for name in names:
            await client.apply_job(name, owner="bench", runbook_url="https://example.org/bench", attempts_max=1)


class Latency:
    def __init__(self, cluster: Cluster, unit_ms: int, count: int) -> None:
        self._cluster = cluster
        self._unit_s = unit_ms / 1_000
        self._count = count
        self._chance = random.Random(0)
        self._found: dict[str, list[float]] = defaultdict(list)

    async def measure(self, load: str, place: str) -> Samples:
        """Time each call that the product has. Raise NotMeasured if the leader changes meanwhile."""
        cluster = self._cluster
        leader = await cluster.wait_until_healthy(under_load=True)
        node = leader if place == LEADER else next(name for name in cluster.names if name != leader)
        self._found.clear()
        async with AsyncExitStack() as stack:
            if load == BUSY:
                await stack.enter_async_context(self._keep_busy(cluster.addresses[leader]))
            locks = self._count * (BUSY_LOCKS_PER_SAMPLE if load == BUSY else 1)
            await self._time_locks(cluster.addresses[node], locks)
            if isinstance(cluster, Tenure):
                await self._time_jobs(cluster.addresses[node])
        if await cluster.leader(node) != leader:
            raise NotMeasured("the leader changed. Use an idle machine, or a lower --unit-ms")
        return {Case(call, load, place): found for call, found in self._found.items()}

    @asynccontextmanager
    async def _keep_busy(self, address: str) -> AsyncIterator[None]:
        """Send writes during the block, without waiting for earlier ones. Raise afterwards if one has failed."""
        async with open_clients(self._cluster.clients[0], [address]) as (client,):
            await client.write()
            writes: list[asyncio.Task[None]] = []

            async def send() -> None:
                due_s = time.monotonic()
                while True:
                    writes.append(asyncio.create_task(client.write()))
                    due_s += self._chance.uniform(0.5, 1.5) * self._unit_s / WRITES_PER_UNIT
                    await asyncio.sleep(due_s - time.monotonic())

            sending = asyncio.create_task(send())
            try:
                yield
                sending.cancel()
                await asyncio.gather(*writes)
            finally:
                for task in (sending, *writes):
                    task.cancel()
                await asyncio.gather(*writes, return_exceptions=True)

    async def _pause(self) -> float:
        """Wait for a random time, so that calls meet every phase of a running sync. Return the time afterwards."""
        await asyncio.sleep(self._chance.uniform(0, 2) * self._unit_s)
        return time.monotonic()

    def _record(self, call: str, began_s: float) -> None:
        self._found[call].append((time.monotonic() - began_s) / self._unit_s)

    async def _time_locks(self, address: str, count: int) -> None:
        async with open_clients(self._cluster.clients[-1], [address], count) as clients:
            for client in clients:  # Each has its own lock, so no release comes in between.
                began_s = await self._pause()
                await client.acquire()
                self._record(LOCK, began_s)

    async def _time_durable_calls(self, _: tenure.Run) -> None:
        for call, function in DURABLE.items():
            for number in range(self._count):
                began_s = await self._pause()
                await function(number)
                self._record(call, began_s)

    async def _time_jobs(self, address: str) -> None:
        async def start(_: tenure.Run) -> None:
            self._record(START, triggered_s)

        await define_jobs(address, "calls", "empty")
        agent = tenure.Agent("bench", address)
        agent.job("calls")(self._time_durable_calls)
        agent.job("empty")(start)
        async with agent.lifespan():
            await agent.wait_for_result(await agent.trigger_job("calls"), timeout=TIMEOUT_S * self._count)
            for _ in range(self._count):
                triggered_s = await self._pause()
                await agent.wait_for_result(await agent.trigger_job("empty"), timeout=TIMEOUT_S)
                self._record(RESULT, triggered_s)
