"""File helpers for the log and snapshot stores: the directory lock, durable writes, disk space and error messages."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

from sidecar.consensus.ports import CorruptStore, StoreError, StoreIdentity
from sidecar.host.lock_files import record_owner

UNFINISHED = ".part"
# A node rejects new work when its disk has less free space than this. The remaining space lets the node shut down
# cleanly.
DISK_RESERVE_BYTES = 256 << 20


class DiskSpace(msgspec.Struct, frozen=True):
    """Space on the data directory's file system. ``low`` is True if the free space is below the reserve."""

    free_bytes: int
    total_bytes: int
    low: bool


def disk_space(folder: Path, reserve_bytes: int = DISK_RESERVE_BYTES) -> DiskSpace:
    """Return the free and total space of the file system of ``folder``. Raise StoreError if it cannot be read."""
    try:
        facts = os.statvfs(folder)
    except OSError as error:
        raise StoreError(f"{folder}: cannot read the free disk space: {error.strerror}") from error
    free_bytes = facts.f_bavail * facts.f_frsize
    return DiskSpace(free_bytes, facts.f_blocks * facts.f_frsize, free_bytes < reserve_bytes)


def measure_files(data_dir: Path, patterns: Iterable[str] = ("log.*", "snapshots/*", "sealed/*")) -> int:
    """Return the size of a node's files, including unfinished and obsolete ones."""
    total_bytes = 0
    for pattern in patterns:
        for path in data_dir.glob(pattern):
            with suppress(OSError):  # Another thread may have renamed or deleted the file.
                total_bytes += path.stat().st_size
    return total_bytes


def sync_folder(folder: Path) -> None:
    """Sync a directory, so that file creations, renames and deletions in it are durable."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def prepare_folder(folder: Path) -> None:
    """Durably create a directory with mode 0700, and its parents. An existing directory keeps its permissions."""
    if not folder.is_dir():
        folder.parent.mkdir(parents=True, exist_ok=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        sync_folder(folder.parent)


def lock_folder(folder: Path) -> int:
    """Lock a data directory and return the lock's file descriptor. Raise StoreError if it is already locked.

    This uses flock, because fcntl record locks do not exclude a second store in the same process, and are released when
    any descriptor of the file is closed.
    """
    prepare_folder(folder)
    descriptor = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        owner = os.pread(descriptor, 20, 0).decode("ascii", "replace").strip() or "unknown"
        os.close(descriptor)
        raise LockedStore(
            f"{folder}: in use by another process (process id {owner}). What to do: stop that process, or give this "
            "node its own data directory",
            owner,
        ) from None
    except OSError:
        os.close(descriptor)
        raise
    record_owner(descriptor)
    return descriptor


def write_all(descriptor: int, data: bytes, offset: int | None = None) -> None:
    """Write all of ``data`` at ``offset`` or at the current position, continuing after short writes."""
    view = memoryview(data)
    done = 0
    while done < len(view):
        rest = view[done:]
        done += os.write(descriptor, rest) if offset is None else os.pwrite(descriptor, rest, offset + done)


def write_new(path: Path, content: bytes) -> None:
    """Write and sync a file with mode 0600. An existing file is deleted first, so this is not atomic."""
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        write_all(descriptor, content)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def new_file(path: Path) -> Iterator[BinaryIO]:
    """Create a file with mode 0600 that appears under ``path`` only once it is complete and durable.

    Raise FileExistsError if ``path`` already exists.
    """
    # A fixed name could be that of another writer's draft.
    draft = path.with_name(f"{path.name}.{os.urandom(4).hex()}{UNFINISHED}")
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with open(descriptor, "wb") as stream:
            yield stream
            stream.flush()
            os.fsync(stream.fileno())
        # Check and rename in two steps. ``os.link`` would do both atomically, but many network file systems do not
        # support it.
        if os.path.lexists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
        os.rename(draft, path)
        sync_folder(path.parent)
    finally:
        draft.unlink(missing_ok=True)


# ---- error messages --------------------------------------------------------------------------------------------------


class LockedStore(StoreError):
    def __init__(self, message: str, process_id: str) -> None:
        super().__init__(message)
        self.process_id = process_id


class ForeignStore(StoreError):
    """An intact store that does not fit the settings. ``identity`` is set if it has other ids."""

    def __init__(self, message: str, owner: str, identity: StoreIdentity | None = None) -> None:
        super().__init__(message)
        self.owner = owner
        self.identity = identity


def corruption_error(path: Path, reason: str) -> CorruptStore:
    """Return the error for a damaged file. All such errors give the same recovery instructions."""
    message = (
        f"{path}: the store is corrupt ({reason}). It was not changed. What to do: check the disk. If this is the only "
        "voter, move its data directory elsewhere and run 'tenure backup restore' with the newest backup: see "
        "docs/operate/runbook-sidecars.md#restore-a-backup. If a majority of the cluster is running without this node, "
        "start it with an empty directory and without bootstrap instead; it then copies all data from the other nodes"
    )
    return CorruptStore(message, reason)


def wrong_owner_error(path: Path, found: StoreIdentity, expected: StoreIdentity) -> StoreError:
    """Return the error for an intact file that belongs to another node or cluster."""
    owner = f"node {found.node_id!r} of cluster {found.cluster_id!r}"
    message = (
        f"{path}: the store belongs to {owner}, but this is node {expected.node_id!r} of cluster "
        f"{expected.cluster_id!r}. What to do: correct data_dir, node_id or cluster_id. The store was not changed"
    )
    return ForeignStore(message, owner, found)


def disk_full_error(path: Path) -> StoreError:
    return StoreError(
        f"{path}: the disk is full ({disk_space(path.parent).free_bytes} bytes free). What to do: free some space, "
        "then start this node again. No acknowledged data was lost"
    )


def access_error(path: Path, error: OSError) -> StoreError:
    where = Path(error.filename) if isinstance(error.filename, str) else path
    return StoreError(
        f"{where}: {error.strerror or error}. What to do: check that the data directory exists, has free space, and "
        "belongs to the user that runs this process (directory 0700, files 0600), then start this node again"
    )
