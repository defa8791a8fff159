"""One trial of one product: a cold start, a rest, a kill, the replica's return and a rolling deploy."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import resource
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import grpc.aio
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, lease_pb2, lease_pb2_grpc, watch_pb2, watch_pb2_grpc

from bench import etcd_api
from bench.clients import CHANNEL_OPTIONS, TENANT, TIMEOUT_S
from bench.clusters import NO_DASHBOARD, Cluster, Tenure
from bench.elections.etcd_replica import RENEWING, TTL_S, WATCHING, choose_lease_id
from bench.elections.terms import KILLED, Recorder, Terms
from bench.etcd_cluster import Etcd
from bench.load import read_cpu_s
from bench.resource_usage import ResourceUsage
from bench.schedulers import NotMeasured
from scripts.relays import RelayProcess, relay_environment, voter_environment
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process, describe_exit
from sidecar.dev.sidecars import Sidecar
from sidecar.dev.state_dir import StateDir

WITHIN_S = 300.0
POLL_S = 0.1
STANDBY_POLL_S = 0.25
RESTS_MAX = 5
REVOKE_EARLY_S = 0.1

COLD_START = "cold start: all are led, s"
FAILOVER = "kill: led again after the session's end, s"
FAILOVER_FROM_KILL = "kill: led again after the kill, s"
EVEN_AGAIN = "return: even within 15 %, s"
LONGEST_GAP = "deploy: longest gap, s"
MOVES = "deploy: moves per election"
CPU_AT_REST = "rest: CPU of the busiest {}, % of a core"
MEMORY = "rest: memory of the largest {}, MB"


@dataclass(frozen=True)
class Plan:
    """The size of a trial. ``is_quick`` skips the waits for a rebalance and for the TTL of etcd's lease."""

    elections: int
    replicas: int
    rest_s: int
    has_relays: bool = False
    is_quick: bool = False


def is_even(shares: Sequence[int]) -> bool:
    """Return whether the largest share is within 15 % of the smallest, or within the two that Tenure never moves."""
    return max(shares) - min(shares) <= max(2, 0.15 * min(shares))


