"""The phases of the scenario, and their sizes. Each gets a new cluster, so that one failure cannot cause another.

A phase sets itself up at full speed, and then limits the voters' CPU time. ``capacity`` is the number of lock calls a
second that the limited voters confirm. Every size is a multiple of it, or of a flood's own calm rate.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from chaos.live.cluster import RESTART_DELAY_S
from chaos.live.overload.checker import GOODPUT_MIN
from chaos.live.overload.clients import CONCURRENT_MAX
from chaos.live.overload.deployment import POLL_S, ClientProcess, Deployment
from chaos.live.overload.figures import TTL_S, Calls, Figures, Flood
from chaos.live.overload.observation import Observation
from sidecar.dev.errors import DevError

WORKERS_PER_CAPACITY = 0.55
TRIGGERS_PER_CAPACITY = 12
BYSTANDERS_PER_CAPACITY = 0.04  # the workers beside a flood
RELAYS = 6
BACKLOG_SLOTS = 2
CAPACITY_CALLERS = 32
# Enough to use up a voter's quota, and too few to build a queue.
CALM_CALLERS = {"locks": 128, "triggers": 64}
CALM_RATE_S = 5.0
# A flood outlasts a session's TTL. It keeps this many seconds of work in flight, at the calm rate of calls.
FLOOD_S = TTL_S + 1
IN_FLIGHT_S = {"locks": 8, "triggers": 24}
FLOOD_CLIENTS = 4
# Calls that wait in their clients still arrive, so an excess lasts until only this many seconds of work are left.
REMAINDER_S = 10
# The time that defining the due jobs may take.
SCHEDULING_S = 2.0
UNREAD_WATCHES = 1_000
UNREAD_OBSERVERS = 3_000
# Watches that match nothing are never ended, and only report progress. On a whole core, this is about watchers_max.
IDLE_WATCHES_PER_CAPACITY = 0.2
UNREAD_LEFT = 50
# The voter needs a few seconds of CPU time to end these streams, which takes far longer under a quota.
UNREAD_ENDING_S = 90


async def measure_capacity(deployment: Deployment) -> tuple[float, str]:
    """Return the capacity, and the method by which the voters are limited."""
    callers = await deployment.start_clients("callers", len(deployment.addresses))
    with deployment.limit_voters() as limit:
        calls = await callers.ask(Calls, "flood", "locks", CAPACITY_CALLERS, CALM_RATE_S)
    if not calls.per_s:
        raise DevError("the limited voters confirmed no lock; raise --cpu-share")
    return calls.per_s, limit.method


async def _start_fleet(deployment: Deployment, workers: float) -> tuple[ClientProcess, int]:
    """Start the election, and at least one client on every address. Return their process and their number."""
    count = max(round(workers), len(deployment.addresses))
    fleet, _ = await asyncio.gather(deployment.start_clients("fleet", count), deployment.elect())
    return fleet, count


async def _wait_for_runs(fleet: ClientProcess, count: int) -> None:
    """Wait for at most a TTL. The checker reports runs that never start."""
    late_s = time.monotonic() + TTL_S
    while (await fleet.count()).started < count and time.monotonic() < late_s:  # noqa: ASYNC110
        await asyncio.sleep(4 * POLL_S)


async def _start_long_runs(fleet: ClientProcess, workers: int, *other_jobs: str) -> int:
    """Give the workers one long run each on average, and as many free slots. Return the number of runs."""
    runs = min(workers, CONCURRENT_MAX)
    await fleet.do("queue", "long", 0)
    await fleet.do("work", 2, ["long", *other_jobs])
    await fleet.do("wait_for_workers", "long")  # Otherwise the first workers would take two runs each.
    await fleet.do("queue", "long", runs)
    await _wait_for_runs(fleet, runs)
    return runs


async def _run_backlog(name: str, deployment: Deployment, capacity: float) -> Figures:
    """Let all workers start at once on a long queue. The excess ends when their slots are full."""
    fleet, workers = await _start_fleet(deployment, WORKERS_PER_CAPACITY * capacity)
    triggers = round(TRIGGERS_PER_CAPACITY * capacity)
    runs = min(workers * BACKLOG_SLOTS, CONCURRENT_MAX)
    await fleet.do("queue", "long", triggers)
    observation = Observation(deployment, fleet)
    with deployment.limit_voters():
        await observation.measure_baseline()
        await fleet.do("work", BACKLOG_SLOTS, ["long"])
        await _wait_for_runs(fleet, runs)
        await observation.wait_for_calm()
    return await observation.collect(name, f"{triggers:,} queued triggers, {workers} workers", runs)


async def _wait_for_remainder(callers: ClientProcess, in_flight_s: float, calm: Calls) -> None:
    """Wait until a flood's excess has ended, but no longer than that may take at the guaranteed goodput."""
    late_s = time.monotonic() + (in_flight_s - REMAINDER_S) / GOODPUT_MIN
    while time.monotonic() < late_s and await callers.ask(int, "count_callers") > REMAINDER_S * calm.per_s:  # noqa: ASYNC110
        await asyncio.sleep(4 * POLL_S)


