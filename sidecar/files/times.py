"""Parses and formats times: RFC 3339, or a local time in a given zone."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

from sidecar.text.durations import MS_MAX, UNITS_MS, parse_duration

DAY_MS = UNITS_MS["d"]
SECONDS_DIGITS = 10
MILLIS_DIGITS = 13
MOMENT_FORM = "RFC 3339, as in 2026-03-29T09:00:00+02:00 or 2026-03-29T07:00:00Z"

_MOMENT = re.compile(
    r"(?P<day>\d{4}-\d\d-\d\d)(?:[Tt ](?P<hour>\d{1,2})(?P<rest>:\d\d(?::\d\d)?)(?P<fraction>\.\d{1,9})?)?"
    # A zone name after the offset is ignored. Tenure itself prints times that way: '+01:00 CET'.
    r"\s*(?P<offset>[Zz]|[+-]\d\d(?::?\d\d)?)?(?P<name>\s+(?:[A-Z][A-Za-z]{1,4}|[+-]\d{2,4}))?"
)
_CLOCK = re.compile(r"(?:(today|yesterday|tomorrow)\s+)?(\d{1,2}):(\d\d)(?::(\d\d))?")
DAYS = {"yesterday": -1, "today": 0, "tomorrow": 1}
EPOCH = datetime(1970, 1, 1)


class SkippedTimeError(ValueError):
    """A local time does not exist, because a clock change skips it.

    If an occurrence was moved away from the skipped time, it is now due between ``from_ms`` and ``until_ms``.
    """

    def __init__(self, text: str, from_ms: int, until_ms: int) -> None:
        super().__init__(text)
        self.from_ms = from_ms
        self.until_ms = until_ms


class TimeFormError(ValueError):
    """A time is written in an unknown form. ``problem`` is the message without the advice on how to write it."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"{problem}; write {MOMENT_FORM}")
        self.problem = problem


def problem_of(error: ValueError) -> str:
    """Return what is wrong with a time, for a caller that gives its own advice."""
    return error.problem if isinstance(error, TimeFormError) else str(error)


def parse_moment(text: str, zone: str | None) -> int:
    """Parse a time into UTC milliseconds.

    A time without an offset is local to ``zone``. If ``zone`` is None, an offset is required. Raise ValueError if the
    text is invalid, or if a clock change skips or repeats the local time.
    """
    found = _MOMENT.fullmatch(text.strip())
    if found is None or _lacks_a_part(found):
        raise TimeFormError(f"{text!r} is not a time")

    clock = found["hour"].rjust(2, "0") + found["rest"] if found["hour"] else "00:00"
    try:
        naive = datetime.fromisoformat(f"{found['day']}T{clock}")
    except ValueError as error:
        raise ValueError(f"{text!r} is not a time: {error}") from error
    decimals = (found["fraction"] or "").removeprefix(".")
    millis = int(decimals[:3].ljust(3, "0"))  # ".5" is 500 ms
    local_ms = (naive - EPOCH) // timedelta(milliseconds=1) + millis

    if found["offset"] is not None:
        return _check_range(local_ms - _offset_ms(found["offset"]), text)
    if zone is None:
        raise TimeFormError(f"{text!r} has no UTC offset")
    return _check_range(_local_to_utc(local_ms, zone, text), text)


def _lacks_a_part(moment: re.Match[str]) -> bool:
    """Return whether a time has an offset without an hour, or a zone's name without an offset."""
    if moment["offset"]:
        return moment["hour"] is None
    return bool(moment["name"])


def _check_range(ms: int, text: str) -> int:
    if not 0 < ms <= MS_MAX:
        raise ValueError(f"{text!r} is not between 1970 and 9998")
    return ms


def _offset_ms(offset: str) -> int:
    """Convert a UTC offset such as "Z", "+02", "+0200" or "-02:30" to milliseconds."""
    if offset in "Zz":
        return 0
    hours = int(offset[1:3])
    minutes = int(offset[3:].lstrip(":") or 0)
    if hours > 23 or minutes > 59:
        raise ValueError(f"{offset!r} is not an offset, as in +02:00")
    sign = -1 if offset.startswith("-") else 1
    return sign * (hours * 60 + minutes) * 60_000