class Trial(ABC):
    """The phases that all products share. ``figures`` and ``notes`` keep the results of an interrupted trial."""

    cluster: Cluster
    program: str
    rebalances: bool

    def __init__(self, folder: StateDir, plan: Plan, cleanup: contextlib.AsyncExitStack) -> None:
        self.figures: dict[str, float] = {}
        self.notes: list[str] = []
        self.terms = Terms(folder.log("terms"))
        self._folder = folder
        self._plan = plan
        self._cleanup = cleanup
        self._replicas: dict[int, Process] = {}  # by position, which a replacement inherits
        self._relays: list[RelayProcess] = []
        self._cpu_before_s: dict[str, float] = {}  # by role, at the start of the phase
        self._numbers = itertools.count(1)

    @abstractmethod
    async def _prepare(self, channel: grpc.aio.Channel) -> None:
        """Get ready for replicas. The channel leads to the Raft leader."""

    @abstractmethod
    async def _all_stand_by(self) -> bool:
        """Return whether each replica is a standby for every name that it does not lead."""

    @abstractmethod
    async def _end_session(self, replica: Process) -> float:
        """Call ``_kill``, wait for the end of the replica's session, and return its wall time."""

    async def measure(self) -> None:
        self._cleanup.push_async_callback(self.cluster.stop)
        await self.cluster.start()
        address = self.cluster.addresses[await self.cluster.wait_until_healthy()]
        await self._prepare(
            await self._cleanup.enter_async_context(grpc.aio.insecure_channel(address, CHANNEL_OPTIONS))
        )
        await self._measure_cold_start()
        await self._measure_rest()
        await self._measure_return(await self._measure_kill())
        await self._measure_deploy()

    async def _measure_cold_start(self) -> None:
        with self._count_cpu("cold start"):
            started_s = time.time()
            for position in range(self._plan.replicas):
                await self._start_replica(position)
            await self._until_all_are_led()
            self._add(COLD_START, self.terms.find_led_s(self.terms.leaders, started_s) - started_s)
            self._note_shares("the cold start")
            await self._until_all_stand_by()
            self._add("cold start: all stand by, s", time.time() - started_s)

    async def _measure_rest(self) -> None:
        if self._rebalances_in_time:
            await self._until_even()
        for _ in range(RESTS_MAX):
            changes = self.terms.changes
            usage = {role: [ResourceUsage(each.pid) for each in group] for role, group in self._list_roles().items()}
            await asyncio.sleep(self._plan.rest_s)
            self._check()
            if self.terms.changes == changes:
                break
        else:
            self.notes.append("terms kept changing during the rest")
        for role, group in usage.items():
            found = [each.figures() for each in group]
            highest = ResourceUsage.highest(found)
            if self._plan.rest_s:
                self._add(CPU_AT_REST.format(role), 100 * highest["cpu_cores"])
                each = ", ".join(f"{100 * one['cpu_cores']:.2f} % and {one['memory_mb']:.0f} MB" for one in found)
                self.notes.append(f"each {role} at rest: {each}")
            self._add(MEMORY.format(role), highest["memory_mb"])

    async def _measure_kill(self) -> int:
        """Kill the leading replica whose share is closest to the mean, and return its position."""
        await self._until_all_are_led()
        shares = {position: self.terms.shares[each.name] for position, each in self._replicas.items()}
        mean = self._plan.elections / self._plan.replicas
        position = min(filter(shares.__getitem__, shares), key=lambda each: abs(shares[each] - mean))
        with self._count_cpu("kill"):
            replica = self._replicas.pop(position)
            ended_s = await self._end_session(replica)
            await self._until_all_are_led()
            killed_s = self.terms.latest_s[KILLED, replica.name]
            names = self.terms.orphans[replica.name]
            led_s = self.terms.find_led_s(names, killed_s)
            self._add("kill: elections of the killed replica", len(names))
            self._add(FAILOVER, led_s - ended_s)
            self._add(FAILOVER_FROM_KILL, led_s - killed_s)
        return position

    async def _measure_return(self, position: int) -> None:
        started_s = time.time()
        await self._start_replica(position)
        await self._until_all_stand_by()
        if self._rebalances_in_time:
            await self._until_even()
            self._add(EVEN_AGAIN, time.time() - started_s)
            await self._until_all_stand_by()
        self._note_shares("the return")

    async def _measure_deploy(self) -> None:
        earlier = len(self.terms.gaps_s)
        exits_s = []
        with self._count_cpu("deploy"):
            for position in range(self._plan.replicas):
                replica = self._replicas.pop(position)
                signalled_s = time.time()
                if not await replica.stop(WITHIN_S) or replica.exit_status not in (0, -signal.SIGTERM):
                    raise NotMeasured(f"a graceful shutdown failed: {describe_exit(replica)}")
                exits_s.append(time.time() - signalled_s)
                self.terms.read()
                if left := self.terms.shares[replica.name]:
                    raise NotMeasured(f"{replica.name} exited without ending {left:,} of its terms")
                await self._start_replica(position)
                await self._until_all_stand_by()
            gaps_s = self.terms.gaps_s[earlier:]
            self._add(LONGEST_GAP, max(gaps_s))
            self._add(MOVES, len(gaps_s) / self._plan.elections)
            self._add("deploy: slowest exit, s", max(exits_s))
        self._note_shares("the deploy")

    @property
    def _rebalances_in_time(self) -> bool:
        return self.rebalances and not self._plan.is_quick

    async def _start(self, process: Process) -> None:
        self._cleanup.push_async_callback(process.kill)
        await process.start()

    async def _start_replica(self, position: int) -> None:
        name = f"replica{next(self._numbers)}"
        addresses = [relay.address for relay in self._relays] or list(self.cluster.addresses.values())
        words = (self.terms.path, name, self._plan.elections, addresses[position % len(addresses)])
        command = [sys.executable, "-m", self.program, *map(str, words)]
        self._replicas[position] = Process(name, command, {}, self._folder.log(name))
        await self._start(self._replicas[position])

    async def _kill(self, replica: Process) -> None:
        replica.signal(signal.SIGKILL)
        with contextlib.closing(Recorder(self.terms.path, replica.name)) as recorder:
            recorder.record(KILLED)
        await replica.until_ended()

    def _check(self) -> None:
        self.cluster.require_running(*self._replicas.values(), *self._relays)
        self.terms.read()

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        deadline_s = time.monotonic() + WITHIN_S
        self._check()
        while not condition():
            if time.monotonic() > deadline_s:
                raise NotMeasured(f"{what} after {WITHIN_S:.0f} s; the shares are {self._list_shares()}")
            await asyncio.sleep(POLL_S)
            self._check()

    async def _until_all_are_led(self) -> None:
        await self._until(lambda: len(self.terms.leaders) == self._plan.elections, "some names had no leader")

    async def _until_even(self) -> None:
        await self._until(lambda: is_even(self._list_shares()), "the shares were uneven")

    async def _until_all_stand_by(self) -> None:
        deadline_s = time.monotonic() + WITHIN_S
        await self._until_all_are_led()
        while not await self._all_stand_by():
            if time.monotonic() > deadline_s:
                raise NotMeasured(f"a replica did not stand by for every name within {WITHIN_S:.0f} s")
            await asyncio.sleep(STANDBY_POLL_S)
            await self._until_all_are_led()

    def _list_shares(self) -> list[int]:
        return [self.terms.shares[self._replicas[position].name] for position in sorted(self._replicas)]

    def _list_roles(self) -> dict[str, Sequence[Process]]:
        replicas = [self._replicas[position] for position in sorted(self._replicas)]
        roles: dict[str, Sequence[Process]] = {"voter": list(self.cluster.nodes.values()), "replica": replicas}
        return roles | ({"relay": self._relays} if self._relays else {})

    def _read_cpu_s(self) -> dict[str, float]:
        used = {role: sum(read_cpu_s(each.pid) for each in group) for role, group in self._list_roles().items()}
        # Replicas are the only children that exit during a trial, and their shutdown is part of a deploy's cost.
        exited = resource.getrusage(resource.RUSAGE_CHILDREN)
        used["replica"] += exited.ru_utime + exited.ru_stime
        return used

    @contextlib.contextmanager
    def _count_cpu(self, phase: str) -> Iterator[None]:
        self._cpu_before_s = self._read_cpu_s()
        yield
        for role, used_s in self._read_cpu_s().items():
            self._add(f"{phase}: CPU of all {role}s, s", used_s - self._cpu_before_s[role])

    def _add(self, measure: str, value: float) -> None:
        self.figures[measure] = value
        print(f"  {measure}: {value:,.2f}", file=sys.stderr)

    def _note_shares(self, phase: str) -> None:
        self.notes.append(f"shares after {phase}: {' / '.join(f'{share:,}' for share in self._list_shares())}")


