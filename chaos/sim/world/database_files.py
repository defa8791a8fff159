"""The contents of a simulated database of sealed rows, which outlive the process."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from sidecar.sealed_rows import Moment, Row


@dataclass
class DatabaseFile:
    rows: dict[int, Row] = field(default_factory=dict)  # by serial, in ascending order
    written: int = 0
    purged: Moment = field(default_factory=Moment)
    is_complete: bool = False
    marked: str = ""  # the damage that the node has found
    changes: int = 0
    # The serials of the rows that a fault has damaged. A read of the first kind fails, and misses the second.
    unreadable: frozenset[int] = frozenset()
    lost: frozenset[int] = frozenset()

    @property
    def is_damaged(self) -> bool:
        return bool(self.unreadable or self.lost)

    def copy(self) -> DatabaseFile:
        return replace(self, rows=dict(self.rows))

    def find_removed(self, moment: Moment) -> set[int]:
        return {row.removes for row in self.rows.values() if row.removes and row.serial <= moment.written}

    def list_visible(self, moment: Moment) -> list[Row]:
        """Return a moment's rows and removals, by serial."""
        hidden = self.find_removed(moment) | self.lost
        rows = self.rows.values()
        return [r for r in rows if r.serial <= moment.written and r.until_ms > moment.now_ms and r.serial not in hidden]
