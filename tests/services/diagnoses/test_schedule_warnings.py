"""A schedule that is due at times that its author did not choose has a warning."""

import random
from itertools import pairwise

import pytest

from sidecar.core.jobs.specification import DAY_MS, HOUR_MS
from sidecar.core.kernel.field_bounds import WALL_MAX_MS
from sidecar.scheduling import zones
from sidecar.scheduling.schedules import RECENT_MS, compile_schedule
from sidecar.services.diagnoses.option_warnings import warnings
from tests.services.diagnoses.test_option_warnings import cron, every, job

NEW_YORK = "America/New_York"


@pytest.mark.parametrize(
    ("schedule", "warning"),
    [
        (every(DAY_MS, zone=NEW_YORK), "counts from 1970"),
        (every(6 * HOUR_MS, zone=NEW_YORK, exclude=("12-25",)), "counts from 1970"),
        (every(12 * HOUR_MS, zone=NEW_YORK, anchor_ms=RECENT_MS + 2 * HOUR_MS), '"0 9,21 * * *"'),
        (every(7 * DAY_MS), "counts from 1970"),
        (every(36 * HOUR_MS, zone=NEW_YORK), "counts from 1970"),
        (every(DAY_MS, start_ms=RECENT_MS + HOUR_MS), "counts from 1970"),
        (every(12 * HOUR_MS, zone=NEW_YORK).with_origin(None, RECENT_MS), '"0 0,12 * * *"'),
        (cron("0 9 13 * FRI"), "and also on every weekday FRI"),
        (cron("0 9 1-31/2 * *"), "1-31/2 starts again in each month"),
        (cron("0 9 1 */5 *"), "*/5 starts again in each year"),
        (cron("* */2 * * *"), "60 times"),
        (cron("0 9 30 * *"), "no day 30"),
    ],
)
def test_surprising_schedule_has_one_warning(schedule, warning):
    (found,) = warnings(job(schedule=schedule))
    assert warning in found


def test_plain_schedule_has_no_warning():
    expressions = ("@monthly", "*/15 9-17/2 * * 1-5", "5/10 * * * *", "* 9-17 * * *", "0 9 1 */3 *", "0 9 31 12 *")
    intervals = (every(DAY_MS), every(DAY_MS, zone="Europe/London"), every(7 * DAY_MS, start_ms=RECENT_MS))
    for schedule in (*map(cron, expressions), *intervals, every(600_000, start_ms=RECENT_MS + 1)):
        assert warnings(job(schedule=schedule)) == [], schedule


def test_new_interval_has_no_warning():
    for schedule in (every(DAY_MS, zone=NEW_YORK), every(7 * DAY_MS), every(DAY_MS, start_ms=RECENT_MS + HOUR_MS)):
        assert warnings(job(schedule=schedule.with_origin(None, RECENT_MS))) == [], schedule


def test_anchored_hours_keep_their_local_times_or_warn():
    for name in (NEW_YORK, "Asia/Tokyo", "Australia/Lord_Howe"):
        for hours in (2, 3, 8, 12, 24):
            schedule = every(hours * HOUR_MS, zone=name, anchor_ms=RECENT_MS)
            due = (compile_schedule(schedule).due(RECENT_MS + days * DAY_MS, WALL_MAX_MS, 12) for days in (0, 180))
            january, july = ({zones.zone(name).clock(each).time() for each in times} for times in due)
            assert (january == july) != bool(warnings(job(schedule=schedule))), schedule


def test_step_has_even_gaps_or_a_warning():
    for form, most in (("*/{} * * * *", 60), ("0 */{} * * *", 24), ("0 0 */{} * *", 30), ("0 0 * * */{}", 7)):
        for step in range(1, most + 1):
            schedule = cron(form.format(step))
            due = compile_schedule(schedule).due(RECENT_MS, WALL_MAX_MS, 64)
            is_even = len({later - earlier for earlier, later in pairwise(due)}) == 1
            assert is_even != bool(warnings(job(schedule=schedule))), schedule


def test_daily_interval_is_at_midnight_or_warns():
    for name in ("Europe/London", "Atlantic/Azores", *random.Random(0).sample(sorted(zones.names()), 20)):
        schedule = every(DAY_MS, zone=name)
        due_ms = compile_schedule(schedule).next_after(RECENT_MS + 180 * DAY_MS)
        is_midnight = f"{zones.zone(name).clock(due_ms):%H:%M}" == "00:00"
        assert is_midnight != bool(warnings(job(schedule=schedule))), name


def test_zone_with_inverted_sign_has_a_warning():
    assert "is UTC+3 all year" in zones.warning("Etc/GMT-3")
    assert zones.warning("Etc/GMT+0") == ""
