"""A session of the Python client does not age."""

from __future__ import annotations

import sys

import pytest

from tests.ageing.scenario import assert_session_does_not_age

pytestmark = pytest.mark.process


@pytest.mark.parametrize("route", ["voter", "relay"])
async def test_waiting_session_is_never_rejected_and_stays_flat(route: str) -> None:
    await assert_session_does_not_age([sys.executable, "-m", "tests.ageing.agent"], route)
