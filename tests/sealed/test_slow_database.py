"""The database is slow or hangs. The event loop never waits for it, and memory stays bounded."""

import asyncio
import functools
import itertools
import re
import shutil
import sys
from contextlib import AsyncExitStack, suppress

import grpc
import pytest
import tenure
from tenure.v1 import dedup_pb2

from sidecar.core.kernel.field_bounds import TTL_DEFAULT_MS
from tests.sealed.cluster import (
    FAULTS,
    SHORT_LOG,
    SHRUNK,
    Cluster,
    ask,
    cli,
    end_fault,
    fault_file,
    repeatedly,
    set_fault,
    status_shows,
)
from tests.support.sidecars import DEFAULT_TIMING
from tests.support.stored_keys import WAIT_S, keys_at, metric, result_of, written
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

READ_S = 2
UNWRITTEN_MAX = 2 << 20
SMALL_BACKLOG = f"import sidecar.sealed_rows\nsidecar.sealed_rows.UNWRITTEN_BYTES_MAX = {UNWRITTEN_MAX}\n{SHRUNK}"
HUNG = "of its stored keys has not finished"


async def restart_with_empty_memory(cluster):
    """Restart from snapshots, so that each stored key needs a read."""
    await written(*cluster.nodes)
    for node in cluster.nodes:
        await ask(node, "TakeSnapshot")
    for node in cluster.nodes:
        node.kill()
    await cluster.start()
    await cluster.lead(cluster.nodes[0])


@pytest.mark.gate
async def test_event_loop_never_uses_the_database(tmp_path):
    async with Cluster(tmp_path, **SHORT_LOG) as cluster:
        leader, other, follower = cluster.nodes
        await cluster.start()
        await cluster.lead(leader)
        follower.kill()
        async with keys_at(leader) as keys:
            stored = await cluster.store(keys, 120)
            await written(leader, other)
            await cluster.outrun(keys, leader, other)
        await cluster.start()
        assert "replaced by the leader's snapshot" in follower.log.read_text()
        async with keys_at(follower) as keys:
            assert (await keys.get(stored[0])).result == result_of(stored[0])
            assert len(await keys.list()) == len(cluster.acknowledged)
        assert " bytes." in await cli(follower, "backup", "save", tmp_path / "backup")
        await cluster.check()
        await eventually(lambda: metric(follower, "sealed_scrubs_total"), WAIT_S)
        assert [node.node for node in cluster.nodes if fault_file(node, "on-loop").exists()] == []


async def test_read_on_the_event_loop_is_noticed(tmp_path):
    mutant = "from sidecar.consensus.sealed.keeper import Keeper\nKeeper._read = lambda self, state: self.read_now()\n"
    async with Cluster(tmp_path, 1, SHRUNK + mutant) as cluster:
        (node,) = cluster.nodes
        await cluster.start()
        async with keys_at(node) as keys:
            await cluster.store(keys, 1)
            await written(node)
            await cluster.store(keys, 1)
        assert "in read_now" in fault_file(node, "on-loop").read_text()
        end_fault(node, "on-loop")


@pytest.mark.parametrize(("count", "slow"), [(1, 1), (3, 3), (3, 1)], ids=["only voter", "all voters", "first leader"])
async def test_slow_reads_lose_no_session(tmp_path, count, slow):
    async with Cluster(tmp_path, count, FAULTS, **DEFAULT_TIMING) as cluster, AsyncExitStack() as stack:
        await cluster.start()
        async with keys_at(cluster.nodes[0]) as keys:
            stored = await cluster.store(keys, 900)
        await restart_with_empty_memory(cluster)
        leases = []
        for node in cluster.nodes:
            client = await stack.enter_async_context(tenure.connect(node.address))
            leases.append(await stack.enter_async_context(client.lease(node.node)))
        sessions = [await stack.enter_async_context(keys_at(node)) for node in cluster.nodes]
        began_ms = (await sessions[0].begin("clock")).record.begun_ms
        for node in cluster.nodes[:slow]:
            set_fault(node, "slow-reads", READ_S)

        left = itertools.cycle(stored)

        async def repeat(number):
            key = next(left)
            keys = sessions[number % count]
            record = await keys.get(key) if number % 16 == 0 else (await keys.begin(key)).record
            assert record.result == result_of(key)

        async def two_ttls_have_passed():
            (key,) = await cluster.store(sessions[0], 1)
            return (await sessions[0].get(key)).ended_ms > began_ms + 2 * TTL_DEFAULT_MS

        async with AsyncExitStack() as callers:
            for number in range(60):  # Callers with the same pace would share their reads.
                await callers.enter_async_context(repeatedly(functools.partial(repeat, number), number / 60))
            await eventually(two_ttls_have_passed, 2 * WAIT_S, poll_s=0.5)
            reads_s = sum(metric(node, "sealed_read_seconds_sum") for node in cluster.nodes)
            for node in cluster.nodes[:slow]:
                end_fault(node, "slow-reads")
        assert reads_s > 4 * READ_S
        assert [lease.lost for lease in leases] == [None] * count


