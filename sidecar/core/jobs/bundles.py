"""The sealed rows (sealed_rows.py) of finished work. sealing.py has the rules.

Rows, by the first letter of their keys
  * ``o``: the *bundle* of a group, in chunks. A *group* is all that has one ``ProgressKey``: the occurrences, and
    whatever any part keeps for them. The group's records are rows of their own, which the bundle names.
  * ``j``, ``t``: an occurrence's ``Brief``, among those of its job and of its tenant, latest due time first.
  * ``e``: the same, on its job's *shelf*, by its end. A shelf has the occurrences that leave the history by one rule.
  * ``u``: the same, under the id of each of its runs.
  * ``s``: the key of an effect with job scope, under its name (runs/sealed_scopes.py).

Checksums are replicated, so these encodings are frozen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import IntEnum, unique
from typing import Any, ClassVar, TypeVar

import msgspec

from sidecar.core.coordination.ledger import Sizes
from sidecar.core.coordination.record_rows import ProgressKey, disk_size_of
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, Origin
from sidecar.core.kernel.levels import omit_added_defaults
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.sealed_view import Span
from sidecar.core.kernel.snapshot import Saved, Table
from sidecar.sealed_rows import FOREVER_MS, Row, pack

CHUNK_BYTES = 512 << 10
_ROW_BYTES = 64  # on disk, beside its key and body
_END = b"\xff" * 9

T = TypeVar("T")
Position = tuple[int, int]  # due time and sequence
GetRow = Callable[[bytes], Row | None]


@unique
class Kept(IntEnum):
    """The reason for which the history has an occurrence."""

    COUNTED = 0  # it is within its job's ``history_count``
    SURPLUS = 1  # its caller may still collect the result
    PAYLOAD = 2  # it has the only copy of a payload
    UNDONE = 3  # the same, for a trigger that needs attention


Shelf = tuple[OccurrenceState, Kept]


def shelf_of(row: Occurrence) -> Shelf:
    if row.has_undone_payload:
        return row.state, Kept.UNDONE if row.is_undone_trigger else Kept.PAYLOAD
    return row.state, Kept.SURPLUS if row.surplus else Kept.COUNTED


class Brief(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The facts by which listings and summaries choose a sealed occurrence. Most have the names of ``Occurrence``."""

    held: ClassVar[bool] = False
    count: ClassVar[int] = 1
    first_due_ms: ClassVar[int] = 0

    tenant: str
    job: str
    due_ms: int
    sequence: int
    origin: Origin
    state: OccurrenceState
    ended_ms: int
    ended_wall_ms: int
    expires_ms: int
    key_words: bytes
    group: str
    is_plain_success: bool
    is_rejected: bool
    notices: tuple[int, ...]  # of its calls
    size_bytes: int  # of its bundle


SHARED_FIELDS = Brief.__struct_fields__[: Brief.__struct_fields__.index("is_rejected")]


class SealedHistory(msgspec.Struct, frozen=True, array_like=True):
    """The summary of a job's sealed occurrences. Its positions stay when their occurrences leave."""

    tenant: str
    job: str
    counts: tuple[tuple[Shelf, int], ...] = ()  # sorted, and none is 0
    newest: Position = (0, 0)
    last_scheduled_ms: int = 0
    last_success: Position = (0, 0)
    last_failure: Position = (0, 0)  # failed, missed or unknown
    is_last_failure_resolved: bool = False
    keys_until_ms: int = 0  # until when the job has sealed keys whose occurrences have left the history

    def count(self, shelf: Shelf) -> int:
        return dict(self.counts).get(shelf, 0)


class Bundle(msgspec.Struct, frozen=True, array_like=True):
    effects: list[tuple[str, int]]  # the keys of the records, each with its end
    path_holds: list[str]
    trigger_key: str
    scoped: list[str]  # the effects with job scope
    tables: dict[int, msgspec.Raw]  # the rows of each table, by its place

    def rows(self, table: Table[T]) -> list[T]:
        found = self.tables.get(table.place)
        return [] if found is None else msgspec.msgpack.decode(found, type=table.rows)

    def list_records(self) -> list[str]:
        return [*(key for key, _ in self.effects), *self.path_holds, *filter(None, [self.trigger_key])]


