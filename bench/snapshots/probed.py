"""The ``tenure`` command, with a probe that logs each block of the event loop while the node runs."""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from unittest import mock

from sidecar.cli import entry
from sidecar.consensus.loop import NodeLoop
from sidecar.consensus.node import Node

SERVE = (sys.executable, "-m", "bench.snapshots.probed", "serve")
MARK = "blocked"
PROBE_S = 0.005
LOGGED_FROM_S = 0.01

run_node = NodeLoop.run


async def probe() -> None:
    """Log when each block began, how long it took, and how much CPU time the process used meanwhile."""
    while True:
        began_s = time.monotonic()
        began_cpu_s = time.process_time()
        await asyncio.sleep(PROBE_S)
        blocked_s = time.monotonic() - began_s - PROBE_S
        if blocked_s >= LOGGED_FROM_S:
            print(MARK, began_s, blocked_s, min(blocked_s, time.process_time() - began_cpu_s), flush=True)


def find_longest(log: Path, began_s: float, ended_s: float) -> tuple[float, float]:
    """Return the longest block in a period, which is at least LOGGED_FROM_S, and the most CPU time during one block."""
    lines = (line.split() for line in log.read_text().splitlines() if line.startswith(MARK))
    blocks = (map(float, words[1:4]) for words in lines)
    within = [(wall_s, cpu_s) for at_s, wall_s, cpu_s in blocks if began_s - wall_s <= at_s < ended_s]
    wall_s, cpu_s = map(max, zip((LOGGED_FROM_S, 0.0), *within, strict=True))
    return wall_s, cpu_s


async def run_probed(loop: NodeLoop, node: Node) -> None:
    probing = asyncio.create_task(probe())
    try:
        await run_node(loop, node)
    finally:
        probing.cancel()


if __name__ == "__main__":
    with mock.patch.object(NodeLoop, "run", run_probed):
        entry()
