"""Starts three real sidecars from a state, and measures a follower's time and memory in each of its costly moments."""

from __future__ import annotations

import asyncio
import contextlib
import re
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import grpc.aio
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from bench.clients import CHANNEL_OPTIONS, FAILURES, open_clients
from bench.clusters import POLL_S, Tenure
from bench.command import EXIT_SIGNALLED, run_until_signal
from bench.figures import format_plain
from bench.load import read_cpu_s
from sidecar.consensus.backup import create_data_dir
from sidecar.consensus.ports import StoreIdentity
from sidecar.dev.sidecars import Sidecar
from sidecar.dev.state_dir import StateDir
from sidecar.server.restoring import NOTHING

LIMIT_S = 1_800.0
# A short log makes the follower that was stopped need a snapshot.
SETTINGS = {"TENURE_SNAPSHOT_ENTRIES": "100"}


class Footprint:
    def __init__(self, folder: StateDir) -> None:
        self.cluster = Tenure(folder, settings=SETTINGS)
        self.rows = [["a follower", "took", "CPU time", "peak", "resident afterwards"]]

    @contextlib.contextmanager
    def phase(self, name: str, node: Sidecar) -> Iterator[None]:
        """Add a row for the ``with`` block, which may start the node."""
        began_s = time.monotonic()
        cpu_s = 0.0
        if node.running:
            cpu_s = read_cpu_s(node.pid)
            Path(f"/proc/{node.pid}/clear_refs").write_text("5")  # resets the peak
        yield
        status = Path(f"/proc/{node.pid}/status").read_text()
        sizes = [f"{int(kib) * 1024 / 1e6:,.0f} MB" for kib in re.findall(r"Vm(?:HWM|RSS):\s*(\d+)", status)]
        self.rows.append([name, f"{time.monotonic() - began_s:.1f} s", f"{read_cpu_s(node.pid) - cpu_s:.1f} s", *sizes])

    async def measure(self, state: bytes) -> None:
        cluster = self.cluster
        for name in cluster.names:
            create_data_dir(cluster.folder.data(name), StoreIdentity("bench", name), cluster.names, NOTHING, [state])
        nodes = [node for node in cluster.nodes.values() if isinstance(node, Sidecar)]
        async with contextlib.AsyncExitStack() as stack, asyncio.timeout(LIMIT_S):
            stack.push_async_callback(cluster.stop)
            await cluster.start()
            for node in nodes:
                await node.until_ready()
            leader = await cluster.wait_until_healthy()
            follower, other = (node for node in nodes if node.name != leader)
            own, others = [
                cluster_pb2_grpc.ClusterServiceStub(
                    await stack.enter_async_context(grpc.aio.insecure_channel(address, CHANNEL_OPTIONS))
                )
                for address in (follower.address, cluster.addresses[leader])
            ]

            await follower.kill()
            with self.phase("restarts, until it is ready", follower):
                await follower.start()
                await follower.until_ready()
            with self.phase("writes a snapshot", follower):
                await own.TakeSnapshot(cluster_pb2.TakeSnapshotRequest(), timeout=LIMIT_S, wait_for_ready=True)
            with self.phase("saves a backup", follower):
                async for _ in own.SaveBackup(cluster_pb2.SaveBackupRequest(), timeout=LIMIT_S):
                    pass

            await follower.kill()
            missed = (await get_status(others)).last_index + 1
            while (await get_status(others)).first_index <= missed:
                with contextlib.suppress(*FAILURES):  # A busy machine can delay a write beyond its timeout.
                    async with open_clients("tenure", [other.address]) as (client,):
                        await client.write()
            with self.phase("restarts, and needs the leader's snapshot", follower):
                await follower.start()
                while (await get_status(own)).applied_index <= missed:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)


async def get_status(stub: cluster_pb2_grpc.ClusterServiceAsyncStub) -> cluster_pb2.GetStatusResponse:
    return await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=LIMIT_S, wait_for_ready=True)


def measure(state: bytes) -> int:
    """Print the figures for the payload of a snapshot, and return the exit status."""
    print(f"\na snapshot of {len(state) / 1e6:.0f} MB\n", flush=True)
    with tempfile.TemporaryDirectory(prefix="bench-") as place:
        folder = StateDir(Path(place) / "cluster")
        folder.open(keep=False)
        footprint = Footprint(folder)
        try:
            return EXIT_SIGNALLED if run_until_signal(footprint.measure(state)) else 0
        finally:
            folder.close(keep=False)
            print("\n".join(format_plain(footprint.rows)))
