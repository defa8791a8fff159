"""Nodes compare their states, and one that differs gets the right one back: a damaged application on real nodes."""

from __future__ import annotations

import random
import weakref
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from chaos.sim.nodes.process import RegisterProcess
from chaos.sim.simulation import simulate
from sidecar.consensus.divergence import digests
from sidecar.consensus.divergence.digests import Digests
from sidecar.consensus.messages import (
    Appended,
    Envelope,
    SnapshotChunk,
    StateDigest,
    StateRequest,
    TimeoutNow,
)
from sidecar.consensus.node import NodeStatus
from sidecar.consensus.raft import APPLY_ENTRIES_PER_CYCLE, APPLY_S_PER_CYCLE
from tests.consensus.harness import COMPARE, CapturedList, Cluster, Host


def filled(size: int = 3, **settings: Any) -> Cluster:
    cluster = Cluster(size, **settings)
    for number in range(20):
        cluster.propose(b"%d" % number)
    return cluster


def compare(cluster: Cluster, number: int = 1) -> None:
    cluster.propose(COMPARE + b" %d" % number)


def damage(host: Host, place: int = 3) -> None:
    host.application.applied[place] = b"damaged in " + host.name.encode()


def status(host: Host) -> NodeStatus:
    assert host.node is not None
    return host.node.status()


def differing(cluster: Cluster) -> list[str]:
    return [host.name for host in cluster.running() if status(host).differs]


def repaired(cluster: Cluster) -> bool:
    return cluster.converged() and not differing(cluster) and all(status(host).ready for host in cluster.running())


def hold_halfway(cluster: Cluster, follower: Host) -> None:
    """Until the leader's state is on its way to the follower; the second half of it does not arrive."""
    cluster.drop = lambda source, target, envelope: (
        isinstance(envelope.body, SnapshotChunk) and envelope.body.offset > 30
    )
    cluster.run_until(lambda: follower.raft.incoming is not None and follower.raft.incoming.received > 30)


def lose_nothing(source: str, target: str, envelope: Envelope) -> bool:
    return False


def cluster_has_applied_all(cluster: Cluster) -> bool:
    return len({host.raft.applied_index() for host in cluster.running()} | {cluster.leader().raft.last_index()}) == 1


def right(cluster: Cluster) -> list[bytes]:
    """Return the proposed commands, in order."""
    host = cluster.leader()
    log = host.store.image.entries
    return [entry.command[1:] for entry in log if entry.command[1:]]


# ---- to notice -------------------------------------------------------------------------------------------------------


def test_matching_states_trigger_no_repair() -> None:
    cluster = filled()
    compare(cluster)
    cluster.run(50)
    assert len(cluster.bodies(StateDigest)) == 6
    assert differing(cluster) == [] and not cluster.bodies(StateRequest)


def test_diverged_node_is_unready_and_reports_why(caplog: pytest.LogCaptureFixture) -> None:
    cluster = filled()
    follower = cluster.followers()[0]
    damage(follower)
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, StateRequest)
    compare(cluster)
    cluster.run(50)
    assert differing(cluster) == [follower.name]
    seen = status(follower)
    assert not seen.ready and seen.reason == seen.differs
    assert "differs from the majority's" in seen.differs
    assert [record.levelname for record in caplog.records if record.message.startswith(seen.differs)] == ["CRITICAL"]


def test_node_that_missed_comparison_is_still_repaired() -> None:
    cluster = filled()
    follower, other = cluster.followers()
    damage(follower)
    cluster.cut(follower.name, other.name)
    compare(cluster)
    cluster.run(50)
    assert differing(cluster) == []  # one against one, and the third may still speak
    cluster.heal()
    cluster.run_until(lambda: repaired(cluster))
    assert follower.application.restored == 1


def test_without_majority_all_nodes_report_and_none_repairs() -> None:
    cluster = filled()
    for host in cluster.followers():
        damage(host)
    before = {host.name: list(host.application.applied) for host in cluster.running()}
    compare(cluster)
    cluster.run(50)
    assert differing(cluster) == cluster.names
    assert all("no majority agrees" in status(host).reason for host in cluster.running())
    cluster.run(5_000)
    assert not cluster.bodies(StateRequest)
    assert {host.name: host.application.applied[:20] for host in cluster.running()} == {
        name: applied[:20] for name, applied in before.items()
    }


