"""The triggered occurrences that were just trimmed or evicted, for callers that wait for their results.

A busy job can push an occurrence out of its history in the batch that ends it, or while its caller reconnects. This
cache is not part of the state: no command reads it, and a node that loads a snapshot starts without it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection

from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey, Origin, row_key
from sidecar.core.kernel.ordering import Key

AGE_MAX_MS = 60_000
BYTES_MAX = 32 << 20
ROW_BYTES = 2_048


class Trimmed:
    def __init__(self) -> None:
        self._rows: OrderedDict[OccurrenceKey, Occurrence] = OrderedDict()
        self._bytes = 0

    def add(self, row: Occurrence, now_ms: int) -> None:
        if row.origin is Origin.TRIGGER and _is_recent(row, now_ms):
            self._rows[row_key(row)] = row
            self._bytes += _size_of(row)
        while self._bytes > BYTES_MAX:
            _, oldest = self._rows.popitem(last=False)
            self._bytes -= _size_of(oldest)

    def forget(self, jobs: Collection[Key]) -> None:
        for key in [each for each in self._rows if each[:2] in jobs]:
            self._bytes -= _size_of(self._rows.pop(key))

    def find(self, key: OccurrenceKey, now_ms: int) -> Occurrence | None:
        row = self._rows.get(key)
        return row if row is not None and _is_recent(row, now_ms) else None


def _is_recent(row: Occurrence, now_ms: int) -> bool:
    return now_ms < row.ended_ms + AGE_MAX_MS


def _size_of(row: Occurrence) -> int:
    return ROW_BYTES + len(row.result) + len(row.error) + len(row.checkpoint) + len(row.fixed_payload or b"")
