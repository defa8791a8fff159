"""Moves sealed rows between the state and the database, on other threads, so that the node's cycle never waits.

Rules
  * An entry is applied once the rows that it names are fetched. Their read starts when the entry reaches the log, so
    it overlaps the log's sync.
  * Unwritten rows are written in batches. A snapshot holds those that are left, so a commit needs no second sync, and
    no snapshot waits for a write. After a restart, the rows beyond the snapshot's are discarded and written again.
  * A row is deleted only when neither the durable snapshot nor a *loan* needs it. A reader that spans several
    transactions borrows the database. It delays deletions, but never a write.
  * If too many rows are unwritten, nothing is applied until the writer has caught up.
  * A node that finds damage answers nothing, applies nothing, and copies the leader's state (copies.py). It keeps its
    log and its vote, and its database until the copy is complete. The only voter stops instead.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from sidecar.consensus.messages import TYPE_PAYLOAD
from sidecar.consensus.ports import Background, CorruptStore, Database, Databases, Entry, Loan, SealedState
from sidecar.consensus.raft import Raft
from sidecar.consensus.sealed.scrub import Scrub
from sidecar.sealed_rows import UNWRITTEN_BYTES_MAX, UNWRITTEN_SHED_PART, Found, Moment, Query

logger = logging.getLogger("tenure.consensus")

READS_MAX = 4
KEYS_PER_THREAD = 8
READS_PER_APPLY = 3  # An entry can wait for a free thread, for its own read, and for the rows that this one names.
READ_AHEAD_BYTES = 256 << 10  # of the log
READ_STEP_BYTES = 24 << 10  # for one read. Finding the keys of more would pause the event loop.
# Each random key changes a page of the index. A larger sync would delay the log's.
WRITTEN_ROWS = 1_000
WRITTEN_BYTES = 1 << 20
WRITE_DELAY_S = 2.0  # for a smaller batch
DAMAGE_SHOWN_S = 86_400.0


class Keeper:
    def __init__(
        self, raft: Raft, databases: Databases, run: Background, wake: Callable[[], None], reserve_bytes: int
    ) -> None:
        """Open the stored snapshot's database. ``run`` needs a thread for each job, and may call back at any time."""
        self._raft = raft
        self._application = raft.application
        self._now = raft.clock.monotonic_s
        self.databases = databases
        self.run = run
        self._wake = wake
        self._reserve_bytes = reserve_bytes
        self.scrub = Scrub(raft.clock)
        self.on_read: Callable[[float], None] = lambda seconds: None
        self.database: Database | None = None
        self.stored = Moment()  # of the stored snapshot
        self._purge_due: Moment | None = None  # of the durable snapshot, until nothing before it is left
        self._loans: list[Loan] = []
        self._obsolete: list[Database] = []
        self._has_leftovers = True  # from before this start: files, and rows beyond the state's
        self._is_writing = False
        self._write_began_s = -math.inf
        self._reads = 0
        self.apply_delay_s = 0.0  # judging by the last read
        self._damaged_s = -math.inf
        self._read_ahead_index = 0
        self._failure: BaseException | None = None
        self.is_blocked = False  # The next entry waits for a job, whose end wakes the node.
        self._waiting_since_s: float | None = None
        raft.may_apply = self._may_apply
        if (snapshot := raft.store.snapshot) and snapshot.database:
            self.database = databases.get(snapshot.database)
            self.stored = self._application.capture().moment()
            try:
                self.database.check(self.stored)
            except CorruptStore as error:
                if not raft.members:
                    raise
                self._note_damage(error)

    # ---- jobs ------------------------------------------------------------------------------------------------------

    def advance(self) -> None:
        """Start the jobs that are due. Call this in every cycle, after the tick. Raise the error that ends the node."""
        if self._failure is not None:
            raise self._failure
        state = self._application.sealed
        if self._raft.damage:
            return
        if self._has_leftovers and not self._is_writing:
            self._discard_leftovers(state.written)
        elif (state.unwritten_bytes or self._purge_due) and not self._is_writing:
            self._write(state)
        if state.written:
            self._read(state)
            if self.stored.written and self._now() >= self.scrub.due_s:
                self.scrub.advance(self)

    def _start(self, work: Callable[[], object], done: Callable[[Any], None]) -> None:
        """Run a job, and pass its result to ``done``, or None if it has failed or its database was replaced."""
        state = self._application.sealed

        def on_finished(result: object | BaseException) -> None:
            is_current = state is self._application.sealed
            if is_current and isinstance(result, BaseException):
                self._fail(result)
            done(result if is_current and not isinstance(result, BaseException) else None)
            if self.is_blocked:
                self.is_blocked = False
                self._wake()

        self.run(work, on_finished)

    def _fail(self, error: BaseException) -> None:
        self._wake()
        if not isinstance(error, CorruptStore) or (database := self.database) is None:
            self._failure = error
        elif not self._raft.damage:
            self._note_damage(error)

            def on_marked(result: object | BaseException) -> None:
                if isinstance(result, BaseException) or not self._raft.members:
                    self._failure = error
                    self._wake()

            self.run(lambda: database.mark_damaged(error.reason), on_marked)

    def _note_damage(self, error: CorruptStore) -> None:
        self._damaged_s = self._now()
        self._raft.damage = (
            f"its stored keys are damaged ({error.reason}), so it does not answer until it has copied the leader's. "
            "What to do: check its disk, and start any voter that is down"
        )
        logger.critical("%s", self._raft.damage if self._raft.members else error)

    def warnings(self) -> list[str]:
        has_healed = not self._raft.damage and self._now() < self._damaged_s + DAMAGE_SHOWN_S
        return ["this node has replaced damaged stored keys with the leader's. Check its disk"] if has_healed else []

    def lend(self, moment: Moment) -> Loan:
        """Keep a moment's rows until ``take_back``. It must be the stored snapshot's, or a later one."""
        assert self.database is not None
        self._loans.append(Loan(self.database, moment))
        return self._loans[-1]

    def take_back(self, loan: Loan, outcome: object | BaseException = None) -> None:
        self._loans.remove(loan)
        if isinstance(outcome, Exception) and loan.database is self.database:
            self._fail(outcome)

    # ---- reads -----------------------------------------------------------------------------------------------------

    def _may_apply(self, entry: Entry) -> bool:
        state = self._application.sealed
        is_held = self._raft.damage or (state.backlog_bytes > UNWRITTEN_BYTES_MAX and self._is_started())
        self.is_blocked = bool(is_held or (state.written and not self._prepare(entry)))
        self._waiting_since_s = (self._waiting_since_s or self._now()) if self.is_blocked else None
        return not self.is_blocked

    def _is_started(self) -> bool:
        """Return False while the only voter replays its log, before anything is written."""
        return self._write_began_s > -math.inf

    def _prepare(self, entry: Entry) -> bool:
        return entry.command[0] != TYPE_PAYLOAD or self._application.prepare(entry.command[1:])

    def waited_s(self) -> float:
        """Return how long the next entry has waited for the database, or else the keys that are being rejected."""
        since_s = self._waiting_since_s
        is_shedding = self._application.sealed.backlog_bytes > UNWRITTEN_BYTES_MAX // UNWRITTEN_SHED_PART
        if since_s is None and is_shedding and self._is_writing:
            since_s = self._write_began_s
        return 0.0 if since_s is None or self._raft.damage else self._now() - since_s

    def _read(self, state: SealedState) -> None:
        """Start the reads for the next entries of the log. Each key may wait for the disk, so threads share them."""
        query = self._plan_read(state) if self._reads < READS_MAX else None
        if query is not None:
            parts = min(READS_MAX - self._reads, math.ceil(len(query.keys) / KEYS_PER_THREAD))
            for part in range(parts):
                self._start_read(state, replace(query, keys=query.keys[part::parts]))

    def _start_read(self, state: SealedState, query: Query) -> None:
        database = self.database
        assert database is not None
        began_s = self._now()
        self._reads += 1

        def on_found(found: Found | None) -> None:
            self._reads -= 1
            self.apply_delay_s = READS_PER_APPLY * (self._now() - began_s)
            self.on_read(self._now() - began_s)
            if found is not None:
                state.supply(query, found)

        self._start(lambda: database.select(query), on_found)

    def _plan_read(self, state: SealedState) -> Query | None:
        raft = self._raft
        store = raft.store
        first = raft.first_index()
        start = max(self._read_ahead_index, raft.applied_index()) + 1 - first
        if start < len(store) and state.can_read_ahead():
            stop_bytes = store.bytes_from(raft.applied_index() + 1 - first) - READ_AHEAD_BYTES
            stop_bytes = max(stop_bytes, store.bytes_from(start) - READ_STEP_BYTES)
            for position in range(start, len(store)):
                if store.bytes_from(position) < stop_bytes:
                    break
                self._prepare(store.entry(position))
                self._read_ahead_index = first + position
        return state.take_query()

    def read_now(self) -> None:
        """Fetch the next entry's rows on this thread. Only a node that serves nothing yet may do that."""
        state = self._application.sealed
        if self.database is not None and (query := self._plan_read(state)):
            state.supply(query, self.database.select(query))

    # ---- writes ----------------------------------------------------------------------------------------------------

    def _write(self, state: SealedState) -> None:
        """Write a batch of rows and delete some that have ended, if either is due."""
        purged = self._find_purgeable()
        is_due = self._now() >= self._write_began_s + WRITE_DELAY_S
        if not (is_due or purged or state.has_batch(WRITTEN_ROWS, WRITTEN_BYTES)):
            return
        self._write_began_s = self._now()
        if not self.has_space():
            return
        rows = state.list_unwritten(WRITTEN_ROWS, WRITTEN_BYTES)
        database = self.database
        self._is_writing = True

        def write() -> tuple[Database, bool]:
            target = database or self.databases.create()
            if database is None:
                target.complete(0)
            if rows:
                target.append(rows)
            return target, purged is not None and target.purge(purged)

        def on_written(result: tuple[Database, bool] | None) -> None:
            self._is_writing = False
            if result is None:
                return
            self.database, has_more = result
            if rows:
                state.note_written(rows[-1].serial)
            if not has_more and self._purge_due is purged:
                self._purge_due = None
            if has_more or state.has_batch(WRITTEN_ROWS, WRITTEN_BYTES):
                self._wake()

        self._start(write, on_written)

    def _discard_leftovers(self, written: int) -> None:
        database = self.database
        self._write_began_s = self._now()
        self._is_writing = True

        def discard() -> bool:
            self.databases.delete_unused()
            return database is not None and database.discard_after(written)

        def on_discarded(has_more: bool | None) -> None:
            self._is_writing = False
            self._has_leftovers = has_more is not False
            if has_more:
                self._wake()

        self._start(discard, on_discarded)

    def has_space(self) -> bool:
        """Return False if only the disk's reserve is left, which belongs to the log."""
        return self._raft.store.free_bytes() >= self._reserve_bytes

    def _find_purgeable(self) -> Moment | None:
        """Return the durable snapshot's moment, unless a loan still needs an earlier one."""
        due = self._purge_due
        needed = (loan.moment for loan in self._loans)
        if due is None or any(each.written < due.written or each.now_ms < due.now_ms for each in needed):
            return None
        return due

    # ---- snapshots -------------------------------------------------------------------------------------------------

    def switch_to(self, database: Database | None, moment: Moment) -> None:
        """Use the database that has come with the leader's snapshot, whose state has just been installed."""
        if self.database is not None:
            self._obsolete.append(self.database)
        self.database = database
        self.stored = moment
        self._purge_due = None
        self._has_leftovers = True
        self._read_ahead_index = 0
        self._waiting_since_s = None
        self.is_blocked = False
        self._raft.damage = ""

    def on_snapshot_durable(self) -> None:
        """Delete what only earlier snapshots needed."""
        self._purge_due = self.stored if self.database is not None else None
        while self._obsolete:
            self.run(self._obsolete.pop().delete, lambda _: None)
