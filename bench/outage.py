"""Measure how long Tenure and etcd take to recover when the leader or a lock holder fails.

Each product runs three local nodes with mutual TLS and the same TCP proxies between them. A majority syncs every write
to disk. The products alternate, and each cluster is restored after every round.

* Leader outage: the longest interval after the fault in which a surviving node completed no write. Only writes that
  started after the fault count. A small write is sent to each node every 15 ms, without waiting for earlier writes. A
  killed leader stops at once. A leader that gets SIGTERM keeps serving until it hands over. A frozen leader (SIGSTOP)
  keeps its connections open but does not respond.
* Holder gap: the time from the fault until a client that waits on another node gets the lock. The holder is a separate
  process. Both clients are connected to followers.
* Load: a separate process writes at 70 % of the cluster's maximum rate, as measured with 48 clients on all three nodes.

The products differ in two ways. Clients reach Tenure over a Unix socket and etcd over loopback TCP. Tenure detects a
holder's broken connection, while etcd waits for the lease to expire. etcd's shortest TTL is 2 s by default and
1 s when tuned.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import math
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import grpc

from bench.clients import FAILURES, Client, describe_error, hold_lock, open_clients
from bench.clusters import POLL_S, STOP_S, Cluster, Tenure
from bench.command import (
    EXIT_FAILED,
    EXIT_SIGNALLED,
    at_least,
    check_cpu_load,
    comma_separated,
    parse_options,
    run_until_signal,
)
from bench.etcd_cluster import Etcd, EtcdTuned
from bench.figures import percentile
from bench.load import HOLDS, LOAD_STARTED
from bench.schedulers import NotMeasured
from sidecar.dev.processes import Process, describe_exit
from sidecar.dev.state_dir import StateDir

CLUSTERS: dict[str, type[Cluster]] = {kind.key: kind for kind in (Tenure, Etcd, EtcdTuned)}
WRITERS = 48
WRITE_S = 1.0
WRITE_INTERVAL_S = 0.005
# Each fault is delayed by a random 1 to 2 times this value, so that it can fall anywhere between two heartbeats.
SETTLE_S = 0.5
LIMIT_S = 30.0  # if recovery takes this long, the round counts as never recovered
LOAD_S = 600.0  # duration of the background load, which must be longer than any round
LOAD_FRACTION = 0.7


@dataclass(frozen=True)
class Fault:
    """A fault to inject.

    ``strike`` injects the fault. Its arguments are the cluster, the target node and the target process. The target is
    the lock holder if ``holder`` is set, and otherwise the leader.
    """

    about: str
    strike: Callable[[Cluster, str, Process], None]
    holder: bool = False
    ends: bool = False  # the fault terminates the node's process
    grace_ms: int | None = None  # how long a lock outlives its holder's connection
    only: str = ""  # if set, the key of the only product that the fault applies to


def _signal(number: signal.Signals) -> Callable[[Cluster, str, Process], None]:
    return lambda _cluster, _node, process: process.signal(number)


def _partition(cluster: Cluster, node: str, _process: Process) -> None:
    cluster.mesh.partition(node)


FAULTS = {
    "kill": Fault("leader: kill -9", _signal(signal.SIGKILL), ends=True),
    "partition": Fault("leader: cut off", _partition),
    "terminate": Fault("leader: SIGTERM", _signal(signal.SIGTERM), ends=True),
    "stop": Fault("leader: SIGSTOP", _signal(signal.SIGSTOP), only=Tenure.key),
    "holder-kill": Fault("holder: kill -9", _signal(signal.SIGKILL), holder=True),
    "holder-kill-0": Fault("holder: same, grace 0", _signal(signal.SIGKILL), holder=True, grace_ms=0, only=Tenure.key),
    "holder-partition": Fault("holder: node cut off", _partition, holder=True),
}


# ---- A single round ----


@dataclass(frozen=True)
class Round:
    """The result of one fault.

    ``node`` is the node that the fault hit. ``took_s`` is the time until writes succeeded again, or until the waiting
    client got the lock. It is capped at ``LIMIT_S``. ``failed`` counts the writes that failed twice: on the first try
    and on the retry.
    """

    node: str
    took_s: float
    failed: int = 0


class WriteProbe:
    """A steady stream of writes, sent to each node in turn.

    For each node, ``done`` lists the start and end times of successful writes, and ``failed`` counts the writes that
    failed again when retried.
    """

    def __init__(self, writers: Mapping[str, Client]) -> None:
        self.done: dict[str, list[tuple[float, float]]] = {node: [] for node in writers}
        self.failed = dict.fromkeys(writers, 0)
        self._writers = writers
        self._in_flight: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Send writes until cancelled. Then wait for the writes in flight, so that those that time out are counted."""
        next_s = time.perf_counter()
        try:
            for node in itertools.cycle(self._writers):
                task = asyncio.create_task(self._write_with_retry(node))
                self._in_flight.add(task)
                task.add_done_callback(self._in_flight.discard)
                next_s += WRITE_INTERVAL_S
                await asyncio.sleep(next_s - time.perf_counter())
        finally:
            await asyncio.gather(*self._in_flight)

    async def _write_with_retry(self, node: str) -> None:
        for _ in range(2):
            began_s = time.perf_counter()
            with contextlib.suppress(grpc.RpcError):
                await self._writers[node].write()
                self.done[node].append((began_s, time.perf_counter()))
                return
        self.failed[node] += 1


