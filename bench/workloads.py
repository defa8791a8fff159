"""Throughput and latency workloads.

The products alternate in every round (A B A B), so that a slow period on the machine affects all of them. Each
workload's docstring is its description in ``--list`` and in the report.
"""

from __future__ import annotations

import contextlib
import resource
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path

import msgspec
import psutil

from bench import outage
from bench.clients import describe_error
from bench.clusters import Cluster, Tenure
from bench.command import check_cpu_load
from bench.etcd_cluster import CLUSTERS
from bench.figures import Results
from bench.load import Measured
from bench.schedulers import NotMeasured
from sidecar.dev.state_dir import StateDir

# The display name of each client kind.
NAMES = {
    "tenure": "Tenure, unary",
    "tenure-stream": "Tenure, stream",
    "etcd": "etcd",
    "redis": "Redis",
    "postgres": "Postgres",
}
FILES_SPARE = 100
LEADER = "at the leader"
FOLLOWER = "at a follower"
APART = "a connection each"
HALF_LOAD = "half load"


class Size(msgspec.Struct, frozen=True, kw_only=True):
    """The durations, repetitions and sizes of the workloads."""

    rounds: int = 5
    seconds: float = 2.0
    crowd: int = 64  # the number of clients in the cases with many
    outages: int = 30
    holders: int = 10
    sessions: int = 10_000
    jobs: tuple[int, ...] = (1_000, 10_000, 100_000)


QUICK = Size(rounds=1, seconds=1.0, outages=1, holders=1, sessions=1_000, jobs=(100, 1_000))


