"""Every block of the guides is run: by the reader of test_pages.py, or by a test that fetches it with `block`."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.docs.page import ABOUT_A_BLOCK, Part, parts

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
FETCH = re.compile(r"""\bblock\(\s*["']([\w/-]+\.md)["'],\s*(["'])(.+?)\2""")
OUTPUT = "text"


def find_unrun(page: Path, fetched: Sequence[tuple[str, str]]) -> Iterator[int]:
    """Yield the line of each block that nothing runs. ``fetched`` has test files, and the text that each asks for."""
    steps = list(parts(page))
    told: dict[str, str] = {}
    for place, part in enumerate(steps):
        if part.kind in ABOUT_A_BLOCK:
            told[part.kind] = part.text
        elif part.is_block:
            tests = {test for test, text in fetched if text in part.text}
            if "elsewhere" in told:
                covered = told["elsewhere"] in tests
            else:
                covered = bool(tests) or reader_runs(part, told.get("save"), steps[place + 1 :])
            if not covered and part.kind != OUTPUT:
                yield part.line
            told = {}


def reader_runs(part: Part, file: str | None, later: Sequence[Part]) -> bool:
    if file:
        commands = "\n".join(each.text for each in later if each.kind in ("sh", "do", "start"))
        return file in commands or f"import {Path(file).stem}" in commands
    if part.kind == "python":
        nodes = list(ast.walk(ast.parse(part.text)))
        defined = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
        return defined <= {node.id for node in nodes if isinstance(node, ast.Name)}
    return part.kind == "sh"


def test_every_guide_block_is_run() -> None:
    fetched: dict[Path, list[tuple[str, str]]] = {}
    for test in ROOT.glob("tests/**/test_*.py"):
        source = test.read_text()
        for name, _, text in FETCH.findall(source) if "tests.docs.page" in source else ():
            fetched.setdefault(DOCS / name, []).append((test.relative_to(ROOT).as_posix(), text))
    pages = DOCS.glob("guide/*.md")
    unrun = [f"{page.name}:{line}" for page in pages for line in find_unrun(page, fetched.get(page, ()))]
    assert not unrun, f"nothing runs {unrun}: fetch each with tests.docs.page.block in a test, and run it to its end"


@pytest.mark.parametrize(
    "text",
    [
        "```sql\nselect 1\n```",
        "```python\ndef never_called(): ...\n```",
        "<!-- save: unused.yaml -->\n```yaml\njobs: []\n```",
        "<!-- elsewhere: tests/conftest.py -->\n```sh\ntrue\n```",
    ],
)
def test_unrun_block_is_found(tmp_path: Path, text: str) -> None:
    (tmp_path / "page.md").write_text(text)
    assert list(find_unrun(tmp_path / "page.md", []))
