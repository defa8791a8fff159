"""Three real sidecars, each of a release of its own, and agents of all releases that must not notice."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import grpc.aio
import tenure
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, dedup_pb2, dedup_pb2_grpc

from chaos.history import Header, History, Line, Operation, join, read_lines
from chaos.live.requests import Access
from chaos.live.schedule import Schedule
from chaos.live.workload import Workload
from scripts.relays import voter_environment
from scripts.releases import Release
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process
from sidecar.dev.sidecars import Sidecar
from sidecar.dev.state_dir import StateDir
from sidecar.host.version import VERSION
from sidecar.tls.issue import write_development_certificates
from tests.support.sidecars import start_tls_voter
from tests.support.waiting import eventually

NOW = Release("this version", VERSION, Path())
CLUSTER_ID = "upgrade"
NODES = ("n1", "n2", "n3")
AGENT = str(Path(__file__).with_name("agent.py"))
PREFIX = "upgrade-"
STOP_S = 30.0
CALL_S = 10.0
# Agents stay connected, so a sidecar that is told to stop would wait for them.
SETTINGS = {"TENURE_DRAIN_TIMEOUT_MS": "100"}
# Nodes of today compare their states this often.
SETTINGS_NOW = {"TENURE_COMPARE_MS": "1000"}


def program_environment(release: Release) -> dict[str, str]:
    """For a program that uses the client of a release. It checks that it has got the right one."""
    client = release.folder / "clients/python/src/tenure" if release is not NOW else Path(tenure.__file__).parent
    return {**release.environment, "CLIENT_FOLDER": str(client)}


class Cluster:
    def __init__(self, folder: StateDir, nodes: Sequence[str]) -> None:
        self.folder = folder
        self.nodes = tuple(nodes)
        self._peers = {node: f"127.0.0.1:{port}" for node, port in zip(nodes, free_ports(len(nodes)), strict=True)}
        self.with_relays = False
        self.for_relays = {node: f"127.0.0.1:{free_ports(1)[0]}" for node in nodes}
        self.sidecars: dict[str, Sidecar] = {}
        self.releases: dict[str, Release] = {}

    async def start(self, node: str, release: Release, launcher: Sequence[str] = ()) -> None:
        """With whatever its disk holds. Returns when it would take work."""
        sidecar = await self.launch(node, release, launcher)
        await sidecar.until_ready()
        found = (await self.status(node)).version
        assert found == release.version, f"{node} runs {found}, and was to run {release.version}"

    async def launch(self, node: str, release: Release, launcher: Sequence[str] = ()) -> Sidecar:
        settings = SETTINGS | (SETTINGS_NOW if release is NOW else {}) | release.environment
        if release.name != "0.1.0":  # Later releases have a dashboard, whose default port tests would compete for.
            settings["TENURE_PAGE_LISTEN"] = ""
        if self.with_relays:
            settings |= voter_environment(self.folder, node, self.for_relays[node])
        sidecar = await start_tls_voter(node, CLUSTER_ID, self._peers, self.folder, settings, launcher)
        self.sidecars[node] = sidecar
        self.releases[node] = release
        return sidecar

    async def start_all(self, release: Release) -> None:
        await asyncio.gather(*(self.start(node, release) for node in self.nodes))

    async def stop(self, node: str) -> None:
        """As an orchestrator does it."""
        sidecar = self.sidecars[node]
        await sidecar.stop(STOP_S)
        assert sidecar.exit_status == 0, f"{node} ended with {sidecar.exit_status}: {sidecar.log_tail(20)}"

    def address(self, node: str) -> str:
        return f"unix:{self.folder.socket(node)}"

    def addresses(self) -> list[str]:
        return [self.address(node) for node in self.nodes]

    # ---- asked -----------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def asking(self, node: str) -> AsyncIterator[cluster_pb2_grpc.ClusterServiceAsyncStub]:
        async with grpc.aio.insecure_channel(self.address(node)) as channel:
            yield cluster_pb2_grpc.ClusterServiceStub(channel)

    async def status(self, node: str) -> cluster_pb2.GetStatusResponse:
        async with self.asking(node) as stub:
            return await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=CALL_S)

    async def lead(self, node: str) -> None:
        """Hands the leadership to a node."""

        async def leads() -> bool:
            leader = (await self.status(node)).leader_id
            if leader and leader != node:
                request = cluster_pb2.TransferLeadershipRequest(to_node_id=node)
                async with self.asking(leader) as stub:
                    with contextlib.suppress(grpc.aio.AioRpcError):  # it has just changed: look again
                        await stub.TransferLeadership(request, timeout=CALL_S)
            return leader == node

        await eventually(leads, STOP_S, f"{node} leads")

    async def agree(self) -> str:
        """Wait until all nodes have been seen in one state after the same number of steps, and return its digest."""
        seen: dict[int, dict[str, str]] = {}

        async def look(node: str) -> None:
            async with self.asking(node) as stub:
                answer = await stub.GetDigest(cluster_pb2.GetDigestRequest(), timeout=CALL_S)
            seen.setdefault(answer.read.applied_index, {})[node] = answer.digest

        async def all_seen() -> str:
            await asyncio.gather(*map(look, self.nodes))
            for index, digests in seen.items():
                assert len(set(digests.values())) == 1, f"after {index} steps: {digests}"
            return next((next(iter(each.values())) for each in seen.values() if len(each) == len(self.nodes)), "")

        await eventually(all_seen, STOP_S, "all nodes are in one state")
        return await all_seen()


@contextlib.asynccontextmanager
async def cluster(root: Path, nodes: Sequence[str] = NODES) -> AsyncIterator[Cluster]:
    """Not started. Its processes end with it."""
    folder = StateDir(root)
    folder.open(keep=False)
    running = Cluster(folder, nodes)
    try:
        write_development_certificates(folder.certificates, nodes, CLUSTER_ID)
        yield running
    finally:
        await asyncio.gather(*(sidecar.kill() for sidecar in running.sidecars.values()))
        folder.close(keep=True)


class Load:
    """Agents of several releases, and jobs that are due every second."""

    def __init__(self, cluster: Cluster, releases: Sequence[Release]) -> None:
        self._cluster = cluster
        self._folder = cluster.folder.root / "histories"
        self._started_us = time.monotonic_ns() // 1_000
        self._wall_ms_at_zero = time.time() * 1_000
        self._schedule = Schedule(cluster.addresses(), Access(), PREFIX, Workload(jobs=2, job_every_ms=1_000))
        self._agents = {f"a{number}": self._agent(f"a{number}", each) for number, each in enumerate(releases, 1)}

    async def add(self, release: Release, address: str) -> None:
        """One more agent, which knows only this address."""
        name = f"a{len(self._agents) + 1}"
        self._agents[name] = self._agent(name, release, address)
        await self._agents[name].start()

    def _agent(self, name: str, release: Release, address: str = "") -> Process:
        # Each prefers another node, and can reach all.
        number = int(name[1:])
        addresses = self._cluster.addresses()
        environment = {"TENURE_ADDRESS": address or ",".join(addresses[number:] + addresses[:number])}
        environment |= program_environment(release)
        command = [sys.executable, AGENT, name, str(self._folder), str(self._started_us), PREFIX]
        return Process(name, command, environment, self._cluster.folder.log(name), lambda process: None)

    async def start(self) -> None:
        await self._schedule.open()
        await asyncio.gather(*(agent.start() for agent in self._agents.values()))
        await self.goes_on()

    async def goes_on(self) -> None:
        """Wait until every agent has got something that it asked for after this call."""
        from_us = time.monotonic_ns() // 1_000 - self._started_us

        def done() -> bool:
            for name, agent in self._agents.items():
                assert agent.running, f"{name} ended with {agent.exit_status}: {agent.log_tail(50)}"
                found = {each.action for each in self._operations(name) if each.start_us > from_us and each.end_us}
                if not {"acquire", "complete"} <= found:
                    return False
            return True

        await eventually(done, STOP_S, "every agent is served")

    async def finish(self) -> History:
        """Everything comes to its end; what was asked, told and done."""
        await self._schedule.close()
        await asyncio.gather(*(agent.stop(STOP_S) for agent in self._agents.values()))
        for name, agent in self._agents.items():
            assert agent.exit_status == 0, f"{name} ended with {agent.exit_status}: {agent.log_tail(50)}"
        return join(self._lines())

    async def kill(self) -> None:
        await asyncio.gather(*(agent.kill() for agent in self._agents.values()))

    def _operations(self, name: str) -> Iterator[Operation]:
        path = self._folder / f"{name}.jsonl"
        return (line for line in (read_lines(path) if path.exists() else ()) if isinstance(line, Operation))

    def _lines(self) -> Iterator[Line]:
        yield Header(scenario="upgrade", started_wall_ms=round(self._wall_ms_at_zero), started_us=self._started_us,
                     nodes=self._cluster.nodes)  # fmt: skip
        for name in self._agents:
            yield from read_lines(self._folder / f"{name}.jsonl")
        yield from self._schedule.due_times(self._wall_ms_at_zero)


async def results(address: str, keys: Sequence[str]) -> dict[str, str]:
    """Return the results stored under these idempotency keys."""
    async with grpc.aio.insecure_channel(address) as channel:
        stub = dedup_pb2_grpc.DedupServiceStub(channel)

        async def result(key: str) -> str:
            request = dedup_pb2.GetRecordRequest(tenant="default", key=key)
            return (await stub.GetRecord(request, timeout=STOP_S)).record.result.decode()

        return dict(zip(keys, await asyncio.gather(*map(result, keys)), strict=True))
