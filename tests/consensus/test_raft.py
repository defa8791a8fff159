"""A test per repair: what the library's own class does wrong, and that ours does not. Names of holes as in the docs."""

from __future__ import annotations

import pickle
import re
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pysyncobj
import pytest

from sidecar.consensus.library import BrokenInvariant, Member, Outbox, check_library
from sidecar.consensus.members import encode_roster
from sidecar.consensus.messages import (
    NO_OP,
    Append,
    Appended,
    LogEntry,
    MalformedFrame,
    PreVote,
    PreVoteRequest,
    Roster,
    SnapshotChunk,
    StaleTerm,
    TimeoutNow,
    Vote,
    VoteRequest,
    VotingStatus,
    decode,
    encode,
)
from sidecar.consensus.ports import Entry, Role, SnapshotMeta, StoreError
from sidecar.consensus.progress import Progress
from sidecar.consensus.raft import NO_ANSWER
from tests.consensus.harness import COMPARE, CapturedList, Cluster, Host, MemoryStore, new_disk

CHECKSUM = "0" * 64


def follower_of(cluster: Cluster, term: int = 1) -> Host:
    """A voter that has met a leader of ``term``, alone with the test."""
    host = cluster["n1"]
    host.store = MemoryStore(new_disk(term=term))  # a store with a past: it is a voter
    host.boot()
    assert host.events is not None
    for peer in cluster.names:
        if peer != host.name:
            host.events.peer_connected(peer)
    host.cycle()
    return host


def lone(size: int = 3) -> tuple[Cluster, Host]:
    """One running voter; its peers are the test. What it sends is in the log."""
    cluster = Cluster(size, boot=False)
    cluster.is_connected = lambda one, other: True  # type: ignore[method-assign]
    return cluster, follower_of(cluster)


def entries(*terms: int) -> tuple[LogEntry, ...]:
    return tuple(LogEntry(term, NO_OP) for term in terms)


def log_of(host: Host) -> list[tuple[int, int]]:
    return [(entry.index, entry.term) for entry in host.store.entries(0, len(host.store))]


def give(host: Host, peer: str, body: Any, *, term: int, round_number: int = 1) -> None:
    host.inject(peer, body, term=term, round_number=round_number)
    host.cycle()


def answers(cluster: Cluster, kind: type) -> list[Any]:
    found = [item[2].body for item in cluster.sent(kind)]
    cluster.log.clear()
    return found


# ---- the pin --------------------------------------------------------------------------------------------------------


def test_other_pysyncobj_version_is_rejected(tmp_path: Path) -> None:
    folder = tmp_path / "pysyncobj"
    shutil.copytree(Path(pysyncobj.__file__).parent, folder)
    check_library(folder)
    with (folder / "syncobj.py").open("a") as file:
        file.write("# changed\n")
    with pytest.raises(ImportError, match=r"pip install pysyncobj==0\.3\.17"):
        check_library(folder)
    (folder / "syncobj.py").unlink()
    with pytest.raises(ImportError, match="cannot read"):
        check_library(folder)


def test_nodes_hash_alike_in_every_process() -> None:
    assert [hash(Member(name)) for name in ("n1", "n2")] == [3950597356, 1919944022]
    assert Member("n1") == Member("n1") != Member("n2")


# ---- hole a, b: see the log store's tests; what the adaptor and the order of a cycle contribute ----------------------


def test_vote_is_durable_before_it_is_sent() -> None:
    cluster, host = lone()
    host.inject("n2", VoteRequest(1, 0, False), term=5)
    assert host.node is not None
    cycle = host.node.begin_cycle()
    assert not cluster.sent(Vote)
    assert cycle.durable is not None
    cycle.durable()
    host.node.end_cycle(cycle)
    assert cluster.sent(Vote)
    after = host.store.reopen(0)
    assert (after.term, after.vote) == (5, "n2")


# ---- hole c: an append never removes what matches -------------------------------------------------------------------


def test_late_duplicate_append_does_not_shorten_log() -> None:
    cluster, host = lone()
    give(host, "n2", Append(1, 0, 4, entries(1, 1, 1)), term=1)
    give(host, "n2", Append(1, 0, 4, entries(1)), term=1)
    give(host, "n2", Append(1, 0, 4), term=1)
    assert log_of(host) == [(1, 0), (2, 1), (3, 1), (4, 1)]
    assert host.raft.commit_index() == 4
    assert [answer.match for answer in answers(cluster, Appended)] == [4, 4, 4]


def test_commit_only_message_gets_no_response() -> None:
    cluster, host = lone()
    give(host, "n2", Append(1, 0, 1, entries(1, 1)), term=1)
    give(host, "n2", Append(3, 1, 3), term=1, round_number=NO_ANSWER)
    assert host.raft.commit_index() == 3
    assert len(answers(cluster, Appended)) == 1


def test_log_is_truncated_only_from_the_conflict() -> None:
    _, host = lone()
    give(host, "n2", Append(1, 0, 2, entries(1, 1, 1)), term=1)
    give(host, "n3", Append(1, 0, 2, entries(1, 2)), term=2)
    assert log_of(host) == [(1, 0), (2, 1), (3, 2)]


def test_conflict_with_committed_entry_stops_node() -> None:
    _, host = lone()
    give(host, "n2", Append(1, 0, 3, entries(1, 1)), term=1)
    host.inject("n3", Append(1, 0, 3, entries(2, 2)), term=2)
    with pytest.raises(BrokenInvariant, match="contradicts the committed entry 2"):
        host.cycle()


def test_conflict_with_committed_previous_entry_stops_node() -> None:
    _, host = lone()
    give(host, "n2", Append(1, 0, 3, entries(1, 1)), term=1)
    host.inject("n3", Append(3, 2, 1, entries(2)), term=2)
    with pytest.raises(BrokenInvariant, match="contradicts the committed entry 3"):
        host.cycle()


