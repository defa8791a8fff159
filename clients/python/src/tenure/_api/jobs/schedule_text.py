"""Reads a date and time as a job file does, and words the errors about a schedule's text."""

from __future__ import annotations

import re
from datetime import datetime

from tenure._base.text import format_value

# Such a text gets the sidecar's own error, which names the faulty field.
LOOKS_LIKE_CRON = re.compile(r"\s*(@|(CRON_)?TZ=|([\d*,/-]+\s+){2}\S+\s+\S)")
_TIME = re.compile(
    r"(\d{4}-\d\d-\d\d)[Tt ]([01]?\d|2[0-3])(:\d\d(?::\d\d(?:\.\d{1,9})?)?)\s*"
    r"(?:([Zz]|[+-]\d\d(?::?[0-5]\d)?)(?:\s+(?:[A-Z][A-Za-z]{1,4}|[+-]\d{2,4}))?)?"  # such as "+01:00 CET"
)


def describe_unreadable(schedule: object) -> str:
    return (
        'schedule must be a cron expression such as "0 9 * * MON-FRI", an interval such as "every 30m" (in s, m, h or '
        'd), or a date and time such as "2040-01-31T09:00-05:00" (omit the offset to use zone), '
        f"not {format_value(schedule)}"
    )


def parse_time(text: str) -> datetime | None:
    """Return the time, which is naive unless it has an offset, or None for any other text. A date needs an hour."""
    found = _TIME.fullmatch(text.strip())
    if found is None:
        return None
    day, hour, rest, offset = found.groups("")
    try:
        return datetime.fromisoformat(f"{day}T{hour:0>2}{rest[: len(':00:00.000')]}{offset.upper()}")
    except ValueError:  # such as 30 February
        return None


def describe_clock_change(time: datetime) -> str:
    """Return why a local time is not exactly one instant, or "" if it is."""
    first, second = (time.replace(fold=fold) for fold in (0, 1))
    if first.utcoffset() == second.utcoffset():
        return ""
    clock = f"{time:%Y-%m-%d %H:%M}"
    if first.timestamp() > second.timestamp():
        return f"{clock} does not exist in {time.tzinfo}, because a clock change skips it. Choose another time"
    return f'{clock} occurs twice in {time.tzinfo}. Pass "{first.isoformat()}" or "{second.isoformat()}"'
