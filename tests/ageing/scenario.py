"""One session works for a long time while every kind of wait is open. Nothing may be rejected, and nothing may grow.

The agent answers each command on its standard input with one line, and exits at its first error:

* ``serve``: serve two jobs, lead one election, and stand by for another.
* ``wait N``: wait for N leases, a running record, a shared limit, an approval with its result, and a watched lease.
* ``work N``: do N batches of rounds. A *round* takes and releases a new lease, completes a new key, writes a checkpoint
  and is refused a lease. A *rare* round also gives up a wait, passes a limit and runs a job.
* ``count``: print the number of live objects, and check that no wait has ended.
* ``finish``: await the waits, and check that the session is still the first.
"""

from __future__ import annotations

import asyncio
import json
import os
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import grpc
import tenure
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, dedup_pb2, dedup_pb2_grpc, limit_pb2, limit_pb2_grpc

from sidecar.dev.ports import free_ports
from sidecar.dev.processes import tie_to_parent
from tests.support.forwarder import Forwarder, forwarding
from tests.support.sidecars import ROOT, Process, all_ready, three
from tests.support.waiting import eventually


@dataclass(frozen=True)
class Size:
    """The size of a run. A voter's bounded tables must fill in its first half, because the second half is measured."""

    is_scaled: bool
    operations: int
    batch: int  # concurrent rounds
    rare: int  # rounds for each rare one
    slots: int  # the client's limit on unanswered operations

    @property
    def waits(self) -> int:
        return self.slots + 50


# The limits are scaled down, so that the session does ten times what each allows.
SCALED = Size(is_scaled=True, operations=4_800, batch=25, rare=5, slots=200)
# On the defaults, the results of unary calls stay for minutes, and 10,000 ended runs for good. So few rounds are rare.
MILLION = Size(is_scaled=False, operations=1_000_800, batch=100, rare=100, slots=1_000)
OPERATIONS_PER_ROUND = 6
# The objects by which two counts may differ without a leak. A voter's log and cached results come and go.
CLIENT_NOISE = 150
VOTER_NOISE = 2_200
WAIT_S = 240.0
OPERATOR = {"tenant": "default", "actor": "tests", "reason": "ageing"}

SCALED_SETTINGS = {
    "limits_stream_requests_max": 400,
    "limits_requests_max": 800,
    "limits_request_retention_ms": 1_000,
    "limits_request_retention_min_ms": 1,
    "limits_events_max": 500,
    "limits_leases_max": SCALED.waits + 200,
    "limits_waiters_max": SCALED.waits + 30,
    "limits_occurrences_max": 40,
    "snapshot_entries": 100,
}
SCALED_VOTER = {
    "sidecar.core.extensions.access.audit.AGENT_PARTITION_MAX": 16,
    "sidecar.core.extensions.access.audit.PEOPLE_PARTITION_MAX": 16,
    "sidecar.core.jobs.trimmed.BYTES_MAX": 16 * 2_048,
    "sidecar.core.kernel.event_history._TRIM_EVENTS": 16,
    "sidecar.core.kernel.sealed.FETCHED_MAX": 100,
    "sidecar.services.ended_runs.RUNS_MAX": 16,
    "sidecar.services.sessions.outbox.ITEMS_MAX": 480,
    "sidecar.services.sessions.pending.OPERATIONS_MAX": SCALED.slots + 24,
    "sidecar.services.sessions.stream.OWN_ENDS_MAX": 200,
}
SCALED_CLIENT = {
    "tenure._jobs.worker.STARTED_REMEMBERED_MAX": 16,
    "tenure._session.connection.session.LOSSES_REMEMBERED_MAX": 40,
}


class Agent:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self.pid = process.pid

    async def ask(self, command: str, argument: int = 0) -> str:
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(f"{command} {argument}\n".encode())
        answer = await asyncio.wait_for(self._process.stdout.readline(), WAIT_S)
        assert answer, f"the agent has exited during {command!r}; see its standard error"
        return answer.decode().strip()

    async def work(self, batches: int) -> None:
        for done in range(0, batches, 20):
            await self.ask("work", min(20, batches - done))


