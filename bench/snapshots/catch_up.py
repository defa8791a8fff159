"""Measure how long a large snapshot blocks the event loop of each node in a cluster of three.

All nodes start with the large state. One follower is stopped until the others have compacted their logs. It then
catches up through the leader's snapshot, and frees its old state. Last, the leader computes a digest and saves a
backup. Agents with a TTL of 2 s stay connected to the two other nodes.

Each cell shows the longest block, and in brackets the most CPU time that the process used during one block. Use the
second figure on a busy machine. The exit status is 1 after a block of 0.2 s, an election or a lost session.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import grpc.aio
import tenure
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from bench.clients import CHANNEL_OPTIONS, FAILURES, describe_error, open_clients
from bench.clusters import NO_DASHBOARD, POLL_S, STOP_S, Tenure
from bench.command import EXIT_FAILED, EXIT_SIGNALLED, at_least, parse_options, run_until_signal
from bench.data_dirs import create_voters
from bench.figures import format_plain
from bench.schedulers import NotMeasured
from bench.snapshots import probed
from bench.snapshots.state import build_state
from sidecar.dev.sidecars import Sidecar
from sidecar.dev.state_dir import StateDir

AIM_S = 0.2
TTL_MS = 2_000
LIMIT_S = 300.0
# The freeing of the old state cannot be seen from outside, so the follower is watched for this long after its swap.
FREEING_S = 4.0
SETTINGS = NO_DASHBOARD | {"TENURE_SNAPSHOT_ENTRIES": "100"}


class CatchUp:
    def __init__(self, folder: StateDir) -> None:
        self.cluster = cluster = Tenure(folder)
        cluster.nodes = self.sidecars = {
            node: Sidecar(node, "bench", cluster.peers(node), folder, lambda _: None, SETTINGS, probed.SERVE)
            for node in cluster.names
        }
        self.stubs: dict[str, cluster_pb2_grpc.ClusterServiceAsyncStub] = {}
        self.phases: dict[str, tuple[float, float]] = {}  # start and end, on the machine's monotonic clock

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[None]:
        began_s = time.monotonic()
        yield
        self.phases[name] = (began_s, time.monotonic())

    async def status(self, node: str) -> cluster_pb2.GetStatusResponse:
        status: cluster_pb2.GetStatusResponse = await self.stubs[node].GetStatus(
            cluster_pb2.GetStatusRequest(), timeout=LIMIT_S, wait_for_ready=True
        )
        return status

    async def measure(self, state: Sequence[bytes]) -> bool:
        """Print the results, and return True if they meet the aim."""
        cluster = self.cluster
        create_voters(cluster.folder, cluster.names, state)
        async with contextlib.AsyncExitStack() as stack, asyncio.timeout(LIMIT_S):
            stack.push_async_callback(cluster.stop)
            await cluster.start()
            # Store no plain key. With sealed rows, the log would wait for the follower that is stopped.
            for sidecar in self.sidecars.values():
                await sidecar.until_ready()
            leader = await cluster.wait_until_healthy(under_load=True)
            other, behind = (node for node in cluster.names if node != leader)
            for node, address in cluster.addresses.items():
                channel = await stack.enter_async_context(grpc.aio.insecure_channel(address, CHANNEL_OPTIONS))
                self.stubs[node] = cluster_pb2_grpc.ClusterServiceStub(channel)
            agents = [
                await stack.enter_async_context(tenure.connect(cluster.addresses[node], ttl_ms=TTL_MS))
                for node in (leader, other)
            ]
            leases = [await agent.acquire(f"bench/{number}") for number, agent in enumerate(agents)]
            term = (await self.status(leader)).term
            await self.catch_up(leader, behind)
            await self.read_whole_state(leader)
            elections = max([(await self.status(node)).term for node in cluster.names]) - term
            lost = sum(not lease.valid for lease in leases)
        longest_s = self.print_blocks({"leader": leader, "follower": other, "catching up": behind})
        print(f"\nlongest block: {longest_s:.3f} s; elections: {elections}; lost sessions: {lost} of {len(agents)}")
        return longest_s < AIM_S and not elections and not lost

    async def catch_up(self, leader: str, behind: str) -> None:
        await self.cluster.nodes[behind].stop(STOP_S)
        missed = (await self.status(leader)).last_index + 1
        with self.phase("write a snapshot"):
            async with open_clients("tenure", [self.cluster.addresses[leader]]) as (client,):
                while (await self.status(leader)).first_index <= missed:
                    await client.acquire()
                    await client.release()
        await self.cluster.nodes[behind].start()
        await self.status(behind)
        with self.phase("send, load and swap"):
            while (await self.status(behind)).applied_index <= missed:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
        with self.phase("free the old state"):
            await asyncio.sleep(FREEING_S)

    async def read_whole_state(self, node: str) -> None:
        with self.phase("digest"):
            await self.stubs[node].GetDigest(cluster_pb2.GetDigestRequest(), timeout=LIMIT_S)
        with self.phase("backup"):
            async for _ in self.stubs[node].SaveBackup(cluster_pb2.SaveBackupRequest(), timeout=LIMIT_S):
                pass

    def print_blocks(self, nodes: dict[str, str]) -> float:
        """Print the longest blocks by phase and node, and return the longest of all."""
        rows = [["", "took", *nodes]]
        longest_s = 0.0
        for name, (began_s, ended_s) in self.phases.items():
            rows.append([name, f"{ended_s - began_s:.1f} s"])
            for node in nodes.values():
                wall_s, cpu_s = probed.find_longest(self.cluster.folder.log(node), began_s, ended_s)
                rows[-1].append(f"{wall_s * 1000:.0f} ms ({cpu_s * 1000:.0f})")
                longest_s = max(longest_s, wall_s)
        print("\n".join(format_plain(rows)))
        return longest_s


def main(arguments: Sequence[str]) -> int:
    """Run ``python -m bench snapshot`` and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m bench snapshot", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--records", type=at_least(0), default=250_000, help="records in the state [250000]")
    parser.add_argument("--occurrences", type=at_least(0), default=100_000, help="occurrences in the state [100000]")
    options = parse_options(parser, arguments)
    state = build_state(options.records, options.occurrences)
    print(f"a snapshot of {sum(map(len, state)) / 1e6:.0f} MB\n", flush=True)
    is_met = False

    async def measure(folder: StateDir) -> None:
        nonlocal is_met
        try:
            is_met = await CatchUp(folder).measure(state)
        except (NotMeasured, *FAILURES) as error:
            print(f"not measured: {describe_error(error)}", file=sys.stderr)

    with tempfile.TemporaryDirectory(prefix="bench-") as place:
        folder = StateDir(Path(place) / "cluster")
        folder.open(keep=False)
        signalled = run_until_signal(measure(folder))
        folder.close(keep=False)
    return EXIT_SIGNALLED if signalled else 0 if is_met else EXIT_FAILED
