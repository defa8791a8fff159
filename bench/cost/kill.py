"""Pause, resume, kill and delete many queued occurrences, and time the event loop until all of them have changed.

Times are CPU times of one node. The exit status is 1 if the event loop is blocked for 0.2 s or more.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from bench.command import EXIT_FAILED, at_least, comma_separated
from bench.cost.node import Meter, Node, running_node
from bench.cost.states import BLOCKED, DIMENSIONS, GROWN, WHO, prepare
from bench.cost.timing import BLOCK_MAX_S, Stopwatch
from bench.figures import format_plain
from sidecar.server.process import GARBAGE_AFTER

# The job that has the occurrences of each state. Without one, the switches cover the tenant.
JOB_OF_STATE = {"triggers": GROWN.job, "approvals": BLOCKED.job, "budget-waits": BLOCKED.job, "jobs": ""}


@contextlib.asynccontextmanager
async def _grown_node(state: str, size: int) -> AsyncIterator[Node]:
    gc.collect()  # or a measurement could pay for freeing the previous node
    with tempfile.TemporaryDirectory() as folder:
        async with running_node(Path(folder)) as node:
            prepare(node)
            DIMENSIONS[state](node, size)
            yield node


async def measure(state: str, size: int, meter: Meter) -> None:
    job = JOB_OF_STATE[state]
    common = {"tenant": GROWN.tenant, **WHO}
    scope = {"scope": "SWITCH_SCOPE_JOB" if job else "SWITCH_SCOPE_TENANT", "job": job, **common}
    async with _grown_node(state, size) as node:
        queued = node.machine.counts()["pending"]
        with meter("pause"):
            paused = await node.call("SetSwitch", **scope, mode="SWITCH_MODE_PAUSE", request_id="pause")
        with meter("resume"):
            resumed = await node.call("ClearSwitch", **common, switch_id=paused.switch.switch_id, request_id="resume")
        with meter("kill"):
            killed = await node.call("SetSwitch", **scope, mode="SWITCH_MODE_KILL", request_id="kill")
        assert paused.queued == resumed.continued == killed.switch.cancelled == queued
        assert not node.machine.counts()["pending"]
    if not job:
        return
    async with _grown_node(state, size) as node:
        with meter("delete"):
            deleted = await node.call("DeleteJob", **common, name=job, request_id="delete")
        assert deleted.cancelled == queued
        assert not node.machine.counts()["pending"]


async def report(states: Sequence[str], size: int) -> bool:
    """Print the results, and return whether they meet the aim."""
    rows = [["state", "command", "longest block ms", "total ms"]]
    longest_s = 0.0
    for state in states:
        watch = Stopwatch()
        await measure(state, size, watch.measure)
        for command, timing in watch.best.items():
            rows.append([state, command, f"{timing.block_s * 1_000:,.0f}", f"{timing.cpu_s * 1_000:,.0f}"])
            longest_s = max(longest_s, timing.block_s)
    print("\n".join(format_plain(rows)))
    print(f"\nlongest block at size {size:,}: {longest_s:.3f} s (aim: under {BLOCK_MAX_S} s)")
    return longest_s < BLOCK_MAX_S


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench kill", description=__doc__)
    add = parser.add_argument
    known = list(JOB_OF_STATE)
    add("--states", type=comma_separated(known), default=known, metavar="A,B", help=f"what waits [{', '.join(known)}]")
    add("--size", type=at_least(10), default=20_000, help="occurrences; 'jobs' has half as many, one per job [20000]")
    options = parser.parse_args(arguments)
    gc.freeze()  # as in a sidecar
    gc.set_threshold(GARBAGE_AFTER)
    return 0 if asyncio.run(report(options.states, options.size)) else EXIT_FAILED
