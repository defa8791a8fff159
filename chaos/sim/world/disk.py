"""The simulated disk, which decides what survives a crash and can crash the process during any storage step.

``SimLogStore`` and ``SimSnapshotStore`` implement the node's storage interfaces. A change is visible immediately, but
is only *queued*. It becomes durable when the function returned by ``take`` has run. A crash keeps all durable changes,
plus a random number of the oldest queued changes. Every storage step calls ``Disk.step``, which crashes the process if
``Disk.arm`` has scheduled a crash for that step.
"""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Callable, Sequence

from chaos.sim.world.database_files import DatabaseFile
from chaos.sim.world.images import LogImage, Operation
from chaos.sim.world.invariants import Checkers
from chaos.sim.world.promises import Memory
from chaos.sim.world.timeline import Timeline
from sidecar.consensus import log_store
from sidecar.consensus.ports import Entry, Origin, SnapshotMeta, SnapshotRefused, StartRecord, StoreError

NO_SPACE = "no space left on the device"
_INCOMING = "incoming.tmp"


class SimCrash(BaseException):
    """Kills the simulated process mid-operation. It is not an ``Exception``, so that no handler catches it."""


class Disk:
    """One host's disk, with its volume, sync latency and injected faults."""

    def __init__(self, world: Timeline, host: str, volume: LogVolume) -> None:
        self.world = world
        self.host = host
        self.volume = volume
        self.dying = False
        self.full = False
        self.sync_us = world.shape.sync_us
        self.database_delays_us: dict[str, int] = {}  # the most that a fault adds to a "read" or to a "write"
        self.database_writes = 0
        self._steps_left: int | None = None
        self._armed_for = ""

    def arm(self, steps: int, only: str = "") -> None:
        """Schedule a crash during an upcoming storage step.

        The crash happens in step number ``steps``, counting from 1. Only steps whose label starts with ``only`` count.
        """
        self._steps_left = steps
        self._armed_for = only

    def disarm(self) -> None:
        self._steps_left = None

    def step(self, label: str) -> None:
        if self.dying:
            raise SimCrash(label)
        if self._steps_left is not None and label.startswith(self._armed_for):
            self._steps_left -= 1
            if self._steps_left <= 0:
                self._steps_left = None
                self.dying = True
                self.world.note(self.host, f"killed inside: {label}")
                self.world.reach(f"killed inside {label}")
                raise SimCrash(label)

    def crash(self, *, power: bool) -> None:
        self._steps_left = None
        self.volume.crash(self.world, power=power)


