"""When a node with an empty store counts: each rule at the top of bootstrap.py."""

from __future__ import annotations

import pytest

from sidecar.consensus.bootstrap import EMPTY_WAIT_ELECTIONS, Admission, Bootstrap
from sidecar.consensus.messages import Admit, Hello
from sidecar.consensus.ports import Entry
from tests.consensus.harness import Cluster, ManualClock, MemoryStore
from tests.consensus.test_raft import give
from tests.consensus.test_restored import empty_cluster, restore

ELECTION_S = 1.0
WAIT_S = EMPTY_WAIT_ELECTIONS * ELECTION_S


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def bootstrapper(clock: ManualClock) -> Bootstrap:
    store = MemoryStore()
    made = Bootstrap(
        store, clock, ("n2", "n3"), lambda peer, body: None, bootstrap=True, heartbeat_s=0.1, election_max_s=ELECTION_S
    )
    store.append(Entry(1, 0, b""))  # which every log begins with
    return made


def test_cluster_bootstraps_when_all_peers_report_empty_logs(bootstrapper: Bootstrap) -> None:
    assert not bootstrapper.is_voter() and not bootstrapper.may_vote_in(1)
    bootstrapper.on_hello("n2", 0, Hello(1, False))
    assert not bootstrapper.poll()
    bootstrapper.on_hello("n3", 0, Hello(1, False))
    assert bootstrapper.poll()
    assert bootstrapper.is_voter() and bootstrapper.may_vote_in(1)


def test_one_nonempty_peer_log_prevents_bootstrap(bootstrapper: Bootstrap, clock: ManualClock) -> None:
    bootstrapper.on_hello("n2", 0, Hello(1, False))
    bootstrapper.on_hello("n3", 0, Hello(1, False))
    bootstrapper.on_hello("n3", 1, Hello(2, False))  # it has joined others since
    assert not bootstrapper.poll()
    clock.now_s += 10 * WAIT_S
    bootstrapper.on_hello("n3", 1, Hello(2, False))
    assert not bootstrapper.poll()
    assert not bootstrapper.is_voter()


def test_restored_node_asks_a_reconnected_peer_again():
    node = restore(empty_cluster(), "n1").raft._bootstrap
    same = Hello(17, False, node._store.origin.checksum)
    node.on_hello("n2", 3, same)
    node.on_connected("n2")  # It may have been restored from another backup in the meantime.
    node.on_hello("n3", 3, same)
    assert not node.poll()
    node.on_hello("n2", 3, same)
    assert node.poll()


def test_bootstrap_waits_until_votes_on_lost_disk_have_expired(bootstrapper: Bootstrap, clock: ManualClock) -> None:
    """Somebody has stood for election: perhaps with the vote of the store that was lost here."""
    for peer in ("n2", "n3"):
        bootstrapper.on_hello(peer, 3, Hello(1, False))
    assert not bootstrapper.poll()
    clock.now_s += WAIT_S
    assert not bootstrapper.poll()  # said before that time was over
    bootstrapper.on_hello("n2", 3, Hello(1, False))
    assert not bootstrapper.poll()
    bootstrapper.on_hello("n3", 3, Hello(1, False))
    assert bootstrapper.poll()


def test_node_is_admitted_only_after_catching_up_to_confirmed_index() -> None:
    admission = Admission(confirm_round=7)
    assert admission.message(confirmed_round=6, last_index=10, match=10) is None
    assert admission.message(confirmed_round=7, last_index=12, match=11) is None
    assert admission.message(confirmed_round=9, last_index=20, match=11) is None
    assert admission.message(confirmed_round=9, last_index=20, match=12) == Admit(12)


def test_an_admitted_node_votes_only_in_later_terms(bootstrapper: Bootstrap) -> None:
    bootstrapper.admit(5)
    assert [bootstrapper.may_vote_in(term) for term in (4, 5, 6)] == [False, False, True]


def test_node_with_entries_does_not_bootstrap(bootstrapper: Bootstrap) -> None:
    bootstrapper._store.append(Entry(2, 1, b""))
    for peer in ("n2", "n3"):
        bootstrapper.on_hello(peer, 0, Hello(1, False))
    assert not bootstrapper.poll()


def test_empty_node_ignores_unrequested_admission():
    cluster = Cluster()
    leader = cluster.leader()
    empty = cluster.followers()[0]
    cluster.lose_disk(empty.name)
    cluster.restart(empty.name)
    cluster.run_until(cluster.converged)
    give(empty, leader.name, Admit(2), term=leader.raft.term())
    assert not empty.raft.is_voter()


def test_admitted_node_never_votes_in_admission_term_or_earlier(bootstrapper: Bootstrap) -> None:
    bootstrapper.admit(5)
    for term in (4, 5):
        bootstrapper.on_new_term(term)
        assert [bootstrapper.may_vote_in(each) for each in (4, 5, 6)] == [False, False, True]
