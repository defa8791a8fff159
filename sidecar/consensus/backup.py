"""Encodes backup files, and restores them into the data directories of a new cluster.

A backup is a snapshot file (see snapshots.py) whose header also records the release and the time. A snapshot from a
data directory can therefore be used as a backup.

Every node of the new cluster is restored from the same file. A restored node does not vote until all its peers confirm
that, or a leader admits it (bootstrap.py). core/coordination/restored.py describes what the new cluster changes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.node import StateCapture
from sidecar.consensus.ports import NOT_A_VOTER_YET, LogStore, Origin, SnapshotMeta, StoreError, StoreIdentity
from sidecar.consensus.raft import sentinels
from sidecar.consensus.snapshots import (
    FORMAT,
    FileSnapshotStore,
    Header,
    encode_header,
    give_way,
    join_in_blocks,
    new_hash,
)


def encode_backup(
    capture: StateCapture, identity: StoreIdentity, release: str, wall_ms: int, cluster_identity: str = ""
) -> Iterator[bytes]:
    """Encode a backup file as blocks. This is slow for a large state, so run it outside the event loop."""
    payload = capture.state.encode(give_way)
    header = Header(
        format=FORMAT,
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
    pieces = [encode_header(header), *payload]
    digest = new_hash()
    for block in join_in_blocks(pieces):
        digest.update(block)
    return join_in_blocks([*pieces, digest.digest()])


def create_data_dir(
    data_dir: Path, identity: StoreIdentity, voters: tuple[str, ...], begins: Header, payload: Sequence[bytes]
) -> None:
    """Create the data directory of one node of a restored cluster.

    Raise StoreError on failure. A directory that already holds data is not overwritten.
    """
    store = SqliteLogStore(data_dir, identity, voters)
    try:
        if not store.fresh:
            raise StoreError(
                f"{data_dir}: the directory already holds a node's data, and was not changed. What to do: choose an "
                "empty directory, or move this one elsewhere"
            )
        meta = FileSnapshotStore(data_dir, identity).write(begins.index, begins.term, begins.previous_term, payload)
        write_restored_log(store, meta, payload)
        commit = store.take()
        commit()
    finally:
        store.close()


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
