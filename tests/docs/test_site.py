"""The copy of the manual from which `make docs` builds the site."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from scripts.docs.site import ROOT, ManualError, adapt_syntax, prepare, write_llms_txt

INDEX = "# Manual\n## Start\n[How](guide/a.md#how) [First](start/first.md)\n## Guide\n[B](guide/b.md) [A](guide/a.md)\n"


def build(root: Path, files: dict[str, str]) -> Path:
    pages = {"docs/README.md": INDEX, "docs/start/first.md": "", "docs/guide/a.md": "", "docs/guide/b.md": ""}
    for name, text in (pages | files).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    prepare(root, root / "build")
    return root / "build/source"


def test_the_navigation_follows_the_index(tmp_path: Path) -> None:
    build(tmp_path, {})
    navigation = tomllib.loads((tmp_path / "build/zensical.toml").read_text())["project"]["nav"]
    assert navigation[:3] == ["README.md", {"Start": ["start/first.md"]}, {"Guide": ["guide/b.md", "guide/a.md"]}]


@pytest.mark.parametrize("page", ["guide/c.md", "TOP.md"])
def test_a_page_that_the_index_omits_is_an_error(tmp_path: Path, page: str) -> None:
    with pytest.raises(ManualError, match=f"not in the navigation: {page}"):
        build(tmp_path, {f"docs/{page}": ""})


def test_a_link_to_a_missing_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ManualError, match=r"docs/guide/a\.md links to \.\./\.\./gone\.py"):
        build(tmp_path, {"docs/guide/a.md": "[x](../../gone.py)"})


def test_linked_files_of_the_repository_become_pages(tmp_path: Path) -> None:
    files = {
        "docs/guide/a.md": "[x](../../bench#speed) [y](https://example.org/y.md)",
        "bench/README.md": "[x](../.ci/run.py) [y](../docs/guide/b.md)",
        ".ci/run.py": "pass",
    }
    source = build(tmp_path, files)
    assert (
        source / "guide/a.md"
    ).read_text() == "[x](../repository/bench/README.md#speed) [y](https://example.org/y.md)\n"
    assert (
        (source / "repository/bench/README.md").read_text().endswith("\n[x](../ci/run.py.md) [y](../../guide/b.md)\n")
    )
    assert "py\npass\n" in (source / "repository/ci/run.py.md").read_text()


@pytest.mark.gate
def test_llms_txt_links_to_the_markdown_of_every_page(tmp_path):
    prepare(ROOT, tmp_path)
    write_llms_txt(tmp_path / "source", tmp_path / "site")
    links = re.findall(r"\]\(([^)#]+)", (tmp_path / "site/llms.txt").read_text())
    assert {ROOT / "docs" / link for link in links} == set(ROOT.glob("docs/*/*.md"))
    pages = [(tmp_path / "site" / link).read_text() for link in links]
    assert "@tenure.effect" in pages[0]


def test_comments_are_removed_and_code_is_kept(tmp_path: Path) -> None:
    code = "```text\n<!-- kept -->\n  handlers[0](run)\n```\n`a[0](b)`\n"
    source = build(tmp_path, {"docs/guide/a.md": f"<!-- do: echo `x`\n[y](z) -->\n{code}"})
    assert (source / "guide/a.md").read_text() == f"\n{code}"


def test_lists_and_tables_are_adapted_to_python_markdown() -> None:
    assert adapt_syntax("1. a\n\n   ```sh\n     b\n   ```\n") == "1. a\n\n    ```sh\n      b\n    ```\n"
    assert adapt_syntax("* a\n* b\n\n  c\n* d\n") == "* a\n* b\n\n    c\n\n* d\n"
    assert adapt_syntax("| `a\\|b` | c \\| d |\n") == "| `a|b` | c \\| d |\n"