def history_sizes(key: bytes, until_ms: int, body: bytes) -> Sizes:
    """Return the sizes of a row that is no record. One with an end belongs to records, and never goes early."""
    disk_bytes = disk_size_of(len(key), _ROW_BYTES + len(key) + len(body))
    return 0, 0, disk_bytes, disk_bytes if until_ms == FOREVER_MS else 0


def pack_tables(saved: Saved) -> dict[int, msgspec.Raw]:
    tables: Any = saved
    return {table.place: msgspec.Raw(pack(omit_added_defaults(rows))) for table, rows in tables.items() if rows}


read_brief = msgspec.msgpack.Decoder(Brief).decode
_read_bundle = msgspec.msgpack.Decoder(Bundle).decode

# ---- keys ------------------------------------------------------------------------------------------------------------


def _start(kind: str, *names: str) -> bytes:
    return "".join((kind, *(f"{name}\0" for name in names))).encode(errors="surrogatepass")


def _rising(*numbers: int) -> bytes:
    return b"".join((number % (1 << 64)).to_bytes(8) for number in numbers)


def _falling(*numbers: int) -> bytes:
    return _rising(*(~number for number in numbers))


def bundle_key(group: ProgressKey, chunk: int = 0) -> bytes:
    tenant, job, due_ms, sequence = group
    return _start("o", tenant, job) + _rising(due_ms, sequence, chunk)


def run_key(tenant: str, run: str) -> bytes:
    return _start("u", tenant, run)


def scope_key(tenant: str, job: str, end: str) -> bytes:
    return _start("s", tenant, job, end)


def list_index_keys(row: Occurrence) -> list[bytes]:
    position = _falling(row.due_ms, row.sequence)
    return [
        _start("j", row.tenant, row.job) + position,
        _start("t", row.tenant) + position + row.job.encode(),
        *([_start("g", row.tenant, row.job, row.group) + position] if row.group else []),
        shelf_span((row.tenant, row.job), shelf_of(row)).start + _rising(row.ended_ms, row.due_ms, row.sequence),
        *(run_key(row.tenant, run) for run in dict.fromkeys(entry.run for entry in row.steps) if run),
    ]


def bundle_span(job: Key) -> Span:
    start = _start("o", *job)
    return Span(start, start + _END)


def group_in(key: bytes, job: Key) -> ProgressKey:
    """Return the group of a key in ``bundle_span``."""
    return (*job, int.from_bytes(key[-24:-16]), int.from_bytes(key[-16:-8]))


def shelf_span(job: Key, shelf: Shelf) -> Span:
    start = _start("e", *job) + bytes(shelf)
    return Span(start, start + _END)


def due_span(
    tenant: str, job: str, latest: Position | None, since_ms: int, *, notable: bool, trigger_group: str = ""
) -> Span:
    """Return the span of a job's briefs, or with "" of a tenant's, from ``latest`` back to the due time given."""
    start = _start("j", tenant, job) if job else _start("t", tenant)
    if trigger_group:
        start = _start("g", tenant, job, trigger_group)
    stop = start + _falling(max(0, since_ms), 0) + _END
    if latest is None:
        return Span(start, stop, notable)
    return Span(start + _falling(*latest) if min(latest) >= 0 else stop, stop, notable)


# ---- bundles ---------------------------------------------------------------------------------------------------------


def split(bundle: Bundle) -> list[bytes]:
    """Return the bodies of a bundle's rows. The first starts with their number."""
    packed = pack(bundle)
    first, *others = (packed[start : start + CHUNK_BYTES] for start in range(0, len(packed), CHUNK_BYTES))
    return [_rising(1 + len(others)) + first, *others]


def find_chunks(group: ProgressKey, get: GetRow) -> list[Row]:
    """Return the rows of a group's bundle, or none unless ``get`` has them all."""
    first = get(bundle_key(group))
    if first is None:
        return []
    others = [get(bundle_key(group, chunk)) for chunk in range(1, int.from_bytes(first.body[:8]))]
    return [] if None in others else [first, *filter(None, others)]


def join(chunks: list[Row]) -> Bundle:
    return _read_bundle(memoryview(b"".join(chunk.body for chunk in chunks))[8:])


def groups_at(tenant: str, job: str, due_ms: int, sequence: int) -> Iterator[ProgressKey]:
    """Yield the groups that may have an occurrence. One with a sequence is a trigger or a backfill."""
    if sequence:
        yield tenant, job, due_ms, sequence
    yield tenant, job, due_ms, 0
