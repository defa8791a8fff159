"""The state directory of a development cluster. It has one owner at a time, and by default is emptied at each start.

A lock file next to the directory makes a second ``tenure dev`` in the same place fail with a clear message. The kernel
releases the lock when its owner dies, so the next start can wipe a stale directory.

A *marker* file shows that ``tenure dev`` created the directory. A directory without it is never emptied.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Sequence
from pathlib import Path
from typing import IO

from sidecar.dev.errors import DevError
from sidecar.lock_files import record_owner

# A Unix socket's path is limited to 108 bytes on Linux and 104 elsewhere. The longest socket name here has 13 bytes.
SOCKET_DIR_BYTES_MAX = 80
MARKER = ".tenure-dev"
_OWN_NAMES = ("certs", "logs", "histories", "sockets", "ledger.db*", "*.sock", "*.sock.lock", "*.sock.new")
DEFAULT = Path(".tenure/dev")


class StateDir:
    """The file paths of one cluster. ``open`` locks the directory and ``close`` releases it."""

    def __init__(self, root: Path, nodes: Sequence[str] = ("*",)) -> None:
        """``nodes`` names the data directories that a wipe deletes. With the default, a wipe deletes every file."""
        self._own_names = (*_OWN_NAMES, *nodes)
        self._owns_lock_file = False
        self.root = root.absolute()
        self.sockets = self.root
        self._lock: IO[str] | None = None

    @property
    def ledger(self) -> Path:
        return self.root / "ledger.db"

    @property
    def certificates(self) -> Path:
        return self.root / "certs"

    @property
    def control_socket(self) -> Path:
        return self.sockets / "control.sock"

    def data(self, name: str) -> Path:
        return self.root / name

    def log(self, name: str) -> Path:
        return self.root / "logs" / f"{name}.log"

    def history(self, name: str) -> Path:
        return self.root / "histories" / f"{name}.jsonl"

    def histories(self) -> list[Path]:
        return sorted((self.root / "histories").glob("*.jsonl"))

    def socket(self, name: str) -> Path:
        """Return the path of a node's main socket. If the node has two sockets, this is the operator socket."""
        return self.sockets / f"{name}.sock"

    def agent_socket(self, name: str) -> Path:
        return self.sockets / f"{name}-agent.sock"

    @property
    def _lock_path(self) -> Path:
        return self.root.with_name(self.root.name + ".lock")

    def open(self, *, keep: bool) -> None:
        """Lock the directory, empty it unless ``keep``, and create its subdirectories. Raise DevError if in use."""
        self.root.parent.mkdir(parents=True, exist_ok=True)
        self._lock = self._take_lock()
        try:
            # Check even with ``keep``. The marker that is written below would let a later start wipe foreign files.
            self._check_own()
            if not keep:
                self._wipe()
            for folder in (self.root, self.certificates, self.root / "logs", self.root / "histories"):
                folder.mkdir(exist_ok=True, mode=0o700)
            (self.root / MARKER).touch()
            self._choose_sockets()
        except BaseException:
            self._give_up_lock()
            raise

    def close(self, *, keep: bool) -> None:
        """Remove the sockets and, unless ``keep``, all other files. Then release the lock."""
        for path in self.sockets.glob("*.sock"):
            path.unlink(missing_ok=True)
        sockets_are_in_temporary_dir = self.sockets != self.root
        if sockets_are_in_temporary_dir:
            import shutil  # Imported late because every command loads this module.

            shutil.rmtree(self.sockets, ignore_errors=True)
            (self.root / "sockets").unlink(missing_ok=True)
        if not keep:
            self._wipe()
        self._give_up_lock()
        if not keep:
            self._remove_default_parent()

    def _remove_default_parent(self) -> None:
        """Remove the parent directory if it is the default one, .tenure, and is empty."""
        parent = self.root.parent
        if parent.name == DEFAULT.parent.name and not any(parent.iterdir()):
            parent.rmdir()

    def find_control_socket(self) -> Path:
        """Return the control socket of the cluster running in this directory. Raise DevError if there is none."""
        pointer = self.root / "sockets"
        # The link exists if the sockets are in a temporary directory (see ``_choose_sockets``).
        sockets = Path(os.readlink(pointer)) if pointer.is_symlink() else self.root
        path = sockets / "control.sock"
        if not path.exists():
            raise DevError(f"no development cluster runs in {self.root}: start one with 'tenure dev'")
        return path

    def _take_lock(self) -> IO[str]:
        while True:
            lock = self._lock_path.open("a+")
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                lock.seek(0)
                owner = lock.read().strip() or "unknown"
                lock.close()
                raise DevError(
                    f"a development cluster already runs in {self.root} (process {owner}): "
                    "stop it, or choose another directory with --state-dir"
                ) from None
            # The previous owner may have deleted the lock file after this process opened it. A lock on a deleted file
            # excludes nobody, so in that case open the file and lock it again.
            if self._lock_path.exists() and os.path.samestat(os.fstat(lock.fileno()), self._lock_path.stat()):
                self._owns_lock_file = record_owner(lock.fileno())
                return lock
            lock.close()

    def _give_up_lock(self) -> None:
        assert self._lock is not None
        if self._owns_lock_file:  # Delete the file before unlocking, while no other process can own it.
            self._lock_path.unlink(missing_ok=True)
        self._lock.close()
        self._lock = None

    def _check_own(self) -> None:
        """Raise DevError unless the directory is missing, empty, or was created by ``tenure dev``."""
        if not os.path.lexists(self.root) or (self.root / MARKER).exists():
            return
        if not self.root.is_dir() or any(self.root.iterdir()):
            raise DevError(f"{self.root} is not a development cluster's directory: choose another with --state-dir")

    def _wipe(self) -> None:
        """Delete the cluster's files, and the directory if nothing else is in it."""
        marker = self.root / MARKER
        if not marker.exists():
            return
        own_paths = {path for pattern in self._own_names for path in self.root.glob(pattern)}
        for path in own_paths - {marker}:
            if path.is_dir() and not path.is_symlink():
                import shutil  # Imported late because every command loads this module.

                shutil.rmtree(path)
            else:
                path.unlink()
        # If other files remain, keep the marker, so that the next start still accepts the directory.
        if list(self.root.iterdir()) == [marker]:
            marker.unlink()
            if not self.root.is_symlink():
                self.root.rmdir()

    def _choose_sockets(self) -> None:
        """Put the sockets in a temporary directory if the state directory's path is too long for a Unix socket.

        The state directory then gets a link to the temporary directory.
        """
        pointer = self.root / "sockets"
        if pointer.is_symlink():
            pointer.unlink()
        if len(os.fsencode(self.root)) > SOCKET_DIR_BYTES_MAX:
            # The system's temporary directory may itself have too long a path.
            import tempfile  # Imported late because every command loads this module.

            short = len(os.fsencode(tempfile.gettempdir())) <= SOCKET_DIR_BYTES_MAX // 2
            self.sockets = Path(tempfile.mkdtemp(prefix="tenure-", dir=None if short else "/tmp"))
            pointer.symlink_to(self.sockets)
