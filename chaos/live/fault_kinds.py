"""The available fault kinds.

Each fault is an async generator that injects the fault, yields while the fault lasts, and then undoes it. Its keyword
parameters are the options that a scenario can set. Changes to the network are undone automatically.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import random
import re
import resource
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import grpc
import grpc.aio
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from chaos.live.cluster import Cluster
from chaos.live.election import large_steps
from chaos.live.election.replicas import Replicas
from chaos.live.launcher import BLOCK_BOTH, BLOCK_FROM_AGENTS, BLOCK_TO_AGENTS, DROP_CONNECTIONS, OwnDisks
from chaos.sickness import DESCRIPTIONS, Sickness
from sidecar.dev.errors import DevError
from sidecar.dev.links import Direction, LinkConditions

TRANSFER_TIMEOUT_S = 5.0
MEMBER_TIMEOUT_S = 120.0
MEMBER_RETRY_S = 0.1
HANG_MS = 1 << 40  # a delay that only the end of its fault ends
ONSET_S = 0.3  # the time for a standby to notice its sickness


class Agents(Protocol):
    """The operations that faults need on the agent processes. ``chaos.live.agents`` implements them."""

    @property
    def replicas(self) -> Replicas: ...

    def names(self) -> list[str]:
        """Return the names of the live agent processes."""

    def node_of(self, name: str) -> str: ...

    def holder(self, subject: str = "") -> str:
        """Return the agent that holds ``subject``, or "" if none does. An empty subject matches any lease or job."""

    def holds(self, name: str) -> str:
        """Return a lease or job that the agent holds now, as ``lease/N`` or ``job/J``. Return "" if it holds none."""

    async def kill(self, name: str) -> None: ...

    async def deploy(self, name: str) -> None: ...

    def block(self, name: str) -> None: ...

    def pause(self, name: str) -> None: ...

    def resume(self, name: str) -> None: ...

    async def kill_jobs(self) -> None: ...

    async def resume_jobs(self) -> None: ...


@dataclass(frozen=True)
class Strike:
    """The context of one active fault: its targets, and the objects that it can manipulate."""

    targets: Sequence[str]
    cluster: Cluster
    agents: Agents
    rng: random.Random
    # Call this to set the fault's network conditions. Each call replaces the conditions from the previous call.
    shape: Callable[[Mapping[Direction, LinkConditions]], Awaitable[None]]

    @property
    def others(self) -> list[str]:
        return [node for node in self.cluster.nodes if node not in self.targets]

    async def cut(self, directions: Iterable[Direction]) -> None:
        """Block traffic in exactly these directions. Any other direction that this fault had blocked is unblocked."""
        await self.shape(dict.fromkeys(directions, LinkConditions(held=True)))

    async def each(self, act: Callable[[str], Awaitable[None]]) -> None:
        """Apply ``act`` to all targets concurrently."""
        await asyncio.gather(*map(act, self.targets))


@dataclass(frozen=True)
class Kind:
    """A fault kind, as registered in ``KINDS``."""

    name: str
    about: str  # a description template for the output; {targets} and the option names are placeholders
    target: str  # the default target, or "" if the fault does not target processes
    of_agents: bool
    at_once: bool  # True if the fault has no duration and ends right after it is injected
    equipment: str  # the key in ``EQUIPMENT`` of the node feature that the fault needs, or "" for none
    otherwise: str  # what the fault does if that feature is unavailable; "" if the fault cannot run without it
    strike: Callable[..., AbstractAsyncContextManager[None]]
    options: Mapping[str, int]  # the default value of each option


KINDS: dict[str, Kind] = {}
FaultGenerator = Callable[..., AsyncIterator[None]]


def fault(
    name: str,
    about: str,
    target: str,
    *,
    of_agents: bool = False,
    at_once: bool = False,
    equipment: str = "",
    otherwise: str = "",
) -> Callable[[FaultGenerator], FaultGenerator]:
    """Register a generator as a fault kind. Its keyword parameters define the fault's options and their defaults."""

    def register(generator: FaultGenerator) -> FaultGenerator:
        parameters = list(inspect.signature(generator).parameters.values())[1:]
        options = {each.name: each.default for each in parameters}
        KINDS[name] = Kind(
            name, about, target, of_agents, at_once, equipment, otherwise, asynccontextmanager(generator), options
        )
        return generator

    return register


