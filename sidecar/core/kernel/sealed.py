"""The sealed rows (sealed_rows.py) that one node has in memory: the unwritten ones, and those fetched for applies.

That a row is sealed is replicated. Where it is, is not, and decides nothing.

The core never reads a disk. Before an entry is applied, the node names its keys with ``want``, runs the query from
``take_query`` on another thread, and passes the rows to ``supply``. A key that nobody has named raises ``NotFetched``,
so a stored key can never look new.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterable
from itertools import islice

import msgspec

from sidecar.sealed_rows import Found, Moment, Query, Row

# Fetched rows stay after their apply, because responses read them again. Beyond these limits, older ones go.
FETCHED_MAX = 16_384
FETCHED_BYTES_MAX = 8 << 20
WANTED_MAX = 1_024
_ROW_OVERHEAD_BYTES = 400  # in memory


class NotFetched(LookupError):
    """Only the database can tell whether a key has a row."""


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An unwritten row. For a removal, the other fields are those of the removed row."""

    row: Row
    key: bytes
    checksum: int

    @property
    def result(self) -> bytes:
        """The part of which a snapshot holds no copy (snapshot.py)."""
        return self.row.body


class Batch:
    """The last row of each key in one write. Only the views that were opened before it keep it (sealed_view.py)."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Row] = {}
        self.following: Batch | None = None  # set once it is written


class SealedRows:
    def __init__(self, serial: int, unwritten: list[Change]) -> None:
        self.written = self.serial = serial - len(unwritten)
        self.unwritten: deque[Change] = deque()
        self.unwritten_bytes = 0
        self._excused_bytes = 0
        self.latest: dict[bytes, Row] = {}  # each key's last unwritten row
        self.latest_keys: list[bytes] = []  # sorted
        self.next_batch = Batch()
        self._fetched: dict[bytes, Row | None] = {}  # as of ``written``, oldest first
        self._fetched_bytes = 0
        self._wanted: dict[bytes, None] = {}
        self._wanted_ms = 0  # Rows that have ended by then need no read.
        self._reading: dict[bytes, int] = {}  # the value of ``written`` at which each key's read started
        # The last row of an erasure. The node wants a snapshot after it, because only then can it delete the content.
        self.erased = serial if any(change.row.removes for change in unwritten) else 0
        for change in unwritten:
            self.add(change)

    def add(self, change: Change) -> None:
        self.serial = change.row.serial
        self.unwritten.append(change)
        self.unwritten_bytes += _size_of(change.row)
        if change.key not in self.latest:
            insort(self.latest_keys, change.key)
        self.latest[change.key] = change.row

    def is_known(self, key: bytes) -> bool:
        return not self.written or key in self.latest or key in self._fetched

    def get(self, key: bytes, now_ms: int) -> Row | None:
        if not self.is_known(key):
            raise NotFetched
        row = self.latest.get(key) or self._fetched.get(key)
        return None if row is None or row.removes or row.until_ms <= now_ms else row

    # ---- reads for applies ---------------------------------------------------------------------------------------

    def want(self, keys: Iterable[bytes], now_ms: int) -> bool:
        """Request the rows with these keys. Return True if all are known already."""
        missing = [key for key in keys if not self.is_known(key)]
        self._wanted_ms = now_ms
        self._wanted.update((key, None) for key in missing if key not in self._reading)
        return not missing

    def take_query(self) -> Query | None:
        if not self._wanted:
            return None
        keys = tuple(self._wanted)
        self._wanted.clear()
        self._reading.update(dict.fromkeys(keys, self.written))
        return Query(Moment(self.written, self._wanted_ms), keys)

    def supply(self, query: Query, found: Found) -> None:
        rows = {row.key: row for row in found.rows}
        for key in query.keys:
            if self._reading.get(key) != query.moment.written:
                continue  # A write has overtaken the read.
            if found.is_complete or key <= found.rows[-1].key:
                self.remember(key, rows.get(key))
            else:  # The rows are large. The key's own entry requests it again.
                del self._reading[key]

    def can_read_ahead(self) -> bool:
        return self._fetched_bytes <= FETCHED_BYTES_MAX and len(self._wanted) < WANTED_MAX

    def remember(self, key: bytes, row: Row | None) -> None:
        """Note what the database has for a key."""
        self._reading.pop(key, None)
        self._fetched_bytes += _size_of(row) - _size_of(self._fetched.pop(key, None))
        self._fetched[key] = row

    def note_absent(self, key: bytes) -> None:
        """Note that a key has no row, because what it stands for was in memory until now, and so was not fetched."""
        if self.written:
            self.remember(key, None)

    def trim(self) -> None:
        """Drop the older half of the fetched rows if there are too many. Call this after the applies' responses."""
        if len(self._fetched) > FETCHED_MAX or self._fetched_bytes > FETCHED_BYTES_MAX:
            self._fetched = dict(islice(self._fetched.items(), (len(self._fetched) + 1) // 2, None))
            self._fetched_bytes = sum(map(_size_of, self._fetched.values()))

    # ---- writes --------------------------------------------------------------------------------------------------

    @property
    def backlog_bytes(self) -> int:
        """The unwritten bytes for which a node rejects new keys, and then applies nothing."""
        return self.unwritten_bytes - self._excused_bytes

    def excuse(self, size_bytes: int) -> None:
        """Leave the rows of one finished occurrence out of the backlog, unless a larger one is still left out.

        They were in memory before, and a large run would otherwise stall the cluster until they are written.
        """
        self._excused_bytes = max(self._excused_bytes, size_bytes)

    def has_batch(self, rows: int, size_bytes: int) -> bool:
        return len(self.unwritten) >= rows or self.unwritten_bytes >= size_bytes

    def list_unwritten(self, rows_max: int, bytes_max: int) -> list[Row]:
        rows = []
        for change in islice(self.unwritten, rows_max):
            rows.append(change.row)
            bytes_max -= len(change.row.body)
            if bytes_max <= 0:
                break
        return rows

    def note_written(self, serial: int) -> None:
        """Free the rows up to ``serial``, which are durable in the database."""
        batch = self.next_batch
        batch.following = self.next_batch = Batch()
        while self.written < serial:
            change = self.unwritten.popleft()
            self.written = change.row.serial
            self.unwritten_bytes -= _size_of(change.row)
            self._excused_bytes = max(0, self._excused_bytes - _size_of(change.row))
            if self.latest[change.key] is change.row:
                del self.latest[change.key], self.latest_keys[bisect_left(self.latest_keys, change.key)]
            batch.rows[change.key] = change.row
            self.remember(change.key, change.row)  # A response may be about to read it.


def _size_of(row: Row | None) -> int:
    return 0 if row is None else _ROW_OVERHEAD_BYTES + len(row.key) + len(row.body)