def test_commit_index_stays_within_matched_entries() -> None:
    _, host = lone()
    give(host, "n2", Append(1, 0, 1, entries(1, 1, 1)), term=1)  # of a leader that is gone
    give(host, "n3", Append(1, 0, 9, entries(1)), term=2)  # has seen entry 2 only
    assert host.raft.commit_index() == 2


# ---- hole d, N1, N2: acknowledgements -------------------------------------------------------------------------------


@pytest.mark.parametrize(("append", "match"), [(Append(1, 0, 1), 1), (Append(2, 1, 1, entries(1)), 3)])
def test_follower_acknowledges_only_entries_in_leader_message(append: Append, match: int) -> None:
    """The later entries are from an earlier leader. The new leader would count them as copies of its own."""
    cluster, host = lone()
    give(host, "n2", Append(1, 0, 1, entries(1, 1, 1, 1)), term=1)
    give(host, "n3", append, term=2)
    assert host.raft.last_index() == 5
    assert [(answer.accepted, answer.match) for answer in cluster.bodies(Appended, "n3")] == [(True, match)]


def test_acknowledgement_from_another_term_is_ignored() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    peer = cluster.followers()[0].name
    before = leader.raft.progress[peer].match
    late = Appended(True, before + 5, 0, VotingStatus.VOTER)
    give(leader, peer, late, term=leader.raft.term() - 1, round_number=leader.raft.round)
    assert leader.raft.progress[peer].match == before
    assert leader.raft.match_indexes[leader.raft.members[peer]] == before


def test_divergent_follower_more_than_a_batch_behind_converges() -> None:
    cluster = Cluster(3, entry_bytes_max=40, append_bytes_max=64)
    old = cluster.leader()
    cluster.isolate(old.name)
    for number in range(30):
        cluster.propose(b"lost %d" % number, old)
    cluster.run_until(lambda: len(cluster.leaders()) == 1 and cluster.leaders()[0] is not old)
    for number in range(60):
        cluster.propose(b"kept %d" % number)
    assert len(old.store) > 30
    cluster.heal()
    cluster.log.clear()
    cluster.run(300)
    assert cluster.converged()
    assert old.application.applied[-1] == b"kept 59"


def test_acknowledgements_do_not_resend_entries() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    cluster.log.clear()
    for host in cluster.followers():
        cluster.hold(leader.name, host.name)
    for number in range(20):
        cluster.propose(b"%d" % number, leader)
    for host in cluster.followers():
        cluster.release(leader.name, host.name)
    cluster.run(500)
    for host in cluster.followers():
        assert sum(len(append.entries) for append in cluster.bodies(Append, host.name)) == 20
    assert cluster.converged()


def test_a_burst_of_rejections_rewinds_once() -> None:
    progress = Progress(100)
    progress.probing = False
    for round_number in range(1, 4):
        progress.on_sent(round_number, 10, 10)
    progress.on_rejected(1, 4, 40, current_round=3)
    assert (progress.match, progress.next_index, progress.probing) == (4, 40, True)
    progress.on_sent(4, 10, 10)
    progress.on_rejected(2, 4, 30, current_round=4)
    progress.on_rejected(3, 4, 20, current_round=4)
    assert progress.next_index == 50
    assert not progress.has_capacity(1_000)  # one probe at a time
    progress.on_accepted(4, 49)
    assert (progress.match, progress.next_index, progress.has_capacity(1_000)) == (49, 50, True)


def test_entries_in_flight_per_follower_are_bounded() -> None:
    progress = Progress(2)
    progress.probing = False
    while progress.has_capacity(1_000):
        progress.on_sent(1, 1, 300)
    assert progress.next_index == 6
    progress.on_accepted(1, 5)
    while progress.has_capacity(1 << 60):
        progress.on_sent(2, 1, 1)
    assert progress.next_index == 6 + 64


# ---- hole e: a leader of the past is told ---------------------------------------------------------------------------


def test_stale_sender_receives_the_newer_term() -> None:
    cluster, host = lone()
    give(host, "n2", Append(1, 0, 1), term=5)
    cluster.log.clear()
    give(host, "n3", Append(1, 0, 1), term=4)
    assert [(item[1], item[2].term) for item in cluster.sent(StaleTerm)] == [("n3", 5)]


def test_leader_without_quorum_steps_down_within_election_timeout() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.isolate(leader.name)
    cluster.run(1_000)
    assert not leader.raft.leads()
    assert leader.node is not None
    assert not leader.node.is_leader()
    assert leader.node.status().leader is None


def test_stale_responses_do_not_sustain_leadership() -> None:
    """They waited while it stood still, and say nothing of the followers' leader today."""
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.propose(b"x")
    cluster.isolate(leader.name)
    raft = leader.raft
    term = leader.raft.term()
    old = {peer: (progress.echoed_round, progress.match) for peer, progress in raft.progress.items()}
    for _ in range(40):
        cluster.run(50)
        if not raft.leads():
            break
        for peer, (round_number, match) in old.items():
            give(leader, peer, Appended(True, match, 0, VotingStatus.VOTER), term=term, round_number=round_number)
    assert not raft.leads()


# ---- hole f: pre-vote -----------------------------------------------------------------------------------------------


def test_partitioned_node_does_not_raise_term_or_disrupt_leader() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    away = cluster.followers()[0]
    term = leader.raft.term()
    cluster.isolate(away.name)
    cluster.run(20_000, step_ms=20)
    assert away.raft.term() == term
    cluster.heal()
    cluster.run(3_000)
    assert leader.raft.leads()
    assert leader.raft.term() == term
    assert away.raft.leader() == leader.name


def test_node_partitioned_only_from_leader_does_not_depose_it() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    term = leader.raft.term()
    cluster.cut(leader.name, cluster.followers()[0].name, reset=True)
    cluster.run(10_000, step_ms=20)
    assert leader.raft.leads()
    assert leader.raft.term() == term


