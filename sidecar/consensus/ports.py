"""The interfaces (ports) between the consensus node and its clock, application, storage and network.

Production and the simulator run the same node with different implementations of these ports. This module does not
depend on pysyncobj, asyncio or the state machine's commands.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Annotated, Protocol

import msgspec

from sidecar.sealed_rows import Found, Moment, Query, Row, Totals

# The ``amnesiac_term`` of a node that has neither bootstrapped nor been admitted (bootstrap.py).
NOT_A_VOTER_YET = 0
# The end of the reason for a leadership transfer that may still happen. Released peers send these words too.
TRANSFER_TIMED_OUT = "has not taken over in time"

# Runs work on another thread, and passes its result or its exception to a callback on the node's thread.
Background = Callable[[Callable[[], object], Callable[[object | BaseException], None]], None]


class Clock(Protocol):
    """The node's monotonic clock and wall clock. In production, monotonic time is CLOCK_BOOTTIME where available."""

    def monotonic_s(self) -> float: ...
    def wall_ms(self) -> int: ...


class Captured(Protocol):
    """An immutable capture of the application's state. Its methods may be called on another thread."""

    def encode(self, give_way: Callable[[], object]) -> Sequence[bytes]:
        """Serialize the state into chunks. Joined together, they form the payload that ``Application.load`` accepts.

        Call ``give_way`` several times per millisecond of work, so that the event loop's thread can run.
        """

    def digest(self, give_way: Callable[[], object]) -> str:
        """Return a hash of the state. It is equal on all nodes that have applied the same entries."""

    def moment(self) -> Moment:
        """Return the sealed rows that this state needs from the database."""


class SealedState(Protocol):
    """The sealed rows in the memory of one state (core/kernel/sealed.py). A snapshot's state has its own."""

    written: int
    unwritten_bytes: int
    erased: int

    @property
    def backlog_bytes(self) -> int: ...
    def can_read_ahead(self) -> bool: ...
    def take_query(self) -> Query | None: ...
    def supply(self, query: Query, found: Found) -> None: ...
    def has_batch(self, rows: int, size_bytes: int) -> bool: ...
    def list_unwritten(self, rows_max: int, bytes_max: int) -> list[Row]: ...
    def note_written(self, serial: int) -> None: ...


class Role(IntEnum):
    FOLLOWER = 1
    CANDIDATE = 2
    LEADER = 3


class Application(Protocol):
    """The replicated application, as the node sees it. All calls but ``load`` come from the node's cycle."""

    @property
    def sealed(self) -> SealedState: ...

    def prepare(self, payload: bytes) -> bool:
        """Request the sealed rows that an entry may read. Return True if it could be applied now."""

    def apply(self, index: int, payload: bytes) -> None:
        """Apply a committed entry. Entries arrive in log order, once per process. An exception stops the node."""

    def feature_level(self) -> int:
        """Return the feature level of the applied state."""

    def work_applied(self) -> int:
        """Return the number of requests that this process has applied, plus the events that they have caused."""

    def received(self, payload: bytes) -> None:
        """Note the timestamp of an entry that was added to this node's log.

        Do not apply the entry, because it may never be committed.
        """

    def next_entry(self) -> bytes | None:
        """Return the next entry to append, or None. The leader calls this once per cycle.

        The entry must not be larger than ``entry_bytes_max``.
        """

    def settle(self) -> None:
        """Respond to clients and publish events for the entries applied in this cycle, which are now durable."""

    def withhold(self) -> None:
        """Note that the state may be wrong. The node calls this in place of ``settle``."""

    def request_comparison(self) -> None:
        """Make this leader's next entry one at which every node calls ``Node.compare``."""

    def role_changed(self, role: Role, term: int, leader: str | None) -> None:
        """Handle a change of the role, the term or the known leader. ``leader`` may be this node."""

    def forwarded(self, peer: str, payload: bytes) -> None:
        """Handle a message that a follower forwarded to the leader. This node may no longer be the leader."""

    def capture(self) -> Captured: ...

    def load(self, payload: bytes | memoryview, give_way: Callable[[], object]) -> Callable[[], None]:
        """Build a snapshot's state. This may run on another thread, so it must not touch the current state.

        Return a quick function that swaps the new state in, which the node calls at most once. The entries that the
        snapshot covers are not applied on this node, so their results are unknown here.
        """

    def digest(self) -> str: ...

    def cluster_identity(self) -> str:
        """Return the cluster's identity in the applied state, or "" if there is none yet. See history.py."""


