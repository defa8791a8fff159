"""Workloads that measure the memory and CPU time of idle sidecars, without and with many sessions."""

from __future__ import annotations

import asyncio
import time

import psutil

from bench.clusters import Cluster
from bench.load import HOLD_SESSIONS, READY, read_cpu_s
from bench.workloads import Context, find_tenure, require_resources
from sidecar.dev.processes import Process

SETTLE_S = 2.0
WATCHED_S = 15.0
PERIOD_MS = 5_000  # a third of the default TTL
KB_PER_SESSION = 20  # rough total for all nodes and clients, used to skip runs that cannot fit in memory


class ResourceUsage:
    """The resource usage of a process, measured from this object's creation until ``figures`` is called."""

    def __init__(self, pid: int) -> None:
        self._process = psutil.Process(pid)
        self._began_s = time.perf_counter()
        self._cpu_s = self._cpu()
        self._written = self._bytes()

    def _cpu(self) -> float:
        return read_cpu_s(self._process.pid)

    def _bytes(self) -> int:
        return int(self._process.io_counters().write_bytes)

    def figures(self) -> dict[str, float]:
        seconds = time.perf_counter() - self._began_s
        return {
            "memory_mb": self._process.memory_info().rss / 1e6,
            "cpu_cores": (self._cpu() - self._cpu_s) / seconds,
            "to_disk_kb_per_s": (self._bytes() - self._written) / 1e3 / seconds,
            "files": self._process.num_fds(),
        }

    @staticmethod
    def highest(figures: list[dict[str, float]]) -> dict[str, float]:
        return {measure: max(each[measure] for each in figures) for measure in figures[0]}


async def record_usage(
    context: Context, case: str, cluster: Cluster, seconds: float, *clients: Process, rounds: int = 1
) -> None:
    """Record the leader's resource usage and the highest usage among the followers, while ``clients`` are running."""
    leader = await cluster.wait_until_healthy()
    for _ in range(rounds):
        uses = {node: ResourceUsage(process.pid) for node, process in cluster.nodes.items()}
        await asyncio.sleep(seconds)
        cluster.require_running(*clients)
        found = {node: use.figures() for node, use in uses.items()}
        context.add(f"{case}, leader", cluster.name, found.pop(leader))
        if found:
            context.add(f"{case}, follower", cluster.name, ResourceUsage.highest(list(found.values())))


async def idle(context: Context) -> None:
    """Resource usage without any client requests. All products are sampled at the same time."""

    async def watch(cluster: Cluster) -> None:
        with context.skip_on_error(cluster.name):
            await record_usage(
                context, "idle", cluster, min(WATCHED_S, 4 * context.size.seconds), rounds=context.size.rounds
            )

    async with context.clusters() as clusters:
        await asyncio.sleep(SETTLE_S)
        await asyncio.gather(*map(watch, clusters))


async def sessions(context: Context) -> None:
    """Resource usage with 10,000 idle sessions, spread over all sidecars. Each is renewed every 5 s, as a TTL of 15 s
    requires, with a unary call.
    """
    count = context.size.sessions
    rounds = context.size.rounds
    require_resources(memory_mb=count * KB_PER_SESSION // 1_000)
    async with context.clusters(only="tenure") as clusters:
        cluster = find_tenure(clusters)
        options = ("--clients", str(count), "--period-ms", str(PERIOD_MS))
        async with cluster.run_clients(READY, "tenure", cluster.names, HOLD_SESSIONS, *options) as client:
            await asyncio.sleep(SETTLE_S)  # wait until the client prints renewal counts
            renewed = int(client.log_tail(1))
            began_s = time.perf_counter()
            await record_usage(context, f"{count:,} sessions", cluster, WATCHED_S / rounds, client, rounds=rounds)
            rate = (int(client.log_tail(1)) - renewed) / (time.perf_counter() - began_s)
            context.add(f"{count:,} sessions, leader", cluster.name, {"renewals_per_s": rate})
