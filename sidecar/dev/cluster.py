"""Starts and stops three sidecars, their agents and the links between the sidecars, and injects faults.

Rules:
1. A killed node stays down until ``restart``, so that the user can watch the cluster run without it.
2. An agent that exits is restarted after ``AGENT_RESTART_S``, with exponential backoff if it keeps failing.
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
from collections.abc import Callable, Coroutine, Mapping, Sequence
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

CLUSTER_ID = "dev"
ACTOR = "tenure dev"
NODES = ("n1", "n2", "n3")
# The agents' module and their job file, both in the examples directory.
AGENT = "digest_agent"
JOBS = "jobs.yaml"
AGENT_RESTART_S = 2.0
AGENT_RESTART_MAX_S = 15.0
# An agent that exits within this time of starting counts as failing, which doubles the delay before its restart.
HEALTHY_S = 10.0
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
    ) -> None:
        """Prepare the cluster without starting it.

        ``examples`` is the examples directory, or None for a cluster without agents and jobs. ``settings`` holds
        environment variables for all nodes. ``command`` is the user's own agent, for a cluster without examples.
        """
        if examples and not (examples / f"{AGENT}.py").is_file():
            raise DevError(f"no {AGENT}.py in {examples}: set the examples directory with --examples")
        self.folder = folder
        self.examples = examples.absolute() if examples else None
        self._settings = settings
        self.mesh = Mesh(dict(zip(NODES, free_ports(len(NODES)), strict=True)))
        self.page_ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
        self.nodes = {name: self._node(name) for name in NODES}
        self.agents = {agent_of(name): self._agent(name, self.examples) for name in NODES} if self.examples else {}
        self.tenant = "default" if examples else agent_tenant(settings or {})
        self.replicas = [self._replica(name, command) for name in NODES] if command else []
        self.agents.update({replica.name: replica for replica in self.replicas})
        self._note = note
        self._starting = asyncio.Lock()
        self._pauses_s = dict.fromkeys(self.agents, AGENT_RESTART_S)
        self._starts: set[asyncio.Task[None]] = set()
        self._stopping = False

    async def start(self) -> None:
        """Start all processes without waiting for them to be ready. ``Observer`` reports readiness."""
        from sidecar.tls.issue import write_development_certificates

        write_development_certificates(self.folder.certificates, NODES, CLUSTER_ID)
        await self.mesh.start()
        for node in self.nodes.values():
            await node.start()
        if self.replicas:
            self._start_later(self._start_replicas())
        else:
            for agent in self.agents.values():
                await agent.start()

    async def _start_replicas(self) -> None:
        with contextlib.suppress(TimeoutError, DevError):  # ``_on_exit`` reports a node that has failed.
            async with asyncio.timeout(NODES_READY_S):
                for node in self.nodes.values():
                    await node.until_ready(LEVEL)
        async with self._starting:
            for replica in self.replicas:
                await replica.start()

    def _start_later(self, start: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(start)
        self._starts.add(task)
        task.add_done_callback(self._starts.discard)

    async def stop_agents(self) -> None:
        """Stop the agents gracefully, and do not restart them."""
        self._stopping = True
        async with self._starting:  # A start that is cancelled halfway would lose track of its process.
            for start in self._starts:
                start.cancel()
        await asyncio.gather(*self._starts, return_exceptions=True)
        grace_s = REPLICA_STOP_S if self.replicas else AGENT_STOP_S
        await asyncio.gather(*(agent.stop(grace_s) for agent in self.agents.values()))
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
            return agent_of(session.node_id) if session.node_id and self.agents else ""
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

    def _agent(self, node: str, examples: Path) -> Process:
        name = agent_of(node)
        command = [
            sys.executable, "-m", f"{examples.name}.{AGENT}",
            "--name", name,
            "--inbox", str(examples / "inbox"), "--ledger", str(self.folder.ledger),
            "--history", str(self.folder.history(name)),
            # --step-ms makes each run last longer than the job's interval, so the user always has a run to kill.
            "--ttl-ms", "5000", "--step-ms", "800",
        ]  # fmt: skip
        environment = {"TENURE_ADDRESS": self.agent_address(node), "DIGEST_ELECTION": "editor"}
        return Process(name, command, environment, self.folder.log(name), self._on_exit, folder=examples.parent)

    def _replica(self, node: str, command: Sequence[str]) -> Replica:
        name = agent_of(node)
        return Replica(name, command, self.agent_address(node), self.tenant, self.folder.log(name), self._on_exit)

    def _on_exit(self, process: Process) -> None:
        """Report an unexpected exit, and restart the process if it is an agent (rules 1 and 2)."""
        if self._stopping:
            return
        if isinstance(process, Replica) and not process.killed:
            process.output.drain()  # The view then shows its error above this note.
            hint = "" if process.exit_status else "; an agent must keep running, as in agent.run()"
            self._note(f"{process.name} exited with status {process.exit_status}, and will start again{hint}")
        elif not process.killed:
            why = last_error(process.log_tail(100))
            self._note(f"{process.name} exited unexpectedly, status {process.exit_status}: {why}")
        if process.name in self.agents:
            self._start_later(self._restart_agent(process))

    async def _restart_agent(self, agent: Process) -> None:
        """Restart an agent after a delay, which doubles each time the agent fails at startup."""
        lived_s = asyncio.get_running_loop().time() - agent.started_at
        failing = not agent.killed and lived_s < HEALTHY_S
        pause_s = min(2 * self._pauses_s[agent.name], AGENT_RESTART_MAX_S) if failing else AGENT_RESTART_S
        self._pauses_s[agent.name] = pause_s
        await asyncio.sleep(pause_s)
        async with self._starting:
            await agent.start()
        self._note(f"started {agent.name} again")


def agent_tenant(settings: Mapping[str, str]) -> str:
    """Return the tenant of the agent sockets of nodes with these settings."""
    return settings.get("TENURE_AGENT_TENANT") or settings.get("TENURE_TENANTS", "").split(",")[0].strip() or "default"


def agent_of(node: str) -> str:
    """Return the name of a node's agent: ``agent-1`` for ``n1``."""
    return f"agent-{node.removeprefix('n')}"


def node_of(agent: str) -> str:
    return f"n{agent.removeprefix('agent-')}"
