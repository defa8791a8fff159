"""A TypeScript leader's socket breaks just before its sidecar dies."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.upgrade.broken_sockets import assert_one_leader

pytestmark = pytest.mark.process


@pytest.mark.parametrize("route", ["relay", "voter"])
async def test_break_before_sidecar_death_leaves_one_leader(route: str, tmp_path: Path) -> None:
    node = shutil.which("node")
    assert node is not None, "the TypeScript client's tests need Node"
    await assert_one_leader([node, str(Path(__file__).with_name("cut_leader.cjs"))], route, tmp_path)