def test_vote_is_denied_while_leader_is_active_except_on_transfer() -> None:
    cluster, host = lone()
    give(host, "n2", Append(1, 0, 1), term=2)
    cluster.log.clear()
    give(host, "n3", PreVoteRequest(3, 9, 2), term=2)
    give(host, "n3", VoteRequest(9, 2, False), term=3)
    assert cluster.log == []
    assert host.raft.term() == 2
    give(host, "n3", VoteRequest(9, 2, True), term=3)
    assert cluster.sent(Vote)


def test_leader_with_quorum_ignores_vote_requests() -> None:
    """Somebody who is cut off from it alone, and has a newer term, does not end its term."""
    cluster = Cluster(3)
    leader = cluster.leader()
    other = cluster.followers()[0]
    term = leader.raft.term()
    last = leader.raft.last_index()
    give(leader, other.name, VoteRequest(last, term, False), term=term + 1)
    assert leader.raft.leads() and leader.raft.term() == term
    give(leader, other.name, VoteRequest(last, term, True), term=term + 1)
    assert not leader.raft.leads()


def test_only_leader_can_trigger_transfer() -> None:
    _, host = lone()
    give(host, "n2", Append(1, 0, 1), term=2)
    give(host, "n3", TimeoutNow(), term=2)
    assert host.raft.term() == 2
    give(host, "n2", TimeoutNow(), term=2)
    assert (host.raft.role(), host.raft.term()) == (Role.CANDIDATE, 3)


def test_pre_vote_for_another_term_starts_no_election() -> None:
    cluster, host = lone()
    give(host, "n2", Append(1, 0, 1), term=2)
    cluster.run_until(lambda: cluster.sent(PreVoteRequest))
    give(host, "n2", PreVote(2), term=2)  # asked for before this term began
    assert host.raft.term() == 2
    give(host, "n2", PreVote(3), term=2)
    assert host.raft.term() == 3


def test_a_log_that_is_behind_gets_neither_pre_vote_nor_vote() -> None:
    cluster, host = lone()
    give(host, "n2", Append(1, 0, 1, entries(2, 2)), term=2)
    cluster.clock.now_s += 5
    cluster.log.clear()
    give(host, "n3", PreVoteRequest(3, 2, 2), term=2)
    give(host, "n3", PreVoteRequest(3, 9, 1), term=2)
    give(host, "n3", VoteRequest(2, 2, True), term=3)
    assert not cluster.sent(PreVote)
    assert not cluster.sent(Vote)
    give(host, "n3", VoteRequest(3, 2, True), term=3)
    assert cluster.sent(Vote)


def test_node_votes_once_per_term_and_repeats_its_vote() -> None:
    cluster, host = lone()
    give(host, "n2", VoteRequest(1, 0, False), term=4)
    give(host, "n3", VoteRequest(1, 0, False), term=4)
    give(host, "n2", VoteRequest(1, 0, False), term=4)
    assert [item[1] for item in cluster.sent(Vote)] == ["n2", "n2"]


# ---- fast election after a reset connection -------------------------------------------------------------------------


@pytest.mark.gate
def test_crashed_leader_is_replaced_before_election_timeout() -> None:
    for seed in range(20):
        cluster = Cluster(3, seed=seed)
        leader = cluster.leader()
        cluster.run(1_000)
        cluster.crash(leader.name)
        cluster.run(600)
        assert len(cluster.leaders()) == 1, f"seed {seed}"


def test_failed_fast_election_is_retried_soon() -> None:
    for seed in range(10):
        cluster = Cluster(3, seed=seed)
        leader = cluster.leader()
        cluster.run(1_000)
        cluster.drop = lambda source, target, envelope: isinstance(envelope.body, PreVoteRequest)
        cluster.crash(leader.name)
        cluster.run(250)
        assert not cluster.leaders()
        cluster.drop = lambda source, target, envelope: False
        cluster.run(500)
        assert len(cluster.leaders()) == 1, f"seed {seed}: an ordinary election begins after 800 ms"


def test_one_reset_connection_changes_nothing() -> None:
    for seed in range(10):
        cluster = Cluster(3, seed=seed)
        leader = cluster.leader()
        term = leader.raft.term()
        for host in cluster.followers():
            cluster.disconnect(leader.name, host.name, reset=True)
            cluster.run(50)
            cluster.heal()
            cluster.run(1_000)
        assert leader.raft.leads()
        assert leader.raft.term() == term


@pytest.mark.gate
def test_hung_leader_is_replaced_before_election_timeout() -> None:
    for seed in range(20):
        cluster = Cluster(3, seed=seed)
        leader = cluster.leader()
        followers = cluster.followers()
        cluster.run(1_000)
        for host in followers:
            cluster.hold(leader.name, host.name)
            cluster.hold(host.name, leader.name)
        cluster.run(400)
        for host in followers:
            host.silent(leader.name)
        cluster.run(350)
        assert any(host.raft.leads() for host in followers), f"seed {seed}"


def test_leader_stays_when_only_one_follower_stops_hearing_it() -> None:
    for seed in range(10):
        cluster = Cluster(3, seed=seed)
        leader = cluster.leader()
        term = leader.raft.term()
        for host in cluster.followers():
            cluster.hold(leader.name, host.name)
            cluster.run(400)
            host.silent(leader.name)
            cluster.run(200)
            cluster.release(leader.name, host.name)
            cluster.run(1_000)
        assert leader.raft.leads()
        assert leader.raft.term() == term


# ---- hole g: no pickle, no strangers' commands ----------------------------------------------------------------------


