"""Relays and voters of this release and the previous one work together. Much older ones are told what to do."""

from __future__ import annotations

import pytest

from scripts import releases
from scripts.relays import relay_environment
from tests.support.sidecars import running_relay
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, Load, cluster
from tests.upgrade.test_finish import exchange
from tests.upgrade.test_rolling import check_nothing_is_lost, until_level

pytestmark = pytest.mark.process


def relay_of(nodes, release):
    environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values()) | release.environment
    return running_relay("r1", nodes.folder, environment)


async def until_trouble(relay, text):
    async def is_reported():
        return text in (await relay.readiness())["trouble"]

    await eventually(is_reported, STOP_S, f"the relay reports {text!r}")


@pytest.mark.parametrize("is_relay_old", [pytest.param(False, marks=pytest.mark.gate), True])
async def test_agents_behind_relays_do_not_notice_an_upgrade(is_relay_old, tmp_path):
    old = releases.get(releases.LATEST)
    of_relay = old if is_relay_old else NOW
    async with cluster(tmp_path / "c") as nodes:
        nodes.with_relays = True
        await nodes.start_all(old)
        await until_level(nodes, releases.level_of(old.name))
        load = Load(nodes, [])
        async with relay_of(nodes, of_relay) as relay:
            assert of_relay.version in await relay.get("/metrics")
            try:
                await load.start()
                for release in (old, NOW):
                    await load.add(release, relay.address)
                await load.goes_on()
                for node, release in (("n1", NOW), ("n2", NOW), ("n3", NOW), ("n1", old)):
                    await nodes.stop(node)
                    await nodes.start(node, release)
                    await load.goes_on()
                await relay.stop(STOP_S)
                assert relay.exit_status == 0
                await relay.start()
                await load.goes_on()
                history = await load.finish()
            finally:
                await load.kill()
        await check_nothing_is_lost(nodes, history)


@pytest.mark.parametrize("name", ["0.2.0", "0.7.0"])
async def test_old_relay_is_rejected_with_the_remedy(name, tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        nodes.with_relays = True
        await nodes.start("n1", NOW)
        async with relay_of(nodes, releases.get(name)) as relay:
            await until_trouble(relay, "too old for the voter. What to do: start it with the voters' release")
            assert (await relay.readiness())["voter"] is None


async def test_relay_waits_until_the_cluster_has_an_identity(tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        nodes.with_relays = True
        await nodes.start("n1", releases.get("0.2.0"))
        async with relay_of(nodes, NOW) as relay:
            await until_trouble(relay, "upgrade the cluster: see docs/operate/upgrade.md")
            await exchange(nodes, "n1")
            assert await relay.voter() == nodes.for_relays["n1"]
