"""Seals the effects with job scope (job_scope.py), and brings one back when another occurrence may need it.

Rules
  * Such a record is sealed while its occurrence is (sealing.py), unless it is lent, or shares its scope or its *name*
    with another record. A further row leads from that name to the record.
  * A name is a scope with only the start of the job's name. So a record's key reveals it, whatever the state is, and a
    node can fetch the row before it applies a command.
  * A command that names an effect first recalls the record of that name. So scope_index.py has all that a rule needs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from sidecar.core.coordination.ledger import Ledger
from sidecar.core.coordination.record_rows import ProgressKey, Record
from sidecar.core.coordination.sealed_records import end_of, row_key
from sidecar.core.jobs.bundles import GetRow, history_sizes, scope_key
from sidecar.core.jobs.job_records import JobRecords, can_seal_alone
from sidecar.core.jobs.occurrence_rows import key_name
from sidecar.core.jobs.runs.scope_index import ScopeIndex, ScopeKey
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import unindex
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.snapshot import Saved, Value
from sidecar.sealed_rows import Row

# What lies between a job's name and the end of an effect's key: today, and in release 0.1.0 for each origin.
_MIDDLES = [re.compile(f"(?=({each})[-/])") for each in (r"-\d+-[0-9a-f]{24}", r"/\d+", r"/\d+/\d+")]

FIRST_ROW = Value(27, int, 0, since=Feature.SEALED_ROWS)  # its serial. Until then, no command needs such a read.


def list_names(tenant: str, key: str) -> Iterator[bytes]:
    """Yield each name that an effect with this key could have."""
    for middle in _MIDDLES if key.startswith("job/") else _MIDDLES[:1]:
        for found in middle.finditer(key):
            yield _name_of((tenant, key[: found.start()].removeprefix("job/"), key[found.end(1) + 1 :]))


def _name_of(scope: ScopeKey) -> bytes:
    tenant, job, end = scope
    return scope_key(tenant, key_name(job), end)


class SealedScopes(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._ledger = context.part(Ledger)
        self._records = context.part(JobRecords)
        self._index = context.part(ScopeIndex)
        self.first_row = context.stored.value(FIRST_ROW)
        self._by_name: dict[bytes, dict[str, str]] = {}  # the key and the tenant of each such record in memory
        self._changed: dict[bytes, None] = {}  # in this apply
        for record in self._records.table.values():
            self.on_record_stored(record)
        self._changed.clear()
        self._records.followers.append(self)

    def collect_state(self) -> Saved:
        return {FIRST_ROW: self.first_row}

    def name_of(self, group: ProgressKey, key: str) -> bytes:
        return _name_of(self._index.scope_of(group, key))

    # ---- following the records -------------------------------------------------------------------------------------

    def on_record_stored(self, record: Record) -> None:
        if record.effect is not None and record.has_job_scope:
            name = self.name_of(record.effect.occurrence, record.key)
            self._by_name.setdefault(name, {})[record.key] = record.tenant
            self._changed[name] = None

    def on_record_removed(self, record: Record) -> None:
        if record.effect is not None and record.has_job_scope:
            name = self.name_of(record.effect.occurrence, record.key)
            unindex(self._by_name, name, record.key)
            self._changed[name] = None

    # ---- sealing and recalling -------------------------------------------------------------------------------------

    def seal_unused(self) -> None:
        """Seal the records that this apply has left without a reason to stay."""
        if not (self._changed or self._index.released):
            return
        for name in sorted({*self._changed, *map(_name_of, self._index.released)}):
            if len(keys := self._by_name.get(name, {})) == 1:
                ((key, tenant),) = keys.items()
                record = self._records.table[tenant, key]
                if record.bundled and can_seal_alone(record, self._context.now_ms) and self._index.is_unused(record):
                    self._seal(name, record)
        self._changed.clear()
        self._index.released.clear()

    def _seal(self, name: bytes, record: Record) -> None:
        self._records.seal(record)
        until_ms, body = end_of(record), record.key.encode()
        self._ledger.seal(record.tenant, name, until_ms, body, history_sizes(name, until_ms, body), is_flagged=False)
        self.first_row = self.first_row or self._ledger.rows.serial

    def read(self, tenant: str, name: bytes, get: GetRow) -> Row | None:
        """Return the row of a name, and call ``get`` for its record's row too."""
        rows = self._ledger.rows
        row = get(name) if 0 < self.first_row <= rows.written or name in rows.latest else None
        if row is not None and (key := row_key(tenant, row.body.decode())):
            get(key)
        return row

    def recall(self, tenant: str, name: bytes) -> None:
        if row := self.read(tenant, name, self._ledger.get):
            self._ledger.remove(tenant, row, history_sizes(name, row.until_ms, row.body))
            self._records.recall(tenant, row.body.decode())
