"""Three replicas whose campaigns for a family wait while the feature level rises."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import tenure

from tests.support.waiting import eventually
from tests.upgrade.cluster import STOP_S, Cluster

NAMES = [f"customer:{number}" for number in range(201)]  # one more than feature level 9 allows
LAST = NAMES[-1]


class Family:
    def __init__(self, client: tenure.Client, agents: dict[str, tenure.Agent]) -> None:
        self._client = client
        self._agents = agents
        self._leading: dict[str, tuple[str, tenure.Lease]] = {}

    async def campaign(self, replica: str, names: list[str]) -> None:
        """Return when the replica leads each name or stands by for it."""

        async def lead(lease: tenure.Lease) -> None:
            self._leading[lease.name] = replica, lease
            await asyncio.Event().wait()

        async def has_joined(name: str) -> bool:
            waiters = (await self._client.get_lease(name)).waiters
            return replica in [each.agent for each in waiters]

        standing_by = [name for name in names if name in self._leading]
        for name in names:
            self._agents[replica].leader(name)(lead)
        await eventually(lambda: self._leading.keys() >= set(names), STOP_S)
        for name in standing_by:
            await eventually(lambda name=name: has_joined(name), STOP_S)

    async def find_heir(self, name: str) -> str:
        """End the first leader's campaign, and return the replica that takes over."""
        self._agents["first"].remove_leader(name)
        await eventually(lambda: self._leading[name][0] != "first", STOP_S)
        return self._leading[name][0]

    async def is_election(self, name: str) -> bool:
        try:
            await self._leading[name][1].checkpoint("cursor")
        except tenure.NotFound:
            return False
        return True


@asynccontextmanager
async def campaigning(nodes: Cluster) -> AsyncIterator[Family]:
    """Let "first" lead two elections and "busy" all others. For those two, "busy" queues before "idle"."""
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(tenure.connect(nodes.address("n1"), timeout=STOP_S))
        agents = {
            replica: tenure.Agent(replica, address)
            for replica, address in zip(("first", "busy", "idle"), nodes.addresses(), strict=True)
        }
        family = Family(client, agents)
        for agent in agents.values():
            await stack.enter_async_context(agent.lifespan())
        await family.campaign("first", NAMES[:2])
        await family.campaign("busy", NAMES[:-1])
        await family.campaign("busy", [LAST])
        await family.campaign("idle", NAMES[:2])
        yield family