# ---- the log store -------------------------------------------------------------------------------------------------


class Entry(msgspec.Struct, frozen=True, array_like=True):
    index: int
    term: int
    command: bytes  # pysyncobj's format: one type byte, followed by the payload


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The metadata of a snapshot. ``index`` and ``term`` identify the last entry that it covers.

    ``previous_term`` is the term of the entry before that, because pysyncobj's log always starts with two entries.
    """

    index: int
    term: int
    previous_term: int
    file: str
    size_bytes: int
    checksum: str  # hexadecimal BLAKE2b-256 of the file, excluding the checksum at its end
    database: int = 0  # the number of the database that has its sealed rows, or 0 if it needs none


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The state that a store was restored to. ``index`` and ``term`` identify the last entry of the backup."""

    index: int
    term: int
    checksum: str  # empty if release 0.2.0 restored the store


# A start in which a node voted or acknowledged: its commit index then, and a serial number of at least its incarnation.
Start = tuple[int, int]
NO_START: Start = (0, 0)


class StartRecord(msgspec.Struct, frozen=True, array_like=True):
    """A store's memory of its own starts and its peers'. See starts.py."""

    covered: Start = NO_START  # the store lacks nothing from the starts up to this one, unless it awaits admission
    own: tuple[Start, ...] = ()  # the last few starts on this store
    told: dict[str, Start] = {}  # the last start that each peer may remember of this node
    witnessed: dict[str, Start] = {}  # each peer's last start; NO_START if it can report one, but has not yet
    outdated_by: str = ""  # the peer that proved the store outdated, until it is admitted


class StoreIdentity(msgspec.Struct, frozen=True, array_like=True):
    cluster_id: str
    node_id: str


class StoreError(Exception):
    """The store is corrupt, belongs to another node, has a newer format, or hit a disk error.

    The message names the file and the next step to take.
    """


class CorruptStore(StoreError):
    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class SnapshotRefused(StoreError):
    """A snapshot from a peer has a wrong size, chunk order, checksum or cluster id. The local store is unaffected.

    The simulator runs old releases against this module, and they import the class by this name.
    """


