"""The command that installs an optional dependency."""

from __future__ import annotations

import shlex
import sys


def install_command(*packages: str) -> str:
    """Return a command that installs the packages into this process's Python environment."""
    # "python -m pip" would fail in an environment from pipx or uv, which has no pip of its own.
    return shlex.join(["pip", "--python", sys.executable, "install", *packages])
