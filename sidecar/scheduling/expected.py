"""Computes the time by which a job must have succeeded, for jobs that specify one."""

from __future__ import annotations

import re
from datetime import timedelta
from functools import lru_cache

from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.specification import Schedule
from sidecar.scheduling.schedules import COMPILED_MAX, ScheduleError, compile_schedule
from sidecar.scheduling.zones import zone

_CLOCK = re.compile(r"([01]?\d|2[0-3]):([0-5]\d)", re.ASCII)


def normalize_time_of_day(text: str) -> str:
    """Normalize a time of day to the form that the core stores ("06:00"). Return "" if the text is invalid."""
    found = _CLOCK.fullmatch(text.strip())
    return f"{found[1]:>02}:{found[2]}" if found else ""


def expected_ms(job: Job) -> int:
    """Return the deadline for the job's next success, or 0 if the job has no such deadline.

    ``job.met_ms`` is the due time up to which the job has met its deadlines. The next deadline is derived from the
    first occurrence after that time. The success of a later occurrence also meets the deadline.
    """
    spec = job.spec
    if not spec.is_expected or spec.is_disabled:
        return 0
    return _compute_expected_ms(job.met_ms, spec.schedule, spec.expected_by, spec.expected_within_ms)


@lru_cache(maxsize=COMPILED_MAX)
def _compute_expected_ms(met_ms: int, schedule: Schedule, by: str, within_ms: int) -> int:
    """Compute ``expected_ms``. The result is cached, because the leader polls it for every job."""
    try:
        # The job has met its expectation through ``met_ms``, so the next due time sets the deadline.
        due_ms = compile_schedule(schedule).next_after(met_ms)
    except ScheduleError:
        return 0
    if due_ms is None:
        return 0
    return due_ms + within_ms if within_ms else _next_local_time(by, due_ms, schedule.zone)


def _next_local_time(time: str, after_ms: int, name: str) -> int:
    """Return the first instant after ``after_ms`` at which the zone's local time is ``time``."""
    local_zone = zone(name)
    due = local_zone.clock(after_ms)
    candidate = due.replace(hour=int(time[:2]), minute=int(time[3:]), second=0, microsecond=0, fold=0)
    if candidate <= due:
        candidate += timedelta(days=1)
    first_ms = local_zone.instant_ms(candidate)
    # When clocks go back, a local time occurs twice. If the first instant is already over, use the second.
    return first_ms if first_ms > after_ms else local_zone.instant_ms(candidate.replace(fold=1))
