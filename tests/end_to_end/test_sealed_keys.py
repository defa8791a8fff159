"""Finished keys live on the disks of real nodes: through restarts, catch-ups, damage, backups and restores."""

import shutil
import unicodedata

import grpc
import pytest
import tenure
from tenure.v1 import dedup_pb2

from tests.end_to_end.operating import PATIENT, command
from tests.support.sidecars import all_ready, one, three
from tests.support.stored_keys import WAIT_S, keys_at, metric, names, result_of, started, written
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

KEYS = names(300) + names(300, "müller")
LATER = names(600, "later")
LARGE = 20_000
SHORT_LOG = {"snapshot_entries": 100}


async def take_snapshot(*nodes):
    for node in nodes:
        await command("cluster", "snapshot", "--address", node.address)


def database_of(node):
    (path,) = (node.settings["data_dir"] / "sealed").glob("*.sqlite3")
    return path


def split(nodes):
    """Return the leader, and then the followers."""
    return sorted(nodes, key=lambda node: node.get("readyz")[1]["role"] != "leader")


def flip_bit_in_result(node, key):
    with database_of(node).open("r+b") as file:
        file.seek(file.read().index(result_of(key)))
        file.write(b"s")  # instead of the "r" that starts a result


@pytest.mark.gate
async def test_keys_survive_restart_and_restore(tmp_path):
    node = one(tmp_path)
    async with started([node]):
        async with keys_at(node) as keys:
            await keys.store(KEYS)
            await written(node)
            await take_snapshot(node)
            await keys.store(LATER)
            await written(node)
        node.kill()
        node.start()
        await node.ready()
        async with keys_at(node) as keys:
            apart = unicodedata.normalize("NFD", KEYS[-1])
            assert (await keys.begin(apart)).record.result == result_of(KEYS[-1])
            await keys.expect_stored(KEYS + LATER)
            assert [each.key for each in await keys.list(page_size=77)] == sorted(KEYS + LATER)
        await command("backup", "save", tmp_path / "backup", "--address", node.address)

    assert "1200 records" in (await command("backup", "verify", tmp_path / "backup")).replace(",", "")
    (snapshot,) = (tmp_path / "n1" / "snapshots").glob("*.snapshot")
    for name, source, stored in (("a", tmp_path / "backup", KEYS + LATER), ("b", snapshot, KEYS)):
        (tmp_path / name).mkdir()
        restored = one(tmp_path / name, cluster_id=name)
        await command("backup", "restore", source, **restored.settings)
        async with started([restored]), keys_at(restored) as keys:
            await keys.expect_stored(stored)
            assert metric(restored, "records") == len(stored)


async def test_empty_node_copies_the_rows_while_writes_continue(tmp_path):
    nodes = list(three(tmp_path, **PATIENT, **SHORT_LOG).values())
    async with started(nodes):
        leader, _, new = split(nodes)
        async with keys_at(leader) as keys:
            await keys.store(KEYS, size=5_000)
            await written(*nodes)
            new.kill()
            shutil.rmtree(new.settings["data_dir"])
            new.settings["bootstrap"] = "false"
            new.start()
            await keys.store(LATER)
        await new.ready()
        async with keys_at(new) as keys:
            await keys.expect_stored(KEYS, size=5_000)
            await keys.expect_stored(LATER)
        assert database_of(new).stat().st_size > 600 * 5_000


async def test_absent_voter_catches_up_from_the_log(tmp_path):
    nodes = list(three(tmp_path, **PATIENT, **SHORT_LOG).values())
    async with started(nodes):
        leader, other, absent = split(nodes)
        async with keys_at(leader) as keys:
            await keys.store(KEYS)
            await written(*nodes)
            await take_snapshot(*nodes)
            absent.kill()
            for key in LATER[:300]:
                await keys.store([key])
            await take_snapshot(leader, other)
        # The other follower must have kept the log too.
        await command("cluster", "transfer-leader", other.node, "--address", leader.address)
        absent.start()
        await absent.ready()
        async with keys_at(absent) as keys:
            await keys.expect_stored(KEYS + LATER[:300])
            assert "replaced by the leader's snapshot" not in absent.log.read_text()
            await keys.store(LATER[300:])
        await take_snapshot(other)
        assert metric(other, "log_entries") < 100


