"""Every command and every snippet of the documentation works as it is pasted, in the order in which it is read."""

from __future__ import annotations

import os
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from scripts.docs.reference import NOTICE
from scripts.source_files import list_source_files
from tests.docs.page import parts, split_readme
from tests.docs.reader import Reader

pytestmark = pytest.mark.process

ROOT = Path(__file__).resolve().parents[2]
PAGES = [path.relative_to(ROOT).as_posix() for path in list_source_files() if path.suffix == ".md"]
# tests/typescript works through these pages.
NEED_NODE = {"clients/typescript/README.md", "docs/guide/typescript.md"}
# tests/recipes works through this one.
TUTORIAL = "docs/start/tutorial.md"


def has_blocks(name: str) -> bool:
    """Return True if the page has blocks to run. Those of a generated page are signatures and fragments."""
    return not (ROOT / name).read_text().startswith(NOTICE) and any(part.is_block for part in parts(ROOT / name))


OTHER_PAGES = [name for name in PAGES if name not in NEED_NODE | {TUTORIAL, "README.md"} and has_blocks(name)]


@pytest.mark.parametrize("name", [pytest.param("README.md", marks=pytest.mark.gate), *OTHER_PAGES])
async def test_documented_commands_and_snippets_work(name: str) -> None:
    # scripts/check_install.py runs the rest of the README, after its install commands.
    steps = split_readme()[0] if name == "README.md" else parts(ROOT / name)
    with TemporaryDirectory(prefix="t-") as folder:  # short, as the path of a socket has a limit
        for each in os.listdir(ROOT):  # the reader sits in a checkout, where everything is installed
            if not each.startswith(".") or each == ".venv":
                os.symlink(ROOT / each, Path(folder, each))
        await Reader(ROOT / name, Path(folder)).work_through(steps)
