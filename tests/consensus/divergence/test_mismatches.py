"""Nodes whose outcomes differ from the log's checksums, with the product's proposer and state machine."""

from __future__ import annotations

import itertools
import random

import pytest

from sidecar.consensus.divergence.digests import REPAIRS_MAX
from sidecar.consensus.divergence.mismatches import VERDICT_TIMEOUT_S
from sidecar.consensus.messages import (
    Action,
    ChangeOutcome,
    ComparisonRequest,
    SnapshotChunk,
    StateDigest,
)
from sidecar.core.commands import Request, SetLevel
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.results import Reason, SessionOpened
from sidecar.proposer import ProposerSettings
from sidecar.proposer.checksums import Checksums
from tests.consensus.test_members import ask
from tests.support.proposing import ProposingCluster, ProposingHost, acquire, open_session

HOUR_MS = 3_600_000
TIMEOUT_MS = int(VERDICT_TIMEOUT_S * 1000)
_numbers = itertools.count()


def start(size=3, level=LEVEL, **settings):
    cluster = ProposingCluster(size, **settings)
    cluster.await_call(cluster.lead().submit(SetLevel(level=level, release=RELEASES[level], actor="ann")))
    write(cluster)
    cluster.run_until(cluster.agree)
    cluster.log.clear()  # The first raise has a comparison of its own.
    return cluster


def submit(host):
    return host.submit(open_session(ttl_ms=HOUR_MS), f"key-{next(_numbers)}", timeout_ms=60_000)


def write(cluster, times=2):
    """Append entries. By default, the second one carries the checksum of the first."""
    for _ in range(times):
        submit(cluster.lead())
        cluster.run(20)


def damage(host, times=1):
    """Shift the revisions and session ids of one node, as a run does that only this node starts."""
    for _ in range(times):
        host.machine.apply(host.machine.stamp, Request(command=open_session(ttl_ms=HOUR_MS, suffix="extra")))


def silent(cluster):
    return [host.name for host in cluster.running() if host.node.describe_distrust()]


def is_healthy(cluster):
    return all(host.node.status().ready for host in cluster.running()) and not silent(cluster) and cluster.agree()


def hold_digests(cluster, *, held=True):
    for host in cluster.running():
        host.hold_background = held


def test_diverged_follower_grants_no_held_lease():
    cluster = start()
    leader, follower = cluster.lead(), cluster.follow()[0]
    second = cluster.open_session(follower, ttl_ms=HOUR_MS)
    damage(follower)
    hold_digests(cluster)
    cluster.acquire(leader, cluster.open_session(leader, ttl_ms=HOUR_MS))
    call = follower.submit(acquire(second), "second", timeout_ms=60_000)
    reads = []
    follower.node.read_barrier(reads.append)
    cluster.run(2 * TIMEOUT_MS, step_ms=50)  # Computing a digest does not count as waiting.
    assert follower.machine.lease("default", "job").holders[0].session == second
    assert (call.done, reads, silent(cluster)) == (False, [False], [follower.name])

    hold_digests(cluster, held=False)
    assert cluster.await_call(call).reason is Reason.LEASE_HELD
    cluster.run_until(lambda: is_healthy(cluster))
    assert (follower.raft.replacements, follower.gaps) == (1, 1)
    assert "may be lost" in follower.node.mismatches.warnings()[0]


def test_results_of_the_replaced_state_reach_no_caller():
    cluster = start()
    follower = cluster.follow()[0]
    damage(follower)
    write(cluster, 1)
    opened = cluster.await_call(submit(follower))  # Its entry precedes the comparison, so it is not applied again.
    assert follower.raft.replacements == 1
    assert cluster.lead().machine.session(opened.session) is not None


@pytest.mark.parametrize("size", [3, 5])
def test_diverged_leader_stops_before_any_digest(size):
    cluster = start(size)
    leader = cluster.lead()
    damage(leader)
    hold_digests(cluster)
    write(cluster)
    call = submit(leader)
    cluster.run(1_000)
    assert not call.done and not leader.node.is_current_leader() and not cluster.bodies(StateDigest)

    hold_digests(cluster, held=False)
    opened = cluster.await_call(call)
    cluster.run_until(lambda: is_healthy(cluster))
    assert [host.name for host in cluster.running() if host.raft.replacements] == [leader.name]
    assert cluster.lead().machine.session(opened.session) is not None