class LogVolume:
    """One node's files: the durable log image, the changes not yet synced, the snapshots and the databases."""

    def __init__(self, host: str, checkers: Checkers | None = None, *, ideal: bool = False) -> None:
        self.host = host
        self.checkers = checkers
        self.ideal = ideal  # if true, a process crash loses no queued changes (profile ``crash``)
        self.durable = LogImage()
        self.queued: list[Operation] = []
        self.files: dict[str, bytes] = {}
        self.databases: dict[int, DatabaseFile] = {}
        # the feature level that all voters support, and the wall time (ms) since which they have supported it
        self.common = (0, 0)
        self.matched_index = 0
        self.cluster_identity = ""
        self.lost: list[LogImage] = []  # the contents of this host's earlier disks, which were wiped or exchanged
        self.memory = Memory()

    def copy(self) -> LogVolume:
        """Return what a snapshot of the volume would hold now."""
        clone = copy.copy(self)
        clone.durable = self.durable.copy()
        clone.queued = []
        clone.files = {name: content for name, content in self.files.items() if not name.endswith(".tmp")}
        clone.databases = {number: file.copy() for number, file in self.databases.items()}
        clone.memory = self.memory.copy()
        return clone

    def blank(self) -> LogVolume:
        """Return an empty volume for the same host."""
        volume = LogVolume(self.host, self.checkers, ideal=self.ideal)
        volume.lost = self.lost
        volume.memory = Memory(self.memory.promises)
        return volume

    def covers(self, index: int, term: int) -> bool:
        """Return whether this host counts toward the majority that has stored the entry.

        The host counts if it can vote and the entry is durable on its disk. It also counts if the entry was durable on
        a disk that a fault erased later, because the host did store the entry.
        """
        held = self.durable.amnesiac_term != 0 and self.durable.covers(index, term)
        return held or any(image.covers(index, term) for image in self.lost)

    def crash(self, world: Timeline, *, power: bool) -> None:
        kept = len(self.queued) if self.ideal and not power else world.between(0, len(self.queued))
        if self.queued:
            world.note(self.host, f"{kept} of {len(self.queued)} queued changes survive")
            world.reach("queued changes lost" if kept < len(self.queued) else "queued changes survived")
        self.settle(kept)
        self.queued.clear()
        for name in [name for name in self.files if name.endswith(".tmp")]:
            del self.files[name]

    def settle(self, count: int) -> None:
        """Make the first ``count`` queued changes durable."""
        for operation in self.queued[:count]:
            kind, value = operation
            if kind == "term" and self.checkers is not None:
                assert isinstance(value, tuple)
                self.checkers.on_vote(self.host, self.durable.term, *value)
            elif kind == "amnesiac_term" and value != 0 and self.durable.amnesiac_term == 0:
                self.memory.regain_vote(admitted=value is not None)
            elif kind == "amnesiac_term" and value == 0 and self.memory.counts and self.durable.entries:
                self.lost.append(self.durable.copy())  # Its acknowledgements until now were correct.
            self.durable.apply(operation)
        del self.queued[:count]

    def wipe(self) -> None:
        """Replace the disk with a new, empty one."""
        self.lost.append(self.durable)
        self.durable = LogImage()
        self.queued.clear()
        self.files.clear()
        self.databases.clear()
        self.memory = Memory(self.memory.promises)
        self.cluster_identity = ""


