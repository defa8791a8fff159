"""The time at which a stopping replica starts its hand-overs, on a virtual clock. The signal comes at second 100."""

from contextlib import closing

import pytest
from tenure._jobs.hand_over_timer import HandOverTimer, wait_before_hand_over
from tenure.testing._explore.loop import SimulationLoop


@pytest.mark.parametrize(
    ("finish_timeout", "drains", "expected"),
    [
        (None, {}, 115),
        (10, {}, 100),
        (20, {}, 105),
        (60, {}, 145),
        (None, {100: 25}, 110),
        (None, {101: 600}, 115),
        (None, {101: 0}, 101),
        (600, {120: 25}, 130),
        (600, {85: 25}, 100),
        (600, {95: 25, 99: 25}, 105),
        (60, {50: 25}, 145),
    ],
)
def test_earliest_deadline_starts_the_hand_overs(finish_timeout, drains, expected):
    due = []
    with closing(SimulationLoop()) as loop:
        timer = HandOverTimer(lambda: due.append(round(loop.time())))
        for second, stops_in_s in drains.items():
            loop.call_at(second, timer.note_drain, stops_in_s)
        loop.call_at(100, timer.start, wait_before_hand_over(finish_timeout or 20, is_default=not finish_timeout))
        loop.call_at(1_000, loop.stop)
        loop.run_forever()
    assert due == [expected]


@pytest.mark.parametrize(
    ("drains", "expected"), [({}, 50), ({90: 45}, 25), ({105: 25}, 20), ({105: 600}, 50), ({50: 25}, 50)]
)
def test_time_left_ends_with_the_timeout_or_drain(drains, expected):
    left = []
    with closing(SimulationLoop()) as loop:
        timer = HandOverTimer(lambda: None)
        for second, stops_in_s in drains.items():
            loop.call_at(second, timer.note_drain, stops_in_s)
        loop.call_at(100, timer.start, 45, 60)
        loop.call_at(111, timer.cancel)
        for second in (99, 110, 112):
            loop.call_at(second, lambda: left.append(round(timer.time_left(), 0)))
        loop.call_at(1_000, loop.stop)
        loop.run_forever()
    assert left == [float("inf"), expected, float("inf")]
