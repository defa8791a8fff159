"""A node is killed at each step of a write, a snapshot, a transfer and the migration, and no key is lost."""

import functools
import re
import shutil

import pytest
from tenure.v1 import dedup_pb2

from sidecar.core.kernel.levels import LEVEL, Feature
from tests.sealed.cluster import FAULTS, SHORT_LOG, SHRUNK, Cluster, ask, end_fault, is_running, killed, set_fault
from tests.support.stored_keys import WAIT_S, keys_at, metric, result_of, written
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

FIRST_WRITE = ["create after", "complete after", "append before", "checkpoint before", "append after"]
SNAPSHOT = ["publish before", "publish after", "compact after", "retain before", "retain after", "purge after"]
COPY = [
    *("receive-chunk after", "create after", "append after", "publish after", "complete before", "complete after"),
    *("switch after", "retain before", "delete before", "delete after"),
]
# The migration leaves the last hundred keys while the key "hold" is running, so it lasts through all restarts.
SLOW_MIGRATION = f"""{SHRUNK}
from sidecar.core.coordination import records
records.SEALED_PER_SLICE = 2
def seal_slice(self, key, seal=records.Records._seal_slice):
    self.schedule_sealing() if len(self._unsealed) <= 100 and self.find("default", "hold") else seal(self, key)
records.Records._seal_slice = seal_slice
"""


NO_SCRUB = "\nfrom sidecar.consensus.sealed import scrub; scrub.Scrub.advance = lambda *_: None"  # It delays deletions.
PATIENT_LEADER = "\nfrom sidecar.consensus.sealed import copies; copies.STALLED_S = 600"
RESTARTED_COPY = "discarded the incoming snapshot"


async def finish(cluster, *, may_restart_copy=False):
    await cluster.check()
    await cluster.scrubbed()
    assert [each for each in cluster.list_damage() if not (may_restart_copy and RESTARTED_COPY in each)] == []
    for node in cluster.nodes:
        assert metric(node, "records") == len(cluster.acknowledged)
        assert len(list((node.folder / node.node / "sealed").glob("*.sqlite3"))) == 1


async def replace_results(cluster, keys, batch):
    """Forget keys and store them with other results, so that the database has removed rows."""
    forget = {"attempt": 1, "resolution": dedup_pb2.RESOLUTION_FORGET, "actor": "ann", "reason": "test"}
    for key in batch:
        await keys.call("ResolveRecord", dedup_pb2.ResolveRecordRequest(key=key, **forget))
    await keys.store(batch, 100)
    cluster.acknowledged |= {key: result_of(key, 100) for key in batch}


@pytest.mark.parametrize("count", [1, 3], ids=["only voter", "leader"])
async def test_kills_in_writes_lose_no_key(tmp_path, count):
    async with Cluster(tmp_path, count) as cluster:
        node = cluster.nodes[0]
        await cluster.start()
        await cluster.lead(node)
        set_fault(node, "kill", FIRST_WRITE[0])
        async with cluster.writing(cluster.nodes[-1]):
            for step in FIRST_WRITE[1:]:
                await killed(node)
                set_fault(node, "kill", step)
                node.start()
            await killed(node)
            await cluster.start()
            await eventually(lambda: metric(node, "sealed_bytes") and cluster.acknowledged, WAIT_S)
            await eventually(lambda: has_sealed_snapshot(node), WAIT_S, poll_s=0.2)

            for step in ("append before", "checkpoint before", "append after"):
                await cluster.lead(node)
                set_fault(node, "kill", step)
                await killed(node)
                # The restart discards the rows beyond the snapshot's.
                set_fault(node, "kill", "discard after")
                node.start()
                await killed(node)
                await cluster.start()
        await finish(cluster)


async def has_sealed_snapshot(node):
    await ask(node, "TakeSnapshot")
    return metric(node, "sealed_scrubs_total")


@pytest.mark.parametrize(
    ("count", "steps"),
    [(1, SNAPSHOT), (3, SNAPSHOT), pytest.param(1, ["purge after"], marks=pytest.mark.gate)],
    ids=["only voter", "leader", "sample"],
)
async def test_kills_in_snapshots_lose_no_key(tmp_path, count, steps):
    async with Cluster(tmp_path, count) as cluster:
        node = cluster.nodes[0]
        await cluster.start()
        async with keys_at(cluster.nodes[-1]) as keys:
            old = await cluster.store(keys, 120)
            await written(node)
            await ask(node, "TakeSnapshot")
            for number, step in enumerate(steps):
                await cluster.lead(node)
                await replace_results(cluster, keys, old[number * 10 :][:10])
                await written(node)
                async with cluster.writing(cluster.nodes[-1]):
                    set_fault(node, "kill", step)
                    await killed(node, functools.partial(ask, node, "TakeSnapshot"))
                    await cluster.start()
        await finish(cluster)


