"""The SQLite databases of sealed rows. A node has one, and a second while it copies the leader's.

Rules
  * Reads and writes may wait for the disk, so the event loop calls none. Other threads may, and one writes at a time.
  * SQLite's checksum VFS checks each page that it reads from the file, but not from the WAL. So each transaction is
    checkpointed at once.
  * A page that was zeroed or misplaced can pass that check. Each row therefore has its own checksum, which the key
    index holds too.
  * A large row is compressed if that pays. Versions of zlib differ, so checksums and sizes are those of the plain row.
  * A statement handles many rows, and returns one. A thread must wait for the GIL after each row that SQLite returns.
  * Nothing but SQLite opens a file while it is in use, because closing it would release SQLite's locks.

Files in ``sealed``
  ``N.sqlite3``, ``-wal``, ``-shm``  A database. The log store names the current one, together with the snapshot.
  ``N.damaged``                      The damage that was found in it, so that a restart does not trust it again.
"""

from __future__ import annotations

import threading
import zlib
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import accumulate
from pathlib import Path
from typing import Any

import apsw
import apsw.sqlite_extra
import msgspec

from sidecar.consensus.files import (
    access_error,
    corruption_error,
    disk_full_error,
    prepare_folder,
    sync_folder,
    write_new,
)
from sidecar.consensus.ports import CorruptStore, StoreError
from sidecar.sealed_rows import Found, Moment, Query, Row, Totals, checksum_of, pack

FORMAT = 1
FOLDER = "sealed"
BLOCK_ROWS = 2_000
BLOCK_BYTES = 512 << 10  # A peer's heartbeats wait behind a block.
FOUND_BYTES = 4 << 20
DELETED_ROWS = 2_000
TALLIED_ROWS = 20_000
_INSERTED_ROWS = 250
COMPRESSED_BYTES_MIN = 512

_TABLES = f"""
CREATE TABLE rows (
    serial INTEGER PRIMARY KEY, until_ms INTEGER NOT NULL, is_flagged INTEGER NOT NULL, removes INTEGER,
    checksum INTEGER NOT NULL, size INTEGER NOT NULL, key BLOB NOT NULL, packed BLOB NOT NULL) STRICT;
CREATE TABLE progress (written INTEGER NOT NULL, purged INTEGER NOT NULL, purged_ms INTEGER NOT NULL) STRICT;
INSERT INTO progress VALUES (0, 0, 0);
CREATE INDEX by_end ON rows (until_ms);
CREATE INDEX flagged ON rows (key) WHERE is_flagged;
CREATE INDEX removals ON rows (removes) WHERE removes IS NOT NULL;
PRAGMA user_version = {FORMAT};
"""
_KEY_INDEX = "CREATE INDEX by_key ON rows (key, until_ms, checksum);"
_VISIBLE = """serial <= :written AND until_ms > :now_ms AND NOT EXISTS (
    SELECT 1 FROM rows AS removal INDEXED BY removals
    WHERE removal.removes = rows.serial AND removal.serial <= :written)"""
_REMOVALS = "FROM rows INDEXED BY removals WHERE removes IS NOT NULL AND serial <= :written ORDER BY removes"

_unpack = msgspec.msgpack.Decoder(list[Row | bytes]).decode
_unpack_row = msgspec.msgpack.Decoder(Row).decode

apsw.sqlite_extra.load(apsw.Connection(":memory:"), "cksumvfs")  # It becomes the VFS of all later connections.


class SqliteDatabases:
    """The databases in a data directory. The directory for them appears with the first."""

    def __init__(self, data_dir: Path) -> None:
        self._folder = data_dir / FOLDER
        self._lock = threading.Lock()
        self._in_use: dict[int, SqliteDatabase] = {}

    def list_numbers(self) -> list[int]:
        return sorted(int(path.stem) for path in self._folder.glob("*.sqlite3") if path.stem.isdigit())

    def get(self, number: int) -> SqliteDatabase:
        return self._in_use.setdefault(number, SqliteDatabase(self._folder, number))

    def create(self) -> SqliteDatabase:
        with self._lock:
            database = self.get(max([0, *self.list_numbers(), *self._in_use]) + 1)
        database.create()
        return database

    def delete_unused(self) -> None:
        for number in self.list_numbers():
            if number not in self._in_use:
                self.get(number).delete()

    def close(self) -> None:
        for database in list(self._in_use.values()):
            database.close()


