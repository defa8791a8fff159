"""Clients rely on this with both releases: the end of a resumed stream that was never used shortens no session."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

from scripts import releases
from scripts.relays import relay_environment
from tests.services.api import agent
from tests.services.cluster import Stubs
from tests.support import sidecars
from tests.upgrade.cluster import CLUSTER_ID, NOW, cluster
from tests.upgrade.fleet import start
from tests.upgrade.test_forwarders import LONG_S, seconds_left_after_detach

pytestmark = pytest.mark.process


async def is_shortened(address, voter, *, uses):
    """Resume a session on a second stream, and end that one. A sidecar cannot see whether its answer was read."""
    stubs = Stubs(address)
    async with stubs.channel, agent(stubs, ttl_ms=600_000) as first:
        async with agent(stubs, first.session) as second:
            if uses:
                await second.send(keep_alive={"id": 1})
                await second.until(lambda: second.acks)
        return await seconds_left_after_detach(voter, first.session) < LONG_S


@pytest.mark.parametrize("name", [releases.LATEST, "now"])
async def test_only_a_used_stream_shortens_its_session(name, tmp_path):
    known = {releases.LATEST: releases.get(releases.LATEST), "now": NOW}
    async with cluster(tmp_path / "c", ["n1"]) as nodes, AsyncExitStack() as stack:
        nodes.with_relays = True
        await start(nodes, known[name])
        voter = nodes.address("n1")
        addresses = [voter]
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values())
        for each, release in known.items():
            running = sidecars.running_relay(f"r{each}", nodes.folder, environment | release.environment)
            relay = await stack.enter_async_context(running)
            await relay.voter()
            addresses.append(relay.address)
        for address in addresses:
            assert not await is_shortened(address, voter, uses=False), address
            assert await is_shortened(address, voter, uses=True), address
