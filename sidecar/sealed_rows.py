"""The form of *sealed rows*: finished rows of the state, which live on disk. The core and consensus share this file.

Rules
  * A sealed row never changes. The core numbers each with the next *serial*, so all nodes have the same sequence.
  * A *removal* is a further row in that sequence, which names the row that it removes.
  * Each node writes the sequence to its database at its own pace. The state holds the rest, and knows up to which
    serial it is *written*. Every read ignores later rows, so a database that is ahead of its state does no harm.
  * A row *ends* at its ``until_ms``, without any write. Its bytes are deleted later.

Checksums are replicated, so the encoding of a row is frozen.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple
from zlib import crc32

import msgspec

# A node applies nothing while its unwritten rows take more memory than this. From a part of it, it rejects new keys.
UNWRITTEN_BYTES_MAX = 64 << 20
UNWRITTEN_SHED_PART = 4
FOREVER_MS = 1 << 53  # the end of a row that only a removal ends

Totals = dict[int, tuple[int, int]]  # for each ``until_ms``: the number of rows, and the sum of their checksums


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    serial: int
    key: bytes  # empty in a removal
    until_ms: int  # cluster time
    body: bytes
    is_flagged: bool = False  # marks a rare kind of row, which a listing can find without reading the others
    removes: int = 0  # the serial of the removed row


class Moment(msgspec.Struct, frozen=True, array_like=True):
    """The rows that one state needs from the database: those up to ``written`` that are neither removed nor ended."""

    written: int = 0
    now_ms: int = 0
    totals: Totals = {}


class Query(msgspec.Struct, frozen=True):
    """A read of the rows with ``keys``, or else of the first ``limit`` rows from key ``start`` to before ``stop``."""

    moment: Moment  # needs no totals
    keys: tuple[bytes, ...] = ()
    start: bytes = b""
    stop: bytes = b""
    limit: int = 0
    only_flagged: bool = False
    is_descending: bool = False  # the last rows instead


class Found(NamedTuple):
    """The rows for a query, sorted by key. A page of large rows can be incomplete before it has ``limit`` of them."""

    rows: list[Row]
    is_complete: bool = True


pack = msgspec.msgpack.Encoder().encode


def checksum_of(row: Row) -> int:
    return crc32(pack(row))


def add_to(totals: Totals, until_ms: int, rows: int, checksums: int) -> None:
    rows_before, checksums_before = totals.pop(until_ms, (0, 0))
    if rows_before + rows:
        totals[until_ms] = (rows_before + rows, checksums_before + checksums)


def count_into(totals: Totals, rows: Iterable[Row]) -> None:
    for row in rows:
        count, checksums = totals.get(row.until_ms, (0, 0))
        totals[row.until_ms] = (count + 1, checksums + checksum_of(row))


def count_rows(totals: Totals) -> int:
    return sum(rows for rows, _ in totals.values())