class SqliteDatabase:
    def __init__(self, folder: Path, number: int) -> None:
        self.number = number
        self.path = folder / f"{number}.sqlite3"
        self._lock = threading.Lock()
        self._idle: list[apsw.Connection] = []
        self._busy: list[apsw.Connection] = []
        self._is_closed = False

    # ---- connections -----------------------------------------------------------------------------------------------

    @contextmanager
    def _connection(self) -> Iterator[apsw.Connection]:
        """Lend a connection to this thread, and translate its errors."""
        with self._lock:
            if self._is_closed:
                raise StoreError(f"{self.path}: the database has been closed")
            connection = self._idle.pop() if self._idle else None
        try:
            connection = connection or self._connect()
            self._busy.append(connection)
            try:
                yield connection
            finally:
                self._release(connection)
        except apsw.Error as error:
            raise self._translate(error) from error
        except (msgspec.MsgspecError, zlib.error, TypeError, ValueError) as error:  # A misplaced page can hold these.
            raise self.describe_damage(f"a row cannot be read: {error}") from error
        except OSError as error:
            raise access_error(self.path, error) from error

    def _release(self, connection: apsw.Connection) -> None:
        with self._lock:
            self._busy.remove(connection)
            if not self._is_closed:
                self._idle.append(connection)
                return
        connection.close()

    def _connect(self) -> apsw.Connection:
        connection = apsw.Connection(str(self.path), flags=apsw.SQLITE_OPEN_READWRITE, statementcachesize=16)
        connection.set_busy_timeout(1_000)
        # Otherwise SQLite prepares a statement again whenever its bound values change.
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
        # ``fullfsync`` is for macOS, where a plain sync only reaches the drive's cache.
        for pragma in ("synchronous=FULL", "fullfsync=ON", "checkpoint_fullfsync=ON", "secure_delete=ON"):
            connection.execute(f"PRAGMA {pragma}").fetchall()
        connection.pragma("temp_store", "MEMORY")  # No other directory may be writable.
        connection.pragma("cache_size", -6_000)  # kB, which holds the pages of one transaction
        return connection

    def _translate(self, error: apsw.Error) -> StoreError:
        if isinstance(error, apsw.FullError):
            return disk_full_error(self.path)
        if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_DATA:
            return self.describe_damage("a page's checksum is wrong")
        if isinstance(error, apsw.CorruptError | apsw.NotADBError | apsw.SQLError | apsw.ConstraintError):
            return self.describe_damage(str(error))
        return StoreError(
            f"{self.path}: cannot access the disk: {error}. What to do: check the disk, its quota and the directory's "
            "permissions, then start this node again"
        )

    def describe_damage(self, reason: str) -> CorruptStore:
        return corruption_error(self.path, reason)

    def close(self) -> None:
        """End the statements that are running. Their threads close the last connections."""
        with self._lock:
            self._is_closed = True
            for connection in self._busy:
                connection.interrupt()
        while self._idle:
            self._idle.pop().close()

    # ---- the file --------------------------------------------------------------------------------------------------

    def create(self) -> None:
        """Create the file, without the key index and without a journal, so that it can be filled quickly."""
        try:
            prepare_folder(self.path.parent)
            write_new(self.path, b"")  # SQLite keeps the mode 0600, and uses it for the WAL too.
        except OSError as error:
            raise access_error(self.path, error) from error
        with self._connection() as connection:
            connection.reserve_bytes("main", 8)  # for the checksum of each page
            connection.execute(f"PRAGMA journal_mode=OFF; {_TABLES}").fetchall()

    def complete(self, written: int) -> None:
        with self._connection() as connection:
            connection.pragma("temp_store", "FILE")  # The keys are too large to sort in memory.
            connection.pragma("temp_store_directory", str(self.path.parent.absolute()))
            connection.execute(f"{_KEY_INDEX} UPDATE progress SET written = ?", (written,))
            connection.pragma("temp_store", "MEMORY")
            connection.pragma("journal_mode", "WAL")
            sync_folder(self.path.parent)

    def check(self, moment: Moment) -> None:
        with suppress(FileNotFoundError):
            raise self.describe_damage(self.path.with_suffix(".damaged").read_text(errors="replace"))
        if not self.path.exists():
            raise self.describe_damage("the file is missing")
        with self._connection() as connection:
            if (found := connection.pragma("user_version")) > FORMAT:
                raise StoreError(f"{self.path}: the database has format {found}. What to do: run the newer version")
            written, purged, purged_ms = connection.execute("SELECT * FROM progress").get
            if str(connection.pragma("checksum_verification")) != "1":
                raise self.describe_damage("its pages have no checksums")
            if not purged <= moment.written <= written or purged_ms > moment.now_ms:
                raise self.describe_damage("it is older or newer than the snapshot, so one of them was replaced")

    def mark_damaged(self, reason: str) -> None:
        try:
            prepare_folder(self.path.parent)
            write_new(self.path.with_suffix(".damaged"), reason.encode())
            sync_folder(self.path.parent)
        except OSError as error:
            raise access_error(self.path, error) from error

    def delete(self) -> None:
        self.close()
        for suffix in (".sqlite3-wal", ".sqlite3-shm", ".damaged", ".sqlite3"):
            with suppress(OSError):  # The next start tries again.
                self.path.with_suffix(suffix).unlink()

    # ---- writes ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _transaction(self) -> Iterator[apsw.Connection]:
        with self._connection() as connection:
            with connection:
                yield connection
            while not self._is_closed:
                with suppress(apsw.BusyError):  # A slow read still uses the WAL.
                    connection.wal_checkpoint("main", apsw.SQLITE_CHECKPOINT_TRUNCATE)
                    return

    def append(self, rows: Sequence[Row]) -> None:
        with self._transaction() as connection:
            for start in range(0, len(rows), _INSERTED_ROWS):
                part = rows[start : start + _INSERTED_ROWS]
                values: list[Any] = []
                for row in part:
                    values += (row.serial, row.until_ms, row.is_flagged, row.removes or None)
                    packed = pack(row)
                    values += (checksum_of(row), len(packed), row.key, _compress(packed))
                places = ",".join(["(?,?,?,?,?,?,?,?)"] * len(part))
                connection.execute(f"INSERT OR FAIL INTO rows VALUES {places}", values)  # needs no journal of its own
            connection.execute("UPDATE progress SET written = ?", (rows[-1].serial,))

    def discard_after(self, serial: int) -> bool:
        with self._transaction() as connection:
            connection.execute("UPDATE progress SET written = ?", (serial,))
            return _delete(connection, "serial > :written", Moment(serial))

    def purge(self, moment: Moment) -> bool:
        with self._transaction() as connection:
            update = "UPDATE progress SET purged = max(purged, :written), purged_ms = max(purged_ms, :now_ms)"
            connection.execute(update, _bind(moment))
            return _delete_removed(connection, moment) or _delete(connection, "until_ms <= :now_ms", moment)

    # ---- reads -----------------------------------------------------------------------------------------------------

    def select(self, query: Query) -> Found:
        values = _bind(query.moment)
        if query.keys:
            values["keys"] = apsw.carray(query.keys)
            source = "by_key WHERE key IN carray(:keys)"
        else:
            values |= {"start": query.start, "stop": query.stop}
            index = "flagged WHERE is_flagged AND" if query.only_flagged else "by_key WHERE"
            source = f"{index} key >= :start AND key < :stop"
        source = f"INDEXED BY {source} AND {_VISIBLE} ORDER BY key {'DESC' if query.is_descending else ''}"
        rows, is_complete = self._read(source, values, query.limit or len(query.keys) + 1, FOUND_BYTES)
        return Found(sorted(rows, key=lambda row: row.key), is_complete)

    def read_block(self, moment: Moment, after: int) -> list[Row]:
        source = f"NOT INDEXED WHERE serial > :after AND {_VISIBLE} ORDER BY serial"
        rows, _ = self._read(source, _bind(moment) | {"after": after}, BLOCK_ROWS, BLOCK_BYTES)
        serials = [after, *(row.serial for row in rows)]
        if serials != sorted(set(serials)):
            raise self.describe_damage("its rows are out of order")
        return rows

    def _read(self, source: str, values: dict[str, Any], limit: int, bytes_max: int) -> tuple[list[Row], bool]:
        """Return the first rows, up to the one that reaches ``bytes_max``, and whether there are no others."""
        measure = f"SELECT json_group_array(size) FROM (SELECT size FROM rows {source} LIMIT :limit)"
        fetch = f"""SELECT count(*), sum(checksum), CAST(group_concat(packed, '') AS BLOB)
            FROM (SELECT checksum, packed FROM rows {source} LIMIT :limit)"""
        with self._connection() as connection:
            sizes = msgspec.json.decode(connection.execute(measure, values | {"limit": limit}).get, type=list[int])
            if not sizes:
                return [], True
            fitting = min(limit, bisect_left(list(accumulate(sizes)), bytes_max) + 1)
            count, checksums, packed = connection.execute(fetch, values | {"limit": fitting}).get
            stored = _unpack(b"\xdd" + count.to_bytes(4) + (packed or b""))  # the header of a MessagePack array
            rows = [each if isinstance(each, Row) else _unpack_row(zlib.decompress(each)) for each in stored]
        if sum(map(checksum_of, rows)) != (checksums or 0):
            raise self.describe_damage("a row's checksum is wrong")
        return rows, count < fitting

    def tally_keys(self, moment: Moment, after: bytes) -> tuple[Totals, bytes]:
        find_last = f"SELECT max(key) FROM (SELECT key FROM rows WHERE key > :after ORDER BY key LIMIT {TALLIED_ROWS})"
        tally = f"""SELECT json_group_array(json_array(until_ms, count, checksums)) FROM (
            SELECT until_ms, count(*) AS count, sum(checksum) AS checksums FROM rows INDEXED BY by_key
            WHERE key > :after AND key <= :last AND {_VISIBLE} GROUP BY until_ms)"""
        with self._connection() as connection:
            last = connection.execute(find_last, {"after": after}).get or b""
            found = connection.execute(tally, _bind(moment) | {"after": after, "last": last}).get
            lines = msgspec.json.decode(found, type=list[tuple[int, int, int]])
            if last and last <= after:
                raise self.describe_damage("its keys are out of order")
        return {until_ms: (count, checksums) for until_ms, count, checksums in lines}, last


