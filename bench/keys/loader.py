"""Loads Tenure's voters in bulk. The real core seals one record for each block of keys, and the others copy its row.

The keys have the default retention of 30 days, and have arrived evenly over 28 days.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from bench.clients import TENANT
from bench.data_dirs import create_voters
from bench.keys.population import BLOCK, key_of, list_blocks, result_of
from sidecar.consensus.ports import Database
from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.core import commands as c
from sidecar.core.coordination.ledger import LINES, SERIAL, UNWRITTEN, Line
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.results import Rejected
from sidecar.core.kernel.snapshot import Captured
from sidecar.core.machine import Machine
from sidecar.dev.state_dir import StateDir
from sidecar.proposer import proposer
from sidecar.sealed_rows import Row, Totals, count_into

SPAN_MS = 28 * 86_400_000
KEYS_PER_GAP = 40  # A page of the key index holds about 70 keys.


class Templates:
    """A core whose clock passes through the 28 days."""

    def __init__(self) -> None:
        self.machine = Machine()
        self._first_wall_ms = int(time.time() * 1000) - SPAN_MS
        self._now_ms = 1
        self._do(c.SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor="bench", reason="bench"))

    def _do(self, command: c.Command) -> Any:
        stamp = c.Stamp(self._now_ms, self._first_wall_ms + self._now_ms)
        result, _ = self.machine.apply(stamp, c.Request(command=command))
        assert not isinstance(result, Rejected), result
        return result

    def seal(self, key: bytes, now_ms: int) -> Row:
        self._now_ms = now_ms
        session = self._do(c.OpenSession(tenant=TENANT, suffix="0123456789abcdef", ttl_ms=10_000)).session
        self._do(c.BeginRecord(tenant=TENANT, key=key.decode(), session=session, keep_long=True))
        self._do(c.CompleteRecord(tenant=TENANT, key=key.decode(), session=session, attempt=1, result=result_of(key)))
        self._do(c.CloseSession(tenant=TENANT, session=session))
        return self.machine.sealed.unwritten[-1].row

    def encode_state(self, totals: Totals, serial: int) -> list[bytes]:
        """Return a snapshot's payload whose ledger has ``totals``. All records have the same sizes."""
        saved = dict(self.machine.collect_state())
        lines = []
        for line in saved[LINES]:
            rows, checksums = totals[line.until_ms]
            sizes = (line.record_bytes // line.rows * rows, line.disk_bytes // line.rows * rows)
            lines.append(Line(line.until_ms, line.tenant, rows, checksums, rows, *sizes))
        saved |= {LINES: lines, UNWRITTEN: [], SERIAL: serial}
        return proposer.Captured(Captured(saved), []).encode()


def age_index(database: Database, prefix: bytes, written: int) -> None:
    """Add a few keys and delete them again, which leaves the gaps of an index that has grown key by key.

    A new index has only full pages, so each new key splits one. That passes once the keys have grown by about 2 %.
    """
    keys = sorted(prefix + key_of(-1 - number) for number in range(written // KEYS_PER_GAP))
    for start in range(0, len(keys), BLOCK):
        block = enumerate(keys[start : start + BLOCK], written + start + 1)
        database.append([Row(serial, key, 1, b"") for serial, key in block])
    while database.discard_after(written):
        pass


async def load_voters(folder: StateDir, voters: tuple[str, ...], count: int) -> None:
    templates = Templates()
    totals: Totals = {}
    written = 0
    with tempfile.TemporaryDirectory(dir=folder.root) as place:
        with closing(SqliteDatabases(Path(place))) as databases:
            database = databases.create()
            for keys in list_blocks(count):
                template = templates.seal(keys[0], SPAN_MS * (written + len(keys)) // count)
                prefix = template.key.removesuffix(keys[0])
                around = template.body.split(keys[0])  # The result contains the key.
                rows = [
                    Row(serial, prefix + key, template.until_ms, key.join(around))
                    for serial, key in enumerate(keys, written + 1)
                ]
                count_into(totals, rows)
                database.append(rows)
                written += len(rows)
                await asyncio.sleep(0)  # A signal can cancel the load here.
            database.complete(written)
            age_index(database, prefix, written)
        create_voters(folder, voters, templates.encode_state(totals, written), database.path)
