"""Validates and compiles schedules. A compiled schedule finds and counts its due times, and describes itself.

All times are UTC wall clock milliseconds. Ranges are (after, until], so that consecutive ranges do not overlap. A due
time always lies between 1970 and WALL_MAX_MS, and inside the schedule's active window.

Every search is bounded. Cron dates come from tables (cron.py), and the search for a local time that never exists in its
zone stops after a century (changes.py).
"""

from __future__ import annotations

from functools import lru_cache

import msgspec

from sidecar.core.jobs.specification import (
    AFTER_MAX_MS,
    HOUR_MS,
    INTERVAL_MAX_MS,
    INTERVAL_MIN_MS,
    DstPolicy,
    Schedule,
    ScheduleKind,
)
from sidecar.core.kernel.field_bounds import WALL_MAX_MS
from sidecar.scheduling import cron
from sidecar.scheduling.changes import Rule, Times, ZonedPattern
from sidecar.scheduling.days import EveryDays
from sidecar.scheduling.exclusions import ALLOWED as EXCLUDE_ALLOWED
from sidecar.scheduling.exclusions import Exclusions, TimesWithExclusions
from sidecar.scheduling.zones import DAY_MS, UnknownZoneError, Zone, zone
from sidecar.text import clauses
from sidecar.text.durations import AS_MS, AS_WALL_MS, exact_duration

COMPILED_MAX = 16_384
# 2026-01-01. Validation checks that a schedule without an end date fires at least once, and searches from this date. A
# search from 1970 would use obsolete time zone rules.
RECENT_MS = 1_767_225_600_000

CLOCK_CHANGE_WORDS = {
    Rule.GAP_END: "a skipped time runs right after the change, and a repeated time runs once",
    Rule.FIRST: "a skipped time does not run, and a repeated time runs once",
    Rule.PLAIN: "a skipped time does not run, and a repeated time runs twice",
    Rule.SHIFT: "a skipped time runs later by the length of the change, and a repeated time runs once",
}


class Problem(msgspec.Struct, frozen=True):
    """A validation error in a schedule. For a cron expression, ``field`` names the part, such as "cron minute".

    ``allowed`` describes the valid values, and ``why`` explains the error if that is not enough. Either may be empty.
    """

    field: str
    value: str
    allowed: str
    why: str = ""

    @property
    def explanation(self) -> str:
        """The part of the error message that follows the field and its value."""
        why = f": {self.why}" if self.why else ""
        allowed = f"; allowed: {self.allowed}" if self.allowed else ""
        return why + allowed

    def __str__(self) -> str:
        return f"{self.field} {self.value!r}{self.explanation}"


class ScheduleError(ValueError):
    """A schedule cannot be compiled. ``problems`` lists the reasons."""

    def __init__(self, problems: list[Problem]) -> None:
        super().__init__("; ".join(map(str, problems)))
        self.problems = problems


