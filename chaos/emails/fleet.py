"""Three sidecars with an agent beside each, and the faults that kill, freeze and redeploy them."""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import signal
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from chaos.emails.agent import TTL_MS
from chaos.emails.languages import Program, agent_commands, agent_of
from chaos.emails.plan import Fault, Kind
from chaos.emails.restore import restore_sidecars
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.cluster import NODES, DevCluster, node_of
from sidecar.dev.processes import Process, describe_exit
from sidecar.dev.state_dir import StateDir

ROOT = Path(__file__).resolve().parents[2]
# Longer than the session TTL, so that another agent takes over before the frozen process resumes.
FREEZE_S = 2 * TTL_MS / 1_000
# In a redeploy fault, the model or mail server responds this long after the SIGTERM. The process therefore starts to
# shut down while the agent's call is still in flight.
SHUTDOWN_S = 0.3
STOP_S = 30.0
# In the KILL_AGENT_LATER fault, this is the longest delay between the server's response and the kill. The agent needs
# about this long to record the result and start its next call.
LATER_MAX_S = 0.02
SIDECAR_FAULTS = (Kind.KILL_SIDECAR, Kind.FREEZE_SIDECAR, Kind.REDEPLOY_SIDECAR)


class Fleet:
    def __init__(self, folder: StateDir, seed: int, languages: str) -> None:
        self.injected: list[Fault] = []
        self.crashes: list[str] = []
        self._folder = folder
        self._rng = random.Random(seed)
        self._languages = languages
        self._cluster = DevCluster(folder, None, self.crashes.append, {"TENURE_PAGE_LISTEN": ""})
        self._agents: dict[str, Process] = {}
        self._commands: dict[str, list[str]] = {}
        self._release = 1
        self._faults: list[asyncio.Task[None]] = []
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    @property
    def addresses(self) -> str:
        return self._cluster.addresses

    @contextlib.asynccontextmanager
    async def running(self, agent_arguments: Sequence[str]) -> AsyncIterator[None]:
        try:
            await self._cluster.start()
            await self.start_agents(Program.NEWSLETTER, agent_arguments)
            for sidecar in self._cluster.nodes.values():
                await sidecar.until_ready(LEVEL)  # effects need the feature level, which a new cluster first raises
            yield
        finally:
            for fault in self._faults:
                fault.cancel()
            await asyncio.gather(*self._faults, return_exceptions=True)
            for process in (*self._agents.values(), *self._cluster.nodes.values()):
                await process.kill()
            await self._cluster.stop()

    async def start_agents(self, program: Program, arguments: Sequence[str]) -> None:
        """Start an agent beside each sidecar. Any earlier agents must have been stopped with ``drain``."""
        for node, start in zip(NODES, agent_commands(program, self._languages), strict=True):
            name = agent_of(node)
            self._commands[name] = [*start, "--name", name, *arguments]
            await self._start_agent(name)

    async def restore(self, backup: Path) -> None:
        """Kill all sidecars, and replace them with a new cluster from the backup. The agents keep running."""
        nodes = self._cluster.nodes
        await asyncio.gather(*(sidecar.kill() for sidecar in nodes.values()))
        for sidecar in await restore_sidecars(self._folder, backup, self._on_exit):
            nodes[sidecar.name] = sidecar
            await sidecar.start()
        for sidecar in nodes.values():
            await sidecar.until_ready()

    async def strike(self, fault: Fault, agent: str) -> None:
        """Inject a fault into the agent or its sidecar. Return when the server should respond to the agent."""
        may_answer = asyncio.Event()
        if fault.kind is Kind.NEW_RELEASE:
            injecting = self._deploy(fault, may_answer)
        else:
            injecting = self._inject(fault, node_of(agent) if fault.kind in SIDECAR_FAULTS else agent, may_answer)
        self._faults.append(asyncio.create_task(injecting))
        await may_answer.wait()

    async def drain(self) -> None:
        """Wait for all faults to end, then stop the agents gracefully.

        An agent that resumes after a freeze can still send emails until it is stopped.
        """
        await asyncio.gather(*self._faults)
        await asyncio.gather(*(agent.stop(STOP_S) for agent in self._agents.values()))

    def returned_drafts(self) -> set[str]:
        """Return the drafts that the agents logged after their call had returned."""
        logs = "".join(self._folder.log(name).read_text() for name in self._agents)
        return set(re.findall(r"drafted: (.+)\n", logs))

    async def _start_agent(self, name: str) -> None:
        address = f"unix:{self._folder.agent_socket(node_of(name))}"
        environment = {"TENURE_ADDRESS": address, "EMAILS_RELEASE": str(self._release)}
        agent = Process(name, self._commands[name], environment, self._folder.log(name), self._on_exit, ROOT)
        self._agents[name] = agent
        await agent.start()

    async def _deploy(self, fault: Fault, may_answer: asyncio.Event) -> None:
        """Stop all agents gracefully, and then start the next release in their place."""
        asyncio.get_running_loop().call_later(SHUTDOWN_S, may_answer.set)
        self._release += 1
        stopped = asyncio.Barrier(len(self._agents))

        async def replace(name: str) -> None:
            async with self._locks[name]:
                await self._agents[name].stop(STOP_S)
                await stopped.wait()
                await self._start_agent(name)

        await asyncio.gather(*map(replace, self._agents))
        self.injected.append(fault)

    async def _inject(self, fault: Fault, name: str, may_answer: asyncio.Event) -> None:
        async with self._locks[name]:
            process = self._agents.get(name) or self._cluster.nodes[name]
            if not process.running:  # The process has already crashed. A crash ends the scenario, so skip the fault.
                may_answer.set()
                return
            if fault.kind in (Kind.FREEZE_AGENT, Kind.FREEZE_SIDECAR):
                process.signal(signal.SIGSTOP)
                may_answer.set()
                await asyncio.sleep(FREEZE_S)
                process.signal(signal.SIGCONT)
            elif fault.kind in (Kind.REDEPLOY_AGENT, Kind.REDEPLOY_SIDECAR):
                asyncio.get_running_loop().call_later(SHUTDOWN_S, may_answer.set)
                await process.stop(STOP_S)
                await process.start()
            else:
                if fault.kind is Kind.KILL_AGENT_LATER:
                    may_answer.set()
                    await asyncio.sleep(self._rng.uniform(0, LATER_MAX_S))
                await process.kill()
                may_answer.set()
                await process.start()
            self.injected.append(fault)

    def _on_exit(self, process: Process) -> None:
        # Record only real crashes. A fault may have killed the process, or may have stopped and restarted it before
        # this callback runs.
        if not process.killed and not process.running:
            self.crashes.append(describe_exit(process))
