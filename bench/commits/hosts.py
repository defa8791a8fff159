"""Clusters whose disks or links are slow by a known time, the *unit*."""

from __future__ import annotations

import itertools
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from bench.clusters import Cluster
from bench.schedulers import NotMeasured
from sidecar.dev.links import LinkConditions
from sidecar.dev.state_dir import StateDir

SYNCS = "syncs"
ROUND_TRIPS = "round trips"

Product = Callable[..., Cluster]


def delay_syncs(unit_ms: int) -> list[str]:
    """Return the prefix that delays a command's syncs. A preloaded library would miss etcd, which does not use libc."""
    strace = shutil.which("strace")
    if strace is None:
        raise NotMeasured("slow syncs need Linux and strace: apt-get install strace")
    calls = "fsync,fdatasync"
    # With -D the server remains the child process, and with --seccomp-bpf its other calls keep their speed.
    options = ["-D", "-f", "--seccomp-bpf", "-o", os.devnull]
    return [strace, *options, "-e", f"trace={calls}", "-e", f"inject={calls}:delay_exit={unit_ms * 1_000}"]


@asynccontextmanager
async def run_cluster(product: Product, unit: str = "", unit_ms: int = 0) -> AsyncIterator[Cluster]:
    """Yield a healthy cluster in which each sync, or each round trip between nodes, takes ``unit_ms`` longer."""
    async with AsyncExitStack() as stack:
        folder = StateDir(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))) / "cluster")
        folder.open(keep=False)
        stack.callback(folder.close, keep=False)
        cluster = product(folder, breakable=unit == ROUND_TRIPS, prefix=delay_syncs(unit_ms) if unit == SYNCS else ())
        stack.push_async_callback(cluster.stop)
        await cluster.start()
        await cluster.wait_until_healthy()
        if unit == ROUND_TRIPS:
            one_way = LinkConditions(latency_ms=unit_ms // 2)
            cluster.mesh.shape(dict.fromkeys(itertools.permutations(cluster.names, 2), one_way))
        yield cluster
