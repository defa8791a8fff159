"""The state directory of a development cluster. It has one owner at a time, and by default each start is fresh.

Rules:
1. A *marker* file shows that ``tenure dev`` created the directory. A directory without it is never emptied.
2. The owner locks the marker. The kernel releases the lock when the owner dies.
3. A fresh start deletes only data that its run has recorded as disposable. Any other moves to a new subdirectory,
   ``kept-N``, which is a state directory itself. The next start undoes a move that was interrupted.
4. Only the cluster's own files are moved, deleted or hidden from git.
"""

from __future__ import annotations

import fcntl
import os
import re
import shlex
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

from sidecar.dev.errors import DevError
from sidecar.host.lock_files import record_owner

# A Unix socket's path is limited to 108 bytes on Linux and 104 elsewhere. The longest socket name here has 13 bytes.
SOCKET_DIR_BYTES_MAX = 80
MARKER = ".tenure-dev"
_DISPOSABLE = ".tenure-disposable"
_MOVING = ".tenure-moving"
_IGNORE = ".gitignore"
_IGNORE_HEADING = "# Written by Tenure. Remove this line before you edit the file.\n"
_BOOKKEEPING = (MARKER, _DISPOSABLE, _MOVING, _IGNORE)
_DATA_NAMES = ("certs", "logs", "histories", "ledger.db*")
_SOCKET_NAMES = ("sockets", "*.sock", "*.sock.lock", "*.sock.new")
DEFAULT = Path(".tenure/dev")


