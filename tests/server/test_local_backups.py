"""A backup without a quorum waits for all that its node can apply alone."""

import asyncio
from types import SimpleNamespace

import pytest

from sidecar.consensus.ports import StoreError
from sidecar.services import runtime
from tests.consensus.harness import Cluster


async def start_backup(cluster, host, monkeypatch):
    """Return a task that has begun a backup of ``host``. Its result is the list of the captured payloads."""
    monkeypatch.setattr(runtime.backup, "encode_backup", lambda capture, *_: iter(capture.state.items))
    parts = object.__new__(runtime.Runtime)
    parts.node, parts.clock = host.node, cluster.clock
    parts.settings = SimpleNamespace(cluster_id="c", node_id=host.name)
    parts.proposer = SimpleNamespace(machine=host.application)

    async def collect():
        return [block async for block in parts.backup()]

    task = asyncio.create_task(collect())
    await asyncio.sleep(0)
    return task


def restart_alone(size):
    """Commit three entries, crash all nodes, and start the leader without running a cycle."""
    cluster = Cluster(size)
    host = cluster.leader()
    for payload in (b"a", b"b", b"c"):
        cluster.propose(payload)
    for each in cluster.running():
        cluster.crash(each.name)
    host.boot()
    return cluster, host


# One of three nodes cannot know that its last entry is committed, because only the next write stores that.
@pytest.mark.parametrize(("size", "saved"), [(1, [b"a", b"b", b"c"]), (3, [b"a", b"b"])])
async def test_backup_waits_for_the_log_after_a_crash(size, saved, monkeypatch):
    cluster, host = restart_alone(size)
    monkeypatch.setattr("sidecar.consensus.raft.APPLY_ENTRIES_PER_CYCLE", 1)
    while host.application.applied != saved[:-1]:
        host.cycle()
    task = await start_backup(cluster, host, monkeypatch)
    cluster.run(100)
    assert await task == saved


def test_only_voter_reaches_beyond_its_stored_commit_index():
    _, host = restart_alone(1)
    assert host.node.reachable_index() == host.raft.last_index() > host.raft.commit_index()


async def test_backup_fails_if_the_log_takes_too_long(monkeypatch):
    cluster, host = restart_alone(3)
    task = await start_backup(cluster, host, monkeypatch)
    cluster.clock.now_s += runtime.APPLY_WAIT_S
    with pytest.raises(StoreError, match="still applying its log"):
        await task


@pytest.mark.parametrize("is_complete", [True, False])
async def test_backup_waits_only_for_a_complete_snapshot(is_complete, monkeypatch):
    cluster = Cluster(compact_entries=4, snapshot_chunk_bytes=16)
    leader = cluster.leader()
    cluster.run_until(cluster.converged)
    host = cluster.followers()[0]
    cluster.isolate(host.name)
    for _ in range(10):
        cluster.propose(b"payload")
    leader.node.take_snapshot(lambda *_: None)
    cluster.settle()
    if not is_complete:
        cluster.drop = lambda source, target, envelope: target == host.name and getattr(envelope.body, "offset", 0) > 0
    with monkeypatch.context() as patch:
        patch.setattr(host.node._compaction, "load_incoming", lambda: None)
        cluster.heal()
        cluster.run_until(lambda: host.raft.incoming and (host.raft.incoming.missing_bytes == 0) == is_complete)
        cluster.isolate(host.name)
        task = await start_backup(cluster, host, monkeypatch)
    host.cycle()
    cluster.settle()
    assert len(await task) == (10 if is_complete else 0)
