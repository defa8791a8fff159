"""The promise: Tenure's own waits never make slow, wide work pay twice, fail or need a person."""

import pytest

from tests.client.jobs.slow_programs import Program, check, draw
from tests.client.jobs.slow_world import SlowWorld, gather_errors, in_virtual_time, task_group


@pytest.fixture
def world():
    return SlowWorld()


@pytest.mark.sim
@pytest.mark.parametrize("seed", range(16))
@in_virtual_time
async def test_each_call_is_paid_for_once(world, seed):
    await check(world, draw(seed, ["inside", "around"]))


@pytest.mark.gate
@pytest.mark.parametrize(
    "program",
    [
        pytest.param(Program([90] * 50, per_minute=24, at_once=10), id="limit and budget"),
        pytest.param(Program([45] * 50, "around", task_group, per_minute=24), id="limit around a step"),
        pytest.param(Program([1] * 4, "inside", gather_errors, per_minute=1), id="one a minute"),
        pytest.param(Program([1, 60, 60, 600], join=task_group, asking=4), id="approval"),
        pytest.param(Program([600] * 3, per_minute=1, fails_at=0), id="failure beside queued steps"),
        pytest.param(
            Program([25] * 12, "around", per_minute=2, at_once=3, fails_at=0), id="failure beside reservations"
        ),
    ],
)
@in_virtual_time
async def test_typical_program_is_paid_for_once(world, program):
    await check(world, program)
