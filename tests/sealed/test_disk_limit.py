"""The smallest voter's disk limits the keys, and neither they nor scheduled backups fill it."""

import asyncio

import grpc
import pytest

from sidecar.cli.app import run
from tests.sealed.cluster import SHRUNK, Cluster, ask, cli, set_fault, status_shows
from tests.sealed.faults import measure_use
from tests.support.stored_keys import WAIT_S, keys_at, metric, written
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

MB = 1_000_000
SMALL = {"disk_reserve_bytes": MB, "snapshot_bytes": 1 << 20}
DISK = 20 * MB
SIZE = 20_000
USED = 'limit_used_ratio{limit="record_disk_bytes"}'
WARNING = "At 100 %, new keys are rejected"
OUTAGE = "Outage: new keys are rejected"
# Backups are due all the time, and each gets another name.
EAGER_BACKUPS = """
from sidecar.server import scheduled_backups as backups
backups.POLL_S = backups.RETRY_S = 1.0
async def is_due(self): return True
backups.ScheduledBackups._is_due = is_due
"""


async def fill(cluster, keys):
    """Store keys until one is rejected for the disk."""
    with pytest.raises(grpc.aio.AioRpcError, match="does not fit the disk"):
        for _ in range(4 * DISK // SIZE):
            await cluster.store(keys, 1, SIZE)


async def expect_rejection(keys):
    with pytest.raises(grpc.aio.AioRpcError, match="Enlarge the smallest voter's"):
        await keys.begin("rejected")


@pytest.mark.gate
async def test_full_disk_is_an_outage_until_it_grows(tmp_path):
    async with Cluster(tmp_path, 1, **SMALL) as cluster:
        (node,) = cluster.nodes
        set_fault(node, "disk", DISK)
        await cluster.start()
        async with keys_at(node) as keys:
            await cluster.store(keys, 1)
            assert "new keys are rejected" not in await cli(node, "status")
            while metric(node, USED) < 0.82:
                await cluster.store(keys, 5, SIZE)
            assert OUTAGE not in await status_shows(node, WARNING)
            assert metric(node, "new_keys_rejected") == 0

            await fill(cluster, keys)
            await status_shows(node, OUTAGE)
            assert metric(node, "new_keys_rejected") == 1
            assert OUTAGE in await cli(node, "status", "-o", "wide")
            assert await asyncio.to_thread(run, ["status", "--all", "--address", node.address]) == 1
            await cluster.check()
            await written(node)
            # A catch-up would need the space for a second database.
            assert measure_use(node.settings["data_dir"]) + metric(node, "sealed_bytes") < DISK
            assert node.get("readyz")[0] == 200
            await expect_rejection(keys)

            set_fault(node, "disk", 2 * DISK)
            await eventually(lambda: metric(node, "new_keys_rejected") == 0, WAIT_S)
            await cluster.store(keys, 10, SIZE)
            assert "new keys are rejected" not in await cli(node, "status")


async def test_shrunken_disk_evicts_nothing(tmp_path):
    async with Cluster(tmp_path, 1, **SMALL) as cluster:
        (node,) = cluster.nodes
        await cluster.start()
        async with keys_at(node) as keys:
            for _ in range(40):
                await cluster.store(keys, 10, SIZE)
            set_fault(node, "disk", DISK)
            await status_shows(node, OUTAGE)
            await expect_rejection(keys)
        node.kill()
        await cluster.start()
        await cluster.check()


async def test_capacity_follows_smallest_voter_while_absent(tmp_path):
    async with Cluster(tmp_path, **SMALL) as cluster:
        first, second, small = cluster.nodes
        set_fault(small, "disk", DISK)
        await cluster.start()
        await cluster.lead(first)
        async with keys_at(second) as keys:
            await cluster.store(keys, 50, SIZE)
            await eventually(lambda: metric(first, USED) > 0.1, WAIT_S)
            await written(small)
            await ask(small, "TakeSnapshot")
            small.kill()
            await fill(cluster, keys)
            capacity = len(cluster.acknowledged)

            # After their restarts, no node remembers a report of the absent one.
            for node in (second, first):
                node.kill()
                node.start()
                await node.ready()
            for node in (second, first):
                await cluster.lead(node)
                await status_shows(node, OUTAGE)
                await expect_rejection(keys)

            await cluster.start()
            assert "replaced by the leader's snapshot" in small.log.read_text()
            await cluster.check()
            await expect_rejection(keys)
            set_fault(small, "disk", 2 * DISK)
            await eventually(lambda: metric(second, "new_keys_rejected") == 0, WAIT_S)
            await fill(cluster, keys)
            assert 1.8 * capacity < len(cluster.acknowledged) < 2.4 * capacity


async def test_scheduled_backups_leave_space_for_keys(tmp_path):
    backups = tmp_path / "n1.backups"
    backups.mkdir()
    async with Cluster(tmp_path, 1, SHRUNK + EAGER_BACKUPS, **SMALL, backup_dir=backups, backups_kept=100) as cluster:
        (node,) = cluster.nodes
        set_fault(node, "disk", DISK)
        await cluster.start()
        async with keys_at(node) as keys:
            await cluster.store(keys, 80, SIZE)
            text = await status_shows(node, "put backup_dir on another disk")
            assert "new keys are rejected" not in text and len(list(backups.glob("*.backup"))) > 1
            await cluster.store(keys, 10, SIZE)

            await fill(cluster, keys)
            await written(node)
            assert measure_use(node.settings["data_dir"]) < DISK - SMALL["disk_reserve_bytes"]
            assert node.get("readyz")[0] == 200
        await cluster.check()
        node.log.unlink()  # A failed backup logs a traceback.
