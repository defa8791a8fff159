"""Measures a cluster's maximum throughput by ramping up the load."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from msgspec.structs import replace

from chaos.history import Line, Operation
from chaos.live.agents import Agents
from chaos.live.requests import Access
from chaos.live.workload import Workload

FROM_PER_S = 100
TO_PER_S = 12_000
RAMP_MS = 15_000
# Throughput is averaged over a window of this length, because a shorter peak could be luck.
WINDOW_S = 2


async def measure_max_rate(
    addresses: Mapping[str, str], workload: Workload, folder: Path, access: Access | None = None
) -> float:
    """Measure the cluster's peak throughput for this workload, in operations per second. This takes about 20 s."""
    growing = replace(workload, rate_per_s=FROM_PER_S, ramp_to_per_s=TO_PER_S, ramp_ms=RAMP_MS, jobs=0, post_ms=0)
    agents = Agents(addresses, growing, folder, started_us=time.monotonic_ns() // 1_000, access=access)
    async with agents:
        await asyncio.sleep(RAMP_MS / 1_000)
    return best_rate(agents.records())


def best_rate(lines: Iterable[Line]) -> float:
    """Return the highest rate of responses per second in any window. A "lease held" rejection counts as a response."""
    seconds: dict[int, int] = {}
    for line in lines:
        if isinstance(line, Operation) and line.end_us and (line.outcome == "done" or line.state == "held"):
            second = line.end_us // 1_000_000
            seconds[second] = seconds.get(second, 0) + 1
    windows = (sum(seconds.get(first + more, 0) for more in range(WINDOW_S)) for first in seconds)
    return max(windows, default=0) / WINDOW_S
