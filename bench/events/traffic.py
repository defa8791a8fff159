"""Sends events at a fixed rate to a loaded cluster, kills its leader halfway, and checks what the receiver got."""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import sys
import time
from collections import Counter

import grpc.aio
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from bench.clients import CHANNEL_OPTIONS, TENANT, TIMEOUT_S, describe_error
from bench.durable.receiver import Receiver
from bench.events.history import PAYLOAD, EventStore, key_of_event
from bench.keys.memory import read_own_mb
from bench.load import read_cpu_s
from bench.programs import events, work
from bench.schedulers import NotMeasured
from sidecar.dev.processes import Process

SAMPLES = 180
DOWN_PART = 30  # of the duration, for which the killed voter stays down
REPEATED_PART = 10  # of the events, which are delivered again, as is one of the loaded events each time
DRAINED_WITHIN_S = 300
RUNNING_WITHIN_S = 4 * events.MODEL_S
GROWTH_MAX = 1.05


class Traffic:
    def __init__(self, store: EventStore, per_second: int, duration_s: float) -> None:
        self._store = store
        self._cluster = store.cluster
        self._per_second = per_second
        self._duration_s = duration_s
        self._receiver = Receiver()
        self._agents: list[Process] = []
        self._accepted: set[str] = set()  # the keys of the triggers
        self._held: set[str] = set()
        self._killed_s = 0.0
        self._delays_s: list[float] = []
        self._own_mb: dict[str, list[float]] = {node: [] for node in store.cluster.names}
        self.faults = Counter[str]()

    async def run(self) -> None:
        leader = await self._cluster.wait_until_healthy()
        survivor = next(node for node in self._cluster.names if node != leader)
        async with contextlib.AsyncExitStack() as cleanup:
            await self._start_agents(cleanup)
            client = await cleanup.enter_async_context(tenure.connect(self._cluster.addresses[survivor]))
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._watch())
                tasks.create_task(self._kill(leader))
                began_s = time.monotonic()
                for number in range(round(self._per_second * self._duration_s)):
                    await asyncio.sleep(began_s + number / self._per_second - time.monotonic())
                    tasks.create_task(self._deliver(client, f"{time.time_ns()}-{number}", number % REPEATED_PART == 0))
            await self._drain(self._cluster.addresses[survivor])
            self._cluster.require_running(*self._agents)

    async def _start_agents(self, cleanup: contextlib.AsyncExitStack) -> None:
        server = await asyncio.start_server(self._receiver.serve, "127.0.0.1", 0, backlog=1_024)
        cleanup.callback(server.close)
        _, port = server.sockets[0].getsockname()
        for node, address in self._cluster.addresses.items():
            name = f"agent-{node}"
            variables = {work.WORKER: name, work.ADDRESS: address, work.OPTION: str(port)}
            agent = Process(name, [sys.executable, "-m", events.__name__], variables, self._cluster.folder.log(name))
            cleanup.push_async_callback(agent.stop, 2 * events.MODEL_S)
            await agent.start()
            self._agents.append(agent)

    async def _deliver(self, client: tenure.Client, key: str, is_repeated: bool) -> None:
        payload = key.encode().ljust(events.PAYLOAD_BYTES)
        repeats = {key: payload, key_of_event(random.randrange(self._store.events)): PAYLOAD} if is_repeated else {}
        began_s = time.monotonic()
        try:
            await client.trigger_job(events.JOB, key=key, payload=payload)
            self._accepted.add(key)
            self._delays_s.append(time.monotonic() - began_s)
            for known, same in repeats.items():
                if not (await client.trigger_job(events.JOB, key=known, payload=same)).repeated:
                    self.faults["a known key looked new"] += 1
        except tenure.TenureError as error:
            self.faults[f"an event was rejected: {describe_error(error)[:200]}"] += 1

    async def _kill(self, node: str) -> None:
        await asyncio.sleep(self._duration_s / 2)
        voter = self._store.sidecars[node]
        await voter.kill()
        self._killed_s = time.time()
        await asyncio.sleep(self._duration_s / DOWN_PART)
        began_s = time.monotonic()
        await voter.start()
        await self._store.until_ready(node)
        print(f"{node} was the leader, and is ready {time.monotonic() - began_s:.1f} s after its restart", flush=True)

    async def _watch(self) -> None:
        for sample in range(1, SAMPLES + 1):
            await asyncio.sleep(self._duration_s / SAMPLES)
            for node, sizes in self._own_mb.items():
                sizes.append(read_own_mb(self._cluster.nodes[node].pid))
            if sample % (SAMPLES // 30) == 0:
                unfinished = len(self._accepted) - self._receiver.effects.total() // events.EFFECTS
                used = ", ".join(f"{sizes[-1]:.0f}" for sizes in self._own_mb.values())
                cpu = ", ".join(f"{read_cpu_s(each.pid):.0f}" for each in self._cluster.nodes.values() if each.running)
                print(f"{len(self._accepted):,} events, {unfinished:,} unfinished; {used} MB; {cpu} s of CPU time")

    async def _drain(self, address: str) -> None:
        """Wait for all effects. An event is held instead if one of its effects was beginning at the killed voter."""
        request = job_pb2.ListOccurrencesRequest(tenant=TENANT, held_only=True, page_size=events.SLOTS)
        async with grpc.aio.insecure_channel(address, CHANNEL_OPTIONS) as channel:
            for _ in range(DRAINED_WITHIN_S):
                await asyncio.sleep(1)
                page = await job_pb2_grpc.JobServiceStub(channel).ListOccurrences(request, timeout=TIMEOUT_S)
                self._held = {each.payload_excerpt.strip() for each in page.occurrences if self._was_interrupted(each)}
                missing = self._receiver.count_missing(self._accepted - self._held, events.EFFECTS)
                if not missing:
                    return
        self.faults["an effect is missing"] = missing

    def _was_interrupted(self, held: job_pb2.Occurrence) -> bool:
        """Return whether an event has an effect in doubt, and was running at the kill. No other hold is excused."""
        return bool(held.progress.entries) and 0 <= self._killed_s - held.due_wall_ms / 1_000 <= RUNNING_WITHIN_S

    def report(self) -> None:
        """Print the figures, and add the faults that they show."""
        if not self._delays_s:
            raise NotMeasured(f"no event was accepted: {', '.join(self.faults)}")
        self.faults["an effect was repeated"] += self._receiver.count_duplicates()
        self.faults["an effect has no event"] += len(self._receiver.senders.keys() - self._accepted)
        delays_ms = [each * 1_000 for each in statistics.quantiles(self._delays_s, n=100, method="inclusive")]
        print(f"{len(self._accepted):,} events were accepted, and {self._receiver.effects.total():,} effects received")
        print(f"{len(self._held)} events that the kill has interrupted are held for review")
        print(
            f"a trigger took {delays_ms[49]:.0f} ms, {delays_ms[98]:.0f} ms at p99, at most {max(self._delays_s):.1f} s"
        )
        quarter = SAMPLES // 4
        for node, sizes in self._own_mb.items():
            medians = [statistics.median(sizes[start : start + quarter]) for start in range(0, SAMPLES, quarter)]
            by_quarter = ", ".join(f"{each:.0f}" for each in medians)
            print(f"own memory of {node}: {by_quarter} MB in the four quarters, and at most {max(sizes):.0f} MB")
            if medians[3] > GROWTH_MAX * medians[2]:  # A leader has more connections, so the roles must be the same.
                self.faults["the memory has grown"] += 1
        self.faults = +self.faults