class LogStore(Protocol):
    """Durable storage for one node's entries, term, vote, voter status, incarnation and snapshot metadata.

    Reads are served from memory, except that ``entry`` and ``entries`` may read old commands from disk.

    Writes are queued in order, and become durable together when the function returned by ``take`` runs. A crash can
    lose only the newest writes, and never a write that was synced. A failed sync raises StoreError and leaves the store
    unusable, so that a write with an unknown outcome is never acknowledged.
    """

    # -- read
    def __len__(self) -> int: ...
    def index_at(self, position: int) -> int: ...
    def term_at(self, position: int) -> int: ...
    def entry(self, position: int) -> Entry: ...  # position -1 is the last entry
    def entries(self, start: int, stop: int) -> list[Entry]: ...
    def bytes_from(self, position: int) -> int: ...  # the size of the entries from that position on
    @property
    def size_bytes(self) -> int: ...
    @property
    def term(self) -> int: ...
    @property
    def vote(self) -> str | None: ...
    @property
    def commit_index(self) -> int:
        """The last stored commit index. It is only a hint and may lag behind the real one."""

    @property
    def matched_index(self) -> int:
        """The last entry whose checksum in the log has equalled this node's. It may lag, like the commit index."""

    @property
    def snapshot(self) -> SnapshotMeta | None: ...
    @property
    def incarnation(self) -> int:
        """A number that identifies this opening of the store, and increases durably with each opening.

        It also exceeds the incarnations of any lost disk that this store replaces, unless the wall clock has stepped
        back. Two runs of a node therefore never share an incarnation.
        """

    @property
    def starts(self) -> StartRecord: ...
    @property
    def amnesiac_term(self) -> int | None:
        """The voting restriction of a node with an empty, restored or outdated store, or None if there is none.

        The value is 0 while the node may not vote at all. When an existing cluster admits the node, the value becomes
        the current term, and the node votes only in later terms. The value returns to None when a later term starts.
        """

    @property
    def origin(self) -> Origin | None:
        """The restored state that this store's log continues, or None if the store was not restored from a backup."""

    @property
    def fresh(self) -> bool:
        """True if the store held no data when it was opened: it is new, or its first process crashed before a write."""

    @property
    def common(self) -> tuple[int, int]:
        """The feature level that all voters support, and the wall time (ms) since which they have supported it.

        Both values are 0 if the level is unknown.
        """

    @property
    def cluster_identity(self) -> str:
        """The cluster's identity, or "" if this node has not applied it yet. See history.py."""

    # -- write (queued)
    def append(self, entry: Entry) -> None: ...
    def truncate_from(self, position: int) -> None: ...
    def truncate_to(self, position: int) -> None:
        """Drop everything before ``position``."""

    def reset(self, entries: list[Entry]) -> None:
        """Replace the whole log in one step."""

    def set_term(self, term: int, vote: str | None) -> None: ...
    def set_commit_index(self, index: int) -> None: ...
    def set_matched_index(self, index: int) -> None: ...
    def set_snapshot(self, meta: SnapshotMeta) -> None: ...
    def set_amnesiac_term(self, term: int | None) -> None: ...
    def set_starts(self, starts: StartRecord) -> None: ...
    def set_origin(self, origin: Origin | None) -> None: ...
    def set_common(self, level: int, since_wall_ms: int) -> None: ...
    def set_cluster_identity(self, identity: str) -> None: ...

    # -- disk space
    def free_bytes(self) -> int:
        """Return the free space on the disk that holds the log and the snapshots."""

    def shrink(self, usual_bytes: int) -> bool:
        """Queue a step towards releasing the space of a log that was much longer than ``usual_bytes``.

        Call this between transactions, and again after the next one for as long as it returns True.
        """

    # -- durability
    @property
    def dirty(self) -> bool:
        """True if a queued write must be synced before messages are sent. A changed commit index needs no sync."""

    def take(self) -> Callable[[], None]:
        """Take the queued writes, and return a function that makes them durable.

        The function may run on another thread, so that the event loop never waits for the disk. These functions must
        run one at a time, in the order in which they were returned.
        """

    def close(self) -> None: ...


class SnapshotStore(Protocol):
    """Storage for snapshot files. A file is complete, checksummed and durable before its metadata is returned."""

    def write(self, index: int, term: int, previous_term: int, payload: Sequence[bytes]) -> SnapshotMeta:
        """Write a snapshot atomically and durably. This method may run on another thread."""

    def read(self, meta: SnapshotMeta) -> bytes | memoryview:
        """Return the snapshot's payload. Raise StoreError if it does not match the checksum."""

    def chunk(self, meta: SnapshotMeta, offset: int, size: int) -> bytes: ...

    def receive_begin(self, meta: SnapshotMeta) -> None: ...
    def receive_chunk(self, offset: int, data: bytes) -> None: ...
    def receive_abort(self) -> None: ...
    def receive_end(self) -> SnapshotMeta:
        """Verify the received snapshot and make it durable. On StoreError, the previous snapshot is unchanged."""

    def retain(self, keep: SnapshotMeta) -> None:
        """Delete all other snapshot files and temporary files."""


# ---- sealed rows ---------------------------------------------------------------------------------------------------