def test_checksums_of_an_outvoted_leader_stop_no_restarted_node():
    cluster = start()
    first_snapshot = cluster.lead().store.snapshot.index
    damage(cluster.lead())
    write(cluster)
    cluster.run_until(lambda: is_healthy(cluster))
    write(cluster)
    (replaying,) = (host for host in cluster.running() if host.store.snapshot.index == first_snapshot)
    cluster.log.clear()
    cluster.restart(replaying.name)
    cluster.run_until(lambda: is_healthy(cluster))
    assert not cluster.bodies(ComparisonRequest) and not replaying.node.mismatches.warnings()


@pytest.mark.gate
def test_without_a_majority_nodes_alert_and_continue():
    cluster = start()
    leader, (follower, away) = cluster.lead(), cluster.follow()
    cluster.crash(away.name)
    damage(follower)
    write(cluster)
    cluster.run(TIMEOUT_MS - 1_000, step_ms=50)
    assert silent(cluster) == [follower.name]
    cluster.run(2_000, step_ms=50)
    for _ in range(60):
        assert isinstance(cluster.await_call(submit(follower), 100), SessionOpened)
        assert all("start all voters" in host.node.status().differs for host in (follower, leader))
        cluster.run(1_000, step_ms=50)
    assert len(cluster.bodies(ComparisonRequest)) == 3  # at once, after 20 s, and after 40 s more

    cluster.restart(away.name)
    cluster.run_until(lambda: is_healthy(cluster), 2_000)
    assert follower.raft.replacements == 1


def test_three_different_states_continue_without_waiting():
    cluster = start()
    for times, host in enumerate(cluster.follow(), 1):
        damage(host, times)
    write(cluster)
    cluster.run(500)
    assert not silent(cluster)
    assert all("no majority agrees" in host.node.status().differs for host in cluster.running())


def restart_into_a_bug(cluster, hosts):
    for host in hosts:
        cluster.restart(host.name)
        damage(host)


def test_two_restarted_nodes_do_not_outvote_the_third():
    cluster = start()
    write(cluster)
    correct, other = cluster.follow()
    restart_into_a_bug(cluster, [cluster.lead(), other])
    cluster.run(6 * TIMEOUT_MS, step_ms=50)
    assert correct.raft.replacements == 0
    assert all("no majority agrees" in host.node.status().differs for host in cluster.running())


def test_cluster_that_restarts_into_one_bug_warns_and_continues():
    cluster = start()
    write(cluster)
    restart_into_a_bug(cluster, cluster.running())
    cluster.run_until(lambda: is_healthy(cluster))
    assert all(host.node.mismatches.warnings() for host in cluster.running())


def test_survivor_with_a_mismatch_can_be_backed_up():
    cluster = start()
    survivor = cluster.follow()[0]
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, ComparisonRequest)
    damage(survivor)
    write(cluster)
    assert "does not match" in survivor.node.capture_state()
    cluster.isolate(survivor.name)
    cluster.run_until(lambda: not isinstance(survivor.node.capture_state(), str), 2 * TIMEOUT_MS)


def add_learner(cluster):
    ask(cluster, Action.ADD, "n4")
    cluster.names.append("n4")
    learner = cluster.hosts["n4"] = cluster.proposing["n4"] = ProposingHost(cluster, "n4")
    cluster.restart("n4", peers=("n1",), bootstrap=False)
    cluster.run_until(lambda: cluster.agree() and not learner.node.awaits_admission())
    return learner


@pytest.mark.gate
def test_diverged_learner_is_promoted_only_after_a_new_start():
    cluster = start()
    damage(add_learner(cluster))
    write(cluster)
    cluster.run(2 * TIMEOUT_MS, step_ms=50)
    assert silent(cluster) == ["n4"]
    verdict, reason = ask(cluster, Action.PROMOTE, "n4", cluster.follow()[0])
    assert verdict is ChangeOutcome.REFUSED and "does not match. Start n4 with an empty data directory" in reason

    cluster.lose_disk("n4")
    cluster.restart("n4", peers=("n1",), bootstrap=False)
    cluster.run_until(lambda: ask(cluster, Action.PROMOTE, "n4")[0] is ChangeOutcome.APPENDED)
    cluster.run_until(lambda: is_healthy(cluster))


@pytest.mark.gate
def test_learner_is_not_promoted_before_it_has_checked_its_entries():
    cluster = start()
    learner = add_learner(cluster)
    learner.raft.apply_committed = lambda: None
    learner.node._more_to_do = lambda: False
    write(cluster)
    verdict, reason = ask(cluster, Action.PROMOTE, "n4")
    assert verdict is ChangeOutcome.LATER and "it has applied" in reason