async def test_leader_with_hung_read_hands_over(tmp_path):
    async with Cluster(tmp_path, **DEFAULT_TIMING) as cluster:
        leader, other, _ = cluster.nodes
        await cluster.start()
        async with keys_at(leader) as keys:
            stored = await cluster.store(keys, 100)
        await restart_with_empty_memory(cluster)
        async with tenure.connect(other.address) as client, client.lease("a") as lease, keys_at(other) as keys:
            set_fault(leader, "hung-reads")
            await keys.expect_stored(stored)
            await eventually(lambda: HUNG in str(leader.get("readyz")[1]), WAIT_S)
            assert leader.get("readyz")[0] == 503
            await eventually(lambda: other.get("readyz")[1]["leader"] in ("n2", "n3"), WAIT_S)
            await status_shows(other, HUNG)
            await eventually(lambda: leader.get("healthz")[0] == 503, WAIT_S)
            await cluster.store(keys, 10)
            assert not lease.lost
        end_fault(leader, "hung-reads")
        await cluster.start()
        await cluster.check()


async def test_hung_lookups_are_bounded_and_end_readiness(tmp_path):
    few = f"{SHRUNK}from sidecar.services import lookups\nlookups.PENDING_MAX = 1\n"
    async with Cluster(tmp_path, 1, few) as cluster:
        (node,) = cluster.nodes
        await cluster.start()
        async with keys_at(node) as keys:
            (key,) = await cluster.store(keys, 1)
        await restart_with_empty_memory(cluster)
        async with keys_at(node) as keys:
            set_fault(node, "hung-reads")
            first = asyncio.create_task(keys.get(key))
            await eventually(lambda: HUNG in str(node.get("readyz")[1]), WAIT_S)
            with pytest.raises(grpc.aio.AioRpcError, match="could not read its stored keys"):
                await keys.stub.GetRecord(dedup_pb2.GetRecordRequest(tenant="default", key=key), timeout=WAIT_S)
            end_fault(node, "hung-reads")
            assert (await first).result == result_of(key)
        await cluster.start()


async def repeat_when_admitted(keys, key):
    """Return a key's result. Like a client, retry when the node is overloaded."""
    results = []

    async def is_admitted():
        with suppress(grpc.aio.AioRpcError):
            results.append((await keys.begin(key)).record.result)
        return results

    await eventually(is_admitted, WAIT_S)
    return results[0]


async def test_hung_writer_rejects_only_new_keys(tmp_path):
    async with Cluster(tmp_path, 1, SMALL_BACKLOG) as cluster:
        (node,) = cluster.nodes
        await cluster.start()
        async with keys_at(node) as keys:
            old = await cluster.store(keys, 10)
            await restart_with_empty_memory(cluster)
            set_fault(node, "hung-writes")
            with pytest.raises(grpc.aio.AioRpcError, match="wait for its slow disk"):
                for _ in range(UNWRITTEN_MAX // 20_000):
                    unwritten = await cluster.store(keys, 1, 20_000)
            assert 0 < metric(node, "sealed_unwritten_bytes") < UNWRITTEN_MAX
            await eventually(lambda: HUNG in str(node.get("readyz")[1]), WAIT_S)
            for key in old:
                assert await repeat_when_admitted(keys, key) == result_of(key)
            await keys.expect_stored(unwritten, 20_000)
            for _ in range(3):  # A retry finds that the key is new.
                with pytest.raises(grpc.aio.AioRpcError, match="wait for its slow disk"):
                    await keys.begin("new")
            end_fault(node, "hung-writes")
            await written(node)
            await cluster.store(keys, 1)
        await cluster.check()


@pytest.mark.parametrize("victim", [0, 2], ids=["leader", "follower"])
async def test_hung_writer_has_bounded_backlog(tmp_path, victim):
    async with Cluster(tmp_path, 3, SMALL_BACKLOG) as cluster:
        node = cluster.nodes[victim]
        await cluster.start()
        await cluster.lead(cluster.nodes[0])
        set_fault(node, "hung-writes")
        async with keys_at(cluster.nodes[1]) as keys:
            for _ in range(4 * UNWRITTEN_MAX // 200_000):
                await cluster.store(keys, 10, 20_000)
                await written(cluster.nodes[1])
        await eventually(lambda: HUNG in str(node.get("readyz")[1]), WAIT_S)
        assert UNWRITTEN_MAX < metric(node, "sealed_unwritten_bytes") < UNWRITTEN_MAX + 300_000
        await eventually(lambda: node.get("readyz")[1]["leader"] not in (None, "", node.node), WAIT_S)
        end_fault(node, "hung-writes")
        await cluster.start()
        await cluster.check()


def read_memory(node):
    with open(f"/proc/{node.process.pid}/status") as status:
        return int(re.search(r"RssAnon:\s*(\d+) kB", status.read())[1]) * 1_024


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
async def test_stuck_copy_costs_the_leader_no_memory(tmp_path):
    async with Cluster(tmp_path, 3, FAULTS, **DEFAULT_TIMING) as cluster:
        leader, _, follower = cluster.nodes
        await cluster.start()
        await cluster.lead(leader)
        async with keys_at(leader) as keys:

            async def store_megabytes(count):
                for _ in range(count):
                    await cluster.store(keys, 4, 250_000)
                await written(leader)
                return read_memory(leader)

            await store_megabytes(20)
            follower.kill()
            shutil.rmtree(follower.settings["data_dir"])
            follower.settings["bootstrap"] = "false"
            set_fault(follower, "hung-writes")
            follower.start()
            await eventually(lambda: "copying the leader's stored keys" in str(follower.get("readyz")[1]), WAIT_S)
            before = await store_megabytes(40)
            assert await store_megabytes(150) < before + 50_000_000
            assert follower.get("readyz")[0] == 503
        end_fault(follower, "hung-writes")
        await cluster.start()
        await cluster.check()
    shutil.rmtree(tmp_path)
