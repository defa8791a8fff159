"""Reads a node's membership from its data directory, without starting the node."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from sidecar.config.settings import LOG_FILE, Settings
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.members import Contacts, Rosters, split_roster
from sidecar.consensus.ports import StoreIdentity
from sidecar.consensus.snapshots import FileSnapshotStore


@contextmanager
def open_log(settings: Settings, *, as_copy: bool) -> Iterator[SqliteLogStore]:
    """Open the log for reading. A copy works while the node runs, and leaves no file of another user in its data."""
    with ExitStack() as stack:
        directory = settings.data_dir
        if as_copy:
            # A serving sidecar never gets here, and should not keep these modules in memory.
            import shutil
            import tempfile

            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-")))
            # The watermark goes first, so that it cannot be ahead of the log.
            for name in ("log.watermark", LOG_FILE, f"{LOG_FILE}-wal"):
                with suppress(FileNotFoundError):
                    shutil.copy(settings.data_dir / name, directory)
        store = SqliteLogStore(directory, _identity(settings), tuple(sorted(settings.peers)), read_only=True)
        yield stack.enter_context(closing(store))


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
