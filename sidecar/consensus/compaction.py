"""Log compaction: writes this node's snapshots and loads the leader's snapshots, both in the background.

This node's snapshots are written atomically and never replace a newer snapshot (holes k1, k5). A snapshot from the
leader is verified before it replaces anything (hole k3). A "hole" is a pysyncobj defect (see docs/design/raft.md).
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from sidecar.consensus.members import split_roster, with_roster
from sidecar.consensus.messages import Roster
from sidecar.consensus.ports import (
    Application,
    Background,
    Captured,
    Clock,
    LogStore,
    SealedState,
    SnapshotMeta,
    SnapshotStore,
    StoreError,
)
from sidecar.consensus.raft import Raft
from sidecar.consensus.sealed.copies import Copies, Copy
from sidecar.consensus.sealed.keeper import Keeper
from sidecar.consensus.snapshots import give_way
from sidecar.sealed_rows import Moment

logger = logging.getLogger("tenure.consensus")

# Compaction is postponed during a snapshot transfer, for example, or just after a snapshot. The log is compacted anyway
# once it grows to this multiple of its size limits.
HELD_FACTOR = 4
# Compaction keeps the newest entries, up to the log's size limits divided by this number. A follower that is slightly
# behind can then catch up without a snapshot.
TAIL_FRACTION = 2
# The log may always grow to the last snapshot's size divided by this.
LOG_FRACTION = 8
# A snapshot rewrites the whole state. A log that is quick to apply may therefore grow further, by this multiple of the
# last snapshot's size. Snapshots then write half a byte for each byte of the log, or up to 1.5 while the state grows.
EXTRA_FACTOR = 2
EXTRA_BYTES_MAX = 1 << 30
# A restart applies the log again, which takes time for each request and each event, whatever their sizes. This many
# take several seconds.
QUICK_WORK_MAX = 100_000
# During a snapshot transfer and for this long after it, the log may grow to the snapshot's whole size. Under heavy
# writes, the follower would otherwise need one snapshot after another.
CATCH_UP_S = 30.0
# A postponed snapshot must leave this multiple of the disk reserve free. Postponing then raises no disk alert.
RESERVE_FACTOR = 2
# A burst lasts while each BURST_STEP of work (requests and events) takes at most BURST_GAP_S. A snapshot follows it,
# because loading one is far quicker than applying the burst again.
BURST_STEP = 500
BURST_GAP_S = 3.0
# The burst must be long enough for the configured limits, so that raising either of them makes all snapshots rarer.
LIMIT_ENTRIES_PER_WORK = 10
LIMIT_BYTES_PER_WORK = 1_000
# Such a snapshot rewrites at most this much of the last one for each unit of work since then.
REWRITTEN_BYTES_PER_WORK = 500
# Voters take these snapshots in turns. A turn lasts TURN_S, plus the time for writing the state at this speed.
TURN_S = 1.0
TURN_BYTES_PER_S = 10 << 20
# Copying the sealed rows takes long, so the log waits for an absent member, up to this size and part of the free space.
WAITING_BYTES_MAX = 1 << 30
WAITING_FREE_PART = 4

SnapshotTaken = Callable[[int, int, str | None], None]  # receives the index, the size in bytes, and an error or None


class CompactionSettings(msgspec.Struct, frozen=True):
    """The limits on the length of the log that trigger compaction."""

    entries: int
    size_bytes: int
    rest_s: float  # time for which compaction is postponed after a snapshot; see HELD_FACTOR
    reserve_bytes: int  # free disk space below which the node is not ready


def usual_log_bytes(limit_bytes: int, snapshot_bytes: int) -> int:
    """Return the log's size limit while no snapshot is postponed. ``limit_bytes`` is the configured limit."""
    return max(limit_bytes, snapshot_bytes // LOG_FRACTION)


def extra_log_bytes(snapshot_bytes: int) -> int:
    """Return by how much a log that is quick to apply may exceed its size limit."""
    return min(EXTRA_FACTOR * snapshot_bytes, EXTRA_BYTES_MAX)


class Compaction:
    def __init__(
        self,
        settings: CompactionSettings,
        raft: Raft,
        application: Application,
        store: LogStore,
        snapshots: SnapshotStore,
        clock: Clock,
        background: Background,
        complete: Callable[[Callable[[], None]], None],
        keeper: Keeper,
        copies: Copies,
    ) -> None:
        """``background(work, done)`` must run ``work`` on another thread, and pass the result to ``done`` in a cycle.

        ``complete(callback)`` must run the callback at the end of the current cycle.
        """
        self._settings = settings
        self._raft = raft
        self._application = application
        self._store = store
        self._snapshots = snapshots
        self._clock = clock
        self._background = background
        self._complete = complete
        self._keeper = keeper
        self._copies = copies
        self._writing = False
        self._wanted: list[SnapshotTaken] = []  # callers that wait for the next snapshot
        self._waiters: list[SnapshotTaken] = []  # callers that wait for the snapshot that is being written
        self._retry_s = 0.0  # the earliest time of another attempt after a failed write
        self._error = ""  # why the last write failed
        self._cooldown_until_s = 0.0
        self._catching_up_until_s = 0.0
        self._work_at_snapshot = 0  # the application's ``work_applied`` when the last snapshot was stored
        self._burst_start = 0  # the work at which the current burst started
        self._step = (0, clock.monotonic_s())  # the work and the time at which its current step started
        self._calm_since_s: float | None = None  # set while a burst waits for its snapshot
        # True if obsolete snapshot files may exist, which ``retain`` deletes.
        self._retain_due = store.snapshot is not None
        # Returns True to postpone compaction while another component needs the log or the current snapshot.
        self.held: Callable[[], bool] = lambda: False
        self.is_overloaded: Callable[[], bool] = lambda: False
        self.on_state_dropped: Callable[[], None] = lambda: None
        self._shrink_due = False  # True while the log's file should release its unused space
        self._shrink_if_short()

    # ---- this node's snapshots -------------------------------------------------------------------------------------

    def request(self, done: SnapshotTaken) -> None:
        """Request a snapshot as soon as possible, regardless of the length of the log."""
        self._wanted.append(done)
        self._shrink_if_short()

    def start_if_due(self) -> None:
        """Start writing a snapshot on request, if the stored one is outdated, for a long log, or after a burst."""
        self._track_burst()
        if self._writing:
            return
        raft = self._raft
        is_needed = raft.needs_snapshot() and self._clock.monotonic_s() >= self._retry_s
        is_required = self._wanted or is_needed or self._log_is_long()
        if not (is_required or self._burst_has_ended()):
            return
        snapshot = self._store.snapshot
        index = raft.applied_index()
        # This snapshot serves the requests so far. A later request waits for the next one.
        self._waiters = self._wanted
        self._wanted = []
        is_empty = index < 2  # Entry 1 is the same in every log and holds no state.
        is_covered = snapshot is not None and snapshot.index >= index
        if is_empty or is_covered:
            if snapshot is None:
                self._end(index=0, size_bytes=0, error="there is no state to snapshot yet")
            else:
                self._end(snapshot.index, snapshot.size_bytes, error=None)
            return
        term = raft.term_at(index)
        previous_term = raft.term_at(index - 1)
        assert term is not None and previous_term is not None
        self._write(index, (term, previous_term), self._application.capture(), keeps_log=not is_required)

    def write(self, index: int, terms: tuple[int, int], captured: Captured, done: SnapshotTaken) -> None:
        """Write a snapshot of a state that was captured earlier.

        Do nothing if a snapshot at ``index`` or later exists, or if another snapshot is being written.
        """
        snapshot = self._store.snapshot
        is_newer = snapshot is None or snapshot.index < index
        if is_newer and not self._writing:
            self._waiters.append(done)
            self._write(index, terms, captured)

    def _write(self, index: int, terms: tuple[int, int], captured: Captured, *, keeps_log: bool = False) -> None:
        """Start writing a snapshot. ``terms`` holds the terms of entry ``index`` and of the entry before it."""
        save = self.plan_write(index, terms, captured)
        state = self._application.sealed
        self._writing = True
        self._background(save, lambda result: self._on_written(result, state, keeps_log))

    def plan_write(
        self, index: int, terms: tuple[int, int], captured: Captured
    ) -> Callable[[], tuple[SnapshotMeta, Moment]]:
        """Return a function that writes a snapshot's file, on any thread."""
        roster = self._raft.rosters.at(index)
        database = self._keeper.database

        def write() -> tuple[SnapshotMeta, Moment]:
            meta = self._snapshots.write(index, *terms, with_roster(roster, captured.encode(give_way)))
            moment = captured.moment()
            return replace(meta, database=database.number if database and moment.written else 0), moment

        return write

    def _track_burst(self) -> None:
        """Note whether a burst is under way that deserves a snapshot. Slower work never adds up to one.

        Beside sealed rows, all work counts as a burst that has just ended. Applying it again would read the disk.
        An erasure deserves a snapshot by itself.
        """
        work = self._application.work_applied()
        now_s = self._clock.monotonic_s()
        step_work, step_s = self._step
        if (sealed := self._application.sealed).written:
            has_erased = self._keeper.stored.written < sealed.erased <= sealed.written
            if self._calm_since_s is None and (has_erased or self._deserves_snapshot(work, burst_start=0)):
                self._calm_since_s = now_s
        elif work - step_work >= BURST_STEP:
            self._step = (work, now_s)
            if self._deserves_snapshot(work, self._burst_start) or self._calm_since_s is not None:
                self._calm_since_s = now_s
        elif now_s - step_s > BURST_GAP_S:
            self._step = (work, now_s)
            self._burst_start = work

    def _deserves_snapshot(self, work: int, burst_start: int) -> bool:
        limits = self._settings
        burst_min = max(limits.entries // LIMIT_ENTRIES_PER_WORK, limits.size_bytes // LIMIT_BYTES_PER_WORK)
        is_long = work - max(burst_start, self._work_at_snapshot) >= burst_min
        return is_long and (work - self._work_at_snapshot) * REWRITTEN_BYTES_PER_WORK >= self._snapshot_bytes()

    def _burst_has_ended(self) -> bool:
        """Return True if it is this node's turn to take a snapshot after a burst. It yields to everything else."""
        if self._calm_since_s is None:
            return False
        raft = self._raft
        now_s = self._clock.monotonic_s()
        if self.is_overloaded() or self.held() or raft.transfers() or not raft.is_fit_for_snapshot():
            self._calm_since_s = now_s
        turn = sum(voter < raft.settings.node_id for voter in raft.members)
        wait_s = BURST_GAP_S + turn * (TURN_S + self._snapshot_bytes() / TURN_BYTES_PER_S)
        if now_s <= max(self._calm_since_s + wait_s, self._cooldown_until_s):
            return False
        self._calm_since_s = None  # A burst gets one attempt, and none on a disk that is nearly full.
        return self._spare_bytes(self._measure_log()[1]) >= self._margin(now_s)

    def _log_is_long(self) -> bool:
        """Return True if the log has enough entries or bytes to be compacted.

        While compaction is postponed, the limits are multiplied by HELD_FACTOR. Nothing postpones it on a disk that is
        running out of space for the snapshot.
        """
        if len(self._store) <= self._settings.entries and self._store.size_bytes <= self._settings.size_bytes:
            return False
        entries, size_bytes = self._measure_log()

        now_s = self._clock.monotonic_s()
        if self._raft.transfers():
            self._catching_up_until_s = now_s + CATCH_UP_S
        snapshot = self._store.snapshot
        snapshot_is_current = snapshot is not None and snapshot.index >= self._raft.applied_index()
        if snapshot_is_current or now_s < self._retry_s:
            return False

        is_due = entries > self._settings.entries or size_bytes > self._usual_log_bytes()
        # An obsolete snapshot file must be deleted first, or the disk would hold three.
        if is_due and not self._retain_due and self._spare_bytes(size_bytes) < self._margin(now_s):
            return True

        is_postponed = self._raft.transfers() or now_s < self._cooldown_until_s or self.held()
        factor = HELD_FACTOR if is_postponed else 1
        has_too_many_entries = entries > factor * self._settings.entries
        return has_too_many_entries or size_bytes > self._log_bytes_max(factor, now_s)

    def _measure_log(self) -> tuple[int, int]:
        """Return the log's entries and bytes, without those that only wait for an absent member."""
        store = self._store
        if store.snapshot is None or not store.snapshot.database:
            return len(store), store.size_bytes
        position = store.snapshot.index + 1 - store.index_at(0)
        entries = len(store) - position + self._settings.entries // TAIL_FRACTION
        size_bytes = store.bytes_from(position) + self._settings.size_bytes // TAIL_FRACTION
        return min(len(store), entries), min(store.size_bytes, size_bytes)

    def _log_bytes_max(self, factor: int, now_s: float) -> int:
        """Return the log's size limit. It grows with the last snapshot, so that a large state is rarely rewritten."""
        snapshot_bytes = self._snapshot_bytes()
        bytes_max = factor * self._usual_log_bytes()

        work = self._application.work_applied() - self._work_at_snapshot
        is_quick_to_apply = work <= factor * QUICK_WORK_MAX
        if is_quick_to_apply:
            bytes_max += extra_log_bytes(snapshot_bytes)

        # A follower that is catching up from a snapshot needs the entries after it.
        is_catching_up = now_s < self._catching_up_until_s
        return max(bytes_max, factor * snapshot_bytes) if is_catching_up else bytes_max

    def _on_written(self, result: object | BaseException, state: SealedState, keeps_log: bool) -> None:
        """Compact the log up to the snapshot that was just written, or report why it cannot be used.

        ``state`` identifies the state that it holds. If that has been replaced since, it was diverged or damaged, or
        the leader's snapshot is newer.
        """
        self._writing = False
        if isinstance(result, StoreError | OSError):
            logger.error("cannot write the snapshot: %s", result)
            self._error = str(result)
            self._raft.empty_node_index = 0  # Send the stored snapshot, so that a cluster can move off a full disk.
            self._retry_s = self._clock.monotonic_s() + self._raft.settings.election_max_s
            self._shrink_if_short()
            self._end(index=0, size_bytes=0, error=str(result))
            return
        if isinstance(result, BaseException):
            raise result
        assert isinstance(result, tuple)
        meta, moment = result
        self._error = ""
        self._retain_due = True  # ``retain`` deletes one of the two snapshot files.

        snapshot = self._store.snapshot
        stored_index = snapshot.index if snapshot else 0
        if meta.index >= stored_index and state is not self._application.sealed:
            self._end(index=0, size_bytes=0, error="the state differed from that of the other nodes, and was replaced")
            return
        if meta.index > stored_index:
            if keeps_log:  # A follower that has missed the burst can still catch up from the log.
                self._store.set_snapshot(meta)
            else:
                tail = (self._settings.entries // TAIL_FRACTION, self._settings.size_bytes // TAIL_FRACTION)
                waiting_max = min(WAITING_BYTES_MAX, self._store.free_bytes() // WAITING_FREE_PART)
                self._raft.compact_log(meta, *tail, waits=meta.database > 0 and self._store.size_bytes < waiting_max)
            self._keeper.stored = moment
            self._shrink_if_short(obsolete=snapshot)
            self._note_snapshot()
        self._cooldown_until_s = self._clock.monotonic_s() + self._settings.rest_s
        self._end(meta.index, meta.size_bytes, error=None)

    def _note_snapshot(self) -> None:
        """Record that a stored snapshot covers the work so far."""
        self._work_at_snapshot = self._application.work_applied()
        self._calm_since_s = None

    def _end(self, index: int, size_bytes: int, error: str | None) -> None:
        """Report a snapshot's result to all callers that are waiting for it."""
        waiters = self._waiters
        self._waiters = []
        for done in waiters:
            self._complete(lambda done=done: done(index, size_bytes, error))  # type: ignore[misc]

    def warnings(self) -> list[str]:
        if not (self._error and self._raft.needs_snapshot()):
            return []
        node = self._raft.settings.node_id
        return [f"{node} cannot replace its outdated snapshot, and keeps trying. Do not restart it yet: {self._error}"]

    # ---- the leader's snapshots ------------------------------------------------------------------------------------

    def load_incoming(self) -> None:
        """Verify a snapshot that has arrived completely, and build its state beside the current one."""
        incoming = self._raft.complete_incoming()
        if incoming is None:
            return
        copy, moment = self._copies.take(incoming) or (None, Moment())
        if incoming.has_rows and copy is None:
            return
        incoming.finishing = True
        snapshots = self._snapshots
        application = self._application
        announced = incoming.meta

        def load() -> tuple[SnapshotMeta, Roster | None, Callable[[], None]]:
            meta = snapshots.receive_end()
            if (meta.index, meta.term, meta.checksum) != (announced.index, announced.term, announced.checksum):
                raise StoreError(f"the received snapshot differs from the one that the leader announced: {meta}")
            if copy is not None:
                meta = replace(meta, database=copy.complete(moment).number)
            roster, state = split_roster(snapshots.read(meta))
            return meta, roster, application.load(state, give_way)

        self._background(load, lambda result: self._on_loaded(result, copy, moment))

    def _on_loaded(self, result: object | BaseException, copy: Copy | None, moment: Moment) -> None:
        """Install the snapshot that ``load_incoming`` has loaded, or discard it if the load failed."""
        if isinstance(result, StoreError | OSError):
            self._raft.drop_incoming(result)
            self._copies.discard(copy)
            return
        if isinstance(result, BaseException):
            raise result
        assert isinstance(result, tuple)
        meta, roster, swap = result
        previous = self._store.snapshot
        if not self._raft.install(meta, roster, swap):
            self._copies.discard(copy)
        else:
            self._keeper.switch_to(copy.database if copy else None, moment)
            self._shrink_if_short(obsolete=previous)
            logger.info("the state was replaced by the leader's snapshot up to entry %d", meta.index)
            self._note_snapshot()
        # Either the old state or the loaded one is now unused. Have its file deleted and its memory freed.
        self._retain_due = True
        self._complete(self.on_state_dropped)

    # ---- disk space ------------------------------------------------------------------------------------------------

    def _snapshot_bytes(self) -> int:
        return self._store.snapshot.size_bytes if self._store.snapshot else 0

    def _usual_log_bytes(self) -> int:
        return usual_log_bytes(self._settings.size_bytes, self._snapshot_bytes())

    def _spare_bytes(self, log_bytes: int) -> int:
        """Return the free space beyond the next snapshot, if the state grows by ``log_bytes``."""
        next_snapshot_bytes = self._snapshot_bytes() + log_bytes
        return self._store.free_bytes() - next_snapshot_bytes

    def _margin(self, now_s: float) -> int:
        """Return the bytes that a postponed snapshot must leave free, of which the log takes some during the write."""
        # A snapshot would make another node's recovery start again, which is worse than using the reserve.
        is_log_needed = now_s < self._catching_up_until_s or self.held()
        reserves_bytes = 0 if is_log_needed else RESERVE_FACTOR * self._settings.reserve_bytes
        return max(reserves_bytes, self._usual_log_bytes())

    def _shrink_if_short(self, obsolete: SnapshotMeta | None = None) -> None:
        """Have the log's file shrunk if the next snapshot may need its space. ``obsolete`` is about to be deleted."""
        freed_bytes = obsolete.size_bytes if obsolete else 0
        spare_bytes = self._spare_bytes(self._usual_log_bytes()) + freed_bytes
        self._shrink_due = spare_bytes < max(RESERVE_FACTOR * self._settings.reserve_bytes, self._usual_log_bytes())

    def retain(self) -> None:
        """Delete old snapshot files and shrink the log's file, unless a file is being written.

        Call this once the log store has durably recorded the newest snapshot.
        """
        is_file_in_progress = self._writing or self._raft.incoming is not None
        if self._retain_due and not is_file_in_progress and self._store.snapshot is not None:
            self._retain_due = False
            self._snapshots.retain(self._store.snapshot)
            self._keeper.on_snapshot_durable()
        elif self._shrink_due and not is_file_in_progress:
            self._shrink_due = self._store.shrink(self._usual_log_bytes())