def test_two_disagreeing_nodes_wait_limited_time_for_third() -> None:
    cluster = filled()
    leader = cluster.leader()
    away, follower = cluster.followers()
    cluster.crash(away.name)
    damage(follower)
    compare(cluster)
    cluster.run(1_000)
    assert differing(cluster) == []
    cluster.run(int(digests.DIGEST_TIMEOUT_S * 1000))
    assert differing(cluster) == sorted([leader.name, follower.name])


@pytest.mark.parametrize("size", [4, 5])
def test_digest_majority_counts_all_voters(size: int) -> None:
    cluster = filled(size)
    follower, _, *away = cluster.followers()
    for host in away:
        cluster.crash(host.name)
    damage(follower)
    compare(cluster)
    cluster.run(1_000)
    assert not cluster.bodies(StateRequest)


def test_catching_up_node_skips_digest_comparison() -> None:
    cluster = filled()
    follower = cluster.followers()[0]
    cluster.crash(follower.name)
    compare(cluster)
    cluster.log.clear()
    cluster.restart(follower.name)
    cluster.run_until(cluster.converged)
    assert not cluster.sent(StateDigest, follower.name)


# ---- to repair -------------------------------------------------------------------------------------------------------


def test_diverged_follower_is_repaired_and_keeps_its_log() -> None:
    cluster = filled()
    follower = cluster.followers()[0]
    damage(follower)
    compare(cluster)
    for number in range(20, 30):  # while it is being repaired
        cluster.propose(b"%d" % number)
    cluster.run_until(lambda: repaired(cluster))
    assert follower.application.applied == right(cluster)
    assert follower.application.restored == 1
    assert not [body for body in cluster.bodies(Appended) if not body.accepted]  # its log was never in doubt


def test_slow_entries_are_applied_in_separate_cycles(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled()
    application = cluster.leader().application
    apply = application.apply
    applied_by_cycle = [0]

    def apply_slowly(index: int, payload: bytes) -> None:
        apply(index, payload)
        applied_by_cycle[-1] += 1
        cluster.clock.now_s += APPLY_S_PER_CYCLE

    monkeypatch.setattr(application, "apply", apply_slowly)
    monkeypatch.setattr(application, "settle", lambda: applied_by_cycle.append(0))
    cluster.drop = lambda *frame: True  # so that the entries commit together
    application.to_propose.extend((b"a", b"b", b"c"))
    cluster.run_until(lambda: not application.to_propose)
    cluster.drop = lose_nothing
    cluster.run_until(lambda: sum(applied_by_cycle) == 3)
    assert max(applied_by_cycle) == 1


@pytest.mark.gate
def test_replay_after_repair_notifies_no_waiters() -> None:
    cluster, follower, _, _ = wants_a_state()
    cluster.leader().application.to_propose.extend(b"%d" % number for number in range(APPLY_ENTRIES_PER_CYCLE + 50))
    cluster.run_until(lambda: not cluster.leader().application.to_propose and cluster_has_applied_all(cluster))
    application = follower.application
    before = len(application.applied)
    heard = []
    application.settle = lambda: heard.append(len(application.applied))  # type: ignore[method-assign]
    cluster.drop = lose_nothing
    cluster.run_until(lambda: repaired(cluster))
    assert application.restored == 1 and set(heard) == {before}


def test_diverged_leader_transfers_leadership_before_repair() -> None:
    cluster = filled()
    leader = cluster.leader()
    damage(leader)
    compare(cluster)
    cluster.run_until(lambda: repaired(cluster))
    assert leader.application.restored == 1
    assert cluster.leader() is not leader
    assert not cluster.sent(SnapshotChunk, leader.name)
    assert leader.application.applied == right(cluster)


def test_partitioned_node_is_repaired_later() -> None:
    cluster, follower, _, _ = wants_a_state()
    cluster.isolate(follower.name)
    cluster.run(int(digests.SETTLED_AFTER_S * 1000) + 1_000, step_ms=50)
    cluster.drop = lose_nothing
    cluster.heal()
    cluster.run_until(lambda: repaired(cluster))
    assert follower.application.restored == 1


@pytest.mark.gate
@pytest.mark.parametrize("away", [False, True])
def test_captured_state_is_freed_when_no_longer_needed(away: bool) -> None:
    cluster = filled()
    leader = cluster.leader()
    follower = cluster.followers()[0]
    if away:
        cluster.crash(follower.name)
    pictures: weakref.WeakSet[CapturedList] = weakref.WeakSet()
    capture = leader.application.capture

    def note() -> CapturedList:
        picture = capture()
        pictures.add(picture)
        return picture

    leader.application.capture = note  # type: ignore[method-assign]
    compare(cluster)
    cluster.run(100)
    assert len(pictures) == away
    cluster.run(int(digests.SETTLED_AFTER_S * 1000), step_ms=50)
    assert not pictures


def test_two_diverged_nodes_of_five_are_repaired() -> None:
    cluster = filled(5)
    wrong = [cluster.leader(), cluster.followers()[0]]
    for host in wrong:
        damage(host)
    compare(cluster)
    cluster.run_until(lambda: repaired(cluster))
    assert [host.application.restored for host in wrong] == [1, 1]


@pytest.mark.parametrize("which", [0, -1])
def test_diverged_leader_transfers_to_healthy_node(which: int) -> None:
    cluster = filled(5)
    leader = cluster.leader()
    also_wrong = cluster.followers()[which]
    damage(leader)
    damage(also_wrong)
    compare(cluster)
    cluster.run_until(lambda: any(host.raft.leads() for host in cluster.running() if host is not leader))
    assert not also_wrong.raft.leads()


def test_chunked_repair_survives_lost_connection() -> None:
    cluster = filled(snapshot_chunk_bytes=7)
    leader = cluster.leader()
    follower = cluster.followers()[0]
    damage(follower)
    compare(cluster)
    hold_halfway(cluster, follower)
    cluster.disconnect(leader.name, follower.name, reset=False)
    cluster.drop = lose_nothing
    cluster.connect_all()
    cluster.propose(b"meanwhile")
    cluster.run_until(lambda: repaired(cluster))
    assert follower.application.restored == 1


# ---- to be misused by nothing ----------------------------------------------------------------------------------------


def wants_a_state() -> tuple[Cluster, Host, int, int]:
    """A follower that has asked for the state, and is sent none. Also the entry that it asked for."""
    cluster = filled()
    follower = cluster.followers()[0]
    damage(follower)
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, StateRequest)
    compare(cluster)
    cluster.run_until(lambda: follower.raft.wanted_state is not None)
    assert follower.raft.wanted_state is not None
    return cluster, follower, *follower.raft.wanted_state


