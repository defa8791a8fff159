"""Keeps the agents of a development cluster running, and redeploys them.

Rules:
1. An agent that exits is restarted after ``RESTART_S``, with exponential backoff if it keeps failing.
2. A redeploy stops all agents before it starts any. So no run goes to the old code afterwards, and ports are free.
3. A request to redeploy joins a deploy in progress, because a second SIGTERM would cancel the running handlers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from sidecar.dev.errors import DevError
from sidecar.dev.processes import Process, last_error
from sidecar.dev.replicas import Replica

RESTART_S = 2.0
RESTART_MAX_S = 15.0
# An agent that exits within this time of starting counts as failing, which doubles the delay before its restart.
HEALTHY_S = 10.0
# The default of Kubernetes, which the clients' graceful shutdown is planned for.
REDEPLOY_STOP_S = 30.0
# A redeploy explains its wait after this time.
SLOW_STOP_S = 3.0


class Supervisor:
    def __init__(self, agents: Sequence[Process], note: Callable[[str], None]) -> None:
        self._agents = agents
        self._note = note
        self._starting = asyncio.Lock()
        self._deploy: asyncio.Task[list[str]] | None = None
        self._restarts: list[asyncio.Task[None]] = []
        self._has_stopped = False

    def start(self, until_ready: Callable[[], Awaitable[None]]) -> None:
        """Start the agents in the background, when ``until_ready`` has returned."""

        async def deploy() -> list[str]:
            await until_ready()
            return await self._replace_all()

        self._deploy = asyncio.create_task(deploy())

    async def redeploy(self) -> list[str]:
        """Replace all agents' processes. Return the names of those that had to be killed."""
        if not self._agents:
            raise DevError("this cluster runs no agents: restart yours where you started it")
        if self._has_stopped:
            raise DevError("the cluster is stopping")
        if self._deploy is None or self._deploy.done():
            self._note("redeploying: the agents finish their work, and start again")
            self._deploy = asyncio.create_task(self._replace_all())
        deploy = self._deploy
        await asyncio.wait([deploy])
        if deploy.cancelled():
            raise DevError("the cluster is stopping")
        return deploy.result()

    async def stop(self, grace_s: float) -> None:
        """Stop the agents gracefully, and do not restart them."""
        self._has_stopped = True
        await self._cancel([self._deploy] if self._deploy else [])
        await self._cancel(self._restarts)
        await asyncio.gather(*(agent.stop(grace_s) for agent in self._agents))

    async def _cancel(self, tasks: Sequence[asyncio.Task[object]]) -> None:
        async with self._starting:  # A start that is cancelled halfway would lose track of its process.
            for task in tasks:
                task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _replace_all(self) -> list[str]:
        await self._cancel(self._restarts)
        explanation = asyncio.get_running_loop().call_later(SLOW_STOP_S, self._explain_wait)
        try:
            in_time = await asyncio.gather(*(agent.stop(REDEPLOY_STOP_S) for agent in self._agents))
        finally:
            explanation.cancel()
        async with self._starting:
            for agent in self._agents:
                await agent.start()
            self._restarts = [asyncio.create_task(self._keep_running(agent)) for agent in self._agents]
        return [agent.name for agent, stopped in zip(self._agents, in_time, strict=True) if not stopped]

    def _explain_wait(self) -> None:
        for agent in self._agents:
            if agent.running:
                self._note(
                    f"{agent.name} is still working, or at a breakpoint (leave that with c). It is killed after "
                    f"{REDEPLOY_STOP_S:g} s, or now with 'tenure dev kill {agent.name}', which puts a running effect "
                    "in doubt"
                )

    async def _keep_running(self, agent: Process) -> None:
        pause_s = RESTART_S
        while True:
            await agent.until_ended()
            if not agent.killed:
                self._note(describe_unexpected_exit(agent))
            lived_s = asyncio.get_running_loop().time() - agent.started_at
            failing = not agent.killed and lived_s < HEALTHY_S
            pause_s = min(2 * pause_s, RESTART_MAX_S) if failing else RESTART_S
            await asyncio.sleep(pause_s)
            async with self._starting:
                await agent.start()
            self._note(f"started {agent.name} again")


def describe_unexpected_exit(process: Process) -> str:
    if not isinstance(process, Replica):
        return f"{process.name} exited unexpectedly, status {process.exit_status}: {last_error(process.log_tail(100))}"
    hint = "" if process.exit_status else "; an agent must keep running, as in agent.run()"
    return f"{process.name} exited with status {process.exit_status}, and will start again{hint}"
