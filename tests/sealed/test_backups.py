"""A backup holds one moment, whatever happens while its caller reads it."""

import pytest
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, dedup_pb2

from tests.end_to_end.operating import command
from tests.sealed.cluster import SHRUNK, Cluster, ask
from tests.support.stored_keys import WAIT_S, keys_at, metric, result_of, written
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

SIZE = 250_000
FORGET = {"attempt": 1, "resolution": dedup_pb2.RESOLUTION_FORGET, "actor": "ann", "reason": "test"}


async def test_backup_during_changes_is_one_moment(tmp_path):
    async with Cluster(tmp_path, 1, SHRUNK) as cluster:
        (node,) = cluster.nodes
        await cluster.start()
        async with keys_at(node) as keys, node.channel() as channel:
            # The stream's buffers hold only a part of these, so the node reads the last rows after the changes.
            for _ in range(30):
                await cluster.store(keys, 4, SIZE)
            forgotten = await cluster.store(keys, 20)
            await written(node)
            expiring = await cluster.store(keys, 20, retention_ms=5_000)
            await written(node)
            moment = dict(cluster.acknowledged)

            call = cluster_pb2_grpc.ClusterServiceStub(channel).SaveBackup(cluster_pb2.SaveBackupRequest())
            parts = [(await call.read()).data]
            later = await cluster.store(keys, 20)
            for key in forgotten:
                await keys.call("ResolveRecord", dedup_pb2.ResolveRecordRequest(key=key, **FORGET))
            await keys.store(forgotten[:10], 100)
            await eventually(lambda: metric(node, "records") == len(moment) + 20 - 10 - len(expiring), WAIT_S)
            await written(node)
            await ask(node, "TakeSnapshot")
            await cluster.store(keys, 1)
            await written(node)  # The writer has now had its chance to delete the removed rows.
            (database,) = tmp_path.glob("n1/sealed/*.sqlite3")
            assert result_of(forgotten[-1]) in database.read_bytes()

            while part := await call.read():
                parts.append(part.data)
            (tmp_path / "backup").write_bytes(b"".join(parts))
            await eventually(lambda: result_of(forgotten[-1]) not in database.read_bytes(), WAIT_S, poll_s=0.2)

    (tmp_path / "new").mkdir()
    async with Cluster(tmp_path / "new", 1, cluster_id="new") as restored:
        (node,) = restored.nodes
        assert f"{len(moment)} records" in await command("backup", "verify", tmp_path / "backup")
        await command("backup", "restore", tmp_path / "backup", **node.settings)
        await restored.start()
        restored.acknowledged = {key: result for key, result in moment.items() if key not in expiring}
        await restored.check()
        async with keys_at(node) as keys:
            assert await keys.list(prefix=later[0].partition("-")[0]) == []
