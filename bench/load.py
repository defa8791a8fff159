"""A load generator that runs clients in a separate process and measures their latency.

    python -m bench.load tenure-stream unix:/run/tenure.sock lock --clients 64 --seconds 3

Without a rate, each client starts its next operation when the previous one finishes (closed loop). With a rate,
operations are scheduled at fixed intervals (open loop). Latency then counts from the scheduled time, so it includes any
wait for a free client.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

import msgspec
import psutil
import uvloop

from bench.clients import FAILURES, KINDS, Client, Unary, describe_error, hold_lock, open_clients
from bench.figures import percentile

HOLDS = "holds"
LOAD_STARTED = "at work"
READY = "all are open"
TICK_S = 0.001
WARM_UP_S = 0.5

Act = Callable[[], Awaitable[None]]


class Work(msgspec.Struct, frozen=True):
    """An operation, given as names of ``Client`` methods.

    ``act`` is timed. ``after`` runs after each ``act`` and is not timed.
    """

    about: str
    act: str
    after: str = ""


WORKS = {
    "lock": Work("acquire an uncontended lock, then release it", "acquire", "release"),
    "write": Work("write a value", "write"),
    "key": Work("begin a new key, then complete it", "store_key"),
    "run": Work("trigger a job without a key, and wait until its handler starts", "run_job"),
}


HOLD = "hold"
HOLD_SESSIONS = "sessions"
RENEWAL_TASKS = 512  # number of tasks that renew sessions; each task renews one session at a time


class Measured(msgspec.Struct, frozen=True):
    """The results of one load generator process. Latencies cover only the timed step of each operation."""

    done: int
    per_s: float
    p50_ms: float
    p90_ms: float
    p99_ms: float
    worst_ms: float
    failed: int
    problem: str  # the first error
    cpu: float  # CPU usage of this process, in cores
    cpu_us: tuple[float, ...] = ()  # CPU time per operation: this process first, then each server


def read_cpu_s(pid: int) -> float:
    """Return the CPU seconds used by all threads of a process.

    On Linux, read the process's CPU clock. psutil counts in steps of 10 ms, which is too coarse for an idle sidecar.
    """
    if sys.platform == "linux":
        return time.clock_gettime(~pid << 3 | 2)  # the clock ID that clock_getcpuclockid(3) returns
    return sum(psutil.Process(pid).cpu_times()[:2])


class Load:
    """A timed run of one operation on a set of clients.

    ``rate`` is the total number of operations per second, or 0 for as many as possible. ``servers`` lists the IDs of
    other processes whose CPU time is also measured.
    """

    def __init__(
        self, work: Work, clients: Sequence[Client], seconds: float, rate: float, servers: Sequence[int] = ()
    ) -> None:
        self._pids = [os.getpid(), *servers]
        self._all_done = 0  # includes operations outside the measurement window
        self._work = work
        self._clients = clients
        self._rate = rate
        self._counted_from_s = time.perf_counter() + min(WARM_UP_S, seconds / 4)
        self._until_s = self._counted_from_s + seconds
        self._seconds = seconds
        self._times: list[float] = []
        self._failed = 0
        self._problem = ""
        self._due: asyncio.Queue[float] = asyncio.Queue()

    def _cpu_s(self) -> list[float]:
        return [read_cpu_s(pid) for pid in self._pids]

    async def run(self) -> Measured:
        before_s = self._cpu_s()
        began_s = time.perf_counter()
        clock = [asyncio.create_task(self._tick())] if self._rate else []
        await asyncio.gather(*map(self._client, self._clients), *clock)
        used_s = [now - then for now, then in zip(self._cpu_s(), before_s, strict=True)]
        cpu = used_s[0] / (time.perf_counter() - began_s)
        times = sorted(self._times)
        return Measured(
            done=len(times),
            per_s=len(times) / self._seconds,
            p50_ms=percentile(times, 0.5),
            p90_ms=percentile(times, 0.9),
            p99_ms=percentile(times, 0.99),
            worst_ms=percentile(times, 1),
            failed=self._failed,
            problem=self._problem,
            cpu=cpu,
            cpu_us=tuple(each * 1e6 / max(1, self._all_done) for each in used_s),
        )

    async def _tick(self) -> None:
        due_s = time.perf_counter()
        while due_s < self._until_s:
            while due_s <= time.perf_counter():
                self._due.put_nowait(due_s)
                due_s += 1 / self._rate
            await asyncio.sleep(TICK_S)
        for _ in self._clients:
            self._due.put_nowait(math.inf)

    async def _client(self, client: Client) -> None:
        act: Act = getattr(client, self._work.act)
        after: Act | None = getattr(client, self._work.after) if self._work.after else None
        while True:
            began_s = await self._due.get() if self._rate else time.perf_counter()
            if began_s >= self._until_s:
                return
            try:
                await act()
                ended_s = time.perf_counter()
                if after is not None:
                    await after()
            except FAILURES as error:
                self._failed += 1
                self._problem = self._problem or describe_error(error)
                continue
            self._all_done += 1
            # Include an operation in the results only if it falls in the measurement window. With a fixed rate, its
            # scheduled time decides. Without a rate, its end time decides.
            if self._counted_from_s <= (began_s if self._rate else ended_s) < self._until_s:
                self._times.append((ended_s - began_s) * 1_000)


async def measure(options: argparse.Namespace) -> Measured:
    async with open_clients(
        options.kind, options.addresses, options.clients, connections=options.connections
    ) as clients:
        print(LOAD_STARTED, flush=True)
        return await Load(WORKS[options.work], clients, options.seconds, options.rate, options.server).run()


async def hold_sessions(options: argparse.Namespace) -> None:
    """Open ``--clients`` sessions and renew each once per ``--period-ms``, or less often if the machine cannot keep up.

    Print the total number of renewals every second. Raise if a renewal fails twice. The TTL is long enough that no
    session expires while the others are being opened.
    """
    renewed = 0

    async def keep(clients: Sequence[Unary]) -> None:
        nonlocal renewed
        pause_s = options.period_ms / 1_000 / len(clients)
        due_s = time.perf_counter() + pause_s * random.random()
        for client in itertools.cycle(clients):
            await asyncio.sleep(due_s - time.perf_counter())
            try:
                await client.renew()
            except FAILURES:  # gRPC cancels one call in a few thousand, so retry as a real client would
                await client.renew()
            renewed += 1
            due_s += pause_s

    async with open_clients(options.kind, options.addresses, options.clients) as clients:
        print(READY, flush=True)
        try:
            async with asyncio.TaskGroup() as keepers:
                for number in range(min(RENEWAL_TASKS, len(clients))):
                    keepers.create_task(keep(cast(list[Unary], clients[number::RENEWAL_TASKS])))
                while True:
                    print(renewed, flush=True)
                    await asyncio.sleep(1)
        except ExceptionGroup as failed:
            raise failed.exceptions[0] from None


async def hold(options: argparse.Namespace) -> None:
    """Acquire a lock and hold it until the process is killed."""
    async with hold_lock(options.kind, options.addresses[0], options.name, options.grace_ms):
        print(HOLDS, flush=True)
        await asyncio.Event().wait()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.load", description=__doc__)
    add = parser.add_argument
    add("kind", choices=KINDS, help="the kind of client")
    add("addresses", type=lambda text: text.split(","), help="comma-separated node addresses")
    about = {name: work.about for name, work in WORKS.items()} | {
        HOLD: "wait for a lock, and keep it",
        HOLD_SESSIONS: "keep --clients sessions alive with unary calls (kind tenure)",
    }
    add("work", choices=about, help="; ".join(f"{name}: {text}" for name, text in about.items()))
    add("--clients", type=int, default=1)
    add("--connections", type=int, default=0, help="minimum number of connections [as few as possible]")
    add("--seconds", type=float, default=3.0)
    add("--rate", type=float, default=0.0, help="operations per second, started on a fixed schedule")
    add("--server", type=int, action="append", default=[], metavar="PID", help="also measure this process's CPU time")
    add("--name", default="bench/held", help="hold: the name of the lock")
    add("--period-ms", type=int, default=5_000, help="sessions: the renewal interval of each session")
    add("--grace-ms", type=int, help="hold: how long the lock outlives its holder's connection")
    options = parser.parse_args()
    try:
        if options.work == HOLD:
            uvloop.run(hold(options))
        elif options.work == HOLD_SESSIONS:
            uvloop.run(hold_sessions(options))
        else:
            measured = uvloop.run(measure(options))
            print(msgspec.json.encode(measured).decode())
    except FAILURES as error:
        sys.exit(describe_error(error))


if __name__ == "__main__":
    main()
