"""Whole days follow the zone's calendar; days and windows are left out."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sidecar.core.jobs.specification import Schedule, ScheduleKind
from sidecar.core.kernel.field_bounds import WALL_MAX_MS
from sidecar.scheduling.schedules import compile_schedule, problems
from sidecar.scheduling.zones import DAY_MS, zone

MONDAY = int(datetime(2026, 10, 12, 7, tzinfo=UTC).timestamp() * 1000)  # 09:00 in Berlin


def days(count: int, anchor_ms: int = MONDAY, **more: object) -> Schedule:
    given = {"zone": "Europe/Berlin", **more}
    return Schedule(kind=ScheduleKind.INTERVAL, interval_ms=count * DAY_MS, anchor_ms=anchor_ms, **given)  # type: ignore[arg-type]


def clocks(schedule: Schedule, from_ms: int, count: int) -> list[str]:
    due = compile_schedule(schedule).due(from_ms - 1, from_ms + 400 * DAY_MS, count)
    return [f"{zone(schedule.zone).clock(at):%m-%d %H:%M}" for at in due]


def test_two_week_interval_keeps_local_time() -> None:
    assert clocks(days(14), MONDAY, 4) == ["10-12 09:00", "10-26 09:00", "11-09 09:00", "11-23 09:00"]
    assert clocks(days(14, zone="UTC"), MONDAY, 3) == ["10-12 07:00", "10-26 07:00", "11-09 07:00"]
    assert "Every 14 days at 09:00, Europe/Berlin" in compile_schedule(days(14)).describe()


def test_skipped_or_repeated_local_time_is_due_once() -> None:
    at = int(datetime(2026, 3, 28, 1, 30, tzinfo=UTC).timestamp() * 1000)  # 02:30
    assert clocks(days(1, at), at, 3) == ["03-28 02:30", "03-29 03:00", "03-30 02:30"]
    at = int(datetime(2026, 10, 24, 0, 30, tzinfo=UTC).timestamp() * 1000)
    assert clocks(days(1, at), at, 3) == ["10-24 02:30", "10-25 02:30", "10-26 02:30"]


def test_excluded_days_and_windows_are_skipped() -> None:
    left_out = ("2026-12-25", "12-31", "2026-12-27 10:00/2026-12-29 09:00", "2027-01-02/2027-01-03")
    start = int(datetime(2026, 12, 24, tzinfo=UTC).timestamp() * 1000)
    daily = Schedule(kind=ScheduleKind.CRON, cron="0 9 * * *", zone="Europe/Berlin", exclude=left_out)
    assert clocks(daily, start, 8) == [
        "12-24 09:00", "12-26 09:00", "12-27 09:00", "12-29 09:00", "12-30 09:00", "01-01 09:00", "01-04 09:00",
        "01-05 09:00",
    ]  # fmt: skip
    compiled = compile_schedule(daily)
    christmas = int(datetime(2026, 12, 25, 8, tzinfo=UTC).timestamp() * 1000)
    assert compiled.leaves_out(christmas) and not compiled.is_due(christmas)
    assert not compiled.leaves_out(christmas + 1) and not compiled.leaves_out(christmas + DAY_MS)


def test_exclusion_ends_at_end_of_day_or_exact_time() -> None:
    left_out = ("2027-01-02/2027-01-03 06:00", "2027-01-05 10:00/2027-01-06", "02-29")
    daily = Schedule(kind=ScheduleKind.CRON, cron="0 9 * * *", exclude=left_out)
    start = int(datetime(2027, 1, 1, tzinfo=UTC).timestamp() * 1000)
    assert clocks(daily, start, 5) == ["01-01 09:00", "01-03 09:00", "01-04 09:00", "01-05 09:00", "01-07 09:00"]
    leap_year = int(datetime(2028, 2, 28, tzinfo=UTC).timestamp() * 1000)
    assert clocks(daily, leap_year, 2) == ["02-28 09:00", "03-01 09:00"]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("christmas", "allowed: a day as 2026-12-25"),
        ("02-30", "day"),
        ("2026-12-25/2026-12-24", "ends before it starts"),
        ("2026-12-25T00:00Z/2026-12-26", "zone"),
    ],
)
def test_invalid_exclusion_is_rejected(text: str, said: str) -> None:
    (problem,) = problems(days(1, exclude=(text,)))
    assert problem.field == "exclude"
    assert said in str(problem)


def test_fully_excluded_schedule_is_rejected() -> None:
    (problem,) = problems(Schedule(kind=ScheduleKind.CRON, cron="0 9 25 12 *", exclude=("12-25",)))
    assert "all its times are excluded" in str(problem)


START = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.gate
@given(
    windows=st.lists(st.tuples(st.integers(0, 400), st.integers(0, 20)), max_size=5),
    every=st.sampled_from([DAY_MS, 5 * DAY_MS, 7 * 3_600_000]),
    first=st.integers(0, 300),
    length=st.integers(0, 100),
)
def test_forward_backward_and_count_queries_agree_under_exclusions(
    windows: list[tuple[int, int]], every: int, first: int, length: int
) -> None:
    texts = [
        f"{START + timedelta(days=day):%Y-%m-%d}/{START + timedelta(days=day + more):%Y-%m-%d}" for day, more in windows
    ]
    schedule = Schedule(
        kind=ScheduleKind.INTERVAL, interval_ms=every, zone="America/New_York", exclude=(*texts, "07-04")
    )
    compiled = compile_schedule(schedule)
    start = int((START + timedelta(days=first)).timestamp() * 1000)
    end = start + length * DAY_MS
    due = compiled.due(start, end, 10_000)
    assert due == compiled.latest(start, end, 10_000)
    assert compiled.count(start, end) == len(due)
    whole = compile_schedule(Schedule(kind=ScheduleKind.INTERVAL, interval_ms=every, zone="America/New_York"))
    assert due == [at for at in whole.due(start, end, 10_000) if compiled.exclusions.over(at) is None]


def test_yearly_exclusion_applies_up_to_maximum_time() -> None:
    daily = Schedule(kind=ScheduleKind.CRON, cron="0 0 * * *", exclude=("12-31",))
    assert compile_schedule(daily).previous_at_or_before(WALL_MAX_MS) == WALL_MAX_MS + 1 - 2 * DAY_MS