async def test_follower_killed_in_transfers_loses_no_key(tmp_path):
    async with Cluster(tmp_path, **SHORT_LOG) as cluster:
        leader, other, follower = cluster.nodes
        await cluster.start()
        await cluster.lead(leader)
        async with keys_at(leader) as keys:
            old = await cluster.store(keys, 120)
            await written(*cluster.nodes)
            await ask(follower, "TakeSnapshot")
            follower.kill()
            for number, step in enumerate(COPY):
                await replace_results(cluster, keys, old[number * 3 :][:3])
                await cluster.outrun(keys, leader, other)
                # A restart also deletes files, so the last steps wait until the state is replaced.
                set_fault(follower, "kill", step if step in COPY[:7] else f"switch after, {step}")
                follower.start()
                await killed(follower)
            async with cluster.writing(leader):
                await cluster.start()
        await finish(cluster)


@pytest.mark.parametrize("step", ["send-chunk after", "serve-rows after, serve-rows after, read-block after"])
async def test_leader_killed_in_transfer_loses_no_key(tmp_path, step):
    async with Cluster(tmp_path, **SHORT_LOG) as cluster:
        leader, other, follower = cluster.nodes
        await cluster.start()
        await cluster.lead(leader)
        async with keys_at(other) as keys:
            old = await cluster.store(keys, 200)
            await written(*cluster.nodes)
            follower.kill()
            await cluster.outrun(keys, leader)
            # The next leader's snapshot lacks rows that the follower has copied by then.
            await replace_results(cluster, keys, old[:10])
            await cluster.outrun(keys, other)
            await cluster.lead(leader)
            set_fault(leader, "kill", step)
            follower.start()
            await killed(leader)
            await cluster.store(keys, 10)  # This needs the follower.
            assert "replaced by the leader's snapshot" in follower.log.read_text() and not is_running(leader)
        await cluster.start()
        await finish(cluster, may_restart_copy=True)  # The next leader may have deleted the removals too.


async def test_copy_survives_removals_and_newer_snapshots(tmp_path):
    async with Cluster(tmp_path, 3, FAULTS + NO_SCRUB + PATIENT_LEADER, **SHORT_LOG) as cluster:
        leader, other, follower = cluster.nodes
        await cluster.start()
        await cluster.lead(leader)
        async with keys_at(leader) as keys:
            old = await cluster.store(keys, 50)
            await written(*cluster.nodes)
            await cluster.outrun(keys, leader, other)
            follower.kill()
            shutil.rmtree(follower.settings["data_dir"])
            follower.settings["bootstrap"] = "false"
            set_fault(follower, "hung-writes")
            follower.start()
            await eventually(lambda: re.search("at number [1-9]", str(follower.get("readyz")[1])), WAIT_S)
            await replace_results(cluster, keys, old[:10])
            for _ in range(2):  # The second write would have deleted the removals.
                await written(leader)
                await cluster.outrun(keys, leader, other)
        end_fault(follower, "hung-writes")
        await cluster.start()
        await cluster.check()
        assert cluster.list_damage() == [] and "replaced by the leader's snapshot" in follower.log.read_text()


@pytest.mark.parametrize("count", [1, 3], ids=["only voter", "leader"])
async def test_kills_in_migration_lose_no_key(tmp_path, count):
    async with Cluster(tmp_path, count, SLOW_MIGRATION, feature_level_max=Feature.SEALED_ROWS - 1) as cluster:
        node = cluster.nodes[0]
        await cluster.start(seals=False)
        async with keys_at(cluster.nodes[-1]) as keys:
            await keys.begin("hold")
            await cluster.store(keys, 250)
            before = await keys.list(prefix="batch0-")
            for each in cluster.nodes:
                each.kill()
                each.settings["feature_level_max"] = None
            await cluster.start(seals=False)
            await cluster.lead(node)

            async with cluster.writing(cluster.nodes[-1]):
                set_fault(node, "kill", "slice after, slice after")
                await killed(
                    node, functools.partial(ask, node, "RaiseFeatureLevel", level=LEVEL, actor="ann", reason="test")
                )
                for step in ("complete after", "append after", "publish after", "retain before", "checkpoint before"):
                    set_fault(node, "kill", step)
                    node.start()
                    await killed(node, functools.partial(ask, node, "TakeSnapshot"))
                await cluster.start()
            assert 0 < metric(node, "sealed_rows") <= len(cluster.acknowledged) - 100
            assert await keys.list(prefix="batch0-") == before

            done = dedup_pb2.CompleteRecordRequest(key="hold", session_id=keys.session, attempt=1, result=b"done")
            await keys.call("CompleteRecord", done)
            cluster.acknowledged["hold"] = b"done"
            await eventually(lambda: metric(node, "sealed_rows") == len(cluster.acknowledged), WAIT_S, poll_s=0.2)
            assert await keys.list(prefix="batch0-") == before
        await finish(cluster)
