"""Changes of the members, step by step. The simulator's profiles `members` and `members-core` search at random."""

import pytest

from sidecar.consensus.members import encode_roster
from sidecar.consensus.messages import (
    MEMBERS_MAX,
    Action,
    Admit,
    Append,
    Change,
    ChangeOutcome,
    LogEntry,
    MalformedFrame,
    PreVote,
    Roster,
    VotingStatus,
    decode,
    encode,
)
from tests.consensus.harness import Cluster, Host


def ask(cluster, action, node, host=None, roster_index=None):
    """The verdict, and its reason."""
    host = host or cluster.leader()
    said = []
    index = host.raft.roster.index if roster_index is None else roster_index
    address = f"{node}:{index}" if action in (Action.ADD, Action.MOVE) else ""
    host.node.change_members(Change(index, action, node, address), lambda *answer: said.append(answer))
    cluster.run_until(lambda: said)
    cluster.run(5)
    return said[0]


def learner(cluster, name):
    """A new host that knows n1 only, once it could be promoted."""
    assert ask(cluster, Action.ADD, name)[0] is ChangeOutcome.APPENDED
    cluster.names.append(name)
    host = cluster.hosts[name] = Host(cluster, name)
    cluster.restart(name, peers=("n1",), bootstrap=False)
    cluster.run_until(lambda: host.store.amnesiac_term != 0)
    return host


def carries_entries(source, target, envelope):
    return isinstance(envelope.body, Append) and bool(envelope.body.entries)


def snapshot(cluster, host):
    taken = []
    host.node.take_snapshot(lambda *answer: taken.append(answer))
    cluster.run_until(lambda: taken)


def test_learner_replicates_but_does_not_count_for_quorum():
    cluster = Cluster()
    cluster.propose(b"before")
    leader = cluster.leader()
    followers = cluster.followers()
    new = learner(cluster, "n4")
    assert new.application.applied == [b"before"]
    assert "tenure cluster promote n4" in new.node.status().reason
    for follower in followers:
        cluster.crash(follower.name)
    term = leader.raft.term()
    read = []
    leader.node.read_barrier(read.append)
    cluster.propose(b"after", leader)
    cluster.run(5_000)
    leader.inject("n4", PreVote(term + 1), term=term)
    cluster.run(5)
    assert (leader.application.applied, read, cluster.leaders()) == ([b"before"], [False], [])
    assert leader.raft.term() == new.raft.term() == term


def test_unreachable_learner_is_not_promoted():
    cluster = Cluster()
    learner(cluster, "n4").paused = True
    assert ask(cluster, Action.PROMOTE, "n4")[0] is ChangeOutcome.LATER
    cluster["n4"].paused = False
    assert ask(cluster, Action.PROMOTE, "n4", cluster.followers()[0])[0] is ChangeOutcome.APPENDED
    assert cluster["n4"].node.status().ready


def test_removal_that_would_lose_majority_is_rejected():
    cluster = Cluster()
    well, frozen = cluster.followers()
    frozen.paused = True  # it is still connected, and has answered a moment ago
    verdict, reason = ask(cluster, Action.REMOVE, well.name)
    assert verdict is ChangeOutcome.REFUSED and f"unreachable or behind: {frozen.name}." in reason
    assert ask(cluster, Action.REMOVE, frozen.name)[0] is ChangeOutcome.APPENDED


def test_a_change_waits_until_the_one_before_is_committed():
    cluster = Cluster(5)
    one, other, *_ = cluster.followers()
    cluster.drop = carries_entries
    assert ask(cluster, Action.REMOVE, one.name)[0] is ChangeOutcome.APPENDED
    assert ask(cluster, Action.REMOVE, other.name) == (ChangeOutcome.LATER, "another membership change is in progress")


def test_a_new_leader_changes_nothing_before_it_has_committed_in_its_term():
    cluster = Cluster(5)
    old = cluster.leader()
    cluster.drop = carries_entries
    cluster.crash(old.name)
    cluster.run_until(cluster.leaders)
    assert ask(cluster, Action.REMOVE, old.name, cluster.leaders()[0])[0] is ChangeOutcome.LATER


def test_second_concurrent_membership_change_waits():
    cluster = Cluster()
    said = {}
    leader = cluster.leader()
    for node in ("n4", "n5"):
        leader.node.change_members(
            Change(0, Action.ADD, node, f"{node}:1"), lambda how, _, n=node: said.update({n: how})
        )
    cluster.run(500)
    assert said == {"n4": ChangeOutcome.APPENDED, "n5": ChangeOutcome.LATER}


