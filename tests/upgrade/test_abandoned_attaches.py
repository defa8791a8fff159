"""Clients rely on this from feature level 3: the end of a resumed stream that was never used shortens no session."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

from chaos.sim import releases
from scripts.relays import relay_environment
from tests.services.api import agent
from tests.services.cluster import Stubs
from tests.support import sidecars
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, cluster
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


@pytest.mark.parametrize("name", [*releases.RELEASES, "now"])
async def test_only_voters_below_level_three_shorten_after_unused_stream(name, tmp_path):
    known = {each: releases.get(each) for each in releases.RELEASES} | {"now": NOW}
    is_old = name in ("0.1.0", "0.2.0")
    async with cluster(tmp_path / "c", ["n1"]) as nodes, AsyncExitStack() as stack:
        nodes.with_relays = True
        await nodes.start("n1", known[name])
        voter = nodes.address("n1")

        async def records_every_detach():
            return name == "0.1.0" or (await nodes.status("n1")).feature_level.level >= 2

        await eventually(records_every_detach, STOP_S)
        assert await is_shortened(voter, voter, uses=False) == is_old
        assert await is_shortened(voter, voter, uses=True)
        if is_old:
            return
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values())
        # A relay of 0.2.0 reports every end of a stream, and may outlive the upgrade of its voters.
        for each in list(known)[1:] if name == "now" else ("0.2.0", "now"):
            running = sidecars.running_relay(f"r{each}", nodes.folder, environment | known[each].environment)
            relay = await stack.enter_async_context(running)
            await relay.voter()
            assert not await is_shortened(relay.address, voter, uses=False), each
            assert await is_shortened(relay.address, voter, uses=True) == (each != "0.2.0"), each
