"""The processes of one phase: three voters, their relays, two replicas of an election, and processes of clients."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import TypeVar
from urllib.request import urlopen

import grpc.aio
import msgspec
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from chaos.history import Leadership, Line, StoreWrite, Writer, read_lines
from chaos.live.cluster import CLUSTER_ID, Cluster
from chaos.live.election.replicas import ElectionPlan, Replicas
from chaos.live.election.store import FencedStore
from chaos.live.overload import clients
from chaos.live.overload.figures import TTL_S, Holders, Leader
from scripts import releases
from scripts.cpu_limit import CpuLimit, read_cpu_seconds
from scripts.relays import RelayProcess, relay_environment, voter_environment
from sidecar.dev.errors import DevError
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process, describe_exit

POLL_S = 0.05
SETUP_S = 60.0
REPLICAS = ("replica-1", "replica-2")

T = TypeVar("T")


@dataclass(frozen=True)
class Setup:
    """The options of a run. ``sidecars`` and ``clients`` each name a release, or are "" for this checkout."""

    folder: Path
    share: float
    use_cgroups: bool
    sidecars: str
    clients: str


def _select_release(release: str) -> dict[str, str]:
    """Return the variables with which a process runs a release, and still finds the package ``chaos``."""
    if not release:
        return {}
    variables = releases.get(release).environment
    return variables | {"PYTHONPATH": f"{variables['PYTHONPATH']}{os.pathsep}{releases.ROOT}"}


class ClientProcess(Process):
    """The scenario's end of a process that runs ``clients.Clients``."""

    def __init__(self, name: str, socket: Path, variables: Mapping[str, str], log: Path) -> None:
        self._socket = socket
        super().__init__(name, [sys.executable, "-m", clients.__name__, str(socket)], variables, log)

    async def ask(self, result: type[T], method: str, *arguments: object) -> T:
        """Call a method in the process. Raise ``DevError`` if the process exits."""
        while self.running:
            try:
                reader, writer = await asyncio.open_unix_connection(self._socket)
            except (FileNotFoundError, ConnectionRefusedError):
                await asyncio.sleep(POLL_S)
                continue
            with contextlib.closing(writer):
                writer.write(msgspec.json.encode([method, arguments]) + b"\n")
                if response := await reader.read():
                    return msgspec.json.decode(response, type=result)
            await self.stop(1.0)
        raise DevError(f"{self.name} failed in {method}:\n{self.log_tail(20)}")

    async def do(self, method: str, *arguments: object) -> None:
        await self.ask(type(None), method, *arguments)

    async def count(self) -> Holders:
        return await self.ask(Holders, "count")