def test_lagging_learner_is_not_promoted():
    cluster = Cluster()
    new = learner(cluster, "n4")
    cluster.drop = lambda source, target, envelope: target == "n4" and carries_entries(source, target, envelope)
    cluster.propose(b"committed without it")
    leader = cluster.leader()
    said = []
    leader.node.change_members(Change(new.raft.roster.index, Action.PROMOTE, "n4", ""), lambda *told: said.append(told))
    cluster.run(5)
    leader.raft.progress["n4"].echoed_round = leader.raft.round
    cluster.run_until(lambda: said)
    assert said[0][0] is ChangeOutcome.LATER and "catching up" in said[0][1]


@pytest.mark.parametrize("lack", ["must wait", "has not responded"])
def test_caught_up_learner_reports_why_promotion_must_wait(lack):
    cluster = Cluster()
    if lack == "must wait":
        assert ask(cluster, Action.ADD, "n4")[0] is ChangeOutcome.APPENDED
        cluster.names.append("n4")
        cluster.hosts["n4"] = Host(cluster, "n4")
        cluster.drop = lambda source, target, envelope: isinstance(envelope.body, Admit)
        cluster.restart("n4", peers=("n1",), bootstrap=False)
    else:
        learner(cluster, "n4")
    raft = cluster.leader().raft
    cluster.run_until(lambda: raft.progress["n4"].match == raft.last_index())
    if lack == "has not responded":
        cluster.run_until(lambda: raft.progress["n4"].standing is VotingStatus.VOTER)
        cluster.drop = lambda source, target, envelope: source == "n4"
    verdict, reason = ask(cluster, Action.PROMOTE, "n4")
    assert verdict is ChangeOutcome.LATER and "it has all entries" in reason and lack in reason


def test_voter_with_lost_disk_does_not_count_for_new_majority():
    cluster = Cluster()
    well, empty = cluster.followers()
    cluster.lose_disk(empty.name)
    cluster.restart(empty.name)
    assert ask(cluster, Action.REMOVE, well.name)[0] is ChangeOutcome.REFUSED


def test_leadership_transfer_drops_pending_change():
    cluster = Cluster()
    said = []
    leader = cluster.leader()
    successor = cluster.followers()[0]
    successor.paused = True
    leader.node.change_members(Change(0, Action.ADD, "n4", "n4:1"), lambda verdict, _: said.append(verdict))
    leader.node.transfer_leadership(successor.name, lambda _: None)
    cluster.run(500)
    assert said == [ChangeOutcome.LATER] and leader.raft.roster.index == 0


def test_impossible_membership_change_is_rejected_with_reason():
    cluster = Cluster(1)
    assert "not a member" in ask(cluster, Action.PROMOTE, "n2")[1]
    assert "already a member" in ask(cluster, Action.ADD, "n1")[1]
    assert "only voter" in ask(cluster, Action.REMOVE, "n1")[1]
    verdicts = [ask(cluster, Action.ADD, f"m{number}")[0] for number in range(MEMBERS_MAX)]
    assert verdicts == [ChangeOutcome.APPENDED] * (MEMBERS_MAX - 1) + [ChangeOutcome.REFUSED]
    assert ask(cluster, Action.MOVE, "n1")[0] is ask(cluster, Action.REMOVE, "m0")[0] is ChangeOutcome.APPENDED


def test_stale_membership_request_changes_nothing():
    cluster = Cluster()
    ask(cluster, Action.ADD, "n4")
    ask(cluster, Action.REMOVE, "n4")
    assert ask(cluster, Action.ADD, "n4", roster_index=0)[0] is ChangeOutcome.LATER


def test_membership_reverts_when_its_entry_is_truncated():
    cluster = Cluster()
    old = cluster.leader()
    removed = cluster.followers()[0]
    cluster.drop = carries_entries
    ask(cluster, Action.REMOVE, removed.name)
    cluster.crash(old.name)
    cluster.drop = lambda *_: False
    cluster.propose(b"goes on")
    cluster.restart(old.name)
    assert len(old.raft.roster.voters) == 2
    cluster.run_until(cluster.converged)
    assert len(old.raft.roster.voters) == 3


def test_node_that_missed_changes_can_elect_unknown_leader():
    cluster = Cluster()
    old = cluster.leader()
    absent, removed = cluster.followers()
    cluster.crash(absent.name)
    new = learner(cluster, "n4")
    ask(cluster, Action.PROMOTE, "n4")
    ask(cluster, Action.REMOVE, removed.name)
    cluster.crash(old.name)
    cluster.crash(removed.name)
    cluster.restart(absent.name, peers=(old.name, removed.name))
    assert cluster.leader() is new
    assert absent.raft.roster == new.raft.roster


