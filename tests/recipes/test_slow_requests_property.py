"""Slow, wide work through a metered client is paid for once, in virtual time."""

import pytest

from tests.client.jobs.slow_programs import check, draw
from tests.client.jobs.slow_world import SlowWorld, in_virtual_time


@pytest.fixture
def world():
    return SlowWorld()


@pytest.mark.parametrize("seed", range(100, 110))
@in_virtual_time
async def test_each_request_is_paid_for_once(world, seed):
    await check(world, draw(seed, ["metered", "recorded"]))
