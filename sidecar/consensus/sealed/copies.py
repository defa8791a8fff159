"""Copies the sealed rows that belong to a snapshot from the leader to a follower.

The snapshot's file travels as usual (raft.py). Meanwhile, the follower requests the rows block by block, in the order
of their serials, and fills a new database. It installs the snapshot once that adds up to the snapshot's ledger.

Rules
  * The leader's writer continues. A follower that never finishes costs it no memory.
  * A newer snapshot continues the copy, because it only needs later rows and removals. So the leader deletes nothing
    while a copy advances. Another leader may have deleted such a removal. The check then fails, and the copy restarts.
  * The log store names the new database together with the snapshot, so a crash leaves either both or neither.
  * A node with damaged rows asks for the leader's snapshot, although its log needs none. So does a diverged node once
    the leader no longer has the snapshot of their comparison.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

from sidecar.consensus.messages import RowBlock, RowRequest, SnapshotRequest
from sidecar.consensus.ports import CorruptStore, Database, Loan, SnapshotRefused
from sidecar.consensus.raft import IncomingSnapshot, Outgoing, Raft
from sidecar.consensus.sealed.keeper import Keeper
from sidecar.consensus.sealed.scrub import walk_index
from sidecar.sealed_rows import Moment

RETRY_S = 3.0
# A follower keeps asking while it has received no answer, ever more rarely. A slow link would fill with repeats.
RETRY_MAX_S = 60.0
STALLED_S = 30.0


class Reader(NamedTuple):
    """A follower that is copying this node's rows."""

    loan: Loan  # from its first request
    after: int
    stalls_s: float


class Copy:
    """The database that a follower is filling."""

    def __init__(self) -> None:
        self.database: Database | None = None
        self.serial = 0  # of the last row received
        self.is_writing = False
        self.waiting: RowBlock | None = None  # received during a write
        self.ends: dict[str, Moment] = {}  # the checksum and the moment of the snapshot whose rows have all arrived
        self.ask_s = 0.0
        self.retry_s = RETRY_S

    def complete(self, moment: Moment) -> Database:
        """Make the database usable, and check it. This is slow, so run it in the background."""
        assert self.database is not None
        try:
            self.database.complete(moment.written)
            for _ in walk_index(self.database, moment):
                pass
        except CorruptStore as error:
            raise SnapshotRefused(f"a snapshot whose rows cannot be used: {error.reason}") from error
        return self.database


