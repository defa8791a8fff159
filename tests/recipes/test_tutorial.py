"""The tutorial, block by block. tests/docs/tutorial.script has the reader's actions and the expected counts."""

import re
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from sidecar.dev.ports import free_ports
from tests.docs.page import parts, split_readme
from tests.docs.reader import ROOT, Reader

pytestmark = pytest.mark.process

PAGE = ROOT / "docs/start/tutorial.md"


def test_tutorial_extends_the_readmes_install_commands() -> None:
    """scripts/check_install.py runs only those of the README."""
    install = next(step.text for step in parts(PAGE) if step.is_block)
    for command in re.split(r"\n| && ", split_readme()[1]):
        assert command in install


async def test_tutorial_repeats_no_reply_or_model_call() -> None:
    pytest.importorskip("pydantic_ai", reason="make test-frameworks")
    stand_in, service, peer = map(str, free_ports(3))
    local = {"8025": stand_in, "8000": service, "https://hooks.slack.com": f"http://127.0.0.1:{stand_in}"}
    local |= {f"HOST{node}": f"127.7.1.{node}:{peer}" for node in (1, 2, 3)}
    pattern = re.compile("|".join(map(re.escape, local)))
    steps = [replace(step, text=pattern.sub(lambda found: local[found[0]], step.text)) for step in parts(PAGE)]
    with TemporaryDirectory(prefix="t-") as name:  # short, as the path of a socket has a limit
        project = Path(name)
        (project / ".venv").symlink_to(sys.prefix)
        shutil.copy(ROOT / "examples/inbox_stand_in.py", project)
        reader = Reader(PAGE, project)
        reader.environment["PATH"] = f"{Path(shutil.which('tenure')).parent}:{reader.environment['PATH']}"
        await reader.work_through(steps)
