"""The hardened Raft: pysyncobj 0.3.17 as a pure state machine, one named repair after another.

What is kept of the library: its tick (when to stand for election, the commit rule, when a leader gives up, applying
in order), its log comparison when voting, its state. What is replaced: everything that met a socket, a file, a pickle
or a clock, and every handler in which the audit found a hole. docs/pysyncobj.md lists each divergence with its test.

Rules

1.  Messages in, ``tick``, make the store durable, messages out. This file only queues messages (``outbox``).
2.  A term or vote changes only through ``LogStore.set_term``; entries, through the journal adaptor or ``_on_append``.
3.  Nothing at or below the commit index is ever changed. A request to do so is a broken invariant: the node stops.
4.  A leader commits by counting voters whose durable log matches, in its own term. Its own copy is durable before any
    answer to it can exist, because its message leaves after the sync.
5.  Any message of a newer term makes this node a follower in that term, except requests for votes from a node that is
    cut off from a leader this node hears (stickiness), and pre-votes, which raise no term.
6.  A leader leads only while a quorum of voters answers it, and serves reads only on a round that a quorum echoed.
7.  A snapshot replaces the state only when it is complete, verified, and newer than what is committed here. The one
    exception repairs a state that differs from the majority's: see ``_is_wanted``.
8.  The clock is the injected one, randomness too, and the library's sets iterate in the same order on every machine.

How a node becomes a voter is told in founding.py, and how the members change in members.py.
"""

from __future__ import annotations

