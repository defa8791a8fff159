"""The site's redirects from the addresses of moved pages.

They come from the table "Moved pages" of the index, in which the reader of a checkout looks them up.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

ROW = re.compile(r"^\| `docs/([\w/-]+\.md)(#[\w-]+)?` \| \[.+?\]\((.+?)\)", re.MULTILINE)
# A server never sees the anchor, so only a script can choose the target by it.
PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<title>This page has moved</title>
<link rel="canonical" href="{page}">
<script>
const targets = {targets}
location.replace(targets[location.hash] ?? targets[""] + location.hash)
</script>
<noscript><meta http-equiv="refresh" content="0; url={page}"></noscript>
<p>This page has moved to <a href="{page}">{page}</a>.</p>
</html>
"""


def read_moves(docs: Path) -> dict[str, dict[str, str]]:
    """Return each old page's targets by anchor, relative to ``docs``. The anchor "" stands for the page itself."""
    moves: dict[str, dict[str, str]] = {}
    for page, anchor, target in ROW.findall((docs / "README.md").read_text()):
        moves.setdefault(page, {})[anchor] = target
    return moves


def write_redirects(docs: Path, site: Path) -> None:
    for page, moves in read_moves(docs).items():
        up = "../" * page.count("/")
        targets = {anchor: up + target.replace(".md", ".html") for anchor, target in moves.items()}
        (site / page).parent.mkdir(exist_ok=True)
        (site / page).with_suffix(".html").write_text(PAGE.format(page=targets[""], targets=json.dumps(targets)))
