"""Finds the development cluster of the current directory or a parent. Every command loads this, so it imports little.

Files alone prove nothing, because a state directory can be stale, copied or committed. The running ``tenure dev`` must
confirm that the directory is its own.
"""

from __future__ import annotations

import json
import os
import socket
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import DEFAULT, StateDir

REPLY_BYTES_MAX = 65_536
LOCATE_TIMEOUT_S = 10.0


@dataclass(frozen=True)
class Location:
    root: Path
    # The sockets of all nodes, including those that are down.
    operator_addresses: list[str]
    agent_addresses: list[str]


class UnusableCluster(DevError):
    """A state directory whose cluster cannot be trusted or reached. The message is the reason."""

    def __init__(self, root: Path, why: str) -> None:
        super().__init__(why)
        self.root = root


def find_own_cluster(timeout_s: float) -> Location | None:
    """Return the nearest cluster that this user runs in the current directory or a parent, or None.

    Raise UnusableCluster if there may be a nearer one, because the command is probably meant for that.
    """
    for default in _list_state_dirs():
        root = default
        try:
            if found := _confirm(root, timeout_s):
                return found
            for root in StateDir(default).kept():
                if found := _confirm(root, timeout_s):
                    return found
        except DevError as error:
            raise UnusableCluster(root, str(error)) from error
    return None


def find_control_socket(state_dir: Path | None) -> Path:
    """Return the control socket for a subcommand of ``tenure dev``. ``state_dir`` is --state-dir, if it was given."""
    if state_dir is None:
        try:
            if found := find_own_cluster(LOCATE_TIMEOUT_S):
                state_dir = found.root
        except UnusableCluster as error:
            # These commands cannot be meant for production, so the current directory's cluster needs no proof.
            if error.root != DEFAULT:
                raise DevError(
                    f"the development cluster in {error.root} was not used, because {error}: select it with --state-dir"
                ) from error
    return StateDir(state_dir or DEFAULT).find_control_socket()


def _list_state_dirs() -> Iterator[Path]:
    """Yield the default state directories, nearest first. Another user's, as in /tmp, counts only right here."""
    if os.path.lexists(DEFAULT):
        yield DEFAULT
    with suppress(OSError):  # The current directory was deleted.
        for parent in Path.cwd().parents:
            root = parent / DEFAULT
            if os.path.lexists(root) and root.parent.lstat().st_uid == os.geteuid():
                yield root


def _confirm(root: Path, timeout_s: float) -> Location | None:
    """Return the cluster that runs in a state directory, or None. Raise DevError with the reason if it is unusable."""
    try:
        _require_own(root.parent)
        _require_private(root)
        state = StateDir(root)
        try:
            control = state.find_control_socket()
        except DevError:
            return None
        _require_private(control.parent)
        _require_own(control)
        found = _request_location(control, timeout_s)
        if not found.root.samefile(state.root):
            raise DevError(f"it is a copy of {found.root}")
    except (FileNotFoundError, ConnectionError):
        return None
    except TimeoutError:
        raise DevError("'tenure dev' does not respond; if it is suspended, resume it with 'fg'") from None
    except OSError as error:
        raise DevError(f"it cannot be opened ({error.strerror or error})") from error
    return found


def _require_own(path: Path) -> None:
    if path.is_symlink():
        raise DevError(f"{path} is a symbolic link")
    if path.stat().st_uid != os.geteuid():
        raise DevError(f"{path} belongs to another user")


def _require_private(directory: Path) -> None:
    _require_own(directory)
    if directory.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise DevError(f"other users can write to {directory}")


def _request_location(control: Path, timeout_s: float) -> Location:
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
        connection.settimeout(timeout_s)
        connection.connect(str(control))
        connection.sendall(b'{"order": "locate"}\n')
        line = replies.readline(REPLY_BYTES_MAX)
    try:
        reply = json.loads(line)
        return Location(Path(reply["root"]), reply["operator_addresses"], reply["agent_addresses"])
    except (ValueError, KeyError, TypeError):
        raise DevError("its 'tenure dev' is stopping") from None
