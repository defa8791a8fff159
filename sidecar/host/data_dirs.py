"""The data directories that a sidecar uses without the setting ``data_dir``. Every command imports this module."""

from __future__ import annotations

import os
import pwd
from pathlib import Path

SYSTEM_DATA_DIR = Path("/var/lib/tenure")


def default_data_dirs() -> list[Path]:
    """Return this user's default data directories, which need not exist. ``serve --single`` uses the first.

    The home directory comes from the user database. HOME and XDG_STATE_HOME differ between cron, sudo, systemd and a
    login shell, and another directory would mean a second cluster.
    """
    user = os.geteuid()
    try:
        home = Path(pwd.getpwuid(user).pw_dir)
    except KeyError:  # A container may run under any user id.
        return [SYSTEM_DATA_DIR]
    if user == 0 or home == SYSTEM_DATA_DIR or not home.is_absolute():
        return [SYSTEM_DATA_DIR]
    own = home / ".local/state/tenure"
    is_service_user = find_owner(SYSTEM_DATA_DIR) == user and not os.path.lexists(own)
    return [SYSTEM_DATA_DIR] if is_service_user else [own, SYSTEM_DATA_DIR]


def find_owner(path: Path) -> int | None:
    """Return the id of the user who owns ``path``, or None if it is missing or hidden from this user."""
    try:
        return path.stat().st_uid
    except OSError:
        return None
