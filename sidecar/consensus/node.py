"""The consensus node: the ready loop, free of clocks, sockets, disks and asyncio.

    wait for: a frame, a proposal, or the next timer
    feed frames and one batch of proposals to pysyncobj; doTick(0)
    a leader tells of a large commit before it applies it: its followers apply while it does
    a leader sends new entries to its followers at once: their disks work while its own does
    settle: answer those who wait for what was applied                              (a leader with new entries)
    if the log store has unsynced writes: make them durable, off the event loop     (group commit)
    send what else was queued during the tick, and settle

One turn is ``begin_turn`` -> durable? -> ``end_turn``. No message that promises an entry, a term or a vote leaves
before it is durable, because frames queued in ``begin_turn`` leave in ``end_turn`` only. What a leader sends to its
followers promises nothing of its own disk. The next turn does not begin before the last one has ended, and what arrives
meanwhile waits in the inbox: so the leader's copy is durable when it counts the answers.

The duties of whoever drives a node (loop.py in production, the simulator in tests):

1. Call ``begin_turn`` when ``wake`` was called or ``next_turn_s`` has come; run ``durable``; call ``end_turn``.
2. An exception of any of the three ends the node: it must not be driven further, and the process should stop.
3. Call everything on one thread, and ``done`` of ``background`` too.
"""

from __future__ import annotations

import logging
import math
import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence

import msgspec

from sidecar.consensus.changes import Changes, Decided
from sidecar.consensus.compaction import Compaction, CompactionSettings
from sidecar.consensus.digests import Digests
from sidecar.consensus.handover import Handover, is_slow
from sidecar.consensus.members import Contacts
from sidecar.consensus.messages import (
    ENVELOPE_BYTES_MAX,
    PROTOCOLS,
    Append,
    Appended,
    Aside,
    Body,
    Change,
    ChangeAnswer,
    Envelope,
    Forward,
    HandOver,
    HandOverRefused,
    MalformedFrame,
    ReadReply,
    ReadRequest,
    Roster,
    StateDigest,
    StateRequest,
    decode,
    encode,
    first_protocol,
)
from sidecar.consensus.ports import (
    SILENT_RELEASE,
    Application,
    Captured,
    Clock,
    Introduction,
    LogStore,
    PeerTransport,
    Role,
    SnapshotStore,
)
from sidecar.consensus.raft import Outgoing, Raft, Settings
from sidecar.consensus.reads import Reads
from sidecar.consensus.versions import Versions, VoterVersion

logger = logging.getLogger("tenure.consensus")

RELEASE_LENGTH_MAX = 32  # as peers are told
TIMER_GRAIN_S = 0.000_5  # the library's timers fire strictly after their time


class NodeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Timings and bounds of one node."""

    cluster_id: str
    node_id: str
    peers: tuple[str, ...]  # ids of the other voters, until the log or a snapshot has a roster
    addresses: Mapping[str, str] = {}  # of these and of this node, for the first roster
    bootstrap: bool = False
    heartbeat_ms: int = 100
    election_min_ms: int = 800
    election_max_ms: int = 1_600
    fast_election_max_ms: int = 100  # after the leader's connection was reset
    entry_bytes_max: int = 1 << 20
    append_bytes_max: int = 4 << 20  # of entries in one message; larger than any entry
    inbox_frames_max: int = 10_000
    inbox_bytes_max: int = 64 << 20
    compact_entries: int = 50_000
    compact_bytes: int = 64 << 20
    compact_rest_ms: int = 0  # after a snapshot, the log may grow longer
    snapshot_chunk_bytes: int = 256 << 10
    reads_max: int = 10_000  # read barriers in flight
    level: int = 1  # the highest feature level that this node understands
    release: str = ""
    protocols: tuple[int, int] = PROTOCOLS

    def __post_init__(self) -> None:
        if self.node_id in self.peers or len(set(self.peers)) != len(self.peers):
            raise ValueError(f"peers of {self.node_id} must be distinct and not contain it: {', '.join(self.peers)}")
        if not 0 < 3 * self.heartbeat_ms < self.election_min_ms < self.election_max_ms:
            raise ValueError("it must hold: 3 * heartbeat_ms < election_min_ms < election_max_ms")
        if not 0 < self.fast_election_max_ms <= self.election_min_ms:
            raise ValueError("fast_election_max_ms must be positive and at most election_min_ms")
        if not 0 < self.entry_bytes_max < self.append_bytes_max:
            raise ValueError("append_bytes_max must be larger than entry_bytes_max")
        if min(self.compact_entries, self.compact_bytes, self.snapshot_chunk_bytes, self.reads_max) < 1:
            raise ValueError("bounds must be positive")

    def rest_ms(self) -> int:
        """Between heartbeats while nothing is written. Three of them still fit into an election timeout."""
        return max(self.heartbeat_ms, min(self.heartbeat_ms * 5 // 2, self.election_min_ms * 5 // 16))

    def frame_bytes_max(self) -> int:
        """No frame between nodes with these settings is longer."""
        return max(self.append_bytes_max, self.snapshot_chunk_bytes) + ENVELOPE_BYTES_MAX


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    role: Role
    term: int
    leader: str | None
    commit_index: int
    applied_index: int
    last_index: int
    first_index: int
    snapshot_index: int
    snapshot_missing_bytes: int  # of the leader's snapshot that is on its way here; 0 for none
    voter: bool
    ready: bool  # a voter that has applied what was committed when it (re)joined, and knows a leader with a quorum
    reason: str  # why not ready
    peers: dict[
        str, tuple[bool, int, int]
    ]  # connected, match index, milliseconds since last answer (leader only; -1 never)
    leader_contact_ms: int  # since this node last knew that its applied state was current; -1 never
    versions: dict[str, VoterVersion]  # of every voter, this node included
    common_level: int  # the lowest level of them; 0 while a voter was never heard
    common_for_ms: int  # for how long all voters have been known to understand it
    differs: str  # empty, or how the state of this node differs from that of the others, for a person


class Picture(msgspec.Struct, frozen=True):
    """The state right after an entry, with the terms of that entry and of the one before it."""

    index: int
    term: int
    previous_term: int
    state: Captured


class Turn(msgspec.Struct, eq=False):
    """What ``begin_turn`` leaves to be done before ``end_turn``."""

    durable: Callable[[], None] | None  # must have returned before end_turn; may run on another thread
    answered: bool


class _Message(msgspec.Struct, frozen=True):
    peer: str
    envelope: Envelope
    arrived_s: float


class _Connected(msgspec.Struct, frozen=True):
    peer: str


class _Disconnected(msgspec.Struct, frozen=True):
    peer: str
    reset: bool


class _Silent(msgspec.Struct, frozen=True):
    peer: str


class Node:
    """One Raft member. All methods are called from one thread."""

    def __init__(
        self,
        settings: NodeSettings,
        application: Application,
        store: LogStore,
        snapshots: SnapshotStore,
        transport: PeerTransport,
        clock: Clock,
        rng: random.Random,
        wake: Callable[[], None],
        background: Callable[[Callable[[], object], Callable[[object | BaseException], None]], None],
    ) -> None:
        """``wake`` asks for a turn soon. ``background(work, done)`` runs ``work`` on another thread and then calls
        ``done`` with what it returned or raised, on the node's own thread (snapshot encoding, writing and verifying).

        Loads the snapshot and starts ``transport``. Raises StoreError when what is on disk cannot be used.
        """
        self.settings = settings
        self._application = application
        self._store = store
        self._transport = transport
        self._clock = clock
        self._wake = wake
        self._background = background
        self._raft = Raft(_raft_settings(settings), application, store, snapshots, clock, rng)
        self.began_empty = self._raft.last_index() <= 1
        self._raft.on_role_checked = self._announce_role
        self._raft.before_long_apply = self._send_early
        self._rest_slack_s = (settings.rest_ms() - settings.heartbeat_ms) / 1000
        self._leader_may_rest = False  # its last message was a heartbeat with everything committed

        self._inbox: list[_Message | _Connected | _Disconnected | _Silent] = []
        self._inbox_bytes = 0
        self.on_aside: Callable[[str, bytes], None] = lambda peer, payload: None
        self.frames_malformed = 0
        self.frames_dropped = 0

        self._turn: Turn | None = None
        self._failed: BaseException | None = None
        self._began_s = self._writes_since_s = self._promised_s = clock.monotonic_s()
        self._announced: tuple[Role, int, str | None] = (Role.FOLLOWER, -1, None)
        self._completions: list[Callable[[], None]] = []
        # When the leader was heard in this turn, and what it said to be committed: more, maybe, than this node has.
        self._leader_heard: tuple[float, int] | None = None
        self._current_s: float | None = None
        self._overslept = False
        # This process stood still, and what it hears may have waited as long: it does not tell how current it is.
        self._hears_late = self._asks_how_late = False

        self._versions = Versions(
            settings.node_id,
            VoterVersion(settings.level, settings.release),
            settings.peers,
            clock,
            store,
            settings.protocols,
        )
        # Release 0.1.0 would soon doubt a leader that rests.
        self._raft.may_rest = lambda peer: self._versions.protocol_with(peer) > 1
        self._finished: deque[Callable[[], None]] = deque()  # background work whose result is to be looked at
        self._reads = Reads(self._raft, clock, settings.reads_max, self._complete)
        self._handover = Handover(self._raft, clock, wake, self._complete)
        self._compaction = Compaction(
            CompactionSettings(settings.compact_entries, settings.compact_bytes, settings.compact_rest_ms / 1000),
            self._raft,
            application,
            store,
            snapshots,
            clock,
            self._run_in_background,
            self._complete,
        )
        self._digests = Digests(
            self._raft,
            application,
            clock,
            self._handover,
            self._compaction,
            self._run_in_background,
            self._versions.protocol_with,
        )
        self._compaction.held = self._digests.is_open
        self._changes = Changes(self._raft, clock, self._handover, wake, self._complete)
        self._let_in = set(settings.peers)  # never iterated
        self.on_contacts: Callable[[Contacts], None] = lambda contacts: None  # within a turn, before its sync
        self._announce_members()

        transport.start(self)

    # ---- the turn --------------------------------------------------------------------------------------------------

    def begin_turn(self) -> Turn:
        """Everything but durability and sending. An exception is fatal to the node and is raised again by any later
        turn."""
        if self._failed is not None:
            raise self._failed
        assert self._turn is None, "the last turn has not ended"
        self._began_s = self._clock.monotonic_s()
        try:
            self._feed()
            self._reads.start()
            self._handover.give_way()
            self._handover.go_on()
            self._digests.go_on()
            self._raft.tick()
            self._changes.go_on()
            if self._rosters != (self._raft.roster, self.roster()):
                self._announce_members()
            self._note_current()
            self._reads.finish()
            self._compaction.start_if_due()
            self._compaction.verify_incoming()
            self._announce_role()
            durable = self._store.take() if self._store.dirty else None
            early = durable is not None and self._only_replicates()
            if early:
                self._send_all()
                self._answer()  # what is committed is so without this turn's sync
        except BaseException as error:
            self._failed = error
            raise
        self._writes_since_s = self._clock.monotonic_s()
        self._turn = Turn(durable, answered=early)
        return self._turn

    def end_turn(self, turn: Turn) -> float:
        """What was durable may be known: send, answer, tidy up. Returns when the next turn is due."""
        assert turn is self._turn, "not the turn that began"
        self._turn = None
        if turn.durable is not None:
            self._raft.writes.took(self._clock.monotonic_s() - self._writes_since_s)
        try:
            self._send_all()
            if not turn.answered:
                self._answer()
            self._compaction.retain()
        except BaseException as error:
            self._failed = error
            raise
        self._overslept = self._is_late(self._began_s)
        self._promised_s = max(self.next_turn_s(), self._clock.monotonic_s())
        return self._promised_s

    def _answer(self) -> None:
        """Those who wait: for what was applied, and for what this node was asked."""
        completions, self._completions = self._completions, []
        for completion in completions:
            completion()
        if self._raft.can_be_trusted():
            self._application.settle()

    def _complete(self, call: Callable[[], None]) -> None:
        """At the end of this turn."""
        self._completions.append(call)

    def _run_in_background(self, work: Callable[[], object], done: Callable[[object | BaseException], None]) -> None:
        """``done`` is called in the next turn after ``work``."""

        def finished(result: object | BaseException) -> None:
            self._finished.append(lambda: done(result))
            self._wake()

        self._background(work, finished)

    def next_turn_s(self) -> float:
        """Monotonic time by which the next turn is due even if nothing happens."""
        if self._inbox or self._finished or self._completions or self._more_to_do():
            return self._clock.monotonic_s()
        due_s = min(self._raft.next_timer_s(), self._reads.next_deadline_s(), self._handover.deadline_s())
        return due_s + TIMER_GRAIN_S

    def _more_to_do(self) -> bool:
        raft = self._raft
        alone = not raft.members and raft.leads() and raft.commit_index() < raft.last_index()
        return alone or raft.applied_index() < raft.commit_index()

    def _feed(self) -> None:
        """Messages before timers: after a pause, what came in meanwhile is heard before anyone is held to be silent."""
        if self._overslept or self._is_late(self._promised_s):
            self._overslept, self._hears_late = False, True
            self._raft.woke_late()
        while self._finished:
            self._finished.popleft()()
        inbox, self._inbox, self._inbox_bytes = self._inbox, [], 0
        for item in inbox:
            if item.peer not in self._let_in:
                continue  # a transport lets nobody else in
            if isinstance(item, _Message):
                self._receive(item)
            elif isinstance(item, _Connected):
                self._raft.connected(item.peer)
                self._digests.connected(item.peer)
            elif isinstance(item, _Silent):
                self._raft.doubt(item.peer)
            else:
                self._raft.disconnected(item.peer, item.reset)

    def _is_late(self, since_s: float) -> bool:
        return self._clock.monotonic_s() - since_s > self.settings.election_min_ms / 4_000

    def _note_current(self) -> None:
        """What the leader said it had committed in this turn's messages is applied."""
        if self._leader_heard is not None and self._hears_late:
            self._ask_how_late()
        elif self._leader_heard is not None:
            heard_s, committed = self._leader_heard
            if self._raft.applied_index() >= committed:
                self._current_s = heard_s
        self._leader_heard = None

    def _ask_how_late(self) -> None:
        """The leader's answer to a question that is asked now is no older than that."""
        asked_s = self._clock.monotonic_s()

        def answered(current: bool) -> None:
            self._asks_how_late = False
            if current:
                self._hears_late, self._current_s = False, asked_s

        if not self._asks_how_late:
            self._asks_how_late = True
            self.read_barrier(answered)

    def _receive(self, item: _Message) -> None:
        envelope = item.envelope
        body = self._raft.receive(item.peer, envelope, item.arrived_s)
        if body is not None:
            self._on_message(item.peer, body)
        if isinstance(envelope.body, Append) and envelope.term == self._raft.term():
            self._leader_heard = (item.arrived_s, envelope.body.commit_index)

    def _on_message(self, peer: str, body: Body) -> None:
        if isinstance(body, Forward):
            self._raft.awaits_commit(peer)
            self._application.forwarded(peer, body.payload)
        elif isinstance(body, ReadRequest):
            self._reads.asked_by(peer, body)
        elif isinstance(body, ReadReply):
            self._reads.answered(body)
        elif isinstance(body, HandOver):
            self._handover.asked_by(peer, body)
        elif isinstance(body, HandOverRefused):
            self._handover.refused_by(peer, body)
        elif isinstance(body, StateDigest):
            self._digests.told(peer, body)
        elif isinstance(body, StateRequest):
            self._digests.asked_by(peer, body)
        elif isinstance(body, Aside):
            self.on_aside(peer, body.payload)
        elif isinstance(body, Change):
            self._changes.asked_by(peer, body)
        elif isinstance(body, ChangeAnswer):
            self._changes.answered(body)

    def _send_early(self) -> None:
        if self._only_replicates():
            self._send_all()

    def _only_replicates(self) -> bool:
        """A leader's term is on its disk: it had asked for votes in it. The only voter has asked no node, so its
        learners wait for its first sync."""
        raft = self._raft
        if raft.outbox and not raft.members and not raft.commits_in_own_term():
            return False
        return raft.leads() and all(isinstance(message.body, Append) for message in raft.outbox)

    def _send_all(self) -> None:
        if not self._raft.outbox:
            return
        outbox, self._raft.outbox = self._raft.outbox, []
        self._raft.rounds_left()
        wall_ms = self._clock.wall_ms()
        last: Outgoing | None = None
        frame, frame_protocol, newest = b"", 0, self.settings.protocols[1]
        for message in outbox:
            # Now, and not when it was queued: the peer may have come back as another release meanwhile.
            protocol = self._versions.protocol_with(message.peer)
            if protocol < newest and first_protocol(type(message.body)) > protocol:
                continue
            if last is None or protocol != frame_protocol or not message.same_frame(last):
                frame = encode(message.term, message.round, wall_ms, message.body, protocol)
            last, frame_protocol = message, protocol
            self._transport.send(message.peer, frame)
        self._transport.flush()

    def _announce_role(self) -> None:
        now = (self._raft.role(), self._raft.term(), self._raft.leader())
        if now != self._announced:
            self._announced = now
            logger.info("%s in term %d, leader %s", now[0].name.lower(), now[1], now[2] or "unknown")
            self._application.role_changed(*now)

    def _announce_members(self) -> None:
        self._rosters: tuple[Roster, Roster] = (self._raft.roster, self.roster())
        self._versions.set_members((self.settings.node_id, *self._raft.peers()))
        self.on_contacts(self.contacts())

    # ---- PeerEvents ------------------------------------------------------------------------------------------------

    def introduction(self) -> Introduction:
        return Introduction(
            level=self.settings.level,
            release=self.settings.release[:RELEASE_LENGTH_MAX],
            protocols=self.settings.protocols,
            common_level=self._versions.common_level,
            common_for_ms=self._versions.common_for_ms(),
            roster_index=self._raft.roster.index,
        )

    def peer_connected(self, peer: str, about: Introduction = SILENT_RELEASE) -> None:
        if self.contacts().admits(peer, about):
            self._let_in.add(peer)
        self._versions.heard(peer, about)
        self._hear(_Connected(peer))

    def peer_disconnected(self, peer: str, *, reset: bool) -> None:
        self._hear(_Disconnected(peer, reset))

    def peer_silent(self, peer: str) -> None:
        self._hear(_Silent(peer))

    def _hear(self, item: _Message | _Connected | _Disconnected | _Silent) -> None:
        self._inbox.append(item)
        self._wake()

    def slack_s(self, peer: str) -> float:
        """Only a leader's silence is acted on, so followers need few signs of each other."""
        leader = self._raft.leader()
        if leader not in (None, peer, self.settings.node_id):
            return math.inf
        rests = self._leader_may_rest if leader == peer else self._raft.leads() and self._raft.rests
        return self._rest_slack_s if rests else 0.0

    def frame_received(self, peer: str, frame: bytes) -> None:
        """Beyond its bounds the inbox drops frames: the protocol repairs what is lost, memory would not."""
        if (
            len(self._inbox) >= self.settings.inbox_frames_max
            or self._inbox_bytes + len(frame) > self.settings.inbox_bytes_max
        ):
            self.frames_dropped += 1
            _log_rarely(self.frames_dropped, "the inbox is full, a frame of %s is dropped (%d so far)%s", peer, "")
            return
        try:
            envelope = decode(frame, self.settings.frame_bytes_max(), self.settings.protocols)
        except MalformedFrame as error:
            self.frames_malformed += 1
            _log_rarely(self.frames_malformed, "%s sent a malformed frame, dropped (%d so far): %s", peer, error)
            return
        body, now_s = envelope.body, self._clock.monotonic_s()
        if isinstance(body, Append):
            self._leader_may_rest = not body.entries and body.commit_index == body.previous_index
        elif isinstance(body, Appended) and self._needs_no_turn(peer, envelope.term, body):
            self._raft.on_answer(peer, envelope, now_s)
            return
        self._inbox_bytes += len(frame)
        self._hear(_Message(peer, envelope, now_s))

    def _needs_no_turn(self, peer: str, term: int, answer: Appended) -> bool:
        """Of an acknowledgement that decides nothing: the last ones of an entry, and those of heartbeats. It is only
        noted, and never before something that came earlier."""
        return (
            not self._inbox
            and term == self._raft.term()
            and self._raft.tells_nothing_new(peer, answer)
            and not (self._reads.need_answers() or self._handover.under_way())
        )

    # ---- how this node is ------------------------------------------------------------------------------------------

    def roster(self) -> Roster:
        """The last one that this node knows to be committed."""
        return self._raft.rosters.at(self._raft.commit_index())

    def contacts(self) -> Contacts:
        return self._raft.rosters.contacts(self.settings.node_id, self._raft.commit_index())

    def has_other_voters(self) -> bool:
        return bool(self._raft.members)

    def status(self) -> NodeStatus:
        raft, now = self._raft, self._clock.monotonic_s()
        peers = {}
        for peer in raft.peers():
            progress = raft.progress.get(peer)
            answered = (
                -1 if progress is None or progress.answered_s is None else int((now - progress.answered_s) * 1000)
            )
            peers[peer] = (peer in raft.connected_peers, progress.match if progress else 0, answered)
        reason = self._reason_not_ready(now)
        current_s = raft.quorum_contact_s() if raft.leads() else self._current_s
        return NodeStatus(
            role=raft.role(),
            term=raft.term(),
            leader=raft.leader(),
            commit_index=raft.commit_index(),
            applied_index=raft.applied_index(),
            last_index=raft.last_index(),
            first_index=raft.first_index(),
            snapshot_index=self._store.snapshot.index if self._store.snapshot else 0,
            snapshot_missing_bytes=0 if raft.incoming is None else raft.incoming.missing_bytes,
            voter=raft.is_voter(),
            ready=not reason,
            reason=reason,
            peers=peers,
            leader_contact_ms=-1 if current_s is None else max(0, int((now - current_s) * 1000)),
            versions=dict(self._versions.voters),
            common_level=self._versions.common_level,
            common_for_ms=self._versions.common_for_ms(),
            differs=self._digests.differs,
        )

    def _reason_not_ready(self, now: float) -> str:
        raft = self._raft
        if self._digests.differs:
            return self._digests.differs
        if raft.leader() is None:
            if not raft.is_voter():
                if raft.last_index() > 1:
                    return "no leader is known, and this node has no vote until it has caught up with one"
                hint = "add it to a cluster ('tenure cluster add'), or start it with bootstrap to found one"
                hint = "waits for the other nodes" if self.settings.bootstrap else hint
                return f"the store is empty and no leader is known: {hint}"
            return "no leader is known"
        if raft.incoming is not None:
            size_bytes = raft.incoming.meta.size_bytes
            return f"catching up: {raft.incoming.missing_bytes} of {size_bytes} bytes of the leader's snapshot to come"
        if not raft.joined:
            return f"catching up: applied {raft.applied_index()} of {raft.commit_index()} or more"
        if raft.leads():
            if self.is_leader():
                return ""
            writes_s = now - self._writes_since_s if self._turn is not None else raft.writes.usual_s or 0.0
            slow = is_slow(writes_s, raft)
            return f"the disk needs {writes_s:.1f} s for a write" if slow else "a quorum has not answered lately"
        seen_s = raft.leader_seen_s()
        silent = seen_s is None or now - seen_s > self.settings.election_max_ms / 1000
        if silent:
            return "the leader is silent"
        if self.settings.node_id not in raft.roster.voters:
            return f"not a voter yet: it waits for 'tenure cluster promote {self.settings.node_id}'"
        # It serves its agents all the same; but who waits for it before stopping the next node must wait for its vote.
        return "" if raft.is_voter() else "not a voter yet: it lost its store (or is new) and is catching up"

    def is_leader(self) -> bool:
        """Leader, and heard from a quorum recently enough to act as one."""
        raft = self._raft
        return (
            raft.leads() and self._clock.monotonic_s() - raft.quorum_contact_s() < self.settings.election_min_ms / 1000
        )

    def forward(self, payload: bytes) -> bool:
        """Send an application message to the leader (not to itself). False when no leader is known or connected."""
        leader = self._raft.leader()
        if leader is None or leader not in self._raft.connected_peers:
            return False
        if len(payload) > self.settings.entry_bytes_max:
            raise ValueError(f"message of {len(payload)} bytes, at most {self.settings.entry_bytes_max} are allowed")
        self._raft.outbox.append(Outgoing(leader, self._raft.term(), 0, Forward(payload)))
        self._wake()
        return True

    def tell_peers(self, payload: bytes) -> None:
        """Beside the log, to those that are connected; with the next turn."""
        for peer in sorted(self._raft.connected_peers):
            self._raft.outbox.append(Outgoing(peer, self._raft.term(), 0, Aside(payload)))

    def write_s(self) -> float:
        """How long the last writes to this node's disk took, as a rule."""
        return self._raft.writes.usual_s or 0.0

    def clock_offsets_ms(self) -> Sequence[tuple[str, int]]:
        """Leader only: wall clock of each voter minus ours, measured on heartbeats (half the round trip taken off)."""
        return [
            (peer, progress.offset_ms)
            for peer, progress in sorted(self._raft.progress.items())
            if progress.offset_ms is not None and peer in self._raft.connected_peers and peer in self._raft.members
        ]

    # ---- what others ask for ---------------------------------------------------------------------------------------

    def read_barrier(self, done: Callable[[bool], None]) -> None:
        """Linearizable read: ``done(True)`` once this node has applied everything that was committed when it was called
        (ReadIndex through the leader, confirmed by a quorum's echo of a later round); ``done(False)`` when that
        cannot be known within an election timeout. ``done`` is called at the end of a turn, never from within this
        call."""
        self._wake()
        if self._raft.state_is_wrong:
            self._complete(lambda: done(False))
        else:
            self._reads.ask(done)

    def transfer_leadership(self, to: str | None, done: Callable[[str | None], None]) -> None:
        """``done(None)`` when another node leads, else with the reason it failed. A follower passes it on to the
        leader, which takes no entries meanwhile. ``done`` is called at the end of a turn."""
        self._handover.start(to, done)

    def change_members(self, change: Change, done: Decided) -> None:
        """``done`` gets the leader's verdict at the end of a turn. It is not called if that gets lost, or if this node
        passes on another change first. The caller makes sure that the feature level allows rosters."""
        self._changes.start(change, done)

    def compare(self, index: int, captured: Captured) -> None:
        """The application was captured right after it applied entry ``index``, as on every other node: find out whether
        all have the same state. To be called from within ``apply``; ignored while this node catches up."""
        self._digests.compare(index, captured)

    def picture(self) -> Picture | str:
        """The state as it is now; or why it is not to be had. Between two turns."""
        raft = self._raft
        index = raft.applied_index()
        term, previous_term = raft.term_at(index), raft.term_at(index - 1)
        if not raft.can_be_trusted():
            return self._digests.differs or "the state of this node is being replaced"
        if term is None or previous_term is None:
            return "this node has no state yet"
        return Picture(index, term, previous_term, self._application.capture())

    def take_snapshot(self, done: Callable[[int, int, str | None], None]) -> None:
        """``done(index, size_bytes, error)``, at the end of a turn."""
        if self._raft.state_is_wrong:
            reason = self._digests.differs
            self._complete(lambda: done(0, 0, reason))
        else:
            self._compaction.want(done)
        self._wake()


def _raft_settings(settings: NodeSettings) -> Settings:
    return Settings(
        node_id=settings.node_id,
        peers=settings.peers,
        addresses=settings.addresses,
        bootstrap=settings.bootstrap,
        heartbeat_s=settings.heartbeat_ms / 1000,
        rest_s=settings.rest_ms() / 1000,
        election_min_s=settings.election_min_ms / 1000,
        election_max_s=settings.election_max_ms / 1000,
        fast_election_max_s=settings.fast_election_max_ms / 1000,
        entry_bytes_max=settings.entry_bytes_max,
        append_bytes_max=settings.append_bytes_max,
        snapshot_chunk_bytes=settings.snapshot_chunk_bytes,
    )


def _log_rarely(count: int, message: str, peer: str, detail: object) -> None:
    """The first, second, fourth, eighth ... time: a flood of bad input must not become a flood of logs."""
    if count & (count - 1) == 0:
        logger.warning(message, peer, count, detail)
