"""One situation has one name: an occurrence is held for review, an effect is in doubt, and a job is blocked."""

import re

import pytest

from tests.support.sidecars import ROOT

OTHER_NAMES = re.compile(
    r"\b(needs?|awaits?|waits? for) (a )?review|\bheld for an? (operator|person)|\bunknown (occurrence|effect|record)"
    r"|\b(occurrence|effect|record) is `?unknown|(?<!of the )\bjobs? (is|are) held|(?<!job )\bheld jobs?\b"
)
PLACES = ("sidecar", "clients/python/src", "clients/typescript/src", "deploy", "docs", "proto")
SUFFIXES = (".py", ".ts", ".js", ".html", ".md", ".yaml", ".json", ".proto")
# The core's texts are replicated state, and the upgrade notes quote older releases.
EXEMPT = ("sidecar/core/", "docs/operate/upgrade.md")


@pytest.mark.gate
def test_no_text_uses_another_name():
    paths = [path for place in PLACES for path in (ROOT / place).rglob("*") if path.suffix in SUFFIXES]
    found = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for path in paths
        if not path.relative_to(ROOT).as_posix().startswith(EXEMPT)
        for match in OTHER_NAMES.finditer(path.read_text().lower())
    ]
    assert len(paths) > 500 and not found, "\n".join(found)
