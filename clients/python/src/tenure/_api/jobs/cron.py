"""The syntax of cron expressions. Only the sidecar computes due times."""

from __future__ import annotations

import calendar
import re
from typing import NamedTuple

LEAP_YEAR = 2024

ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class _Field(NamedTuple):
    name: str
    first: int
    last: int
    step_max: int
    names: tuple[str, ...] = ()
    special: str = ""  # a regular expression for terms that only this field allows


_FIELDS = (
    _Field("minute", 0, 59, 60),
    _Field("hour", 0, 23, 24),
    _Field("day-of-month", 1, 31, 31, special="LW?"),
    _Field("month", 1, 12, 12, ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")),
    _Field(
        "day-of-week", 0, 7, 7, ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"),
        special="0*[0-7]L|(0*[0-7]|SUN|MON|TUE|WED|THU|FRI|SAT)#0*[1-5]",
    ),
)  # fmt: skip


def minutes_of_day(expression: str) -> list[int]:
    """Return the minutes of the day at which a cron expression fires.

    If the expression is invalid, raise a ValueError that describes the allowed syntax.
    """
    texts = ALIASES.get(expression.strip().lower(), expression).upper().split()
    if len(texts) != len(_FIELDS) or not expression.isascii():
        raise ValueError(f"five fields (minute hour day-of-month month day-of-week), or {', '.join(ALIASES)}")
    minutes, hours, days, months, _ = map(_parse_field, _FIELDS, texts)

    # Reject a day that never comes, such as 30 February. If both day fields are restricted, cron fires when either
    # one matches, so the day of the week still makes such an expression valid.
    _, _, day_of_month, _, day_of_week = texts
    both_must_match = day_of_month.startswith("*") or day_of_week.startswith("*")
    longest_month = max(calendar.monthrange(LEAP_YEAR, month)[1] for month in months)
    if both_must_match and min(days) > longest_month:
        raise ValueError("a day that exists in one of the months")
    return sorted(60 * hour + minute for hour in hours for minute in minutes)


def _parse_field(field: _Field, text: str) -> set[int]:
    return {value for term in text.split(",") for value in _values(field, term)}


def _values(field: _Field, term: str) -> range:
    """Return the values that one term matches, such as "5", "MON-FRI" or "*/15". Raise ValueError if it is invalid."""
    if field.special and re.fullmatch(field.special, term):
        # A special term (see `_Field.special`) matches some day in every month. Validation does not need the exact day,
        # so return the field's first value.
        return range(field.first, field.first + 1)
    found = re.fullmatch(r"(?:\*|(\w+)(?:-(\w+))?)(?:/(\d+))?", term)  # "*", START or START-END, then maybe /STEP
    if found is None:
        raise _invalid_term(field)

    start_text, end_text, step_text = found.groups()
    start = _parse_number(field, start_text, default=field.first)
    is_open_ended = not start_text or step_text  # as in "*" and "5/10"
    end = _parse_number(field, end_text, default=field.last if is_open_ended else start)
    step = int(step_text or 1)

    is_in_range = field.first <= start <= end <= field.last and 1 <= step <= field.step_max
    steps_over_one_value = step_text and start_text and start_text == end_text  # as in "5-5/10"
    if not is_in_range or steps_over_one_value:
        raise _invalid_term(field)
    return range(start, end + 1, step)


def _parse_number(field: _Field, text: str | None, *, default: int) -> int:
    if text is None:
        return default
    if text in field.names:
        return field.first + field.names.index(text)
    if text.isdecimal():
        return int(text)
    raise _invalid_term(field)


def _invalid_term(field: _Field) -> ValueError:
    return ValueError(f"{field.first}-{field.last} as the {field.name}, in lists, ascending ranges and steps")