def chunk_of(cluster: Cluster, index: int, term: int, payload: list[bytes]) -> SnapshotChunk:
    """A whole snapshot in one piece, valid in itself."""
    snapshots = cluster["n1"].snapshots
    meta = snapshots.write(index, term, term, [msgspec.msgpack.encode(payload)])
    return SnapshotChunk(index, term, term, meta.size_bytes, meta.checksum, 0, snapshots.files[meta.file])


@pytest.mark.parametrize("offset", [-5, -1, 1])
def test_repair_snapshot_with_wrong_index_is_ignored(offset: int) -> None:
    cluster, follower, index, term = wants_a_state()
    cluster.propose(b"one more")
    before = list(follower.application.applied)
    chunk = chunk_of(cluster, index + offset, term, [b"of another moment"])
    follower.inject(cluster.leader().name, chunk, term=follower.raft.term())
    cluster.run(50)
    assert follower.application.applied == before and follower.application.restored == 0


def test_repair_snapshot_with_wrong_term_is_ignored() -> None:
    cluster, follower, index, term = wants_a_state()
    before = list(follower.application.applied)
    assert term == follower.raft.term() > 0
    chunk = chunk_of(cluster, index, term - 1, [b"of another term"])
    follower.inject(cluster.leader().name, chunk, term=follower.raft.term())
    cluster.run(50)
    assert follower.application.applied == before and follower.application.restored == 0


def test_unrequested_state_is_ignored() -> None:
    cluster = filled()
    compare(cluster)
    follower = cluster.followers()[0]
    index = follower.raft.applied_index()
    chunk = chunk_of(cluster, index, follower.raft.term(), [b"not asked for"])
    follower.inject(cluster.leader().name, chunk, term=follower.raft.term())
    cluster.run(50)
    assert follower.application.restored == 0 and cluster.converged()


def test_a_state_without_the_right_digest_leaves_the_node_unready() -> None:
    """A second damage, on the way or on the sender: the node has nothing better, but it does not trust it either."""
    cluster, follower, index, term = wants_a_state()
    chunk = chunk_of(cluster, index, term, [b"damaged again"])
    follower.inject(cluster.leader().name, chunk, term=follower.raft.term())
    cluster.run(50)
    assert follower.application.restored == 1
    assert not status(follower).ready and status(follower).differs
    cluster.drop = lose_nothing
    cluster.run_until(lambda: repaired(cluster))
    assert follower.application.applied == right(cluster)


