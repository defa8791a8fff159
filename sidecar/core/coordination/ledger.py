"""The ledger, which stands for the sealed rows (sealed_rows.py) in limits, quotas and the digest.

Rules
  * A *line* has the number, the sizes and the summed checksums of a tenant's rows that end at the same time.
  * A row ends at its expiry, rounded up by at most a second or a 64th of its retention, so that the ledger stays
    short. Its share of limits and quotas returns then. That needs no read, and emits no event.
  * A line counts as a live record, so that the lines of many tenants cannot outgrow the memory.
"""

from __future__ import annotations

from operator import add, neg
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import astuple

from sidecar.core.coordination.tenants import Tenants
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.sealed import Change, SealedRows
from sidecar.core.kernel.snapshot import Saved, Table, Value
from sidecar.sealed_rows import FOREVER_MS, Row, checksum_of

if TYPE_CHECKING:
    from sidecar.core.kernel.sealed_view import View

LineKey = tuple[int, str]
Sizes = tuple[int, int, int, int]  # the fields of a line from ``records`` to ``history_bytes``


class Line(msgspec.Struct, frozen=True, array_like=True, gc=False):
    until_ms: int
    tenant: str
    rows: int = 0
    checksums: int = 0
    records: int = 0
    record_bytes: int = 0
    disk_bytes: int = 0
    history_bytes: int = 0  # the part of ``disk_bytes`` that can give way


LINES = Table(54, list[Line], since=Feature.SEALED_ROWS)
UNWRITTEN = Table(55, list[Change], since=Feature.SEALED_ROWS, is_local=True)
SERIAL = Value(24, int, 0, since=Feature.SEALED_ROWS)


def round_up(expires_ms: int, retention_ms: int) -> int:
    step_ms = 1 << max(10, retention_ms.bit_length() - 7)
    return -(-expires_ms // step_ms) * step_ms


class Ledger(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.rows = SealedRows(context.stored.value(SERIAL), context.stored.rows(UNWRITTEN))
        self.lines: dict[LineKey, Line] = {}
        self.row_count = 0
        self.record_count = 0
        self.view: View | None = None  # of the read that is running
        self._usage = context.part(Tenants).usage
        self._ends = context.agenda.kind(Rank.LEDGER_LINE, lambda key: key[0], self._end_line)
        for line in context.stored.rows(LINES):
            self._add(*astuple(line))

    def collect_state(self) -> Saved:
        return {LINES: list(self.lines.values()), UNWRITTEN: list(self.rows.unwritten), SERIAL: self.rows.serial}

    def get(self, key: bytes) -> Row | None:
        """Return a key's row. Raise NotFetched if only the database can tell, and no read with a view is running."""
        return self.view.get(key) if self.view else self.rows.get(key, self._context.now_ms)

    def seal(self, tenant: str, key: bytes, until_ms: int, body: bytes, sizes: Sizes, *, is_flagged: bool) -> None:
        """Add a row under a key that has none."""
        row = Row(self.rows.serial + 1, key, until_ms, body, is_flagged)
        checksum = checksum_of(row)
        self.rows.add(Change(row, key, checksum))
        self._add(until_ms, tenant, 1, checksum, *sizes)

    def remove(self, tenant: str, row: Row, sizes: Sizes) -> None:
        removal = Row(self.rows.serial + 1, b"", row.until_ms, b"", removes=row.serial)
        checksum = checksum_of(row)
        self.rows.add(Change(removal, row.key, checksum))
        self._add(row.until_ms, tenant, -1, -checksum, *map(neg, sizes))

    def _end_line(self, key: LineKey) -> None:
        self._add(*key, *map(neg, astuple(self.lines[key])[2:]))

    def _add(self, until_ms: int, tenant: str, *changes: int) -> None:
        key = (until_ms, tenant)
        rows, _, records, record_bytes, disk_bytes, history_bytes = changes
        line = self.lines.get(key)
        if line is None:
            self.lines[key] = Line(until_ms, tenant, *changes)
            self._usage["live_records"].add(tenant, 1)
            if until_ms < FOREVER_MS:
                self._ends.arm(key, until_ms)
        elif line.rows + rows:
            self.lines[key] = Line(until_ms, tenant, *map(add, astuple(line)[2:], changes))
        else:
            del self.lines[key]
            self._ends.disarm(key)
            self._usage["live_records"].add(tenant, -1)
        self.row_count += rows
        self.record_count += records
        self._usage["records"].add(tenant, records)
        self._usage["record_bytes"].add(tenant, record_bytes)
        self._usage["record_disk_bytes"].add(tenant, disk_bytes)
        if history_bytes:
            self._usage["record_disk_bytes"].add_in_history(tenant, history_bytes)