class Context:
    """The context of a run, which starts clusters for the workloads and collects their results."""

    def __init__(self, size: Size, products: Sequence[str], results: Results, beside: Sequence[Path] = ()) -> None:
        """Create the context. ``beside`` lists other checkouts of Tenure to measure as additional products."""
        self.size = size
        self.products = products
        self.results = results
        self.beside = beside
        self.workload = ""  # the workload that is running
        self.failed = False  # a requested measurement failed

    @contextlib.asynccontextmanager
    async def clusters(self, members: int = 3, only: str = "") -> AsyncIterator[list[Cluster]]:
        """Start a cluster of each product, yield the healthy ones, and stop them all on exit.

        A product that fails to start is recorded in the notes.
        """
        running: list[Cluster] = []
        wanted: list[tuple[str, Path | None]] = [(key, None) for key in self.products]
        wanted += [(Tenure.key, checkout) for checkout in self.beside if not only]
        async with contextlib.AsyncExitStack() as stack:
            for key, checkout in wanted:
                if only in ("", key):
                    with self.skip_on_error(str(checkout or CLUSTERS[key].name)):
                        folder = self.folder(stack)
                        kind = CLUSTERS[key]
                        cluster = (
                            Tenure(folder, members, checkout=checkout) if kind is Tenure else kind(folder, members)
                        )
                        stack.push_async_callback(cluster.stop)
                        await cluster.start()
                        await cluster.wait_until_healthy()
                        running.append(cluster)
            yield running

    @staticmethod
    def folder(stack: contextlib.AsyncExitStack) -> StateDir:
        folder = StateDir(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))) / "data")
        folder.open(keep=False)
        stack.callback(folder.close, keep=False)
        return folder

    @contextlib.contextmanager
    def skip_on_error(self, what: str) -> Iterator[None]:
        """Record an exception as a note and suppress it, so that the other measurements continue."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - even a bug here must not stop the other measurements
            self.failed = True
            self.note(f"{what} was skipped: {describe_error(error)}")

    async def note_if_busy(self) -> None:
        """Add a note if other processes use enough CPU to distort the results."""
        for text in await check_cpu_load():
            self.note(text)

    def add(self, case: str, product: str, measures: Mapping[str, float], clients: int = 0) -> None:
        """Record one round of the current workload."""
        self.results.add(self.workload, case, product, measures, clients)

    def note(self, text: str) -> None:
        text = f"{self.workload}: {text}"
        if text not in self.results.notes:
            self.results.notes.append(text)
            self.print_progress(text)

    @staticmethod
    def print_progress(text: str) -> None:
        print(text, file=sys.stderr, flush=True)

    async def measure(
        self,
        case: str,
        cluster: Cluster,
        kind: str,
        work: str,
        clients: int,
        *options: str,
        at: str = LEADER,
    ) -> Measured | None:
        """Run one round of a load and record its results. On failure, add a note and return None."""
        seconds = ("--seconds", str(self.size.seconds))
        product = NAMES[kind] + cluster.label
        what = f"{case}, {clients:,} client{'s' * (clients > 1)}, {product}"
        with self.skip_on_error(f"a round ({what})"):
            # Redis needs one connection, and so one open file, per client. The other products share connections.
            require_resources(files=clients if kind == "redis" else 0)
            node = await self.pick_node(cluster, at)
            found = await cluster.run_load(kind, [node], work, "--clients", str(clients), *seconds, *options)
            done = {"done_per_s": found.per_s}
            times = {"p50_ms": found.p50_ms, "p99_ms": found.p99_ms}
            # Products are compared by the first measure. With --rate the throughput only equals the given rate, so put
            # the latency first.
            costs = {} if kind == "postgres" else _costs(found)  # Its work is done by child processes.
            self.add(case, product, (times | done if "--rate" in options else done | times) | costs, clients)
            if found.failed:
                self.note(f"{what}: {found.failed:,} failed and {found.done:,} succeeded; first error: {found.problem}")
            self.print_progress(f"{what}: {found.per_s:,.0f}/s, {found.p50_ms:.1f} ms")
            return found
        if not cluster.is_healthy:
            self.note(f"{cluster.name} is unhealthy, so its remaining rounds are skipped")
        return None

    @staticmethod
    async def pick_node(cluster: Cluster, at: str) -> str:
        leader = await cluster.wait_until_healthy()
        return next((node for node in cluster.names if (node == leader) == (at == LEADER)), leader)


Workload = Callable[[Context], Awaitable[None]]


def _costs(found: Measured) -> dict[str, float]:
    """Return the CPU time per operation, in total and for the client, the leader and the average follower."""
    if len(found.cpu_us) < 2:
        return {}
    client, leader, *followers = found.cpu_us
    costs = {"cpu_µs": sum(found.cpu_us), "client_µs": client, "leader_µs": leader}
    return costs | ({"follower_µs": sum(followers) / len(followers)} if followers else {})


def _pairs(clusters: Sequence[Cluster]) -> list[tuple[Cluster, str]]:
    """Return a (cluster, client kind) pair for each supported client kind. Skip clusters last seen unhealthy."""
    healthy = [cluster for cluster in clusters if cluster.is_healthy]
    return [(cluster, kind) for cluster in healthy for kind in cluster.clients]


async def locks(context: Context) -> None:
    """Each client acquires and releases its own lock. "p50" and "p99" are the latency of the acquire."""
    async with context.clusters() as clusters:
        crowd = context.size.crowd
        for case, clients in ((LEADER, 1), (FOLLOWER, 1), (LEADER, crowd), (APART, crowd)):
            options = ("--connections", str(clients)) if case == APART else ()
            at = FOLLOWER if case == FOLLOWER else LEADER
            for _ in range(context.size.rounds):
                for cluster, kind in _pairs(clusters):
                    if at == LEADER or len(cluster.names) > 1:
                        await context.measure(case, cluster, kind, "lock", clients, *options, at=at)


async def open_loop(context: Context) -> None:
    """Lock requests arrive at half of each product's maximum rate, without waiting for earlier requests.
    Latency counts from each request's scheduled time.
    """
    async with context.clusters() as clusters:
        most: dict[str, float] = {}
        for cluster, kind in _pairs(clusters):
            with context.skip_on_error(NAMES[kind]):
                options = ("--clients", "256", "--seconds", str(context.size.seconds))
                leader = await context.pick_node(cluster, LEADER)
                most[kind + cluster.label] = (await cluster.run_load(kind, [leader], "lock", *options)).per_s
        for _ in range(context.size.rounds):
            for cluster, kind in _pairs(clusters):
                if rate_max := most.get(kind + cluster.label):
                    await context.measure(HALF_LOAD, cluster, kind, "lock", 256, "--rate", str(rate_max / 2))


async def failover(context: Context) -> None:
    """Recovery from faults. When the leader is killed or stopped gracefully, the results are the longest time without a
    completed write and the number of writes that failed twice. When a lock holder is killed, the result is the time
    until the next waiter gets the lock. "grace 0" is a session without a disconnect grace period.
    """
    measured = [key for key in context.products if key in outage.CLUSTERS]
    if not measured:
        raise NotMeasured("none of the selected products has a leader")
    leaders = ("kill", "terminate")
    holders = ("holder-kill", "holder-kill-0")
    for faults, rounds in ((leaders, context.size.outages), (holders, context.size.holders)):
        measurement = outage.Measurement(rounds)
        try:
            await measurement.run(measured, [outage.FAULTS[name] for name in faults], ["idle"])
        finally:  # keep partial results after Ctrl-C
            for row in measurement.rows:
                times = {"p50_ms": row.p50_ms, "worst_ms": row.worst_ms, "failed_twice": row.failed}
                counts = {"rounds": row.rounds, "rounds_missing": rounds - row.rounds, "never_over": row.unfinished}
                context.add(row.fault, row.cluster, times | counts)
            for note in measurement.notes:
                context.failed = True
                context.note(note)


def require_resources(*, files: int = 0, memory_mb: int = 0) -> None:
    """Raise ``NotMeasured`` if the machine cannot provide this many open files or this much memory."""
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if allowed < files + FILES_SPARE:
        raise NotMeasured(f"{files + FILES_SPARE:,} open files are needed, {allowed:,} allowed: raise `ulimit -n`")
    free_mb = psutil.virtual_memory().available // 1_000_000
    if free_mb < memory_mb:
        raise NotMeasured(f"{memory_mb:,} MB of memory are needed, {free_mb:,} are free")


def find_tenure(clusters: Sequence[Cluster]) -> Tenure:
    """Return the Tenure cluster. Raise ``NotMeasured`` if there is none."""
    for cluster in clusters:
        if isinstance(cluster, Tenure):
            return cluster
    raise NotMeasured("Tenure is not in --products, or did not start")