def longest_write_gap(from_s: float, done: Iterable[tuple[float, float]]) -> float:
    """Return the longest interval after ``from_s``, in seconds, in which no write completed.

    Writes that started before ``from_s`` are ignored.
    """
    times = [from_s, *sorted(end_s for began_s, end_s in done if began_s >= from_s)]
    return max((later - earlier for earlier, later in itertools.pairwise(times)), default=0.0)


async def leader_outage(cluster: Cluster, fault: Fault) -> Round:
    """Inject a fault into the leader, and return the longest outage that any surviving node saw."""
    async with contextlib.AsyncExitStack() as stack:
        probe = WriteProbe({node: await _writer(cluster, node, stack) for node in cluster.names})
        task = asyncio.create_task(probe.run())
        took_s = LIMIT_S
        try:
            await sleep_randomly()
            victim = await cluster.wait_until_healthy(under_load=True)
            done = {node: probe.done[node] for node in cluster.names if node != victim}
            struck_s = time.perf_counter()
            fault.strike(cluster, victim, cluster.nodes[victim])
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LIMIT_S):
                    await _wait_for_new_leader(cluster, victim, done)
                took_s = max(longest_write_gap(struck_s, each) for each in done.values())
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
    return Round(victim, took_s, sum(probe.failed[node] for node in done))


async def _wait_for_new_leader(cluster: Cluster, victim: str, done: Mapping[str, list[tuple[float, float]]]) -> None:
    """Wait until a new leader is known. Then wait until every node in ``done`` has completed a new write."""
    followed_s = math.inf
    while not all(any(began_s > followed_s for began_s, _ in each) for each in done.values()):
        await asyncio.sleep(POLL_S)
        if followed_s == math.inf and await cluster.leader(next(iter(done))) not in ("", victim):
            followed_s = time.perf_counter()


async def _writer(cluster: Cluster, node: str, stack: contextlib.AsyncExitStack) -> Client:
    """Return a client that has completed one write and has a write timeout of one second."""
    (client,) = await stack.enter_async_context(open_clients(cluster.clients[0], [cluster.addresses[node]]))
    await client.write()
    client.timeout_s = WRITE_S
    return client


async def holder_gap(cluster: Cluster, fault: Fault) -> Round:
    leader = await cluster.wait_until_healthy(under_load=True)
    near, far = (node for node in cluster.names if node != leader)
    lock = f"bench/{time.time_ns()}"
    grace = () if fault.grace_ms is None else ("--grace-ms", str(fault.grace_ms))
    async with cluster.run_clients(HOLDS, cluster.clients[-1], [near], "hold", "--name", lock, *grace) as holder:
        following = asyncio.create_task(_wait_for_lock(cluster, far, lock))
        had_s = math.inf
        try:
            await sleep_randomly()
            if following.done():
                raise NotMeasured("the waiter finished before the lock holder failed")
            struck_s = time.perf_counter()
            fault.strike(cluster, near, holder)
            with contextlib.suppress(*FAILURES):  # a waiter that fails counts as never getting the lock
                async with asyncio.timeout(LIMIT_S):
                    had_s = await following
        finally:
            following.cancel()
    return Round(near, min(LIMIT_S, had_s - struck_s))


async def _wait_for_lock(cluster: Cluster, node: str, lock: str) -> float:
    """Wait for the lock, and return the time at which it was acquired."""
    async with hold_lock(cluster.clients[-1], cluster.addresses[node], lock, None):
        return time.perf_counter()


