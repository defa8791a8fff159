"""One session of each client does a million operations on the default limits. `make test-ageing` runs this."""

from __future__ import annotations

import shutil
import sys

import pytest

from tests.ageing.scenario import MILLION, assert_session_does_not_age

pytestmark = pytest.mark.process


async def test_python_session_behind_relay_stays_flat() -> None:
    await assert_session_does_not_age([sys.executable, "-m", "tests.ageing.agent"], "relay", MILLION)


async def test_typescript_session_stays_flat() -> None:
    node = shutil.which("node")
    assert node is not None, "the TypeScript client's tests need Node"
    await assert_session_does_not_age([node, "tests/ageing/agent.cjs"], "voter", MILLION)