class IntervalTimes:
    """The due times anchor + n * interval, for any integer n."""

    def __init__(self, interval_ms: int, anchor_ms: int) -> None:
        self._interval = interval_ms
        self._anchor = anchor_ms

    def first(self, from_ms: int, until_ms: int) -> int | None:
        found = self._ceiling(from_ms)
        return found if found < until_ms else None

    def last(self, from_ms: int, until_ms: int) -> int | None:
        found = self._ceiling(until_ms) - self._interval
        return found if found >= from_ms else None

    def count(self, from_ms: int, until_ms: int) -> int:
        return max(0, (self._ceiling(until_ms) - self._ceiling(from_ms)) // self._interval)

    def _ceiling(self, at_ms: int) -> int:
        """Return the first due time >= at_ms."""
        return at_ms + (self._anchor - at_ms) % self._interval


class OnceTimes:
    """A single due time, or none at all for a manual schedule."""

    def __init__(self, at_ms: int | None) -> None:
        self._at = at_ms

    def first(self, from_ms: int, until_ms: int) -> int | None:
        return self._at if self._at is not None and from_ms <= self._at < until_ms else None

    last = first

    def count(self, from_ms: int, until_ms: int) -> int:
        return int(self.first(from_ms, until_ms) is not None)


class Compiled:
    """A compiled schedule. Use ``compile_schedule()`` to get an instance."""

    def __init__(self, spec: Schedule, times: Times) -> None:
        self.spec = spec
        # ``whole`` holds the due times before exclusions are applied, and ``times`` holds those that remain.
        self.whole = times
        self.exclusions = Exclusions(spec.exclude, zone(spec.zone))
        self.times = TimesWithExclusions(times, self.exclusions) if spec.exclude else times
        self._start = max(0, spec.start_ms)
        self._end = min(spec.end_ms or WALL_MAX_MS + 1, WALL_MAX_MS + 1)

    def next_after(self, after_ms: int) -> int | None:
        """Return the first due time > after_ms, or None if there are no more."""
        return self.times.first(max(after_ms + 1, self._start), self._end)

    def previous_at_or_before(self, at_ms: int) -> int | None:
        """Return the last due time <= at_ms, or None if there is none."""
        return self.times.last(self._start, min(at_ms + 1, self._end))

    def due(self, after_ms: int, until_ms: int, limit: int) -> list[int]:
        """Return the first ``limit`` due times in (after_ms, until_ms], oldest first."""
        start, end = self._clip(after_ms, until_ms)
        found: list[int] = []
        while len(found) < limit:
            at = self.times.first(start, end)
            if at is None:
                break
            found.append(at)
            start = at + 1
        return found

    def latest(self, after_ms: int, until_ms: int, limit: int) -> list[int]:
        """Return the last ``limit`` due times in (after_ms, until_ms], oldest first."""
        start, end = self._clip(after_ms, until_ms)
        found: list[int] = []
        while len(found) < limit:
            at = self.times.last(start, end)
            if at is None:
                break
            found.append(at)
            end = at
        return found[::-1]

    def count(self, after_ms: int, until_ms: int) -> int:
        """Return the exact number of due times in (after_ms, until_ms]. This is cheap even for a range of years."""
        start, end = self._clip(after_ms, until_ms)
        return self.times.count(start, end) if start < end else 0

    def is_due(self, at_ms: int) -> bool:
        start, end = self._clip(at_ms - 1, at_ms)
        return self.times.first(start, end) is not None

    def leaves_out(self, at_ms: int) -> bool:
        """Return True if the schedule would be due at ``at_ms`` but an exclusion prevents it."""
        start, end = self._clip(at_ms - 1, at_ms)
        return self.exclusions.over(at_ms) is not None and self.whole.first(start, end) is not None

    def _clip(self, after_ms: int, until_ms: int) -> tuple[int, int]:
        """Convert (after_ms, until_ms] to start <= t < end, within the schedule's active window."""
        return max(after_ms + 1, self._start), min(until_ms + 1, self._end)

    def brief(self) -> str:
        """Return a short description of the schedule, such as "Daily at 07:00, Asia/Tokyo"."""
        spec = self.spec
        at = zone(self.spec.zone)
        days, rest_ms = divmod(spec.interval_ms, DAY_MS)
        if spec.kind is ScheduleKind.MANUAL:
            return "Only when triggered"
        has_delay = spec.after_ms >= 0
        if has_delay:
            return f"Once, {exact_duration(spec.after_ms) or '0 s'} after it is applied"
        if spec.kind is ScheduleKind.ONCE:
            return f"Once at {self._local(spec.at_ms)}"
        if spec.kind is ScheduleKind.CRON:
            pattern = cron.pattern(spec.cron)
            is_same_every_hour = set(pattern.fields[1:]) == {"*"}
            omits_zone = at.name == "UTC" and is_same_every_hour
            words = pattern.words if omits_zone else f"{pattern.words}, {at.name}"
        elif rest_ms:  # The interval is not a whole number of days.
            words = f"Every {exact_duration(spec.interval_ms)}"
        else:
            # Read the local time of day from a recent due time.
            clock = at.clock(self.whole.first(RECENT_MS, WALL_MAX_MS) or spec.anchor_ms)
            how_often = "Daily" if days == 1 else f"Every {days} days"
            words = f"{how_often} at {clock:%H:%M}, {at.name}"
        return words + (", with exceptions" if spec.exclude else "")

    def describe(self) -> str:
        """Return the short description, followed by the details that apply to this schedule."""
        spec = self.spec
        times = self.whole
        words = [self.brief()]
        if spec.exclude:
            words.append(f"not on {', '.join(spec.exclude)}")
        if spec.anchor_ms or (spec.origin_ms not in (0, spec.start_ms) and HOUR_MS % spec.interval_ms):
            words.append(f"counted from {self._local(anchor_of(spec))}")
        if spec.start_ms:
            words.append(f"starts at {self._local(spec.start_ms)}")
        if spec.end_ms:
            words.append(f"ends before {self._local(spec.end_ms)}")
        if spec.kind is ScheduleKind.CRON:
            pattern = cron.pattern(spec.cron)
            words.append(f"cron expression {spec.cron}")
            restricts_both_day_fields = "*" not in (pattern.fields[2], pattern.fields[4])
            if restricts_both_day_fields:
                joint = "OR" if pattern.day_fields_or else "AND"
                words.append(f"a day must match the day of the month {joint} the day of the week")
        # Mention the DST rule only if the zone's clocks change in a recent year.
        if isinstance(times, ZonedPattern) and times.zone.changes(RECENT_MS, RECENT_MS + 366 * DAY_MS):
            words.append(f"when clocks change, {CLOCK_CHANGE_WORDS[times.rule]}")
        return clauses.join(*words)

    def _local(self, at_ms: int) -> str:
        at = zone(self.spec.zone)
        return f"{str(at.clock(at_ms)).removesuffix(':00')}, {at.name}"


@lru_cache(maxsize=COMPILED_MAX)
def compile_schedule(spec: Schedule) -> Compiled:
    """Compile a schedule. Raise ScheduleError if it is malformed.

    Unlike ``problems``, this accepts a schedule that never fires, so that new tzdata cannot make a job unreadable.
    """
    wrong = _validate(spec)
    if wrong:
        raise ScheduleError(wrong)
    if spec.kind is ScheduleKind.INTERVAL:
        return Compiled(spec, _interval(spec, zone(spec.zone)))
    if spec.kind is ScheduleKind.ONCE:
        return Compiled(spec, OnceTimes(spec.at_ms))
    if spec.kind is ScheduleKind.MANUAL:
        return Compiled(spec, OnceTimes(None))
    pattern = cron.pattern(spec.cron)
    return Compiled(spec, ZonedPattern(pattern, zone(spec.zone), _rule(spec.dst, fixed_time=pattern.fixed_time)))


def _interval(spec: Schedule, at: Zone) -> Times:
    """Return the due times of an interval. Whole days follow the zone's calendar; other intervals use elapsed time."""
    is_whole_days = spec.interval_ms % DAY_MS == 0
    if not is_whole_days or at.name == "UTC":
        return IntervalTimes(spec.interval_ms, anchor_of(spec))
    # An interval that counts from 1970 uses the zone's recent UTC offset, because it may have been different then.
    fixed_ms = spec.anchor_ms or spec.origin_ms
    local_ms = fixed_ms + at.offset_ms(fixed_ms or RECENT_MS)
    days = EveryDays(spec.interval_ms, local_ms - local_ms % DAY_MS if spec.from_midnight else local_ms)
    return ZonedPattern(days, at, _rule(spec.dst, fixed_time=True))


def anchor_of(spec: Schedule) -> int:
    """Return the time from which an interval counts, or 0 for 1970."""
    if not spec.from_midnight:
        return spec.anchor_ms or spec.origin_ms
    at = zone(spec.zone)
    return at.instant_ms(at.clock(spec.origin_ms).replace(hour=0, minute=0, second=0, microsecond=0))


def implied_anchor_ms(spec: Schedule) -> int:
    """Return the anchor that a new job needs to get a stored schedule's due times, or 0 if it needs none."""
    if spec.kind is not ScheduleKind.INTERVAL or spec.anchor_ms or _validate(spec):
        return 0
    times = compile_schedule(spec).whole
    # Two days in a row and one in the other season stand for each day on which the new job may be created.
    anchors = (anchor_of(spec.with_origin(None, RECENT_MS + days * DAY_MS)) for days in (0, 1, 182))
    if all(times.first(each, each + 1) is not None for each in anchors):
        return 0
    return anchor_of(spec) or times.first(RECENT_MS, WALL_MAX_MS) or 0


def clock_change_marks(compiled: Compiled, due_ms: int) -> str:
    """Describe how a clock change affects a due time, or return "" if none does.

    Examples: "02:30 is in the gap, moved to 03:00" and "first of two 02:30".
    """
    return compiled.whole.mark(due_ms) if isinstance(compiled.whole, ZonedPattern) else ""


def is_moved_from_gap(compiled: Compiled, due_ms: int) -> bool:
    """Return whether a due time stands for a local time that a clock change skips."""
    return isinstance(compiled.whole, ZonedPattern) and compiled.whole.is_moved_from_gap(due_ms)


def problems(spec: Schedule) -> list[Problem]:
    """Return all validation errors of a schedule, or an empty list if it is usable."""
    found = _validate(spec)
    if not found and spec.kind is ScheduleKind.CRON:
        found = [_from_cron_error(error) for error in cron.misread_terms(spec.cron)]
    if found:
        return found
    # A delay counts from when the job is applied. Like a manual schedule, it has no due time to check yet.
    has_delay = spec.after_ms >= 0
    if spec.kind is ScheduleKind.MANUAL or has_delay:
        return []
    compiled = compile_schedule(spec.with_origin(None, RECENT_MS) if spec.start_ms else spec)
    # Search an endless schedule from a recent date, because one from 1970 would use obsolete time zone rules.
    is_endless = isinstance(compiled.whole, ZonedPattern) and not spec.end_ms
    if compiled.next_after(RECENT_MS if is_endless else -1) is not None:
        return []
    return [_explain_never_due(spec, compiled, from_ms=RECENT_MS if is_endless else 0)]


def _explain_never_due(spec: Schedule, compiled: Compiled, from_ms: int) -> Problem:
    """Name the field that leaves a schedule without any due time from ``from_ms`` on."""
    if spec.kind is ScheduleKind.CRON and cron.pattern(spec.cron).days.empty:
        return _from_cron_error(cron.never_fires_error(spec.cron))
    # ``whole`` has the due times before exclusions.
    if spec.exclude and compiled.whole.first(from_ms, WALL_MAX_MS) is not None:
        return Problem("exclude", ", ".join(spec.exclude), "", "it never fires: all its times are excluded")
    empty_window = "it never fires: nothing is due in the active window"
    if spec.end_ms:
        return Problem("end_ms", str(spec.end_ms), "", empty_window)
    if spec.kind is not ScheduleKind.CRON:
        return Problem("start_ms", str(spec.start_ms), "", empty_window)
    why = f"it never fires: all its local times are skipped by clock changes of {spec.zone}"
    return Problem("cron", spec.cron, "", why)


def _validate(spec: Schedule) -> list[Problem]:
    """Return the errors in a schedule's fields, without checking that it ever fires."""
    found = _validate_window(spec) + _validate_kind(spec)
    try:
        zone(spec.zone)
    except UnknownZoneError as error:
        found.append(Problem("zone", spec.zone, error.hint))
        return found
    for text in spec.exclude:
        try:
            Exclusions((text,), zone(spec.zone))
        except (ValueError, OverflowError) as error:
            found.append(Problem("exclude", text, EXCLUDE_ALLOWED, str(error)))
    return found


def _validate_window(spec: Schedule) -> list[Problem]:
    allowed = f"0 (open) to {WALL_MAX_MS}{AS_WALL_MS}"
    found = [
        Problem(name, str(value), allowed)
        for name, value in (("start_ms", spec.start_ms), ("end_ms", spec.end_ms))
        if not 0 <= value <= WALL_MAX_MS
    ]
    if not found and spec.end_ms and spec.end_ms <= spec.start_ms:
        found.append(Problem("end_ms", str(spec.end_ms), f"after start_ms ({spec.start_ms})"))
    return found


def _validate_kind(spec: Schedule) -> list[Problem]:
    """Return errors for fields that belong to another kind of schedule, and for invalid fields of this kind."""
    fields = (
        ("cron", spec.cron, ScheduleKind.CRON),
        ("interval_ms", spec.interval_ms, ScheduleKind.INTERVAL),
        ("anchor_ms", spec.anchor_ms, ScheduleKind.INTERVAL),
        ("at_ms", spec.at_ms, ScheduleKind.ONCE),
    )
    found = []
    for name, value, kind in fields:
        if value and spec.kind is not kind:
            found.append(Problem(name, str(value), f"empty, as the schedule is of kind {spec.kind.name.lower()}"))
    if spec.kind is ScheduleKind.CRON:
        found += [_from_cron_error(error) for error in cron.errors(spec.cron)]
    if spec.kind is ScheduleKind.INTERVAL:
        found += _validate_interval(spec)
    return found + _validate_time_or_delay(spec)


def _validate_interval(spec: Schedule) -> list[Problem]:
    found = []
    if not INTERVAL_MIN_MS <= spec.interval_ms <= INTERVAL_MAX_MS:
        allowed = f"{INTERVAL_MIN_MS} to {INTERVAL_MAX_MS}{AS_MS}"
        why = "the shortest interval is one second" if spec.interval_ms < INTERVAL_MIN_MS else ""
        found.append(Problem("interval_ms", str(spec.interval_ms), allowed, why))
    if not 0 <= spec.anchor_ms <= WALL_MAX_MS:
        found.append(Problem("anchor_ms", str(spec.anchor_ms), f"0 to {WALL_MAX_MS}{AS_WALL_MS}"))
    return found


def _validate_time_or_delay(spec: Schedule) -> list[Problem]:
    """Check that a one-time schedule has either a time or a delay, and that no other schedule has a delay."""
    has_delay = spec.after_ms >= 0
    delay_is_allowed = spec.kind is ScheduleKind.ONCE and not spec.at_ms and spec.after_ms <= AFTER_MAX_MS
    if has_delay and not delay_is_allowed:
        allowed = f"0 to {AFTER_MAX_MS}{AS_MS}, for a schedule that is due once and has no other time"
        return [Problem("after_ms", str(spec.after_ms), allowed)]
    has_valid_time = 0 < spec.at_ms <= WALL_MAX_MS
    if spec.kind is ScheduleKind.ONCE and not (has_delay or has_valid_time):
        allowed = f"1 to {WALL_MAX_MS}{AS_WALL_MS}"
        return [Problem("at_ms", str(spec.at_ms), allowed, "a time is required")]
    return []


def _from_cron_error(error: cron.CronError) -> Problem:
    return Problem(error.field, error.value, error.allowed, error.why)


def _rule(policy: DstPolicy, *, fixed_time: bool) -> Rule:
    """Return a policy's rule for clock changes. ``fixed_time`` means that neither hour nor minute is a wildcard."""
    if policy is DstPolicy.VIXIE:
        return Rule.GAP_END if fixed_time else Rule.PLAIN
    return {DstPolicy.SKIP: Rule.FIRST, DstPolicy.TWICE: Rule.PLAIN, DstPolicy.SHIFT: Rule.SHIFT}[policy]
