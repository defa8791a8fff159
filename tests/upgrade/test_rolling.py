"""A rolling upgrade from the previous release, with a rollback and the raise, while agents of both releases work."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import tenure
from tenure.v1 import cluster_pb2

from chaos.checking import check_history
from chaos.history import History
from scripts import releases
from scripts.releases import Release
from sidecar.core.kernel.levels import LEVEL
from tests.upgrade.cluster import NODES, NOW, STOP_S, Cluster, Load, cluster, results
from tests.upgrade.test_finish import FINISH, command

pytestmark = pytest.mark.process


@pytest.mark.parametrize("going_back", [NODES[:1], NODES], ids=["one", "all"])
async def test_rolling_upgrade_loses_no_lease_and_no_due_time(going_back: tuple[str, ...], tmp_path: Path) -> None:
    old = releases.get(releases.LATEST)
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(old)
        await until_level(nodes, releases.level_of(old.name))
        load = Load(nodes, [old, NOW])
        try:
            await load.start()
            tokens = await read_kept_tokens(nodes)
            for release, replaced in ((NOW, NODES), (old, going_back), (NOW, going_back)):
                for node in replaced:
                    await replace(nodes, node, release, load)
                await nodes.agree()
            await raise_level(nodes, load)
            assert await read_kept_tokens(nodes) == tokens
            history = await load.finish()
        finally:
            await load.kill()
        await check_nothing_is_lost(nodes, history)
    assert len({each.client for each in history.effects}) == 2  # agents of both releases have worked


async def replace(nodes: Cluster, node: str, release: Release, load: Load) -> None:
    """Replace a node while it leads, so that each release leads the other. It then starts from the other's snapshot."""
    await nodes.lead(node)
    async with nodes.asking(node) as stub:
        await stub.TakeSnapshot(cluster_pb2.TakeSnapshotRequest(), timeout=STOP_S)
    await load.goes_on()
    await nodes.stop(node)
    await load.goes_on()
    await nodes.start(node, release)
    await load.goes_on()


async def raise_level(nodes: Cluster, load: Load) -> None:
    """Finish the upgrade under load. Each feature of the new level adds its checks at the two comments."""
    assert {(await nodes.status(node)).feature_level.level for node in NODES} == {releases.level_of(releases.LATEST)}
    # Features of the new level, before the raise: each is rejected with NOT_ENABLED_YET, or ignored.
    with pytest.raises(tenure.InvalidArgument, match="fingerprint has 256 bytes"):
        await use_long_fingerprint(nodes)

    status, output = await command(nodes, *FINISH)
    assert status == 0, output
    await until_level(nodes, LEVEL)

    # Features of the new level, after the raise: each works.
    await use_long_fingerprint(nodes)
    await load.goes_on()


async def use_long_fingerprint(nodes: Cluster) -> None:
    async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:
        await client.begin("long-fingerprint", fingerprint=bytes(256))


async def until_level(nodes: Cluster, level: int) -> None:
    async with asyncio.timeout(STOP_S):
        for sidecar in nodes.sidecars.values():
            await sidecar.until_ready(level)


async def read_kept_tokens(nodes: Cluster) -> list[int]:
    """Return the fencing tokens of the leases that the two agents hold throughout."""
    async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:
        return [(await client.get_lease(f"own/{agent}")).holders[0].token for agent in ("a1", "a2")]


async def check_nothing_is_lost(nodes: Cluster, history: History) -> None:
    """Check the guarantees, that each acknowledged result is stored, and that each due time succeeded exactly once."""
    await nodes.agree()
    acknowledged = {
        each.subject.removeprefix("record/"): each.value for each in history.operations if each.action == "complete"
    }
    assert acknowledged
    assert await results(nodes.address("n1"), list(acknowledged)) == acknowledged
    verdict = check_history(history)
    assert verdict.clean, verdict.findings
    assert not verdict.undecided
    assert {(each.outcomes, each.attempts) for each in history.due_times} == {(("succeeded",), 1)}