def test_nothing_is_ever_unpickled(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise AssertionError("something reached an unpickler")

    for name in ("loads", "load", "Unpickler"):
        monkeypatch.setattr(pickle, name, refuse)
        monkeypatch.setattr(pysyncobj.pickle, name, refuse, raising=False)
    cluster = Cluster(3, compact_entries=20)
    bomb = pickle.dumps(("put", (1,)))
    for _ in range(60):
        cluster.propose(bomb)
    cluster.crash(cluster.followers()[0].name)
    cluster.propose(bomb)
    for name in cluster.names:
        if cluster[name].node is None:
            cluster.restart(name)
    cluster.run(2_000)
    assert cluster.converged()


@pytest.mark.parametrize("kind", [2, 3, 4, 255])
def test_library_commands_are_rejected_on_wire_and_in_log(kind: int) -> None:
    command = bytes([kind]) + pickle.dumps(("add", "evil:1"))
    with pytest.raises(MalformedFrame, match="unknown kind"):
        decode(encode(1, 0, 0, Append(1, 0, 1, (LogEntry(1, command),))), 1 << 20)
    _, host = lone()
    host.store.append(Entry(2, 1, command))
    host.inject("n2", Append(2, 1, 2), term=1)
    host.cycle()  # acknowledges, and applies in the next
    with pytest.raises(BrokenInvariant, match="unknown kind"):
        host.cycle()


def test_other_library_messages_are_rejected() -> None:
    _, host = lone()
    for message in ({"type": "apply_command", "command": b""}, {"type": "response_vote", "term": 1}):
        with pytest.raises(BrokenInvariant):
            host.raft._SyncObj__onMessageReceived(host.raft.members["n2"], message)
    with pytest.raises(BrokenInvariant):
        host.raft.queue_library_message("n2", {"type": "apply_command"})
    outbox = Outbox(host.raft.queue_library_message)
    outbox.setOnUtilityMessageCallback("add", print)
    assert outbox._onUtilityMessageCallbacks == {}


# ---- hole h: reads --------------------------------------------------------------------------------------------------


def test_deposed_leader_serves_no_reads() -> None:
    cluster = Cluster(3)
    old = cluster.leader()
    assert old.node is not None
    cluster.isolate(old.name)
    results: list[bool] = []
    old.node.read_barrier(results.append)
    cluster.run(3_000)
    assert results == [False]


def test_read_is_not_confirmed_by_earlier_rounds() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    cluster.run(500)
    assert leader.node is not None
    for host in cluster.followers():
        cluster.hold(leader.name, host.name)
    results: list[bool] = []
    leader.node.read_barrier(results.append)
    cluster.settle()
    assert results == []
    for host in cluster.followers():
        cluster.release(leader.name, host.name)
    cluster.settle()
    assert results == [True]


@pytest.mark.parametrize(
    ("standing", "ahead"), [(VotingStatus.EMPTY, 0), (VotingStatus.ASKING, 0), (VotingStatus.VOTER, 100)], ids=str
)
def test_read_is_confirmed_only_by_voters_and_real_rounds(standing: VotingStatus, ahead: int) -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    other = cluster.followers()[0]
    cluster.isolate(leader.name)
    assert leader.node is not None
    results: list[bool] = []
    leader.node.read_barrier(results.append)
    leader.cycle()
    raft = leader.raft

    def answer(says: VotingStatus, round_number: int) -> None:
        body = Appended(True, raft.commit_index(), 0, says)
        give(leader, other.name, body, term=raft.term(), round_number=round_number)

    answer(standing, raft.round + ahead)
    assert results == []
    answer(VotingStatus.VOTER, raft.round)
    assert results == [True]


def test_new_leader_serves_reads_only_after_its_first_commit() -> None:
    """A quorum confirms its rounds before that, but it may not know yet of everything that was committed."""
    cluster = Cluster(3)
    old = cluster.leader()
    cluster.propose(b"x")
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, Append) and bool(envelope.body.entries)
    cluster.crash(old.name)
    cluster.run_until(cluster.leaders)
    new = cluster.leaders()[0]
    assert new.node is not None
    results: list[bool] = []
    new.node.read_barrier(results.append)
    began = new.raft.round
    cluster.run_until(lambda: new.raft.confirmed_round() > began + 1)
    assert results == []
    cluster.drop = lambda source, target, envelope: False
    cluster.run_until(lambda: results)
    assert results == [True]


# ---- hole i: an exception in the application ------------------------------------------------------------------------


def test_entry_is_never_applied_twice() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    leader.application.raise_at = b"7"
    with pytest.raises(RuntimeError):
        cluster.propose(b"7", leader)
    with pytest.raises(RuntimeError):
        leader.cycle()  # fail-stop: nothing is applied again, nothing is skipped
    assert leader.application.applied == []


# ---- hole j: no chunked entries -------------------------------------------------------------------------------------


def test_entry_larger_than_batch_is_rejected() -> None:
    cluster = Cluster(3, entry_bytes_max=100, append_bytes_max=101)
    cluster.propose(b"x" * 100)
    cluster.run(200)
    assert cluster.converged()
    leader = cluster.leader()
    leader.application.to_propose.append(b"x" * 101)
    with pytest.raises(BrokenInvariant, match="at most 100"):
        leader.cycle()


# ---- holes k1, k2, k3, k4, k5, n: snapshots -------------------------------------------------------------------------


def snapshot_of(host: Host, index: int, term: int, items: list[bytes]) -> SnapshotMeta:
    host.application.applied = items
    return host.snapshots.write(index, term, term, host.application.capture().encode())


def stored(log: list[tuple[int, int]], *, term: int = 3, commit: int = 0) -> MemoryStore:
    entries = [Entry(index, entry_term, NO_OP) for index, entry_term in log]
    return MemoryStore(new_disk(entries=entries, term=term, commit_index=commit, created=True))