@asynccontextmanager
async def run_in_background(work: Coroutine[None, None, None]) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as tasks:
        working = tasks.create_task(work)
        yield
        working.cancel()


# ---- network -------------------------------------------------------------------------------------------------------


def between(some: Iterable[str], others: Collection[str]) -> list[Direction]:
    """Return both directions of every link between a node in ``some`` and a node in ``others``."""
    directions: list[Direction] = []
    for one in some:
        for other in others:
            if one != other:
                directions += [(one, other), (other, one)]
    return directions


@fault("isolate", "{targets} partitioned from all other nodes in both directions", "leader")
async def _isolate(at: Strike) -> AsyncIterator[None]:
    await at.cut(between(at.targets, at.others))
    yield


@fault("one-way", "one-way partition: {targets} can receive but not send", "leader")
async def _one_way(at: Strike) -> AsyncIterator[None]:
    await at.cut((node, other) for node in at.targets for other in at.others)
    yield


@fault("deaf", "one-way partition: {targets} can send but not receive", "leader")
async def _deaf(at: Strike) -> AsyncIterator[None]:
    await at.cut((other, node) for node in at.targets for other in at.others)
    yield


@fault("bridge", "cluster partitioned into two halves; only {targets} can reach both", "random")
async def _bridge(at: Strike) -> AsyncIterator[None]:
    rest = at.others
    at.rng.shuffle(rest)
    half = len(rest) // 2
    await at.cut(between(rest[:half], rest[half:]))
    yield


@fault("ring", "{targets} connected in a ring: each reaches only its two neighbours", "all")
async def _ring(at: Strike) -> AsyncIterator[None]:
    ring = list(at.targets)
    at.rng.shuffle(ring)
    neighbours = {
        pair for one, next_one in zip(ring, ring[1:] + ring[:1], strict=True) for pair in between([one], [next_one])
    }
    await at.cut(pair for pair in between(ring, ring) if pair not in neighbours)
    yield


@fault("flapping", "{targets} repeatedly partitioned and reconnected", "leader")
async def _flapping(at: Strike, *, period_ms: int = 2_000) -> AsyncIterator[None]:
    async def flap() -> None:
        while True:
            await at.cut(between(at.targets, at.others))
            await asyncio.sleep(period_ms / 2_000)
            await at.cut([])
            await asyncio.sleep(period_ms / 2_000)

    async with run_in_background(flap()):
        yield


@fault(
    "latency",
    "traffic to and from {targets} delayed by {latency_ms} ms, plus up to {jitter_ms} ms of jitter",
    "all",
)
async def _latency(at: Strike, *, latency_ms: int = 50, jitter_ms: int = 20) -> AsyncIterator[None]:
    late = LinkConditions(latency_ms=latency_ms, jitter_ms=jitter_ms)
    await at.shape(dict.fromkeys(between(at.targets, at.cluster.nodes), late))
    yield


@fault("throttle", "traffic to and from {targets} limited to {kbytes_per_s} kB/s", "leader")
async def _throttle(at: Strike, *, kbytes_per_s: int = 50) -> AsyncIterator[None]:
    await at.shape(dict.fromkeys(between(at.targets, at.cluster.nodes), LinkConditions(kbytes_per_s=kbytes_per_s)))
    yield


@fault("loss", "{percent} % of packets to and from {targets} dropped", "all")
async def _loss(at: Strike, *, percent: int = 10) -> AsyncIterator[None]:
    await at.shape(dict.fromkeys(between(at.targets, at.cluster.nodes), LinkConditions(loss_percent=percent)))
    yield


@fault("large-steps", "the replica of {targets} stores {count} steps of {kbytes} kB over links of {kbytes_per_s} kB/s",
       "follower")  # fmt: skip
async def _large_steps(
    at: Strike, *, count: int = 8, kbytes: int = 800, kbytes_per_s: int = 1_250, latency_ms: int = 15
) -> AsyncIterator[None]:
    narrow = LinkConditions(kbytes_per_s=kbytes_per_s, latency_ms=latency_ms)
    await at.shape(dict.fromkeys(between(at.cluster.nodes, at.cluster.nodes), narrow))
    await at.each(lambda node: large_steps.run(at.cluster.address(node), node, [kbytes * 1_000] * count))
    yield


