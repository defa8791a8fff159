"""Dates and time windows that are excluded from a schedule, in the schedule's time zone.

``2026-12-25`` excludes one day, and ``12-25`` excludes that day every year. ``2026-12-24/2026-12-26`` excludes three
days. ``2026-12-24 18:00/2026-12-27 06:00`` excludes a window that ends at 06:00.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import date, datetime, timedelta
from functools import lru_cache

from sidecar.scheduling.changes import Times
from sidecar.scheduling.zones import DAY_MS, Zone

# The longest span that a search for a due time covers. Without a limit, the search would never end if every due time is
# excluded.
SEARCH_MAX_MS = 100 * 366 * DAY_MS
ALLOWED = "a day as 2026-12-25 or 12-25 (each year), or a window as 2026-12-24 18:00/2026-12-27 06:00"
_YEARLY = re.compile(r"(\d\d)-(\d\d)")
_DATE = re.compile(r"\d{4}-\d\d-\d\d")
_LEAP_YEAR = 2024

Window = tuple[int, int]  # start and end, in UTC milliseconds


class Exclusions:
    """The parsed exclusions of a schedule. The constructor raises ValueError if one of the texts is invalid."""

    def __init__(self, texts: Iterable[str], zone: Zone) -> None:
        self._zone = zone
        self._fixed: list[Window] = []
        self._yearly: list[tuple[int, int]] = []
        for text in texts:
            if found := _YEARLY.fullmatch(text):
                # This raises ValueError for a day that does not exist. The leap year allows 02-29.
                day = date(_LEAP_YEAR, int(found[1]), int(found[2]))
                self._yearly.append((day.month, day.day))
            else:
                start, end = _parse_window(text)
                self._fixed.append((zone.instant_ms(start), zone.instant_ms(end)))

    def between(self, from_ms: int, until_ms: int) -> list[Window]:
        """Return the windows that overlap from_ms <= t < until_ms, in order. Windows that touch are merged."""
        joined: list[Window] = []
        for start, end in sorted(self._all(from_ms, until_ms)):
            if end <= from_ms or start >= until_ms:
                continue
            touches_previous = joined and start <= joined[-1][1]
            if touches_previous:
                previous_start, previous_end = joined[-1]
                joined[-1] = (previous_start, max(previous_end, end))
            else:
                joined.append((start, end))
        return joined

    def over(self, at_ms: int) -> Window | None:
        """Return the excluded window that contains ``at_ms``, if any."""
        return next(iter(self.between(at_ms, at_ms + 1)), None)

    def _all(self, from_ms: int, until_ms: int) -> Iterator[Window]:
        """Yield all fixed windows, and the yearly ones of each year that the range may touch, in no order."""
        yield from self._fixed
        if self._yearly:
            first = self._zone.clock(from_ms - DAY_MS).year
            last = self._zone.clock(until_ms + DAY_MS).year
            for year in range(first, last + 1):
                yield from _days_of(self._zone, tuple(self._yearly), year)


class TimesWithExclusions:
    """The due times of a schedule, minus the excluded times."""

    def __init__(self, times: Times, exclusions: Exclusions) -> None:
        self.times = times
        self.exclusions = exclusions

    def first(self, from_ms: int, until_ms: int) -> int | None:
        until_ms = min(until_ms, from_ms + SEARCH_MAX_MS)
        while (found := self.times.first(from_ms, until_ms)) is not None:
            window = self.exclusions.over(found)
            if window is None:
                return found
            _, window_end_ms = window
            from_ms = window_end_ms
        return None

    def last(self, from_ms: int, until_ms: int) -> int | None:
        from_ms = max(from_ms, until_ms - SEARCH_MAX_MS)
        while (found := self.times.last(from_ms, until_ms)) is not None:
            window = self.exclusions.over(found)
            if window is None:
                return found
            window_start_ms, _ = window
            until_ms = window_start_ms
        return None

    def count(self, from_ms: int, until_ms: int) -> int:
        windows = self.exclusions.between(from_ms, until_ms) if from_ms < until_ms else []
        left_out = sum(self.times.count(max(start, from_ms), min(end, until_ms)) for start, end in windows)
        return self.times.count(from_ms, until_ms) - left_out


def _parse_window(text: str) -> tuple[datetime, datetime]:
    """Parse a date or "FIRST/LAST" into a local start and an exclusive end."""
    first, slash, last = (part.strip() for part in text.partition("/"))
    start = _parse_local_time(first)
    end = _parse_local_time(last) if slash else start
    if _DATE.fullmatch(last or first):  # a date without a time includes that whole day
        end += timedelta(days=1)
    if end <= start:
        raise ValueError("it ends before it starts")
    return start, end


def _parse_local_time(text: str) -> datetime:
    moment = datetime.fromisoformat(text)
    if moment.tzinfo is not None:
        raise ValueError("it uses the zone of the schedule and must not have an offset")
    return moment


@lru_cache(maxsize=1_024)
def _days_of(zone: Zone, days: tuple[tuple[int, int], ...], year: int) -> tuple[Window, ...]:
    """Return the window of each (month, day) in ``year``."""
    found = []
    for month, day in days:
        try:
            start = datetime(year, month, day)
            found.append((zone.instant_ms(start), zone.instant_ms(start + timedelta(days=1))))
        # Skip a date that this year lacks (29 February), or whose end is beyond the range of datetime.
        except (ValueError, OverflowError):
            continue
    return tuple(found)