async def sleep_randomly() -> None:
    await asyncio.sleep(SETTLE_S * (1 + random.random()))


async def run_round(cluster: Cluster, fault: Fault, rate: int) -> Round:
    """Measure one fault under a background load of ``rate`` writes per second. The caller must restore the cluster."""
    options = ("write", "--clients", str(WRITERS), "--rate", str(rate), "--seconds", str(LOAD_S))
    measure = holder_gap if fault.holder else leader_outage
    await cluster.wait_until_healthy()
    if not rate:
        return await measure(cluster, fault)
    async with cluster.run_clients(LOAD_STARTED, cluster.clients[0], cluster.names, *options) as load:
        found = await measure(cluster, fault)
        if not load.running:
            raise NotMeasured(f"the background load stopped: {describe_exit(load)}")
        return found


async def restore(cluster: Cluster, fault: Fault, node: str) -> None:
    """Undo the fault and wait until the cluster is healthy, so that its recovery does not disturb the next round."""
    cluster.mesh.heal()
    cluster.nodes[node].signal(signal.SIGCONT)
    if fault.ends:
        await cluster.nodes[node].stop(STOP_S)
        await cluster.nodes[node].start()
    await cluster.wait_until_healthy()


# ---- All rounds ----


@dataclass(frozen=True)
class Row:
    """The results of one cluster under one fault.

    * ``load`` is the background load in writes per second.
    * ``rounds`` counts the measured rounds. It is lower than requested if the cluster broke.
    * ``unfinished`` counts the rounds that did not recover within ``LIMIT_S``. They count as lasting that long.
    * ``failed`` is the highest number of writes in one round that failed again when retried.
    * ``ratio`` is the median divided by etcd's median.
    """

    fault: str
    cluster: str
    load: int
    rounds: int
    unfinished: int
    p50_ms: float
    p99_ms: float
    worst_ms: float
    failed: int
    ratio: float | None


