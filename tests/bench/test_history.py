"""No command or read executes more code beside a history that is five times as long."""

import asyncio

import pytest

from bench.cost import history
from chaos.sim import thresholds
from tests.bench.test_cost import BOUNDS, NOISE_LINES, PAGE_SIZE, LineCounter

LOWERED = {
    "jobs.long_histories.ORDINARY_ROWS": 10,
    "jobs.long_histories.REMOVED_PER_TICK_MAX": 3,
}


@pytest.mark.slow
def test_cost_does_not_grow_with_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    for bound, value in BOUNDS.items():
        monkeypatch.setattr(bound, value)
    small, large = LineCounter(), LineCounter()
    with thresholds.applied(LOWERED):
        asyncio.run(history.measure(120, 10, PAGE_SIZE, small.measure))
        asyncio.run(history.measure(600, 10, PAGE_SIZE, large.measure))
    assert {call: (small[call], lines) for call, lines in large.items() if lines > small[call] + NOISE_LINES} == {}
