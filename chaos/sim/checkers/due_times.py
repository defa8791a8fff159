"""A brute-force reference for due times, used to check the scheduler. It tests every UTC minute against local time.

It deliberately shares no code with ``sidecar.scheduling``. It supports only the cron expressions that the workload
uses: minute and hour fields of ``*``, ``*/n``, a number or a list of numbers. It assumes that UTC offsets change by
less than three hours at a time.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import cache
from importlib import resources
from typing import NamedTuple
from zoneinfo import ZoneInfo

from msgspec.structs import replace

from sidecar.core.jobs.specification import DstPolicy, Schedule, ScheduleKind

_MINUTE_MS = 60_000
_DAY_MS = 86_400_000
_MINUTE = timedelta(minutes=1)
_CHANGE_MAX = timedelta(hours=3)


def with_origin(schedule: Schedule, before: Schedule | None, wall_ms: int) -> Schedule:
    """Return a schedule in UTC with the origin that it gets if it replaces ``before`` at ``wall_ms``."""
    if schedule.kind is not ScheduleKind.INTERVAL or schedule.anchor_ms:
        return schedule
    is_moved = before and schedule.start_ms != before.start_ms and schedule.start_ms > wall_ms + 2_000
    if before and (before.interval_ms, before.anchor_ms) == (schedule.interval_ms, 0) and not is_moved:
        return replace(schedule, origin_ms=before.origin_ms, from_midnight=before.from_midnight)
    if schedule.start_ms or _DAY_MS % schedule.interval_ms == 0:
        return replace(schedule, origin_ms=schedule.start_ms)
    return replace(schedule, origin_ms=wall_ms, from_midnight=True)


def due_times(schedule: Schedule, after_ms: int, until_ms: int) -> list[int]:
    """Return all due times with after_ms < t <= until_ms, in UTC milliseconds."""
    after_ms = max(after_ms, schedule.start_ms - 1)
    if schedule.end_ms:
        until_ms = min(until_ms, schedule.end_ms - 1)
    if schedule.kind is ScheduleKind.INTERVAL:
        anchor_ms = schedule.anchor_ms or schedule.origin_ms
        if schedule.from_midnight:
            anchor_ms -= anchor_ms % _DAY_MS  # The workload's intervals are in UTC.
        first_ms = after_ms + 1 + (anchor_ms - after_ms - 1) % schedule.interval_ms
        return list(range(first_ms, until_ms + 1, schedule.interval_ms))
    if schedule.kind is ScheduleKind.ONCE:
        return [schedule.at_ms] if after_ms < schedule.at_ms <= until_ms else []
    if schedule.kind is ScheduleKind.MANUAL:
        return []
    pattern = _pattern(schedule.cron)
    zone = _zone(schedule.zone)
    first_ms = (after_ms // _MINUTE_MS + 1) * _MINUTE_MS
    return [at_ms for at_ms in range(first_ms, until_ms + 1, _MINUTE_MS) if _is_due(pattern, zone, schedule.dst, at_ms)]


class _Pattern(NamedTuple):
    minutes: frozenset[int]
    hours: frozenset[int]
    wildcard: bool

    def matches(self, local: datetime) -> bool:
        return local.hour in self.hours and local.minute in self.minutes


@cache
def _pattern(cron: str) -> _Pattern:
    minute, hour, *days = cron.split()
    assert days == ["*", "*", "*"], f"unsupported cron expression: {cron}"
    return _Pattern(_numbers(minute, 60), _numbers(hour, 24), minute.startswith("*") or hour.startswith("*"))


def _numbers(field: str, end: int) -> frozenset[int]:
    if field.startswith("*"):
        return frozenset(range(0, end, int(field[2:] or 1)))
    return frozenset(map(int, field.split(",")))


@cache
def _zone(name: str) -> ZoneInfo:
    with resources.files("tzdata").joinpath("zoneinfo", *name.split("/")).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)


def _is_due(pattern: _Pattern, zone: ZoneInfo, policy: DstPolicy, at_ms: int) -> bool:
    utc = datetime.fromtimestamp(at_ms // 1000, UTC)
    local = utc.astimezone(zone)
    if policy is DstPolicy.TWICE or (policy is DstPolicy.VIXIE and pattern.wildcard):
        return pattern.matches(local)
    if pattern.matches(local) and not local.fold:
        return True
    if policy is DstPolicy.VIXIE:
        return any(pattern.matches(skipped) for skipped in _skipped_minutes(utc, zone))
    return policy is DstPolicy.SHIFT and _matches_shifted(pattern, utc, zone)


def _skipped_minutes(utc: datetime, zone: ZoneInfo) -> list[datetime]:
    """Return the local minutes that were skipped if the clock jumped forward at ``utc``."""
    naive, before = (each.astimezone(zone).replace(tzinfo=None) for each in (utc, utc - _MINUTE))
    return [before + _MINUTE * step for step in range(1, (naive - before) // _MINUTE)]


def _matches_shifted(pattern: _Pattern, utc: datetime, zone: ZoneInfo) -> bool:
    """Return whether an occurrence is due now because a daylight saving change skipped its local time.

    Such an occurrence is postponed by the length of the skipped period.
    """
    offset = (utc - _CHANGE_MAX).astimezone(zone).utcoffset()
    assert offset is not None
    local = (utc + offset).replace(tzinfo=None)
    exists = local.replace(tzinfo=zone).astimezone(UTC).astimezone(zone).replace(tzinfo=None) == local
    return not exists and pattern.matches(local)
