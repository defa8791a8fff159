"""Time the eviction of history from a store that was filled at feature level 8, and then upgraded.

Times are the CPU times of the longest apply. The exit status is 1 if an apply takes 0.1 s or more.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from bench.command import EXIT_FAILED, at_least
from bench.cost.node import Node, running_node
from bench.cost.states import GROWN, WHO, define, open_session, prepare
from bench.figures import format_plain
from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import row_key
from sidecar.core.kernel.costs import Cost
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.server.process import GARBAGE_AFTER

BLOCK_MAX_S = 0.1
JOBS = 10_000
PAYLOAD_BYTES = 900_000


class Eviction(NamedTuple):
    longest_s: float
    lasted_ms: int  # of cluster time


def _start_run(node: Node) -> dict[str, Any]:
    session = open_session(node, GROWN.tenant)
    node.apply(c.TriggerJob(tenant=GROWN.tenant, name=GROWN.job, payload=b"work", **WHO))
    node.apply(c.ClaimRun(tenant=GROWN.tenant, session=session, jobs=(GROWN.job,)))
    (run,) = node.machine.session_runs(session)
    return {"tenant": run.tenant, "session": session, "run": run.run, "token": run.token}


def _fill(node: Node, jobs: int, result: bytes) -> None:
    """Run one occurrence, and store copies of its row and its cost for all jobs, up to the first limit."""
    machine = node.machine
    holder = _start_run(node)
    node.apply(c.CompleteRun(**holder, result=result, spent=Cost(tokens=10)))
    (first,) = machine.walk_live(*GROWN)
    cost = machine.run_costs.table[holder["run"]]
    for number in range(jobs):
        define(node, GROWN._replace(job=f"task-{number}"), history_count=100)
    number = 0
    while all(usage.total < usage.limit * 0.999 for usage in machine.usage.values()):
        row = replace(first, job=f"task-{number % jobs}", due_ms=number, first_due_ms=number, sequence=number + 1)
        machine._occurrences.put(replace(row, ended_ms=first.ended_ms + number // jobs))
        machine.run_costs.put(replace(cost, run=f"run-{number}", occurrence=row_key(row)))
        number += 1
    node.apply(c.Tick())


def _time(node: Node, command: c.Command) -> Eviction:
    """Apply a command, and then the ticks that a leader would propose, until the store is within its limits."""
    started_ms = node.clock.now_ms
    longest_s = 0.0
    while True:
        before_s = time.thread_time()
        node.apply(command)
        node.machine.next_deadline_ms()
        longest_s = max(longest_s, time.thread_time() - before_s)
        if all(usage.total <= usage.limit for usage in node.machine.usage.values()):
            return Eviction(longest_s, node.clock.now_ms - started_ms)
        command = c.Tick()


async def measure(result_bytes: int, scale: int) -> tuple[int, list[Eviction]]:
    """Return the number of rows, and the evictions for the upgrade, a large checkpoint and two lowered limits."""
    limits = {each: getattr(c.Limits(), each) // scale for each in ("job_bytes_max", "occurrences_max")}
    with tempfile.TemporaryDirectory() as folder:
        async with running_node(Path(folder), 8) as node:
            # Nothing here awaits, so the proposer appends neither its limits nor its first raise of the level.
            node.apply(c.SetLimits(limits=replace(node.machine.limits, **limits)))
            prepare(node)
            _fill(node, JOBS // scale, bytes(result_bytes))
            holder = _start_run(node)
            rows = node.machine.counts()["occurrences"]
            gc.collect()
            gc.freeze()  # as in a sidecar
            found = [_time(node, c.SetLevel(level=LEVEL, release=RELEASES[LEVEL], **WHO))]
            found.append(_time(node, c.CheckpointRun(**holder, state=bytes(PAYLOAD_BYTES))))
            for kind in ("job_bytes", "occurrences"):
                lowered = replace(node.machine.limits, **{f"{kind}_max": node.machine.usage[kind].total // 3})
                found.append(_time(node, c.SetLimits(limits=lowered)))
            gc.unfreeze()
    return rows, found


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench eviction", description=__doc__)
    add = parser.add_argument
    add("--result-bytes", type=at_least(1), nargs="+", default=[100, 2_000, 5_000], help="[100 2000 5000]")
    # In a much smaller store, the checkpoint alone would exceed the lowered limit.
    add("--scale", type=int, choices=(1, 2, 5, 10, 20), default=1, help="divide the jobs and the limits by this [1]")
    options = parser.parse_args(arguments)
    gc.set_threshold(GARBAGE_AFTER)
    table = [["result bytes", "rows", "upgrade", "900 kB checkpoint", "a third of the bytes", "a third of the rows"]]
    longest_s = 0.0
    for size in options.result_bytes:
        rows, found = asyncio.run(measure(size, options.scale))
        cells = (f"{each.longest_s * 1_000:.0f} ms, done after {each.lasted_ms / 1_000:.1f} s" for each in found)
        table.append([f"{size:,}", f"{rows:,}", *cells])
        longest_s = max(longest_s, *(each.longest_s for each in found))
    print("\n".join(format_plain(table)))
    return 0 if longest_s < BLOCK_MAX_S else EXIT_FAILED