@pytest.mark.parametrize(("later", "digest"), [(0, "another"), (1, "")])
def test_leader_sends_only_state_with_agreed_digest(later: int, digest: str) -> None:
    """It may have another digest itself, or none of that entry."""
    cluster, follower, index, _ = wants_a_state()
    own = next(message.digest for message in cluster.bodies(StateDigest, follower.name) if message.index == index)
    leader = cluster.leader()
    leader.inject(follower.name, StateRequest(index + later, digest or own), term=leader.raft.term())
    cluster.run(500)
    assert not cluster.bodies(SnapshotChunk)
    leader.inject(follower.name, StateRequest(index, own), term=leader.raft.term())
    cluster.run(500)
    assert cluster.bodies(SnapshotChunk, follower.name)


def test_repair_attempts_are_limited() -> None:
    cluster = filled()
    leader = cluster.leader()
    follower = cluster.followers()[0]
    write = leader.snapshots.write
    leader.snapshots.write = lambda index, term, previous, _: (  # type: ignore[assignment,method-assign]
        write(index, term, previous, [msgspec.msgpack.encode([b"damaged"])])
    )
    damage(follower)
    compare(cluster)
    cluster.run(60_000, step_ms=50)
    assert follower.application.restored == digests.REPAIRS_MAX and not status(follower).ready
    leader.snapshots.write = write  # type: ignore[method-assign]
    compare(cluster, 2)
    cluster.run_until(lambda: repaired(cluster))
    assert follower.application.applied == right(cluster)


def test_diverged_leader_sends_no_snapshot() -> None:
    cluster = filled(compact_entries=10)
    leader = cluster.leader()
    damage(leader)
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, TimeoutNow)  # it cannot hand over
    compare(cluster)
    cluster.run_until(lambda: leader.raft.state_is_wrong)
    lost = cluster.followers()[0]
    cluster.lose_disk(lost.name)
    cluster.restart(lost.name)  # needs a snapshot: the leader's log has no beginning any more
    cluster.run(3_000)
    assert cluster.leader() is leader and leader.raft.progress[lost.name].transfer is not None
    assert not cluster.bodies(SnapshotChunk)
    cluster.drop = lose_nothing
    cluster.run_until(lambda: repaired(cluster))
    assert not any(item.startswith(b"damaged") for host in cluster.running() for item in host.application.applied)


def test_repair_uses_state_captured_before_leader_was_corrupted() -> None:
    cluster, follower, _, _ = wants_a_state()
    leader = cluster.leader()
    damage(leader, 5)
    cluster.drop = lose_nothing
    cluster.run_until(lambda: not differing(cluster))
    assert follower.application.applied == right(cluster)
    compare(cluster, 2)  # and now the leader is next
    cluster.run_until(lambda: repaired(cluster))
    assert leader.application.applied == right(cluster)


def test_repair_survives_leader_change() -> None:
    cluster = filled(snapshot_chunk_bytes=7)
    leader = cluster.leader()
    follower, other = cluster.followers()
    damage(follower)
    compare(cluster)
    hold_halfway(cluster, follower)
    cluster.crash(leader.name)
    cluster.drop = lose_nothing
    cluster.run_until(lambda: other.raft.leads() and not differing(cluster))
    assert follower.application.applied == right(cluster)
    cluster.restart(leader.name)
    cluster.run_until(lambda: repaired(cluster))


def test_node_elected_during_repair_transfers_leadership_first() -> None:
    cluster, follower, _, _ = wants_a_state()
    leader = cluster.leader()
    cluster.drop = lose_nothing
    follower.hold_background = True
    cluster.run_until(lambda: follower.raft.incoming is not None and follower.raft.incoming.finishing)
    assert leader.node is not None
    leader.node.transfer_leadership(follower.name, lambda _: None)
    led: list[bool] = []
    restore = follower.application.restore

    def note(payload: bytes) -> None:
        led.append(follower.raft.leads())
        restore(payload)

    follower.application.restore = note  # type: ignore[method-assign]
    cluster.drop = lambda source, target, envelope: source == follower.name and isinstance(envelope.body, TimeoutNow)
    cluster.run_until(follower.raft.leads)
    follower.hold_background = False
    cluster.run(50)
    cluster.drop = lose_nothing
    cluster.run_until(lambda: repaired(cluster))
    assert led == [False] and follower.application.applied == right(cluster)


