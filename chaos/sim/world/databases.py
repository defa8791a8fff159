"""The simulated databases of sealed rows. A test holds them to the behaviour of the product's SQLite databases.

Each write is one transaction, and the process can be killed just before or after it. A database that is not complete
has no journal, so nothing can be read from it. The sizes of reads and deletions are those of the product.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate

from chaos.sim.world.database_files import DatabaseFile
from chaos.sim.world.disk import NO_SPACE, Disk
from sidecar.consensus.ports import CorruptStore, StoreError
from sidecar.consensus.sealed import database as product
from sidecar.sealed_rows import Found, Moment, Query, Row, Totals, count_into, pack


class SimDatabases:
    """An in-memory ``Databases``. Each start of the process creates a new instance."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._files = disk.volume.databases
        self._in_use: dict[int, SimDatabase] = {}

    def get(self, number: int) -> SimDatabase:
        return self._in_use.setdefault(number, SimDatabase(self._disk, number))

    def create(self) -> SimDatabase:
        database = self.get(max([0, *self._files, *self._in_use]) + 1)
        database.create()
        return database

    def delete_unused(self) -> None:
        for number in [number for number in self._files if number not in self._in_use]:
            self._disk.world.reach("leftover database deleted")
            self.get(number).delete()

    def close(self) -> None:
        return


class SimDatabase:
    def __init__(self, disk: Disk, number: int) -> None:
        self.number = number
        self._disk = disk
        self._files = disk.volume.databases
        self._name = f"{disk.host}/sealed/{number}"
        self._is_closed = False

    def _open(self, *, needs_indexes: bool = True) -> DatabaseFile:
        if self._is_closed:
            raise StoreError(f"{self._name}: the database has been closed")
        file = self._files.get(self.number)
        if file is None:
            raise self.describe_damage("the file is missing")
        if needs_indexes and not file.is_complete:
            raise self.describe_damage("it has no indexes")
        return file

    def describe_damage(self, reason: str) -> CorruptStore:
        return CorruptStore(f"{self._name}: {reason}", reason)

    # ---- writes

    @contextmanager
    def _step(self, label: str, *, needs_space: bool = True) -> Iterator[None]:
        self._disk.step(f"database: before {label}")
        if needs_space and self._disk.full:
            raise StoreError(f"{self._name}: {NO_SPACE}")
        self._disk.world.detail(self._disk.host, f"database {self.number}: {label}")
        self._disk.database_writes += 1
        yield
        if file := self._files.get(self.number):
            file.changes += 1
        self._disk.step(f"database: after {label}")

    def create(self) -> None:
        with self._step("create"):
            self._files[self.number] = DatabaseFile()

    def complete(self, written: int) -> None:
        file = self._open(needs_indexes=False)
        with self._step("complete"):
            file.is_complete = True
            file.written = written

    def mark_damaged(self, reason: str) -> None:
        with self._step("mark"):
            if file := self._files.get(self.number):
                file.marked = reason

    def delete(self) -> None:
        self._is_closed = True
        with self._step("delete", needs_space=False):
            self._files.pop(self.number, None)

    def append(self, rows: Sequence[Row]) -> None:
        file = self._open(needs_indexes=False)
        with self._step("append"):
            if any(row.serial in file.rows for row in rows):
                raise self.describe_damage("a serial is stored twice")
            file.rows = dict(sorted((file.rows | {row.serial: row for row in rows}).items()))
            file.written = rows[-1].serial

    def discard_after(self, serial: int) -> bool:
        file = self._open()
        with self._step("discard", needs_space=False):
            file.written = serial
            return self._delete(file, [each for each in file.rows if each > serial], "rows beyond the state discarded")

    def purge(self, moment: Moment) -> bool:
        file = self._open()
        with self._step("purge", needs_space=False):
            file.purged = Moment(max(file.purged.written, moment.written), max(file.purged.now_ms, moment.now_ms))
            removed = sorted(file.find_removed(moment) & file.rows.keys())
            ended = [serial for _, serial in sorted((r.until_ms, r.serial) for r in file.rows.values())]
            ended = [serial for serial in ended if file.rows[serial].until_ms <= moment.now_ms]
            return self._delete(file, removed, "removed rows purged") or self._delete(file, ended, "ended rows purged")

    def _delete(self, file: DatabaseFile, serials: list[int], situation: str) -> bool:
        for serial in serials[: product.DELETED_ROWS]:
            del file.rows[serial]
        if serials:
            self._disk.world.reach(situation)
        return bool(serials)

    # ---- reads

    def check(self, moment: Moment) -> None:
        file = self._open()
        if file.marked:
            self._disk.world.reach("start on a database that is marked as damaged")
            raise self.describe_damage(file.marked)
        if not file.purged.written <= moment.written <= file.written or file.purged.now_ms > moment.now_ms:
            raise self.describe_damage("it is older or newer than the snapshot")

    def select(self, query: Query) -> Found:
        rows = self._open().list_visible(query.moment)
        if query.keys:
            rows = [row for row in rows if row.key in query.keys]
        else:
            rows = [r for r in rows if query.start <= r.key < query.stop and (r.is_flagged or not query.only_flagged)]
        rows.sort(key=lambda row: row.key, reverse=query.is_descending)
        return self._read(rows, query.limit or len(query.keys) + 1, product.FOUND_BYTES)

    def read_block(self, moment: Moment, after: int) -> list[Row]:
        rows = [row for row in self._open().list_visible(moment) if row.serial > after]
        return self._read(rows, product.BLOCK_ROWS, product.BLOCK_BYTES).rows

    def _read(self, rows: list[Row], limit: int, bytes_max: int) -> Found:
        sizes = accumulate(len(pack(row)) for row in rows[:limit])
        fitting = min(limit, bisect_left(list(sizes), bytes_max) + 1)
        if not self._open().unreadable.isdisjoint(row.serial for row in rows[:fitting]):
            raise self.describe_damage("a row's checksum is wrong")
        return Found(rows[:fitting], len(rows) < fitting)

    def tally_keys(self, moment: Moment, after: bytes) -> tuple[Totals, bytes]:
        file = self._open()
        keys = sorted(row.key for row in file.rows.values() if row.key > after)
        last = max(keys[: product.TALLIED_ROWS], default=b"")
        totals: Totals = {}
        count_into(totals, (row for row in file.list_visible(moment) if after < row.key <= last))
        return totals, last