def test_crash_between_snapshot_and_compaction_loses_nothing() -> None:
    cluster = Cluster(3, boot=False)
    host = cluster["n1"]
    meta = snapshot_of(host, 8, 1, [b"a"])
    host.store = stored([(1, 0)] + [(index, 1) for index in range(2, 11)], commit=8)
    host.store.disk.volume.durable.snapshot = host.store.image.snapshot = meta
    host.boot()
    assert log_of(host)[-1] == (10, 1)
    assert host.application.applied == [b"a"]
    assert (host.raft.applied_index(), host.raft.commit_index()) == (8, 8)


@pytest.mark.parametrize("log", [[(1, 0), (2, 1)], [(1, 0)] + [(index, 2) for index in range(2, 12)]])
def test_interrupted_snapshot_install_completes_at_restart(log: list[tuple[int, int]]) -> None:
    cluster = Cluster(3, boot=False)
    host = cluster["n1"]
    meta = snapshot_of(host, 8, 3, [b"a"])
    host.store = stored(log)
    host.store.disk.volume.durable.snapshot = host.store.image.snapshot = meta
    host.boot()
    assert log_of(host) == [(7, 3), (8, 3)]
    assert (host.raft.applied_index(), host.raft.commit_index()) == (8, 8)


@pytest.mark.parametrize(("hint", "expected"), [(0, 1), (3, 3), (99, 5)])
def test_the_stored_commit_index_is_a_hint_kept_within_the_log(hint: int, expected: int) -> None:
    cluster = Cluster(3, boot=False)
    host = cluster["n1"]
    host.store = stored([(1, 0)] + [(index, 1) for index in range(2, 6)], commit=hint)
    host.boot()
    assert host.raft.commit_index() == expected
    host.cycle()
    assert host.raft.applied_index() == expected


def test_log_with_missing_start_is_rejected() -> None:
    cluster = Cluster(3, boot=False)
    host = cluster["n1"]
    host.store = stored([(7, 1), (8, 1)])
    with pytest.raises(StoreError, match="no snapshot of the earlier entries"):
        host.boot()
    host.store = stored([(17, 1), (18, 1)])
    host.store.disk.volume.durable.snapshot = host.store.image.snapshot = snapshot_of(host, 8, 1, [])
    with pytest.raises(StoreError, match="entries 9 to 16 are missing"):
        host.boot()


def test_unreadable_snapshot_prevents_startup() -> None:
    cluster = Cluster(3, boot=False)
    host = cluster["n1"]
    meta = snapshot_of(host, 8, 1, [b"a"])
    host.store = stored([(7, 1), (8, 1)])
    host.store.disk.volume.durable.snapshot = host.store.image.snapshot = meta
    host.snapshots.files[meta.file] = b"garbage"
    with pytest.raises(StoreError, match="checksum is wrong"):
        host.boot()


def behind_by_a_snapshot(**settings: Any) -> tuple[Cluster, Host, Host]:
    """A cluster whose leader has compacted away what one node, just back, is missing."""
    cluster = Cluster(3, compact_entries=20, **settings)
    leader = cluster.leader()
    away = cluster.followers()[0]
    cluster.propose(b"first")
    cluster.crash(away.name)
    for number in range(60):
        cluster.propose(b"%d" % number)
    assert leader.raft.first_index() > away.store.entry(len(away.store) - 1).index
    return cluster, leader, away


def test_a_node_far_behind_gets_a_snapshot_in_chunks() -> None:
    cluster, leader, away = behind_by_a_snapshot(snapshot_chunk_bytes=32)
    cluster.restart(away.name)
    cluster.run(1_000)
    assert cluster.converged()
    assert away.application.restored == 1
    assert leader.store.snapshot is not None
    chunks = cluster.bodies(SnapshotChunk)
    assert len(chunks) > 5
    assert max(len(chunk.data) for chunk in chunks) == 32
    cluster.propose(b"after")
    assert cluster.converged()
    cluster.restart(away.name)  # from the snapshot it has received
    cluster.run(500)
    assert cluster.converged()


def test_corrupt_snapshot_is_neither_acknowledged_nor_installed() -> None:
    cluster, _, away = behind_by_a_snapshot()
    away.snapshots.corrupt_next = True
    away.hold_background = True
    cluster.restart(away.name)
    cluster.run(200)
    before = log_of(away)
    away.hold_background = False
    away.cycle()
    assert log_of(away) == before
    assert away.application.restored == 0
    assert away.store.snapshot is None
    cluster.run(3_000)  # the leader sends it again
    assert cluster.converged()


def test_snapshot_transfer_does_not_flood_follower() -> None:
    cluster, leader, away = behind_by_a_snapshot(snapshot_chunk_bytes=32)
    cluster.restart(away.name)
    cluster.hold(away.name, leader.name)
    cluster.log.clear()
    cluster.run(500)
    assert len([item for item in cluster.sent(SnapshotChunk) if item[1] == away.name]) <= 4
    assert len([item for item in cluster.sent(Append) if item[1] == away.name]) <= 8
    cluster.release(away.name, leader.name)
    cluster.run(1_500)
    assert cluster.converged()


def test_snapshot_transfer_resumes_where_it_stopped() -> None:
    cluster, leader, away = behind_by_a_snapshot(snapshot_chunk_bytes=16)
    cluster.restart(away.name)
    cluster.run_until(lambda: away.snapshots.received_bytes > 64)
    cluster.disconnect(leader.name, away.name)
    cluster.run(50)
    cluster.heal()
    cluster.run(1_000)
    assert cluster.converged()
    assert leader.store.snapshot is not None
    assert away.snapshots.received_bytes == leader.store.snapshot.size_bytes


def chunk_of(meta: SnapshotMeta, payload: bytes, data: bytes | None = None) -> SnapshotChunk:
    data = payload if data is None else data
    return SnapshotChunk(meta.index, meta.term, meta.previous_term, len(payload), meta.checksum, 0, data)


