"""Measures what a voter writes while replicas wait for a job."""

from __future__ import annotations

import asyncio
import itertools
import time
import urllib.request
from contextlib import AsyncExitStack
from typing import NamedTuple

import psutil
import tenure

from bench.clients import TIMEOUT_S
from bench.clusters import Cluster
from bench.commits.latency import define_jobs
from bench.programs.work import DAY_S
from bench.schedulers import NotMeasured
from sidecar.dev.processes import Process
from sidecar.dev.sidecars import Sidecar

SETUPS: dict[str, tuple[int, tenure.ConnectOptions]] = {
    "3 replicas": (3, {}),
    "3 replicas, switch_staleness=20": (3, {"switch_staleness": 20}),
    "30 replicas": (30, {}),
}
# Replicas that start together renew together, and share their syncs. So their starts are spread over this time.
STAGGER_S = 5.0


class Written(NamedTuple):
    syncs: float
    size_bytes: float


def read_written(node: Process) -> Written:
    assert isinstance(node, Sidecar)
    if not psutil.LINUX:
        raise NotMeasured("only Linux counts the bytes that a process writes")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{node.http_port}/metrics", timeout=TIMEOUT_S) as response:
        words = response.read().decode().split()
    syncs = float(words[words.index("tenure_log_sync_seconds_count") + 1])
    return Written(syncs, psutil.Process(node.pid).io_counters().write_bytes)


async def do_nothing(_: tenure.Run) -> None:
    pass


async def measure_day(cluster: Cluster, replicas: int, options: tenure.ConnectOptions, seconds: float) -> Written:
    """Return what the voter that writes the most would write in a day."""
    await define_jobs(cluster.addresses[cluster.names[0]], "idle")
    async with AsyncExitStack() as stack:
        for address in itertools.islice(itertools.cycle(cluster.addresses.values()), replicas):
            agent = tenure.Agent("bench", address, **options)
            agent.job("idle")(do_nothing)
            await stack.enter_async_context(agent.lifespan())
            await asyncio.sleep(STAGGER_S / replicas)
        await asyncio.sleep(2 * STAGGER_S)  # A replica needs two keepalives to find the common beat.

        async def measure(node: Process) -> Written:
            before = await asyncio.to_thread(read_written, node)
            began_s = time.monotonic()
            await asyncio.sleep(seconds)
            cluster.require_running()
            after = await asyncio.to_thread(read_written, node)
            scale = DAY_S / (time.monotonic() - began_s)
            return Written((after.syncs - before.syncs) * scale, (after.size_bytes - before.size_bytes) * scale)

        voters = await asyncio.gather(*map(measure, cluster.nodes.values()))
        return max(voters, key=lambda each: each.size_bytes)
