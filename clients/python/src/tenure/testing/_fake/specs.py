"""Validation of job definitions in the fake sidecar, with the rules that the client's decorators apply.

The real sidecar has its own implementation. Contract tests check that the two agree.
"""

from __future__ import annotations

import zoneinfo
from datetime import UTC, tzinfo
from itertools import pairwise

from tenure._api.jobs.checks import find_problems
from tenure._api.jobs.cron import minutes_of_day
from tenure._api.jobs.zones import zone_names
from tenure.testing._fake.checks import Code, Rejected, invalid_error, refusal, unsupported_error
from tenure.v1 import job_pb2


def check_spec(spec: job_pb2.JobSpec, at: str) -> None:
    """Raise Rejected if a real sidecar would reject the definition. ``at`` is the field path to use in errors."""
    for problem in find_problems(spec):
        field = f"{at}.{problem.field}"
        raise Rejected(refusal(Code.INVALID_ARGUMENT, problem.reason, message=problem.message, field=field))
    retry = spec.retry
    if retry.HasField("max_ms") and retry.max_ms < retry.initial_ms != 1_000:
        raise invalid_error(f"{at}.retry.max_ms", retry.max_ms, "at least the first backoff")
    time_zone(spec.schedule.zone, f"{at}.schedule.zone")


def time_zone(name: str, field: str = "zone") -> tzinfo:
    if name in ("", "UTC"):
        return UTC
    if not zone_names():
        raise unsupported_error("time zones on a machine without a time zone database (pip install tzdata)")
    if name not in zone_names():
        raise invalid_error(field, name, "an IANA name, such as Europe/Berlin")
    return zoneinfo.ZoneInfo(name)


def shortest_gap_ms(schedule: job_pb2.Schedule) -> int | None:
    """Return a lower bound on the time between two due times, or None if the schedule does not repeat."""
    if schedule.HasField("interval"):
        return schedule.interval.every_ms
    if not schedule.HasField("cron"):
        return None
    minutes = minutes_of_day(schedule.cron)
    first_of_next_day = minutes[0] + 24 * 60
    return min(later - earlier for earlier, later in pairwise([*minutes, first_of_next_day])) * 60_000
