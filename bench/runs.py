"""A workload that measures how Tenure copes with many jobs. ``bench.jobs`` has the comparisons."""

from __future__ import annotations

import asyncio
import contextlib
import math
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

from bench.resource_usage import ResourceUsage
from bench.schedulers import NotMeasured, run_scheduler
from bench.tenure_jobs import Tenure
from bench.workloads import FOLLOWER, Context
from sidecar.core.commands import Limits

# The time allowed for defining the jobs, and for starting them: a fixed part, and a part for each job.
LEAD_S = 3.0
LEAD_PER_JOB_S = 0.0008
STARTED_WITHIN_S = 60.0
STARTED_PER_JOB_S = 0.005


@contextlib.asynccontextmanager
async def _run_tenure(context: Context, jobs: int) -> AsyncIterator[Tenure]:
    if "tenure" not in context.products:
        raise NotMeasured("Tenure is not in --products")
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        tenure = Tenure(Path(folder))
        if jobs > Limits().jobs_max:
            tenure.settings["TENURE_LIMITS_JOBS_MAX"] = str(jobs)
        async with run_scheduler(tenure):
            yield tenure


def _count_starts(tenure: Tenure) -> int:
    return sum(notes.read_bytes().count(b'"start"') for notes in tenure.folder.glob("*.notes"))


def _memory_mb(tenure: Tenure) -> float:
    return max(ResourceUsage(server.pid).figures()["memory_mb"] for server in tenure.servers)


async def growth(context: Context) -> None:
    """More and more daily jobs, all due in the same second, on three agents with 64 slots each. The results are the
    time to define them, the time until the last one starts, the CPU time per run in all processes, the memory of the
    largest sidecar before and afterwards, and the time until a killed follower accepts writes again. Above 20,000 jobs,
    limits_jobs_max is raised.
    """
    for count in context.size.jobs:
        with context.skip_on_error(f"{count:,} jobs"):
            async with _run_tenure(context, count) as tenure:
                context.add(f"{count:,} jobs", tenure.name, await _measure_growth(tenure, count))


async def _measure_growth(tenure: Tenure, count: int) -> dict[str, float]:
    empty_mb = _memory_mb(tenure)
    began_s = time.time()
    due_s = math.ceil(began_s + LEAD_S + count * LEAD_PER_JOB_S)
    await tenure.define({f"job-{number}": due_s for number in range(count)})
    if (defined_s := time.time()) > due_s:
        raise NotMeasured("the jobs were due before all of them were defined")
    await asyncio.sleep(due_s - 0.2 - defined_s)
    cpu_s = tenure.cpu_s()
    await tenure.wait_for(lambda: _count_starts(tenure) >= count, STARTED_WITHIN_S + count * STARTED_PER_JOB_S)
    cpu_s = tenure.cpu_s() - cpu_s
    memory_mb = _memory_mb(tenure)
    starts = tenure.notes("start")
    if (missing := count - len(starts)) or any(len(times) > 1 for times in starts.values()):
        raise NotMeasured(f"{missing:,} jobs did not start" if missing else "a job started twice")
    follower = tenure.cluster.nodes[await Context.pick_node(tenure.cluster, FOLLOWER)]
    await follower.kill()
    killed_s = time.time()
    await follower.start()
    await tenure.cluster.wait_until_healthy()
    return {
        "last_start_s": max(at_s for (at_s,) in starts.values()) - due_s,
        "define_s": defined_s - began_s,
        "cpu_µs": cpu_s * 1e6 / count,
        "empty_mb": empty_mb,
        "memory_mb": memory_mb,
        "restart_s": time.time() - killed_s,
    }