def _local_to_utc(local_ms: int, name: str, text: str) -> int:
    """Convert a local time in the named zone to UTC milliseconds.

    Clock changes are days apart, so the only candidate offsets are those of the day before and the day after.
    """
    from sidecar.scheduling.zones import zone

    rules = zone(name)
    offset_before = rules.offset_ms(local_ms - DAY_MS)
    offset_after = rules.offset_ms(local_ms + DAY_MS)
    candidates = sorted({local_ms - offset_before, local_ms - offset_after})
    # A candidate fits if it converts back to the given local time.
    fitting = [utc_ms for utc_ms in candidates if utc_ms + rules.offset_ms(utc_ms) == local_ms]
    if not fitting:
        message = f"{text!r} does not exist in {name}: a clock change skips it"
        raise SkippedTimeError(message, from_ms=local_ms - offset_after, until_ms=local_ms - offset_before)
    if len(fitting) > 1:
        both = " or ".join(rfc3339(each, name) for each in fitting)
        raise ValueError(f"{text!r} occurs twice in {name}: specify which one, {both}")
    return fitting[0]


def parse_when(text: str, zone: str, now_ms: int) -> int:
    """Parse an absolute or relative time from the command line. Raise ValueError if the text is invalid.

    The accepted forms are:

    * RFC 3339
    * a local time in ``zone``: ``09:00`` (today), ``yesterday`` or ``yesterday 09:00``
    * ``now``, ``2h ago`` or ``in 2h``
    * Unix time in seconds or milliseconds
    """
    text = " ".join(text.split())
    words = text.lower()
    if words == "now":
        return now_ms
    if words.endswith(" ago"):
        return _check_range(now_ms - parse_duration(words.removesuffix(" ago")), text)
    if words.startswith("in "):
        return _check_range(now_ms + parse_duration(words.removeprefix("in ")), text)
    looks_like_unix_time = text.isascii() and text.isdigit() and len(text) > 7
    if looks_like_unix_time:
        return _parse_unix_time(text)

    # A day without a time, such as "yesterday", means its midnight.
    clock = _CLOCK.fullmatch(f"{words} 00:00" if words in DAYS else words)
    if clock is None:
        return parse_moment(text, zone)
    word, hour, minute, second = clock.groups()
    day = local_day(now_ms, zone) + timedelta(days=DAYS.get(word, 0))
    return parse_moment(f"{day:%Y-%m-%d}T{int(hour):02}:{minute}:{second or '00'}", zone)


def _parse_unix_time(digits: str) -> int:
    """Parse a Unix time. Its length distinguishes seconds from milliseconds for all times from 2001 to 2286."""
    if len(digits) == SECONDS_DIGITS:
        return int(digits) * 1_000
    if len(digits) == MILLIS_DIGITS:
        return int(digits)
    raise TimeFormError(
        f"{digits!r} is not a time: {SECONDS_DIGITS} digits are seconds since 1970, {MILLIS_DIGITS} are milliseconds"
    )


def seconds_taken_for_ms(ms: int) -> str:
    """Detect Unix seconds that were given as milliseconds. Return the intended time in RFC 3339, or "" otherwise."""
    return rfc3339(ms * 1_000) if len(str(ms)) == SECONDS_DIGITS else ""


def local_day(ms: int, name: str) -> datetime:
    """Return the local date and time at ``ms`` in the named zone, as a naive datetime."""
    from sidecar.scheduling.zones import zone

    return EPOCH + timedelta(milliseconds=ms + zone(name).offset_ms(ms))


def rfc3339(ms: int, zone_name: str = "UTC") -> str:
    """Format a time as RFC 3339. Milliseconds appear only if they are not zero."""
    offset = 0
    if zone_name != "UTC":
        from sidecar.scheduling.zones import zone

        offset = zone(zone_name).offset_ms(ms)
    moment = EPOCH + timedelta(milliseconds=ms + offset)
    fraction = f".{ms % 1_000:03}" if ms % 1_000 else ""
    minutes = abs(offset) // 60_000
    sign = "-" if offset < 0 else "+"
    ending = f"{sign}{minutes // 60:02}:{minutes % 60:02}" if offset else "Z"
    return f"{moment:%Y-%m-%dT%H:%M:%S}{fraction}{ending}"


def now_ms() -> int:
    return round(datetime.now(UTC).timestamp() * 1_000)
