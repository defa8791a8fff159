"""Creates the data directories of a new cluster from a prepared state."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from sidecar.consensus.backup import write_restored_log
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import StoreIdentity
from sidecar.consensus.sealed.database import FOLDER
from sidecar.consensus.snapshots import FileSnapshotStore
from sidecar.dev.state_dir import StateDir
from sidecar.server.restoring import NOTHING


def create_voters(
    folder: StateDir, voters: tuple[str, ...], payload: Sequence[bytes], database: Path | None = None
) -> None:
    """Give each voter the snapshot's payload, and a copy of the closed database that has its sealed rows.

    This leaves what a restore does, without indexing the rows again for each voter.
    """
    for node in voters:
        data_dir = folder.data(node)
        identity = StoreIdentity("bench", node)
        with closing(SqliteLogStore(data_dir, identity, voters)) as store:
            snapshots = FileSnapshotStore(data_dir, identity)
            meta = snapshots.write(NOTHING.index, NOTHING.term, NOTHING.previous_term, payload)
            if database is not None:
                (data_dir / FOLDER).mkdir(mode=0o700)
                shutil.copy(database, data_dir / FOLDER)
                meta = replace(meta, database=int(database.stem))
            write_restored_log(store, meta, payload)
            store.take()()
