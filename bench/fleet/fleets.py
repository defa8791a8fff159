"""One trial of one product: a fleet joins, idles, and then works while the Raft leader is killed and restarted."""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import psutil
import tenure

from bench import tenure_jobs
from bench.clusters import NEW_CLUSTER, Cluster, Tenure
from bench.etcd_cluster import Etcd
from bench.fleet.notes import CONFIRMED, FINISHED, LOST, MOVED, SERVING, STARTED, TTL_MS, Events, note
from bench.schedulers import NotMeasured
from scripts.cpu_limit import CpuLimit, read_cpu_seconds
from scripts.relays import RelayProcess, relay_environment, voter_environment
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process
from sidecar.dev.sidecars import Sidecar
from sidecar.dev.state_dir import StateDir

SIMULATORS = 2
WITHIN_S = 120.0
POLL_S = 0.5


@dataclass(frozen=True)
class Plan:
    """``cpu`` is each voter's share of a core. The fleet idles for ``seconds``, and each run takes as long."""

    workers: int
    per_relay: int
    cpu: float
    seconds: int


@dataclass
class Result:
    """The figures of a trial. The CPU shares are those of the busiest voter."""

    lost: int = 0
    repeated: int = 0
    unfinished: int = 0
    moves: int = 0
    idle_cpu: float = 0.0
    restart_cpu: float = 0.0
    idle_megabytes: float = 0.0
    lateness_ms: Sequence[float] = ()
    keepalive_ms: Sequence[float] = ()

    @property
    def has_survived(self) -> bool:
        return not (self.lost or self.repeated or self.unfinished)


