"""Starts and stops three sidecars, their agents and the links between the sidecars, and injects faults.

Rules:
1. A killed node stays down until ``restart``, so that the user can watch the cluster run without it.
2. Agents are assigned to the nodes in turn. supervisor.py restarts them.
3. Nodes reach each other only through the TCP proxies in links.py. An agent connects only to its own node.
4. ``stop`` stops the agents before the nodes, so that the agents can release their leases.
5. The user's own command starts once the nodes are ready, because it may not retry.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tenure.v1.session_pb2 import Session

from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.errors import DevError
from sidecar.dev.keeper import parent_of
from sidecar.dev.links import Mesh
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process, last_error
from sidecar.dev.replicas import Replica
from sidecar.dev.sidecars import Sidecar
from sidecar.dev.state_dir import StateDir
from sidecar.dev.supervisor import Supervisor, describe_unexpected_exit

CLUSTER_ID = "dev"
ACTOR = "tenure dev"
NODES = ("n1", "n2", "n3")
# The agents' module and their job file, both in the examples directory.
AGENT = "digest_agent"
JOBS = "jobs.yaml"
AGENT_STOP_S = 3.0
REPLICA_STOP_S = 10.0
NODE_STOP_S = 5.0
# Replicas wait at most this long for the nodes, which a fault or a setting can keep from the newest feature level.
NODES_READY_S = 20.0


class DevCluster:
    """All processes and links of the cluster. ``note`` is called with a message for each notable event."""

    def __init__(
        self,
        folder: StateDir,
        examples: Path | None,
        note: Callable[[str], None],
        settings: Mapping[str, str] | None = None,
        command: Sequence[str] = (),
        count: int = len(NODES),
        screen: Callable[[bytes], None] | None = None,
    ) -> None:
        """Prepare the cluster without starting it.

        ``examples`` is the examples directory, or None for a cluster without agents and jobs. ``settings`` holds
        environment variables for all nodes. ``command`` is the user's own agent, for a cluster without examples.
        ``count`` is the number of agents. ``screen`` shows the output of a replica that gets the terminal.
        """
        if examples and not (examples / f"{AGENT}.py").is_file():
            raise DevError(f"no {AGENT}.py in {examples}: set the examples directory with --examples")
        self.folder = folder
        self.examples = examples.absolute() if examples else None
        self._settings = settings
        self.mesh = Mesh(dict(zip(NODES, free_ports(len(NODES)), strict=True)))
        self.page_ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
        self.nodes = {name: self._node(name) for name in NODES}
        names = [f"agent-{number + 1}" for number in range(count)]
        self.agents = {name: self._agent(name, self.examples) for name in names} if self.examples else {}
        self.tenant = "default" if examples else agent_tenant(settings or {})
        self.replicas = [self._replica(name, command, count == 1, screen) for name in names] if command else []
        self.agents.update({replica.name: replica for replica in self.replicas})
        self._note = note
        self.supervisor = Supervisor(list(self.agents.values()), note)
        self._stopping = False

    async def start(self) -> None:
        """Start all processes without waiting for them to be ready. ``Observer`` reports readiness."""
        from sidecar.tls.issue import write_development_certificates

        write_development_certificates(self.folder.certificates, NODES, CLUSTER_ID)
        await self.mesh.start()
        # A new cluster reaches the newest feature level at once. The kept data of an older release waits for a day.
        level = 0 if self.folder.data(NODES[0]).exists() else LEVEL
        for node in self.nodes.values():
            await node.start()
        self.supervisor.start(lambda: self._until_agents_may_start(level))

    async def _until_agents_may_start(self, level: int) -> None:
        if not self.replicas:
            return
        with contextlib.suppress(TimeoutError, DevError):  # ``_on_exit`` reports a node that has failed.
            async with asyncio.timeout(NODES_READY_S):
                for node in self.nodes.values():
                    await node.until_ready(level)

    async def stop_agents(self) -> None:
        """Stop the agents gracefully, and do not restart them."""
        self._stopping = True
        await self.supervisor.stop(REPLICA_STOP_S if self.replicas else AGENT_STOP_S)
        for replica in self.replicas:
            replica.output.drain()

    def abort(self) -> None:
        """Kill all processes, so that ``stop`` has nothing to wait for."""
        for process in (*self.agents.values(), *self.nodes.values()):
            process.killed = True
            process.signal(signal.SIGKILL)

    def identify(self, session: Session) -> str:
        """Return the name of the agent that opened a session, or "" if it is unknown.

        All replicas report the same name, so the process decides. If that is not visible, the session's node does.
        """
        label = session.info.labels.get("pid", "")
        pid = int(label) if label.isdecimal() and session.info.host in ("", socket.gethostname()) else 0
        if not parent_of(pid):
            on_node = [name for name in self.agents if node_of(name) == session.node_id]
            return on_node[0] if len(on_node) == 1 else ""
        own = (name for name, agent in self.agents.items() if agent.includes(pid))
        return next(own, f"{session.info.agent} (pid {pid})")

    async def stop(self) -> None:
        self.mesh.heal()  # A partition would make the nodes wait for each other during shutdown.
        await self.stop_agents()
        await asyncio.gather(*(node.stop(NODE_STOP_S) for node in self.nodes.values()))
        await self.mesh.stop()

    async def kill(self, name: str) -> None:
        """Kill a node or an agent with SIGKILL."""
        process = self.nodes.get(name) or self.agents.get(name)
        if process is None:
            raise DevError(f"no node or agent is called {name}: there are {', '.join((*self.nodes, *self.agents))}")
        if not process.running:
            raise DevError(f"{name} is not running")
        await process.kill()
        self._note(f"killed {name} (kill -9)")

    async def restart(self, name: str = "") -> list[str]:
        """Restart the named node, or start all stopped nodes if no name is given. Return the nodes' names."""
        if name in self.agents:
            raise DevError(f"no node is called {name}: 'tenure dev redeploy' restarts the agents")
        if name and name not in self.nodes:
            raise DevError(f"no node is called {name}: there are {', '.join(self.nodes)}")
        stopped = [node for node, process in self.nodes.items() if not process.running]
        names = [name] if name else stopped
        for node in names:
            process = self.nodes[node]
            await process.stop(NODE_STOP_S)
            await process.start()
            self._note(f"started {node} again")
        return names

    def partition(self, node: str, *, one_way: bool = False) -> None:
        if node not in self.nodes:
            raise DevError(f"no node is called {node}: there are {', '.join(self.nodes)}")
        self.mesh.partition(node, one_way=one_way)
        self._note(f"{node} is partitioned: " + ("it cannot send" if one_way else "it cannot send or receive"))

    def heal(self) -> None:
        self.mesh.heal()
        self._note("all links are healed")

    def failure(self) -> str:
        """Return the nodes' errors if all of them have exited unexpectedly, else an empty string."""
        nodes = self.nodes.values()
        if any(node.running or node.killed or node.exit_status is None for node in nodes):
            # A node is running, was stopped on purpose, or has not started yet.
            return ""
        return "\n".join(
            f"{node.name} ended with status {node.exit_status}: {last_error(node.log_tail(100))}" for node in nodes
        )

    def address(self, node: str) -> str:
        """Return the address of a node's operator socket."""
        return self.nodes[node].address

    def agent_address(self, node: str) -> str:
        """Return the address of a node's agent socket."""
        return f"unix:{self.folder.agent_socket(node)}"

    @property
    def addresses(self) -> str:
        """The operator addresses of all nodes, separated by commas, so that a client can fail over."""
        return ",".join(node.address for node in self.nodes.values())

    def _node(self, name: str) -> Sidecar:
        settings = {
            "TENURE_SOCKET": "",
            "TENURE_OPERATOR_SOCKET": str(self.folder.socket(name)),
            "TENURE_AGENT_SOCKET": str(self.folder.agent_socket(name)),
            "TENURE_PAGE_LISTEN": f"127.0.0.1:{self.page_ports[name]}",
            "TENURE_PAGE_URL": f"http://127.0.0.1:{self.page_ports[name]}",
            **(self._settings or {}),
        }
        return Sidecar(name, CLUSTER_ID, self.mesh.peers(name), self.folder, self._on_exit, settings)

    def _agent(self, name: str, examples: Path) -> Process:
        command = [
            sys.executable, "-m", f"{examples.name}.{AGENT}",
            "--name", name,
            "--inbox", str(examples / "inbox"), "--ledger", str(self.folder.ledger),
            "--history", str(self.folder.history(name)),
            # --step-ms makes each run last longer than the job's interval, so the user always has a run to kill.
            "--ttl-ms", "5000", "--step-ms", "800",
        ]  # fmt: skip
        environment = {"TENURE_ADDRESS": self.agent_address(node_of(name)), "DIGEST_ELECTION": "editor"}
        return Process(name, command, environment, self.folder.log(name), folder=examples.parent)

    def _replica(
        self, name: str, command: Sequence[str], is_single: bool, screen: Callable[[bytes], None] | None
    ) -> Replica:
        address = self.agent_address(node_of(name))
        return Replica(name, command, address, self.tenant, self.folder.log(name), gets_input=is_single, screen=screen)

    def _on_exit(self, node: Process) -> None:
        if not self._stopping and not node.killed:
            self._note(describe_unexpected_exit(node))


def agent_tenant(settings: Mapping[str, str]) -> str:
    """Return the tenant of the agent sockets of nodes with these settings."""
    return settings.get("TENURE_AGENT_TENANT") or settings.get("TENURE_TENANTS", "").split(",")[0].strip() or "default"


def node_of(agent: str) -> str:
    return NODES[(int(agent.removeprefix("agent-")) - 1) % len(NODES)]
