"""Runs the programs of two manuals on today's client: today's, and that of the last release."""

import subprocess

import pytest

from scripts.releases import LATEST, RELEASES, ROOT
from tests.upgrade.manual import unpack

README = "clients/typescript/README.md"


@pytest.fixture(params=["today", LATEST])
def manual(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Choose the manual from which tests/docs/page.py reads its blocks."""
    if request.param == "today":
        return
    directory = unpack(tmp_path_factory.mktemp("manual"))
    readme = directory / README
    readme.parent.mkdir(parents=True, exist_ok=True)
    readme.write_bytes(subprocess.check_output(["git", "show", f"{RELEASES[LATEST]}:{README}"], cwd=ROOT))
    monkeypatch.setenv("MANUAL", str(directory))