# ---- its disk, and crashes -------------------------------------------------------------------------------------------


def test_repaired_node_has_correct_state_on_disk() -> None:
    """Its own snapshot was newer than the entry, and held the damage. Another one was being written."""
    cluster = filled()
    follower = cluster.followers()[0]
    damage(follower)
    follower.hold_background = True
    compare(cluster)
    cluster.propose(b"after")
    assert follower.node is not None
    follower.node.take_snapshot(lambda *_: None)
    cluster.run(5)
    follower.run_first_background()  # the digest
    follower.run_first_background()
    cluster.run(5)
    snapshot = follower.store.snapshot
    assert snapshot is not None and follower.raft.wanted_state is not None
    assert snapshot.index > follower.raft.wanted_state[0]
    follower.hold_background = False
    cluster.run_until(lambda: repaired(cluster))
    cluster.restart(follower.name)
    cluster.run_until(cluster.converged)
    assert follower.application.applied == right(cluster)


def test_a_snapshot_that_is_finished_after_the_repair_is_dropped() -> None:
    cluster = filled()
    follower = cluster.followers()[0]
    damage(follower)
    cluster.propose(b"before")
    follower.hold_background = True
    assert follower.node is not None
    told: list[tuple[int, int, str | None]] = []
    compare(cluster)
    follower.node.take_snapshot(lambda *result: told.append(result))
    cluster.run(5)
    late = follower.tasks.pop()
    follower.hold_background = False
    cluster.run_until(lambda: repaired(cluster))
    follower.tasks.append(late)
    cluster.run(50)
    assert [error for _, _, error in told] == ["the state differed from that of the other nodes, and was replaced"]
    cluster.restart(follower.name)
    cluster.run_until(cluster.converged)
    assert follower.application.applied == right(cluster)


def run_until_in_a_cycle(cluster: Cluster, host: Host, reached: Callable[[], bool]) -> None:
    """The cycle in which it happens does not end, and nothing of it is synced."""
    assert host.node is not None
    for _ in range(5_000):
        for other in cluster.running():
            if other is not host and other.due():
                other.cycle()
        if host.due():
            host.run_background()
            cycle = host.node.begin_cycle()
            if reached():
                return
            if cycle.durable is not None:
                cycle.durable()
            host.node.end_cycle(cycle)
        cluster.clock.now_s += 0.001
    raise AssertionError(f"it never happened: {cluster.describe()}")


@pytest.mark.gate
@pytest.mark.parametrize("keep", range(4))
@pytest.mark.parametrize("moment", ["asked", "receiving", "received", "replaced", "right"])
def test_a_crash_at_any_step_leaves_a_node_that_can_be_repaired(moment: str, keep: int) -> None:
    cluster = filled(snapshot_chunk_bytes=40)
    follower = cluster.followers()[0]
    damage(follower)
    raft = follower.raft
    steps = {
        "asked": lambda: raft.wanted_state is not None,
        "receiving": lambda: raft.incoming is not None and raft.incoming.received > 0,
        "received": lambda: raft.incoming is not None and raft.incoming.finishing,
        "replaced": lambda: raft.replacements > 0,
        "right": lambda: raft.replacements > 0 and not status(follower).differs,
    }
    compare(cluster)
    run_until_in_a_cycle(cluster, follower, steps[moment])
    cluster.crash(follower.name, keep=keep)
    cluster.restart(follower.name)
    cluster.run_until(lambda: all(status(host).ready for host in cluster.running()))
    compare(cluster, 2)
    cluster.run_until(lambda: repaired(cluster))
    assert follower.application.applied == right(cluster)


def test_no_snapshot_is_taken_of_a_state_that_is_known_to_be_wrong() -> None:
    cluster, follower, _, _ = wants_a_state()
    told: list[tuple[int, int, str | None]] = []
    assert follower.node is not None
    follower.node.take_snapshot(lambda *result: told.append(result))
    cluster.run(10)
    assert told == [(0, 0, status(follower).differs)]


# ---- at random -------------------------------------------------------------------------------------------------------


