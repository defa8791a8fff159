"""Known failure modes of Raft in other products (chaos/FOUND.md), tested with a manual clock."""

from __future__ import annotations

import pytest

from sidecar.consensus.messages import SnapshotChunk
from sidecar.core.kernel.results import SessionsRenewed
from tests.consensus.harness import Cluster
from tests.support.proposing import ProposingCluster


@pytest.mark.gate
@pytest.mark.parametrize(("link_bytes_per_s", "entry_bytes"), [(320 << 10, 40 << 10), (14 << 10, 5 << 10)])
def test_a_big_snapshot_over_a_narrow_link_arrives_once(link_bytes_per_s: int, entry_bytes: int) -> None:
    """Rules out that a big snapshot never arrives, or starts again from nothing.

    Smaller: several megabytes, and then a link on which each chunk takes longer than an election.
    """
    cluster = Cluster(
        3,
        compact_bytes=20 * entry_bytes,
        snapshot_chunk_bytes=16 << 10,
        entry_bytes_max=64 << 10,
        append_bytes_max=128 << 10,
    )
    leader = cluster.leader()
    away = cluster.followers()[0]
    cluster.crash(away.name)
    for number in range(80):
        cluster.propose(bytes([number]) * entry_bytes, leader)
    cluster.run(100)
    assert leader.store.snapshot is not None
    cluster.narrow = {(leader.name, away.name): link_bytes_per_s, (away.name, leader.name): link_bytes_per_s}
    cluster.restart(away.name)
    cluster.log.clear()
    term = leader.raft.term()
    missing = []

    for _ in range(600):
        cluster.run(100, step_ms=20)
        if away.application.restored:
            break
        assert away.node is not None
        status = away.node.status()
        if status.snapshot_missing_bytes:
            missing.append(status.snapshot_missing_bytes)
            assert not status.ready
        cluster.propose(b"written meanwhile", leader)
        assert leader.application.applied[-1] == b"written meanwhile"
    assert away.application.restored == 1
    assert missing == sorted(missing, reverse=True)
    assert sum(len(chunk.data) for chunk in cluster.bodies(SnapshotChunk)) < 2 * leader.store.snapshot.size_bytes
    cluster.narrow.clear()
    cluster.run_until(cluster.converged)
    assert (leader.raft.leads(), leader.raft.term()) == (True, term)


@pytest.mark.gate
def test_a_restart_replays_no_more_than_the_log_that_is_kept() -> None:
    """Rules out that each restart takes longer than the one before. However many entries there have been."""
    cluster = Cluster(1, compact_entries=100)
    host = cluster.leader()
    for number in range(2_000):
        cluster.propose(b"%d" % number, host)
    everything = list(host.application.applied)
    cluster.restart(host.name)
    cluster.leader()
    cluster.run(100)
    assert host.application.applied == everything
    assert len(host.application.indexes) <= 110


def test_long_replay_does_not_block_node() -> None:
    """Rules out that each restart takes longer than the one before; a slow disk or a pause causes one election after
    the other.

    What it applies in one cycle is bounded by size, too, and between two cycles it answers.
    """
    cluster = Cluster(1)
    host = cluster.leader()
    for _ in range(40):
        cluster.propose(bytes(100 << 10), host)
    cluster.restart(host.name)
    cycles = 0
    while len(host.application.applied) < 40:
        before = len(host.application.applied)
        host.cycle()
        cycles += 1
        assert len(host.application.applied) - before <= 3
    assert cycles >= 14


@pytest.mark.gate
def test_stalled_leader_costs_one_election_and_no_lease() -> None:
    """Rules out that a slow disk or a pause causes one election after the other.

    For two seconds, ten times, with work going on at the other nodes.
    """
    cluster = ProposingCluster(3)
    cluster.leader()
    agents = {host: cluster.open_session(host, host.name) for host in cluster.proposing.values()}
    tokens = {host: cluster.acquire(host, session, host.name) for host, session in agents.items()}
    for stall in range(10):
        leader = cluster.lead()
        term = leader.raft.term()
        leader.paused = True
        cluster.run(2_000)
        leader.paused = False
        cluster.run(1_000)
        assert max(host.raft.term() for host in agents) <= term + 1
        for host, session in agents.items():
            cluster.acquire(host, session, f"{host.name}/{stall}")
        for _ in range(5):
            renewals = [host.renew(session) for host, session in agents.items()]
            cluster.run(5_000, step_ms=20)
            assert all(call.result == SessionsRenewed() for call in renewals)
    cluster.run_until(cluster.agree)
    machine = cluster.lead().machine
    for host, session in agents.items():
        held = {lease.name: token for lease, token in machine.session_leases(session)}
        assert held[host.name] == tokens[host]
        assert len(held) == 11
