"""Cron expressions as patterns over the local calendar, independent of time zones and clocks.

cronsim parses the expression and decides which dates match. The results are kept in one table of the minutes of a day,
and one table of days for each of the 14 possible calendars of a year. A query therefore costs a few lookups however
distant its answer is, and an expression that never matches is detected without a search.

The tests compare against cronsim's own iterator, but this module does not use that iterator, because it:

* jumps back to the first pass when it starts in the second pass of a repeated hour,
* skips due times where clocks change by, or at, a fraction of an hour,
* treats a midnight that a clock change skips as if it existed,
* moves times out of a gap that lasts a whole day, and
* gives up after 50 years.
"""

from __future__ import annotations

import re
import unicodedata
from bisect import bisect_left
from datetime import date, datetime
from functools import cached_property, lru_cache

from cronsim import CronSim, CronSimError

from sidecar.core.jobs.specification import TEXT_BYTES_MAX

ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
DAY_MINUTES = 1440
MINUTE_MS = 60_000
DAY_MS = DAY_MINUTES * MINUTE_MS
EPOCH_ORDINAL = date(1970, 1, 1).toordinal()
YEAR_MIN = 1968
YEAR_MAX = 9999
ANY_DAY = datetime(2024, 1, 1)

FIELDS = ("minute", "hour", "day-of-month", "month", "day-of-week")
SIZES = (60, 24, 31, 12, 7)
FIRST = (0, 0, 1, 1, 0)
NAMED = {
    3: ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"),
    4: ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"),
}
ALLOWED = (
    "0-59",
    "0-23",
    "1-31, L (last day of the month) or LW (its last day from Monday to Friday)",
    "1-12 or JAN-DEC",
    "0-7 or SUN-SAT (0 and 7 are Sunday), 5L (last Friday of the month) or 5#2 (its second Friday)",
)
ONE_VALUE = "a range of one value cannot have a step"
FORMS = "also *, lists (1,2), ranges (1-5) and steps (*/5)"
_AT = r"At (\d\d:\d\d(?:,? (?:and )?\d\d:\d\d)*)"
# The usual schedules in cronsim's words, and as a calendar would name them.
_REWORDINGS = {
    "At the start of every hour": "Hourly",
    f"{_AT} every day": r"Daily at \1",
    f"{_AT} on Monday through Friday": r"Weekdays at \1",
    rf"{_AT} (on \w+day(?:,? (?:and |through )?\w+day)*)": r"Weekly \2 at \1",
    rf"{_AT} (on the [\w ,]+) of (?:every |the )?month": r"Monthly \2 at \1",
    rf"{_AT} (on [A-Z]\w+ \d+)": r"Yearly \2 at \1",
}
_ORDINALS = {"1th": "1st", "2th": "2nd", "3th": "3rd"}
NAMES = "five fields: minute hour day-of-month month day-of-week"


class CronError(ValueError):
    """An invalid ``value`` in one ``field`` of a cron expression.

    ``allowed`` describes the valid values, and ``why`` explains the error if that is not enough. Either may be empty.
    """

    def __init__(self, field: str, value: str, allowed: str, why: str = "") -> None:
        super().__init__(f"{field} {value!r}: {'; '.join(filter(None, (why, allowed)))}")
        self.field = field
        self.value = value
        self.allowed = allowed
        self.why = why