def strike(cluster: Cluster, rng: random.Random) -> None:
    """One of the things that happen to a cluster. Few enough at a time that it goes on."""
    host = cluster[rng.choice(cluster.names)]
    other = cluster[rng.choice([name for name in cluster.names if name != host.name])]
    kind = rng.randrange(7)
    if kind == 0 and host.node is not None:
        cluster.crash(host.name, keep=rng.randrange(5))
    elif kind == 1 and host.node is not None:
        cluster.restart(host.name)
    elif kind == 2:
        cluster.cut(host.name, other.name, reset=rng.random() < 0.5)
    elif kind == 3:
        cluster.heal()
    elif kind == 4 and host.node is not None:
        host.node.transfer_leadership(None, lambda _: None)
    elif kind == 5 and host.node is not None:
        host.node.take_snapshot(lambda *_: None)
    elif kind == 6:
        host.hold_background = not host.hold_background
    for stopped in cluster.hosts.values():
        if stopped.node is None and (len(cluster.running()) <= len(cluster.names) // 2 + 1 or rng.random() < 0.3):
            cluster.restart(stopped.name)
    for leader in cluster.leaders():
        leader.application.to_propose.append(b"%d" % rng.randrange(1 << 30))


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(20))
def test_diverged_minority_is_repaired_under_random_faults(seed: int) -> None:
    rng = random.Random(seed)
    cluster = filled(rng.choice((3, 5)), seed=seed, snapshot_chunk_bytes=rng.choice((10, 50, 1_000)))
    for name in rng.sample(cluster.names, len(cluster.names) // 2):
        damage(cluster[name], rng.randrange(20))
    compare(cluster)
    for _ in range(rng.randrange(40)):
        strike(cluster, rng)
        cluster.run(rng.choice((5, 20, 100, 2_000)))
    for host in cluster.hosts.values():
        host.hold_background = False
        if host.node is None:
            cluster.restart(host.name)
    cluster.heal()
    cluster.run_until(lambda: len({host.raft.applied_index() for host in cluster.running()}) == 1)
    compare(cluster, 2)
    cluster.run_until(lambda: repaired(cluster))
    assert all(host.application.applied == right(cluster) for host in cluster.running())


@pytest.mark.sim
@pytest.mark.parametrize("profile", ["net", "snapcrash", "power", "wipe", "elections"])
def test_healthy_nodes_find_no_difference(profile: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever finds one has compared two different moments."""
    agreed: list[int] = []
    said: list[str] = []
    agree = Digests._agree
    applied = RegisterProcess._on_applied

    def note(self: Digests, point: Any) -> None:
        agreed.append(point.index)
        agree(self, point)

    def compare_too(self: RegisterProcess, index: int, payload: bytes, digest: str) -> None:
        applied(self, index, payload, digest)
        if index % 7 == 0:
            self._node.compare(index, self._application.capture())

    monkeypatch.setattr(Digests, "_agree", note)
    monkeypatch.setattr(
        Digests, "_report", lambda self, words, point: said.append(f"{words}; {point.format_digests()}")
    )
    monkeypatch.setattr(RegisterProcess, "_on_applied", compare_too)
    for seed in range(4):
        outcome = simulate(profile, seed)
        assert not outcome.violations and not said, (seed, outcome.violations, said[:1])
    assert len(set(agreed)) > 20


def test_a_request_for_a_state_that_the_leader_has_freed_is_ignored() -> None:
    cluster = filled()
    compare(cluster)
    cluster.run(50)
    leader = cluster.leader()
    digest = cluster.bodies(StateDigest)[0]
    leader.inject(cluster.followers()[0].name, StateRequest(digest.index, digest.digest), term=leader.raft.term())
    cluster.run(50)
    assert leader.store.snapshot is None and not cluster.sent(SnapshotChunk)


def test_a_repaired_node_requests_nothing_while_it_computes_its_new_digest() -> None:
    cluster, follower, _, _ = wants_a_state()
    restore = follower.application.restore

    def restore_and_stall(payload: bytes) -> None:
        restore(payload)
        follower.hold_background = True

    follower.application.restore = restore_and_stall  # type: ignore[method-assign]
    cluster.drop = lose_nothing
    cluster.run_until(lambda: follower.application.restored)
    cluster.log.clear()
    cluster.run(int(digests.REPAIR_RETRY_S * 2_000), step_ms=50)
    assert not cluster.sent(StateRequest)


def test_lagging_node_skips_outdated_digest_comparison() -> None:
    cluster = filled()
    follower, other = cluster.followers()
    for ahead in range(digests.COMPARISONS_MAX):
        follower.inject(other.name, StateDigest(1_000 + ahead, "later"), term=follower.raft.term())
    compare(cluster)
    cluster.run(50)
    assert cluster.converged() and not cluster.sent(StateDigest, follower.name)
