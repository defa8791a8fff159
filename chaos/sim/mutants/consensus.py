"""Mutants of consensus: durability, elections, members, the log and reads."""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest import mock

from msgspec.structs import replace

from chaos.sim.mutants.registry import Patches, register_mutant
from chaos.sim.mutants.wrong_disks import ignore_reminders
from sidecar.consensus import compaction, log_store
from sidecar.consensus.bootstrap import Bootstrap
from sidecar.consensus.handover import Handover
from sidecar.consensus.library import StoreJournal
from sidecar.consensus.members import Contacts, Rosters
from sidecar.consensus.messages import Append, SnapshotChunk, VoteRequest
from sidecar.consensus.node import Cycle, Node
from sidecar.consensus.progress import Progress
from sidecar.consensus.raft import Raft
from sidecar.consensus.reads import Reads
from sidecar.proposer import Proposer

# ---- consensus: durability -------------------------------------------------------------------------------------------


@register_mutant("power", breaks="sent-before-durable acked-lost")
def acknowledge_before_fsync() -> Patches:
    """Delay each disk sync by one cycle of the node's loop, so that messages report state that is not yet on disk."""
    begin_cycle = Node.begin_cycle

    def sync_late(self: Node) -> Cycle:
        cycle = begin_cycle(self)
        if cycle.durable is not None:
            late = vars(self).get("late", lambda: None)
            vars(self)["late"] = cycle.durable
            cycle.durable = late
        return cycle

    yield Node, "begin_cycle", sync_late


@register_mutant("bad-hosts", breaks="sent-before-durable false-acknowledgement")
def acknowledge_with_the_answers() -> Patches:
    """Let a follower that answers its clients before its sync send its acknowledgements then too."""
    only_replicates = Node._only_replicates
    yield Node, "_only_replicates", lambda self: only_replicates(self) or self._only_follows()


@register_mutant("elections", breaks="double-vote")
def forget_the_vote_at_restart() -> Patches:
    """Ignore the stored term and vote when a node starts."""
    yield StoreJournal, "getCurrentTerm", lambda self: self.store.entry(-1).term
    yield StoreJournal, "getVotedForNodeId", lambda self: None


@register_mutant("wipe", breaks="acked-lost leader-completeness")
def vote_with_an_empty_disk() -> Patches:
    """Let a node that lost its disk vote immediately, although it may already have voted in this term."""
    yield Bootstrap, "_mark_if_empty", lambda self: None
    yield from ignore_reminders()


@register_mutant("lost-disks", breaks="wrong-answer")
def count_lives_anew() -> Patches:
    """Reset a node's count of process starts on a new disk, so that old log entries seem to answer new requests."""
    yield log_store, "next_incarnation", lambda last, wall_ms: last + 1
    # An empty node then applies all such entries, and takes requests meanwhile.
    yield compaction.Compaction, "start_if_due", lambda self: None
    yield Proposer, "_check_enabled", lambda self, command: None


@register_mutant("lost-disks", breaks="storm")
def never_overtake_an_earlier_life() -> Patches:
    """Never raise a node's count of process starts above that of its lost disk, so that its proposals are rejected."""
    yield Proposer, "_advance_incarnation", lambda self: None


# ---- consensus: elections --------------------------------------------------------------------------------------------


@register_mutant("slow-hosts", breaks="slow-is-dead")
def take_slow_for_dead() -> Patches:
    """Keep the timeouts of a leader and its followers fixed, however slow their disks are."""
    yield Raft, "patience_s", lambda self: 0.0


@register_mutant("slow-hosts", breaks="slow-leader")
def lead_from_a_slow_disk() -> Patches:
    """Never hand over to a voter with a faster disk."""
    yield Handover, "transfer_if_slow", lambda self: None


@register_mutant("slow-hosts", breaks="slow-read")
def hurry_reads() -> Patches:
    """Fail a read after one election timeout, however slow the disks are."""
    yield Reads, "delay_s", lambda self: 0.0


@register_mutant("net5", breaks="election-safety leader-completeness commit-without-quorum")
def count_the_own_vote_twice() -> Patches:
    """Count a candidate's own vote twice, so that two of five nodes form a majority."""
    yield Raft, "_is_quorum", lambda self, others: others is not None and 2 * (len(others) + 2) > len(self.members) + 1


@register_mutant("elections", "kill9", breaks="leader-completeness acked-lost")
def vote_for_a_shorter_log() -> Patches:
    """Grant a vote to any candidate, even if its log is missing entries."""
    vote = Raft._on_vote_request
    promise = Raft._on_pre_vote_request
    complete = {"last_index": 1 << 60, "last_term": 1 << 60}
    yield (
        Raft,
        "_on_vote_request",
        lambda self, peer, term, request: vote(self, peer, term, VoteRequest(**complete, transfer=request.transfer)),
    )
    yield (
        Raft,
        "_on_pre_vote_request",
        lambda self, peer, request: promise(self, peer, type(request)(request.candidate_term, **complete)),
    )


# ---- consensus: members ----------------------------------------------------------------------------------------------

_TWO_MAJORITIES = "commit-without-quorum election-safety leader-completeness state-machine-safety log-matching"


@register_mutant("members", breaks=_TWO_MAJORITIES)
def commit_without_the_new_voters() -> Patches:
    """Drop removed voters from the commit quorum, but never add promoted voters to it."""
    use = Raft._use_last_roster
    become_leader = Raft.become_leader

    def only_shrink(self: Raft) -> None:
        before = self.other_voters
        use(self)
        self.other_voters &= before

    def track_all_members(self: Raft) -> None:
        """Become the leader, and track when each member last responded.

        Without this patch, the leader would track only the nodes in ``other_voters``. The mutant leaves promoted voters
        out of that set, so it would break more than the commit rule.
        """
        become_leader(self)
        self.answered_s = dict.fromkeys(self.members.values(), self._now())

    yield Raft, "_use_last_roster", only_shrink
    yield Raft, "become_leader", track_all_members


