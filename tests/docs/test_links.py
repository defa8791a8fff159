"""Links lead somewhere."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.test_pages import PAGES, ROOT

CODE = re.compile(r"^ *```.*?^ *```$|`[^`\n]*`", re.DOTALL | re.MULTILINE)
LINK = re.compile(r"\]\(([^)\s]+)\)")


def anchors(page: Path) -> set[str]:
    """As GitHub makes them of headings."""
    text = re.sub(r"^ *```.*?^ *```$", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {
        re.sub(r"[^\w\- ]", "", re.sub(r"\[(.*?)\]\(.*?\)", r"\1", each).lower()).replace(" ", "-") for each in headings
    }


@pytest.mark.parametrize("name", PAGES)
def test_relative_links_and_anchors_resolve(name: str) -> None:
    page = ROOT / name
    for link in LINK.findall(CODE.sub("", page.read_text())):
        if link.startswith(("https://", "http://")):
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path) if path else page
        assert target.exists(), f"{name}: {link}"
        assert not anchor or anchor in anchors(target), f"{name}: {link}"


def test_readme_links_to_index() -> None:
    assert "docs/README.md" in LINK.findall((ROOT / "README.md").read_text())


def test_index_links_to_every_page() -> None:
    linked = {f"docs/{link}" for link in LINK.findall((ROOT / "docs/README.md").read_text())}
    assert {name for name in PAGES if re.match(r"docs/.+/", name)} - linked == set()


def test_layers_have_their_stated_sizes() -> None:
    layers = re.findall(r"^\| (`.*?) \| ([\d,]+) \|", (ROOT / "docs/design/architecture.md").read_text(), re.MULTILINE)
    assert layers
    for directories, stated in layers:
        paths = [ROOT / path for path in re.findall("`(.*?)`", directories)]
        assert all(path.is_dir() for path in paths), directories
        files = [file for path in paths for file in path.rglob("*") if file.suffix in (".py", ".js", ".css", ".html")]
        lines = sum(file.read_text().count("\n") for file in files)
        assert lines == pytest.approx(int(stated.replace(",", "")), rel=0.1), directories
