"""Links to the manual that a release prints or carries keep resolving, and so do those of today's source."""

from __future__ import annotations

import re
import subprocess

import pytest

from chaos.sim.releases import RELEASES
from tests.docs.test_links import anchors
from tests.docs.test_pages import ROOT

pytestmark = pytest.mark.process

# The READMEs of the clients are the descriptions of their packages.
SHIPPED = ("sidecar", "clients/python/src", "clients/typescript/src", "clients/*/README.md", "proto", "deploy")
PAGE_LINK = r"docs/[A-Za-z0-9_/-]+\.md(#[A-Za-z0-9_-]+)?"
# The dashboard renders the runbooks, and the alert rules link to them there.
DASHBOARD_LINK = r"#/runbook/[A-Za-z0-9_-]+"
VERSIONS = [*RELEASES, "today"]


def find(pattern: str, version: str) -> set[str]:
    revision = [RELEASES[version]] if version in RELEASES else []
    command = ["git", "grep", "-IohE", pattern, *revision, "--", *SHIPPED]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, check=False, text=True, timeout=60)
    assert not found.stderr, f"{found.stderr}A shallow clone needs 'git fetch --unshallow'."
    return set(found.stdout.split())


def resolves(link: str) -> bool:
    path, _, anchor = link.partition("#")
    return (ROOT / path).is_file() and (not anchor or anchor in anchors(ROOT / path))


def is_pointer(link: str) -> bool:
    return link.count("/") == 1 and not link.startswith("docs/README.md")


@pytest.mark.parametrize("version", VERSIONS)
def test_links_to_pages_resolve(version: str) -> None:
    links = find(PAGE_LINK, version)
    assert links
    assert [link for link in sorted(links) if not resolves(link)] == []


def test_links_to_the_dashboards_runbook_resolve() -> None:
    script = (ROOT / "sidecar/web/page/runbook.js").read_text()
    (name,) = re.findall(r"\brunbook: '(.+?)'", script)
    sections = {link.rpartition("/")[2].lower() for version in VERSIONS for link in find(DASHBOARD_LINK, version)}
    assert sections
    assert sections - anchors(ROOT / "docs/operate" / name) == set()


def test_redirect_pages_exist_only_for_links_printed_by_past_releases() -> None:
    pointers = {f"docs/{page.name}" for page in (ROOT / "docs").glob("*.md")} - {"docs/README.md"}
    released = {link.partition("#")[0] for version in RELEASES for link in find(PAGE_LINK, version)}
    assert pointers - released == set()
    assert list(filter(is_pointer, find(PAGE_LINK, "today"))) == []
