"""Loads Tenure's voters in bulk. The real core seals one *template* for each block of rows, and the others copy it.

The keys have the default retention of 30 days, and have arrived evenly over 27 days. Finished events can follow in the
28th (bench/events/history.py).
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain
from operator import add
from pathlib import Path
from typing import Any

from bench.clients import TENANT
from bench.data_dirs import create_voters
from bench.keys.population import BLOCK, key_of, list_blocks, result_of
from sidecar.consensus.ports import Database
from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.core import commands as c
from sidecar.core.coordination.ledger import LINES, SERIAL, UNWRITTEN, Line
from sidecar.core.coordination.sealed_records import decode_record, record_sizes
from sidecar.core.jobs.bundles import history_sizes
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.results import Rejected
from sidecar.core.kernel.snapshot import Captured
from sidecar.core.machine import Machine
from sidecar.dev.state_dir import StateDir
from sidecar.proposer import proposer
from sidecar.sealed_rows import Row, Totals, count_into

DAY_MS = 86_400_000
KEYS_MS = 27 * DAY_MS
KEYS_PER_GAP = 40  # A page of the key index holds about 70 keys.

Copy = Sequence[tuple[bytes, bytes]]  # a key and a body for each row of a template


class Templates:
    """A core whose clock passes through the 28 days, and the ledger of the copies."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.now_ms = 1
        self.written = 0
        self._first_wall_ms = int(time.time() * 1000) - KEYS_MS - DAY_MS
        self._taken = 0
        self._totals: Totals = {}
        self._sizes: dict[int, tuple[int, ...]] = defaultdict(lambda: (0, 0, 0, 0))
        self.do(c.SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor="bench", reason="bench"))

    def do(self, command: c.Command) -> Any:
        stamp = c.Stamp(self.now_ms, self._first_wall_ms + self.now_ms)
        result, _ = self.machine.apply(stamp, c.Request(command=command))
        assert not isinstance(result, Rejected), result
        return result

    def take(self) -> list[Row]:
        """Return the rows that the core has sealed since the last call."""
        rows = [change.row for change in self.machine.sealed.unwritten][self._taken :]
        assert not any(row.removes for row in rows)
        self._taken += len(rows)
        return rows

    def multiply(self, template: Sequence[Row], copies: Iterable[Copy]) -> list[Row]:
        """Return the rows of a template's copies, and count them. All copies must have the same sizes."""
        pairs = (pair for copy in copies for pair in zip(template, copy, strict=True))
        rows = [
            Row(serial, key, row.until_ms, body, row.is_flagged)
            for serial, (row, (key, body)) in enumerate(pairs, self.written + 1)
        ]
        self.written += len(rows)
        count_into(self._totals, rows)
        for row in rows[: len(template)]:
            is_record = row.key.startswith(b"r")
            sizes = record_sizes(decode_record(row)) if is_record else history_sizes(row.key, row.until_ms, row.body)
            growths = (size * len(rows) // len(template) for size in sizes)
            self._sizes[row.until_ms] = tuple(map(add, self._sizes[row.until_ms], growths))
        return rows

    def encode_state(self) -> list[bytes]:
        """Return a snapshot's payload whose ledger has the copies."""
        lines = [Line(until_ms, TENANT, *total, *self._sizes[until_ms]) for until_ms, total in self._totals.items()]
        saved = dict(self.machine.collect_state()) | {LINES: lines, UNWRITTEN: [], SERIAL: self.written}
        return proposer.Captured(Captured(saved), []).encode()


def copy_keys(templates: Templates, count: int) -> Iterator[list[Row]]:
    done = 0
    for keys in list_blocks(count):
        done += len(keys)
        templates.now_ms = KEYS_MS * done // count
        session = templates.do(c.OpenSession(tenant=TENANT, suffix="0123456789abcdef", ttl_ms=10_000)).session
        record: dict[str, Any] = {"tenant": TENANT, "key": keys[0].decode(), "session": session}
        templates.do(c.BeginRecord(**record, keep_long=True))
        templates.do(c.CompleteRecord(**record, attempt=1, result=result_of(keys[0])))
        templates.do(c.CloseSession(tenant=TENANT, session=session))
        (row,) = templates.take()
        prefix = row.key.removesuffix(keys[0])
        around = row.body.split(keys[0])  # The result contains the key.
        yield templates.multiply([row], (((prefix + key, key.join(around)),) for key in keys))


def age_index(database: Database, count: int, written: int) -> None:
    """Add a few keys and delete them again, which leaves the gaps of an index that has grown key by key.

    A new index has only full pages, so each new key splits one. That passes once the keys have grown by about 2 %.
    """
    prefix = f"r{TENANT}\0".encode()
    keys = sorted(prefix + key_of(-1 - number) for number in range(count // KEYS_PER_GAP))
    for start in range(0, len(keys), BLOCK):
        block = enumerate(keys[start : start + BLOCK], written + start + 1)
        database.append([Row(serial, key, 1, b"") for serial, key in block])
    while database.discard_after(written):
        pass


async def load_voters(
    folder: StateDir, voters: tuple[str, ...], count: int, copy_more: Callable[[Templates], Iterable[list[Row]]]
) -> None:
    templates = Templates()
    with tempfile.TemporaryDirectory(dir=folder.root) as place:
        with closing(SqliteDatabases(Path(place))) as databases:
            database = databases.create()
            for rows in chain(copy_keys(templates, count), copy_more(templates)):
                database.append(rows)
                await asyncio.sleep(0)  # A signal can cancel the load here.
            database.complete(templates.written)
            age_index(database, count, templates.written)
        create_voters(folder, voters, templates.encode_state(), database.path)
