"""Each tenant's history by standing and by end time, from which sealing.py chooses. It is derived from the table."""

from __future__ import annotations

from collections.abc import Container, Iterable
from enum import IntEnum

from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey
from sidecar.core.kernel.ordering import Sorted

Entry = tuple[int, str, str, int, int]  # ``ended_ms``, followed by the occurrence's key


class Standing(IntEnum):
    SURPLUS = 1  # a trigger beyond its job's ``history_count``
    ORDINARY = 2
    UNDONE = 3  # it has the only copy of a payload, and no operator has given up its work
    STAYING = 4  # it cannot be sealed


class Shelf:
    """The rows of one tenant that have the same standing."""

    __slots__ = ("amounts", "droppable_bytes", "large", "rows")

    def __init__(self) -> None:
        self.rows = Sorted[Entry]()
        self.large = Sorted[Entry]()  # the rows whose result, payload or checkpoint can be dropped to free bytes
        self.amounts = {"occurrences": 0, "job_bytes": 0}  # by kind of usage
        self.droppable_bytes = 0


class HistoryOrder:
    def __init__(self) -> None:
        self.shelves: dict[tuple[str, Standing], Shelf] = {}  # none is empty
        self.surplus = Sorted[Entry]()  # of all tenants
        self.sealable = 0  # the number of rows that are not STAYING

    def count(self, row: Occurrence, change: int, size: int, droppable_bytes: int) -> None:
        """Add (``change`` is 1) or remove (-1) a row of ``size`` bytes."""
        place = (row.tenant, standing_of(row))
        shelf = self.shelves.get(place) or self.shelves.setdefault(place, Shelf())
        entry = (row.ended_ms, row.tenant, row.job, row.due_ms, row.sequence)
        update = Sorted.add if change > 0 else Sorted.remove
        update(shelf.rows, entry)
        if droppable_bytes:
            update(shelf.large, entry)
        if row.surplus:
            update(self.surplus, entry)
        self.sealable += 0 if row.stays else change
        shelf.amounts["occurrences"] += change
        shelf.amounts["job_bytes"] += change * size
        shelf.droppable_bytes += change * droppable_bytes
        if not shelf.rows:
            del self.shelves[place]

    def oldest(self, tenant: str, standings: Iterable[Standing], *, large: bool = False) -> OccurrenceKey | None:
        """Return the row that ended first, among those with one of these standings."""
        shelves = filter(None, (self.shelves.get((tenant, standing)) for standing in standings))
        firsts = [rows.first() for shelf in shelves if (rows := shelf.large if large else shelf.rows)]
        return min(firsts)[1:] if firsts else None

    def oldest_of_all(self, standings: Container[Standing]) -> OccurrenceKey | None:
        firsts = [shelf.rows.first() for (_, standing), shelf in self.shelves.items() if standing in standings]
        return min(firsts)[1:] if firsts else None


def standing_of(row: Occurrence) -> Standing:
    if row.stays:
        return Standing.STAYING
    if row.surplus:
        return Standing.SURPLUS
    return Standing.UNDONE if row.has_undone_payload and not row.is_resolved else Standing.ORDINARY
