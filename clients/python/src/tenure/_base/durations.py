"""Parsing of durations: seconds, a timedelta, or text such as ``"10m"``, as in job files and on the command line.

Infinity means the longest supported duration. For a timeout, so does a year or more. No other duration is shortened.
"""

from __future__ import annotations

import math
import re
from datetime import timedelta

from tenure._base import errors
from tenure._base.text import format_value

Seconds = float | timedelta | str

# One year, in seconds. Each option also has its own maximum.
LONGEST = 366 * 86_400.0
# More seconds than any range allows. As milliseconds, they still fit a field, so the sidecar can reject them.
OVERLONG = 1e12

_UNITS = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600, "d": 86_400}
_PART = re.compile(r"([0-9]{1,15})(ms|[smhd])")
_TEXT = re.compile(rf"(?:{_PART.pattern})+|[0-9]{{1,15}}")


def seconds(time: Seconds | None, field: str, *, zero: bool = True, longest: float = LONGEST) -> float:
    """Convert a duration to seconds, capped at ``longest``. None means one year.

    Raises InvalidArgument, naming ``field``, if the duration is invalid, or if it is 0 and ``zero`` is false.
    """
    if time is None:
        return LONGEST
    if isinstance(time, timedelta):
        time = time.total_seconds()
    if isinstance(time, str):
        time = _parse_text(time, field)
    if isinstance(time, bool) or not isinstance(time, (int, float)):
        message = f"{field} must be a number, a timedelta or text such as '10m', not {format_value(time)}"
        raise errors.UnsupportedType(message, facts={"field": field})
    is_allowed = time >= 0 if zero else time > 0  # false for NaN too
    if not is_allowed:
        allowed = "0 or more" if zero else "more than 0"
        raise errors.InvalidArgument(f"{field} must be {allowed}, not {time!r}", facts={"field": field})
    return float(min(time, longest))


def _parse_text(text: str, field: str) -> float:
    if _TEXT.fullmatch(text) is None:
        message = f"{field} must be a duration such as '90s', '10m' or '1h30m', not {format_value(text)}"
        raise errors.InvalidArgument(message, facts={"field": field})
    if text.isdecimal():
        return float(text)
    return sum(int(number) * _UNITS[unit] for number, unit in _PART.findall(text))


def resolve_timeout(timeout: Seconds | None, usual: float) -> float:
    """Return the timeout of a call in seconds: ``timeout``, or ``usual`` if that is None."""
    return usual if timeout is None else seconds(timeout, "timeout", zero=False)


def milliseconds(time: Seconds, field: str, most: int, *, is_timeout: bool = False) -> int:
    """Convert a duration to milliseconds. An unlimited one becomes ``most``, the cluster's maximum for this field."""
    found = seconds(time, field, longest=OVERLONG)
    is_unlimited = found >= LONGEST if is_timeout else time == math.inf
    return most if is_unlimited else round(found * 1000)


def parse_milliseconds(time: Seconds, field: str, most: int) -> int:
    """Convert a duration like `milliseconds`, but treat a number without a unit as milliseconds."""
    if isinstance(time, str) and time.isdecimal():
        time = int(time)
    if isinstance(time, (int, float)) and time != math.inf:
        time = seconds(time, field, longest=OVERLONG * 1000) / 1000  # An error quotes the caller's own number.
    return milliseconds(time, field, most)
