"""Unpacks the manual of the last release, and prints its directory for the variable MANUAL of tests/docs/page.py."""

import io
import re
import subprocess
import sys
import tarfile
from pathlib import Path

from scripts.releases import LATEST, RELEASES, ROOT

PATHS = ("README.md", "clients/python/README.md", "docs", "tests/docs/*.script")
# The changelog's steps for these programs, as a page, its old text and the new one. No other program may need one.
STEPS = (
    ("guide/changing-handlers.md", 'name="send", key="invoice",', 'name="send", key="invoice", varies="text",'),
    ("start/tutorial.md", "text: ctx.deps,", 'text: ctx.deps, varies="text",'),
    ("guide/django-and-flask.md", 'key="order_id",', 'key="order_id", varies="to",'),
    ("reference/replay-limits.md", '@tenure.effect(key="url", in_doubt="repeat")', "@tenure.step"),
)
# The expected output for a program that the page breaks on purpose. `explore` reports it in other words now.
OUTPUTS = (("guide/testing.md", r"<!-- says: \(\?s\)HELD: .*", '<!-- says: (?s)HELD: .*"send".*varies="text" -->'),)


def unpack(directory, *, takes_steps=True):
    archive = subprocess.check_output(["git", "archive", RELEASES[LATEST], "--", *PATHS], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(directory, filter="data")
    steps = [(page, re.escape(old), new) for page, old, new in STEPS if takes_steps]
    for page, pattern, new in (*steps, *OUTPUTS):
        file = directory / "docs" / page
        text, count = re.subn(pattern, new, file.read_text())
        assert count, f"{page} of release {LATEST} does not match {pattern}"
        file.write_text(text)
    return directory


if __name__ == "__main__":
    print(unpack(Path(sys.argv[1]).resolve()))
