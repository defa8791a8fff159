"""By when a job must have succeeded."""

from __future__ import annotations

from typing import Any

import pytest

from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.specification import Schedule, ScheduleKind
from sidecar.scheduling.expected import expected_ms, normalize_time_of_day
from tests.scheduling.times import HOUR, cron, every, iso, job, ms, once

BERLIN = "Europe/Berlin"

# Schedule, what is expected, met through, by when it must succeed.
TABLE: list[tuple[Schedule, dict[str, Any], str, str]] = [
    (cron("0 2 * * *"), {"expected_by": "06:00"}, "2026-05-04T02:00", "2026-05-05T06:00"),
    (cron("0 2 * * *"), {"expected_by": "06:00"}, "2026-05-04T01:59", "2026-05-04T06:00"),
    # In the evening, expected in the morning; and at its own time, so on the next day.
    (cron("0 22 * * *"), {"expected_by": "06:00"}, "2026-05-04T02:00", "2026-05-05T06:00"),
    (cron("0 6 * * *"), {"expected_by": "06:00"}, "2026-05-04T02:00", "2026-05-05T06:00"),
    (cron("0 2 * * *", BERLIN), {"expected_by": "06:00"}, "2026-07-04T12:00", "2026-07-05T04:00"),
    # Over days without a due time.
    (cron("0 2 * * mon"), {"expected_by": "06:00"}, "2026-05-04T02:00", "2026-05-11T06:00"),
    # The clocks are put forward: 02:30 is left out, and later by an hour.
    (cron("0 1 * * *", BERLIN), {"expected_by": "02:30"}, "2026-03-28T12:00", "2026-03-29T01:30"),
    # The clocks are put back: due at the second 02:15, expected by the second 02:30.
    (once(ms("2026-10-25T01:15"), zone=BERLIN), {"expected_by": "02:30"}, "2026-10-24T12:00", "2026-10-25T01:30"),
    (every(HOUR), {"expected_within_ms": HOUR // 2}, "2026-05-04T02:00", "2026-05-04T03:30"),
]


def met(schedule: Schedule, through: str, **expected: Any) -> Job:
    facts: dict[str, Any] = {"created_wall_ms": 0, "changed_wall_ms": 0, "changed_by": "ann", "settled_ms": 0}
    return Job(tenant="t", name="j", revision=1, spec=job(schedule, **expected), met_ms=ms(through), **facts)


@pytest.mark.parametrize(("schedule", "expected", "through", "by"), TABLE)
def test_expected_success_deadline_is_computed(
    schedule: Schedule, expected: dict[str, Any], through: str, by: str
) -> None:
    assert iso(expected_ms(met(schedule, through, **expected))) == by


def test_unset_finished_or_invalid_schedule_has_no_deadline() -> None:
    assert expected_ms(met(cron("0 2 * * *"), "2026-05-04T02:00")) == 0
    assert expected_ms(met(once(ms("2026-05-04T02:00")), "2026-05-04T02:00", expected_by="06:00")) == 0
    assert expected_ms(met(Schedule(kind=ScheduleKind.CRON, cron="?"), "2026-05-04T02:00", expected_by="06:00")) == 0


def test_time_of_day_is_normalized() -> None:
    assert [normalize_time_of_day(text) for text in ("06:00", "6:05", " 23:59 ", "24:00", "6", "6:5", "2h", "")] == [
        "06:00", "06:05", "23:59", "", "", "", "", "",
    ]  # fmt: skip