class TenureTrial(Trial):
    program = "bench.elections.tenure_replica"
    rebalances = True

    def __init__(self, folder: StateDir, plan: Plan, cleanup: contextlib.AsyncExitStack) -> None:
        super().__init__(folder, plan, cleanup)
        self.cluster = cluster = Tenure(folder)
        settings = dict.fromkeys(cluster.names, NO_DASHBOARD)
        if plan.has_relays:
            listen = {node: f"127.0.0.1:{free_ports(1)[0]}" for node in cluster.names}
            settings = {node: NO_DASHBOARD | voter_environment(folder, node, at) for node, at in listen.items()}
            joining = relay_environment(folder, "bench", listen.values())
            self._relays = [RelayProcess(f"relay{number}", folder, joining) for number in range(plan.replicas)]
        cluster.nodes = self._voters = {
            node: Sidecar(node, "bench", cluster.peers(node), folder, lambda _: None, settings[node])
            for node in cluster.names
        }

    async def _prepare(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        async with asyncio.timeout(WITHIN_S):
            for voter in self._voters.values():
                await voter.until_ready(LEVEL)
        for relay in self._relays:
            await self._start(relay)
        for relay in self._relays:
            await relay.voter()

    async def _all_stand_by(self) -> bool:
        # A listing of the leases would add to the CPU time that is being measured.
        stub: cluster_pb2_grpc.ClusterServiceAsyncStub = cluster_pb2_grpc.ClusterServiceStub(self._channel)
        status = await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=TIMEOUT_S)
        return status.waiters == self._plan.elections * (self._plan.replicas - 1)

    async def _end_session(self, replica: Process) -> float:
        leases: lease_pb2_grpc.LeaseServiceAsyncStub = lease_pb2_grpc.LeaseServiceStub(self._channel)
        lookup = lease_pb2.GetLeaseRequest(tenant=TENANT, name=self.terms.list_led(replica.name)[-1])
        found = await leases.GetLease(lookup, timeout=TIMEOUT_S)
        sessions = [holder.session_id for holder in found.lease.holders if holder.pid == replica.pid]
        if not sessions:
            raise NotMeasured(f"{lookup.name} moved just before its leader was to be killed")
        request = watch_pb2.WatchRequest(
            tenant=TENANT,
            from_revision=found.read.revision + 1,
            kinds=[watch_pb2.EVENT_KIND_SESSION_EXPIRED, watch_pb2.EVENT_KIND_SESSION_CLOSED],
            subject_prefix=sessions[0],
        )
        watches: watch_pb2_grpc.WatchServiceAsyncStub = watch_pb2_grpc.WatchServiceStub(self._channel)
        stream = watches.Watch(request, timeout=WITHIN_S)
        try:
            await self._kill(replica)
            async for response in stream:
                if response.events:
                    # The event has the time of its log entry, so the commit and the grants count as failover.
                    return response.events[0].wall_ms / 1_000
        finally:
            stream.cancel()
        raise NotMeasured("the watch ended before the killed replica's session")


