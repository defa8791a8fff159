"""Unpacks the manual of the last release, and prints its directory for the variable MANUAL of tests/docs/page.py."""

import io
import subprocess
import sys
import tarfile
from pathlib import Path

from chaos.sim.releases import LATEST, RELEASES, ROOT

PATHS = ("README.md", "clients/python/README.md", "docs", "tests/docs/*.script")


def unpack(directory):
    archive = subprocess.check_output(["git", "archive", RELEASES[LATEST], "--", *PATHS], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(directory, filter="data")
    return directory


if __name__ == "__main__":
    print(unpack(Path(sys.argv[1]).resolve()))
