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

HOUR_MS = 3_600_000


def check_spec(spec: job_pb2.JobSpec, at: str) -> None:
    """Raise Rejected if a real sidecar would reject the definition. ``at`` is the field path to use in errors."""
    for problem in find_problems(spec):
        field = f"{at}.{problem.field}"
        raise Rejected(refusal(Code.INVALID_ARGUMENT, problem.reason, message=problem.message, field=field))
    time_zone(spec.schedule.zone, f"{at}.schedule.zone")


def with_defaults(spec: job_pb2.JobSpec) -> job_pb2.JobSpec:
    """Return a definition as a real sidecar reports it."""
    once = spec.delivery == job_pb2.DELIVERY_AT_MOST_ONCE
    retry = job_pb2.RetryPolicy(
        attempts_max=1 if once else 3, initial_ms=1_000, multiplier_percent=200, max_ms=60_000, jitter_percent=20,
        on_failure=True, on_timeout=True,
    )  # fmt: skip
    filled = job_pb2.JobSpec(
        schedule=job_pb2.Schedule(zone="UTC", dst_policy=job_pb2.DST_POLICY_VIXIE), retry=retry,
        misfire_policy=job_pb2.MISFIRE_POLICY_LATEST, overlap_policy=job_pb2.OVERLAP_POLICY_SKIP,
        catch_up_window_ms=HOUR_MS, starting_deadline_ms=max(HOUR_MS, spec.catch_up_window_ms), buffer_max=100,
        concurrent_max=1, timeout_ms=HOUR_MS, interrupt_grace_ms=10_000, delivery=job_pb2.DELIVERY_AT_LEAST_ONCE,
        on_holder_loss=job_pb2.HOLDER_LOSS_POLICY_HOLD_FOR_PERSON if once else job_pb2.HOLDER_LOSS_POLICY_RETRY,
        mode=job_pb2.JOB_MODE_LIVE, history_count=100, history_age_ms=30 * 24 * HOUR_MS,
    )  # fmt: skip
    filled.MergeFrom(spec)
    if filled.replica_backoff:
        filled.ClearField("replica_backoff")
    return filled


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
