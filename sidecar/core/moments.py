"""Finds the sealed rows that belong to a captured state, for snapshots and backups."""

from __future__ import annotations

from sidecar.core.coordination.ledger import LINES, SERIAL, UNWRITTEN
from sidecar.core.kernel.context import STAMP
from sidecar.core.kernel.snapshot import Saved
from sidecar.sealed_rows import Moment, Totals, add_to


def find_moment(saved: Saved) -> Moment:
    """Return what a captured state needs from the database."""
    now_ms = saved[STAMP].cluster_ms
    totals: Totals = {}
    for line in saved[LINES]:
        add_to(totals, line.until_ms, line.rows, line.checksums)
    for change in reversed(saved[UNWRITTEN]):
        if change.row.until_ms > now_ms:
            sign = 1 if change.row.removes else -1
            add_to(totals, change.row.until_ms, sign, sign * change.checksum)
    return Moment(saved[SERIAL] - len(saved[UNWRITTEN]), now_ms, totals)
