"""Reads a backup and creates a new cluster's data directory from it, before the node starts."""

from __future__ import annotations

import sys
from contextlib import closing
from pathlib import Path

import msgspec

from sidecar.config.settings import LOG_FILE, Settings
from sidecar.consensus import backup
from sidecar.consensus.files import CorruptStore
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.members import split_roster
from sidecar.consensus.messages import MalformedFrame
from sidecar.consensus.ports import LogStore, Origin, SnapshotStore, StoreError, StoreIdentity
from sidecar.consensus.snapshots import FORMAT, Header, decode_backup
from sidecar.core.commands import Request, SetLevel
from sidecar.core.coordination.restored import Restored
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.snapshot import SnapshotError
from sidecar.core.machine import Machine
from sidecar.proposer import MalformedBatch
from sidecar.proposer.proposer import Captured, decode_snapshot

# The snapshot header for a new cluster that has no history. It makes the cluster's log start with entries 2 and 3.
# Index 1 is avoided because every Raft log starts with the same entry 1 in term 0, even the log of a node that joins
# later.
NOTHING = Header(format=FORMAT, cluster_id="", node_id="", index=3, term=1, previous_term=1, payload_bytes=0)


class BackupError(Exception):
    """The backup file is unusable. The message gives the reason."""


def read(path: Path) -> tuple[Header, Machine]:
    """Read and verify a whole backup file, or standard input for "-". Raise BackupError if it is unusable."""
    machine = Machine()
    try:
        header, payload = decode_backup(path, sys.stdin.buffer.read() if str(path) == "-" else path.read_bytes())
        _, state = split_roster(payload)  # Drop the old membership. The new cluster has its own.
        machine.restore(decode_snapshot(state).machine)
    except OSError as error:
        raise BackupError(f"{path}: {error.strerror or error}") from error
    except CorruptStore as error:
        raise BackupError(f"{path} is not a complete backup: {error.reason}") from error
    except (StoreError, SnapshotError, MalformedBatch, MalformedFrame, msgspec.MsgspecError) as error:
        raise BackupError(f"{path} cannot be used: {error}") from error
    return header, machine


def has_data(settings: Settings) -> bool:
    """Return True if the data directory already holds this node's data. May raise StoreError."""
    if not (settings.data_dir / LOG_FILE).exists():
        return False
    with closing(SqliteLogStore(settings.data_dir, StoreIdentity(settings.cluster_id, settings.node_id))) as store:
        return not store.fresh


def mark_older_restore(store: LogStore, snapshots: SnapshotStore) -> None:
    """Mark the log store as restored if release 0.2.0 has created it from a backup, and it is still unused.

    A node with this mark does not vote until it is admitted. Release 0.2.0 marked only the state inside the snapshot,
    so this function has to load that state. May raise StoreError.
    """
    meta = store.snapshot
    if meta is None:
        return  # A restored store always has a snapshot.
    is_marked = store.origin is not None or store.amnesiac_term is not None
    if is_marked or store.vote is not None:
        return
    has_changed_since_snapshot = (store.entry(-1).index, store.term) != (meta.index, meta.term)
    if has_changed_since_snapshot:
        return
    machine = Machine()
    _, state = split_roster(snapshots.read(meta))
    machine.restore(decode_snapshot(state).machine)
    if machine.is_marked_restored():
        backup.mark_restored(store, Origin(meta.index, meta.term, checksum=""))


def describe_review(machine: Machine) -> str:
    """Return what to do before the fleet is resumed, for the reason of its pause."""
    review = "review 'tenure job held', then resume"
    if all(row.checkpoint is None for row in machine.elections()):
        return review
    # Every tenant reads this, so it names no election. The status shows only its start.
    return (
        "leaders repeat work from old checkpoints, unless you stop them now and advance those "
        f"(docs/operate/runbook-sidecars.md#review-restored-work); {review}"
    )


def restore(settings: Settings, header: Header, machine: Machine, mark: Restored) -> None:
    """Create one node's data directory from a backup. Raise StoreError on failure.

    Every node of the new cluster must be restored with the same ``header``, ``machine`` and ``mark``.
    """
    # Use the highest feature level, because a new cluster has no older release to roll back to.
    level = SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor=mark.actor, reason=mark.reason)
    machine.apply(machine.stamp, Request(command=level))
    machine.mark_restored(mark)
    identity = StoreIdentity(settings.cluster_id, settings.node_id)
    state = Captured(machine.capture(), []).encode()
    backup.create_data_dir(settings.data_dir, identity, tuple(sorted(settings.peers)), header, state)
