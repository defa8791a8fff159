"""The records that are sealed (sealed_rows.py), and the reads that combine them with the *live* ones in memory.

Rules
  * A plain record is sealed when it completes or finally fails. Only an operator or its expiry can still change it.
  * A change removes the sealed row, and stores the record again. A repeated key only reads.
  * An effect or a trigger's key is sealed with its occurrence (jobs/sealing.py), even if it is retryable.
  * An apply reads only the keys that its commands name. Jobs also look for keys that no command names, so a plain key
    of their forms is never sealed. Nor is a key that release 0.1.0 has stored without normalizing it, because the
    services must find its form before they name it.
"""

from __future__ import annotations

import heapq
import re
import unicodedata
from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.ledger import Ledger, Sizes, round_up
from sidecar.core.coordination.record_rows import Record, RecordState, disk_size_of, size_of
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import omit_added_defaults
from sidecar.sealed_rows import FOREVER_MS, Found, Moment, Query, Row, pack

T = TypeVar("T")

FINAL = (RecordState.COMPLETED, RecordState.FAILED)
SEALED = (*FINAL, RecordState.RETRYABLE)
# The starts of the keys of an occurrence and its effects, today and in release 0.1.0, of a trigger, and of a rejection.
_OF_JOB = re.compile(
    r"[\w-]+-\d{12,}-[0-9a-f]{24}|job/.+/\d{12}|trigger/.+/[0-9a-f]{16}|rejection-[0-9a-f]{32}", re.ASCII
)
_unpack = msgspec.msgpack.Decoder(Record).decode


class Read(msgspec.Struct, Generic[T], frozen=True):
    """A read of one moment of the state. ``finish`` takes the database's rows for ``query``, if there is one."""

    query: Query | None
    finish: Callable[[Found], T]


class Listing(NamedTuple):
    records: list[Record]
    scanned_to: str  # the key at which the listing ended early, or ""


def can_seal(record: Record) -> bool:
    is_plain = record.effect is None and record.triggered is None and record.rejected_for is None
    is_final = record.state in FINAL and not record.extended
    return is_plain and is_final and not _OF_JOB.match(record.key) and is_composed(record.key)


def is_of_same_occurrence(key: str, other: str) -> bool:
    start = _OF_JOB.match(key)
    return start is not None and other.startswith(start[0])


def end_of(record: Record) -> int:
    return FOREVER_MS if record.kept else round_up(record.expires_ms, record.retention_ms)


def is_composed(key: str) -> bool:
    """Return whether a key is in NFC. Only the characters of Unicode 3.2 count, so that all Python versions agree."""
    if key.isascii():
        return True
    known = (each for each in key if unicodedata.ucd_3_2_0.category(each) != "Cn")
    return unicodedata.is_normalized("NFC", "".join(known))


def row_key(tenant: str, key: str) -> bytes | None:
    """Return the key of a record's sealed row, or None for a person's rejection, which no command names."""
    return None if key.startswith("rejection-") and _OF_JOB.match(key) else _encode(tenant, key)


def record_span(tenant: str, prefix: str, after: str) -> tuple[bytes, bytes]:
    return max(_encode(tenant, prefix), _encode(tenant, after) + b"\0"), _encode(tenant, prefix) + b"\xff"


def _encode(tenant: str, key: str) -> bytes:
    return f"r{tenant}\0{key}".encode(errors="surrogatepass")  # The first letter is the kind of row.


def decode_record(row: Row) -> Record:
    tenant, _, key = row.key[1:].decode().partition("\0")
    return replace(_unpack(row.body), tenant=tenant, key=key)


def record_sizes(record: Record) -> Sizes:
    size_bytes = size_of(record)
    return 1, size_bytes, disk_size_of(len(record.key.encode()), size_bytes), 0


class SealedRecords:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._ledger = context.part(Ledger)
        self._rows = self._ledger.rows

    def add(self, record: Record) -> None:
        body = pack(omit_added_defaults(replace(record, tenant="", key="")))
        is_rare = record.state is not RecordState.COMPLETED
        key = _encode(record.tenant, record.key)
        self._ledger.seal(record.tenant, key, end_of(record), body, record_sizes(record), is_flagged=is_rare)

    def get(self, tenant: str, key: str) -> Record | None:
        """Return a sealed record, even if it has just expired. Raise NotFetched if only the database can tell."""
        row = self._find_row(tenant, key)
        return None if row is None else decode_record(row)

    def discard(self, tenant: str, key: str) -> None:
        if row := self._find_row(tenant, key):
            self._ledger.remove(tenant, row, record_sizes(decode_record(row)))

    def note_absent(self, tenant: str, key: str) -> None:
        if encoded := row_key(tenant, key):
            self._rows.note_absent(encoded)

    def _find_row(self, tenant: str, key: str) -> Row | None:
        encoded = row_key(tenant, key) if self._ledger.lines else None
        return self._ledger.get(encoded) if encoded else None

    # ---- reads for callers ---------------------------------------------------------------------------------------

    def plan_lookup(self, tenant: str, key: str) -> Read[Record | None]:
        """Return a read of the record for which ``get`` has raised NotFetched."""
        now_ms = self._context.now_ms

        def finish(found: Found) -> Record | None:
            return next((record for record in map(decode_record, found.rows) if record.visible_until_ms > now_ms), None)

        return Read(Query(Moment(self._rows.written, now_ms), (_encode(tenant, key),)), finish)

    def plan_page(
        self, tenant: str, prefix: str, after: str, limit: int, state: RecordState | None, live: list[Record]
    ) -> Read[Listing]:
        """Return a read of the first ``limit`` records after ``after``. ``live`` has the first such live records."""
        now_ms = self._context.now_ms
        if state not in (None, *SEALED):
            return Read(None, lambda _: Listing(live, ""))
        start, stop = record_span(tenant, prefix, after)
        unwritten = {key: row for key, row in self._rows.latest.items() if start <= key < stop}

        def finish(found: Found) -> Listing:
            rows = {row.key: row for row in found.rows} | unwritten
            records = (decode_record(rows[key]) for key in sorted(rows) if not rows[key].removes)
            sealed = (
                record for record in records if record.visible_until_ms > now_ms and state in (None, record.state)
            )
            scanned_to = "" if found.is_complete else decode_record(found.rows[-1]).key
            page: list[Record] = []
            for record in heapq.merge(live, sealed, key=lambda each: each.key):
                if len(page) == limit or (scanned_to and record.key > scanned_to):
                    break
                page.append(record)
            return Listing(page, scanned_to)

        query = Query(Moment(self._rows.written, now_ms), (), start, stop, limit, state in SEALED[1:])
        return Read(query if self._rows.written else None, finish)
