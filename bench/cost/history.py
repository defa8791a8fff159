"""Time every command and read beside a long history of successes, and then the ways in which that history shrinks.

Times are CPU times of one node. The exit status is 1 if the event loop is blocked for 0.2 s or more.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from bench.command import EXIT_FAILED, at_least
from bench.cost.node import Meter, Node, running_node
from bench.cost.scenes import SCENES, Agent, wind_up
from bench.cost.states import GROWN, WHO, open_session, prepare, specification
from bench.cost.timing import BLOCK_MAX_S, Stopwatch
from bench.figures import format_plain
from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import row_key
from sidecar.core.jobs.specification import DAY_MS
from sidecar.core.kernel.costs import Cost
from sidecar.server.process import GARBAGE_AFTER
from sidecar.services.translate.trigger_keys import hash_trigger_key, trigger_record_key, words_to_store

SHOWN_MIN_S = 0.003


def _definition(**changes: Any) -> c.ApplyJobs:
    definition = c.JobDefinition(tenant=GROWN.tenant, name=GROWN.job, spec=specification(**changes))
    return c.ApplyJobs(jobs=(definition,), **WHO)


def _complete_tickets(node: Node, count: int, result: bytes) -> None:
    """Run one ticket, and store copies of its occurrence, key and cost. Running them all would take minutes."""
    tenant, job = GROWN
    machine = node.machine
    session = open_session(node, tenant)
    node.apply(c.TriggerJob(tenant=tenant, name=job, payload=b"work", **WHO))
    node.apply(c.ClaimRun(tenant=tenant, session=session, jobs=(job,)))
    (run,) = machine.session_runs(session)
    holder: dict[str, Any] = {"tenant": tenant, "session": session, "run": run.run, "token": run.token}
    node.apply(c.CompleteRun(**holder, result=result, spent=Cost(tokens=10)))
    (first,) = machine.walk_live(tenant, job)
    # After a deletion the rows expire before their keys, whose removal does not depend on the history.
    first = replace(first, expires_ms=first.ended_ms + DAY_MS)
    cost = machine.run_costs.table[run.run]
    for number in range(count - 1):
        text = f"ticket-{number}"
        row = replace(first, due_ms=first.due_ms - count + number, key_words=words_to_store(text))
        machine._occurrences.put(replace(row, first_due_ms=row.due_ms))
        machine._records.add_trigger_key(trigger_record_key(job, hash_trigger_key(text)), b"", row_key(row), 0)
        machine.run_costs.put(replace(cost, run=text, occurrence=row_key(row)))
    node.apply(c.CloseSession(tenant=tenant, session=session))


async def measure(size: int, result_bytes: int, page_size: int, meter: Meter) -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with running_node(Path(folder)) as node:
            node.apply(c.SetClusterName(cluster="bench"))
            prepare(node)
            node.apply(_definition(history_count=size))
            _complete_tickets(node, size, bytes(result_bytes))
            node.meter = meter
            agent = Agent(node, GROWN, page_size)
            for scene in (*SCENES, _search):
                await scene(agent)
            assert node.machine.counts()["occurrences"] >= size, "the history does not fit the default limits"
            await _shrink(agent, size)


async def _search(agent: Agent) -> None:
    await agent.list("ListOccurrences", "whole key", trigger_key="ticket-0", newest_first=True)
    await agent.list("ListOccurrences", "word", trigger_key="0", newest_first=True)
    unsettled = await agent.call("ListOccurrences", "unsettled", job=agent.job, omit_plain_successes=True)
    failed = await agent.call("ListOccurrences", "all failed", job=agent.job, state="OCCURRENCE_STATE_FAILED")
    assert not unsettled.next_page_token and not failed.next_page_token


async def _shrink(agent: Agent, size: int) -> None:
    """Measure the first steps of each kind. Every change is undone by the next, so that the history stays long."""
    node = agent.node
    await node.command(_definition(history_count=1), "lower count")
    await node.command(c.Tick(), "lower count")
    node.apply(_definition(history_count=size))
    node.clock.now_ms += 120_000
    node.apply(c.Tick())
    await node.command(_definition(history_count=size, history_age_ms=60_000), "lower age")
    await node.command(c.Tick(), "lower age")
    node.apply(_definition(history_count=size))
    await wind_up(agent)
    node.clock.now_ms += 2 * DAY_MS
    node.apply(c.Tick())
    await node.command(c.Tick(), "expiry after the deletion")


async def report(sizes: Sequence[int], result_bytes: int) -> bool:
    """Print the longest block of each call that is not trivial, and return whether all meet the aim."""
    blocks: dict[str, list[float]] = {}
    for size in sizes:
        gc.collect()
        watch = Stopwatch()
        await measure(size, result_bytes, 100, watch.measure)
        for call, timing in watch.best.items():
            blocks.setdefault(call, []).append(timing.block_s)
    rows = [["longest block, ms", *(f"{size:,}" for size in sizes)]]
    for call, times in blocks.items():
        if max(times) >= SHOWN_MIN_S or call.startswith("CompleteRun"):
            rows.append([call, *(f"{each * 1_000:.1f}" for each in times)])
    print("\n".join(format_plain(rows)))
    return max(map(max, blocks.values())) < BLOCK_MAX_S


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench history", description=__doc__)
    add = parser.add_argument
    add("--sizes", type=at_least(10), nargs="+", default=[1_000, 62_000, 200_000], help="[1000 62000 200000]")
    add("--result-bytes", type=at_least(0), default=500, help="the size of each result [500]")
    options = parser.parse_args(arguments)
    gc.freeze()  # as in a sidecar
    gc.set_threshold(GARBAGE_AFTER)
    return 0 if asyncio.run(report(options.sizes, options.result_bytes)) else EXIT_FAILED