@asynccontextmanager
async def running_agent(command: Sequence[str], address: str, size: Size) -> AsyncIterator[Agent]:
    limits = SCALED_CLIENT if size.is_scaled else {}
    plan = {"address": address, "batch": size.batch, "rare": size.rare, "slots": size.slots, "limits": limits}
    scaling = (
        {"NODE_OPTIONS": f"--require {json.dumps(str(ROOT / 'tests/ageing/scale.cjs'))}"} if size.is_scaled else {}
    )
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *tie_to_parent([*command, json.dumps(plan)]), stdin=pipe, stdout=pipe, cwd=ROOT, env=os.environ | scaling
    )
    try:
        yield Agent(process)
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


def start(sidecar: Process, limits: dict[str, int], stack: AsyncExitStack) -> None:
    path = f"{sidecar.socket}.count"
    sidecar.use_prelude(f"from tests.ageing import probe\nprobe.scale({limits})\nprobe.serve_counts({path!r})")
    sidecar.start()
    stack.callback(sidecar.kill)


async def count_objects(sidecar: Process) -> int:
    if "join" not in sidecar.settings:  # A snapshot cuts the log to its tail.
        async with sidecar.channel() as channel:
            cluster = cluster_pb2_grpc.ClusterServiceStub(channel)
            await cluster.TakeSnapshot(cluster_pb2.TakeSnapshotRequest(), timeout=WAIT_S)
    reader, writer = await asyncio.open_unix_connection(f"{sidecar.socket}.count")
    count = int(await reader.read())
    writer.close()
    return count


