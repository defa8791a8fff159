"""Tells the current time in a system prompt from a time that says which work to do.

A *moment* is a date, a time of day, a date with its time of day, or a Unix time. One that has changed is the current
time only if both values were right, in the same time zone, when their prompts were built.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable
from datetime import date, timedelta
from typing import NotRequired, TypedDict

from tenure._models.loops.prompts import CLOCKS, DATES

DAY_MINUTES = 1_440
ZONE_MINUTES = 15  # Every time zone's offset is a multiple of this.
WEST_MINUTES = 12 * 60
EAST_MINUTES = 14 * 60
SKEW_S = 5
STARTUP_S = 60
MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_MOMENTS = re.compile(
    rf"{DATES.pattern}(?:,?(?: at)? ?{CLOCKS.pattern})?|{CLOCKS.pattern}|\b[12]\d{{9}}(?:\d{{3}}|\.\d+)?\b"
)
_LOADED_AT = time.time()


class PromptTimes(TypedDict):
    """The times of a system prompt, as they are stored. Releases before 0.10.0 neither store nor read its moments."""

    moments: NotRequired[list[str]]
    # When the prompt may have been built, as the first and last Unix minute: in the attempt, or at the process's start.
    spans: NotRequired[list[list[int]]]
    # Only a recorded request has these: a digest of its dates, and its times of day and Unix times.
    dates: NotRequired[str]
    clocks: NotRequired[list[str]]


def list_moments(text: str) -> list[str]:
    return _MOMENTS.findall(text)


def read_times(moments: Iterable[str], attempt_age_s: float) -> PromptTimes:
    now = time.time()
    spans = ((now - attempt_age_s - SKEW_S, now + SKEW_S), (_LOADED_AT - STARTUP_S, _LOADED_AT + STARTUP_S))
    return PromptTimes(moments=list(moments), spans=[[int(each // 60) for each in span] for span in spans])


def are_equal(recorded: PromptTimes, present: PromptTimes) -> bool:
    return recorded.get("dates") == present.get("dates") and recorded.get("clocks") == present.get("clocks")


def may_replay(recorded: PromptTimes, present: PromptTimes) -> bool:
    """Return False if the prompts are known to differ in a moment that is not the current time."""
    if "moments" in recorded:
        before, after = recorded["moments"], present["moments"]
    elif "clocks" in recorded and "clocks" in present:
        before, after = recorded["clocks"], present["clocks"]
    else:
        return True
    return len(before) == len(after) and all(
        old == new or _list_zones(old, recorded) & _list_zones(new, present)
        for old, new in zip(before, after, strict=True)
    )


def _list_zones(moment: str, times: PromptTimes) -> set[tuple[int, int]]:
    """Return each span's index with the offsets from UTC at which the moment was right during that span."""
    is_bare_date = DATES.fullmatch(moment) is not None
    # The date of a process's start is not today's any more. A time of day may lack its "PM", and then looks early.
    spans = times["spans"][:1] if is_bare_date else times["spans"]
    west = WEST_MINUTES if is_bare_date else DAY_MINUTES
    zones: set[tuple[int, int]] = set()
    for index, (first, last) in enumerate(spans):
        days = range((first - west) // DAY_MINUTES, (last + EAST_MINUTES) // DAY_MINUTES + 1)
        for start, end in _list_readings(moment, days):
            lowest = max(start - last, -west)
            highest = min(end - first, EAST_MINUTES)
            offsets = range(lowest + -lowest % ZONE_MINUTES, highest + 1, ZONE_MINUTES)
            zones.update((index, offset) for offset in offsets)
    return zones


def _list_readings(moment: str, days: range) -> list[tuple[int, int]]:
    """Return the first and last local minute of each period that a moment can mean, in these days since 1970."""
    shown_date = DATES.match(moment)
    clock = CLOCKS.search(moment, shown_date.end() if shown_date else 0)
    if not shown_date and not clock:
        return [(int(moment[:10]) // 60,) * 2]
    midnights = [day * DAY_MINUTES for day in days if not shown_date or _names_day(shown_date[0], day)]
    first, last = (_minute_of(clock[0]),) * 2 if clock else (0, DAY_MINUTES - 1)
    return [(midnight + first, midnight + last) for midnight in midnights]


def _names_day(text: str, days_since_1970: int) -> bool:
    named = date(1970, 1, 1) + timedelta(days_since_1970)
    year, month, day = named.year, named.month, named.day
    numbers = tuple(map(int, re.findall(r"\d+", text)))
    if any(each in text for each in MONTHS):
        return MONTHS[month - 1] in text and numbers in ((day,), (day, year))
    return numbers in ((year, month, day), (day, month, year), (month, day, year))


def _minute_of(clock: str) -> int:
    hours, _, rest = clock.lower().partition(":")
    hour = int(hours) % 12 + 12 * rest.endswith("pm") if rest.endswith("m") else int(hours)
    return hour * 60 + int(rest[:2])
