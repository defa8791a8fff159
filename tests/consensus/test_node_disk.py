"""The node on its real stores: SQLite and files, restarts, compaction, a snapshot that travels."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import uvloop

from sidecar.consensus import log_store
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import StoreIdentity
from sidecar.consensus.snapshots import FileSnapshotStore
from sidecar.tls import issue
from sidecar.tls.contexts import PeerContexts, peer_contexts
from tests.consensus.harness import COMPARE, Cluster
from tests.consensus.real_nodes import NAMES, cluster, commit, payloads, start_all
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def few_entries_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_store, "LOADED_BYTES_MAX", 200)


def put_on_disk(cluster: Cluster, name: str, folder: Path) -> None:
    """The host's next life has its stores in ``folder``."""
    host: Any = cluster[name]
    identity = StoreIdentity("test", name)
    host.store = SqliteLogStore(folder / name, identity)
    host.snapshots = FileSnapshotStore(folder / name, identity)


def end(cluster: Cluster, name: str) -> None:
    host = cluster[name]
    host.node = None
    host.store.close()
    for other in cluster.names:
        if other != name:
            cluster.disconnect(name, other)


def test_state_survives_restart_compaction_and_snapshot_transfer(tmp_path: Path) -> None:
    cluster = Cluster(3, boot=False, compact_entries=30, snapshot_chunk_bytes=64)
    for name in cluster.names:
        put_on_disk(cluster, name, tmp_path)
        cluster[name].boot()
    cluster.connect_all()
    leader = cluster.leader()
    away = cluster.followers()[0]
    cluster.propose(b"first")
    end(cluster, away.name)
    for number in range(80):
        cluster.propose(b"%d" % number)
    put_on_disk(cluster, away.name, tmp_path)
    away.boot()
    cluster.connect_all()
    cluster.run_until(cluster.converged)
    assert away.application.restored == 1
    expected = list(leader.application.applied)

    for name in cluster.names:
        end(cluster, name)
    for name in cluster.names:
        put_on_disk(cluster, name, tmp_path)
        cluster[name].boot()
        assert cluster[name].application.restored == 1
        assert cluster[name].raft.is_voter()
    cluster.connect_all()
    cluster.leader()
    cluster.run_until(cluster.converged)
    assert cluster["n1"].application.applied == expected
    for name in cluster.names:
        end(cluster, name)


def test_log_is_read_from_disk_only_for_a_node_that_is_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    read_entry = mock.create_autospec(SqliteLogStore._read_entry, side_effect=SqliteLogStore._read_entry)
    monkeypatch.setattr(SqliteLogStore, "_read_entry", read_entry)
    cluster = Cluster(3, boot=False)
    for name in cluster.names:
        put_on_disk(cluster, name, tmp_path)
        cluster[name].boot()
    cluster.connect_all()
    cluster.propose(b"first")
    away = cluster.followers()[0]
    end(cluster, away.name)
    for number in range(30):
        cluster.propose(b"%d" % number)
    cluster.run(500)
    assert not read_entry.called

    put_on_disk(cluster, away.name, tmp_path)
    away.boot()
    cluster.connect_all()
    cluster.run_until(cluster.converged)
    assert len(away.application.applied) == 31
    assert read_entry.called
    for name in cluster.names:
        end(cluster, name)


def held(folder: Path, name: str) -> list[bytes]:
    """Return the state of an isolated node that starts on a copy of this data directory."""
    identity = StoreIdentity("test", name)
    store = SqliteLogStore(folder / name, identity)
    meta = store.snapshot
    assert meta is not None and store.entry(0).index <= meta.index
    state = msgspec.msgpack.decode(FileSnapshotStore(folder / name, identity).read(meta), type=list[bytes])
    log = store.entries(meta.index + 1 - store.entry(0).index, len(store))
    store.close()
    return state + [entry.command[1:] for entry in log if entry.command[1:]]


def test_data_directory_is_consistent_throughout_repair(tmp_path: Path) -> None:
    """A copy after each cycle: what a crash would leave. It holds the old state or the right one."""
    cluster = Cluster(3, boot=False, snapshot_chunk_bytes=64)
    for name in cluster.names:
        put_on_disk(cluster, name, tmp_path)
        cluster[name].boot()
    cluster.connect_all()
    for number in range(20):
        cluster.propose(b"%d" % number)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    follower.application.applied[3] = b"damaged"
    assert follower.node is not None
    follower.hold_background = True
    cluster.propose(COMPARE)
    cluster.propose(b"after")
    follower.node.take_snapshot(lambda *_: None)  # newer than the entry of the comparison
    cluster.run(5)
    follower.hold_background = False

    found: list[list[bytes]] = []
    cycle = follower.cycle

    def cycle_and_copy() -> None:
        cycle()
        copy = tmp_path / f"copy{len(found)}"
        shutil.copytree(tmp_path / follower.name, copy / follower.name)
        found.append(held(copy, follower.name) if follower.store.snapshot else [b"damaged"])

    follower.cycle = cycle_and_copy  # type: ignore[method-assign]
    cluster.run_until(lambda: follower.application.restored == 1 and cluster.converged())
    assert follower.node.status().ready
    right = leader.application.applied
    cycles_until_right = found.index(right)
    assert cycles_until_right > 0 and set(map(tuple, found[cycles_until_right:])) == {tuple(right)}
    assert all(b"damaged" in state for state in found[:cycles_until_right])
    for name in cluster.names:
        end(cluster, name)


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> dict[str, PeerContexts]:
    folder = tmp_path_factory.mktemp("certs")
    issue.write_development_certificates(folder, NAMES, "cluster-a")
    return {
        name: peer_contexts(
            folder / f"{name}.pem", folder / f"{name}.key", folder / "ca.pem", cluster_id="cluster-a", node_id=name
        )
        for name in NAMES
    }


@pytest.mark.slow
@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_real_cluster_survives_restarts_and_lost_disk(
    tmp_path: Path, tls: dict[str, PeerContexts], factory: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, tls) as members:
            await commit(members, payloads("first", 50))
            for member in members.values():  # a restart of all
                await member.stop()
            await start_all(members)
            await eventually(lambda: all(len(m.application.applied) == 50 for m in members.values()), 20)

            await commit(members, payloads("second", 150))
            await eventually(lambda: all(member.store.snapshot is not None for member in members.values()), 20)
            digests = {member.application.digest() for member in members.values()}
            assert len(digests) == 1

            lost = next(member for member in members.values() if not member.node.is_leader())
            await lost.stop()
            shutil.rmtree(lost.folder)  # the disk is gone: it rejoins with nothing, and gets the snapshot
            ports = {name: member.port for name, member in members.items()}
            await lost.start(ports, bootstrap=False)
            await eventually(lambda: {m.application.digest() for m in members.values()} == digests, 20)
            assert lost.application.restored == 1 and lost.store.snapshot is not None
            assert len(list((lost.folder / "snapshots").iterdir())) == 1
            await commit(members, payloads("third", 5))

    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(scenario())
