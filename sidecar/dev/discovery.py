"""Finds the development cluster of the current directory. Every command loads this module, so it imports little.

Files alone prove nothing, because a state directory can be stale, copied or committed. The running ``tenure dev`` must
confirm that the directory is its own.
"""

from __future__ import annotations

import json
import os
import socket
import stat
from dataclasses import dataclass
from pathlib import Path

from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import DEFAULT, StateDir

REPLY_BYTES_MAX = 65_536


@dataclass(frozen=True)
class Location:
    root: Path
    # The sockets of all nodes, including those that are down.
    operator_addresses: list[str]
    agent_addresses: list[str]


def find_own_cluster(timeout_s: float) -> Location | None:
    """Return the cluster that this user runs in the current directory, or None if none is running.

    Raise DevError with the reason if there may be a cluster that cannot be trusted or reached.
    """
    if not os.path.lexists(DEFAULT):
        return None
    try:
        _require_own(DEFAULT.parent)
        _require_private(DEFAULT)
        state = StateDir(DEFAULT)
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
        raise DevError("its 'tenure dev' is stopping, or runs an older release") from None
