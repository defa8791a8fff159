"""Unpacks the manual of the last release, and prints its directory for the variable MANUAL of tests/docs/page.py."""

import io
import subprocess
import sys
import tarfile
from pathlib import Path

from scripts.releases import LATEST, RELEASES, ROOT

PATHS = ("README.md", "clients/python/README.md", "docs", "tests/docs/*.script")
# The changelog's steps for its programs, as a page, its old text and the new one. No other program may need one.
STEPS: tuple[tuple[str, str, str], ...] = ()


def unpack(directory, release=LATEST, steps=STEPS):
    archive = subprocess.check_output(["git", "archive", RELEASES[release], "--", *PATHS], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(directory, filter="data")
    for page, old, new in steps:
        file = directory / "docs" / page
        text = file.read_text()
        assert old in text, f"{page} of release {release} does not contain {old}"
        file.write_text(text.replace(old, new))
    return directory


if __name__ == "__main__":
    print(unpack(Path(sys.argv[1]).resolve()))
