"""Calendar arithmetic that finds the hour, day or month around a given time in a time zone.

The core does not use the time zone database, because it differs between machines. Instead, the log entry that sets a
budget carries the UTC offsets of the budget's zone.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import pairwise

from sidecar.core.extensions.budgets.specification import Window

HOUR_MS = 3_600_000
DAY_MS = 86_400_000
OFFSETS_MAX = 200

# Sorted (UTC time, offset) pairs. Each offset applies from its time on; the first one also applies to earlier times.
Offsets = tuple[tuple[int, int], ...]
UTC: Offsets = ((0, 0),)


def local_ms(offsets: Offsets, wall_ms: int) -> int:
    """Convert a UTC time to local time. The first offset also applies to the time before it begins."""
    begun = bisect_right(offsets, wall_ms, key=lambda each: each[0])  # the number of offsets that have begun
    _, ahead_ms = offsets[max(0, begun - 1)]
    return wall_ms + ahead_ms


def around(window: Window, offsets: Offsets, wall_ms: int) -> tuple[int, int]:
    """Return the start and end, in UTC, of the window that contains ``wall_ms``.

    When daylight saving time repeats an hour, that makes two hourly windows. A day may have 23 or 25 hours.
    """
    local = local_ms(offsets, wall_ms)
    if window is Window.HOUR:
        start_ms = wall_ms - local % HOUR_MS
        return start_ms, start_ms + HOUR_MS
    day = local // DAY_MS
    # Daylight saving time set the clocks back across midnight. The next day has already begun once, so count this time
    # as part of that day.
    if _first_ms(offsets, day + 1) <= wall_ms:
        day += 1
    first, after = (day, day + 1) if window is Window.DAY else _month(day)
    return _first_ms(offsets, first), _first_ms(offsets, after)


def _first_ms(offsets: Offsets, day: int) -> int:
    """Return the UTC time at which a local day first begins."""
    local_midnight_ms = day * DAY_MS
    _, ahead_ms = offsets[0]
    start_ms = local_midnight_ms - ahead_ms
    for change_ms, ahead_ms in offsets[1:]:
        if start_ms < change_ms:  # The day has begun before this change of the offset.
            break
        # If the clocks jump forward across midnight, the day begins at the moment of the jump.
        start_ms = max(change_ms, local_midnight_ms - ahead_ms)
    return start_ms


def format_utc(wall_ms: int) -> str:
    """Format a time as RFC 3339. Milliseconds appear only if they are not zero."""
    day, ms = divmod(wall_ms, DAY_MS)
    first, _ = _month(day)
    year, month = divmod(_estimate_month(first + 15), 12)  # The estimate is exact in the middle of a month.
    clock = f"{ms // 3_600_000:02}:{ms // 60_000 % 60:02}:{ms // 1_000 % 60:02}"
    fraction = f".{ms % 1_000:03}" if ms % 1_000 else ""
    return f"{year}-{month + 1:02}-{day - first + 1:02}T{clock}{fraction}Z"


def _estimate_month(day: int) -> int:
    """Return the month of a day, counted from January of the year 0. Near a month's ends, it can be off by one."""
    return 1970 * 12 + day * 4_800 // 146_097  # 400 years have 4,800 months and 146,097 days


def _month(day: int) -> tuple[int, int]:
    """Return the first day of the month that contains ``day``, and of the next month. Days count from 1970-01-01."""
    near = _estimate_month(day)
    # The estimate can be off by one, so try the months on both sides too, and take the first that ends after the day.
    firsts = map(_first_day, range(near - 1, near + 3))
    return next((first, after) for first, after in pairwise(firsts) if day < after)


def _first_day(months: int) -> int:
    """Return the first day of a month, in days since 1970-01-01. ``months`` counts from January of the year 0.

    The formula starts each year in March, which makes the leap day the last day of the year.
    """
    year, month = divmod(months - 2, 12)
    leap_days = year // 4 - year // 100 + year // 400
    days_since_march = (153 * month + 2) // 5  # From March on, every five months have 153 days.
    days_before_1970 = 719_468
    return year * 365 + leap_days + days_since_march - days_before_1970
