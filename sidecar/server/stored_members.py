"""Reads a node's membership from its data directory, without starting the node."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import TypeVar

from sidecar.config.settings import LOG_FILE, Settings
from sidecar.consensus.files import ForeignStore
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.members import Contacts, Rosters, split_roster
from sidecar.consensus.ports import StoreError, StoreIdentity
from sidecar.consensus.snapshots import FileSnapshotStore

T = TypeVar("T")

COPIES_MAX = 5
# In the order of copying. The watermark goes first, so that it cannot be ahead of the log.
_FILES = ("log.watermark", LOG_FILE, f"{LOG_FILE}-wal")


class BusyStore(StoreError):
    """A running node changed its data during every attempt to read it."""


def read_log(settings: Settings, read: Callable[[SqliteLogStore], T], *, may_be_running: bool) -> T:
    """Open the log for reading, and return what ``read`` finds in it.

    With ``may_be_running``, read a copy. That takes no lock from the node, and leaves no file of another user in its
    data. A write can tear the copy or replace its snapshot, so damage counts only if the files did not change.
    """
    if not may_be_running:
        return _read_directory(settings, settings.data_dir, read)
    for _ in range(COPIES_MAX):
        before = _stat_files(settings.data_dir)
        try:
            return _read_copy(settings, read)
        except ForeignStore:
            raise
        except StoreError:
            if _stat_files(settings.data_dir) == before:
                raise
    raise BusyStore(f"{settings.data_dir}: the running node keeps changing it. What to do: run this check again")


def _stat_files(directory: Path) -> list[tuple[int, int, bytes]]:
    """Return each file's time, size and header. The headers count writes and checkpoints where times are coarse."""
    found = []
    for name in _FILES:
        with suppress(FileNotFoundError), (directory / name).open("rb") as file:
            stat = os.fstat(file.fileno())
            found.append((stat.st_mtime_ns, stat.st_size, file.read(100)))
    return found


def _read_copy(settings: Settings, read: Callable[[SqliteLogStore], T]) -> T:
    # A serving sidecar never gets here, and should not keep these modules in memory.
    import shutil
    import tempfile

    with tempfile.TemporaryDirectory(prefix="tenure-") as directory:
        for name in _FILES:
            with suppress(FileNotFoundError):
                shutil.copy(settings.data_dir / name, directory)
        return _read_directory(settings, Path(directory), read)


def _read_directory(settings: Settings, directory: Path, read: Callable[[SqliteLogStore], T]) -> T:
    store = SqliteLogStore(directory, _identity(settings), tuple(sorted(settings.peers)), read_only=True)
    with closing(store):
        return read(store)


def read_contacts(settings: Settings, store: SqliteLogStore) -> Contacts:
    first = None
    covered = 0
    if store.snapshot is not None:
        first, _ = split_roster(FileSnapshotStore(settings.data_dir, _identity(settings)).read(store.snapshot))
        covered = store.snapshot.index
    rosters = Rosters(settings.peers)
    rosters.load(first, (store.entry(at) for at in range(len(store)) if store.index_at(at) > covered))
    return rosters.contacts(settings.node_id, max(covered, store.commit_index))


def _identity(settings: Settings) -> StoreIdentity:
    return StoreIdentity(settings.cluster_id, settings.node_id)