def read_resident_mb(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") // 10**6


async def start_voters(folder: Path, size: Size, stack: AsyncExitStack) -> list[Process]:
    """Return three voters, the Raft leader last."""
    # Long timeouts keep a busy machine from choosing another leader, or shedding work.
    calm = {"election_min_ms": 3_000, "election_max_ms": 4_000, "shed_latency_ms": 60_000, "shed_lag_ms": 2_900}
    voters = three(folder, grpc_default_role="agent", **calm, **(SCALED_SETTINGS if size.is_scaled else {}))
    for voter, port in zip(voters.values(), free_ports(3), strict=True):
        voter.settings["grpc_listen"] = f"127.0.0.1:{port}"
        start(voter, SCALED_VOTER if size.is_scaled else {}, stack)
    await all_ready(list(voters.values()))
    async with voters["n1"].channel() as channel:
        status = await cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus(
            cluster_pb2.GetStatusRequest(), timeout=WAIT_S
        )
    return sorted(voters.values(), key=lambda voter: voter.node == status.leader_id)


async def move_leader(leader: Process, successor: Process) -> None:
    request = cluster_pb2.TransferLeadershipRequest(to_node_id=successor.node, actor="tests", reason="ageing")
    async with leader.channel() as channel:
        response = await cluster_pb2_grpc.ClusterServiceStub(channel).TransferLeadership(request, timeout=WAIT_S)
    assert response.leader_id == successor.node


async def start_relay(folder: Path, voter_address: str, stack: AsyncExitStack) -> Process:
    unset = dict.fromkeys(("node_id", "data_dir", "socket", "bootstrap"))
    relay = Process(folder, "relay", {}, join=voter_address, agent_socket=folder / "relay.sock", **unset)
    relay.settings["peers"] = None
    start(relay, {}, stack)
    await relay.ready()
    return relay


class Obstacles:
    """Holds everything that the agent waits for."""

    def __init__(self, client: tenure.Client, channel: grpc.aio.Channel, size: Size) -> None:
        self._client = client
        self._awaited = ["standby", *(f"held-{number}" for number in range(size.waits))]
        self._refused = [f"refused-{number}" for number in range(size.batch)]
        self._records = dedup_pb2_grpc.DedupServiceStub(channel)
        self._limits = limit_pb2_grpc.LimitServiceStub(channel)

    async def set_up(self) -> None:
        self._leases = await asyncio.gather(*map(self._client.acquire, self._awaited + self._refused))
        self._attempt = await self._client.begin("busy", "busy")
        for name in ("held", "free"):
            request = limit_pb2.SetLimitRequest(name=name, request_id=name, **OPERATOR)
            request.bounds.requests_per_minute = 10**9
            await self._limits.SetLimit(request, timeout=WAIT_S)
        await self._hold_limit(10 * 3_600_000)

    async def _hold_limit(self, for_ms: int) -> None:
        request = limit_pb2.HoldLimitRequest(name="held", for_ms=for_ms, request_id=f"hold-{for_ms}", **OPERATOR)
        await self._limits.HoldLimit(request, timeout=WAIT_S)

    async def are_awaited(self) -> bool:
        leases = [await self._client.get_lease(name) for name in (self._awaited[0], self._awaited[-1])]
        return all(lease.waiter_count for lease in leases) and bool(await self._client.list_approvals())

    async def wait_for_expiry(self) -> None:
        """Wait until the records of the rounds, which are kept for a second, are gone."""

        async def is_over() -> bool:
            request = dedup_pb2.ListRecordsRequest(tenant="default", prefix="key-")
            return not (await self._records.ListRecords(request, timeout=WAIT_S)).records

        await eventually(is_over, WAIT_S, "the records expire", poll_s=0.2)

    async def remove(self) -> None:
        assert isinstance(self._attempt, tenure.Attempt)
        await self._attempt.complete()
        await self._hold_limit(0)
        (request,) = await self._client.list_approvals()
        await self._client.decide_approval(request, approve=True, actor="tests")
        await self._client.acquire("signal")
        for lease in self._leases:
            await lease.release()


async def assert_session_does_not_age(command: Sequence[str], route: str, size: Size = SCALED) -> None:
    """Run the agent ``command``, which gets its plan as one more argument, by the route "voter" or "relay"."""
    batches = size.operations // (OPERATIONS_PER_ROUND * size.batch)
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tn-")))
        own, other, leader = await start_voters(folder, size, stack)
        sidecars = [own, other]
        links: list[Forwarder] = []
        if route == "relay":
            links.append(await stack.enter_async_context(forwarding(str(own.settings["grpc_listen"]))))
            sidecars.append(await start_relay(folder, links[0].address, stack))
        entry = sidecars[-1] if links else own
        links.append(await stack.enter_async_context(forwarding(entry.address, folder / "agent.sock")))

        operator = tenure.connect(other.address, ttl_ms=600_000, in_flight_max=size.slots, timeout=WAIT_S)
        channel = await stack.enter_async_context(other.channel())
        obstacles = Obstacles(await stack.enter_async_context(operator), channel, size)
        await obstacles.set_up()
        agent = await stack.enter_async_context(running_agent(command, links[-1].address, size))
        await agent.ask("serve")
        await agent.ask("wait", size.waits)
        await eventually(obstacles.are_awaited, WAIT_S, "the agent waits", poll_s=0.2)

        async def cut(link: Forwarder) -> None:
            link.cut()

        faults = [*(partial(cut, link) for link in links), partial(move_leader, leader, own)]
        for fault in faults:
            await agent.work(batches // 8 - 1)
            await asyncio.gather(agent.ask("work", 1), fault())
        await agent.work(batches // 2 - len(faults) * (batches // 8))

        async def count_all() -> dict[str, int]:
            await obstacles.wait_for_expiry()
            pids = {each.node: each.process.pid for each in sidecars if each.process} | {"agent": agent.pid}
            print("resident MB:", {name: read_resident_mb(pid) for name, pid in pids.items()})
            counts = {each.node: await count_objects(each) for each in sidecars}
            return counts | {"agent": int(await agent.ask("count"))}

        before = await count_all()
        await agent.work(batches // 2)
        growth = {name: count - before[name] for name, count in (await count_all()).items()}
        await obstacles.remove()
        await agent.ask("finish")

    rounds = batches // 2 * size.batch
    print(f"objects gained in {rounds} rounds: {growth}")
    # This shows a leak of one object in each round. In a voter and a short run, it takes one in each operation.
    for name, count in growth.items():
        noise = CLIENT_NOISE if name in ("agent", "relay") else VOTER_NOISE
        assert count < rounds // 2 + noise, f"a process keeps more objects as the session ages: {growth}"