def test_leader_transfers_leadership_before_its_removal():
    cluster = Cluster()
    old = cluster.leader()
    assert ask(cluster, Action.REMOVE, old.name)[0] is ChangeOutcome.LATER
    assert ask(cluster, Action.REMOVE, old.name)[0] is ChangeOutcome.APPENDED
    term = cluster.leader().raft.term()
    cluster.run(5_000)
    assert cluster.leader().raft.term() == term and not old.node.status().ready


def test_sole_voter_persists_term_before_contacting_learner():
    cluster = Cluster(1)
    learner(cluster, "n2")
    cluster.restart("n1", peers=())
    cluster.log.clear()
    cycle = cluster["n1"].node.begin_cycle()
    assert cluster["n1"].raft.leads() and not cluster.log
    cycle.durable()
    cluster["n1"].node.end_cycle(cycle)
    assert cluster.log


def test_snapshot_includes_membership_only_after_it_has_changed():
    cluster = Cluster(1, compact_entries=2)
    cluster.propose(b"one")
    first = cluster.leader()
    snapshot(cluster, first)
    assert [first.snapshots.read(first.store.snapshot)] == first.application.capture().encode()
    new = learner(cluster, "n2")
    ask(cluster, Action.PROMOTE, "n2")
    for _ in range(9):
        cluster.propose(b"more")
    cluster.restart("n1", peers=())
    assert new.application.restored and first.raft.first_index() > first.raft.roster.index
    assert first.raft.roster.voters == ("n1", "n2")


def test_truncated_membership_change_is_not_restored_from_snapshot():
    cluster = Cluster()
    cluster.propose(b"committed")
    old = cluster.leader()
    cluster.drop = carries_entries
    assert ask(cluster, Action.ADD, "n4")[0] is ChangeOutcome.APPENDED
    snapshot(cluster, old)
    cluster.crash(old.name)
    cluster.drop = lambda source, target, envelope: False
    cluster.propose(b"replaces the roster")
    cluster.restart(old.name)
    cluster.run_until(cluster.converged)
    assert sorted(old.raft.roster.addresses) == ["n1", "n2", "n3"]


def test_empty_node_is_admitted_only_after_membership_change_commits():
    cluster = Cluster(5)
    leader = cluster.leader()
    emptied, other, *_ = cluster.followers()
    cluster.propose(b"committed")
    cluster.drop = lambda source, target, envelope: target != emptied.name and carries_entries(source, target, envelope)
    assert ask(cluster, Action.MOVE, other.name)[0] is ChangeOutcome.APPENDED
    cluster.lose_disk(emptied.name)
    cluster.restart(emptied.name)
    cluster.run_until(lambda: leader.raft.progress[emptied.name].standing is VotingStatus.ASKING)
    cluster.run(1_000)
    assert emptied.raft.last_index() == leader.raft.last_index() > leader.raft.commit_index()
    assert not emptied.raft.is_voter()
    cluster.drop = lambda source, target, envelope: False
    cluster.run_until(emptied.raft.is_voter)


def test_older_learner_limits_common_feature_level():
    cluster = Cluster(level=3)
    leader = cluster.leader()
    new = learner(cluster, "n4")
    assert leader.node.status().common_level == 3
    cluster.restart(new.name, peers=("n1",), bootstrap=False, level=2)
    assert leader.node.status().common_level == 2
    ask(cluster, Action.REMOVE, new.name)
    assert leader.node.status().common_level == 3


def test_snapshot_placeholder_entry_is_never_replicated():
    """After a snapshot, a log begins with two entries that have lost their content."""
    cluster = Cluster(5, compact_entries=4)
    old = cluster.leader()
    far, near, *_ = cluster.followers()
    cluster.isolate(far.name)
    for _ in range(9):
        cluster.propose(b"early")
    cluster.isolate(near.name)
    cluster.propose(b"last")
    snapshot(cluster, old)
    cluster.cuts = {link for link in cluster.cuts if near.name in link}
    cluster.connect_all()
    cluster.run_until(lambda: far.application.restored)
    old.node.transfer_leadership(far.name, lambda _: None)
    cluster.run_until(far.raft.commits_in_own_term)
    cluster.heal()
    cluster.run_until(lambda: near.raft.applied_index() == far.raft.applied_index())
    assert near.application.applied[-1] == b"last"


@pytest.mark.parametrize(
    "command",
    [
        b"\x10",
        encode_roster(Roster(2, {"n1": ""}, (), ())),
        encode_roster(Roster(2, {"n1": ""}, ("n2",), ())),
        encode_roster(Roster(2, {"n1": ""}, ("n1", "n1"), ())),
        encode_roster(Roster(3, {"n1": ""}, ("n1",), ())),
    ],
)
def test_malformed_membership_entry_is_rejected_on_decode(command):
    with pytest.raises(MalformedFrame, match="roster"):
        decode(encode(1, 1, 0, Append(1, 0, 1, (LogEntry(1, command),))), 1_000)
