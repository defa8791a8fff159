"""Three sidecars, and replicas that are replaced as an orchestrator would replace them."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Sequence

from chaos.emails.fleet import ROOT
from chaos.emails.languages import Program, agent_commands, agent_of
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.cluster import NODES, DevCluster
from sidecar.dev.processes import Process, describe_exit
from sidecar.dev.state_dir import StateDir

# The time from SIGTERM to SIGKILL, which is the default of Kubernetes.
GRACE_S = 30.0
# Both clients log this when they handle SIGTERM while they have runs.
STOPPING = "stopping: "
LOG_POLL_S = 0.02
LOG_LINES = 100


async def until_stopping(replica: Process) -> bool:
    """Wait until a replica logs that it is stopping. Return False if it exits without that, as an idle one does."""
    while STOPPING not in replica.log_tail(LOG_LINES):
        if not replica.running:
            return False
        await asyncio.sleep(LOG_POLL_S)
    return True


class Deployment:
    def __init__(self, folder: StateDir, languages: str, agent_arguments: Sequence[str], finish_timeout: str) -> None:
        self.crashes: list[str] = []
        self.overdue: list[str] = []  # the replicas that outlasted the grace period
        self.cluster = DevCluster(folder, None, self.crashes.append, {"TENURE_PAGE_LISTEN": ""})
        self.replicas: dict[str, Process] = {}  # the newest beside each node
        self._commands = dict(zip(NODES, agent_commands(Program.TICKETS, languages), strict=True))
        self._arguments = agent_arguments
        self._finish_timeout = finish_timeout
        self._started: list[Process] = []
        self._stops: list[asyncio.Task[None]] = []

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        try:
            await self.cluster.start()
            for node, sidecar in self.cluster.nodes.items():
                await sidecar.until_ready(LEVEL)
                await self.start_replica(node)
            yield
        finally:
            for process in (*self._started, *self.cluster.nodes.values()):
                await process.kill()
            await self.until_stopped()
            await self.cluster.stop()

    async def start_replica(self, node: str) -> None:
        name = f"{agent_of(node)}.{len(self._started) + 1}"
        command = [*self._commands[node], "--name", name, *self._arguments]
        environment = {
            "TENURE_ADDRESS": self.cluster.agent_address(node),
            "EMAILS_FINISH_TIMEOUT": self._finish_timeout,
        }
        replica = Process(name, command, environment, self.cluster.folder.log(name), self._on_exit, ROOT)
        self.replicas[node] = replica
        self._started.append(replica)
        await replica.start()

    async def replace_replica(self, node: str) -> None:
        """Send SIGTERM to a node's replica, and start its successor while it is still stopping."""
        self._stops.append(asyncio.create_task(self._stop(self.replicas[node])))
        await self.start_replica(node)

    async def until_stopped(self) -> None:
        await asyncio.gather(*self._stops)

    async def start_sidecars(self, *nodes: str) -> None:
        for node in nodes:
            await self.cluster.nodes[node].start()
        for node in nodes:
            await self.cluster.nodes[node].until_ready()

    async def _stop(self, replica: Process) -> None:
        await replica.stop(GRACE_S)
        if replica.exit_status == -signal.SIGKILL:
            self.overdue.append(replica.name)

    def _on_exit(self, replica: Process) -> None:
        if not replica.killed:
            self.crashes.append(describe_exit(replica))
