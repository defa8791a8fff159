"""The log store of one node: SQLite in WAL mode, with one transaction per cycle and the newest entries in memory.

Rules
  * A transaction is durable once COMMIT returns, because ``synchronous=FULL`` syncs the WAL first. After a failed
    commit, the store is unusable until the process restarts, so a write with an unknown outcome is never acknowledged.
  * The event loop never waits for a write. A write updates the in-memory copy and is queued. ``take`` returns a
    function that commits the queued writes on another thread.
  * Older commands are kept only on disk, so that a long log needs little memory. They are read back after a restart, or
    for a node that is far behind. That happens before a cycle's commit starts, so a read does not wait for a sync.
  * A store is verified through a read-only connection before it is opened. If that fails, the store is left unchanged
    and the error explains what to do. Data is never erased, repaired or guessed.

Files in the data directory
  ``log.sqlite3``, ``-wal``  The entries, and one row of state that every transaction updates. All have checksums.
  ``log.watermark``          The number of the last transaction known to be durable. SQLite silently ignores a
                             missing WAL, and everything after a damaged WAL frame, which would lose acknowledged
                             entries. The watermark is written after each commit without a sync, so after a power
                             failure it can only lag behind the database. If it is ahead, transactions were lost.
  ``lock``                   Locked with flock while a process uses the directory.
  ``log.sqlite3-shm``        Left over from the read-only check, and ignored.

The store cannot detect that the whole directory was replaced with an older copy. It keeps the evidence with which peers
can: ``starts`` for starts.py, and ``met`` and ``continues`` for the older check in handshake.py.
"""

from __future__ import annotations

import logging
import os
import struct
import threading
import time
import zlib
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from enum import IntEnum
from pathlib import Path

import apsw
import msgspec

from sidecar.consensus.files import (
    ForeignStore,
    access_error,
    corruption_error,
    disk_full_error,
    disk_space,
    lock_folder,
    sync_folder,
    write_all,
    write_new,
    wrong_owner_error,
)
from sidecar.consensus.ports import (
    NO_START,
    NOT_A_VOTER_YET,
    Entry,
    Origin,
    SnapshotMeta,
    StartRecord,
    StoreError,
    StoreIdentity,
)

FORMAT = 1

_APPLICATION_ID = 0x54454E55  # "TENU", which distinguishes a log store from other SQLite files
# Checkpoint the WAL at 2 MB. A checkpoint of that size delays a commit by about 1 ms instead of 10 ms.
_CHECKPOINT_PAGES = 500
_SQLITE_MAGIC = b"SQLite format 3\x00"
_PAGE_BYTES = 4_096
# Maximum number of compacted entries that one transaction deletes. Deleting 50,000 rows at once would stall the node.
_DELETE_ROWS_MAX = 1_000
# The same limit in bytes, because SQLite reads every page of a row that it deletes.
_DELETE_BYTES_MAX = 8 << 20
# Rebuilding the file copies the log through memory and delays a commit. It is therefore done only for a short log, in
# a file that is well above its usual size and emptier than after an ordinary compaction, which keeps up to half of it.
_REBUILD_BYTES_MAX = 128 << 20
_REBUILD_SIZE_FACTOR = 1.25
_REBUILD_USED_RATIO_MAX = 0.45
# The size of the newest entries whose commands stay in memory.
LOADED_BYTES_MAX = 8 << 20
_ENTRY_OVERHEAD_BYTES = 48
_STORE_ID_BYTES = 16
_BUSY_MS = 5_000
# This marker is stored instead of the voter ids once the log or the snapshot holds the member list (the roster).
_REPLICATED = ("*",)
_WATERMARK = struct.Struct("<8sQI")
_WATERMARK_MAGIC = b"TENUMARK"

_log = logging.getLogger("tenure.store")

_SCHEMA = """
CREATE TABLE entries (
    log_index INTEGER PRIMARY KEY, term INTEGER NOT NULL, checksum INTEGER NOT NULL, command BLOB NOT NULL);
CREATE TABLE state (id INTEGER PRIMARY KEY CHECK (id = 1), checksum INTEGER NOT NULL, body BLOB NOT NULL);
"""


