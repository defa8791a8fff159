"""The power fails before each sync of a real node, and the files that are left have every acknowledged key."""

import asyncio
import random
import re
import sys
import time

import pytest
from tenure.v1 import dedup_pb2

from sidecar.config.settings import Settings
from sidecar.consensus.ports import StoreIdentity
from sidecar.core.coordination.restored import Restored
from sidecar.dev.processes import base_environment
from sidecar.server import restoring
from tests.end_to_end.operating import PATIENT, command
from tests.sealed.cluster import SHORT_LOG, SHRUNK, Cluster, ask, killed, set_fault
from tests.sealed.power import needs_strace, read_calls, strace, wait_for_end, write_files
from tests.sealed.remains import LOG_WAL, Recording, list_keys
from tests.support.sidecars import ROOT, one
from tests.support.stored_keys import WAIT_S, keys_at, metric, written
from tests.support.waiting import eventually

pytestmark = [pytest.mark.process, needs_strace]

DATABASE = r"data/sealed/\d+\.sqlite3"
STARTED = 3


class Recorder:
    """Gives a node a directory of its own, and records what it does there."""

    def __init__(self, node):
        self.node = node
        self.root = node.folder.resolve() / "disk"
        self.root.mkdir()
        self.trace = node.folder / "trace"
        self.due_s = {}
        node.settings["data_dir"] = self.root / "data"
        traced = f"from tests.sealed import power\npower.restart_traced({str(self.trace)!r})\n"
        node.use_prelude(traced + SHRUNK.replace("install()", f"install({str(node.folder / node.node)!r})"))

    def note_acknowledged(self, keys):
        self.due_s = dict.fromkeys(keys, time.time()) | self.due_s

    async def stop(self):
        self.node.terminate()
        assert await self.node.ended() == 0
        wait_for_end(self.trace, self.node.process.pid)

    def finish(self):
        return Recording(self.root, read_calls(self.trace, self.root), self.node, self.due_s)


def check_syncs(recording, needed):
    """Check that no power loss does harm, and that one does without the syncs of any of the ``needed`` paths."""
    synced = recording.list_synced()
    assert recording.find_loss() == ""
    for pattern in needed:
        assert any(re.fullmatch(pattern, path) for path in synced), pattern
        assert recording.find_loss(removed=pattern), pattern


async def test_only_voter_survives_power_loss_at_each_sync(tmp_path):
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        recorder = Recorder(node)
        await cluster.start()
        async with keys_at(node) as keys:

            async def store(count, **fields):
                recorder.note_acknowledged(await cluster.store(keys, count, 300, **fields))
                await written(node)

            await store(40)
            await keys.store(["forgotten"])
            await keys.store([f"short{number}" for number in range(60)], 300, retention_ms=1_000)
            await written(node)
            await ask(node, "TakeSnapshot")
            forget = {"attempt": 1, "resolution": dedup_pb2.RESOLUTION_FORGET, "actor": "ann", "reason": "test"}
            await keys.call("ResolveRecord", dedup_pb2.ResolveRecordRequest(key="forgotten", **forget))
            await eventually(lambda: metric(node, "records") == 40, WAIT_S)
            await store(10)
            await ask(node, "TakeSnapshot")
            (database,) = recorder.root.glob("data/sealed/*.sqlite3")
            await eventually(lambda: b"result of short" not in database.read_bytes(), WAIT_S, "the purge")
            await store(60)

            # The next start finds a transaction in the WAL, and rows beyond the snapshot's.
            set_fault(node, "kill", "checkpoint before")
            await keys.store(["last"])
            await killed(node)
            wait_for_end(recorder.trace, node.process.pid)
            await cluster.start()
            await store(10)
            await ask(node, "TakeSnapshot")
        await recorder.stop()

    recording = recorder.finish()
    snapshots = ("data/snapshots", r"data/snapshots/.*\.tmp")
    check_syncs(recording, [DATABASE, f"{DATABASE}-wal", "data/sealed", "data", *snapshots, LOG_WAL])
    await start_from_some(recording, tmp_path, cluster.acknowledged)


async def start_from_some(recording, folder, results):
    """Start real nodes from the directories of a few of the power losses during a checkpoint."""
    losses = [each for each in recording.cut_power(chances=[(0.5, 0.5)]) if re.fullmatch(DATABASE, each.before_sync_of)]
    for number, loss in enumerate(random.Random(0).sample(losses, STARTED)):
        write_files(own := folder / f"s{number}", loss.files)
        async with Cluster(own, 1) as cluster:
            (own / "data").rename(own / "n1")
            cluster.acknowledged = {key: results[key] for key in loss.due}
            await cluster.start()
            await cluster.check()


async def test_follower_survives_power_loss_at_each_sync_of_a_copy(tmp_path):
    async with Cluster(tmp_path, **SHORT_LOG, **PATIENT) as cluster:
        leader, other, follower = cluster.nodes
        recorder = Recorder(follower)
        await cluster.start()
        await cluster.lead(leader)
        async with keys_at(leader) as keys:
            await cluster.store(keys, 120)
            await written(*cluster.nodes)
            async with keys_at(follower):
                await ask(follower, "TakeSnapshot")
            await recorder.stop()
            recorder.note_acknowledged(cluster.acknowledged)
            (replaced,) = recorder.root.glob("data/sealed/*.sqlite3")
            await cluster.outrun(keys, leader, other)
            await cluster.start()
            other.kill()  # Each commit now needs the follower's disk.
            for _ in range(2):
                await cluster.store(keys, 5)
                recorder.note_acknowledged(cluster.acknowledged)
            await written(follower)
            await eventually(lambda: not replaced.exists(), WAIT_S)
        await recorder.stop()

    check_syncs(recorder.finish(), [r"data/sealed/2\.sqlite3", "data/snapshots"])


async def test_restore_is_durable_or_can_be_repeated(tmp_path):
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await cluster.start()
        async with keys_at(node) as keys:
            stored = await cluster.store(keys, 120)
        await written(node)
        await command("backup", "save", tmp_path / "backup", "--address", node.address)

    (tmp_path / "new").mkdir()
    recorder = Recorder(one(tmp_path / "new", cluster_id="new"))
    settings = {f"TENURE_{name.upper()}": str(value) for name, value in recorder.node.settings.items()}
    restore = (*strace(recorder.trace), sys.executable, "-m", "sidecar", "backup", "restore", tmp_path / "backup")
    process = await asyncio.create_subprocess_exec(*restore, env=base_environment() | settings, cwd=ROOT)
    assert await process.wait() == 0
    wait_for_end(recorder.trace, process.pid)
    recorder.note_acknowledged(stored)

    recording = recorder.finish()
    check_syncs(recording, [DATABASE, "data/sealed", "data/snapshots", r"\."])

    recorder.due_s["nothing"] = 0  # This includes the syncs before the command has ended.
    settings = Settings(
        node_id="n1", cluster_id="new", peers={"n1": "127.0.0.1:1"}, data_dir=tmp_path / "left" / "data"
    )
    repeated = 0
    for loss in recording.cut_power():
        write_files(tmp_path / "left", loss.files)
        if not restoring.has_data(settings):
            with restoring.open_backup(tmp_path / "backup") as backup:
                restoring.restore(settings, backup, Restored("test", "test", 0))
            repeated += 1
        assert list_keys(settings.data_dir, StoreIdentity("new", "n1")) == set(stored), loss.description
    assert repeated