class SimLogStore:
    """An in-memory ``LogStore``. Each start of the process creates a new instance."""

    def __init__(self, disk: Disk, checkers: Checkers, wall_ms: int) -> None:
        """Open the store. ``wall_ms`` is the current time on the host's wall clock."""
        self._disk = disk
        self._volume = volume = disk.volume
        self._checkers = checkers
        self._fresh = not volume.durable.created
        self._unsafe = 0  # number of queued changes that must be durable before a message may be sent
        self._taken = 0
        volume.durable.created = True
        was_voter = volume.durable.entries and volume.durable.amnesiac_term != 0
        continues = self.continues = max(0, volume.durable.incarnation) if was_voter else 0
        volume.durable.starts = log_store.adopt_starts(volume.durable.starts, volume.durable.commit_index, continues)
        # The incarnation is a number that identifies this start of the process. ``LogStore`` requires it to be durable
        # before anything else happens.
        volume.durable.incarnation = log_store.next_incarnation(volume.durable.incarnation, wall_ms)
        self.image = volume.durable.copy()
        checkers.store_opened(disk.host, self.image)

    # ---- reading

    def __len__(self) -> int:
        return len(self.image.entries)

    def index_at(self, position: int) -> int:
        return self.image.entries[position].index

    def term_at(self, position: int) -> int:
        return self.image.entries[position].term

    def entry(self, position: int) -> Entry:
        return self.image.entries[position]

    def entries(self, start: int, stop: int) -> list[Entry]:
        return self.image.entries[start:stop]

    def bytes_from(self, position: int) -> int:
        return sum(len(entry.command) for entry in self.image.entries[position:])

    @property
    def size_bytes(self) -> int:
        return self.image.bytes

    @property
    def term(self) -> int:
        return self.image.term

    @property
    def vote(self) -> str | None:
        return self.image.vote

    @property
    def commit_index(self) -> int:
        return self.image.commit_index

    @property
    def snapshot(self) -> SnapshotMeta | None:
        return self.image.snapshot

    @property
    def incarnation(self) -> int:
        return self.image.incarnation

    @property
    def starts(self) -> StartRecord:
        return self.image.starts

    @property
    def amnesiac_term(self) -> int | None:
        return self.image.amnesiac_term

    @property
    def origin(self) -> Origin | None:
        return self.image.origin

    @property
    def fresh(self) -> bool:
        return self._fresh

    @property
    def common(self) -> tuple[int, int]:
        return self._volume.common

    @property
    def matched_index(self) -> int:
        return self._volume.matched_index

    @property
    def cluster_identity(self) -> str:
        return self._volume.cluster_identity

    # ---- writing

    def _change(self, kind: str, value: object, *, counts: bool = True) -> None:
        self._disk.step(kind)
        operation = (kind, value)
        self.image.apply(operation)
        self._volume.queued.append(operation)
        if counts:
            self._unsafe += 1

    def append(self, entry: Entry) -> None:
        self._checkers.on_append(self._disk.host, self.image, entry)
        self._change("append", entry)

    def truncate_from(self, position: int) -> None:
        self._disk.world.reach("conflicting entries truncated")
        self._checkers.on_truncate(self._disk.host, self.image, position)
        self._change("truncate_from", position)

    def truncate_to(self, position: int) -> None:
        self._disk.world.reach("log compacted")
        self._change("truncate_to", position)

    def reset(self, entries: list[Entry]) -> None:
        self._disk.world.reach("log replaced by a snapshot")
        self._change("reset", list(entries))

    def set_term(self, term: int, vote: str | None) -> None:
        self._change("term", (term, vote))

    def free_bytes(self) -> int:
        """Report ample space. A simulated disk fills without warning."""
        return 1 << 50

    def shrink(self, usual_bytes: int) -> bool:
        """Return False, because compacted entries take no space here."""
        return False

    def set_commit_index(self, index: int) -> None:
        self._change("commit_index", index, counts=False)

    def set_snapshot(self, meta: SnapshotMeta) -> None:
        self._change("snapshot", meta)

    def set_starts(self, starts: StartRecord) -> None:
        self._change("starts", starts)

    def set_origin(self, origin: Origin | None) -> None:
        self._change("origin", origin)

    def set_common(self, level: int, since_wall_ms: int) -> None:
        """Store the feature level that all voters support, and make it durable immediately.

        Losing this value in a crash would affect only timing, so such a loss is not simulated.
        """
        self._volume.common = (level, since_wall_ms)

    def set_met(self, peer: str, incarnation: int) -> None:
        """Store a peer's incarnation. ``NodeRunner`` makes it durable at the end of the next cycle."""
        self.image.met = {**self.image.met, peer: incarnation}

    def set_matched_index(self, index: int) -> None:
        self._volume.matched_index = index

    def set_cluster_identity(self, identity: str) -> None:
        """Store the cluster's identity, and make it durable immediately. A missing identity is never a mismatch."""
        self._volume.cluster_identity = identity

    def set_amnesiac_term(self, term: int | None) -> None:
        if term != 0 and self.image.amnesiac_term == 0 and self._checkers.acks:
            self._disk.world.reach("empty node admitted as a voter")
        self._change("amnesiac_term", term)

    # ---- durability

    @property
    def dirty(self) -> bool:
        return self._unsafe > 0

    @property
    def in_doubt(self) -> int:
        """The number of changes that are not yet durable, including those being synced.

        Changes to the commit index are not counted.
        """
        return sum(1 for kind, _ in self._volume.queued if kind != "commit_index")

    @property
    def votes_in_doubt(self) -> int:
        """The number of term and vote changes that are not yet durable."""
        return sum(1 for kind, _ in self._volume.queued if kind in ("term", "amnesiac_term"))

    def take(self) -> Callable[[], None]:
        count = len(self._volume.queued) - self._taken
        self._taken += count
        self._unsafe = 0
        disk = self._disk
        volume = self._volume

        def sync() -> None:
            disk.step("before the sync")
            if disk.full:
                raise StoreError(f"{disk.host}/log.db: {NO_SPACE}")
            volume.settle(count // 2)
            disk.step("within the sync")
            volume.settle(count - count // 2)
            self._taken -= count
            disk.step("after the sync")

        return sync

    def close(self) -> None:
        return


class SimSnapshotStore:
    """An in-memory ``SnapshotStore``. Any file without the ``.tmp`` suffix is complete and durable."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._volume = disk.volume
        self._incoming: SnapshotMeta | None = None
        self._unrecorded: dict[str, int] = {}  # file name -> log index, for snapshots written since the process started

    def _checksum(self, payload: bytes) -> str:
        return hashlib.blake2b(payload, digest_size=32).hexdigest()

    def _publish(self, index: int, term: int, payload: bytes) -> str:
        name = f"snapshot-{index}-{term}-{self._checksum(payload)[:8]}"
        self._disk.step("snapshot: temporary file")
        if self._disk.full:
            raise StoreError(f"{self._disk.host}/{name}.tmp: {NO_SPACE}")
        self._volume.files[name + ".tmp"] = payload
        self._disk.step("snapshot: before the rename")
        self._volume.files[name] = self._volume.files.pop(name + ".tmp")
        self._unrecorded[name] = index
        self._disk.step("snapshot: after the rename")
        return name

    def write(self, index: int, term: int, previous_term: int, pieces: Sequence[bytes]) -> SnapshotMeta:
        payload = b"".join(pieces)
        name = self._publish(index, term, payload)
        return SnapshotMeta(index, term, previous_term, name, len(payload), self._checksum(payload))

    def _content(self, meta: SnapshotMeta) -> bytes:
        content = self._volume.files.get(meta.file)
        if content is None:
            raise StoreError(f"{self._disk.host}/{meta.file}: the snapshot is missing")
        return content

    def read(self, meta: SnapshotMeta) -> bytes:
        content = self._content(meta)
        if len(content) != meta.size_bytes or self._checksum(content) != meta.checksum:
            raise StoreError(f"{self._disk.host}/{meta.file}: its checksum is wrong")
        return content

    def chunk(self, meta: SnapshotMeta, offset: int, size: int) -> bytes:
        return self._content(meta)[offset : offset + size]

    def receive_begin(self, meta: SnapshotMeta) -> None:
        self._disk.step("snapshot: receive begins")
        self._incoming = meta
        self._volume.files[_INCOMING] = b""

    def receive_chunk(self, offset: int, data: bytes) -> None:
        self._disk.step("snapshot: receive a chunk")
        if self._incoming is None:
            raise SnapshotRefused("a chunk arrived before the start of its snapshot")
        content = self._volume.files[_INCOMING]
        if offset != len(content) or offset + len(data) > self._incoming.size_bytes:
            self.receive_abort()
            raise SnapshotRefused(f"a chunk at {offset}, expected one at {len(content)}")
        self._volume.files[_INCOMING] = content + data

    def receive_end(self) -> SnapshotMeta:
        meta = self._incoming
        if meta is None:
            raise SnapshotRefused("the end of a snapshot arrived before its start")
        content = self._volume.files[_INCOMING]
        self.receive_abort()
        if len(content) != meta.size_bytes or self._checksum(content) != meta.checksum:
            raise SnapshotRefused("a snapshot whose checksum is wrong")
        name = self._publish(meta.index, meta.term, content)
        self._disk.world.reach("snapshot received from a peer")
        return SnapshotMeta(meta.index, meta.term, meta.previous_term, name, len(content), meta.checksum)

    def receive_abort(self) -> None:
        self._incoming = None
        self._volume.files.pop(_INCOMING, None)

    def retain(self, keep: SnapshotMeta) -> None:
        """Delete old snapshots.

        Like the real store, keep temporary files, and snapshots that are newer than ``keep`` and were just written.
        """
        self._disk.step("snapshot: before old files are deleted")
        self._unrecorded = {name: index for name, index in self._unrecorded.items() if index > keep.index}
        for name in list(self._volume.files):
            if name != keep.file and name not in self._unrecorded and not name.endswith(".tmp"):
                del self._volume.files[name]