@asynccontextmanager
async def _reconnect_with_lookups(at: Strike, delay_ms: int) -> AsyncIterator[None]:
    servers = at.cluster.equipment["name servers"]
    await at.each(lambda node: servers.set(node, delay_ms))
    await at.cluster.network.reset(between(at.targets, at.cluster.nodes))
    yield
    await at.each(lambda node: servers.set(node, 0))


@fault("names", "DNS lookups fail on {targets}, and peer connections are reset", "leader",
       equipment="name servers")  # fmt: skip
async def _names(at: Strike, *, after_ms: int = 500) -> AsyncIterator[None]:
    async with _reconnect_with_lookups(at, -max(after_ms, 1)):
        yield


@fault("slow-names", "DNS lookups take {delay_ms} ms on {targets}, and peer connections are reset", "all",
       equipment="name servers")  # fmt: skip
async def _slow_names(at: Strike, *, delay_ms: int = 5_000) -> AsyncIterator[None]:
    async with _reconnect_with_lookups(at, delay_ms):
        yield


@fault("hung-names", "DNS lookups hang on {targets}, and peer connections are reset", "all", equipment="name servers")
async def _hung_names(at: Strike) -> AsyncIterator[None]:
    async with _reconnect_with_lookups(at, HANG_MS):
        yield


@fault("certificates", "all certificates expire and all peer connections are reset; renewed when the fault ends", "all",
       equipment="renewals")  # fmt: skip