def test_leader_that_awaits_a_verdict_sends_no_snapshot():
    cluster = start(5)
    leader, wiped = cluster.lead(), cluster.follow()[0]
    cluster.lose_disk(wiped.name)
    damage(leader)
    hold_digests(cluster)
    write(cluster)
    cluster.restart(wiped.name)
    cluster.run(1_000)
    assert leader.raft.awaits_verdict and not leader.raft.state_is_wrong
    assert leader.raft.progress[wiped.name].transfer and not cluster.bodies(SnapshotChunk)


def test_lost_request_is_sent_again():
    cluster = start()
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, ComparisonRequest)
    damage(cluster.follow()[0])
    write(cluster)
    assert silent(cluster)
    cluster.drop = lambda *frame: False
    cluster.run_until(lambda: is_healthy(cluster), 2_000)


def test_mismatch_survives_a_snapshot_and_a_restart():
    cluster = start()
    follower = cluster.follow()[0]
    damage(follower)
    write(cluster, 1)
    follower.node.take_snapshot(lambda *result: None)
    cluster.run(50)
    cluster.restart(follower.name)
    write(cluster)
    cluster.run_until(lambda: follower.raft.replacements and is_healthy(cluster))


@pytest.mark.gate
def test_failing_repairs_end_in_an_alert():
    cluster = start(proposer=ProposerSettings(compare_ms=200_000))
    follower = cluster.follow()[0]
    apply, settle = follower.proposer.apply, follower.proposer.settle
    follower.proposer.apply = lambda index, payload: (damage(follower), apply(index, payload))
    write(cluster)
    follower.proposer.settle = lambda: pytest.fail("the node answers between two repairs")
    for _ in range(10):
        write(cluster)
        cluster.run(10_000, step_ms=50)
    assert follower.raft.replacements == REPAIRS_MAX
    assert len({each.index for each in cluster.bodies(StateDigest)}) == REPAIRS_MAX + 1
    assert "repairs keep failing" in follower.node.status().differs
    assert silent(cluster) == [follower.name] and not follower.proposer._events

    cluster.lead().node.transfer_leadership(follower.name, lambda error: None)
    cluster.run(5_000)
    assert cluster.lead() is not follower

    follower.proposer.apply, follower.proposer.settle = apply, settle
    cluster.run(100_000, step_ms=50)
    write(cluster)  # the periodic comparison
    cluster.run_until(lambda: is_healthy(cluster))


def test_checksums_add_no_message(monkeypatch):
    def count_messages():
        cluster = start()
        write(cluster, 20)
        return len(cluster.log)

    with_checksums = count_messages()
    monkeypatch.setattr(Checksums, "latest", lambda _: None)
    assert count_messages() == with_checksums


def strike(cluster, rng):
    host, other = (cluster[name] for name in rng.sample(cluster.names, 2))
    if host.node is None:
        cluster.restart(host.name)
        return
    submit(host)
    faults = (
        lambda: cluster.crash(host.name, keep=rng.randrange(5)),
        lambda: cluster.restart(host.name),
        lambda: cluster.cut(host.name, other.name),
        cluster.heal,
        lambda: host.node.transfer_leadership(None, lambda error: None),
        lambda: host.node.take_snapshot(lambda *result: None),
        lambda: setattr(host, "hold_background", not host.hold_background),
    )
    cluster.run(rng.choice((1, 5, 20)))
    rng.choice(faults)()


@pytest.mark.gate
@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize("seed", range(12))
def test_only_a_diverged_minority_is_repaired_under_faults(seed, is_damaged, caplog):
    rng = random.Random(seed)
    cluster = start(rng.choice((3, 5)), seed=seed, compact_entries=rng.choice((10, 1_000)))
    for name in rng.sample(cluster.names, len(cluster.names) // 2 if is_damaged else 0):
        damage(cluster[name])
    for _ in range(rng.randrange(40)):
        strike(cluster, rng)
        cluster.run(rng.choice((5, 20, 100, 2_000)), step_ms=5)
        assert is_damaged or not silent(cluster)
    for host in cluster.hosts.values():
        if host.node is None:
            cluster.restart(host.name)
    hold_digests(cluster, held=False)
    cluster.heal()
    for _ in range(90):  # long before the periodic comparison
        write(cluster)
        cluster.run(1_000, step_ms=50)
        if len({host.proposer.digest() for host in cluster.running()}) == 1 and is_healthy(cluster):
            break
    assert is_healthy(cluster)
    assert is_damaged or not [record for record in caplog.records if record.levelname == "CRITICAL"]