class Measurement:
    """One run of the benchmark.

    ``rows`` keeps partial results if ``run`` is cancelled. ``notes`` lists the skipped products and the reasons.
    """

    def __init__(self, rounds: int) -> None:
        self.rounds = rounds
        self.clusters: list[Cluster] = []
        self.rows: list[Row] = []
        self.notes: list[str] = []

    async def run(self, keys: Sequence[str], faults: Sequence[Fault], loads: Sequence[str]) -> None:
        async with contextlib.AsyncExitStack() as stack:
            parent = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
            for key in keys:
                with self._skip_on_error(key, "start"):
                    folder = StateDir(parent / key)
                    folder.open(keep=False)
                    stack.callback(folder.close, keep=False)
                    cluster = CLUSTERS[key](folder, breakable=True)
                    stack.push_async_callback(cluster.stop)
                    await cluster.start()
                    self.clusters.append(cluster)
            for load in loads:
                rates = dict.fromkeys(keys, 0)
                for cluster in self.clusters if load != "idle" else ():
                    with self._skip_on_error(cluster.key, "maximum write rate"):
                        rates[cluster.key] = await self._rate(cluster)
                for fault in faults:
                    await self._measure(fault, rates)

    async def _rate(self, cluster: Cluster) -> int:
        """Return the background load for this cluster, in writes per second."""
        print(f"{cluster.name}: measuring the maximum write rate", file=sys.stderr)
        await cluster.wait_until_healthy()
        measured = await cluster.run_load(cluster.clients[0], cluster.names, "write", "--clients", str(WRITERS))
        return int(LOAD_FRACTION * measured.per_s)

    async def _measure(self, fault: Fault, rates: Mapping[str, int]) -> None:
        found: dict[str, list[Round]] = {each.key: [] for each in self.clusters if fault.only in ("", each.key)}
        try:
            for number in range(1, self.rounds + 1):
                for cluster in [each for each in self.clusters if each.key in found]:
                    what = f"{fault.about}, round {number} of {self.rounds}"
                    with self._skip_on_error(cluster.key, what):
                        one = await run_round(cluster, fault, rates[cluster.key])
                        found[cluster.key].append(one)
                        ended = (
                            f"{one.took_s * 1_000:,.0f} ms" if one.took_s < LIMIT_S else f"not within {LIMIT_S:.0f} s"
                        )
                        print(f"{what}, {cluster.name}: {ended}", file=sys.stderr)
                        await restore(cluster, fault, one.node)
        finally:
            self.rows += summarize(fault.about, found, rates)

    @contextlib.contextmanager
    def _skip_on_error(self, key: str, what: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - keep measuring the other products
            self.notes.append(f"{what}: {CLUSTERS[key].name} was skipped: {describe_error(error)}")
            self.clusters = [each for each in self.clusters if each.key != key]


def summarize(fault: str, found: Mapping[str, Sequence[Round]], rates: Mapping[str, int]) -> list[Row]:
    """Return one row for each cluster that completed at least one round."""
    times_ms = {key: sorted(each.took_s * 1_000 for each in rounds) for key, rounds in found.items() if rounds}
    etcd_p50_ms = percentile(times_ms[Etcd.key], 0.5) if Etcd.key in times_ms else None
    return [
        Row(
            fault=fault,
            cluster=CLUSTERS[key].name,
            load=rates[key],
            rounds=len(times),
            unfinished=sum(each.took_s >= LIMIT_S for each in found[key]),
            p50_ms=percentile(times, 0.5),
            p99_ms=percentile(times, 0.99),
            worst_ms=times[-1],
            failed=max(each.failed for each in found[key]),
            ratio=None if etcd_p50_ms is None else percentile(times, 0.5) / etcd_p50_ms,
        )
        for key, times in times_ms.items()
    ]


def show(measurement: Measurement) -> None:
    headings = ("writes/s", "rounds", "never over", "p50 ms", "p99 ms", "worst ms", "failed", "/ etcd")
    print(f"never over: rounds that did not recover within {LIMIT_S:.0f} s; they count as lasting that long")
    print("failed: the most writes that failed twice in one round; / etcd: the median divided by etcd's median")
    print(f"{'':<24}{'':<13}" + "".join(f"{heading:>11}" for heading in headings))
    for row in measurement.rows:
        values = (row.rounds, row.unfinished, row.p50_ms, row.p99_ms, row.worst_ms, row.failed)
        ratio = "-" if row.ratio is None else f"{row.ratio:.2f}"
        columns = (f"{row.load or 'idle'}", *(f"{value:,.0f}" for value in values), ratio)
        print(f"{row.fault:<24}{row.cluster:<13}" + "".join(f"{column:>11}" for column in columns))
    for note in measurement.notes:
        print(note)


def main(arguments: list[str]) -> int:
    """Run ``python -m bench outage``. Print partial results after a failure or a signal."""
    parser = argparse.ArgumentParser(
        prog="python -m bench outage",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="A round takes about 5 seconds, and a full run with 30 rounds takes an hour and a half. "
        "Exit status: 0 success; 1 Tenure's results are incomplete, or nothing was measured; 2 usage error; "
        "130 Ctrl-C or SIGTERM.",
    )
    about = {
        "products": {key: kind.name for key, kind in CLUSTERS.items()},
        "faults": {key: fault.about for key, fault in FAULTS.items()},
        "loads": {"idle": "no background load", "70": "70 % of the maximum write rate"},
    }
    parser.add_argument("--rounds", type=at_least(1), default=30, help="rounds per fault, product and load [30]")
    for option, texts in about.items():
        choices = "; ".join(f"{name}: {text}" for name, text in texts.items()).replace("%", "%%")
        names = list(texts)
        parser.add_argument(
            f"--{option}", type=comma_separated(names), default=names, metavar="A,B", help=f"{choices} [all]"
        )
    parser.add_argument("--json", action="store_true", help="print JSON instead of the table")
    options = parse_options(parser, arguments)
    if not any(FAULTS[name].only in ("", *options.products) for name in options.faults):
        parser.error(f"{', '.join(options.faults)}: only for {FAULTS[options.faults[0]].only}")
    measurement = Measurement(options.rounds)

    async def measure() -> None:
        measurement.notes += await check_cpu_load()
        await measurement.run(options.products, [FAULTS[name] for name in options.faults], options.loads)

    signalled = run_until_signal(measure())
    if signalled:
        measurement.notes.append("stopped by a signal: the results are incomplete")
    if options.json:
        print(json.dumps({"rows": [asdict(row) for row in measurement.rows], "notes": measurement.notes}))
    else:
        show(measurement)
    measured = {cluster.key for cluster in measurement.clusters}
    failed = not measurement.rows or (Tenure.key in options.products and Tenure.key not in measured)
    return EXIT_SIGNALLED if signalled else EXIT_FAILED if failed else 0
