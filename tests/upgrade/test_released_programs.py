"""The programs in the last release's manual run on today's client, unchanged apart from `manual.STEPS`.

`make test-released-manual` runs those that need a framework or a database.
"""

import os
import re
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import tenure

from tests.docs.page import parts, split_readme
from tests.docs.reader import BIN, ROOT, Reader
from tests.upgrade.manual import unpack

pytestmark = pytest.mark.process

NEED_LIBRARIES = ("tenure.temporal",)
GUIDES = ("approvals", "changing-handlers", "jobs", "leader-election", "programs", "steps-and-effects", "testing")


@pytest.mark.parametrize(
    "name", ["README.md", "clients/python/README.md", *(f"docs/guide/{each}.md" for each in GUIDES)]
)
async def test_released_page_works_as_pasted(name, tmp_path, monkeypatch):
    monkeypatch.setenv("MANUAL", str(unpack(tmp_path)))
    steps = split_readme()[2] if name == "README.md" else list(parts(ROOT / name))
    with TemporaryDirectory(prefix="t-") as directory:  # short, as the path of a socket has a limit
        for each in (".venv", "examples", "proto"):
            os.symlink(ROOT / each, Path(directory, each))
        reader = Reader(ROOT / name, Path(directory))
        reader.environment["PATH"] = f"{BIN}:{reader.environment['PATH']}"
        await reader.work_through(steps)


def test_released_text_replaces_todays(tmp_path, monkeypatch):
    monkeypatch.setenv("MANUAL", str(unpack(tmp_path)))
    readme = tmp_path / "README.md"
    # The two manuals may have the same programs, so mark the released ones.
    readme.write_text(readme.read_text().replace("```python\n", "```python\nreleased = True\n"))
    programs = [each.text for each in split_readme()[2] if each.kind == "python"]
    assert programs
    assert all(each.startswith("released = True") and each in readme.read_text() for each in programs)


def test_names_of_the_released_reference_remain(tmp_path):
    reference = unpack(tmp_path) / "docs/reference"
    names = []
    for page in ("python.md", "python-modules.md", "python-low-level.md"):
        owner = ""
        for marks, name in re.findall(r"(?m)^(#{3,4}) (\S+)$", (reference / page).read_text()):
            if marks == "###":
                owner = name
            if owner.startswith("tenure.") and not owner.startswith(NEED_LIBRARIES):
                names.append(owner if marks == "###" else f"{owner}.{name.rpartition('.')[2]}")
    assert len(names) > 200
    assert all(attrgetter(name.removeprefix("tenure."))(tenure) is not None for name in names)