def test_old_snapshot_is_acknowledged_but_not_installed() -> None:
    cluster, host = lone()
    payload = b"".join(host.application.capture().encode())
    old = cluster["n2"].snapshots.write(3, 1, 1, [payload])
    give(host, "n2", Append(1, 0, 6, entries(1, 1, 1, 1, 1)), term=1)
    cluster.log.clear()
    give(host, "n2", chunk_of(old, payload), term=1)
    assert [answer.match for answer in answers(cluster, Appended)] == [6]
    assert host.application.restored == 0
    assert log_of(host)[-1] == (6, 1)
    # The same when it was overtaken while it was being verified.
    newer = cluster["n2"].snapshots.write(9, 1, 1, [payload])
    host.hold_background = True
    give(host, "n2", chunk_of(newer, payload), term=1)
    give(host, "n2", Append(6, 1, 10, entries(1, 1, 1, 1)), term=1)
    host.hold_background = False
    host.cycle()
    host.cycle()
    assert host.application.restored == 0
    assert host.raft.applied_index() == 10


def loading(index: int = 9) -> tuple[Cluster, Host]:
    """A follower whose background thread has a snapshot of ``index`` from n2 to load, and is held."""
    cluster, host = lone()
    payload = b"".join(CapturedList([b"loaded"]).encode())
    host.hold_background = True
    give(host, "n2", chunk_of(cluster["n2"].snapshots.write(index, 1, 1, [payload]), payload), term=1)
    cluster.log.clear()
    return cluster, host


def test_snapshot_is_loaded_outside_cycles_and_acknowledged_after_swap() -> None:
    cluster, host = loading()
    assert host.node is not None
    collect = Mock()
    host.node.free_states_with(collect)
    give(host, "n2", Append(1, 0, 1), term=1)
    assert [answer.match for answer in answers(cluster, Appended)] == [1], "heartbeats are answered meanwhile"
    assert host.application.loaded == 0
    host.run_first_background()
    assert (host.application.loaded, host.application.applied) == (1, [])
    host.cycle()
    assert (host.application.loaded, host.application.applied) == (1, [b"loaded"])
    assert [answer.match for answer in answers(cluster, Appended)] == [9]
    collect.assert_not_called()
    host.run_first_background()
    collect.assert_called_once()


def test_entries_acknowledged_during_load_survive_the_swap() -> None:
    cluster, host = loading(3)
    give(host, "n3", Append(1, 0, 1, entries(1, 1, 2, 2)), term=2)
    assert [answer.match for answer in answers(cluster, Appended)] == [5]
    host.run_first_background()
    host.cycle()
    assert host.application.applied == [b"loaded"]
    assert (log_of(host)[-1], host.raft.term(), host.raft.commit_index()) == ((5, 2), 2, 3)


def test_second_snapshot_waits_until_the_first_is_loaded() -> None:
    cluster, host = loading()
    payload = b"".join(CapturedList([b"second"]).encode())
    second = chunk_of(cluster["n2"].snapshots.write(20, 1, 1, [payload]), payload)
    for index, state in ((9, b"loaded"), (20, b"second")):
        give(host, "n2", second, term=1)
        assert len(host.tasks) == 1
        host.run_first_background()
        host.cycle()
        assert (host.raft.applied_index(), host.application.applied) == (index, [state])


def test_node_elected_during_load_keeps_its_own_state() -> None:
    _, host = loading(3)
    give(host, "n2", Append(1, 0, 1, entries(1, 1)), term=1)
    give(host, "n2", TimeoutNow(), term=1)
    give(host, "n3", Vote(), term=2)
    assert host.raft.leads()
    host.run_first_background()
    host.cycle()
    assert host.raft.leads() and host.application.restored == 0 and host.raft.incoming is None


def receiving(index: int) -> Host:
    """A follower that has the first bytes of a snapshot of ``index`` from n2."""
    cluster, host = lone()
    payload = b"".join(CapturedList([b"loaded"]).encode())
    whole = chunk_of(cluster["n2"].snapshots.write(index, 1, 1, [payload]), payload)
    give(host, "n2", msgspec.structs.replace(whole, data=whole.data[:3]), term=1)
    assert host.node.status().snapshot_missing_bytes
    return host


def test_follower_is_ready_once_entries_overtake_a_transfer() -> None:
    host = receiving(3)
    give(host, "n3", Append(1, 0, 2, entries(1, 1, 2)), term=2)
    assert host.node.status().snapshot_missing_bytes, "the snapshot is still newer than the state"
    give(host, "n3", Append(4, 2, 4), term=2)
    assert host.node.status().reason == ""
    assert not host.snapshots.files, "the partial file is deleted"


def test_node_elected_during_a_transfer_abandons_it() -> None:
    host = receiving(3)
    give(host, "n2", Append(1, 0, 1, entries(1, 1)), term=1)
    give(host, "n2", TimeoutNow(), term=1)
    give(host, "n3", Vote(), term=2)
    assert host.raft.leads() and not host.node.status().snapshot_missing_bytes


def test_crash_between_load_and_swap_repeats_the_transfer() -> None:
    cluster, _, away = behind_by_a_snapshot()
    away.hold_background = True
    cluster.restart(away.name)
    cluster.run_until(lambda: away.tasks)
    away.run_first_background()
    assert away.application.loaded == 1
    cluster.crash(away.name)
    away.hold_background = False
    cluster.restart(away.name)
    assert away.store.snapshot is None
    cluster.run_until(cluster.converged)