class Days:
    """The dates that match the day-of-month, month and day-of-week fields."""

    def __init__(self, dom: str, month: str, dow: str) -> None:
        self._sim = CronSim(f"0 0 {dom} {month} {dow}", ANY_DAY)
        self._tables: dict[tuple[bool, int], tuple[int, ...]] = {}

    @cached_property
    def empty(self) -> bool:
        """True if no date matches in any year. The years 1996 to 2023 include all 14 possible calendars."""
        return not any(self.of_year(year) for year in range(1996, 2024))

    def of_year(self, year: int) -> tuple[int, ...]:
        """Return the matching days of the year in order, where 0 is 1 January."""
        first = date(year, 1, 1)
        length = date(year, 12, 31).toordinal() - first.toordinal() + 1
        # Years of the same length that start on the same weekday share a calendar.
        kind = (length == 366, first.weekday())
        table = self._tables.get(kind)
        if table is None:
            dates = (date.fromordinal(first.toordinal() + day) for day in range(length))
            matches = (day for day in dates if day.month in self._sim.months and self._sim.match_day(day))
            table = tuple(day.timetuple().tm_yday - 1 for day in matches)
            self._tables[kind] = table
        return table

    def next(self, day: int) -> int | None:
        """Return the first matching day >= ``day`` (in days since 1970), or None if there is none up to YEAR_MAX."""
        if self.empty:
            return None
        year, start, yday = split_day(day)
        while year <= YEAR_MAX:
            table = self.of_year(year)
            index = bisect_left(table, yday)
            if index < len(table):
                return start + table[index]
            year = year + 1
            yday = 0
            start = first_day(year) if year <= YEAR_MAX else start
        return None

    def previous(self, day: int) -> int | None:
        """Return the last matching day <= ``day``, or None if there is none since YEAR_MIN."""
        if self.empty:
            return None
        year, start, yday = split_day(day)
        while year >= YEAR_MIN:
            table = self.of_year(year)
            index = bisect_left(table, yday + 1)
            if index:
                return start + table[index - 1]
            year = year - 1
            yday = 366  # past the end of any year
            start = first_day(year)
        return None

    def count(self, day: int, end: int) -> int:
        """Count the matching days from ``day`` up to but excluding ``end``."""
        year, _, yday = split_day(day)
        last_year, _, last_yday = split_day(end)
        in_whole_years = sum(len(self.of_year(between)) for between in range(year, last_year))
        in_last_year = bisect_left(self.of_year(last_year), last_yday)
        before_start = bisect_left(self.of_year(year), yday)
        return in_whole_years + in_last_year - before_start