async def _run_flood(kind: str, deployment: Deployment, capacity: float) -> Figures:
    """Measure the calm rate, and then flood the same sidecar from the same clients."""
    (fleet, workers), callers = await asyncio.gather(
        _start_fleet(deployment, BYSTANDERS_PER_CAPACITY * capacity),
        deployment.start_clients("callers", FLOOD_CLIENTS, deployment.addresses[:1]),
    )
    runs = await _start_long_runs(fleet, workers)
    await fleet.do("queue", "keyed", 0)
    observation = Observation(deployment, fleet)
    with deployment.limit_voters():
        await observation.measure_baseline()
        # As long as the flood, because a few seconds hold only a few waves of triggers, and overstate their rate.
        calm = await callers.ask(Calls, "flood", kind, CALM_CALLERS[kind], FLOOD_S)
        count = max(CALM_CALLERS[kind], math.ceil(IN_FLIGHT_S[kind] * calm.per_s))
        read_cpu = deployment.meter_cpu()
        flood = asyncio.create_task(callers.ask(Calls, "flood", kind, count, FLOOD_S))
        try:
            await asyncio.wait([flood], timeout=FLOOD_S)
            cpu = read_cpu()
            await _wait_for_remainder(callers, IN_FLIGHT_S[kind], calm)
            await observation.wait_for_calm(is_calling=lambda: not flood.done())
        except BaseException:
            flood.cancel()
            raise
    excess = await flood
    stored = await fleet.ask(int, "count_queued", "keyed") if kind == "triggers" else None
    load = f"{count:,} callers on {FLOOD_CLIENTS} clients for {FLOOD_S:g} s, beside {workers} workers"
    return await observation.collect(kind, load, runs, flood=Flood(calm=calm, excess=excess, cpu=cpu, stored=stored))


async def _take_locks(callers: ClientProcess, seconds: float) -> Calls:
    """Take as many locks as in a calm, and meanwhile keep changing the observed lease."""
    locks, _ = await asyncio.gather(
        callers.ask(Calls, "flood", "locks", CALM_CALLERS["locks"], seconds),
        callers.ask(Calls, "flood", "hot lock", 1, seconds),
    )
    return locks


async def _run_watchers(name: str, deployment: Deployment, capacity: float) -> Figures:
    """Measure the rate of locks before and after streams that nobody reads were opened on the same sidecar."""
    fleet, _ = await _start_fleet(deployment, BYSTANDERS_PER_CAPACITY * capacity)
    callers = await deployment.start_clients("callers", FLOOD_CLIENTS, deployment.addresses[:1])
    observation = Observation(deployment, fleet)
    with deployment.limit_voters():
        await observation.measure_baseline()
        calm = await _take_locks(callers, CALM_RATE_S)
    idle = min(round(IDLE_WATCHES_PER_CAPACITY * capacity), UNREAD_WATCHES)
    busy = UNREAD_WATCHES - idle + UNREAD_OBSERVERS
    await fleet.do("open_unread", deployment.addresses[0], UNREAD_WATCHES, idle, UNREAD_OBSERVERS)
    with deployment.limit_voters():
        late_s = time.monotonic() + UNREAD_ENDING_S
        while time.monotonic() < late_s and await deployment.count_ended_streams() < busy - UNREAD_LEFT:
            await _take_locks(callers, CALM_RATE_S)
        read_cpu = deployment.meter_cpu()
        excess = await _take_locks(callers, FLOOD_S)
        cpu = read_cpu()
        await observation.wait_for_calm()
    load = f"{UNREAD_WATCHES:,} watches and {UNREAD_OBSERVERS:,} observers that nobody reads"
    return await observation.collect(name, load, 0, flood=Flood(calm=calm, excess=excess, cpu=cpu))


async def _run_restart(name: str, deployment: Deployment, capacity: float, *, of_all: bool) -> Figures:
    """Kill voters just as one job for each worker is due. The excess ends when they are ready again."""
    nodes = deployment.cluster.nodes if of_all else [await deployment.promote_busiest_voter()]
    fleet, workers = await _start_fleet(deployment, WORKERS_PER_CAPACITY * capacity)
    await fleet.do("schedule", None)
    runs = await _start_long_runs(fleet, workers, "short-*")
    observation = Observation(deployment, fleet)
    await observation.measure_baseline()
    due_wall_s = math.ceil(time.time() + SCHEDULING_S)
    await fleet.do("schedule", due_wall_s)
    with deployment.limit_voters():
        await asyncio.sleep(due_wall_s - time.time())
        killed_s = time.monotonic()
        await asyncio.gather(*map(deployment.cluster.kill, nodes))
        if not of_all:
            await asyncio.sleep(RESTART_DELAY_S)
        await asyncio.gather(*map(deployment.start_voter, nodes))
        outage_s = time.monotonic() - killed_s if of_all else 0.0
        await observation.wait_for_calm(finished_runs=workers)
    load = f"{workers} workers behind {RELAYS} relays, {runs} long runs, {workers} due jobs"
    return await observation.collect(name, load, runs + workers, outage_s=outage_s)


class Phase(NamedTuple):
    relays: int
    run: Callable[[str, Deployment, float], Awaitable[Figures]]


PHASES = {
    "backlog": Phase(0, _run_backlog),
    "locks": Phase(0, _run_flood),
    "triggers": Phase(1, _run_flood),
    "watchers": Phase(0, _run_watchers),
    "leader-restart": Phase(RELAYS, partial(_run_restart, of_all=False)),
    "full-restart": Phase(RELAYS, partial(_run_restart, of_all=True)),
}
