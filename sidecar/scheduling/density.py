"""Measures the busiest and the quietest span of a schedule, apart from exclusions and clock changes."""

from __future__ import annotations

from bisect import bisect_left
from functools import lru_cache

from sidecar.core.jobs.specification import Schedule, ScheduleKind
from sidecar.scheduling import cron

# A common year and a leap year stand for all. Fixed years give the same count on every node and at any time.
_YEARS = (2027, 2028)


def most_due(schedule: Schedule, span_ms: int) -> int:
    """Return the most due times of a cron or interval schedule that fit into a span. Raise CronError if invalid."""
    if schedule.kind is ScheduleKind.INTERVAL:
        return -(-span_ms // schedule.interval_ms)
    return _most_matches(schedule.cron, -(-span_ms // cron.MINUTE_MS))


def longest_span_ms(schedule: Schedule, count: int) -> int:
    """Return the longest time that ``count`` periods of a cron or interval schedule take."""
    if schedule.kind is ScheduleKind.INTERVAL:
        return count * schedule.interval_ms
    pattern = cron.pattern(schedule.cron)
    longest = 0
    for index, start in enumerate(pattern.minutes):
        days, end = divmod(index + count, len(pattern.minutes))
        longest = max(longest, _quietest_days(pattern.days, days) * cron.DAY_MINUTES + pattern.minutes[end] - start)
    return longest * cron.MINUTE_MS


@lru_cache(maxsize=4096)
def _quietest_days(days: cron.Days, count: int) -> int:
    """Return the most days from a matching day to the ``count``-th one after it."""
    matching = _list_matching(days)
    return max((last - first for first, last in zip(matching, matching[count:], strict=False)), default=366)


def _list_matching(days: cron.Days) -> list[int]:
    # A date that is rarer than these years still matches once.
    return [cron.first_day(year) + day for year in _YEARS for day in days.of_year(year)] or [0]


@lru_cache(maxsize=4096)
def _most_matches(expression: str, span_minutes: int) -> int:
    pattern = cron.pattern(expression)
    minutes = pattern.minutes
    most = 0
    for index, start in enumerate(minutes):
        if index and minutes[index - 1] == start - 1:  # The span from a minute earlier has at least as many.
            continue
        length, end = divmod(start + span_minutes, cron.DAY_MINUTES)
        whole_days, last_day_matches = _busiest_days(pattern.days, length)
        on_last_day = bisect_left(minutes, end) if last_day_matches else 0
        most = max(most, whole_days * len(minutes) + on_last_day - index)
    return most


@lru_cache(maxsize=4096)
def _busiest_days(days: cron.Days, length: int) -> tuple[int, bool]:
    """Return the most matches in ``length`` days from a matching one, and whether the next day can match too."""
    matching = _list_matching(days)
    known = set(matching)
    return max((bisect_left(matching, day + length) - at, day + length in known) for at, day in enumerate(matching))
