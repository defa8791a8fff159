"""Voters are upgraded one by one while agents of both versions work through sidecars without a vote."""

from __future__ import annotations

import pytest

from chaos.checking import check_history
from chaos.sim import releases
from chaos.sim.releases import level_of
from scripts.relays import relay_environment
from tests.support.sidecars import start_relay
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, Load, cluster
from tests.upgrade.test_rolling import every_result_is_there

pytestmark = pytest.mark.process


*OLDER, LATEST = releases.RELEASES


@pytest.mark.parametrize("name", [*OLDER, pytest.param(LATEST, marks=pytest.mark.gate)])
async def test_agents_behind_relays_do_not_notice_an_upgrade(name, tmp_path):
    old = releases.get(name)
    first = level_of(name) == 1
    async with cluster(tmp_path / "c") as nodes:
        nodes.with_relays = True
        await nodes.start_all(old)
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values())
        relay = await start_relay("r1", nodes.folder, environment)
        load = Load(nodes, [])

        async def exchange(node, release):
            await nodes.stop(node)
            await nodes.start(node, release)
            await load.goes_on()

        async def old_voters_are_refused():
            said = await relay.readiness()
            return said["voter"] is None and said["trouble"].count("upgrade it") == 3

        try:
            if first:  # it serves no relays
                await eventually(old_voters_are_refused, STOP_S)
                await exchange("n1", NOW)
                await nodes.lead("n3")
                assert await relay.voter() == nodes.for_relays["n1"]
            await load.start()
            for release in (old, NOW):
                await load.add(release, relay.address)
            await load.goes_on()
            if not first:
                await exchange("n1", NOW)
            await exchange("n2", NOW)
            await exchange("n3", NOW)
            await exchange("n1", old)  # the way back
            if first:
                assert await relay.voter() != nodes.for_relays["n1"]
            await relay.stop(STOP_S)
            assert relay.exit_status == 0
            await relay.start()
            await load.goes_on()
            history = await load.finish()
        finally:
            await load.kill()
            await relay.kill()
        await nodes.agree()
        await every_result_is_there(nodes, history)
    verdict = check_history(history)
    assert verdict.clean, verdict.findings
    assert not verdict.undecided
    assert {(each.outcomes, each.attempts) for each in history.due_times} == {(("succeeded",), 1)}