class Copies:
    def __init__(self, raft: Raft, keeper: Keeper, wake: Callable[[], None]) -> None:
        self._raft = raft
        self._keeper = keeper
        self._now = raft.clock.monotonic_s
        self._wake = wake
        self._copy: Copy | None = None
        self._serving: set[str] = set()  # the peers whose block is being read
        self._readers: dict[str, Reader] = {}
        self._asked_s = -math.inf
        self._replies: list[tuple[str, RowBlock]] = []

    def _send(self, peer: str, body: RowBlock | RowRequest | SnapshotRequest) -> None:
        self._raft.outbox.append(Outgoing(peer, self._raft.term(), 0, body))

    def advance(self) -> None:
        """Send the requests and blocks that are due. Call this in every cycle."""
        raft = self._raft
        while self._replies:
            self._send(*self._replies.pop())
        for peer in [each for each, reader in self._readers.items() if reader.stalls_s <= self._now()]:
            self._keeper.take_back(self._readers.pop(peer).loan)
        if raft.damage:
            self._request_snapshot()
        if raft.incoming is not None and raft.incoming.has_rows:
            self._request_rows(raft.incoming)
        elif self._copy is not None:
            self.discard(self._copy)
            self._copy = None

    # ---- the leader ------------------------------------------------------------------------------------------------

    def on_request(self, peer: str, request: RowRequest) -> None:
        snapshot = self._raft.store.snapshot
        if snapshot is None or not snapshot.database or peer in self._serving or not self._raft.can_be_trusted():
            return
        self._keep_removals(peer, request.after)
        loan = self._keeper.lend(self._keeper.stored)
        self._serving.add(peer)

        def on_read(rows: object | BaseException) -> None:
            self._serving.discard(peer)
            self._keeper.take_back(loan, rows)
            if isinstance(rows, list):
                block = RowBlock(request.after, rows, snapshot.index, snapshot.checksum, None if rows else loan.moment)
                self._replies.append((peer, block))
                self._wake()

        self._keeper.run(lambda: loan.database.read_block(loan.moment, request.after), on_read)

    def _keep_removals(self, peer: str, after: int) -> None:
        reader = self._readers.get(peer)
        if reader is not None and after == reader.after:
            return
        if reader is not None and after < reader.after:  # The copy has restarted.
            self._keeper.take_back(reader.loan)
            reader = None
        loan = self._keeper.lend(self._keeper.stored) if reader is None else reader.loan
        self._readers[peer] = Reader(loan, after, self._now() + STALLED_S)

    # ---- the follower ----------------------------------------------------------------------------------------------

    def _request_snapshot(self) -> None:
        raft = self._raft
        leader = raft.leader()
        is_loading = raft.incoming is not None and raft.incoming.finishing
        if leader is not None and not (raft.leads() or is_loading) and self._now() >= self._asked_s + RETRY_S:
            self._asked_s = self._now()
            self._send(leader, SnapshotRequest(raft.store.snapshot.index if raft.store.snapshot else 0))

    def _request_rows(self, incoming: IncomingSnapshot) -> None:
        if incoming.finishing:
            return
        copy = self._copy = self._copy or Copy()
        if copy.waiting is not None and not copy.is_writing and self._keeper.has_space():
            self._write(copy, copy.waiting)
        if copy.waiting is None and incoming.meta.checksum not in copy.ends and self._now() >= copy.ask_s:
            copy.ask_s = self._now() + copy.retry_s
            copy.retry_s = min(2 * copy.retry_s, RETRY_MAX_S)
            self._send(incoming.sender, RowRequest(copy.serial))

    def on_block(self, block: RowBlock) -> None:
        copy = self._copy
        raft = self._raft
        if copy is None or copy.waiting is not None or block.after != copy.serial or raft.incoming is None:
            return
        copy.waiting = block
        copy.serial = block.rows[-1].serial if block.rows else copy.serial
        copy.retry_s = RETRY_S
        # At the end of another snapshot's rows, wait for its first chunk.
        copy.ask_s = 0.0 if block.rows else self._now() + raft.settings.heartbeat_s
        if raft.wanted_state is not None and block.index > raft.wanted_state[0]:
            raft.damage = raft.damage or "its state differs from the majority's, and it is copying the leader's"

    def _write(self, copy: Copy, block: RowBlock) -> None:
        copy.waiting = None
        copy.is_writing = True
        copy.ends = {} if block.moment is None else {block.checksum: block.moment}

        def write() -> None:
            copy.database = copy.database or self._keeper.databases.create()
            if block.rows:
                copy.database.append(block.rows)

        def on_written(result: object | BaseException) -> None:
            copy.is_writing = False
            self._wake()
            if copy is not self._copy:
                self.discard(copy)
            elif isinstance(result, BaseException):
                self._raft.drop_incoming(result)
                self.discard(copy)
                self._copy = None

        self._keeper.run(write, on_written)

    def take(self, incoming: IncomingSnapshot) -> tuple[Copy, Moment] | None:
        """Hand over the copy once it has all rows of the incoming snapshot."""
        copy = self._copy
        if copy is None or copy.is_writing or incoming.meta.checksum not in copy.ends:
            return None
        self._copy = None
        return copy, copy.ends[incoming.meta.checksum]

    def discard(self, copy: Copy | None) -> None:
        if copy is not None and copy.database is not None and not copy.is_writing:
            self._keeper.run(copy.database.delete, lambda _: None)

    def describe(self) -> str:
        if self._copy is None:
            return "indexing and checking the copy of the leader's stored keys"
        return f"copying the leader's stored keys, now at number {self._copy.serial}"