import logging
import math
import random
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from sidecar.consensus.founding import Admission, Founding
from sidecar.consensus.library import (
    NO_POLLER,
    BrokenInvariant,
    Library,
    Member,
    Outbox,
    StoreJournal,
    library,
    use_clock,
)
from sidecar.consensus.members import Rosters, entry_of, split_roster
from sidecar.consensus.messages import (
    NO_OP,
    TYPE_PAYLOAD,
    TYPE_ROSTER,
    Admit,
    Append,
    Appended,
    Body,
    Envelope,
    Hello,
    LogEntry,
    PreVote,
    PreVoteRequest,
    Roster,
    SnapshotChunk,
    SnapshotReceived,
    StaleTerm,
    Standing,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from sidecar.consensus.ports import (
    Application,
    Clock,
    Entry,
    LogStore,
    Role,
    SnapshotMeta,
    SnapshotStore,
    StoreError,
)
from sidecar.consensus.progress import Progress, Transfer, Writes

logger = logging.getLogger("tenure.consensus")

APPLY_ENTRIES_PER_TURN = 512
APPLY_BYTES_PER_TURN = 256 << 10  # some 2,000 requests, 50 ms: half a heartbeat
ROUNDS_REMEMBERED = 4_096
NO_ANSWER = 0  # the round of a message that only tells what is committed
# A follower whose agents wait for nothing hears of it with the next entry, or so much later.
COMMIT_TOLD_WITHIN_S = 0.002
# Followers hear of the commit of such an entry before the leader applies it, so all nodes apply it at the same time.
TOLD_FIRST_BYTES = 8 << 10


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Timings and bounds of the protocol; see NodeSettings."""

    node_id: str
    peers: tuple[str, ...]
    addresses: Mapping[str, str]
    bootstrap: bool
    heartbeat_s: float
    rest_s: float
    election_min_s: float
    election_max_s: float
    fast_election_max_s: float
    entry_bytes_max: int
    append_bytes_max: int
    snapshot_chunk_bytes: int


class Outgoing(msgspec.Struct, frozen=True):
    peer: str
    term: int
    round: int
    body: Body

    def same_frame(self, other: Outgoing) -> bool:
        return self.body is other.body and (self.term, self.round) == (other.term, other.round)


class Incoming:
    """A snapshot on its way here."""

    def __init__(self, meta: SnapshotMeta) -> None:
        self.meta = meta
        self.received = 0
        self.finishing = False

    @property
    def missing_bytes(self) -> int:
        return self.meta.size_bytes - self.received

    def is_of(self, chunk: SnapshotChunk) -> bool:
        return (self.meta.index, self.meta.checksum) == (chunk.index, chunk.checksum)


class Raft(Library):
    """One member of the cluster. Driven by node.py, on one thread. ``outbox`` is emptied by it, as its rules allow."""

    def __init__(
        self,
        settings: Settings,
        application: Application,
        store: LogStore,
        snapshots: SnapshotStore,
        clock: Clock,
        rng: random.Random,
    ) -> None:
        self.settings = settings
        self.application = application
        self.store = store
        self.snapshots = snapshots
        self.clock = clock
        self._now = clock.monotonic_s
        self.rng = rng
        self.outbox: list[Outgoing] = []
        self.rosters = Rosters({node: settings.addresses.get(node, "") for node in (settings.node_id, *settings.peers)})
        self.roster = self.rosters.last
        self.members = {node_id: Member(node_id) for node_id in settings.peers}  # the other voters
        self.connected_peers: set[str] = set()  # never iterated
        self.take_entries = True  # False while leadership is being handed over
        self.on_role_checked: Callable[[], None] = lambda: None
        self.before_long_apply: Callable[[], None] = lambda: None
        self.may_rest: Callable[[str], bool] = lambda peer: True  # whether that follower expects pauses of rest_s
        self.rests = False  # of a leader: its last heartbeat found nothing to do, and it has written nothing since

        self._votes: set[str] = set()  # never iterated
        self._campaign_until_s = 0.0
        self._pre_votes: set[str] | None = None  # of the pre-vote that is going on; never iterated
        self._transfer_campaign = False
        self._stand_alone = False
        self._leader_seen_s: float | None = None
        self._followed: str | None = None
        self._fast_until_s = 0.0

        self.progress: dict[str, Progress] = {}
        self.writes = Writes()  # of this node
        self.round = 0
        self._rounds_sent_s: deque[tuple[int, float]] = deque(maxlen=ROUNDS_REMEMBERED)
        self._heartbeat_due = False
        self._round_wanted = False
        self._tell_commit_s = math.inf  # when followers hear of it that have not been told
        self._answering_round = 0
        self._matched = 0  # how far this log is known to be the leader's, in this term
        self._applies_later = False

        self.incoming: Incoming | None = None
        self.wanted_state: tuple[int, int] | None = None  # index and term of the entry where this node's state differs
        self.state_is_wrong = False  # it differs from that of a majority
        self.replacements = 0  # of a state that differed
        self._applied_before = 0  # such a replacement
        self.joined = False

        use_clock(clock)
        self._founding = Founding(
            store,
            clock,
            settings.peers,
            self._send,
            bootstrap=settings.bootstrap,
            heartbeat_s=settings.heartbeat_s,
            election_max_s=settings.election_max_s,
        )
        super().__init__(
            Member(settings.node_id),
            [self.members[node_id] for node_id in sorted(settings.peers)],
            conf=self._library_settings(),
            transport=Outbox(self.library_sends),
        )
        self._recover()

    def _library_settings(self) -> object:
        conf: object = library.SyncObjConf(
            autoTick=False,
            raftMinTimeout=self.settings.election_min_s,
            raftMaxTimeout=self.settings.election_max_s,
            connectionTimeout=self.settings.election_max_s,
            appendEntriesPeriod=self.settings.heartbeat_s,
            leaderFallbackTimeout=self.settings.election_min_s,  # hole e: 30 s of a leader without followers
            appendEntriesUseBatch=True,  # one pass over the followers per turn, see replicate()
            appendEntriesBatchSizeBytes=self.settings.append_bytes_max,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,  # hole l
            useFork=False,
            pollerType=NO_POLLER,
            journalFile=StoreJournal(self.store),
        )
        return conf

    # ---- reading the state -----------------------------------------------------------------------------------------

    def first_index(self) -> int:
        return self.store.entry(0).index

    def last_index(self) -> int:
        return self.store.entry(-1).index

    def last_term(self) -> int:
        return self.store.entry(-1).term

    def term_at(self, index: int) -> int | None:
        position = index - self.first_index()
        return self.store.entry(position).term if 0 <= position < len(self.store) else None

    def is_voter(self) -> bool:
        return self._founding.is_voter() and self.settings.node_id in self.roster.voters

    def peers(self) -> list[str]:
        """The other members, with a vote or without."""
        return [node for node in sorted(self.roster.addresses) if node != self.settings.node_id]

    def commits_in_own_term(self) -> bool:
        """A leader's commit index says nothing about other nodes' past until its own no-op is committed (hole h)."""
        no_op = self.no_op_index
        return self.leads() and no_op is not None and self.commit_index() >= no_op

    def next_timer_s(self) -> float:
        """When ``tick`` has something to do by itself."""
        if self.leads():
            return min(self.heartbeat_due_s, self._tell_commit_s)
        return min(self.election_deadline_s, self._founding.next_timer_s())

    def rounds_left(self) -> None:
        """What this turn queued is leaving now: offsets and contact are measured from here."""
        if self._rounds_sent_s and self._rounds_sent_s[-1][0] == self.round:
            self._rounds_sent_s[-1] = (self.round, self._now())

    def _send(self, peer: str, body: Body, round_number: int = 0) -> None:
        self.outbox.append(Outgoing(peer, self.term(), round_number, body))

    # ---- recovery: the log is aligned to the snapshot, never wiped (holes k1, k2, k3) ------------------------------

    def _recover(self) -> None:
        """Stock wipes a journal that does not begin where the dump ends, swallows an unreadable dump, and without one
        never applies again after compaction. Here: the snapshot is verified and loaded, then its entry is looked up."""
        meta, roster = self.store.snapshot, None
        if meta is None:
            if self.first_index() != 1:
                raise StoreError(
                    f"the log begins at entry {self.first_index()} and there is no snapshot of what came before. "
                    "Restore the data folder, or erase it: the node will be brought up to date by the others."
                )
        else:
            if self.first_index() > meta.index:
                raise StoreError(
                    f"entries {meta.index + 1} to {self.first_index() - 1} are missing between snapshot and log. "
                    "Restore the data folder, or erase it: the node will be brought up to date by the others."
                )
            roster = self._restore(self.snapshots.read(meta))
            self._align_log(meta)
            self.applied = meta.index
        self.committed = StoreJournal(self.store).getRaftCommitIndex()
        self._load_rosters(roster)
        if not self.members:
            self.election_deadline_s = -math.inf  # no other node to wait for
        for index in range(self.commit_index() + 1, self.last_index() + 1):
            self._tell_received(self.store.entry(index - self.first_index()).command)

    def _align_log(self, meta: SnapshotMeta) -> None:
        """The crash may have come between storing the snapshot's metadata and replacing or shortening the log."""
        if self.term_at(meta.index) != meta.term:
            # The log is behind the snapshot or disagrees with it: the snapshot is committed, the tail is not.
            self.store.reset(sentinels(meta))

    def _restore(self, payload: bytes | memoryview) -> Roster | None:
        roster, state = split_roster(payload)
        self.application.restore(state)
        return roster

    # ---- who the members are, see members.py (hole l) --------------------------------------------------------------

    def _load_rosters(self, of_snapshot: Roster | None) -> None:
        """While nothing but the snapshot is applied."""
        later = self.store.entries(self.applied_index() + 1 - self.first_index(), len(self.store))
        self.rosters.load(of_snapshot, later)
        self._use_last_roster()

    def append_roster(self, roster: Roster) -> None:
        """Leader only. changes.py decides when."""
        command = entry_of(roster)
        self.store.append(Entry(roster.index, self.term(), command))
        self.rosters.appended(command)
        self._use_last_roster()

    def _use_last_roster(self) -> None:
        """A leader sends nothing more to a member that it removes. With that entry in its log, the member could neither
        stand nor vote for a shorter log, and the others may need it until the entry is committed."""
        if self.roster is self.rosters.last:
            return
        self.roster = self.rosters.last
        self.members = {node: Member(node) for node in self.roster.voters if node != self.settings.node_id}
        self.other_voters = set(self.members.values())
        if not self.leads():
            return
        self.progress = {peer: self.progress.get(peer) or Progress(self.last_index()) for peer in self.peers()}
        self.answered_s = {member: self.answered_s.get(member, self._now()) for member in self.members.values()}
        self.match_indexes = {member: self.match_indexes.get(member, 0) for member in self.members.values()}

    # ---- the tick --------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """One turn's work after its messages: timers, commit, apply, one new entry, one pass over the followers."""
        use_clock(self.clock)
        if self._founding.completes():
            wait_s = self.rng.random() * self.settings.election_min_s if self.members else -math.inf
            self.election_deadline_s = self._now() + wait_s
        self.doTick(0)
        if self._stand_alone:
            self._lead_alone()
        self._transfer_campaign = False
        self._note_joined()
        self.replicate()

    def woke_late(self) -> None:
        """This process did not run for a while: it cannot tell whether the leader was silent. Start the wait anew."""
        use_clock(self.clock)
        if not self.leads():
            deadline = self._now() + self.election_timeout_s()
            self.election_deadline_s = max(self.election_deadline_s, deadline)

    def append_next(self) -> None:
        """Stock drains a queue of pickled commands; here the application is asked for one entry per turn. It comes
        after the commit rule, so even a cluster of one commits an entry only in the turn after it became durable."""
        self.on_role_checked()
        if not (self.leads() and self.take_entries):
            return
        payload = self.application.next_entry()
        if payload is None:
            return
        if len(payload) > self.settings.entry_bytes_max:
            raise BrokenInvariant(f"entry of {len(payload)} bytes, at most {self.settings.entry_bytes_max} are allowed")
        self.store.append(Entry(self.last_index() + 1, self.term(), bytes([TYPE_PAYLOAD]) + payload))
        self.application.received(payload)

    # ---- applying: no pickle, no skipping, no second time (holes g, i, l) ------------------------------------------

    def apply_committed(self) -> None:
        """Stock counts an entry as applied after its callbacks, so one that raised is applied twice. Bounded per
        turn: a node that replays a long log goes on answering its leader. A follower acknowledges what it has just
        received first, because the leader waits for that, and applies in the turn after."""
        applied, committed = self.applied_index(), self.commit_index()
        if applied >= committed:
            return
        self._applies_later = self.store.dirty and not self.leads() and not self._applies_later
        if self._applies_later:
            return
        first, size_bytes = self.first_index(), 0
        stop = min(committed, applied + APPLY_ENTRIES_PER_TURN) + 1
        for entry in self.store.entries(applied + 1 - first, max(stop - first, 0)):
            if len(entry.command) >= TOLD_FIRST_BYTES and self.leads():
                self._tell_commit_s = -math.inf
                self._tell_commit()
                self.before_long_apply()
            self._apply(entry.command)
            self.applied = entry.index
            size_bytes += len(entry.command)
            if size_bytes >= APPLY_BYTES_PER_TURN:
                break

    def _apply(self, command: bytes) -> None:
        """Stock unpickles the command (and pickled membership and version changes). Here a payload is the
        application's, a no-op is nothing, a roster counts already, and anything else stops the node: skipping it would
        make the replicas differ."""
        if command[0] == TYPE_PAYLOAD:
            self.application.apply(self.applied_index() + 1, command[1:])
        elif command != NO_OP and command[0] != TYPE_ROSTER:
            raise BrokenInvariant(f"committed entry {self.applied_index() + 1} is of unknown kind {command[:1].hex()}")

    def _tell_received(self, command: bytes) -> None:
        if command[0] == TYPE_PAYLOAD:
            self.application.received(command[1:])

    # ---- what the library's own code sends -------------------------------------------------------------------------

    def library_sends(self, peer: str, message: dict[str, Any]) -> bool:
        """Requests for votes (from its tick) and votes (from its handler). Nothing else of it is in use."""
        if message["type"] == "request_vote":
            self._send(peer, VoteRequest(message["last_log_index"], message["last_log_term"], self._transfer_campaign))
        elif message["type"] == "response_vote":
            self._send(peer, Vote())
        else:
            raise BrokenInvariant(f"the library sends {message['type']!r}")
        return True

    # ---- connections -----------------------------------------------------------------------------------------------

    def connected(self, peer: str) -> None:
        use_clock(self.clock)
        self.connected_peers.add(peer)
        self.member_connected(Member(peer))
        if peer in self.progress:
            self.progress[peer].connected(self._now())
            self._heartbeat_due = True
        self._founding.connected()

    def disconnected(self, peer: str, reset: bool) -> None:
        """``reset``: the other end of the connection was closed, so its process is probably gone."""
        use_clock(self.clock)
        self.connected_peers.discard(peer)
        self.member_disconnected(Member(peer))
        if reset:
            self.doubt(peer)

    def doubt(self, peer: str) -> None:
        """Fast election: when the leader is probably gone, this node stops sticking to it and asks for pre-votes after
        a short random time. If only this connection is broken, the pre-vote fails (the others still hear the leader)
        and nothing happened. If the leader is gone, each follower notices by itself, so each both stops sticking and
        asks: whoever asks last of the two is answered."""
        use_clock(self.clock)
        if not self.leads() and peer == self.leader():
            now = self._now()
            self._leader_seen_s = None
            self._fast_until_s = now + self.settings.election_min_s
            soon = now + self.rng.random() * self.settings.fast_election_max_s
            self.election_deadline_s = min(self.election_deadline_s, soon)

    def election_timeout_s(self) -> float:
        """From the injected generator. Short while a crashed leader is being replaced: split votes are retried soon."""
        shortest, longest = self.settings.election_min_s, self.settings.election_max_s
        if self._now() < self._fast_until_s:
            shortest, longest = self.settings.fast_election_max_s, 3 * self.settings.fast_election_max_s
        return shortest + (longest - shortest) * self.rng.random()

    # ---- messages: terms first (holes d, e, g) ---------------------------------------------------------------------

    def receive(self, peer: str, envelope: Envelope, arrived_s: float) -> Body | None:
        """One message. What is not about elections or the log is handed back, for the node."""
        use_clock(self.clock)
        body = envelope.body
        if isinstance(body, VoteRequest):
            self._on_vote_request(peer, envelope.term, body)
            return None
        if isinstance(body, PreVoteRequest):
            self._on_pre_vote_request(peer, body)
            return None
        term = self.term()
        if envelope.term > term:
            self._step_down(envelope.term)
            if isinstance(body, StaleTerm):
                self._after_stale_term()
        elif envelope.term < term and isinstance(body, Append | SnapshotChunk | TimeoutNow | Admit):
            # Stock ignores a leader of the past in silence; it goes on believing in itself (hole e).
            self._send(peer, StaleTerm())
            return None
        return self._dispatch(peer, envelope, arrived_s)

    def _dispatch(self, peer: str, envelope: Envelope, arrived_s: float) -> Body | None:
        body, same_term = envelope.body, envelope.term == self.term()
        match body:
            case Append() | SnapshotChunk():
                self._answering_round = envelope.round
                self._follow(peer)
                if isinstance(body, Append):
                    self._on_append(peer, body)
                else:
                    self._on_chunk(peer, body)
                self._answering_round = 0
            case Appended() | SnapshotReceived():
                if same_term and self.leads() and peer in self.progress:
                    self.on_answer(peer, envelope, arrived_s)
            case Vote():
                if same_term:
                    self._on_vote(peer)
            case PreVote():
                self._on_pre_vote(peer, body)
            case TimeoutNow():
                self._on_timeout_now(peer)
            case Admit():
                self._on_admit(peer, body)
            case Hello():
                self._founding.on_hello(peer, envelope.term, body)
            case StaleTerm():
                pass
            case _:
                return body
        return None

    def _step_down(self, term: int) -> None:
        self._transfer_campaign = False  # whoever told this node to take over leads no more
        self.set_term(term, None)
        self.set_role(Role.FOLLOWER)
        self.leading_member = None

    def set_term(self, term: int, vote: str | None) -> None:
        if term != self.term():
            self._matched = 0
        super().set_term(term, vote)
        self._founding.term_began(term)

    def role_set(self, before: Role, role: Role) -> None:
        """Stock leaves a former leader's or candidate's deadline in the past: it would disturb its successor at
        once."""
        if role is Role.CANDIDATE:
            self._votes.clear()
            self._campaign_until_s = self.election_deadline_s
            self._leader_seen_s = None
        elif role is Role.FOLLOWER and before is not Role.FOLLOWER:
            self.election_deadline_s = self._now() + self.election_timeout_s()
        if role is not before and Role.LEADER in (role, before):
            self.progress.clear()
            self.take_entries = True

    def _follow(self, peer: str) -> None:
        """``peer`` leads this term."""
        leader = self.leader()
        if leader not in (None, peer):
            raise BrokenInvariant(f"{peer} and {leader} both lead term {self.term()}")
        now = self._now()
        if leader is None:
            self.set_role(Role.FOLLOWER)
            self.leading_member = self.members.get(peer) or Member(peer)
        self._followed = peer
        self._leader_seen_s = now
        self._fast_until_s = 0.0
        self._pre_votes = None
        if not self._transfer_campaign:  # its word to take over came in the same turn, and holds
            self.election_deadline_s = now + self.election_timeout_s()

    # ---- elections: pre-vote, stickiness, one voice per voter (holes f, h, o) --------------------------------------

    def may_stand(self) -> bool:
        """The library's last question before it raises its term, asked only once the deadline has passed: True starts
        a real election. Stock needs one connection; here a quorum must have promised its votes first."""
        if not self.is_voter():
            self.election_deadline_s = self._now() + self.election_timeout_s()
            self.leading_member = None
            return False
        if not self.members:
            self._stand_alone = True
            return False
        if self._transfer_campaign or self._is_quorum(self._pre_votes):
            self._pre_votes = None
            return True
        self._ask_pre_votes()
        return False

    def _ask_pre_votes(self) -> None:
        """A candidate whose time is over gives up first: votes that arrive later no longer count (see Founding)."""
        self.set_role(Role.FOLLOWER)
        self.leading_member = None
        self.election_deadline_s = self._now() + self.election_timeout_s()
        self._pre_votes = set()
        for peer in sorted(self.members):
            self._send(peer, PreVoteRequest(self.term() + 1, self.last_index(), self.last_term()))

    def _is_quorum(self, others: set[str] | None) -> bool:
        voters = self.roster.voters
        return others is not None and len({self.settings.node_id, *others}.intersection(voters)) * 2 > len(voters)

    def _on_pre_vote_request(self, peer: str, request: PreVoteRequest) -> None:
        if request.candidate_term < self.term() or (
            request.candidate_term == self.term() and self.voted_for not in (None, peer)
        ):
            self._send(peer, StaleTerm())
            return
        if self.leads() or not self._founding.may_vote_in(request.candidate_term) or self._sticks_to_leader(peer):
            return
        if (request.last_term, request.last_index) < (self.last_term(), self.last_index()):
            return
        self._send(peer, PreVote(request.candidate_term))
        # Give way for a moment: two candidates at the same time split the votes.
        moment = self._now() + self.settings.fast_election_max_s
        self.election_deadline_s = max(self.election_deadline_s, moment)

    def _on_pre_vote(self, peer: str, answer: PreVote) -> None:
        if self._pre_votes is None or answer.candidate_term != self.term() + 1:
            return
        self._pre_votes.add(peer)
        if self._is_quorum(self._pre_votes):
            self.election_deadline_s = -math.inf  # the tick of this turn starts the election

    def _after_stale_term(self) -> None:
        """Our pre-vote was for a term of the past, or we led one: ask again soon, in the present."""
        soon = self._now() + self.rng.random() * self.settings.fast_election_max_s
        self.election_deadline_s = min(self.election_deadline_s, soon)
        self._pre_votes = None

    def _sticks_to_leader(self, candidate: str) -> bool:
        """A node that hears its leader helps nobody else to its place. Not if it is the leader itself that asks."""
        now = self._now()
        if self.leads():
            return now - self.quorum_contact_s() < self.settings.election_min_s
        if self._leader_seen_s is None or candidate == self._followed:
            return False
        return now - self._leader_seen_s < self.settings.election_min_s

    def _on_vote_request(self, peer: str, term: int, request: VoteRequest) -> None:
        if term < self.term():
            self._send(peer, StaleTerm())
            return
        if term > self.term():
            if not request.transfer and self._sticks_to_leader(peer):
                return
            self._step_down(term)
        if not self._founding.may_vote_in(term):
            return
        if self.voted_for == peer and not self.leads():
            self._send(peer, Vote())  # the answer was lost with its connection
            return
        self.judge_candidate(Member(peer), term, request.last_index, request.last_term)

    def _on_vote(self, peer: str) -> None:
        """Stock counts messages; a voter that answers twice is two votes to it. And see Founding for the time limit."""
        if self.role() is not Role.CANDIDATE or self._now() >= self._campaign_until_s:
            return
        self._votes.add(peer)
        if self._is_quorum(self._votes):
            self.become_leader()

    def _lead_alone(self) -> None:
        """A cluster of one. After the library's tick, so that its no-op is durable before it is committed."""
        self._stand_alone = False
        self.set_role(Role.CANDIDATE)
        self.set_term(self.term() + 1, self.settings.node_id)
        self.become_leader()

    def become_leader(self) -> None:
        next_index = self.last_index() + 1
        super().become_leader()
        self._pre_votes = None
        self._fast_until_s = 0.0
        self._rounds_sent_s.clear()
        self._tell_commit_s = math.inf
        for peer in self.peers():
            self.progress[peer] = Progress(next_index)

    # ---- handing leadership over -----------------------------------------------------------------------------------

    def send_timeout_now(self, peer: str) -> None:
        self._send(peer, TimeoutNow())

    def _on_timeout_now(self, peer: str) -> None:
        """Of the leader of this very term only. The election skips the pre-vote and tells voters not to stick."""
        if peer == self.leader() and self.is_voter():
            self._transfer_campaign = True
            self.election_deadline_s = -math.inf

    # ---- the follower's log (holes c, n, k5) -----------------------------------------------------------------------

    def _on_append(self, peer: str, append: Append) -> None:
        """Stock cuts the log after ``previous_index`` and adds the message's entries again, so a late or repeated
        message shortens an acknowledged log. Here matching entries stay, and only a real conflict cuts."""
        first, last = self.first_index(), self.last_index()
        previous, entries = append.previous_index, append.entries
        match = previous + len(entries)
        if previous < first:
            # What precedes our first entry is in our snapshot, thus committed, thus the same in the leader's log.
            entries = entries[first - previous :]
            previous = first
            match = max(match, first)
        elif self.term_at(previous) != append.previous_term:
            if previous <= self.commit_index():
                raise BrokenInvariant(f"leader {peer} contradicts the committed entry {previous}")
            if self._answering_round != NO_ANSWER:
                self._answer(peer, accepted=False, match=self.commit_index(), retry_from=self._retry_from(previous))
            return
        for offset, entry in enumerate(entries):
            index = previous + 1 + offset
            if index > last or self.term_at(index) != entry.term:
                self._replace_tail(index, entries[offset:])
                break
        self._matched = max(self._matched, match)
        self._raise_commit_index(min(append.commit_index, match))
        if self._answering_round != NO_ANSWER:
            self._answer(peer, accepted=True, match=max(match, self.commit_index()), retry_from=0)

    def _retry_from(self, previous: int) -> int:
        """The first index of the term that conflicts, above what is committed: one step back per term, not per
        entry."""
        if previous > self.last_index():
            return self.last_index() + 1
        lowest = max(self.first_index(), self.commit_index()) + 1
        conflicting = self.term_at(previous)
        while previous > lowest and self.term_at(previous - 1) == conflicting:
            previous -= 1
        return max(previous, lowest)

    def _replace_tail(self, index: int, entries: tuple[LogEntry, ...]) -> None:
        if index <= self.commit_index():
            raise BrokenInvariant(f"leader {self.leader()} contradicts the committed entry {index}")
        if index <= self.last_index():
            self.store.truncate_from(index - self.first_index())
            self.rosters.cut_from(index)
        for offset, entry in enumerate(entries):
            self.store.append(Entry(index + offset, entry.term, entry.command))
            self.rosters.appended(entry.command)
            self._tell_received(entry.command)
        self._use_last_roster()

    def _raise_commit_index(self, index: int) -> None:
        """Never by a snapshot message (hole n), never beyond what this very message has shown to match."""
        if index > self.commit_index():
            self.committed = index
            self.store.set_commit_index(index)

    def _answer(self, peer: str, *, accepted: bool, match: int, retry_from: int) -> None:
        self._send(peer, Appended(accepted, match, retry_from, self._founding.standing()), self._answering_round)

    # ---- the leader's side: one pass per turn, pipelined, bounded (holes d, j, k4, N1, N2) -------------------------

    def send_heartbeat(self) -> None:
        """The library decides when a heartbeat is due; what is sent is decided by ``replicate`` at the end of the
        turn."""
        self._heartbeat_due = True

    def _plan_heartbeat(self) -> None:
        """At rest, heartbeats are rarer. They fall on multiples of their period, where the duties wake up, too."""
        last, now, rest_s = self.last_index(), self._now(), self.settings.rest_s
        self.rests = self.commit_index() == last and all(
            progress.has_all(last) and self.may_rest(peer) for peer, progress in self.progress.items()
        )
        self.heartbeat_due_s = (now // rest_s + 1) * rest_s if self.rests else now + self.settings.heartbeat_s

    def want_round(self) -> int:
        """A new round for every follower in this turn; its number. See ``confirmed_round``."""
        self._round_wanted = True
        return self.round + 1

    def replicate(self) -> None:
        if not self.leads():
            self._heartbeat_due = self._round_wanted = False
            return
        everyone = self._heartbeat_due or self._round_wanted
        if self._heartbeat_due:
            self._plan_heartbeat()
            self._forget_echoed_rounds()
        self._heartbeat_due = self._round_wanted = False
        shared: dict[int, Append] = {}
        sent, last = everyone, self.last_index()
        for peer, progress in self.progress.items():
            lacks = progress.next_index <= last or progress.transfer or progress.repair
            if (everyone or lacks) and peer in self.connected_peers:
                sent |= self._replicate_to(peer, progress, everyone, shared)
        self._tell_commit()
        if sent:
            self.round += 1
            self._rounds_sent_s.append((self.round, self._now()))
        if self.rests and self.commit_index() < last:
            self.rests = False
            self.heartbeat_due_s = min(self.heartbeat_due_s, self._now() + self.settings.heartbeat_s)

    def _replicate_to(self, peer: str, progress: Progress, heartbeat: bool, shared: dict[int, Append]) -> bool:
        """Returns whether something was sent that is to be answered."""
        if not self._can_send_from(progress.next_index):
            return self._send_snapshot(peer, progress, heartbeat)
        progress.transfer = None
        repairs = progress.repair is not None and self._send_repair(peer, progress, progress.repair, heartbeat)
        sent = False
        while progress.next_index <= self.last_index() and progress.has_room(2 * self.settings.append_bytes_max):
            append = shared.get(progress.next_index)
            if append is None:
                append = shared[progress.next_index] = self._append_from(progress.next_index)
            self._send(peer, append, self.round + 1)
            progress.sent(self.round + 1, len(append.entries), sum(len(entry.command) for entry in append.entries))
            sent = True
        if not sent and heartbeat:
            self._send(peer, self._append_from(progress.next_index, empty=True), self.round + 1)
        if sent or heartbeat:
            progress.told(self.commit_index(), self.last_index())
        return sent or repairs

    def _can_send_from(self, index: int) -> bool:
        """A no-op in the second place of a shortened log may be a sentinel, which has lost the entry's content."""
        first = self.first_index()
        if index == first + 1 and first > 1:
            return self.store.entry(1).command != NO_OP
        return index > first

    def _tell_commit(self) -> None:
        """To followers that got no other message. Most hear of it with the next entry, and are spared this one."""
        now, committed = self._now(), self.commit_index()
        late, untold = now >= self._tell_commit_s, False
        for peer, progress in self.progress.items():
            if progress.commit_sent >= committed or progress.probing or progress.transfer:
                continue
            if peer not in self.connected_peers:
                continue
            untold = True
            if late or progress.awaits_commit:
                self._send(peer, self._append_from(progress.next_index, empty=True), NO_ANSWER)
                progress.told(self.commit_index(), self.last_index())
        if late or not untold:
            self._tell_commit_s = math.inf
        elif self._tell_commit_s == math.inf:
            self._tell_commit_s = now + COMMIT_TOLD_WITHIN_S

    def awaits_commit(self, peer: str) -> None:
        """Agents of a follower wait for what it has passed on: it is told at once what is committed."""
        if peer in self.progress:
            self.progress[peer].awaits_commit = True

    def tells_nothing_new(self, peer: str, answer: Appended) -> bool:
        """Whether this node leads, and would not act on an acknowledgement: all is committed, and there."""
        return (
            answer.accepted
            and answer.standing is Standing.VOTER
            and answer.match == self.commit_index() == self.last_index()
            and peer in self.progress
            and all(progress.standing is Standing.VOTER and not progress.probing for progress in self.progress.values())
        )

    def _append_from(self, index: int, *, empty: bool = False) -> Append:
        previous_term = self.term_at(index - 1)
        assert previous_term is not None
        entries: list[LogEntry] = []
        size = 0
        position = index - self.first_index()
        while not empty and position < len(self.store):
            entry = self.store.entry(position)
            size += len(entry.command)
            if entries and size > self.settings.append_bytes_max:
                break
            entries.append(LogEntry(entry.term, entry.command))
            position += 1
        return Append(index - 1, previous_term, self.commit_index(), tuple(entries))

    def on_answer(self, peer: str, envelope: Envelope, arrived_s: float) -> None:
        """Stock takes any acknowledgement as one of its present term (hole d) and lets each of them send it back
        (N2)."""
        progress, body = self.progress[peer], envelope.body
        assert isinstance(body, (Appended, SnapshotReceived))
        if envelope.round > self.round:
            return
        progress.stands(body.standing)
        progress.echoed(envelope.round)
        self._note_contact(peer, progress, envelope, arrived_s)
        if isinstance(body, SnapshotReceived):
            progress.received(body.index, body.checksum, body.offset, self._now())
            return
        if body.match > self.last_index():
            logger.error("%s holds entry %d, this leader's last is %d: ignored", peer, body.match, self.last_index())
            return
        if body.accepted:
            progress.accepted(envelope.round, body.match)
        else:
            progress.rejected(envelope.round, body.match, body.retry_from, self.round)
        if peer in self.members:
            self.match_indexes[self.members[peer]] = progress.match if progress.standing is Standing.VOTER else 0
        if progress.standing is not Standing.VOTER:
            self._admit_if_ready(peer, progress)

    def _note_contact(self, peer: str, progress: Progress, envelope: Envelope, heard_s: float) -> None:
        """Check-quorum: an answer is worth one election timeout from its arrival, but no more than two from when the
        question was sent, so a backlog of old answers does not keep a leader in office after a pause."""
        progress.answered_s = heard_s
        sent_s = self._round_sent_s(envelope.round)
        if sent_s is None:
            return
        if progress.carried(envelope.round):
            progress.writes.took(heard_s - sent_s)
        written_s = (sent_s + heard_s) / 2
        progress.offset_ms = envelope.wall_ms - self.clock.wall_ms() + round((self._now() - written_s) * 1000)
        if progress.standing is Standing.VOTER and peer in self.members:
            member = self.members[peer]
            contact = min(heard_s, sent_s + self.settings.election_min_s)
            times = self.answered_s
            times[member] = max(times[member], contact)

    def _round_sent_s(self, round_number: int) -> float | None:
        if not self._rounds_sent_s:
            return None
        position = round_number - self._rounds_sent_s[0][0]
        return self._rounds_sent_s[position][1] if 0 <= position < len(self._rounds_sent_s) else None

    def _forget_echoed_rounds(self) -> None:
        echoed = min((progress.echoed_round for progress in self.progress.values()), default=self.round)
        while self._rounds_sent_s and self._rounds_sent_s[0][0] < echoed:
            self._rounds_sent_s.popleft()

    def confirmed_round(self) -> int:
        """The newest round that a quorum of voters has echoed in this term: this node led when it began."""
        others_needed = (len(self.members) + 1) // 2
        if others_needed == 0:
            return self.round
        voters = (progress for peer, progress in self.progress.items() if peer in self.members)
        echoes = sorted((p.echoed_round for p in voters if p.standing is Standing.VOTER), reverse=True)
        return echoes[others_needed - 1] if len(echoes) >= others_needed else 0

    def quorum_contact_s(self) -> float:
        """Until when a quorum is known to have been in touch with this leader (the library's response times)."""
        others_needed = (len(self.members) + 1) // 2
        if others_needed == 0:
            return self._now()
        times = sorted(self.answered_s.values(), reverse=True)
        return times[others_needed - 1]

    # ---- snapshots to followers (holes k3, k4, k5, n) --------------------------------------------------------------

    def _send_snapshot(self, peer: str, progress: Progress, heartbeat: bool) -> bool:
        """Stock sends a whole dump as fast as it can, and empty messages in a spin while it has none. Here: a window of
        chunks, and a heartbeat that says nothing of the log while the window is full. A state that is known to be wrong
        is not passed on."""
        meta = self.store.snapshot
        assert meta is not None
        if progress.transfer is None or progress.transfer.meta != meta:
            progress.transfer = Transfer(meta, self._now(), self.settings.election_min_s)
        sent = not self.state_is_wrong and self._send_chunks(peer, progress.transfer, heartbeat)
        if heartbeat and not sent:
            self._send(peer, Append(1, 0, 1), self.round + 1)
        return sent

    def _send_chunks(self, peer: str, transfer: Transfer, heartbeat: bool) -> bool:
        if heartbeat:
            transfer.ask_again_if_silent(self._now())
        meta, sent = transfer.meta, False
        while (piece := transfer.next_chunk(self.settings.snapshot_chunk_bytes)) is not None:
            data = self.snapshots.chunk(meta, *piece)
            chunk = SnapshotChunk(
                meta.index, meta.term, meta.previous_term, meta.size_bytes, meta.checksum, piece[0], data
            )
            self._send(peer, chunk, self.round + 1)
            sent = True
        return sent

    def send_state(self, peer: str, index: int) -> bool:
        """To a follower whose state differs, though it has the log. False when there is no snapshot of that entry."""
        meta = self.store.snapshot
        if meta is None or meta.index != index or peer not in self.progress:
            return False
        progress = self.progress[peer]
        if progress.repair is None or progress.repair.meta != meta:
            progress.repair = Transfer(meta, self._now(), self.settings.election_min_s)
        return True

    def _send_repair(self, peer: str, progress: Progress, repair: Transfer, heartbeat: bool) -> bool:
        if repair.meta != self.store.snapshot:
            progress.repair = None  # the file may be gone; the follower asks again
            return False
        return self._send_chunks(peer, repair, heartbeat)

    def transfers(self) -> bool:
        """Whether a snapshot is on its way to a follower that is connected."""
        return any((p.transfer or p.repair) and peer in self.connected_peers for peer, p in self.progress.items())

    # ---- snapshots from the leader ---------------------------------------------------------------------------------

    def _on_chunk(self, peer: str, chunk: SnapshotChunk) -> None:
        have = max(self.commit_index(), chunk.index if self.term_at(chunk.index) == chunk.term else 0)
        if have >= chunk.index and not self._is_wanted(chunk.index, chunk.term):
            self._answer(peer, accepted=True, match=have, retry_from=0)
            return
        if self.incoming is None or not self.incoming.is_of(chunk):
            if self.incoming is not None and self.incoming.finishing:
                return  # one at a time; the leader asks again
            self._begin_receiving(chunk)
        incoming = self.incoming
        assert incoming is not None
        if chunk.offset == incoming.received and not incoming.finishing:
            try:
                self.snapshots.receive_chunk(chunk.offset, chunk.data)
                incoming.received += len(chunk.data)
            except StoreError as error:
                self.drop_incoming(error)
        received = 0 if self.incoming is None else incoming.received
        answer = SnapshotReceived(chunk.index, chunk.checksum, received, self._founding.standing())
        self._send(peer, answer, self._answering_round)

    def _begin_receiving(self, chunk: SnapshotChunk) -> None:
        meta = SnapshotMeta(chunk.index, chunk.term, chunk.previous_term, "", chunk.size_bytes, chunk.checksum)
        self.incoming = Incoming(meta)
        try:
            self.snapshots.receive_begin(meta)
        except StoreError as error:
            self.drop_incoming(error)
            self.incoming = Incoming(meta)

    def complete_incoming(self) -> Incoming | None:
        """A snapshot that has arrived as a whole, once: to be verified on another thread, then installed or dropped."""
        incoming = self.incoming
        if incoming is None or incoming.finishing or incoming.received < incoming.meta.size_bytes:
            return None
        incoming.finishing = True
        return incoming

    def drop_incoming(self, error: BaseException) -> None:
        """Start again from nothing; the old snapshot and the log are as they were (k3)."""
        logger.warning("the snapshot that was being received is dropped: %s", error)
        self.incoming = None

    def install(self, meta: SnapshotMeta, payload: bytes | memoryview) -> bool:
        """Verified: replace the state. False when what is committed here has overtaken it (k5)."""
        use_clock(self.clock)
        self.incoming = None
        if self._is_wanted(meta.index, meta.term):
            self._repair(meta, payload)
            return True
        if meta.index <= self.commit_index():
            return False
        roster = self._restore(payload)
        self.store.set_snapshot(meta)
        if self.term_at(meta.index) != meta.term:
            self.store.reset(sentinels(meta))
        self.committed = meta.index
        self.applied = meta.index
        self._load_rosters(roster)
        self._matched = max(self._matched, meta.index)
        self.store.set_commit_index(meta.index)
        leader = self.leader()
        if leader is not None:
            self._answer(leader, accepted=True, match=meta.index, retry_from=0)
        return True

    def _is_wanted(self, index: int, term: int) -> bool:
        """Whether a snapshot may replace the state though it is older. Only the one this follower has asked for, while
        its log still has that entry: so it can apply again what follows."""
        return (index, term) == self.wanted_state and self.term_at(index) == term and not self.leads()

    def _repair(self, meta: SnapshotMeta, payload: bytes | memoryview) -> None:
        """The log, the term and what is committed stay as they are. The next snapshot of this node's own state will be
        right; until then, this one is its snapshot, in the same transaction as everything of this turn."""
        self._restore(payload)
        self.store.set_snapshot(meta)
        self._applied_before = max(self._applied_before, self.applied_index())
        self.applied = meta.index
        self.wanted_state = None
        self.replacements += 1

    def applies_again(self) -> bool:
        """What had been applied before the state was replaced."""
        return self.applied_index() < self._applied_before

    def can_be_trusted(self) -> bool:
        """Whether the application may answer. A state that differs would answer wrongly: those who wait are answered
        when their entries have been applied to the right one."""
        return not (self.state_is_wrong or self.applies_again())

    def compacted(self, meta: SnapshotMeta, keep_entries: int, keep_bytes: int) -> None:
        """A snapshot of this node's own state is on disk: drop the log before it, but for a tail for slow followers."""
        self.store.set_snapshot(meta)
        position = meta.index - 1 - self.first_index()  # of the entry that has to be first, at the latest
        kept = 0
        while position > 0 and keep_entries > 0:
            kept += len(self.store.entry(position - 1).command)
            if kept > keep_bytes:
                break
            position -= 1
            keep_entries -= 1
        if position > 0:
            self.store.truncate_to(position)

    # ---- nodes that lost their store, see founding.py --------------------------------------------------------------

    def _admit_if_ready(self, peer: str, progress: Progress) -> None:
        """Only under a committed roster: the node must never fall back to the peers that its settings name."""
        settled = self.commits_in_own_term() and self.roster.index <= self.commit_index()
        if progress.standing is not Standing.ASKING or not settled:
            return
        if progress.admission is None:
            progress.admission = Admission(self.want_round())
            return
        admit = progress.admission.message(
            confirmed_round=self.confirmed_round(), last_index=self.last_index(), match=progress.match
        )
        if admit is not None:
            self._send(peer, admit, self.round)

    def _on_admit(self, peer: str, admit: Admit) -> None:
        if peer != self.leader() or self._matched < admit.index:
            return
        if self._founding.standing() is not Standing.ASKING:
            return
        logger.info("admitted by %s in term %d: this node holds all that it may have promised", peer, self.term())
        self._founding.admit(self.term())
        self._answering_round = 0
        self._answer(peer, accepted=True, match=self.commit_index(), retry_from=0)

    # ---- readiness -------------------------------------------------------------------------------------------------

    def _note_joined(self) -> None:
        """Joined: applied all that a leader had committed, its own term's first entry included."""
        if not self.joined and self.leader() is not None and self.applied_index() >= self.commit_index():
            self.joined = self.term_at(self.commit_index()) == self.term()

    def leader_seen_s(self) -> float | None:
        return self._leader_seen_s


def sentinels(meta: SnapshotMeta) -> list[Entry]:
    """The two entries with which a log begins after a snapshot: their places and terms matter, not their content."""
    return [Entry(meta.index - 1, meta.previous_term, NO_OP), Entry(meta.index, meta.term, NO_OP)]
