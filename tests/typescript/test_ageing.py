"""A session of the TypeScript client does not age."""

from __future__ import annotations

import shutil

import pytest

from tests.ageing.scenario import assert_session_does_not_age

pytestmark = pytest.mark.process


@pytest.mark.parametrize("route", ["voter", "relay"])
async def test_waiting_session_is_never_rejected_and_stays_flat(route: str) -> None:
    node = shutil.which("node")
    assert node is not None, "the TypeScript client's tests need Node"
    await assert_session_does_not_age([node, "tests/ageing/agent.cjs"], route)