class _State(msgspec.Struct, kw_only=True):
    """The single row of the state table. Entries below ``first_index`` are compacted and waiting to be deleted."""

    format: int
    cluster_id: str
    node_id: str
    transaction: int = 0
    incarnation: int = 0
    first_index: int = 0
    last_index: int = -1  # less than first_index if the log is empty
    term: int = 0
    vote: str | None = None
    commit_index: int = 0
    amnesiac_term: int | None = None
    snapshot: SnapshotMeta | None = None
    store_id: bytes = b""  # empty in stores from older releases, until they are next opened
    voters: tuple[str, ...] = ()  # voter ids from the settings; also empty in stores from older releases
    met: dict[str, int] = {}  # each peer's incarnation at its most recent connection
    # The feature level that all voters support, and the wall time (ms) since which they have supported it.
    common: tuple[int, int] = (0, 0)
    origin: Origin | None = None
    cluster_identity: str = ""  # a copy of the identity in the replicated state; empty below feature level 3
    matched_index: int = 0
    starts: StartRecord = msgspec.field(default_factory=StartRecord)


class _Entries:
    """The in-memory copy of the log. Of its oldest entries, only the term and the size are kept."""

    def __init__(self) -> None:
        self.first_index = 0
        self.terms = array("q")
        self._offsets = array("q", [0])  # of each entry, and of the log's end
        self.loaded: deque[Entry] = deque()  # the newest entries

    def __len__(self) -> int:
        return len(self.terms)

    def bytes_from(self, position: int) -> int:
        return self._offsets[-1] - self._offsets[position]

    def append(self, entry: Entry) -> None:
        self.first_index = entry.index - len(self.terms)
        self.terms.append(entry.term)
        self._offsets.append(self._offsets[-1] + len(entry.command) + _ENTRY_OVERHEAD_BYTES)
        self.loaded.append(entry)

    def drop_from(self, position: int) -> None:
        for _ in range(min(len(self.loaded), len(self) - position)):
            self.loaded.pop()
        del self.terms[position:], self._offsets[position + 1 :]

    def drop_before(self, position: int) -> None:
        self.first_index += position
        del self.terms[:position], self._offsets[:position]
        while len(self.loaded) > len(self):
            self.loaded.popleft()

    def unload_oldest(self) -> None:
        """Free the commands that exceed the memory limit. All entries must be on disk."""
        while self.bytes_from(len(self.terms) - len(self.loaded)) > LOADED_BYTES_MAX:
            self.loaded.popleft()


class _Kind(IntEnum):
    APPEND = 1
    DELETE_FROM = 2
    CLEAR = 3
    REBUILD = 4


class _Operation(msgspec.Struct):
    kind: _Kind
    index: int = 0
    entries: list[Entry] = msgspec.field(default_factory=list)


def _checksum(index: int, term: int, command: bytes) -> int:
    return zlib.crc32(command, zlib.crc32(struct.pack("<QQ", index, term)))


