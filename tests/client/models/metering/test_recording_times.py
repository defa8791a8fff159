"""Which changed times of a system prompt are the current time."""

import pytest
from tenure._models.metering.recording.times import may_replay

MIDNIGHT = 20_000 * 1_440


def times(clock, asked, started):
    return {"dates": "", "clocks": [clock], "spans": [[MIDNIGHT + asked] * 2, [MIDNIGHT + started] * 2]}


@pytest.mark.parametrize(
    ("old", "new", "is_current"),
    [
        ("00:10", "02:20", True),
        ("05:55:01", "08:05:59.5", True),  # Nepal
        ("11:10 PM", "1:20am", True),
        ("12:10 PM", "2:20 PM", True),
        ("00:03", "01:07", True),  # built when each process started
        ("00:10", "03:20", False),
        ("00:11", "02:21", False),
        ("12:10 AM", "2:20 PM", False),
    ],
)
def test_current_time_moves_with_the_clock(old, new, is_current):
    assert may_replay(times(old, asked=10, started=3), times(new, asked=140, started=67)) == is_current