async def _certificates(at: Strike, *, lifetime_ms: int = 5_000) -> AsyncIterator[None]:
    await asyncio.to_thread(at.cluster.issue_certificates, lifetime_ms // 1_000)
    await asyncio.sleep(lifetime_ms / 1_000 + 1)
    await at.cluster.network.reset(between(at.cluster.nodes, at.cluster.nodes))
    yield
    await asyncio.to_thread(at.cluster.issue_certificates)


@fault("reset", "all peer connections of {targets} reset", "leader", at_once=True)
async def _reset(at: Strike) -> AsyncIterator[None]:
    await at.cluster.network.reset(sorted({(min(pair), max(pair)) for pair in between(at.targets, at.cluster.nodes)}))
    yield


# ---- processes -----------------------------------------------------------------------------------------------------


@fault("kill", "{targets} killed (SIGKILL); restarted when the fault ends", "leader")
async def _kill(at: Strike) -> AsyncIterator[None]:
    await at.each(at.cluster.kill)
    yield
    await at.each(at.cluster.start)


@fault(
    "power-cut",
    "sudden power loss on {targets}; restarted when the fault ends",
    "all",
    equipment="own disks",
    otherwise="only killed, so unsynced writes survive in the kernel's cache",
)
async def _power_cut(at: Strike) -> AsyncIterator[None]:
    disks = at.cluster.equipment.get("own disks")
    if isinstance(disks, OwnDisks):
        for node in at.targets:
            disks.lose_power(node)
    await at.each(at.cluster.kill)
    yield
    await _power_up(at)


async def _power_up(at: Strike) -> None:
    disks = at.cluster.equipment.get("own disks")
    if isinstance(disks, OwnDisks):
        await at.each(disks.power_up)
    await at.each(at.cluster.start)


@fault("cpu-limit", "{targets} limited to {percent} % of a CPU, as by a container quota", "leader")
async def _cpu_limit(at: Strike, *, percent: int = 20, period_ms: int = 300) -> AsyncIterator[None]:
    async def throttle() -> None:
        while True:
            for node in at.targets:
                at.cluster.pause(node)
            await asyncio.sleep(period_ms / 1_000 * (1 - percent / 100))
            for node in at.targets:
                at.cluster.resume(node)
            await asyncio.sleep(period_ms / 1_000 * percent / 100)

    async with run_in_background(throttle()):
        yield
    for node in at.targets:
        at.cluster.resume(node)


def _data_bytes(pid: int) -> int:
    """Return the size of a process's writable memory, used or not. Exclude stacks, which must be able to grow."""
    data = re.search(r"VmData:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(data[1]) << 10 if data else 0


@fault("memory-limit", "{targets} limited to {mbytes} MB of additional memory", "leader")
async def _memory_limit(at: Strike, *, mbytes: int = 1) -> AsyncIterator[None]:
    limited = {node: pid for node in at.targets if (pid := at.cluster.pid(node))}
    before = {pid: resource.prlimit(pid, resource.RLIMIT_DATA) for pid in limited.values()}
    for pid, (_, hard) in before.items():
        resource.prlimit(pid, resource.RLIMIT_DATA, (_data_bytes(pid) + (mbytes << 20), hard))
    yield
    for node, pid in limited.items():
        # Lift the memory limit only if the same process still runs. A restarted node has no limit.
        if at.cluster.pid(node) == pid:
            resource.prlimit(pid, resource.RLIMIT_DATA, before[pid])
    await at.each(at.cluster.start)


@fault("lost-disk", "{targets} killed (SIGKILL); restarted later with an empty disk", "follower")
async def _lost_disk(at: Strike) -> AsyncIterator[None]:
    await at.each(at.cluster.kill)
    for node in at.targets:
        at.cluster.wipe(node)
    yield
    await at.each(at.cluster.start)


@fault("terminate", "{targets} stopped gracefully (SIGTERM); restarted when the fault ends", "leader")
async def _terminate(at: Strike) -> AsyncIterator[None]:
    await at.each(at.cluster.terminate)
    yield
    await at.each(at.cluster.start)


@fault("restart", "{targets} restarted while the agents keep running", "holder", at_once=True)
async def _restart(at: Strike) -> AsyncIterator[None]:
    await at.each(at.cluster.terminate)
    await at.each(at.cluster.start)
    yield


@fault("upgrade", "{targets} upgraded from the previous release; the other nodes follow later", "follower",
       equipment="old versions")  # fmt: skip
async def _upgrade(at: Strike) -> AsyncIterator[None]:
    for node in at.targets:
        await at.cluster.upgrade(node)
    yield
    for node in at.others:
        await at.cluster.upgrade(node)


@fault("pause", "{targets} paused (SIGSTOP): connections stay open, but requests get no response", "leader")
async def _pause(at: Strike) -> AsyncIterator[None]:
    for node in at.targets:
        at.cluster.pause(node)
    yield
    for node in at.targets:
        at.cluster.resume(node)


@fault("transfer", "leadership transfer requested from {targets} to another node", "leader", at_once=True)
async def _transfer(at: Strike) -> AsyncIterator[None]:
    for node in at.targets:
        async with grpc.aio.insecure_channel(at.cluster.address(node)) as channel:
            # A rejected leadership transfer is not a violation. The history shows which node was the leader.
            with contextlib.suppress(grpc.aio.AioRpcError):
                await cluster_pb2_grpc.ClusterServiceStub(channel).TransferLeadership(
                    cluster_pb2.TransferLeadershipRequest(), timeout=TRANSFER_TIMEOUT_S
                )
    yield


async def _change_member(at: Strike, action: str, node: str, address: str = "") -> None:
    """Request a membership change. Other faults may make it fail, so retry on random nodes that are not targets."""
    kind = cluster_pb2.MemberAction.Value(f"MEMBER_ACTION_{action}")
    request = cluster_pb2.ChangeMemberRequest(
        action=kind, node_id=node, address=address, actor="chaos", reason="a fault"
    )
    loop = asyncio.get_running_loop()
    end_s = loop.time() + MEMBER_TIMEOUT_S
    while True:
        async with grpc.aio.insecure_channel(at.cluster.address(at.rng.choice(at.others))) as channel:
            try:
                await cluster_pb2_grpc.ClusterServiceStub(channel).ChangeMember(request, timeout=TRANSFER_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                if action == "REMOVE" and error.code() is grpc.StatusCode.NOT_FOUND:
                    return  # an earlier attempt removed the node, but its response was lost
                if loop.time() > end_s:
                    raise DevError(f"cannot {action.lower()} {node}: {error.details()}") from error
            else:
                return
        await asyncio.sleep(MEMBER_RETRY_S)


@fault("replace", "{targets} removed from the cluster; later added back with an empty disk and promoted", "leader")
async def _replace(at: Strike) -> AsyncIterator[None]:
    if not at.others:
        raise DevError("replace cannot target all nodes: at least one must remain a member")
    async with at.cluster.replacing:
        for node in at.targets:
            await _change_member(at, "REMOVE", node)
        yield
        for node in at.targets:
            await at.cluster.kill(node)
            at.cluster.wipe(node)
            await at.cluster.start(node)
            await _change_member(at, "ADD", node, at.cluster.network.peers(node)[node])
        for node in at.targets:
            await _change_member(at, "PROMOTE", node)


# ---- disks and clocks ----------------------------------------------------------------------------------------------


@fault("slow-disk", "every disk sync on {targets} delayed by {delay_ms} ms", "leader", equipment="slow disks")
async def _slow_disk(at: Strike, *, delay_ms: int = 300) -> AsyncIterator[None]:
    disks = at.cluster.equipment["slow disks"]
    await at.each(lambda node: disks.set(node, delay_ms))
    yield
    await at.each(lambda node: disks.set(node, 0))


@fault("hung-disk", "every disk sync on {targets} hangs until the fault ends", "leader", equipment="slow disks")
def _hung_disk(at: Strike) -> AsyncIterator[None]:
    return _slow_disk(at, delay_ms=HANG_MS)


@fault("disk-full", "disk full on {targets}", "leader", equipment="own disks")
async def _disk_full(at: Strike, *, percent: int = 100) -> AsyncIterator[None]:
    disks = at.cluster.equipment["own disks"]
    await at.each(lambda node: disks.set(node, percent))
    yield
    await at.each(lambda node: disks.set(node, 0))
    await at.each(at.cluster.start)  # Restart any node that exited because its disk was full.


@fault("disk-error", "all disk operations fail on {targets}; synced data survives the restart",
       "leader", equipment="own disks")  # fmt: skip
async def _disk_error(at: Strike) -> AsyncIterator[None]:
    disks = at.cluster.equipment["own disks"]
    assert isinstance(disks, OwnDisks)
    for node in at.targets:
        disks.lose_power(node)
    yield
    # The nodes must be down before their disks are remounted. Normally the disk error has already stopped them.
    await at.each(at.cluster.kill)
    await _power_up(at)


@fault("short-writes", "every write call on {targets} writes only half of its data", "all",
       equipment="short writes")  # fmt: skip
async def _short_writes(at: Strike) -> AsyncIterator[None]:
    disks = at.cluster.equipment["short writes"]
    await at.each(lambda node: disks.set(node, 1))
    yield
    await at.each(lambda node: disks.set(node, 0))


@fault("copy-disk", "{targets} stopped for a disk backup, then restarted", "follower", at_once=True)
async def _copy_disk(at: Strike) -> AsyncIterator[None]:
    await at.each(at.cluster.terminate)
    await at.each(at.cluster.copy_disk)
    await at.each(at.cluster.start)
    yield


@fault("old-disk", "disk of {targets} rolled back to its backup, and never repaired", "n3")
async def _old_disk(at: Strike) -> AsyncIterator[None]:
    await at.each(at.cluster.kill)
    await at.each(at.cluster.restore_disk)
    await at.each(at.cluster.start)
    yield


@fault("clock-flicker", "wall clock of {targets} keeps jumping, with offsets of up to {step_ms} ms", "leader",
       equipment="clocks")  # fmt: skip
async def _clock_flicker(at: Strike, *, step_ms: int = 5_000, period_ms: int = 50) -> AsyncIterator[None]:
    clocks = at.cluster.equipment["clocks"]

    async def flicker() -> None:
        while True:
            for node in at.targets:
                await clocks.set(node, at.rng.randint(-step_ms, step_ms))
            await asyncio.sleep(period_ms / 1_000)

    async with run_in_background(flicker()):
        yield
    await at.each(lambda node: clocks.set(node, 0))


@fault("clock-step", "wall clock of {targets} moved by {step_ms} ms until the fault ends", "leader", equipment="clocks")
async def _clock_step(at: Strike, *, step_ms: int = 3_600_000) -> AsyncIterator[None]:
    clocks = at.cluster.equipment["clocks"]
    await at.each(lambda node: clocks.set(node, step_ms))
    yield
    await at.each(lambda node: clocks.set(node, 0))


# ---- agents --------------------------------------------------------------------------------------------------------


@fault("agent-kill", "agent {targets} killed (SIGKILL)", "holder", of_agents=True, at_once=True)
async def _agent_kill(at: Strike) -> AsyncIterator[None]:
    await at.each(at.agents.kill)
    yield


@fault("pod-kill", "{targets} and its leading agent killed together; restarted when the fault ends", "holder")
async def _pod_kill(at: Strike) -> AsyncIterator[None]:
    holders = [name for name in at.agents.names() if at.agents.node_of(name) in at.targets and at.agents.holds(name)]
    for node in at.targets:
        at.cluster.pause(node)  # A sidecar that saw its agent die would shorten the failover.
    await asyncio.gather(*map(at.agents.kill, holders))
    await at.each(at.cluster.kill)
    yield
    await at.each(at.cluster.start)


@fault("agent-pause", "agent {targets} paused (SIGSTOP) until the fault ends", "holder", of_agents=True)
async def _agent_pause(at: Strike) -> AsyncIterator[None]:
    for name in at.targets:
        at.agents.pause(name)
    yield
    for name in at.targets:
        at.agents.resume(name)


@fault("agent-block", "event loop of agent {targets} blocked", "holder", of_agents=True)
async def _agent_block(at: Strike) -> AsyncIterator[None]:
    for name in at.targets:
        at.agents.block(name)
    yield
    for name in at.targets:
        at.agents.resume(name)


@fault("agent-deploy", "agent {targets} stopped (SIGTERM) and replaced", "holder", of_agents=True, at_once=True)
async def _agent_deploy(at: Strike) -> AsyncIterator[None]:
    await at.each(at.agents.deploy)
    yield


def register_agent_partition(name: str, about: str, how: int) -> None:
    @fault(name, about, "holder", equipment="agent links")
    async def _partition(at: Strike) -> AsyncIterator[None]:
        links = at.cluster.equipment["agent links"]
        await at.each(lambda node: links.set(node, how))
        yield
        await at.each(lambda node: links.set(node, 0))


register_agent_partition("agent-cut", "agents of {targets} partitioned from their sidecar", BLOCK_BOTH)
register_agent_partition(
    "agent-unheard", "agents of {targets} can receive from their sidecar but not send", BLOCK_FROM_AGENTS
)
register_agent_partition("agent-deaf", "agents of {targets} can send to their sidecar but not receive", BLOCK_TO_AGENTS)
register_agent_partition("agent-forgotten", "agent connections to {targets} dropped; only the sidecar notices",
        DROP_CONNECTIONS)  # fmt: skip


# ---- sick replicas -------------------------------------------------------------------------------------------------


def register_sickness(role: str, sickness: Sickness) -> str:
    name = f"{role}-{sickness}"
    target = "holder" if role == "leader" else "standby"

    @fault(name, f"{role} {{targets}} {DESCRIPTIONS[sickness]}", target, of_agents=True)
    async def _sicken(at: Strike) -> AsyncIterator[None]:
        replicas = at.agents.replicas
        with replicas.sicken(at.targets[0], name):
            if role == "standby":
                await asyncio.sleep(ONSET_S)
                await at.agents.deploy(replicas.holder)  # The sick standby is next in the queue.
            elif role == "worker":
                await replicas.run_batches(at.targets[0], sickness)
            yield

    return name


SICKNESS_FAULTS = [
    register_sickness(role, sickness)
    for role in ("leader", "standby", "worker")
    for sickness in Sickness
    if (role, sickness) != ("worker", Sickness.RETURNS)  # A handler that returns has succeeded.
]


# ---- operator actions ----------------------------------------------------------------------------------------------


@fault("job-kill", "kill switch set on all scheduled jobs until the fault ends", "")
async def _job_kill(at: Strike) -> AsyncIterator[None]:
    await at.agents.kill_jobs()
    yield
    await at.agents.resume_jobs()