@register_mutant("members", breaks=f"{_TWO_MAJORITIES} no-convergence snapshot-roster")
def forget_the_members_in_a_snapshot() -> Patches:
    """Omit the members from snapshots, so that a restored node treats its configured peers as the voters."""
    yield compaction, "with_roster", lambda roster, state: state


@register_mutant("members", breaks=f"{_TWO_MAJORITIES} no-convergence")
def forget_later_members_at_restart() -> Patches:
    """Ignore the membership changes in the log when a node starts."""
    load = Rosters.load
    yield Rosters, "load", lambda self, of_snapshot, later: load(self, of_snapshot, ())


@register_mutant("members", breaks="snapshot-roster")
def snapshot_the_latest_members() -> Patches:
    """Write the latest list of members into a snapshot, even if it is not committed yet."""
    write = compaction.Compaction._write

    def write_latest(self: compaction.Compaction, *args: Any, **options: Any) -> None:
        with mock.patch.object(Rosters, "at", lambda rosters, index: rosters.last):
            write(self, *args, **options)

    yield compaction.Compaction, "_write", write_latest


@register_mutant("members", breaks="admitted-early")
def admit_under_uncommitted_members() -> Patches:
    """Admit an empty node as a voter while the latest list of members can still be truncated."""
    admit = Raft._admit_if_ready

    def admit_anyway(self: Raft, peer: str, progress: Progress) -> None:
        with mock.patch.object(self, "roster", replace(self.roster, index=0)):
            admit(self, peer, progress)

    yield Raft, "_admit_if_ready", admit_anyway


@register_mutant("members", breaks="no-convergence")
def refuse_a_leader_that_joined_later() -> Patches:
    """Accept connections only from known members, so that a node that missed a change rejects a new leader."""
    yield Contacts, "admits", lambda self, peer, about: peer in self.addresses


# ---- consensus: the log ----------------------------------------------------------------------------------------------


@register_mutant("net", "crash", breaks="commit-without-quorum leader-completeness acked-lost")
def count_what_was_sent_as_stored() -> Patches:
    """Make the leader count entries as replicated as soon as it has sent them."""
    replicate_to = Raft._replicate_to

    def replicate_and_count(
        self: Raft, peer: str, progress: Progress, heartbeat: bool, shared: dict[int, Append]
    ) -> bool:
        sent = replicate_to(self, peer, progress, heartbeat, shared)
        self.match_indexes[self.members[peer]] = progress.next_index - 1
        return sent

    yield Raft, "_replicate_to", replicate_and_count


@register_mutant("snap", breaks="false-acknowledgement")
def acknowledge_the_whole_log() -> Patches:
    """Make a follower acknowledge its whole log, although the leader's message covers only a part of it."""
    on_append = Raft._on_append
    answer = Raft._answer

    def answer_for_all(self: Raft, peer: str, *, accepted: bool, match: int, retry_from: int) -> None:
        answer(self, peer, accepted=accepted, match=self.last_index() if accepted else match, retry_from=retry_from)

    def append_and_overstate(self: Raft, peer: str, append: Append) -> None:
        self._answer = partial(answer_for_all, self)  # type: ignore[method-assign]
        on_append(self, peer, append)
        del self._answer

    yield Raft, "_on_append", append_and_overstate


@register_mutant("crash", "net", breaks="log-matching state-machine-safety")
def append_to_another_past() -> Patches:
    """Make a follower append the leader's entries without checking that the previous entry's term matches."""
    on_append = Raft._on_append

    def append_anyway(self: Raft, peer: str, append: Append) -> None:
        term = self.term_at(append.previous_index)
        on_append(self, peer, append if term is None else replace(append, previous_term=term))

    yield Raft, "_on_append", append_anyway


@register_mutant("snap", "snapcrash", breaks="state-machine-safety")
def snapshot_moves_the_commit_index() -> Patches:
    """Advance the commit index to a snapshot's index as soon as the first chunk of the snapshot arrives."""
    on_chunk = Raft._on_chunk

    def move(self: Raft, peer: str, chunk: SnapshotChunk) -> None:
        on_chunk(self, peer, chunk)
        self._raise_commit_index(min(chunk.index, self.last_index()))

    yield Raft, "_on_chunk", move


@register_mutant("snapcrash", breaks="stopped")
def compact_beyond_the_snapshot() -> Patches:
    """Truncate the log past the snapshot, which drops the entries committed while the snapshot was being written."""
    compacted = Raft.compact_log

    def compact_all(self: Raft, meta: Any, keep_entries: int, keep_bytes: int, *, waits: bool = False) -> None:
        compacted(self, meta, 0, 0)
        if self.commit_index() > self.first_index() + 1:
            self.store.truncate_to(self.commit_index() - self.first_index() - 1)

    yield Raft, "compact_log", compact_all


# ---- reads -----------------------------------------------------------------------------------------------------------


@register_mutant("net", breaks="stale-read")
def read_without_a_barrier() -> Patches:
    """Answer a linearizable read from local state, without a read barrier."""
    yield Node, "read_barrier", lambda self, done: done(True)


@register_mutant("net", breaks="stale-read", seeds_max=100)
def take_any_round_for_confirmed() -> Patches:
    """Let the leader answer a read before a majority has confirmed its leadership."""
    yield Raft, "confirmed_round", lambda self: self.round
