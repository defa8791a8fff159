"""Decides whether a node may start with an expired certificate, and so without its peer listener.

Only a voter whose stored membership has no other node may. The settings cannot show that, because they need not list
the members that were added later. For the same reason an empty node must be able to listen (consensus/history.py).
"""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path

from sidecar.config.settings import LOG_FILE, Settings
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.members import Rosters, split_roster
from sidecar.consensus.ports import NOT_A_VOTER_YET, StoreError, StoreIdentity
from sidecar.consensus.snapshots import FileSnapshotStore
from sidecar.server.second_cluster import MARKER
from sidecar.tls.contexts import CertificateError, CertificateExpired

_MUST_LISTEN = "it must first listen for an existing cluster, because its data directory is {}"


def require_single(settings: Settings, expired: CertificateExpired, *, may_be_running: bool = False) -> None:
    """Raise CertificateError unless the node may start. Raise StoreError if its data cannot be read."""
    try:
        try:
            obstacle = _find_obstacle(settings, settings.data_dir)
        except StoreError:
            if not may_be_running:
                raise
            obstacle = _find_obstacle_in_copy(settings)
    except OSError as error:
        raise StoreError(f"{error.filename or settings.data_dir}: {error.strerror or error}") from error
    if obstacle:
        raise CertificateError(f"{expired}. This node needs a valid certificate: {obstacle}") from expired


def _find_obstacle_in_copy(settings: Settings) -> str:
    """Read a copy of the log, because a running node locks the original."""
    # A serving sidecar never gets here, and should not keep these modules in memory.
    import shutil
    import tempfile

    with tempfile.TemporaryDirectory(prefix="tenure-") as copy:
        # The watermark goes first, so that it cannot be ahead of the log.
        for name in ("log.watermark", LOG_FILE, f"{LOG_FILE}-wal"):
            with suppress(FileNotFoundError):
                shutil.copy(settings.data_dir / name, copy)
        return _find_obstacle(settings, Path(copy))


def _find_obstacle(settings: Settings, log_dir: Path) -> str:
    if not (log_dir / LOG_FILE).exists():
        return _MUST_LISTEN.format("empty")
    if (settings.data_dir / MARKER).exists():
        return _MUST_LISTEN.format("that of a second cluster")
    identity = StoreIdentity(settings.cluster_id, settings.node_id)
    with closing(SqliteLogStore(log_dir, identity, tuple(sorted(settings.peers)), read_only=True)) as store:
        if not len(store) or store.amnesiac_term == NOT_A_VOTER_YET:
            return _MUST_LISTEN.format("empty or restored")
        first = None
        covered = 0
        if store.snapshot is not None:
            first, _ = split_roster(FileSnapshotStore(settings.data_dir, identity).read(store.snapshot))
            covered = store.snapshot.index
        rosters = Rosters(settings.peers)
        rosters.load(first, (store.entry(at) for at in range(len(store)) if store.index_at(at) > covered))
        others = rosters.contacts(settings.node_id, max(covered, store.commit_index)).addresses
    return f"its cluster also has {', '.join(sorted(others))}" if others else ""
