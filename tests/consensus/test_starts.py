"""A store that has forgotten a start or an entry waits for admission. The simulator searches for further cases."""

import pytest

from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.messages import NO_OP, Appended, Hello, Reminder, Vote, VoteRequest, Voting
from sidecar.consensus.ports import NO_START, Entry, StoreIdentity
from sidecar.consensus.starts import Starts
from tests.consensus.harness import Cluster, MemoryStore, new_disk

FUTURE = Reminder((10**6, 0), 0, 0, 0)


@pytest.fixture
def cluster():
    made = Cluster()
    made.propose(b"first")
    return made


def copy_disk(host):
    return vars(host.store.disk.volume.durable.copy())


def start_on(cluster, host, copy):
    cluster.crash(host.name)
    host.store = MemoryStore(new_disk(**copy))  # Its incarnation is 0, as after a clock was set back.
    cluster.restart(host.name)
    cluster.settle()


def test_copy_of_a_running_follower_waits_and_heals(cluster):
    follower = cluster.followers()[0]
    copy = copy_disk(follower)
    cluster.propose(b"second")
    start_on(cluster, follower, copy)
    assert f"outdated ({cluster.leader().name} remembers" in follower.node.status().reason
    cluster.run_until(lambda: follower.node.status().ready)
    assert follower.raft.is_voter() and follower.application.applied == [b"first", b"second"]


def test_replaced_disk_is_outdated_without_a_clock_or_a_write(cluster):
    follower = cluster.followers()[0]
    cluster.restart(follower.name)
    cluster.run(300)
    copy = copy_disk(follower)
    cluster.lose_disk(follower.name)
    cluster.restart(follower.name)
    cluster.run_until(follower.raft.is_voter)
    cluster.restart(follower.name)
    cluster.settle()
    assert follower.raft.is_voter()
    start_on(cluster, follower, copy)
    assert not follower.raft.is_voter()


def test_first_promise_after_admission_outdates_an_earlier_copy():
    starts = Starts(MemoryStore(new_disk()))
    starts.on_reminded("n2", NO_START)
    assert starts.report(promises=True)  # It has voted before it is marked.
    copy = Starts(MemoryStore(new_disk()))
    copy.record = starts.record
    starts.on_outdated("n3")
    starts.on_admitted()
    assert starts.report(promises=False) == []
    ((_, voting),) = starts.report(promises=True)
    reminder = Reminder(voting.start, 0, 0, 0)
    assert copy.lacks_start("n2", reminder) and not starts.lacks_start("n2", reminder)


def test_reconnection_outdates_no_copy(cluster):
    follower = cluster.followers()[0]
    copy = copy_disk(follower)
    cluster.isolate(follower.name)
    cluster.heal()
    cluster.run(300)
    start_on(cluster, follower, copy)
    assert follower.raft.is_voter()


def test_late_first_contact_outdates_no_copy(cluster):
    follower, other = cluster.followers()
    cluster.cut(follower.name, other.name)
    cluster.restart(follower.name)
    cluster.run(300)
    copy = copy_disk(follower)
    cluster.heal()
    cluster.run(300)
    start_on(cluster, follower, copy)
    assert follower.raft.is_voter()


def test_start_is_reported_before_the_first_acknowledgement(cluster):
    leader = cluster.leader()
    follower = cluster.followers()[0]
    cluster.log.clear()
    cluster.restart(follower.name)
    cluster.settle()
    sent = [type(each.body) for source, to, each in cluster.log if (source, to) == (follower.name, leader.name)]
    assert sent[:3] == [Reminder, Voting, Appended]


def test_witness_in_a_long_sync_reminds_of_the_latest_start(cluster):
    follower, witness = cluster.followers()
    copy = copy_disk(follower)
    witness.paused = True
    cluster.restart(follower.name)
    cluster.settle()
    cluster.crash(cluster.leader().name)
    start_on(cluster, follower, copy)
    assert not follower.raft.is_voter()


def test_marked_node_withdraws_its_queued_vote(cluster):
    follower, other = cluster.followers()
    term = follower.raft.term()
    cluster.log.clear()
    follower.inject(other.name, VoteRequest(100, term, transfer=True), term=term + 1)
    follower.inject(other.name, FUTURE, term=0)
    follower.cycle()
    assert follower.store.vote == other.name and not cluster.sent(Vote)


def test_marked_leader_steps_down_despite_a_full_inbox():
    cluster = Cluster(inbox_frames_max=20)
    leader = cluster.leader()
    peer = cluster.followers()[0].name
    for body in [*[Hello(1, answer=False)] * 21, FUTURE]:
        leader.inject(peer, body, term=0)
    leader.cycle()
    assert leader.node.frames_dropped and not leader.raft.leads() and not leader.raft.is_voter()


@pytest.mark.parametrize(
    ("term", "terms", "lacks"),
    [
        (3, [0, 3, 3], False),
        (3, [0, 3], True),
        (3, [0, 2, 2, 2], True),  # a longer log, from before the leader replaced its tail
        (2, [0, 2, 2], True),
        (4, [0, 4], False),
    ],
)
def test_only_a_later_leader_excuses_a_missing_entry(term, terms, lacks):
    entries = [Entry(index, each, NO_OP) for index, each in enumerate(terms, 1)]
    starts = Starts(MemoryStore(new_disk(term=term, entries=entries)))
    assert starts.lacks_entry(Reminder(NO_START, term=3, index=3, index_term=3)) == lacks


def test_store_of_an_older_release_covers_no_later_opening(tmp_path):
    identity = StoreIdentity("c", "n1")
    old = SqliteLogStore(tmp_path, identity)
    old.append(Entry(1, 0, NO_OP))
    old.set_commit_index(1)
    old.sync()
    old.close()
    for _ in range(2):
        store = SqliteLogStore(tmp_path, identity)
        store.close()
        assert store.starts.covered == (1, old.incarnation)