class Deployment:
    """``addresses`` are those of the relays, or of the voters if there are no relays."""

    def __init__(self, setup: Setup, logs: Path) -> None:
        self._setup = setup
        self._logs = logs
        self._history = logs / "election.jsonl"
        self._started_us = time.monotonic_ns() // 1_000
        self._writer = Writer(self._history, self._started_us)
        self._store = FencedStore(self._writer)
        self._processes: list[Process] = []
        self._relays: list[RelayProcess] = []
        self._limit: CpuLimit | None = None
        self.cluster = Cluster(setup.folder, self._writer, variables=self._configure_voter)
        self._listeners = {node: f"127.0.0.1:{free_ports(1)[0]}" for node in self.cluster.nodes}
        self.addresses: list[str] = []
        self.clients: list[ClientProcess] = []

    @contextlib.asynccontextmanager
    async def run(self, relays: int) -> AsyncIterator[Deployment]:
        """Start the sidecars. Afterwards, kill all processes and keep their logs."""
        with contextlib.closing(self._writer):
            async with self.cluster, await self._store.listen():
                try:
                    await self.cluster.until_ready()
                    await self._start_relays(relays)
                    self.addresses = [each.address for each in self._relays or self.cluster.processes.values()]
                    yield self
                finally:
                    await asyncio.gather(*(each.kill() for each in self._processes))
                    await asyncio.gather(*map(self.cluster.kill, self.cluster.nodes))
                    await asyncio.gather(*(each.until_ended() for each in self._processes))
                    shutil.copytree(self.cluster.folder.log("n1").parent, self._logs, dirs_exist_ok=True)

    def _configure_voter(self, node: str) -> dict[str, str]:
        listener = voter_environment(self.cluster.folder, node, self._listeners[node])
        return listener | {"TENURE_BOOTSTRAP_LISTEN_MS": "0"} | _select_release(self._setup.sidecars)

    async def _start(self, process: Process) -> None:
        self._processes.append(process)
        await process.start()

    async def _start_relays(self, count: int) -> None:
        variables = relay_environment(self.cluster.folder, CLUSTER_ID, self._listeners.values())
        variables |= _select_release(self._setup.sidecars)
        self._relays = [RelayProcess(f"r{number + 1}", self.cluster.folder, variables) for number in range(count)]
        await asyncio.gather(*map(self._start, self._relays))
        await asyncio.gather(*(each.voter() for each in self._relays))

    async def start_clients(self, name: str, count: int, addresses: Sequence[str] = ()) -> ClientProcess:
        """Start a process, and wait until its ``count`` clients are connected, by default to all addresses."""
        folder = self.cluster.folder
        process = ClientProcess(name, folder.socket(name), _select_release(self._setup.clients), folder.log(name))
        await self._start(process)
        await process.do("connect", addresses or self.addresses, count)
        self.clients.append(process)
        return process

    def check_processes(self) -> None:
        """Raise ``DevError`` if a relay, a replica or a process of clients has exited."""
        for process in self._processes:
            if not process.running:
                raise DevError(describe_exit(process))

    # ---- the election ----------------------------------------------------------------------------------------------

    async def elect(self) -> None:
        """Start the replicas, and wait until one writes to the store and the other one queues."""
        addresses = dict(zip(REPLICAS, self.addresses * len(REPLICAS), strict=False))
        plan = ElectionPlan(ttl_ms=round(TTL_S * 1_000))
        replicas = Replicas(plan, addresses, self._store, self._writer, self._started_us)
        for name, address in addresses.items():
            command = replicas.command(name, name, self._logs / f"{name}.jsonl")
            variables = _select_release(self._setup.clients) | {"TENURE_ADDRESS": address}
            await self._start(Process(name, command, variables, self.cluster.folder.log(name)))
        async with asyncio.timeout(SETUP_S):
            while not await replicas.are_settled():
                self.check_processes()
                await asyncio.sleep(POLL_S)

    def measure_leader(self) -> Leader:
        files = [self._history, *(self._logs / f"{name}.jsonl" for name in REPLICAS)]
        return summarize_election([line for path in files for line in read_lines(path)], self._writer.now_us())

    # ---- the voters and relays -------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def limit_voters(self) -> Iterator[CpuLimit]:
        with CpuLimit(self._setup.share, use_cgroups=self._setup.use_cgroups) as self._limit:
            for node in self.cluster.nodes:
                self._limit.add(self.cluster.pid(node))
            yield self._limit

    def meter_cpu(self) -> Callable[[], float]:
        """Return a function that gives the busiest voter's CPU use since now, as a fraction of its quota."""
        began_s = time.monotonic()
        before = {pid: read_cpu_seconds(pid) for pid in map(self.cluster.pid, self.cluster.running())}

        def read() -> float:
            alive = before.keys() & set(map(self.cluster.pid, self.cluster.nodes))
            used_s = max((read_cpu_seconds(pid) - before[pid] for pid in alive), default=0.0)
            return used_s / (time.monotonic() - began_s) / self._setup.share

        return read

    async def promote_busiest_voter(self) -> str:
        """Make the voter with the most relays the Raft leader, and return it. Relays choose their voter at random."""
        used = [await each.voter() for each in self._relays]
        node = max(self.cluster.nodes, key=lambda each: used.count(self._listeners[each]))
        transfer = cluster_pb2.TransferLeadershipRequest(to_node_id=node, actor="chaos", reason="overload")
        async with asyncio.timeout(SETUP_S), grpc.aio.insecure_channel(self.cluster.address(node)) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            while (await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=SETUP_S)).leader_id != node:
                with contextlib.suppress(grpc.aio.AioRpcError):
                    await stub.TransferLeadership(transfer, timeout=SETUP_S)
                await asyncio.sleep(POLL_S)
        return node

    async def start_voter(self, node: str) -> None:
        """Start a killed voter, and limit it once it is ready. Under the quota, its imports alone outlast a session."""
        await self.cluster.start(node)
        with contextlib.suppress(TimeoutError):  # The checker reports a cluster that does not recover.
            await asyncio.wait_for(self.cluster.processes[node].until_ready(), TTL_S)
        assert self._limit is not None
        self._limit.add(self.cluster.pid(node))

    async def count_ended_streams(self) -> int:
        """Return how many watches and observers the first voter has ended."""
        url = f"http://127.0.0.1:{self.cluster.processes[self.cluster.nodes[0]].http_port}/metrics"
        page = await asyncio.to_thread(lambda: urlopen(url, timeout=TTL_S).read().decode())
        rows = re.findall(r"^tenure_requests_total\{(.*)\} (.+)$", page, re.M)
        return round(sum(float(count) for labels, count in rows if re.search('"(Watch|ObserveLease)"', labels)))

    async def count_relay_moves(self) -> int:
        pages = await asyncio.gather(*(each.get("/metrics") for each in self._relays))
        moves = [float(each) for page in pages for each in re.findall(r"^tenure_relay_moves_total (.+)$", page, re.M)]
        if len(moves) != len(self._relays):
            raise DevError("a relay does not report tenure_relay_moves_total")
        return round(sum(moves))


def summarize_election(lines: list[Line], now_us: int) -> Leader:
    """Summarize an election that has had one healthy leader from its start until ``now_us``, or should have."""
    leaderships = [each for each in lines if isinstance(each, Leadership)]
    ended = {each.token for each in leaderships if each.until_us is not None}
    replaced = sorted({each.token for each in leaderships})[:-1]
    writes_us = [each.at_us for each in lines if isinstance(each, StoreWrite) and each.accepted]
    pause_us = max((after - before for before, after in pairwise([*writes_us, now_us])), default=now_us)
    return Leader(deposed=len(ended.union(replaced)), writes=len(writes_us), pause_s=pause_us / 1e6)