class Database(Protocol):
    """A node's sealed rows. Writes are durable on return. Damage raises CorruptStore, and a disk error StoreError."""

    number: int

    def complete(self, written: int) -> None:
        """Make a new database readable, and safe from crashes. Until then it only takes ``append``."""

    def check(self, moment: Moment) -> None:
        """Check, without reading any row, that the database fits a stored snapshot and is not marked as damaged."""

    def append(self, rows: Sequence[Row]) -> None: ...

    def discard_after(self, serial: int) -> bool:
        """Delete some of the rows after ``serial``. Return False once none is left."""

    def purge(self, moment: Moment) -> bool:
        """Delete some of the rows that are removed or have ended at a moment. Return False once none is left."""

    def select(self, query: Query) -> Found: ...

    def read_block(self, moment: Moment, after: int) -> list[Row]:
        """Return a moment's next rows and removals after the serial ``after``, or none at the end."""

    def tally_keys(self, moment: Moment, after: bytes) -> tuple[Totals, bytes]:
        """Count a moment's next rows through the key index. Also return the last key, or b"" at the end."""

    def describe_damage(self, reason: str) -> CorruptStore: ...
    def mark_damaged(self, reason: str) -> None: ...
    def delete(self) -> None: ...


class Loan(msgspec.Struct, eq=False):
    """A database that keeps the rows of a moment until it is taken back (sealed/keeper.py)."""

    database: Database
    moment: Moment


class Lender(Protocol):
    run: Background
    stored: Moment

    def lend(self, moment: Moment) -> Loan: ...
    def take_back(self, loan: Loan, outcome: object | BaseException = None) -> None: ...


class Databases(Protocol):
    def get(self, number: int) -> Database: ...
    def create(self) -> Database: ...
    def delete_unused(self) -> None:
        """Delete the databases that this process has neither got nor created."""


# ---- the network ---------------------------------------------------------------------------------------------------


class Introduction(msgspec.Struct, frozen=True, kw_only=True):
    """The version information that a node sends when it connects.

    The defaults describe release 0.1.0, which sends none. The handshake must still read its Hello to reject it.
    """

    level: Annotated[int, msgspec.Meta(ge=1)] = 1  # highest feature level that the sender supports
    release: str = ""
    protocols: tuple[int, int] = (1, 1)  # lowest and highest message protocol version that the sender supports
    common_level: int = 0  # feature level that all voters support; 0 if the sender does not know every voter's level
    common_for_ms: Annotated[int, msgspec.Meta(ge=0)] = 0  # how long the sender has known ``common_level``
    roster_index: int = 0  # index of the last membership change in the sender's log; 0 if there is none
    # The sender's history, which release 0.2.0 does not report. See history.py.
    identity: str = ""  # the cluster's identity; empty if the sender knows none
    has_entries: bool = False
    alone: bool = False  # the sender is the only member that its cluster has ever had


SILENT_RELEASE = Introduction()


class PeerEvents(Protocol):
    """Callbacks from a transport to the node. They run on the node's thread between cycles, and may request a cycle."""

    def introduction(self) -> Introduction:
        """Return the version information to send to a peer that is connecting."""

    def peer_introduced(self, peer: str, about: Introduction) -> str:
        """Check an authenticated node before it is connected, even if it is no member.

        Return why it must be rejected as a node of another cluster, or "".
        """

    def peer_connected(self, peer: str, about: Introduction = SILENT_RELEASE) -> None: ...

    def peer_disconnected(self, peer: str, *, reset: bool) -> None:
        """Handle a lost connection.

        ``reset`` is True if the peer closed or reset the connection, which suggests that its process has exited. It is
        False if this node gave up on the connection.
        """

    def peer_silent(self, peer: str) -> None:
        """Handle a connected peer that has missed several keepalives. This is reported once per period of silence."""

    def slack_s(self, peer: str) -> float:
        """Return how many seconds longer than usual ``peer`` may currently stay silent before it is reported."""

    def frame_received(self, peer: str, frame: bytes) -> None:
        """Handle a frame. Frames come only from the current connection of an authenticated peer of this cluster."""


class PeerTransport(Protocol):
    """Carries frames between the nodes of one cluster.

    Frames stay in order within a connection. Undelivered frames are lost when the connection ends.
    """

    def start(self, events: PeerEvents) -> None: ...

    def send(self, peer: str, frame: bytes) -> bool:
        """Queue a frame. Return False if the peer is not connected, or if its queue is full, which disconnects it."""

    def connected(self, peer: str) -> bool: ...
    def flush(self) -> None:
        """Send the frames queued in this cycle, with one write per peer."""
