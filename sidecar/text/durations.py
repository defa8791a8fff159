"""Parses and formats durations, and formats timestamps."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

# These follow numbers in the API's errors. Job files have durations and dates instead, so their errors omit them.
AS_MS = " milliseconds"
AS_WALL_MS = ", in milliseconds since 1970"

UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
UNIT_WORDS = {
    "sec": "s", "secs": "s", "second": "s", "seconds": "s", "min": "m", "mins": "m", "minute": "m", "minutes": "m",
    "hr": "h", "hrs": "h", "hour": "h", "hours": "h", "day": "d", "days": "d",
}  # fmt: skip
# The latest time that the API supports, which is also the longest duration.
MS_MAX = 253_370_764_799_999
DURATION_FORM = "a number with its unit: ms, s, m, h or d, as in 90s, 10m, 1h30m or 1d; or a number of seconds"
# A schedule such as "every 10m", or "@every 10m" as Kubernetes writes it. The group is its duration.
EVERY = re.compile(r"@?every\b\s*(.*)", re.IGNORECASE | re.DOTALL)

_DURATION = re.compile(r"(?:\d{1,15}(?:ms|s|m|h|d))+")
_SECONDS = re.compile(r"[0-9]{1,15}")
_PART = re.compile(r"(\d+)(ms|s|m|h|d)")
_FRACTION = re.compile(r"(\d{1,9}\.\d{1,6})(ms|s|m|h|d)")
_ISO_DURATION = re.compile(r"p(\d+d)?(?:t(\d+h)?(\d+m)?(\d+s)?)?")
_UNITS = (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000), ("ms", 1))
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def parse_duration(text: str) -> int:
    """Parse a duration into milliseconds. A bare number means seconds. Raise ValueError if the text is invalid."""
    if _SECONDS.fullmatch(text):
        text = f"{text}s"
    if not is_duration(text):
        suggestion = _suggest_duration(text)
        raise ValueError(f"{text!r} is not {DURATION_FORM}" + (f"; did you mean {suggestion}?" if suggestion else ""))
    total = sum(int(amount) * UNITS_MS[unit] for amount, unit in _PART.findall(text))
    if total > MS_MAX:
        raise ValueError(f"{text!r} is longer than the maximum duration")
    return total


def is_duration(text: str) -> bool:
    return _DURATION.fullmatch(text) is not None


def _suggest_duration(text: str) -> str:
    """Suggest a valid spelling of a duration, such as ``5m`` for ``5 min``. Return "" if there is no suggestion."""
    plain = "".join(text.lower().split())
    iso = _ISO_DURATION.fullmatch(plain)
    if iso:
        plain = "".join(filter(None, iso.groups()))  # "pt1h30m" becomes "1h30m"
    short = re.sub(r"[a-z]+", lambda word: UNIT_WORDS.get(word[0], word[0]), plain)  # "5min" becomes "5m"
    if is_duration(short):
        return short
    fraction = _FRACTION.fullmatch(short)  # such as "1.5h"
    if fraction is None:
        return ""
    amount, unit = fraction.groups()
    ms = round(float(amount) * UNITS_MS[unit])
    return write_duration(ms) if ms else ""


def write_duration(ms: int) -> str:
    """Format a duration in the largest single unit that is exact. ``parse_duration`` can read the result."""
    unit = next(unit for unit in reversed(UNITS_MS) if ms % UNITS_MS[unit] == 0)
    return f"{ms // UNITS_MS[unit]}{unit}" if ms else "0s"


def duration(ms: int) -> str:
    """Format a duration in its two largest non-zero units, for sentences: ``1 h 30 min``."""
    return " ".join(_split_into_units(max(0, ms))[:2]) or "0 s"


def exact_duration(ms: int) -> str:
    """Format a duration without rounding, for schedules: ``1 h 30 min 5 s``. Zero becomes an empty string."""
    return " ".join(_split_into_units(ms))


def rounded_duration(ms: int) -> str:
    """Format a duration in one unit, for tables: ``1.5 s``. A negative value means unknown and becomes ``-``."""
    if ms < 0:
        return "-"
    if ms < 1_000:
        return f"{ms} ms"
    if ms < 120_000:
        return f"{ms / 1_000:.1f} s"
    if ms < 7_200_000:
        return f"{ms / 60_000:.1f} min"
    if ms < 172_800_000:
        return f"{ms / 3_600_000:.1f} h"
    return f"{ms / 86_400_000:.1f} d"


def _split_into_units(ms: int) -> list[str]:
    parts = []
    for unit, size in _UNITS:
        count, ms = divmod(ms, size)
        if count:
            parts.append(f"{count} {unit}")
    return parts


def utc(wall_ms: int) -> str:
    """Format a wall-clock time as ``2026-03-29 01:00:00Z``. Milliseconds are included unless they are zero."""
    moment = _EPOCH + timedelta(milliseconds=wall_ms)
    millis = wall_ms % 1_000
    return f"{moment:%Y-%m-%d %H:%M:%S}" + (f".{millis:03}" if millis else "") + "Z"
