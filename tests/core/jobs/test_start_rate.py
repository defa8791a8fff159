"""The limit on run starts per second."""

from __future__ import annotations

import random

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.limits.start_rate import STEP_MS
from sidecar.core.machine import Machine
from tests.core.derived import restored


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.gate
def test_starts_per_second_never_exceed_limit(seed: int) -> None:
    """Whenever there is an allowance it is used, at random moments and at those that the rate names itself."""
    chance = random.Random(seed)
    limit = chance.choice([1, 2, 7, 15, 200])
    machine = Machine(c.Limits(starts_per_second_max=limit))
    context = machine._context
    rate = machine._start_rate
    starts: list[int] = []
    for _ in range(400):
        now_ms = rate.next_ms() if chance.random() < 0.5 else context.now_ms + chance.randrange(150)
        context.move_to(c.Stamp(now_ms, 0))
        for _ in range(rate.allowance()):
            rate.count_start()
            starts.append(now_ms)
        if chance.random() < 0.1:
            machine = restored(machine)
            context = machine._context
            rate = machine._start_rate
    for start_ms in starts:
        assert sum(start_ms <= other < start_ms + 1_000 for other in starts) <= limit
    by_step: dict[int, int] = {}
    for start_ms in starts:
        by_step[start_ms // STEP_MS] = by_step.get(start_ms // STEP_MS, 0) + 1
    assert max(by_step.values()) <= max(1, -(-limit // 10))


@pytest.mark.parametrize("limit", [1, 3, 10, 25, 200])
def test_start_rate_reports_earliest_allowed_start(
    limit: int,
) -> None:
    machine = Machine(c.Limits(starts_per_second_max=limit))
    context = machine._context
    rate = machine._start_rate
    started = 0
    while context.now_ms < 11_000:
        while rate.allowance():
            rate.count_start()
            started += 1
        next_ms = rate.next_ms()
        context.move_to(c.Stamp(next_ms - 1, 0))
        assert rate.allowance() == 0
        context.move_to(c.Stamp(next_ms, 0))
        assert rate.allowance() > 0
    assert started >= limit * 9
