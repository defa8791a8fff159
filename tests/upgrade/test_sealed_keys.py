"""Keys that release 0.10.0 has stored move to the database, each with its result and its expiry."""

import shutil

import grpc
import pytest
from tenure.v1 import dedup_pb2

from scripts import releases
from sidecar.core.kernel.levels import Feature
from sidecar.dev.processes import base_environment
from tests.end_to_end.operating import command
from tests.sealed.cluster import FAULTS, Cluster, ask, cli, set_fault, status_shows
from tests.support.sidecars import DEFAULT_TIMING
from tests.support.stored_keys import WAIT_S, keys_at, metric, written
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

OLD = "0.10.0"
MB = 1_000_000
HOUR_MS = 3_600_000
FINISH = ("cluster", "upgrade", "--finish", "--reason", "test")


async def restart(node, release=""):
    """Stop a node gracefully if it runs, and start it with a release or this version."""
    if node.process:
        node.terminate()
        assert await node.ended() == 0
    node.use_prelude("" if release else FAULTS)
    node.start(environment=base_environment() | releases.get(release).environment if release else None)


async def start_old(cluster):
    for node in cluster.nodes:
        await restart(node, OLD)
    await cluster.start(seals=False)
    await reaches_level(cluster, releases.level_of(OLD))
    assert {(await ask(node, "GetStatus")).version for node in cluster.nodes} == {OLD}


async def roll(cluster, release=""):
    for node in cluster.nodes:
        await restart(node, release)
        await cluster.start(seals=False)


async def reaches_level(cluster, level):
    async def is_reached():
        return {(await ask(node, "GetStatus")).feature_level.level for node in cluster.nodes} == {level}

    await eventually(is_reached, WAIT_S, poll_s=0.1)


async def store_other_states(keys):
    for key in ("running", "failed", "retryable"):
        await keys.begin(key, fingerprint=b"input")
    for key in ("failed", "retryable"):
        failure = {"key": key, "session_id": keys.session, "attempt": 1, "error": "no", "retryable": key != "failed"}
        await keys.call("FailRecord", dedup_pb2.FailRecordRequest(**failure))


async def fill(cluster, keys, size):
    with pytest.raises(grpc.aio.AioRpcError, match="no room for"):
        for hours in range(1, 1_000):
            await cluster.store(keys, 1, size, retention_ms=hours * HOUR_MS + hours)


async def list_records(node):
    async with keys_at(node) as keys:
        return await keys.list(page_size=1_000)


@pytest.mark.parametrize(
    ("limit", "value", "size"), [("limits_records_max", 300, 0), ("limits_record_bytes_max", 2 * MB, 6_000)]
)
async def test_full_store_upgrades_under_load(tmp_path, limit, value, size):
    settings = DEFAULT_TIMING | {"drain_timeout_ms": 100, "snapshot_entries": 100, limit: value}
    async with Cluster(tmp_path, **settings) as cluster:
        first, _, last = cluster.nodes
        await start_old(cluster)
        async with keys_at(first) as keys:
            await store_other_states(keys)
            await cluster.store(keys, 220, size)
            await fill(cluster, keys, size)
        before = await list_records(first)

        async with cluster.repeating(first), cluster.repeating(last):
            await roll(cluster)
            # Nothing has changed yet, so the old release starts from this version's snapshots.
            for node in cluster.nodes:
                await ask(node, "TakeSnapshot")
            assert not list(tmp_path.glob("n?/sealed"))
            await roll(cluster, OLD)
            assert await list_records(last) == before

            # The operator's limit still applies after the upgrade.
            await roll(cluster)
            await eventually(lambda: finish(first), WAIT_S)
            await written(*cluster.nodes)
            await eventually(lambda: metric(first, "sealed_rows") == len(cluster.acknowledged) + 1, WAIT_S)
            async with keys_at(first) as keys:
                with pytest.raises(grpc.aio.AioRpcError, match="no room for"):
                    await cluster.store(keys, 1, size)

            for node in cluster.nodes:
                node.settings[limit] = None
            await roll(cluster)
        for node in cluster.nodes:
            assert await list_records(node) == before
        async with keys_at(first) as keys:
            await cluster.store(keys, 100, size)
        await cluster.check()


async def finish(node):
    await cli(node, *FINISH)
    return (await ask(node, "GetStatus")).feature_level.level >= Feature.SEALED_ROWS


async def test_new_keys_are_stored_throughout_the_upgrade(tmp_path):
    async with Cluster(tmp_path, **DEFAULT_TIMING | {"drain_timeout_ms": 100, "upgrade_after_ms": 0}) as cluster:
        first, _, last = cluster.nodes
        await start_old(cluster)
        async with keys_at(first) as keys:
            await cluster.store(keys, 300)
        async with cluster.writing(first), cluster.writing(last), cluster.repeating(last):
            await roll(cluster)
            await cluster.start()
            stored = len(cluster.acknowledged)
            await eventually(lambda: metric(first, "sealed_rows") > stored + 50, WAIT_S, poll_s=0.2)
        await eventually(lambda: metric(first, "sealed_rows") == len(cluster.acknowledged), WAIT_S)
        await cluster.check()


async def test_level_waits_until_the_keys_fit_each_disk(tmp_path):
    settings = {"drain_timeout_ms": 100, "upgrade_after_ms": 0, "disk_reserve_bytes": MB, "snapshot_bytes": 1 << 20}
    async with Cluster(tmp_path, **settings) as cluster:
        first, small, _ = cluster.nodes
        await start_old(cluster)
        async with keys_at(first) as keys:
            for _ in range(20):
                await cluster.store(keys, 10, 50_000)
        set_fault(small, "disk", 40 * MB)
        await roll(cluster)

        for leader in cluster.nodes:
            await cluster.lead(leader)
            assert "#enlarge-a-volume" in await status_shows(first, "the disk of n2 has capacity for")
            assert "the disk of n2 has capacity for" in await cli(leader, *FINISH)
        await reaches_level(cluster, releases.level_of(OLD))
        assert not list(tmp_path.glob("n?/sealed"))

        set_fault(small, "disk", 80 * MB)
        await cluster.start()
        await eventually(lambda: metric(small, "sealed_rows") == len(cluster.acknowledged), WAIT_S)
        async with keys_at(first) as keys:
            await cluster.store(keys, 10, 20_000)
        await cluster.check()


async def test_old_backup_restores_and_is_sealed(tmp_path):
    async with Cluster(tmp_path, 1) as old:
        (node,) = old.nodes
        await start_old(old)
        async with keys_at(node) as keys:
            await old.store(keys, 250, retention_ms=HOUR_MS)
        before = await list_records(node)
        await command("backup", "save", tmp_path / "backup", "--address", node.address)
    shutil.rmtree(tmp_path / "n1")

    async with Cluster(tmp_path, cluster_id="new") as new:
        new.acknowledged = old.acknowledged
        for node in new.nodes:
            await command("backup", "restore", tmp_path / "backup", **node.settings)
        await new.start()
        await eventually(lambda: metric(node, "sealed_rows") == len(before), WAIT_S)
        await new.scrubbed()
        assert await list_records(node) == before
        await new.check()
