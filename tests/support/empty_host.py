"""Run a command with an empty /run and /var/lib of its own, so that it can use the default paths."""

from __future__ import annotations

import functools
import os
import shutil
import subprocess

import pytest

_PROGRAM = shutil.which("unshare") or ""
_UNSHARE = [_PROGRAM, *([] if os.getuid() == 0 else ["--user", "--map-root-user"]), "--mount", "sh", "-c"]
_MOUNT = "mount -n -t tmpfs none /run && mount -n -t tmpfs none /var/lib || exit 99"


@functools.cache
def _is_supported() -> bool:
    return bool(_PROGRAM) and subprocess.run([*_UNSHARE, _MOUNT], check=False).returncode == 0


def on_empty_host(script: str) -> list[str]:
    """Return the command that runs a shell script there. Further arguments become "$@"."""
    if not _is_supported():
        pytest.skip("needs Linux and a mount namespace")
    return [*_UNSHARE, f"{_MOUNT}\n{script}", "sh"]
