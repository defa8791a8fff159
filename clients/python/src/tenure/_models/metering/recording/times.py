"""Tells the current time in a system prompt from a time that says which work to do.

A *clock* is a time of day or a Unix time in the prompt. One that has changed is the current time only if both values
were right, in the same time zone, when their prompts were built.
"""

from __future__ import annotations

import time
from typing import NotRequired, TypedDict

from tenure._models.metering.recording.identity import Identity

__all__ = ["Times", "are_equal", "may_replay", "read_times"]

DAY_MINUTES = 1_440
ZONE_MINUTES = 15  # Every time zone's offset is a multiple of this.
SKEW_S = 5
STARTUP_S = 60
_LOADED_AT = time.time()


class Times(TypedDict):
    """The times of a system prompt. Earlier releases stored only its dates."""

    dates: str  # as in `Identity`
    clocks: NotRequired[list[str]]
    # When the prompt may have been built, as the first and last Unix minute: in the attempt, or at the process's start.
    spans: NotRequired[list[list[int]]]


def read_times(identity: Identity, attempt_age_s: float) -> Times:
    if not identity.clocks:
        return Times(dates=identity.dates)
    now = time.time()
    spans = ((now - attempt_age_s - SKEW_S, now + SKEW_S), (_LOADED_AT - STARTUP_S, _LOADED_AT + STARTUP_S))
    minutes = [[int(each // 60) for each in span] for span in spans]
    return Times(dates=identity.dates, clocks=list(identity.clocks), spans=minutes)


def are_equal(recorded: Times, present: Times) -> bool:
    return recorded["dates"] == present["dates"] and recorded.get("clocks") == present.get("clocks")


def may_replay(recorded: Times, present: Times) -> bool:
    """Return False if the prompts are known to differ in a clock that is not the current time."""
    if "clocks" not in recorded or "clocks" not in present:
        return True
    return len(recorded["clocks"]) == len(present["clocks"]) and all(
        old == new or _list_zones(old, recorded) & _list_zones(new, present)
        for old, new in zip(recorded["clocks"], present["clocks"], strict=True)
    )


def _list_zones(clock: str, times: Times) -> set[tuple[int, int]]:
    """Return each span's index with the offsets from UTC at which the clock was right during that span."""
    shown = _minute_of(clock)
    return {
        (index, (shown - minute) % DAY_MINUTES)
        for index, (first, last) in enumerate(times["spans"])
        for minute in range(first + (shown - first) % ZONE_MINUTES, last + 1, ZONE_MINUTES)
    }


def _minute_of(clock: str) -> int:
    hours, colon, rest = clock.lower().partition(":")
    if not colon:
        return int(clock[:10]) // 60
    hour = int(hours) % 12 + 12 * rest.endswith("pm") if rest.endswith("m") else int(hours)
    return hour * 60 + int(rest[:2])
