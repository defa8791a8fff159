"""The identity of a Unix socket file, which the client and the sidecar compute in the same way."""

from __future__ import annotations

from pathlib import Path


def read_socket_id(path: str | Path) -> str:
    """Return the value for ``Attach.socket_id``. Raise OSError if the file cannot be examined.

    The value is the same in every container that mounts the file. The modification time separates files on different
    machines that happen to have the same device and inode numbers.
    """
    status = Path(path).stat()
    return f"{status.st_dev}:{status.st_ino}:{status.st_mtime_ns}"