class EtcdTrial(Trial):
    program = "bench.elections.etcd_replica"
    rebalances = False

    def __init__(self, folder: StateDir, plan: Plan, cleanup: contextlib.AsyncExitStack) -> None:
        super().__init__(folder, plan, cleanup)
        self.cluster = Etcd(folder)
        self.notes.append("nothing rebalances, so a replica that returns leads no name until another one stops")
        if plan.is_quick:
            self.notes.append("the lease was revoked right after the kill, so the time from the kill lacks the TTL")

    async def _prepare(self, channel: grpc.aio.Channel) -> None:
        self._etcd = etcd_api.Api(channel)

    async def _all_stand_by(self) -> bool:
        return all((WATCHING, each.name) in self.terms.latest_s for each in self._replicas.values())

    async def _end_session(self, replica: Process) -> float:
        # etcd reports no time of expiry, and its deletions arrive only after it has applied them all. So revoke the
        # lease just before it is due, which starts the clock before the commit, as in Tenure.
        await self._kill(replica)
        self.terms.read()
        if not self._plan.is_quick:
            await asyncio.sleep(self.terms.latest_s[RENEWING, replica.name] + TTL_S - REVOKE_EARLY_S - time.time())
        self._cpu_before_s = self._read_cpu_s()  # Idling through the TTL is no cost of the failover.
        revoked_s = time.time()
        lease = etcd_api.M["Lease"](id=choose_lease_id(replica.name))
        await self._etcd("Lease/LeaseRevoke", lease, "Nothing", TIMEOUT_S)
        return revoked_s
