"""Reads a backup and creates a new cluster's data directory from it, before the node starts."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from sidecar.config.settings import LOG_FILE, Settings
from sidecar.consensus import backup
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.members import split_roster
from sidecar.consensus.messages import MalformedFrame
from sidecar.consensus.ports import CorruptStore, LogStore, Origin, SnapshotStore, StoreError, StoreIdentity
from sidecar.consensus.snapshots import FORMAT, Header, read_backup
from sidecar.core.commands import Limits, Request, SetLevel
from sidecar.core.coordination.elections import ELECTIONS
from sidecar.core.coordination.leases import LEASES, WAITERS
from sidecar.core.coordination.records import RECORDS
from sidecar.core.coordination.requests import UNARY
from sidecar.core.coordination.restored import Restored
from sidecar.core.jobs.jobs import JOBS
from sidecar.core.jobs.occurrence_table import OCCURRENCES
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.snapshot import SnapshotError, Stored, Table
from sidecar.core.machine import Machine
from sidecar.core.moments import find_moment
from sidecar.duties.vitals import memory_bytes
from sidecar.proposer import MalformedBatch
from sidecar.proposer.proposer import Captured, decode_snapshot
from sidecar.sealed_rows import Row, count_rows
from sidecar.server.sizing import EMPTY_BYTES, MB, MEMORY_FACTOR, Footprint

# The snapshot header for a new cluster that has no history. It makes the cluster's log start with entries 2 and 3.
# Index 1 is avoided because every Raft log starts with the same entry 1 in term 0, even the log of a node that joins
# later.
NOTHING = Header(format=FORMAT, cluster_id="", node_id="", index=3, term=1, previous_term=1, payload_bytes=0)
_TABLES: dict[str, Table[Any]] = {
    "jobs": JOBS,
    "occurrences": OCCURRENCES,
    "live_records": RECORDS,
    "leases": LEASES,
    "waiters": WAITERS,
    "elections": ELECTIONS,
    "requests": UNARY,
}


class BackupError(Exception):
    """The backup file is unusable. The message gives the reason."""


class Backup(NamedTuple):
    """A backup whose snapshot is verified. Reading ``blocks`` to their end verifies its sealed rows."""

    header: Header
    machine: Machine
    blocks: Iterator[list[Row]]


@contextmanager
def open_backup(path: Path, on_progress: Callable[[float], None] = lambda fraction: None) -> Iterator[Backup]:
    """Open a backup file, or standard input for "-". It raises BackupError as soon as it turns out to be unusable."""
    machine = Machine()
    with ExitStack() as stack:
        with _explaining_errors(path):
            file = sys.stdin.buffer if str(path) == "-" else stack.enter_context(path.open("rb"))
            header, payload = read_backup(path, file, lambda header: _check_memory(header, None))
            _, state = split_roster(payload)  # Drop the old membership. The new cluster has its own.
            state = decode_snapshot(state).machine
            _check_memory(header, Stored(state))
            machine.restore(state)
        del payload, state
        moment = find_moment(machine.collect_state())

        def read_blocks() -> Iterator[list[Row]]:
            total = count_rows(moment.totals)
            done = 0
            with _explaining_errors(path):
                for rows in backup.decode_rows(path, file, header, moment):
                    done += len(rows)
                    on_progress(done / max(done, total))
                    yield rows

        yield Backup(header, machine, read_blocks())


def _check_memory(header: Header, stored: Stored | None) -> None:
    """Raise MemoryError if a node with this process's memory could not load the state.

    Without ``stored``, check only that the snapshot can be read, which is needed to count its rows.
    """
    footprint = Footprint(Limits().events_max, has_peers=False)  # All nodes start from it, so none must catch up.
    rows = {kind: stored.count(table) for kind, table in _TABLES.items()} if stored else {}
    size = MEMORY_FACTOR * header.payload_bytes + int(footprint.size_of(rows))
    _, memory = memory_bytes()
    if memory and (size > footprint.usable(memory) if stored else EMPTY_BYTES + header.payload_bytes > memory):
        needed = f"{'' if stored else 'more than '}{-(-(footprint.fixed + size) // MB):,} MB"
        raise MemoryError(f"its state needs {needed} of memory, and this process may use {memory // MB:,} MB")


@contextmanager
def _explaining_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BackupError(f"{path}: {error.strerror or error}") from error
    except CorruptStore as error:
        raise BackupError(f"{path} is not a complete backup: {error.reason}") from error
    except (MemoryError, StoreError, SnapshotError, MalformedBatch, MalformedFrame, msgspec.MsgspecError) as error:
        raise BackupError(f"{path} cannot be used: {error}") from error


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


def restore(settings: Settings, source: Backup, mark: Restored) -> None:
    """Create one node's data directory from a backup. Raise StoreError or BackupError on failure.

    Every node of the new cluster must be restored with the same backup and ``mark``.
    """
    machine = source.machine
    # Use the highest feature level, because a new cluster has no older release to roll back to.
    level = SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor=mark.actor, reason=mark.reason)
    machine.apply(machine.stamp, Request(command=level))
    machine.mark_restored(mark)
    identity = StoreIdentity(settings.cluster_id, settings.node_id)
    state = Captured(machine.capture(), [])
    voters = tuple(sorted(settings.peers))
    backup.create_data_dir(
        settings.data_dir, identity, voters, source.header, state.encode(), state.moment(), source.blocks
    )