class Fleet(ABC):
    cluster: Cluster

    def __init__(self, folder: StateDir, plan: Plan, cleanup: contextlib.AsyncExitStack) -> None:
        self._folder = folder
        self._plan = plan
        self._cleanup = cleanup
        self._limit = cleanup.enter_context(CpuLimit(plan.cpu))
        self._file = folder.log("notes")
        self._notes = cleanup.enter_context(self._file.open("a", buffering=1))
        self._events = Events(self._file)
        self._clients: list[Process] = []

    @abstractmethod
    async def _start_workers(self) -> int:
        """Start the workers, and return their number."""

    @abstractmethod
    async def _schedule(self, jobs: int, due_s: float) -> None:
        """Make one job per worker due at this wall time."""

    async def measure(self) -> Result:
        plan = self._plan
        result = Result()
        for voter in self.cluster.nodes.values():
            await self._start(voter)
        leader = await self.cluster.wait_until_healthy()
        for voter in self.cluster.nodes.values():
            self._limit.add(voter.pid)
        workers = await self._start_workers()
        await self._until(lambda: len(dict(self._events.of(SERVING))) == workers)

        due_s = time.time() + 2 * plan.seconds
        await self._schedule(workers, due_s)
        if time.time() > due_s - 1:
            raise NotMeasured("the jobs were due before they were defined: raise --seconds")
        read_share = _meter(list(self.cluster.nodes.values()))
        await asyncio.sleep(due_s - time.time())
        result.idle_cpu = read_share()
        result.idle_megabytes = (
            max(psutil.Process(each.pid).memory_info().rss for each in self.cluster.nodes.values()) / 1e6
        )

        confirmed = len(self._events.of(CONFIRMED))
        killed = self.cluster.nodes[await self.cluster.leader(leader) or leader]
        read_share = _meter([each for each in self.cluster.nodes.values() if each is not killed])
        await killed.kill()
        await killed.start()
        self._limit.add(killed.pid)
        ttl_ends_s = time.monotonic() + TTL_MS / 1000
        await self._until(lambda: time.monotonic() > ttl_ends_s)
        result.restart_cpu = read_share()
        await self._until(lambda: len(dict(self._events.of(FINISHED))) == workers)
        # A session that is about to expire must not count as alive.
        since = len(self._events.of(CONFIRMED))
        renewing = len({who for who, _ in self._events.of(CONFIRMED)})
        await self._until(lambda: len(dict(self._events.of(CONFIRMED)[since:])) == renewing)

        starts = self._events.of(STARTED)
        result.lost = len(self._events.of(LOST))
        result.repeated = len(starts) - len(dict(starts))
        result.unfinished = workers - len(dict(self._events.of(FINISHED)))
        result.moves = len(self._events.of(MOVED))
        result.lateness_ms = sorted(late_ms for _, late_ms in starts)
        result.keepalive_ms = sorted(took_ms for _, took_ms in self._events.of(CONFIRMED)[confirmed:])
        return result

    async def _start(self, process: Process) -> None:
        self._cleanup.push_async_callback(process.kill)
        await process.start()

    async def _start_simulators(self, module: str, environment: Mapping[str, str], *words: object) -> int:
        plan = self._plan
        hosts = math.ceil(plan.workers / plan.per_relay)
        for number in range(min(SIMULATORS, hosts)):
            sizes = (len(range(number, hosts, SIMULATORS)), plan.per_relay, plan.seconds)
            command = [sys.executable, "-m", f"bench.fleet.{module}", *map(str, (self._file, *sizes, *words))]
            name = f"simulator{number}"
            self._clients.append(Process(name, command, environment, self._folder.log(name), lambda _: None))
            await self._start(self._clients[-1])
        return hosts * plan.per_relay

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait for the condition. Stop waiting after the first lost session, which has decided the trial."""
        deadline_s = time.monotonic() + WITHIN_S
        while not condition() and not self._events.of(LOST):
            self.cluster.require_running(*self._clients)
            if time.monotonic() > deadline_s:
                raise NotMeasured(f"the fleet made no progress within {WITHIN_S:.0f} s")
            await asyncio.sleep(POLL_S)


def _meter(processes: Sequence[Process]) -> Callable[[], float]:
    """Return a function that gives the highest share of a core that one of the processes has used since."""
    began_s = time.monotonic()
    before = {each.pid: read_cpu_seconds(each.pid) for each in processes}
    return lambda: max(read_cpu_seconds(pid) - was_s for pid, was_s in before.items()) / (time.monotonic() - began_s)


class TenureFleet(Fleet):
    """Simulated workers and relays, and beside them one real relay with one real Python worker."""

    def __init__(self, folder: StateDir, plan: Plan, cleanup: contextlib.AsyncExitStack) -> None:
        super().__init__(folder, plan, cleanup)
        self.cluster = cluster = Tenure(folder)
        listen = {node: f"127.0.0.1:{free_ports(1)[0]}" for node in cluster.names}
        common = {"TENURE_PAGE_LISTEN": "", **NEW_CLUSTER}
        cluster.nodes = {
            node: Sidecar(
                node, "bench", cluster.peers(node), folder, lambda _: None, common | voter_environment(folder, node, at)
            )
            for node, at in listen.items()
        }
        self._joining = relay_environment(folder, "bench", listen.values())

    async def _start_workers(self) -> int:
        # Define a job that never becomes due. Otherwise the real worker would log a warning that no job exists.
        await self._define({"far": tenure_jobs.FAR_MS})
        relay = RelayProcess("relay", self._folder, self._joining)
        self._clients.append(relay)
        await self._start(relay)
        await relay.voter()
        client = await self._cleanup.enter_async_context(tenure.connect(relay.address, ttl_ms=TTL_MS))
        client.job("*")(self._work)
        (await client.acquire("real")).on_lost(self._on_lost)
        self._cleanup.callback(asyncio.create_task(client.work(slots=1)).cancel)
        note(self._notes, SERVING, "real")
        unused_socket = {"TENURE_AGENT_SOCKET": str(self._folder.socket("unused"))}
        return 1 + await self._start_simulators("workers", self._joining | unused_socket)

    def _on_lost(self, _: object) -> None:
        if not self._notes.closed:
            note(self._notes, LOST, "real")

    async def _work(self, run: tenure.Run) -> None:
        note(self._notes, STARTED, run.job, time.time() * 1000 - run.due_wall_ms)
        await asyncio.sleep(self._plan.seconds)
        note(self._notes, FINISHED, run.job)

    async def _schedule(self, jobs: int, due_s: float) -> None:
        await self._define({f"job-{number}": int(due_s * 1000) for number in range(jobs)})

    async def _define(self, due_ms: Mapping[str, int]) -> None:
        jobs = tenure_jobs.Tenure(self._folder.root)
        jobs.address = self.cluster.addresses["n1"]
        await jobs.apply({name: tenure_jobs.once(at_ms) for name, at_ms in due_ms.items()})


class EtcdFleet(Fleet):
    def __init__(self, folder: StateDir, plan: Plan, cleanup: contextlib.AsyncExitStack) -> None:
        super().__init__(folder, plan, cleanup)
        self.cluster = Etcd(folder)
        self._due_file = folder.root / "due"

    async def _start_workers(self) -> int:
        return await self._start_simulators("etcd_workers", {}, self._due_file, *self.cluster.addresses.values())

    async def _schedule(self, jobs: int, due_s: float) -> None:
        unfinished = self._due_file.with_suffix(".new")
        unfinished.write_text(str(due_s))
        unfinished.rename(self._due_file)


FLEETS: dict[str, type[Fleet]] = {"tenure": TenureFleet, "etcd": EtcdFleet}
