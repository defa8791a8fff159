from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from chaos.handlers import in_node
from chaos.sim.releases import ROOT
from tests.chaos.handlers.assertions import FAULTS, assert_ends_right, assert_release_fails
from tests.chaos.handlers.released import assert_same_histories, unpack_release

CLIENT = "clients/typescript"


@pytest.mark.process
def test_lenient_handlers_end_as_released(tmp_path: Path) -> None:
    release = unpack_release(tmp_path)
    (release / CLIENT / "node_modules").symlink_to(ROOT / CLIENT / "node_modules")
    subprocess.run(["npm", "run", "--silent", "pretest", "--", "--noCheck"], cwd=release / CLIENT, check=True)
    assert_same_histories(release, "typescript")


@pytest.mark.process
def test_caught_errors_fail_only_on_the_release() -> None:
    with in_node.start("0.7.0") as released, in_node.start() as current:
        for name in FAULTS:
            assert_release_fails(released, name)
            assert_ends_right(current, name)
        assert_ends_right(released, "polling", released_attempts=1)