@pytest.mark.parametrize("victim", [0, 1], ids=["leader", "follower"])
async def test_damaged_node_answers_nothing_wrong_and_heals(tmp_path, victim):
    nodes = list(three(tmp_path, **PATIENT).values())
    async with started(nodes):
        node = split(nodes)[victim]
        async with keys_at(node) as keys:
            await keys.store(KEYS)
            await written(*nodes)
            await take_snapshot(node)
            damaged = database_of(node)
            flip_bit_in_result(node, KEYS[5])
            await keys.store(LATER, size=LARGE)  # They push the intact page out of SQLite's caches.
            await written(node)
            assert (await keys.get(KEYS[5])).result == result_of(KEYS[5])
            assert "checksum is wrong" in node.log.read_text()
            await keys.expect_stored(KEYS)
            await keys.expect_stored(LATER, size=LARGE)
        await all_ready(nodes)
        await eventually(lambda: not damaged.exists(), WAIT_S)
        assert "Check its disk" in " ".join((await command("status", "--address", node.address)).split())
        assert "empty directory" not in node.log.read_text()


async def test_damaged_single_node_stops_and_stays_stopped(tmp_path):
    node = one(tmp_path)
    async with started([node]):
        async with keys_at(node) as keys:
            await keys.store(KEYS)
        await written(node)
        await take_snapshot(node)
        node.kill()
        flip_bit_in_result(node, KEYS[5])
        node.start()
        assert await node.ended() == 5
        node.start()
        assert await node.ended() == 3
        assert "tenure backup restore" in node.lines()[-1]


async def test_forgotten_and_failed_keys_read_as_before(tmp_path):
    node = one(tmp_path)
    async with started([node]), keys_at(node) as keys:
        await keys.store(KEYS)
        await keys.begin("failed")
        await keys.call("FailRecord", dedup_pb2.FailRecordRequest(key="failed", session_id=keys.session, attempt=1))
        await written(node)
        assert [each.key for each in await keys.list(state=dedup_pb2.RECORD_STATE_FAILED)] == ["failed"]
        assert (await keys.get(KEYS[0])).result == result_of(KEYS[0])

        forget = {"attempt": 1, "resolution": dedup_pb2.RESOLUTION_FORGET, "actor": "ann", "reason": "test"}
        await keys.call("ResolveRecord", dedup_pb2.ResolveRecordRequest(key=KEYS[0], **forget))
        await written(node)
        with pytest.raises(grpc.aio.AioRpcError, match="no record"):
            await keys.get(KEYS[0])
        await take_snapshot(node)
        await eventually(lambda: result_of(KEYS[0]) not in database_of(node).read_bytes(), WAIT_S)
        await keys.store(KEYS[:1])


async def test_restored_cluster_rejects_new_keys_until_it_is_resumed(tmp_path):
    charged = []

    def charge(client, order):
        return client.idempotent(key=str, payload=str)(lambda order: charged.append(order) or f"receipt {order}")(order)

    node = one(tmp_path)
    async with started([node]), tenure.connect(node.address) as client:
        await charge(client, 1)
        await command("backup", "save", tmp_path / "backup", "--address", node.address)
        await charge(client, 2)

    (tmp_path / "new").mkdir()
    node = one(tmp_path / "new", cluster_id="new")
    await command("backup", "restore", tmp_path / "backup", **node.settings)
    async with started([node]), tenure.connect(node.address) as client:
        assert await charge(client, 1) == "receipt 1"
        with pytest.raises(tenure.SwitchedOff, match="restored from a backup") as rejected:
            await charge(client, 2)
        assert rejected.value.retry_delay > 0
        fleet = ("--fleet", "--reason", "test", "--address", node.address)
        assert "keys are rejected" in " ".join((await command("status", "--address", node.address)).split())
        await command("resume", "--id", "restore", *fleet)
        await command("pause", *fleet)
        assert await charge(client, 3) == "receipt 3"
    assert charged == [1, 2, 3]
