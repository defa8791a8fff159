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

from bench.clients import CHANNEL_OPTIONS
from bench.clusters import Tenure
from bench.command import EXIT_SIGNALLED, run_until_signal
from bench.data_dirs import create_voters
from bench.figures import format_plain
from bench.load import read_cpu_s
from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.dev.sidecars import Sidecar
from sidecar.dev.state_dir import StateDir

LIMIT_S = 1_800.0
SNAPSHOT = "snapshot"
DATABASE = "1.sqlite3"


class Footprint:
    def __init__(self, folder: StateDir) -> None:
        self.cluster = Tenure(folder)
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

    async def measure(self, state_dir: Path) -> None:
        cluster = self.cluster
        create_voters(cluster.folder, cluster.names, [(state_dir / SNAPSHOT).read_bytes()], state_dir / DATABASE)
        nodes = [node for node in cluster.nodes.values() if isinstance(node, Sidecar)]
        async with contextlib.AsyncExitStack() as stack, asyncio.timeout(LIMIT_S):
            stack.push_async_callback(cluster.stop)
            await cluster.start()
            for node in nodes:
                await node.until_ready()
            leader = await cluster.wait_until_healthy()
            follower = next(node for node in nodes if node.name != leader)
            channel = await stack.enter_async_context(grpc.aio.insecure_channel(follower.address, CHANNEL_OPTIONS))
            own = cluster_pb2_grpc.ClusterServiceStub(channel)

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
            # The log waits for an absent voter, so only damage makes it load the leader's state beside its own.
            SqliteDatabases(follower.data).get(int(Path(DATABASE).stem)).mark_damaged("marked by the benchmark")
            with self.phase("restarts, and needs the leader's snapshot", follower):
                await follower.start()
                await follower.until_ready()
            assert "replaced by the leader's snapshot" in cluster.folder.log(follower.name).read_text()


def measure(state_dir: Path) -> int:
    """Print the figures for a saved state, and return the exit status."""
    snapshot_mb, database_mb = ((state_dir / name).stat().st_size / 1e6 for name in (SNAPSHOT, DATABASE))
    print(f"\na snapshot of {snapshot_mb:.0f} MB, and a database of {database_mb:.0f} MB\n", flush=True)
    with tempfile.TemporaryDirectory(prefix="bench-") as place:
        folder = StateDir(Path(place) / "cluster")
        folder.open(keep=False)
        footprint = Footprint(folder)
        try:
            return EXIT_SIGNALLED if run_until_signal(footprint.measure(state_dir)) else 0
        finally:
            folder.close(keep=False)
            print("\n".join(format_plain(footprint.rows)))