class Pattern:
    """The local times that match a cron expression. Use ``pattern()`` to get an instance."""

    def __init__(self, fields: tuple[str, ...]) -> None:
        minutes, hours, dom, month, dow = fields
        self.fields = fields
        self.days = _days(dom, month, dow)
        self.minutes = _minutes(minutes, hours)
        # As in Debian's cron, a field is a wildcard only if it starts with "*". An hour field of 0-23 therefore counts
        # as a fixed time, although it matches every hour.
        self.fixed_time = not minutes.startswith("*") and not hours.startswith("*")
        self.day_fields_or = not dom.startswith("*") and not dow.startswith("*")

    def next(self, from_ms: int) -> int | None:
        """Return the first matching local time >= from_ms, or None if there is none up to YEAR_MAX."""
        day, minute = divmod(-(-from_ms // MINUTE_MS), DAY_MINUTES)  # rounded up to a whole minute
        found = self.days.next(day)
        if found == day:
            index = bisect_left(self.minutes, minute)
            if index < len(self.minutes):
                return day * DAY_MS + self.minutes[index] * MINUTE_MS
            found = self.days.next(day + 1)
        return None if found is None else found * DAY_MS + self.minutes[0] * MINUTE_MS

    def previous(self, until_ms: int) -> int | None:
        """Return the last matching local time < until_ms, or None if there is none since YEAR_MIN."""
        day, minute = divmod(-(-until_ms // MINUTE_MS), DAY_MINUTES)  # rounded up to a whole minute
        found = self.days.previous(day)
        if found == day:
            index = bisect_left(self.minutes, minute)
            if index:
                return day * DAY_MS + self.minutes[index - 1] * MINUTE_MS
            found = self.days.previous(day - 1)
        return None if found is None else found * DAY_MS + self.minutes[-1] * MINUTE_MS

    def count(self, from_ms: int, until_ms: int) -> int:
        """Count the matching local times t with from_ms <= t < until_ms."""
        if until_ms <= from_ms:
            return 0
        day, minute = divmod(-(-from_ms // MINUTE_MS), DAY_MINUTES)  # rounded up to a whole minute
        last_day, last_minute = divmod(-(-until_ms // MINUTE_MS), DAY_MINUTES)
        in_whole_days = self.days.count(day, last_day) * len(self.minutes)
        on_last_day = self._before(last_day, last_minute)
        before_start = self._before(day, minute)
        return in_whole_days + on_last_day - before_start

    def matches(self, local_ms: int) -> bool:
        return local_ms % MINUTE_MS == 0 and self.next(local_ms) == local_ms

    def _before(self, day: int, minute: int) -> int:
        """Count the matching times on ``day`` before ``minute``."""
        return bisect_left(self.minutes, minute) if self.days.next(day) == day else 0

    @cached_property
    def words(self) -> str:
        """The expression in English: cronsim's explanation, with shorter wording for even steps and usual schedules."""
        words = CronSim(" ".join(self.fields), ANY_DAY).explain()
        # cronsim ends every ordinal number in "th".
        words = re.sub(r"(?<!1)[123]th\b", lambda found: _ORDINALS[found[0]], words)
        # The patterns match cronsim's wording for a step in field 0 (minute) and field 1 (hour).
        for index, start in enumerate((r"^Every \w+ minute( of every hour)?", r"^At minute 0 past every \w+ hour")):
            step = self.fields[index].removeprefix("*/")
            has_step = self.fields[index] != step and step.isdecimal()
            # A step such as */7 starts again in each hour, so it is not "every 7 minutes".
            if has_step and SIZES[index] % int(step) == 0:
                words = re.sub(start, f"Every {step} {FIELDS[index]}s", words)
        for old, new in _REWORDINGS.items():
            words = re.sub(f"^{old}$", new, words)
        return words


@lru_cache(maxsize=4096)
def pattern(expression: str) -> Pattern:
    """Parse a cron expression. Raise CronError for its first error; ``errors`` lists all of them."""
    wrong = errors(expression)
    if wrong:
        raise wrong[0]
    return Pattern(fields_of(expression))


def fields_of(expression: str) -> tuple[str, ...]:
    plain = ALIASES.get(expression.strip().lower(), expression)
    return tuple(plain.upper().split())


def errors(expression: str) -> list[CronError]:
    """Return all errors in a cron expression. An expression without errors may still never match."""
    return list(_errors(expression))


@lru_cache(maxsize=4096)
def _errors(expression: str) -> list[CronError]:
    text = expression.strip()
    if not text:
        return [CronError("cron", expression, "five fields, or an alias such as @hourly")]
    if len(text) > TEXT_BYTES_MAX:
        return [CronError("cron", text[:40], f"at most {TEXT_BYTES_MAX} characters")]
    if not text.isascii():
        return [CronError("cron", text[:40], "ASCII characters", _explain_character(text))]
    if text.startswith("@") and text.lower() not in ALIASES:
        return [CronError("cron", text, *_explain_alias(text.lower()))]
    if re.match(r"(CRON_)?TZ=", text):
        return [CronError("cron", text, "five fields", "set the time zone in the separate field (zone)")]
    fields = fields_of(text)
    if len(fields) != len(FIELDS):
        return [CronError("cron", text, NAMES, _explain_field_count(text, len(fields)))]
    readable = _is_readable(fields)
    found = [error for index, field in enumerate(fields) for error in _errors_of_field(index, field, readable)]
    if found:
        return found
    if readable:
        return []
    # Each field is valid on its own but the whole expression is not, so it names a date that does not exist.
    return [never_fires_error(text)]


def _is_readable(fields: tuple[str, ...]) -> bool:
    try:
        CronSim(" ".join(fields), ANY_DAY)
    except CronSimError:
        return False
    return True


def misread_terms(expression: str) -> list[CronError]:
    """Return errors for terms such as 5-05/10, which cronsim reads as 5/10. The expression must have no ``errors``.

    Release 0.2.0 accepted these terms, so ``pattern`` still compiles them for the jobs that are stored.
    """
    found = []
    for index, field in enumerate(fields_of(expression)):
        for term in field.split(","):
            value, _, step = term.partition("/")
            # Compare the ends of a range as numbers, without their leading zeros.
            ends = [_number(index, end.lstrip("0") or "0") for end in value.split("-")]
            if not step or len(ends) != 2:
                continue
            low, high = ends
            if low is not None and low == high:
                found.append(CronError(f"cron {FIELDS[index]}", term, f"{ALLOWED[index]}; {FORMS}", ONE_VALUE))
    return found


def never_fires_error(expression: str) -> CronError:
    return CronError("cron", expression, "", "it never fires: none of its months has such a day")


def _explain_alias(alias: str) -> tuple[str, str]:
    """Return the ``allowed`` and ``why`` texts for an unknown @alias."""
    known = f"one of {', '.join(ALIASES)}"
    if alias == "@reboot":
        return f"{known}, or a manual schedule and a trigger", "a cluster has no boot event"
    return f"{known}, or an interval such as @every 5m", ""


def _explain_character(text: str) -> str:
    """Describe the first non-ASCII character. Pasted text often has dashes and spaces that only look like ASCII."""
    odd = next(character for character in text if not character.isascii())
    quoted = f"{odd!r}, " if odd.isprintable() else ""
    return f"it has {quoted}{unicodedata.name(odd, 'a character without a name').lower()} (U+{ord(odd):04X}); retype it"


def _explain_field_count(text: str, count: int) -> str:
    if re.match(r"\d+\s*[a-z]+$", text, re.IGNORECASE):
        return "write an interval as '@every 5m'"
    if count > len(FIELDS) + 2:
        return f"it has {count} fields; for several times, write a list such as '0 9,17 * * *', or use a job for each"
    if count > len(FIELDS):
        return f"it has {count} fields, but seconds and years are not supported"
    return f"it has {count} field{'s' if count > 1 else ''}"


def _errors_of_field(index: int, field: str, readable: bool) -> list[CronError]:
    """Return the errors in field ``index``. ``readable`` means that cronsim parses the whole expression."""
    found = []
    for term in field.split(","):
        why = _check_term(index, term)
        is_valid = not why and (readable or _is_term_readable(index, term))
        if not is_valid:
            found.append(CronError(f"cron {FIELDS[index]}", term, f"{ALLOWED[index]}; {FORMS}", why))
    return found


def _is_term_readable(index: int, term: str) -> bool:
    """Return whether cronsim accepts ``term`` by itself in field ``index``."""
    fields = ["*"] * len(FIELDS)
    fields[index] = term
    return _is_readable(tuple(fields))


def _check_term(index: int, term: str) -> str:
    """Return the reason to reject a term, or "" if there is none.

    This covers terms that cronsim would misread, and common mistakes that deserve a more specific message.
    """
    value, _, step = term.partition("/")
    is_day_of_month = index == 2
    is_day_of_week = index == 4
    if "?" in term:
        return "? is not supported, write *"
    if "W" in term and is_day_of_month and value != "LW":
        return "W is not supported, only LW is"
    if step.isdecimal() and int(step) > SIZES[index]:
        return f"a step larger than the field's {SIZES[index]} values matches only the first; use an interval instead"
    if step and "L" in value and is_day_of_month:
        return "a last day (L) cannot have a step"
    if step and "-" in value and len(set(value.split("-"))) == 1:
        # Reject a term such as 5-5/10, because cronsim would read it as 5/10, whereas cron reads it as 5.
        return ONE_VALUE
    backward = _rewrite_backward_range(index, value)
    if backward:
        return f"the range runs backwards; write {backward}{'' if not step else ' without a step'}"
    if is_day_of_week and re.fullmatch(r"(SUN|MON|TUE|WED|THU|FRI|SAT)L", term):
        return "the last weekday of a month is written with a number"
    return ""


def _rewrite_backward_range(index: int, value: str) -> str:
    """Rewrite a backward range as forward ranges: ``22-5`` becomes ``22-23,0-5``. Return "" for any other value."""
    ends = [_number(index, end) for end in value.split("-")]
    if len(ends) != 2:
        return ""
    start, end = ends
    if start is None or end is None:
        return ""
    first = FIRST[index]
    last = FIRST[index] + SIZES[index] - 1
    is_backward = first <= end < start <= last
    if not is_backward:
        return ""
    parts = ((start, last), (first, end))
    return ",".join(f"{low}-{high}" if low < high else f"{low}" for low, high in parts)


def _number(index: int, text: str) -> int | None:
    """Return the value of a name such as MON, or of up to two digits, in field ``index``. Otherwise return None."""
    if text in NAMED.get(index, ()):
        return NAMED[index].index(text) + FIRST[index]
    return int(text) if text.isdecimal() and len(text) < 3 else None


@lru_cache(maxsize=4096)
def _days(dom: str, month: str, dow: str) -> Days:
    return Days(dom, month, dow)


@lru_cache(maxsize=4096)
def _minutes(minutes: str, hours: str) -> tuple[int, ...]:
    """Return the matching minutes of the day, in order."""
    sim = CronSim(f"{minutes} {hours} * * *", ANY_DAY)
    return tuple(60 * hour + minute for hour in sorted(sim.hours) for minute in sorted(sim.minutes))


def split_day(day: int) -> tuple[int, int, int]:
    """Split a day since 1970 into its year, the first day of that year, and its offset within the year."""
    year = date.fromordinal(day + EPOCH_ORDINAL).year
    start = first_day(year)
    return year, start, day - start


@lru_cache(maxsize=512)
def first_day(year: int) -> int:
    return date(year, 1, 1).toordinal() - EPOCH_ORDINAL
