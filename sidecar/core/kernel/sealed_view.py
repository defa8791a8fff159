"""Lets a synchronous read use sealed rows (sealed.py) that are on disk.

A read runs with a *view*. What the view lacks looks absent, and is noted. The caller then discards the result, fetches
what was missing on another thread, and runs the read again. A run that misses nothing has seen the current state,
because the view follows the rows that are written meanwhile.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Iterator
from itertools import groupby
from typing import Any, NamedTuple

from msgspec.structs import replace

from sidecar.core.kernel.sealed import NotFetched, SealedRows
from sidecar.sealed_rows import Found, Moment, Query, Row


class Span(NamedTuple):
    """The keys from ``start`` to before ``stop``."""

    start: bytes
    stop: bytes
    only_flagged: bool = False
    is_descending: bool = False


class View:
    def __init__(self, rows: SealedRows, *, can_wait: bool = True) -> None:
        """Unless the read ``can_wait`` for a further run, a miss raises NotFetched."""
        self.rows = rows
        self._can_wait = can_wait
        self._batch = rows.next_batch
        self._fetched: dict[bytes, Row | None] = {}
        self._written: dict[bytes, Row] = {}  # since the view was opened
        self._written_keys: list[bytes] = []
        # For each span: the keys that are fetched, in its order, and the part that is not.
        self._scans: dict[Span, tuple[list[bytes], Span]] = {}
        self._missing_keys: dict[bytes, None] = {}
        self._missing_spans: dict[Span, Query] = {}
        self._now_ms = 0
        self.misses = 0  # in this run
        self.used_bytes = 0  # in this run, as far as its reader counts them
        self.decoded: dict[int, Any] = {}  # what its reader has made of a row, by serial

    def start_run(self, now_ms: int) -> View:
        self._now_ms = now_ms
        self._missing_keys.clear()
        self._missing_spans.clear()
        self.misses = self.used_bytes = 0
        while self._batch.following is not None:
            self._written |= self._batch.rows
            self._batch = self._batch.following
        if len(self._written) > len(self._written_keys):
            self._written_keys = sorted(self._written)
        return self

    def get(self, key: bytes) -> Row | None:
        if self.rows.is_known(key):
            return self.rows.get(key, self._now_ms)
        if key not in self._written and key not in self._fetched:
            self._note_miss()
            self._missing_keys[key] = None
        row = self._written.get(key) or self._fetched.get(key)
        return None if row is None or row.removes or row.until_ms <= self._now_ms else row

    def scan(self, span: Span, step: int) -> Iterator[Row]:
        """Yield the rows of a span. ``step`` is the number that the reader will probably take."""
        fetched, rest = self._scans.get(span, ([], span))
        is_whole = rest.start >= rest.stop or not self.rows.written
        known = span
        if not is_whole:
            known = span._replace(start=rest.stop) if span.is_descending else span._replace(stop=rest.start)
        changed = (_cut(keys, known) for keys in (self.rows.latest_keys, self._written_keys))
        for key, _ in groupby(heapq.merge(fetched, *changed, reverse=span.is_descending)):
            if (row := self.get(key)) and (row.is_flagged or not span.only_flagged):
                yield row
        if not is_whole:
            self._note_miss()
            query = Query(self._moment(), limit=max(step, 3 * len(fetched)))
            self._missing_spans[span] = replace(query, **rest._asdict())

    def _note_miss(self) -> None:
        if not self._can_wait:
            raise NotFetched
        self.misses += 1

    def _moment(self) -> Moment:
        return Moment(self.rows.written, self._now_ms)

    def list_queries(self) -> list[tuple[Query, Span | None]]:
        """Return what the last run has missed. Pass each pair to ``supply``, with the rows for its query."""
        by_key = [(Query(self._moment(), tuple(self._missing_keys)), None)] if self._missing_keys else []
        return [*by_key, *((query, span) for span, query in self._missing_spans.items())]

    def supply(self, query: Query, span: Span | None, found: Found) -> None:
        self._fetched.update((key, None) for key in query.keys if found.is_complete or key < found.rows[-1].key)
        self._fetched.update((row.key, row) for row in found.rows)
        if span is None:
            return
        fetched, rest = self._scans.get(span, ([], span))
        keys = sorted((row.key for row in found.rows), reverse=span.is_descending)
        if found.is_complete:
            rest = rest._replace(start=rest.stop)
        else:
            rest = rest._replace(stop=keys[-1]) if span.is_descending else rest._replace(start=keys[-1] + b"\0")
        self._scans[span] = (fetched + keys, rest)


def _cut(keys: list[bytes], span: Span) -> Iterator[bytes]:
    positions = range(bisect_left(keys, span.start), bisect_left(keys, span.stop))
    return map(keys.__getitem__, reversed(positions) if span.is_descending else positions)
