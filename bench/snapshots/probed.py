"""The ``tenure`` command, with a probe that logs each block of the event loop while the node runs."""

from __future__ import annotations

import asyncio
import time
from unittest import mock

from sidecar.cli import entry
from sidecar.consensus.loop import NodeLoop
from sidecar.consensus.node import Node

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


async def run_probed(loop: NodeLoop, node: Node) -> None:
    probing = asyncio.create_task(probe())
    try:
        await run_node(loop, node)
    finally:
        probing.cancel()


if __name__ == "__main__":
    with mock.patch.object(NodeLoop, "run", run_probed):
        entry()
