"""Warns of valid schedules that are due at other times than their authors probably mean. See option_warnings.py."""

from __future__ import annotations

import re

from sidecar.core.jobs.specification import DAY_MS, HOUR_MS, JobSpec
from sidecar.scheduling import cron, zones
from sidecar.scheduling.schedules import RECENT_MS, anchor_of, implied_anchor_ms
from sidecar.text.durations import write_duration

# A step through a whole field, such as */45, 5/45 or 0-59/45.
_STEP = re.compile(r"(?:\*|\w+|0-59|0-23|1-31)/(\d+)")
_PERIODS = ("hour", "day", "month", "year", "week")


def check_zone_of_interval(spec: JobSpec) -> str:
    schedule = spec.schedule
    every_ms = schedule.interval_ms
    if not HOUR_MS < every_ms < DAY_MS or DAY_MS % every_ms or every_ms % HOUR_MS:  # Cron has no form for 90 minutes.
        return ""
    at = zones.zone(schedule.zone)
    if not anchor_of(schedule) or len({at.offset_ms(RECENT_MS + days * DAY_MS) % every_ms for days in (0, 182)}) < 2:
        return ""
    clock = at.clock(anchor_of(schedule))
    step = every_ms // HOUR_MS
    hours = ",".join(map(str, range(clock.hour % step, 24, step)))
    return (
        f"the local times of an interval of {write_duration(every_ms)} shift when clocks change in "
        f'{schedule.zone}. To keep them, use the cron expression "{clock.minute} {hours} * * *"'
    )


def check_origin_of_interval(spec: JobSpec) -> str:
    """Report an interval from before TRUE_TIMES that is not due at its start, or at midnight in its zone."""
    schedule = spec.schedule
    if schedule.origin_ms or schedule.interval_ms < HOUR_MS or not implied_anchor_ms(schedule):
        return ""
    return (
        f"an interval of {write_duration(schedule.interval_ms)} counts from 1970-01-01 00:00 UTC, because it is "
        "older than feature level 10. Set anchor to a time at which the job should be due"
    )


def check_cron(spec: JobSpec) -> str:
    pattern = cron.pattern(spec.schedule.cron)
    minute, hour, day, month, weekday = pattern.fields
    if pattern.day_fields_or:
        return (
            f"it is due on day {day} of the month, and also on every weekday {weekday}. Set one of them to *. "
            'The first Monday of a month is "0 9 * * MON#1"'
        )
    for field, name, size, period in zip(pattern.fields, cron.FIELDS, cron.SIZES, _PERIODS, strict=True):
        for step in filter(None, map(_STEP.fullmatch, field.split(","))):
            if size % int(step[1]):
                return (
                    f"the {name} {step[0]} starts again in each {period}, so the gaps are uneven. "
                    'List the values, or use an interval such as "every 45m" or "every 2d", with start'
                )
    if minute == "*" and hour != "*" and "-" not in hour:
        return f"it is due 60 times in each hour that matches {hour}. For once, set the minute to 0"
    if month == "*" and day in ("29", "30", "31"):
        return f"it skips each month that has no day {day}. For the last day of every month, write L"
    return ""


def warn_of_new_zone(before: JobSpec | None, spec: JobSpec) -> list[str]:
    """Report that a change of the zone has moved the local time of a one-shot job or of an anchor."""
    fixed_ms = _fixed_ms(spec)
    if before is None or not fixed_ms or fixed_ms != _fixed_ms(before):
        return []
    old, new = (zones.iso(fixed_ms, each.schedule.zone) for each in (before, spec))
    option = "schedule" if spec.schedule.at_ms else "anchor"
    text = f"schedule.zone: {option} stays at {old}, which is {new} in the new zone. To move it, set {option} too"
    return [] if old == new else [text]


def _fixed_ms(spec: JobSpec) -> int:
    return 0 if spec.schedule.from_midnight else spec.schedule.at_ms or anchor_of(spec.schedule)
