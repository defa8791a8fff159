"""Load keys and a day of finished events in bulk, and send further events to three voters with default settings.

An event is a keyed trigger whose handler waits 5 s, and then has three effects, which an HTTP server counts. Each voter
has an agent, and runs in a cgroup that also limits its page cache. The phases are:

  reads    a page of history, a search and 'explain', in this cluster and in one with 1,000 events, in turns
  traffic  events arrive at a fixed rate. Halfway, the leader is killed, and stays down for a thirtieth of the time

The exit status is 1 if an event is rejected, an effect or a key is lost or repeated, a process exits, or a voter's
own memory grows by 5 % from the third quarter of the time to the last.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Sequence
from pathlib import Path
from typing import TypeVar

import grpc.aio
from tenure.v1 import job_pb2, job_pb2_grpc

from bench.clients import CHANNEL_OPTIONS, TENANT, TIMEOUT_S
from bench.command import EXIT_FAILED, EXIT_SIGNALLED, at_least, comma_separated, parse_options, run_until_signal
from bench.events.history import COPIES, EventStore, key_of_event
from bench.events.traffic import Traffic
from bench.figures import format_plain
from bench.programs.events import JOB
from bench.schedulers import NotMeasured

PHASES = ("reads", "traffic")
FEW_EVENTS = 1_000
READ_ROUNDS = 50

T = TypeVar("T")


class Reader:
    """Times the reads of one cluster. Each round has another old event, so no cache has its rows."""

    def __init__(self, store: EventStore, channels: Sequence[grpc.aio.Channel]) -> None:
        """Give each kind of read its own voter, because a listing makes the next one wait."""
        self._store = store
        self._paging, self._searching, self._explaining = map(job_pb2_grpc.JobServiceStub, channels)
        self.times_s: dict[str, list[float]] = defaultdict(list)
        self._token = ""

    async def read_once(self) -> None:
        listing = job_pb2.ListOccurrencesRequest(tenant=TENANT, job=JOB, page_token=self._token)
        page = await self._time("the next page of 100", self._paging.ListOccurrences(listing, timeout=TIMEOUT_S))
        self._token = page.next_page_token
        key = key_of_event(random.randrange(self._store.events // 2, self._store.events))
        search = job_pb2.ListOccurrencesRequest(tenant=TENANT, job=JOB, trigger_key=key)
        found = await self._time("a search by key", self._searching.ListOccurrences(search, timeout=TIMEOUT_S))
        (remembered,) = found.remembered
        request = job_pb2.ExplainOccurrenceRequest(tenant=TENANT, job=JOB, due_wall_ms=remembered.due_wall_ms)
        explained = await self._time("explain", self._explaining.ExplainOccurrence(request, timeout=TIMEOUT_S))
        if [each.state for each in explained.occurrences] != [job_pb2.OCCURRENCE_STATE_SUCCEEDED]:
            raise NotMeasured(f"the history has lost {key}: {explained.explanation}")

    async def _time(self, name: str, call: Awaitable[T]) -> T:
        began_s = time.monotonic()
        response = await call
        self.times_s[name].append(time.monotonic() - began_s)
        return response


async def compare_reads(stores: Sequence[EventStore]) -> None:
    async with contextlib.AsyncExitStack() as cleanup:
        readers = []
        for store in stores:
            leader = await store.cluster.wait_until_healthy()
            addresses = (store.cluster.addresses[node] for node in sorted(store.cluster.names, key=leader.__ne__))
            channels = (grpc.aio.insecure_channel(address, CHANNEL_OPTIONS) for address in addresses)
            readers.append(Reader(store, [await cleanup.enter_async_context(each) for each in channels]))
        for _ in range(READ_ROUNDS):
            for reader in readers:
                await reader.read_once()
    rows = [["median, ms", *(f"{store.events:,} events" for store in stores)]]
    for name in readers[0].times_s:
        rows.append([name, *(f"{statistics.median(each.times_s[name]) * 1_000:.1f}" for each in readers)])
    print(*format_plain(rows), sep="\n", flush=True)


async def measure(options: argparse.Namespace, work: Path) -> None:
    store = EventStore(work, options.keys, options.events, options.memory_mb)
    began_s = time.monotonic()
    if await store.load():
        print(f"loading took {time.monotonic() - began_s:.0f} s", flush=True)
    print(f"a voter's directory has {store.measure_disk() / 1e6:,.0f} MB", flush=True)
    async with store.running():
        if "reads" in options.phases:
            small = EventStore(work / "small", FEW_EVENTS, FEW_EVENTS, options.memory_mb)
            await small.load()
            async with small.running():
                await compare_reads([small, store])
        if "traffic" in options.phases:
            traffic = Traffic(store, options.rate, options.seconds)
            await traffic.run()
            traffic.report()
            await store.check_sample()
            if traffic.faults:
                raise NotMeasured("; ".join(f"{fault} ({times:,} times)" for fault, times in traffic.faults.items()))


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench events", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--keys", type=at_least(1), default=10_000_000, help="that are loaded beside those of the events [10000000]")
    add("--events", type=at_least(COPIES), default=1_000_000, help=f"that are loaded; a multiple of {COPIES} [1000000]")
    add("--rate", type=at_least(1), default=30, help="new events a second [30]")
    add("--seconds", type=at_least(2), default=1_800, help="of traffic [1800]")
    add("--memory-mb", type=at_least(0), default=512, metavar="MB", help="needs cgroup v1; 0 is unlimited [512]")
    add("--phases", type=comma_separated(PHASES), default=PHASES, metavar="A,B", help=", ".join(PHASES))
    add("--work", type=Path, metavar="FOLDER", help="keep the loaded directories here, and reuse them")
    options = parse_options(parser, arguments)
    if options.events % COPIES:
        parser.error(f"--events must be a multiple of {COPIES}")
    with tempfile.TemporaryDirectory(prefix="bench-") as place:
        try:
            return EXIT_SIGNALLED if run_until_signal(measure(options, options.work or Path(place))) else 0
        except NotMeasured as why:
            print(f"FAILED: {why}")
            return EXIT_FAILED