def test_slow_local_snapshot_does_not_replace_newer_received_one() -> None:
    cluster, host = lone()
    give(host, "n2", Append(1, 0, 4, entries(1, 1, 1)), term=1)
    assert host.node is not None
    host.hold_background = True
    host.node.take_snapshot(lambda index, size, error: None)
    host.cycle()
    payload = b"".join(host.application.capture().encode())
    newer = cluster["n2"].snapshots.write(9, 1, 1, [payload])
    give(host, "n2", chunk_of(newer, payload), term=1)
    host.tasks.rotate(1)  # the received one is verified first
    host.hold_background = False
    host.cycle()
    host.cycle()
    assert host.store.snapshot is not None
    assert host.store.snapshot.index == 9
    assert host.raft.applied_index() == 9
    assert list(host.snapshots.files) == [host.store.snapshot.file]


def test_snapshot_messages_never_move_commit_index() -> None:
    cluster, host = lone()
    payload = b"".join(host.application.capture().encode()) + b"more"
    meta = cluster["n2"].snapshots.write(30, 2, 2, [payload])
    give(host, "n2", Append(1, 0, 1, entries(1, 1)), term=1)
    give(host, "n3", chunk_of(meta, payload, payload[:1]), term=2)
    assert host.raft.commit_index() == 1
    assert host.application.indexes == []


# ---- hole l: membership ---------------------------------------------------------------------------------------------


def test_library_cannot_change_configured_voters() -> None:
    _, host = lone()
    library: Any = host.raft
    with pytest.raises(Exception, match="dynamicMembershipChange is disabled"):
        library.addNodeToCluster("evil:1")
    host.cycle()
    assert sorted(node.id for node in library.otherNodes) == ["n2", "n3"]
    assert len(host.store) == 1


# ---- hole o: one voice per voter ------------------------------------------------------------------------------------


def test_duplicate_votes_count_once() -> None:
    cluster, host = candidate(5)
    term = host.raft.term()
    for _ in range(3):
        give(host, "n2", Vote(), term=term)
    assert host.raft.role() is Role.CANDIDATE
    give(host, "n3", Vote(), term=term)
    assert host.raft.leads()
    assert cluster.clock.now_s > 0


def candidate(size: int) -> tuple[Cluster, Host]:
    cluster, host = lone(size)
    while not cluster.sent(PreVoteRequest):
        cluster.clock.now_s += 0.1
        host.cycle()
    for peer in cluster.names[1:]:
        give(host, peer, PreVote(host.raft.term() + 1), term=host.raft.term())
        if host.raft.role() is Role.CANDIDATE:
            return cluster, host
    raise AssertionError("not a candidate")


def test_a_vote_after_the_candidates_own_deadline_does_not_count() -> None:
    cluster, host = candidate(3)
    term = host.raft.term()
    cluster.clock.now_s += 2
    give(host, "n2", Vote(), term=term)
    assert not host.raft.leads()


def test_two_leaders_of_one_term_stop_the_node() -> None:
    cluster = Cluster(3)
    leader = cluster.leader()
    leader.inject(cluster.followers()[0].name, Append(1, 0, 1), term=leader.raft.term())
    with pytest.raises(BrokenInvariant, match="both lead term"):
        leader.cycle()


# ---- the page about it ----------------------------------------------------------------------------------------------


def test_tests_named_in_raft_docs_exist() -> None:
    root = Path(__file__).parents[2]
    page = (root / "docs/design/raft.md").read_text()
    tests = "\n".join(path.read_text() for path in sorted((root / "tests").rglob("test_*.py")))
    named = set(re.findall(r"`(test_\w+)`", page))
    assert len(named) > 40
    assert [name for name in sorted(named) if f"def {name}(" not in tests] == []
    assert all((root / path).exists() for path in re.findall(r"`(tests/[\w/]+\.py)`", page))


# ---- Late messages, and flow control ---------------------------------------------------------------------------------


def test_an_acknowledgement_of_an_earlier_term_commits_nothing():
    cluster = Cluster()
    leader = cluster.leader()
    follower = cluster.followers()[0]
    cluster.drop = lambda *_: True
    cluster.propose(b"x")
    raft = leader.raft
    for term, applied in ((raft.term() - 1, []), (raft.term(), [b"x"])):
        answer = Appended(True, raft.last_index(), 0, VotingStatus.VOTER)
        give(leader, follower.name, answer, term=term, round_number=raft.round)
        cluster.run(5)
        assert leader.application.applied == applied


def test_a_request_of_an_earlier_term_gets_no_vote():
    cluster, host = lone()
    give(host, "n2", VoteRequest(9, 1, False), term=3)
    assert answers(cluster, Vote)
    give(host, "n2", VoteRequest(9, 1, False), term=2)
    assert not cluster.sent(Vote) and cluster.sent(StaleTerm)


def test_messages_to_silent_follower_are_bounded():
    cluster = Cluster(entry_bytes_max=1_100, append_bytes_max=3_500)
    leader = cluster.leader()
    slow = cluster.followers()[0]
    cluster.hold(slow.name, leader.name)
    for _ in range(30):
        cluster.propose(bytes(1_000))
    assert slow.store.size_bytes < 9_000
    cluster.release(slow.name, leader.name)
    cluster.run_until(cluster.converged)
    assert max(len(append.entries) for append in cluster.bodies(Append)) == 3


def test_a_follower_may_have_two_full_messages_in_flight():
    cluster = Cluster(entry_bytes_max=1_100, append_bytes_max=3_500)
    leader = cluster.leader()
    slow = cluster.followers()[0]
    cluster.hold(slow.name, leader.name)
    before = slow.raft.last_index()
    for _ in range(10):
        cluster.propose(bytes(1_000))
    assert slow.raft.last_index() - before == 7


def test_large_entries_travel_singly_and_two_at_a_time():
    cluster = Cluster()
    leader = cluster.leader()
    slow = cluster.followers()[0]
    cluster.hold(slow.name, leader.name)
    before = slow.raft.last_index()
    for _ in range(8):
        cluster.propose(bytes(800_000))
    assert slow.raft.last_index() - before == 2
    cluster.release(slow.name, leader.name)
    cluster.run_until(cluster.converged)
    assert max(len(append.entries) for append in cluster.bodies(Append)) == 1
    assert leader.node.settings.frame_bytes_max() > 4 << 20, "one large entry is sent alone"


