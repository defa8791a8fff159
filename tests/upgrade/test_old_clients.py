"""Clients are upgraded last, so the Python client of every release must work with this version's sidecars."""

import re

import pytest

from scripts import releases
from sidecar.core.kernel.levels import LEVEL
from tests.upgrade.cluster import NOW, Load, cluster
from tests.upgrade.fleet import start
from tests.upgrade.test_programs import differences, telling
from tests.upgrade.test_rolling import check_nothing_is_lost, replace, until_level

pytestmark = pytest.mark.process

OLDER = [name for name in releases.RELEASES if name != releases.LATEST]
# From release 0.7.0, the story's job gets two warnings about its catch-up options.
NEW_WARNINGS = re.compile(r"\.jobs\.warnings: \[\], now \['catch_up_max: [^']*', 'misfire_policy: [^']*'\]")


@pytest.mark.parametrize("name", OLDER)
async def test_old_client_gets_the_answers_of_its_own_sidecar(name, tmp_path):
    client = releases.get(name)
    outputs = []
    for sidecar in (client, NOW):
        async with cluster(tmp_path / f"c{len(outputs)}", ["n1"]) as nodes:
            await start(nodes, sidecar)
            async with telling(client, nodes.address("n1"), "client") as output:
                outputs.append(output)
    assert not [each for each in differences(*outputs) if not NEW_WARNINGS.fullmatch(each)]


@pytest.mark.old_release
async def test_agents_of_all_old_releases_survive_a_leader_change(tmp_path):
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(NOW)
        await until_level(nodes, LEVEL)
        load = Load(nodes, [releases.get(name) for name in OLDER])
        try:
            await load.start()
            await replace(nodes, "n1", NOW, load)
            history = await load.finish()
        finally:
            await load.kill()
        await check_nothing_is_lost(nodes, history)
