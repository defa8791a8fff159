"""Formats durations and timestamps for messages."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

# These follow numbers in the API's errors. Job files have durations and dates instead, so their errors omit them.
AS_MS = " milliseconds"
AS_WALL_MS = ", in milliseconds since 1970"

_UNITS = (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000), ("ms", 1))
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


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
