"""The tutorial, block by block. tests/docs/tutorial.script has the reader's actions and the expected counts."""

import shlex
import shutil
import sys
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from sidecar.dev.ports import free_ports
from tests.docs.page import parts, split_readme
from tests.docs.reader import ROOT, Reader

pytestmark = pytest.mark.process

PAGE = ROOT / "docs/start/tutorial.md"


def test_tutorial_adds_tested_libraries_to_readmes_project() -> None:
    """scripts/check_install.py creates that project. The test below uses this environment in its place."""
    pytest.importorskip("pydantic_ai", reason="make test-frameworks")
    install = next(step.text for step in parts(PAGE) if step.is_block)
    pip, _, *packages = shlex.split(install.splitlines()[0])
    assert f"venv {pip.removesuffix('/bin/pip')} " in split_readme()[1]
    assert packages
    assert all(version(package.partition("[")[0]) for package in packages)


async def test_tutorial_repeats_no_reply_or_model_call() -> None:
    pytest.importorskip("pydantic_ai", reason="make test-frameworks")
    (port,) = free_ports(1)
    steps = [replace(step, text=step.text.replace("8025", str(port))) for step in parts(PAGE)]
    with TemporaryDirectory(prefix="t-") as name:  # short, as the path of a socket has a limit
        project = Path(name)
        (project / ".venv").symlink_to(sys.prefix)
        shutil.copy(ROOT / "examples/inbox_stand_in.py", project)
        reader = Reader(PAGE, project)
        reader.environment["PATH"] = f"{Path(shutil.which('tenure')).parent}:{reader.environment['PATH']}"
        await reader.work_through(steps)
