"""Regenerate the pages of docs/reference that come from the source. With --check, fail if one is outdated.

Run it with ``make reference``, which installs griffe and TypeDoc.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scripts.docs import cli, tables, typescript

ROOT = Path(__file__).resolve().parents[2]
# The first line of a page that is generated as a whole. tests/docs does not run the blocks of such a page.
NOTICE = "<!-- Generated from the source by `make reference`. Do not edit. -->\n\n"


def render_python() -> dict[str, str]:
    """Run python.py in the environment that has griffe."""
    command = [f"{sys.prefix}/docs/bin/python", "-m", "scripts.docs.python"]
    printed = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True, timeout=300).stdout
    return dict(json.loads(printed))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if a page is outdated")
    check = parser.parse_args().check
    with ThreadPoolExecutor() as pool:
        from_python = pool.submit(render_python)
        from_typescript = pool.submit(typescript.render)
        pages = {
            "cli.md": NOTICE + cli.render(),
            "errors.md": tables.render_errors(),
            "settings.md": tables.render_settings(),
        }
        for name, text in (from_python.result() | from_typescript.result()).items():
            pages[name] = NOTICE + text
    status = 0
    for name, text in pages.items():
        page = tables.REFERENCE / name
        if not check:
            page.write_text(text)
        elif not page.exists() or page.read_text() != text:
            print(f"{page.relative_to(ROOT)} is outdated: run 'make reference'", file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
