"""The command that installs an optional dependency."""

from __future__ import annotations

import shlex
import sys


def install_command(*packages: str) -> str:
    """Return a command that installs into this process's environment, which has no pip if pipx or uv created it."""
    return shlex.join(["pip", "--python", sys.executable, "install", *packages])