def _bind(moment: Moment) -> dict[str, Any]:
    return {"written": moment.written, "now_ms": moment.now_ms}


def _compress(packed: bytes) -> bytes:
    return min(packed, pack(zlib.compress(packed, 1)), key=len) if len(packed) >= COMPRESSED_BYTES_MIN else packed


def _count_deletable(connection: apsw.Connection, serials: str, moment: Moment) -> int:
    """Return how many of the rows that a query selects one transaction may delete. Each byte is overwritten."""
    measure = f"""SELECT count(*), total((SELECT size FROM rows WHERE serial = chosen))
        FROM ({serials} LIMIT {DELETED_ROWS})"""
    count, size_bytes = connection.execute(measure, _bind(moment)).get
    return int(min(count, max(1, FOUND_BYTES * count // max(1, size_bytes))))


def _delete(connection: apsw.Connection, condition: str, moment: Moment) -> bool:
    """Delete the first of the rows that meet a condition, and return True if there were any."""
    serials = f"SELECT serial AS chosen FROM rows WHERE {condition}"
    limit = _count_deletable(connection, serials, moment)
    connection.execute(f"DELETE FROM rows WHERE serial IN ({serials} LIMIT {limit})", _bind(moment))
    return limit > 0


def _delete_removed(connection: apsw.Connection, moment: Moment) -> bool:
    """Like ``_delete``, for removed rows together with their removals."""
    limit = _count_deletable(connection, f"SELECT removes AS chosen {_REMOVALS}", moment)
    for column in ("removes", "serial"):
        connection.execute(
            f"DELETE FROM rows WHERE serial IN (SELECT {column} {_REMOVALS} LIMIT {limit})", _bind(moment)
        )
    return limit > 0