def test_a_leader_sends_nothing_to_a_disconnected_follower():
    cluster = Cluster()
    leader = cluster.leader()
    away, present = cluster.followers()
    cluster.crash(away.name)
    leader.send = Mock(wraps=leader.send)
    cluster.propose(b"x")
    cluster.run(300)
    assert {call.args[0] for call in leader.send.call_args_list} == {present.name}


def test_response_to_earlier_round_still_counts_as_quorum_contact():
    cluster = Cluster()
    leader = cluster.leader()
    follower = cluster.followers()[0]
    cluster.drop = lambda *_: True
    cluster.propose(b"answered")
    raft = leader.raft
    answered_round = raft.round
    answer = Appended(True, raft.last_index(), 0, VotingStatus.VOTER)
    cluster.propose(b"not answered")
    give(leader, follower.name, answer, term=raft.term(), round_number=answered_round)
    assert raft.quorum_contact_s() == cluster.clock.now_s


# ---- election timers -------------------------------------------------------------------------------------------------


def test_a_sole_voter_elects_itself_once():
    host = Cluster(1).leader()
    assert log_of(host) == [(1, 0), (2, 1)]


@pytest.mark.parametrize(("message", "asks_soon"), [(StaleTerm(), True), (Vote(), False)], ids=["stale term", "other"])
def test_only_response_rejecting_stale_term_triggers_early_election(message, asks_soon):
    cluster, host = lone()
    give(host, "n2", message, term=5)
    cluster.run(150)
    assert bool(cluster.sent(PreVoteRequest)) == asks_soon


@pytest.mark.parametrize(("chance", "timeout_s"), [(0.0, 0.1), (1.0, 0.3)])
def test_a_fast_election_is_retried_after_one_to_three_times_its_delay(chance, timeout_s):
    _, host = lone()
    give(host, "n2", Append(1, 0, 1), term=1)
    host.raft.suspect("n2")
    host.raft.rng = Mock(random=lambda: chance)
    assert host.raft.election_timeout_s() == pytest.approx(timeout_s)


# ---- snapshots that are lost, rejected or overtaken ------------------------------------------------------------------


def test_heartbeats_alone_restart_a_snapshot_transfer_that_has_stalled():
    cluster, leader, away = behind_by_a_snapshot()
    other = cluster.followers()[0]
    cluster.drop = lambda source, target, envelope: isinstance(envelope.body, SnapshotChunk)
    cluster.restart(away.name)
    cluster.run_until(lambda: cluster.sent(SnapshotChunk))
    cluster.log.clear()
    for _ in range(8):
        cluster.clock.now_s += 0.15
        leader.cycle()
        other.cycle()
    assert len(cluster.sent(SnapshotChunk)) == 1


def test_follower_without_disk_space_installs_snapshot_later():
    cluster, _, away = behind_by_a_snapshot()
    away.snapshots.receive_begin = away.snapshots.receive_chunk = full = Mock(side_effect=StoreError("no space"))
    cluster.restart(away.name)
    cluster.run_until(lambda: full.called)
    del away.snapshots.receive_begin, away.snapshots.receive_chunk
    cluster.run_until(cluster.converged)
    assert away.application.restored == 1


@pytest.mark.parametrize("overtaken", [False, True])
def test_a_snapshot_is_logged_as_installed_only_if_it_replaced_the_state(overtaken, caplog):
    caplog.set_level("INFO")
    cluster, host = lone()
    payload = b"".join(host.application.capture().encode())
    host.hold_background = True
    give(host, "n2", chunk_of(cluster["n2"].snapshots.write(3, 1, 1, [payload]), payload), term=1)
    if overtaken:
        give(host, "n2", Append(1, 0, 4, entries(1, 1, 1)), term=1)
    host.hold_background = False
    host.cycle()
    assert ("replaced by the leader's snapshot" in caplog.text) != overtaken


def test_a_membership_change_right_after_the_snapshot_survives_a_restart():
    host = Cluster(boot=False)["n1"]
    roster = Roster(9, {"n1": "", "n2": ""}, ("n1", "n2"), ("n1", "n2", "n3"))
    host.store = stored([(7, 1), (8, 1)])
    host.store.disk.volume.durable.snapshot = host.store.image.snapshot = snapshot_of(host, 8, 1, [])
    host.store.append(Entry(9, 1, encode_roster(roster)))
    host.boot()
    assert host.raft.roster == roster


def test_a_gap_after_the_snapshot_is_reported_with_its_exact_entries():
    host = Cluster(boot=False)["n1"]
    host.store = stored([(17, 1), (18, 1)])
    host.store.disk.volume.durable.snapshot = host.store.image.snapshot = snapshot_of(host, 7, 1, [])
    with pytest.raises(StoreError, match="entries 8 to 16 are missing"):
        host.boot()


@pytest.mark.gate
def test_many_small_entries_are_sent_within_frame_limit():
    """The encoding adds a few bytes to each entry, which the limit on the size of the entries does not count."""
    cluster = Cluster(entry_bytes_max=100, append_bytes_max=17_000, snapshot_chunk_bytes=32)
    leader = cluster.leader()
    behind = cluster.followers()[0]
    for _ in range(17_000):
        leader.store.append(Entry(leader.raft.last_index() + 1, leader.raft.term(), NO_OP))
    cluster.run(300)
    assert behind.node.frames_malformed == 0
    assert behind.raft.last_index() == leader.raft.last_index()


def test_healthy_node_computes_one_digest_per_comparison():
    cluster = Cluster()
    follower = cluster.followers()[0]
    follower.hold_background = True
    cluster.propose(COMPARE)
    cluster.propose(b"later")
    assert len(follower.tasks) == 1
