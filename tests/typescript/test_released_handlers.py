from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from chaos.sim.releases import ROOT
from tests.chaos.handlers.released import assert_same_histories, unpack_release

CLIENT = "clients/typescript"


@pytest.mark.process
def test_lenient_handlers_end_as_released(tmp_path: Path) -> None:
    release = unpack_release(tmp_path)
    (release / CLIENT / "node_modules").symlink_to(ROOT / CLIENT / "node_modules")
    subprocess.run(["npm", "run", "--silent", "pretest", "--", "--noCheck"], cwd=release / CLIENT, check=True)
    assert_same_histories(release, "typescript")
