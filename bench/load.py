"""Clients at work in a process of their own, and how long each thing took them.

    python -m bench.load tenure-stream unix:/run/tenure.sock lock --clients 64 --seconds 3

Without a rate every client begins the next thing when its last one is done. With a rate, things are begun when they are
due, whatever becomes of the others, and their time counts from then: a client that is not free makes it longer.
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
from typing import Any

import msgspec
import psutil
import uvloop

from bench.clients import FAILURES, KINDS, TTL_MS, Client, holding, opened, reason

HOLDS, AT_WORK, FILLED, READY = "holds", "at work", "filled", "all are open"
TICK_S = 0.001
WARM_UP_S = 0.5

Act = Callable[[], Awaitable[None]]


class Work(msgspec.Struct, frozen=True):
    """Methods of a client: ``act`` is timed; ``after`` it comes what must follow, untimed; ``first`` comes once."""

    about: str
    act: str
    after: str = ""
    first: str = ""
    each_connected: bool = False  # clients that are to compete must not share a session


WORKS = {
    "lock": Work("acquire a lock of one's own, then release it", "acquire", "release"),
    "line": Work("wait for the one lock that all want", "stand_in_line", "release", each_connected=True),
    "renew": Work("renew what keeps the lock that one has", "renew", first="acquire"),
    "record": Work("begin a new key, complete it with a result", "record"),
    "write": Work("write a value", "write"),
    "read": Work("read a lock that is held, as it is now", "read", first="acquire"),
    "read-local": Work("read it as the node knows it", "read_local", first="acquire"),
}


FILL, WATCH, HOLD, HOLD_SESSIONS = "fill", "watch", "hold", "sessions"
FILLED_BY = 256
KEEPERS = 512  # of sessions, each of which renews one at a time


class Measured(msgspec.Struct, frozen=True):
    """What a process of clients came to. Times are of what was timed."""

    done: int
    per_s: float
    p50_ms: float
    p90_ms: float
    p99_ms: float
    worst_ms: float
    fewest: int  # done by one client
    most: int
    failed: int
    problem: str  # the first one
    cpu: float  # of this process, in cores
    cpu_us: tuple[float, ...] = ()  # for each thing that was done: of this process, then of each server


def processor_s(pid: int) -> float:
    """Of all threads of a process. psutil counts in steps of 10 ms, which is what an idle sidecar uses in seconds."""
    if sys.platform == "linux":
        return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) names
    return sum(psutil.Process(pid).cpu_times()[:2])


class Load:
    """``rate``: things a second of all clients together; 0: as many as there can be. ``servers``: the ids of the
    processes whose processor time is measured, too."""

    def __init__(
        self, work: Work, clients: Sequence[Client], seconds: float, rate: float, servers: Sequence[int] = ()
    ) -> None:
        self._pids = [os.getpid(), *servers]
        self._all_done = 0  # also before and after the time that counts
        self._work, self._clients, self._rate = work, clients, rate
        self._counted_from_s = time.perf_counter() + min(WARM_UP_S, seconds / 4)
        self._until_s = self._counted_from_s + seconds
        self._seconds = seconds
        self._times: list[float] = []
        self._done = dict.fromkeys(range(len(clients)), 0)
        self._failed, self._problem = 0, ""
        self._due: asyncio.Queue[float] = asyncio.Queue()

    def _cpu_s(self) -> list[float]:
        return [processor_s(pid) for pid in self._pids]

    async def run(self) -> Measured:
        before_s = self._cpu_s()
        began_s = time.perf_counter()
        clock = [asyncio.create_task(self._tick())] if self._rate else []
        await asyncio.gather(*(self._client(*each) for each in enumerate(self._clients)), *clock)
        used_s = [now - then for now, then in zip(self._cpu_s(), before_s, strict=True)]
        cpu = used_s[0] / (time.perf_counter() - began_s)
        times = sorted(self._times)
        return Measured(
            done=len(times),
            per_s=len(times) / self._seconds,
            p50_ms=at(times, 0.5),
            p90_ms=at(times, 0.9),
            p99_ms=at(times, 0.99),
            worst_ms=at(times, 1),
            fewest=min(self._done.values()),
            most=max(self._done.values()),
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

    async def _client(self, number: int, client: Client) -> None:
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
                self._problem = self._problem or reason(error)
                continue
            self._all_done += 1
            # By the end where there is no rate, so that a slow one counts once; by the due time where there is.
            if self._counted_from_s <= (began_s if self._rate else ended_s) < self._until_s:
                self._times.append((ended_s - began_s) * 1_000)
                self._done[number] += 1


def at(times: Sequence[float], share: float) -> float:
    """Of sorted times, the one below which so many are; 0 if there is none."""
    return times[min(len(times) - 1, int(len(times) * share))] if times else 0.0


class Watchers:
    """All but the first client watch its lock. What is timed: it takes the lock, and every other one has heard."""

    def __init__(self, clients: Sequence[Client]) -> None:
        self._actor, *self._watchers = clients
        self._to_hear = 0
        self._heard = asyncio.Event()

    async def run(self, seconds: float) -> Measured:
        revision = await self._actor.revision()
        name = self._actor.name
        watching = [asyncio.create_task(each.watch(name, revision, self._hear)) for each in self._watchers]
        try:
            await self._all_hear(self._actor.acquire)  # once, so that all of them are there
            await self._all_hear(self._actor.release)
            work: Any = _Told(self._actor, self._all_hear)
            return await Load(WORKS["lock"], [work], seconds, rate=0).run()
        finally:
            for task in watching:
                task.cancel()
            await asyncio.gather(*watching, return_exceptions=True)

    def _hear(self, changes: int) -> None:
        self._to_hear -= changes
        if self._to_hear <= 0:
            self._heard.set()

    async def _all_hear(self, act: Act) -> None:
        self._to_hear = len(self._watchers)
        self._heard.clear()
        await act()
        await asyncio.wait_for(self._heard.wait(), self._actor.timeout_s)


class _Told:
    """A client whose acts are over when all have heard of them."""

    def __init__(self, actor: Client, all_hear: Callable[[Act], Awaitable[None]]) -> None:
        self._actor, self._all_hear = actor, all_hear

    async def acquire(self) -> None:
        await self._all_hear(self._actor.acquire)

    async def release(self) -> None:
        await self._all_hear(self._actor.release)


async def measure(options: argparse.Namespace) -> Measured:
    work = WORKS.get(options.work)
    apart = options.clients if work is not None and work.each_connected else 0
    count = options.clients + (options.work == WATCH)
    async with opened(
        options.kind,
        options.addresses,
        count,
        size_bytes=options.size_bytes,
        connections=max(options.connections, apart),
    ) as clients:
        if work is not None and work.first:
            await asyncio.gather(*(getattr(client, work.first)() for client in clients))
        print(AT_WORK, flush=True)
        if work is None:
            return await Watchers(clients).run(options.seconds)
        return await Load(work, clients, options.seconds, options.rate, options.server).run()


async def fill(options: argparse.Namespace) -> None:
    """``--clients`` locks, which nobody gives back. Then wait to be killed: they outlive the connection."""
    crowd = min(FILLED_BY, options.clients)
    async with opened(options.kind, options.addresses, crowd, ttl_ms=TTL_MS) as clients:

        async def take(number: int, client: Client) -> None:
            for each in range(number, options.clients, len(clients)):
                client.name = f"{options.name}/{each}"
                await client.acquire()

        await asyncio.gather(*(take(*each) for each in enumerate(clients)))
        print(FILLED, flush=True)
        await asyncio.Event().wait()


async def hold_sessions(options: argparse.Namespace) -> None:
    """``--clients`` sessions, each renewed once in ``--period-ms``, or later where that is too much for the machine.
    Says every second how many renewals there were; ends when one fails twice. The ttl is longer than it takes to open
    all."""
    renewed = 0

    async def keep(clients: Sequence[Client]) -> None:
        nonlocal renewed
        pause_s = options.period_ms / 1_000 / len(clients)
        due_s = time.perf_counter() + pause_s * random.random()
        for client in itertools.cycle(clients):
            await asyncio.sleep(due_s - time.perf_counter())
            try:
                await client.renew()
            except FAILURES:  # gRPC gives up one of some thousand calls by itself: who holds something asks again
                await client.renew()
            renewed += 1
            due_s += pause_s

    async with opened(options.kind, options.addresses, options.clients) as clients:
        print(READY, flush=True)
        try:
            async with asyncio.TaskGroup() as keepers:
                for number in range(min(KEEPERS, len(clients))):
                    keepers.create_task(keep(clients[number::KEEPERS]))
                while True:
                    print(renewed, flush=True)
                    await asyncio.sleep(1)
        except ExceptionGroup as failed:
            raise failed.exceptions[0] from None


async def hold(options: argparse.Namespace) -> None:
    """For as long as the process lives."""
    async with holding(options.kind, options.addresses[0], options.name, options.grace_ms):
        print(HOLDS, flush=True)
        await asyncio.Event().wait()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.load", description=__doc__)
    add = parser.add_argument
    add("kind", choices=KINDS, help="whose clients")
    add("addresses", type=lambda text: text.split(","), help="of nodes, with commas")
    about = {name: work.about for name, work in WORKS.items()} | {
        WATCH: "one takes a lock, and all others hear of it",
        FILL: "take so many locks, and end",
        HOLD: "wait for a lock, and keep it",
        HOLD_SESSIONS: "keep so many sessions",
    }
    add("work", choices=about, help="; ".join(f"{name}: {text}" for name, text in about.items()))
    add("--clients", type=int, default=1)
    add("--connections", type=int, default=0, help="as few as will do, if not said")
    add("--seconds", type=float, default=3.0)
    add("--rate", type=float, default=0.0, help="things a second, begun when they are due")
    add("--server", type=int, action="append", default=[], metavar="PID", help="measure its processor time, too")
    add("--size-bytes", type=int, default=100, help="of what is written")
    add("--name", default="bench/held", help="hold: of the lock to wait for, and to keep")
    add("--period-ms", type=int, default=5_000, help="sessions: in which each is renewed")
    add("--grace-ms", type=int, help="hold: for which the lock survives its holder's connection")
    options = parser.parse_args()
    try:
        if options.work == HOLD:
            uvloop.run(hold(options))
        elif options.work == HOLD_SESSIONS:
            uvloop.run(hold_sessions(options))
        elif options.work == FILL:
            uvloop.run(fill(options))
        else:
            measured = uvloop.run(measure(options))
            print(msgspec.json.encode(measured).decode())
    except FAILURES as error:
        sys.exit(reason(error))


if __name__ == "__main__":
    main()