class SqliteLogStore:
    """The on-disk implementation of ``LogStore``. Opening it verifies the whole store.

    The constructor raises StoreError if the store is corrupt, belongs to another cluster or node, has a newer format,
    is locked by another process, or cannot be accessed. It also does so if the store has been used with different
    ``voters`` (the sorted ids of all voters).

    With ``read_only``, an existing store stays unchanged until ``start_writing``, and ``close`` drops queued writes.
    """

    def __init__(
        self, data_dir: Path, identity: StoreIdentity, voters: tuple[str, ...] = (), *, read_only: bool = False
    ) -> None:
        self._folder = data_dir
        self._path = data_dir / "log.sqlite3"
        self._identity = identity
        self._voters = voters
        self._entries = _Entries()
        self._queue: list[_Operation] = []
        self._dirty = False  # a change must be durable before this cycle's messages are sent
        self._changed = False  # there is any change, including one that can wait for a later transaction
        self._failed: str | None = None
        self._closed = False
        self._taken = 0  # the number of the last transaction that ``take`` returned
        self._written = 0  # the number of the last transaction that this process committed
        self._commit_lock = threading.Lock()
        self._connection: apsw.Connection | None = None
        self._watermark: int | None = None
        try:
            self._lock_descriptor = lock_folder(data_dir)
        except OSError as error:
            raise access_error(data_dir, error) from error
        try:
            self._open()
            if not read_only:
                self.start_writing()
        except BaseException:
            self._release()
            raise

    # -- opening -------------------------------------------------------------------------------------------------------

    def _open(self) -> None:
        """Create the store if it is missing, verify and load it, and queue a new incarnation."""
        try:
            if not self._path.exists():
                self._create()
            mark = self._read_watermark()
            self._verify_head()
            # A read-only connection writes only to the -shm file.
            self._connection = apsw.Connection(str(self._path), flags=apsw.SQLITE_OPEN_READONLY)
            self._connection.set_busy_timeout(_BUSY_MS)
            self._state, self._entries, self._lowest_row = self._verify(self._connection, mark)
        except apsw.Error as error:
            raise self._sqlite_error(error) from error
        except UnicodeError as error:
            raise corruption_error(self._path, "a damaged row reads as text") from error
        except OSError as error:
            raise access_error(self._path, error) from error
        self._fresh = self._never_used()
        promised_nothing = self._fresh or self._state.amnesiac_term == NOT_A_VOTER_YET
        self._continues = 0 if promised_nothing else self._state.incarnation
        self._state.starts = adopt_starts(self._state.starts, self._state.commit_index, self._continues)

        self._state.incarnation = next_incarnation(self._state.incarnation, time.time_ns() // 1_000_000)
        self._state.store_id = self._state.store_id or os.urandom(_STORE_ID_BYTES)
        voters_come_from_settings = self._state.voters != _REPLICATED
        if voters_come_from_settings:
            self._state.voters = self._voters or self._state.voters
        self._changed = True

    def start_writing(self) -> None:
        """Open the files for writing, and commit the new incarnation. No peer may learn of it before."""
        assert self._connection is not None
        try:
            self._connection.close()
            self._connection = self._connect()
            self._watermark = os.open(self._watermark_path, os.O_RDWR | os.O_CLOEXEC)
            self.sync()
            os.fsync(self._watermark)
            sync_folder(self._folder)
        except apsw.Error as error:
            raise self._sqlite_error(error) from error
        except OSError as error:
            raise access_error(self._path, error) from error

    @property
    def _watermark_path(self) -> Path:
        return self._folder / "log.watermark"

    def _sibling(self, suffix: str) -> Path:
        return self._path.with_name(self._path.name + suffix)

    def _create(self) -> None:
        """Create the database under a temporary name and then rename it, so that a crash leaves no partial store."""
        self._check_no_leftovers()
        write_new(self._watermark_path, _encode_watermark(0))
        draft = self._sibling(".new")
        for leftover in (draft, draft.with_name(draft.name + "-journal")):
            leftover.unlink(missing_ok=True)
        # Create the file with mode 0600 before SQLite opens it. SQLite keeps that mode, and uses it for the WAL too.
        write_new(draft, b"")
        connection = apsw.Connection(str(draft))
        try:
            connection.execute(f"PRAGMA page_size={_PAGE_BYTES}")
            connection.execute(f"PRAGMA application_id={_APPLICATION_ID}")
            connection.execute(f"PRAGMA user_version={FORMAT}")
            connection.execute(_SCHEMA)
            body = msgspec.msgpack.encode(
                _State(format=FORMAT, cluster_id=self._identity.cluster_id, node_id=self._identity.node_id)
            )
            connection.execute("INSERT INTO state VALUES (1, ?, ?)", (zlib.crc32(body), body))
            connection.pragma("journal_mode", "WAL")  # A crash during a later switch would leave a rollback journal.
        finally:
            connection.close()
        sync_folder(self._folder)  # The watermark's name must be durable before the database's.
        os.rename(draft, self._path)
        sync_folder(self._folder)

    def _check_no_leftovers(self) -> None:
        """Raise if the database is missing but other files of a store remain.

        Part of the store was deleted, and starting with an empty log would hide the loss.
        """
        is_marked = self._watermark_path.exists() and self._watermark_path.stat().st_size  # A crash can leave it empty.
        if is_marked and self._read_watermark() > 0:
            raise corruption_error(
                self._path, f"the file is missing, but {self._watermark_path.name} shows that it held entries"
            )
        wal = self._sibling("-wal")
        if wal.exists() and wal.stat().st_size > 0:
            raise corruption_error(self._path, f"the file is missing, but {wal.name} is there")
        snapshots = self._folder / "snapshots"
        if snapshots.is_dir() and any(snapshots.glob("*.snapshot")):
            raise corruption_error(self._path, "the file is missing, but there are snapshots")

    def _read_watermark(self) -> int:
        """Return the number of the last transaction known to be durable. Raise if the file is damaged."""
        try:
            raw = self._watermark_path.read_bytes()
        except FileNotFoundError:
            raise corruption_error(self._watermark_path, "the file is missing") from None
        if len(raw) != _WATERMARK.size:
            raise corruption_error(self._watermark_path, f"it has {len(raw)} bytes instead of {_WATERMARK.size}")
        magic, transaction, checksum = _WATERMARK.unpack(raw)
        if magic != _WATERMARK_MAGIC or checksum != zlib.crc32(raw[:-4]):
            raise corruption_error(self._watermark_path, "its checksum is wrong")
        return int(transaction)

    def _verify_head(self) -> None:
        """Check the file header before SQLite opens the file. SQLite deletes the WAL of a database that looks empty."""
        # Open the file for writing, so that a read-only file fails here with "permission denied". SQLite would report
        # only "unable to open".
        with open(self._path, "r+b") as file:
            head = file.read(_PAGE_BYTES)
        if len(head) < _PAGE_BYTES or not head.startswith(_SQLITE_MAGIC):
            raise corruption_error(self._path, "it is not an SQLite file, or its first page is truncated")

    def _verify(self, connection: apsw.Connection, mark: int) -> tuple[_State, _Entries, int]:
        """Read and verify the whole store.

        ``mark`` is the watermark. Return the state row, the entries, and the lowest index on disk.
        """
        state = self._verify_state(connection, mark)
        verdict = connection.pragma("quick_check", 1)
        if verdict != "ok":
            raise corruption_error(self._path, f"SQLite's integrity check reports: {verdict}")
        entries, lowest_row = self._verify_entries(connection, state)
        snapshot = state.snapshot
        if snapshot is not None and entries and state.first_index > snapshot.index + 1:
            raise corruption_error(
                self._path, f"entries between snapshot {snapshot.index} and {state.first_index} are missing"
            )
        return state, entries, lowest_row

    def _verify_state(self, connection: apsw.Connection, mark: int) -> _State:
        """Verify and return the state row. It must include transaction ``mark``, which is the watermark."""
        state = self._read_state(connection)

        found = StoreIdentity(state.cluster_id, state.node_id)
        if found != self._identity:
            raise wrong_owner_error(self._path, found, self._identity)
        # The voters in the settings must match the recorded ones, unless the node has never taken part in a cluster.
        has_recorded_voters = state.voters not in ((), _REPLICATED)
        voters_differ = has_recorded_voters and self._voters and state.voters != self._voters
        if voters_differ and _has_history(state):
            raise _voters_mismatch_error(self._path, state.voters, self._voters)
        if state.transaction < mark:
            raise corruption_error(
                self._path,
                f"committed transactions are gone: it ends at {state.transaction}, but {mark} was durable; its -wal "
                "file was removed, truncated or damaged",
            )
        return state

    def _read_state(self, connection: apsw.Connection) -> _State:
        """Decode the state row. Raise StoreError if the row is damaged or its format is not supported."""
        application = connection.pragma("application_id")
        version = connection.pragma("user_version")
        if application != _APPLICATION_ID:
            raise corruption_error(self._path, "it is an SQLite file, but not a Tenure log store")
        if version > FORMAT:
            raise StoreError(
                f"{self._path}: the store has format {version}, written by a newer version; this version supports up "
                f"to format {FORMAT}. What to do: run the newer version on this node. The store was not changed"
            )

        rows = connection.execute("SELECT checksum, body FROM state").fetchall()
        checksum, body = rows[0] if len(rows) == 1 else (None, None)
        if not isinstance(body, bytes) or zlib.crc32(body) != checksum:
            raise corruption_error(self._path, "the checksum of its state is wrong")
        try:
            state = msgspec.msgpack.decode(body, type=_State)
        except msgspec.DecodeError as error:
            raise corruption_error(self._path, f"its state cannot be read: {error}") from error
        if state.format != version:
            raise corruption_error(
                self._path, f"its header has format {version}, but its state has format {state.format}"
            )
        return state

    def _verify_entries(self, connection: apsw.Connection, state: _State) -> tuple[_Entries, int]:
        """Verify the log. Return its entries, and the lowest index on disk, which may be a compacted row's."""
        entries = _Entries()
        expected = state.first_index
        query = "SELECT log_index, term, checksum, command FROM entries WHERE log_index >= ? ORDER BY log_index"
        for index, term, checksum, command in connection.execute(query, (state.first_index,)):
            if index != expected:
                raise corruption_error(self._path, f"entry {expected} is missing")
            entries.unload_oldest()
            entries.append(self._verify_row(index, term, checksum, command))
            expected += 1
        if expected != state.last_index + 1:
            raise corruption_error(
                self._path, f"the log should end at entry {state.last_index}, but ends at {expected - 1}"
            )
        lowest = connection.execute("SELECT MIN(log_index) FROM entries").get
        return entries, state.first_index if lowest is None else int(lowest)

    def _verify_row(self, index: int, term: object, checksum: object, command: object) -> Entry:
        if not isinstance(command, bytes) or not isinstance(term, int) or term < 0:
            raise corruption_error(self._path, f"entry {index} is malformed")
        if _checksum(index, term, command) != checksum:
            raise corruption_error(self._path, f"the checksum of entry {index} is wrong")
        return Entry(index, term, command)

    def _connect(self) -> apsw.Connection:
        connection = apsw.Connection(str(self._path))
        try:
            for pragma in (
                "locking_mode=EXCLUSIVE",  # needs no -shm file; other processes get "database is locked"
                "journal_mode=WAL",
                "synchronous=FULL",
                "fullfsync=ON",  # without this, a sync on macOS only reaches the drive's cache
                "checkpoint_fullfsync=ON",
                "secure_delete=OFF",  # some builds enable this by default, which rewrites every freed page
                "temp_store=MEMORY",  # VACUUM needs a temporary copy, and no other directory may be writable
                f"wal_autocheckpoint={_CHECKPOINT_PAGES}",
            ):
                connection.execute(f"PRAGMA {pragma}").fetchall()
            # If the previous process exited after a failed fsync, the WAL's content may exist only in the page cache. A
            # checkpoint makes that content durable before new transactions depend on it.
            connection.wal_checkpoint("main", apsw.SQLITE_CHECKPOINT_TRUNCATE)
        except apsw.Error as error:
            connection.close()
            raise self._sqlite_error(error) from error
        return connection

    def _never_used(self) -> bool:
        state = self._state
        has_data = self._entries or state.term or state.vote or state.snapshot
        return not has_data and state.amnesiac_term is None

    # -- read ----------------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._entries.terms)

    def index_at(self, position: int) -> int:
        return self._entries.first_index + range(len(self._entries.terms))[position]

    def term_at(self, position: int) -> int:
        return self._entries.terms[position]

    def entry(self, position: int) -> Entry:
        from_end = position if position < 0 else position - len(self._entries.terms)
        if -len(self._entries.loaded) <= from_end < 0:
            return self._entries.loaded[from_end]
        return self._read_entry(self.index_at(position))

    def bytes_from(self, position: int) -> int:
        return self._entries.bytes_from(position)

    def entries(self, start: int, stop: int) -> list[Entry]:
        return [self.entry(position) for position in range(len(self))[start:stop]]

    def _read_entry(self, index: int) -> Entry:
        """Read an entry from disk. Raise StoreError if it has been damaged since it was written."""
        query = "SELECT term, checksum, command FROM entries WHERE log_index = ?"
        with self._commit_lock:
            self._check_usable()
            assert self._connection is not None
            try:
                rows = self._connection.execute(query, (index,)).fetchall()
            except apsw.Error as error:
                raise self._sqlite_error(error) from error
        if not rows:
            raise corruption_error(self._path, f"entry {index} is missing")
        return self._verify_row(index, *rows[0])

    @property
    def size_bytes(self) -> int:
        """The size of the log: the commands plus a fixed overhead per entry."""
        return self._entries.bytes_from(0)

    @property
    def term(self) -> int:
        return self._state.term

    @property
    def vote(self) -> str | None:
        return self._state.vote

    @property
    def commit_index(self) -> int:
        return self._state.commit_index

    @property
    def matched_index(self) -> int:
        return self._state.matched_index

    @property
    def snapshot(self) -> SnapshotMeta | None:
        return self._state.snapshot

    @property
    def incarnation(self) -> int:
        return self._state.incarnation

    @property
    def continues(self) -> int:
        """The store's incarnation (the number that identifies an opening) before this process opened it.

        The value is 0 if the node was not a voter then. Such a node has no votes or acknowledgements that an older copy
        of its store could lack.
        """
        return self._continues

    @property
    def starts(self) -> StartRecord:
        return self._state.starts

    @property
    def met(self) -> Mapping[str, int]:
        """Each peer's incarnation at its most recent connection."""
        return self._state.met

    @property
    def common(self) -> tuple[int, int]:
        return self._state.common

    @property
    def cluster_identity(self) -> str:
        return self._state.cluster_identity

    @property
    def store_id(self) -> bytes:
        """A random id, fixed when the store is created, that distinguishes two stores with the same node id."""
        return self._state.store_id

    @property
    def amnesiac_term(self) -> int | None:
        return self._state.amnesiac_term

    @property
    def origin(self) -> Origin | None:
        return self._state.origin

    @property
    def fresh(self) -> bool:
        """True if the store held no entry, term, vote or snapshot when it was opened.

        Either this process created the store, or an earlier process crashed before it stored anything.
        """
        return self._fresh

    @property
    def failed(self) -> str | None:
        """The reason why the store became unusable, or None while it works."""
        return self._failed

    def free_bytes(self) -> int:
        """Return the free space of the store's file system."""
        try:
            return disk_space(self._folder).free_bytes
        except StoreError:  # A disk that cannot be measured counts as full. The sampler reports the error.
            return 0

    # -- write (queued) ------------------------------------------------------------------------------------------------

    def append(self, entry: Entry) -> None:
        if self._entries and entry.index != self.index_at(-1) + 1:
            raise AssertionError(f"entry {entry.index} cannot follow entry {self.index_at(-1)}")
        self._mark_dirty()
        all_are_on_disk = not self._queue and self._taken == self._written
        if all_are_on_disk:
            self._entries.unload_oldest()
        self._entries.append(entry)
        # Consecutive appends share one operation, so that one statement inserts them all.
        if not self._queue or self._queue[-1].kind is not _Kind.APPEND:
            self._queue.append(_Operation(_Kind.APPEND))
        self._queue[-1].entries.append(entry)

    def truncate_from(self, position: int) -> None:
        """Drop the entry at ``position`` and all that follow."""
        if position == 0:
            self.reset([])
        elif position < len(self):
            self._mark_dirty()
            self._queue.append(_Operation(_Kind.DELETE_FROM, index=self.index_at(position)))
            self._entries.drop_from(position)

    def truncate_to(self, position: int) -> None:
        """Drop the entries before ``position``. Later transactions delete their rows gradually."""
        if position >= len(self):
            # Delete all rows at once, and not gradually as compaction usually does. Otherwise, leftover rows could
            # later be mistaken for part of a new log.
            self.reset([])
        elif position > 0:
            self._mark_dirty()
            self._entries.drop_before(position)

    def reset(self, entries: list[Entry]) -> None:
        self._mark_dirty()
        # Discard the queued operations, because CLEAR would erase their effects anyway.
        self._queue = [_Operation(_Kind.CLEAR)]
        self._entries = _Entries()
        for entry in entries:
            self.append(entry)

    def set_term(self, term: int, vote: str | None) -> None:
        if term < self._state.term:
            raise AssertionError(f"term {term} is before the stored term {self._state.term}")
        self._mark_dirty()
        self._state.term = term
        self._state.vote = vote

    def set_commit_index(self, index: int) -> None:
        self._state.commit_index = index
        self._changed = True

    def set_matched_index(self, index: int) -> None:
        self._state.matched_index = index
        self._changed = True

    def set_snapshot(self, meta: SnapshotMeta) -> None:
        self._mark_dirty()
        self._state.snapshot = meta

    def set_amnesiac_term(self, term: int | None) -> None:
        self._mark_dirty()
        self._state.amnesiac_term = term

    def set_starts(self, starts: StartRecord) -> None:
        self._mark_dirty()
        self._state.starts = starts

    def set_origin(self, origin: Origin | None) -> None:
        self._mark_dirty()
        self._state.origin = origin

    def set_met(self, peer: str, incarnation: int) -> None:
        """Record a peer's incarnation. It becomes durable before this node responds to any message from that peer.

        If the store has failed, the error is raised by the next ``take`` instead of here.
        """
        self._state.met[peer] = incarnation
        self._dirty = True
        self._changed = True

    def set_voters_replicated(self) -> None:
        """Record that the member list is committed to the log.

        From then on, opening the store no longer checks the voters in the settings.
        """
        if self._state.voters != _REPLICATED:
            self._mark_dirty()
            self._state.voters = _REPLICATED

    def set_common(self, level: int, since_wall_ms: int) -> None:
        self._state.common = (level, since_wall_ms)
        # Store the value with the next transaction, but force no sync, because no message depends on it.
        self._changed = True

    def set_cluster_identity(self, identity: str) -> None:
        self._mark_dirty()
        self._state.cluster_identity = identity

    def shrink(self, usual_bytes: int) -> bool:
        """Queue a step towards a smaller file, and return True if more must follow. SQLite only reuses free pages."""
        try:
            file_bytes = self._path.stat().st_size
        except OSError as error:
            raise access_error(self._path, error) from error
        if file_bytes <= _REBUILD_SIZE_FACTOR * usual_bytes:
            return False
        self._mark_dirty()  # Each transaction deletes some compacted rows.
        if self._lowest_row < self._state.first_index:
            return True
        self._queue.append(_Operation(_Kind.REBUILD))
        return False

    def _mark_dirty(self) -> None:
        self._check_usable()
        self._dirty = True
        self._changed = True

    def _check_usable(self) -> None:
        if self._failed is not None:
            raise StoreError(self._failed)
        if self._closed:
            raise StoreError(f"{self._path}: the store is closed")

    # -- durability ----------------------------------------------------------------------------------------------------

    @property
    def dirty(self) -> bool:
        return self._dirty

    def take(self) -> Callable[[], None]:
        """Take the queued writes, and return a function that commits them as one transaction on any thread."""
        self._check_usable()
        if not self._changed:
            # There is nothing to write, so the returned function only raises if the store has become unusable.
            return self._check_usable
        self._state.transaction += 1
        # An empty log is stored as the empty range from 0 to -1.
        self._state.first_index = self.index_at(0) if self._entries else 0
        self._state.last_index = self.index_at(-1) if self._entries else -1
        body = msgspec.msgpack.encode(self._state)
        operations = self._queue
        self._queue = []
        self._dirty = False
        self._changed = False
        transaction = self._state.transaction
        first_index = self._state.first_index
        self._taken = transaction
        return lambda: self._commit(transaction, first_index, operations, body)

    def sync(self) -> None:
        """Make the queued writes durable on the calling thread. This blocks, so do not call it on the event loop."""
        self.take()()

    def _commit(self, transaction: int, first_index: int, operations: list[_Operation], body: bytes) -> None:
        """Durably write ``operations`` and the encoded state row ``body``, and then advance the watermark."""
        with self._commit_lock:
            self._check_usable()
            # ``_written`` is 0 until this process has committed its first transaction.
            if self._written not in (0, transaction - 1):
                raise AssertionError(f"transaction {transaction} must not follow {self._written}")
            connection = self._connection
            watermark = self._watermark
            assert connection is not None and watermark is not None
            try:
                connection.execute("BEGIN IMMEDIATE")
                for operation in operations:
                    self._execute(connection, operation)
                self._delete_compacted(connection, first_index)
                connection.execute("UPDATE state SET checksum = ?, body = ? WHERE id = 1", (zlib.crc32(body), body))
                connection.execute("COMMIT")
                write_all(watermark, _encode_watermark(transaction), 0)
                if any(operation.kind is _Kind.REBUILD for operation in operations):
                    self._rebuild(connection)
            except (apsw.Error, OSError) as error:
                raise self._fail(error) from error
            self._written = transaction

    def _execute(self, connection: apsw.Connection, operation: _Operation) -> None:
        if operation.kind is _Kind.APPEND:
            connection.executemany("INSERT INTO entries VALUES (?, ?, ?, ?)", _rows(operation.entries))
            self._lowest_row = min(self._lowest_row, operation.entries[0].index)
        elif operation.kind is _Kind.DELETE_FROM:
            connection.execute("DELETE FROM entries WHERE log_index >= ?", (operation.index,))
        elif operation.kind is _Kind.CLEAR:
            connection.execute("DELETE FROM entries")
            # No row is left. This exceeds every index, so the next append sets the real value.
            self._lowest_row = 1 << 62

    def _delete_compacted(self, connection: apsw.Connection, first_index: int) -> None:
        """Delete a bounded number of the rows before ``first_index``, which are no longer part of the log."""
        if self._lowest_row >= first_index:
            return
        stop = min(first_index, self._lowest_row + _DELETE_ROWS_MAX)
        query = "SELECT log_index, length(command) FROM entries WHERE log_index < ? ORDER BY log_index"
        total_bytes = 0
        with closing(connection.execute(query, (stop,))) as rows:
            for index, size_bytes in rows:
                total_bytes += size_bytes
                if total_bytes >= _DELETE_BYTES_MAX:
                    stop = index + 1
                    break
        connection.execute("DELETE FROM entries WHERE log_index < ?", (stop,))
        self._lowest_row = stop

    def _rebuild(self, connection: apsw.Connection) -> None:
        """Rewrite a mostly empty file without its free pages. VACUUM is a transaction, so a crash loses nothing."""
        pages = connection.pragma("page_count")
        free_pages = connection.pragma("freelist_count")
        used_bytes = (pages - free_pages) * _PAGE_BYTES
        # The copy passes through the WAL, and must not fill the disk.
        if used_bytes > min(_REBUILD_USED_RATIO_MAX * pages * _PAGE_BYTES, _REBUILD_BYTES_MAX, self.free_bytes() // 2):
            return
        connection.execute("VACUUM")
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        _log.info("the disk is short of space, so the log's file released %d bytes", free_pages * _PAGE_BYTES)

    def _fail(self, error: apsw.Error | OSError) -> StoreError:
        """Mark the store as failed, and return the error to raise.

        The transaction may or may not have reached the disk. Only reopening the store can show which.
        """
        reason = self._sqlite_error(error) if isinstance(error, apsw.Error) else access_error(self._path, error)
        self._failed = (
            f"{reason}. The outcome of the last write is unknown, so the store is closed until this node is restarted"
        )
        _log.error("log store failed: %s", self._failed)
        return StoreError(self._failed)

    def _sqlite_error(self, error: apsw.Error) -> StoreError:
        """Translate an SQLite error into a StoreError with a remedy. An unrecognized one counts as corruption."""
        free_bytes = self.free_bytes()
        failed_for_space = isinstance(error, apsw.IOError) and free_bytes < _PAGE_BYTES
        if isinstance(error, apsw.FullError) or failed_for_space:
            return disk_full_error(self._path)
        if isinstance(error, apsw.IOError | apsw.CantOpenError | apsw.PermissionsError | apsw.ReadOnlyError):
            names = apsw.mapping_result_codes | apsw.mapping_extended_result_codes
            name = names[getattr(error, "extendedresult", 0)]
            return StoreError(
                f"{self._path}: cannot access the disk: {error} ({name}, "
                f"{free_bytes} bytes free). What to do: check the disk, its quota and the directory's permissions, "
                "then start this node again"
            )
        if isinstance(error, apsw.BusyError | apsw.LockedError):
            return StoreError(
                f"{self._path}: in use by another process. What to do: stop it, then start this node again"
            )
        return corruption_error(self._path, str(error))

    def close(self) -> None:
        """Commit the queued writes, unless the store has failed, and release the files. Repeated calls do nothing."""
        if self._closed:
            return
        try:
            is_writable = self._watermark is not None and self._failed is None
            # Transactions must commit in order, so start none while an earlier one is still unwritten.
            if is_writable and self._taken == self._written:
                commit = self.take()
                commit()
        finally:
            with self._commit_lock:
                self._release()

    def _release(self) -> None:
        self._closed = True
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        if self._watermark is not None:
            os.close(self._watermark)
            self._watermark = None
        os.close(self._lock_descriptor)


# ---- helpers ---------------------------------------------------------------------------------------------------------


def _has_history(state: _State) -> bool:
    """Return True if the node may have voted, or has replicated entries."""
    if state.snapshot is not None:
        return True
    if state.amnesiac_term == NOT_A_VOTER_YET:
        return state.last_index > 1  # Every log starts with entry 1, so only later entries were replicated.
    return state.last_index > 0  # A voter may have voted as soon as it has a log.


def _voters_mismatch_error(path: Path, found: tuple[str, ...], wanted: tuple[str, ...]) -> StoreError:
    """Return the error for settings that list different voters than the store does.

    Such a change is unsafe, because a majority of the old voters may not overlap a majority of the new voters.
    """
    owner = f"a cluster with the voters {', '.join(found)}"
    message = (
        f"{path}: the store belongs to {owner}, but peers names "
        f"{', '.join(wanted)}. What to do: correct peers (addresses may change, ids may not). To change the voters, "
        "use 'tenure cluster add' and 'remove'; see docs/operate/scale.md. The store was not changed"
    )
    return ForeignStore(message, owner)


def _rows(entries: Iterable[Entry]) -> Iterable[tuple[int, int, int, bytes]]:
    for entry in entries:
        yield entry.index, entry.term, _checksum(entry.index, entry.term, entry.command), entry.command


def _encode_watermark(transaction: int) -> bytes:
    # Cut off the checksum's placeholder, and append the checksum of the remaining bytes.
    body = _WATERMARK.pack(_WATERMARK_MAGIC, transaction, 0)[:-4]
    return body + struct.pack("<I", zlib.crc32(body))


def adopt_starts(starts: StartRecord, commit_index: int, continues: int) -> StartRecord:
    """Return the record for a new opening. A voter's store from an older release covers the starts up to its last one.

    The result must be stored together with the new incarnation, or a copy could pass for new after a crash.
    """
    return StartRecord(covered=(commit_index, continues)) if continues and starts.covered == NO_START else starts


def next_incarnation(last: int, wall_ms: int) -> int:
    """Return the number of a new opening of a store, which is higher than ``last``.

    The number is based on the wall clock, so that it keeps increasing even if the node loses its disk and starts with a
    new store.
    """
    return max(last + 1, wall_ms)
