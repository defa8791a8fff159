"""The manual describes today's product. Only the upgrade page and the changelog describe earlier ones."""

from __future__ import annotations

import re

from sidecar.core.kernel.levels import LEVEL, RELEASES
from tests.docs.test_pages import PAGES, ROOT

# CONTRIBUTING.md quotes the source's table of releases.
EXEMPT = {"docs/operate/upgrade.md", "CHANGELOG.md", "CONTRIBUTING.md"}
OLD = "|".join(re.escape(release) for level, release in RELEASES.items() if level < LEVEL)
MENTION = re.compile(
    rf"(?<![\d.])(?:{OLD})(?!\.?\d)"
    rf"|(?:before|since|until|than)\s+{re.escape(RELEASES[LEVEL])}"
    r"|(?:feature|below|until)\s+level\s+\d",
    re.IGNORECASE,
)


def test_only_the_upgrade_notes_mention_old_releases() -> None:
    mentions = {name: found for name in PAGES if (found := MENTION.findall((ROOT / name).read_text()))}
    assert "docs/operate/upgrade.md" in mentions
    assert {name: found for name, found in mentions.items() if name not in EXEMPT} == {}
