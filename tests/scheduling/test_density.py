"""The count for the busiest span equals that of a search through the due times."""

import pytest

from sidecar.core.jobs.specification import DAY_MS, HOUR_MS, Schedule, ScheduleKind
from sidecar.core.kernel.field_bounds import WALL_MAX_MS
from sidecar.scheduling.density import longest_span_ms, most_due
from sidecar.scheduling.schedules import RECENT_MS, compile_schedule


@pytest.mark.gate
@pytest.mark.parametrize(
    "cron",
    ["*/5 9-17 * * 1-5", "0,50-55 1,3,5-9 * * *", "0 0 1,15,L * *", "0 0,23 * * 1,2", "* * * * *", "0 0 * 2 1#5"],
)
def test_count_equals_a_search(cron):
    schedule = Schedule(kind=ScheduleKind.CRON, cron=cron)
    times = compile_schedule(schedule)
    starts = times.due(RECENT_MS, WALL_MAX_MS, 400)
    for span_ms in (0, 1, 90_000, 900_000, 4 * HOUR_MS, DAY_MS, 80 * HOUR_MS, 31 * DAY_MS):
        assert most_due(schedule, span_ms) == max(times.count(at - 1, at - 1 + span_ms) for at in starts), span_ms


@pytest.mark.parametrize("cron", ["*/5 9-17 * * 1-5", "0,50-55 1,3,5-9 * * *", "0 0 1,15,L * *", "0 0,23 * * 1,2"])
def test_longest_span_equals_a_search(cron):
    schedule = Schedule(kind=ScheduleKind.CRON, cron=cron)
    due = compile_schedule(schedule).due(RECENT_MS, WALL_MAX_MS, 900)
    for count in (1, 2, 7, 12):
        assert longest_span_ms(schedule, count) == max(b - a for a, b in zip(due, due[count:], strict=False)), count
