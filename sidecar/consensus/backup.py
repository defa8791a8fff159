"""Encodes backup files, and restores them into the data directories of a new cluster.

A backup is a snapshot file (see snapshots.py) whose header also records the release and the time. The snapshot's sealed
rows follow it in blocks: a length, and a MessagePack array. The snapshot's ledger has their checksums. A snapshot from
a data directory can be used as a backup too, together with the database there.

Every node of the new cluster is restored from the same file. A restored node does not vote until all its peers confirm
that, or a leader admits it (bootstrap.py). core/coordination/restored.py describes what the new cluster changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

import msgspec
from msgspec.structs import replace

from sidecar.consensus.files import corruption_error
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.node import StateCapture
from sidecar.consensus.ports import (
    NOT_A_VOTER_YET,
    CorruptStore,
    Database,
    LogStore,
    Origin,
    SnapshotMeta,
    StoreError,
    StoreIdentity,
)
from sidecar.consensus.raft import sentinels
from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.consensus.sealed.scrub import walk_index, walk_rows
from sidecar.consensus.snapshots import (
    FORMAT,
    FORMAT_WITH_ROWS,
    FileSnapshotStore,
    Header,
    encode_header,
    give_way,
    join_in_blocks,
    new_hash,
)
from sidecar.sealed_rows import Moment, Row, Totals, count_into, count_rows, pack

_LENGTH_BYTES = 4
_BLOCK_BYTES_MAX = 16 << 20


def encode_backup(
    capture: StateCapture,
    database: Database | None,
    identity: StoreIdentity,
    release: str,
    wall_ms: int,
    cluster_identity: str = "",
) -> Iterator[tuple[bytes, float]]:
    """Yield the blocks of a backup file, each with the fraction that is then done. Any step can be slow.

    Raise StoreError if the database is damaged, at the latest after the last block.
    """
    payload = capture.state.encode(give_way)
    moment = capture.state.moment()
    header = Header(
        format=FORMAT_WITH_ROWS if moment.written else FORMAT,
        cluster_id=identity.cluster_id,
        node_id=identity.node_id,
        index=capture.index,
        term=capture.term,
        previous_term=capture.previous_term,
        payload_bytes=sum(map(len, payload)),
        release=release,
        wall_ms=wall_ms,
        cluster_identity=cluster_identity,
    )
    digest = new_hash()
    for block in join_in_blocks([encode_header(header), *payload]):
        digest.update(block)
        yield block, 0.0
    yield digest.digest(), 0.0
    del payload, capture  # The rows take long, and need neither.

    total = count_rows(moment.totals)
    done = 0
    for rows in filter(None, walk_rows(database, moment) if database else ()):
        done += len(rows)
        block = pack(rows)
        yield len(block).to_bytes(_LENGTH_BYTES) + block, done / max(done, total)


def decode_rows(path: Path, file: BinaryIO, header: Header, moment: Moment) -> Iterator[list[Row]]:
    """Yield the rows that follow a backup's snapshot. Raise StoreError at the end, unless they fit its ledger."""
    if header.format == FORMAT and moment.totals:
        yield from _read_rows_beside(path, moment)
        return
    totals: Totals = {}
    serial = 0
    while prefix := file.read(_LENGTH_BYTES):
        try:
            rows = msgspec.msgpack.decode(file.read(min(int.from_bytes(prefix), _BLOCK_BYTES_MAX)), type=list[Row])
        except msgspec.MsgspecError:
            rows = []
        if not rows or not serial < rows[0].serial <= rows[-1].serial <= moment.written:
            raise corruption_error(path, f"it is cut off or damaged after {count_rows(totals)} stored keys")
        serial = rows[-1].serial
        count_into(totals, rows)
        yield rows
    if totals != moment.totals:
        missing = count_rows(moment.totals) - count_rows(totals)
        raise corruption_error(path, f"it lacks {missing} stored keys" if missing > 0 else "a key's checksum is wrong")


def _read_rows_beside(snapshot: Path, moment: Moment) -> Iterator[list[Row]]:
    with closing(SqliteDatabases(snapshot.absolute().parent.parent)) as databases:
        for number in databases.list_numbers():
            database = databases.get(number)
            try:
                database.check(moment)
            except CorruptStore:
                continue
            yield from filter(None, walk_rows(database, moment))
            return
    raise corruption_error(snapshot, "it is a snapshot, and no database in its data directory has its stored keys")


def create_data_dir(
    data_dir: Path,
    identity: StoreIdentity,
    voters: tuple[str, ...],
    begins: Header,
    payload: Sequence[bytes],
    moment: Moment,
    blocks: Iterable[Sequence[Row]],
) -> None:
    """Create the data directory of one node of a restored cluster. ``blocks`` has the sealed rows of ``moment``.

    Raise StoreError on failure. A directory that already holds data is not overwritten.
    """
    with closing(SqliteLogStore(data_dir, identity, voters)) as store:
        if not store.fresh:
            raise StoreError(
                f"{data_dir}: the directory already holds a node's data, and was not changed. What to do: choose an "
                "empty directory, or move this one elsewhere"
            )
        database = _restore_rows(data_dir, moment, blocks)
        meta = FileSnapshotStore(data_dir, identity).write(begins.index, begins.term, begins.previous_term, payload)
        write_restored_log(store, replace(meta, database=database), payload)
        commit = store.take()
        commit()


def _restore_rows(data_dir: Path, moment: Moment, blocks: Iterable[Sequence[Row]]) -> int:
    """Fill and check a new database. Return its number, or 0 if the state needs none."""
    with closing(SqliteDatabases(data_dir)) as databases:
        databases.delete_unused()  # of a restore that was interrupted
        database = databases.create() if moment.written else None
        try:
            for rows in blocks:
                assert database is not None
                database.append(rows)
            if database is None:
                return 0
            database.complete(moment.written)
            for _ in walk_index(database, moment):
                pass
        except BaseException:
            if database is not None:
                database.delete()
            raise
        return database.number


def write_restored_log(store: LogStore, meta: SnapshotMeta, payload: Sequence[bytes]) -> None:
    """Queue the writes that start an empty log at the restored snapshot, which holds ``payload``."""
    # The snapshot's own checksum cannot be compared between nodes, because its header names the node.
    digest = new_hash(f"{meta.index} {meta.term} {meta.previous_term} ".encode())
    for piece in payload:
        digest.update(piece)
    mark_restored(store, Origin(meta.index, meta.term, digest.hexdigest()))
    store.set_snapshot(meta)
    store.reset(sentinels(meta))
    store.set_term(meta.term, None)
    store.set_commit_index(meta.index)


def mark_restored(store: LogStore, origin: Origin) -> None:
    """Record that the store was restored, and that its node must not vote yet."""
    store.set_amnesiac_term(NOT_A_VOTER_YET)
    store.set_origin(origin)