class StateDir:
    """The file paths of one cluster. ``open`` locks the directory and ``close`` releases it."""

    def __init__(self, root: Path, nodes: Sequence[str] = ("*",)) -> None:
        """``nodes`` names the data directories that a wipe deletes. With the default, a wipe deletes every file."""
        self._own_names = (*_DATA_NAMES, *_SOCKET_NAMES, *nodes)
        self.root = root.absolute()
        self.sockets = self.root
        self._locks = ExitStack()
        self._has_moved = False
        self._found_nothing_to_keep = False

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

    def kept(self) -> list[Path]:
        """Return the directories with data that was moved aside, newest first."""
        found = (path for path in self.root.glob("kept-*") if re.fullmatch(r"kept-[0-9]+", path.name))
        return sorted((path for path in found if os.path.exists(path / MARKER)), key=_number, reverse=True)

    def notice(self, program: str = "tenure", arguments: Sequence[str] = ()) -> list[str]:
        """Return lines that say where kept data is, if this start moved it or missed it. Otherwise return none.

        The last line ends with the command that runs on that data. ``arguments`` are its other options.
        """
        if not (self._has_moved or self._found_nothing_to_keep) or not (kept := self.kept()):
            return []
        why = "without --keep this cluster starts empty" if self._has_moved else "this cluster starts empty"
        command = shlex.join([program, "dev", "--keep", "--state-dir", str(kept[0]), *arguments])
        return [f"{why}; the kept data was moved to {kept[0]}", f"to get it back, stop this cluster and run: {command}"]

    def open(self, *, keep: bool) -> None:
        """Lock the directory, clear it unless ``keep``, and create its subdirectories. Raise DevError if in use."""
        with ExitStack() as locks:
            try:
                self._prepare(locks.enter_context(self._lock_marker()), keep=keep)
            except OSError as error:
                raise DevError(f"cannot use {self.root} ({error}): choose another with --state-dir") from error
            self._locks = locks.pop_all()

    def _prepare(self, marker: IO[str], *, keep: bool) -> None:
        disposable = self.root / _DISPOSABLE
        is_disposable = disposable.exists() and disposable.read_bytes() == self._identify_run()
        disposable.unlink(missing_ok=True)
        record_owner(marker.fileno())
        os.fsync(marker.fileno())
        self._ignore_own_files(self.root)
        self._undo_move()

        data = self._find(self._own_names) - self._find(_SOCKET_NAMES)
        self._found_nothing_to_keep = keep and not data
        self._has_moved = bool(data) and not keep and not is_disposable
        if self._has_moved:
            (self.root / _MOVING).mkdir(mode=0o700)
            for path in data:
                path.rename(self.root / _MOVING / path.name)
            self._finish_move()
        if not keep:
            disposable.write_bytes(self._identify_run())
            self._wipe()
        for folder in (self.certificates, self.root / "logs", self.root / "histories"):
            folder.mkdir(exist_ok=True, mode=0o700)
        self._choose_sockets()

    def _identify_run(self) -> bytes:
        """Return the marker's time. Every start changes it, even under a release that records nothing else."""
        return b"%d\n" % (self.root / MARKER).stat().st_mtime_ns

    def _ignore_own_files(self, directory: Path) -> None:
        _write_ignore_file(directory, (*_BOOKKEEPING, *self._own_names))

    def _finish_move(self) -> None:
        moving = self.root / _MOVING
        (moving / MARKER).touch()
        self._ignore_own_files(moving)
        number = max(map(_number, self.kept()), default=0) + 1
        while os.path.lexists(self.root / f"kept-{number}"):
            number += 1
        moving.rename(self.root / f"kept-{number}")

    def _undo_move(self) -> None:
        """Put back the files of an interrupted move, so that no cluster starts on a part of its data."""
        moving = self.root / _MOVING
        if not moving.exists():
            return
        for name in (MARKER, _IGNORE):
            (moving / name).unlink(missing_ok=True)
        names = os.listdir(moving)
        if any(os.path.lexists(self.root / name) for name in names):  # An older release has run here since.
            self._finish_move()
            return
        for name in names:
            (moving / name).rename(self.root / name)
        moving.rmdir()

    def close(self, *, keep: bool) -> None:
        """Remove the sockets and, unless ``keep``, all other files. Then release the lock."""
        for path in self.sockets.glob("*.sock"):
            path.unlink(missing_ok=True)
        sockets_are_in_temporary_dir = self.sockets != self.root
        if sockets_are_in_temporary_dir:
            import shutil  # Imported late because every command loads this module.

            shutil.rmtree(self.sockets, ignore_errors=True)
            (self.root / "sockets").unlink(missing_ok=True)
        with self._locks:
            if not keep and (self.root / MARKER).exists():
                self._wipe()
                (self.root / _DISPOSABLE).unlink(missing_ok=True)
                # If other files remain, so does the marker, and the next start still accepts the directory.
                _remove_if_unused(self.root)
        if not keep and self.root.parent.name == DEFAULT.parent.name:
            _remove_if_unused(self.root.parent)

    def find_control_socket(self) -> Path:
        """Return the control socket of the cluster running in this directory. Raise DevError if there is none."""
        pointer = self.root / "sockets"
        # The link exists if the sockets are in a temporary directory (see ``_choose_sockets``).
        sockets = Path(os.readlink(pointer)) if pointer.is_symlink() else self.root
        path = sockets / "control.sock"
        if not path.exists():
            raise DevError(f"no development cluster runs in {self.root}: start one with 'tenure dev'")
        return path

    def _lock_marker(self) -> IO[str]:
        # Check even with ``keep``. The marker would let a later start wipe foreign files.
        self._check_own()
        self.root.mkdir(parents=True, exist_ok=True, mode=0o700)
        return self._take_lock(self.root / MARKER)

    def _take_lock(self, path: Path) -> IO[str]:
        while True:
            lock = path.open("a+")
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
            if path.exists() and os.path.samestat(os.fstat(lock.fileno()), path.stat()):
                return lock
            lock.close()

    def _check_own(self) -> None:
        """Raise DevError unless the directory is missing, empty, or was created by ``tenure dev``."""
        if not os.path.lexists(self.root) or (self.root / MARKER).exists():
            return
        if not self.root.is_dir() or any(self.root.iterdir()):
            raise DevError(f"{self.root} is not a development cluster's directory: choose another with --state-dir")

    def _find(self, patterns: Sequence[str]) -> set[Path]:
        found = {path for pattern in patterns for path in self.root.glob(pattern) if path.name not in _BOOKKEEPING}
        return found - set(self.kept())

    def _wipe(self) -> None:
        """Delete the cluster's files."""
        for path in self._find(self._own_names):
            if path.is_dir() and not path.is_symlink():
                import shutil  # Imported late because every command loads this module.

                shutil.rmtree(path)
            else:
                path.unlink()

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


def _number(kept: Path) -> int:
    return int(kept.name.removeprefix("kept-"))


def _is_own_ignore_file(path: Path) -> bool:
    return path.is_file() and not path.is_symlink() and path.read_bytes().startswith(_IGNORE_HEADING.encode())


def _write_ignore_file(directory: Path, patterns: Sequence[str]) -> None:
    """Hide these entries of a directory from git, unless the user has an ignore file there."""
    path = directory / _IGNORE
    if not os.path.lexists(path) or _is_own_ignore_file(path):
        path.write_text(_IGNORE_HEADING + "".join(f"/{pattern}\n" for pattern in patterns))


def _remove_if_unused(directory: Path) -> None:
    """Remove a directory that holds at most a marker and Tenure's ignore file."""
    with suppress(OSError):  # It is a link or a mount point, or another cluster is starting or stopping in it.
        own = [_IGNORE, MARKER] if _is_own_ignore_file(directory / _IGNORE) else [MARKER]
        if set(os.listdir(directory)) <= set(own):
            for name in own:
                (directory / name).unlink(missing_ok=True)
            directory.rmdir()
