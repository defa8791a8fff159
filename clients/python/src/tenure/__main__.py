"""Runs the ``tenure`` command as ``python -m tenure``. The command is part of the sidecar package."""

from __future__ import annotations

import runpy
import sys
from importlib.util import find_spec


def main() -> None:
    if find_spec("sidecar") is None:
        if sys.platform == "win32":
            sys.exit("tenure: the 'tenure' command does not run on Windows. Install it in WSL 2 ('wsl --install')")
        sys.exit(
            "tenure: only the client is installed here. Install the command with 'pipx install .' "
            "in a checkout of Tenure's repository, and run it as 'tenure'"
        )
    runpy.run_module("sidecar", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
