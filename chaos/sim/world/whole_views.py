"""Lets checkers and actors read a node's sealed work at once, without its threads and whatever its faults."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cached_property

from chaos.sim.world.database_files import DatabaseFile
from sidecar.core.kernel.sealed import SealedRows
from sidecar.core.kernel.sealed_view import Span, View
from sidecar.sealed_rows import Found, Query, Row


class WholeView(View):
    """A view that misses nothing. It is valid for one run."""

    def __init__(self, rows: SealedRows, find_file: Callable[[], DatabaseFile | None]) -> None:
        super().__init__(rows)
        self._find_file = find_file

    @cached_property
    def _stored(self) -> dict[bytes, Row]:
        file = replace(self._find_file() or DatabaseFile(), lost=frozenset())
        return {row.key: row for row in file.list_visible(self._moment()) if not row.removes}

    def get(self, key: bytes) -> Row | None:
        if not self.rows.is_known(key):
            self._fetched[key] = self._stored.get(key)
        return super().get(key)

    def scan(self, span: Span, step: int) -> Iterator[Row]:
        if self.rows.written and span not in self._scans:
            rows = [row for key, row in self._stored.items() if span.start <= key < span.stop]
            self.supply(Query(self._moment()), span, Found(rows))
        return super().scan(span, step)
