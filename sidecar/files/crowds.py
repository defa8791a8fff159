"""Warns if many jobs in a file are due in the same minute, because together they could hit a provider's rate limit."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING

from sidecar.core.jobs.specification import Schedule
from sidecar.core.kernel.field_bounds import WALL_MAX_MS
from sidecar.files import times
from sidecar.scheduling.schedules import compile_schedule
from sidecar.services.translate.job_specs import schedule_of

if TYPE_CHECKING:
    from tenure.v1 import job_pb2

CROWD_MIN = 10
MINUTE_MS = 60_000
DUE_TIMES_SEEN = 24


def warning(jobs: Iterable[job_pb2.JobDefinition], wall_ms: int) -> str:
    """Return a warning about the busiest minute, or "" if no minute is crowded.

    Jobs that are spread out by jitter or a shared limit are not counted.
    """
    due_in: dict[int, list[str]] = {}
    for job in jobs:
        spec = job.spec
        recurs = spec.schedule.WhichOneof("kind") in ("cron", "interval")
        is_enabled = spec.enabled or not spec.HasField("enabled")
        if recurs and is_enabled and spec.jitter_ms < MINUTE_MS and not spec.limits:
            for minute in _minutes(schedule_of(spec.schedule, "schedule").with_origin(None, wall_ms), wall_ms):
                due_in.setdefault(minute, []).append(job.name)
    if not due_in:
        return ""
    busiest = max(due_in, key=lambda minute: len(due_in[minute]))
    names = due_in[busiest]
    if len(names) < CROWD_MIN:
        return ""
    return (
        f"{len(names)} jobs are due in the same minute, {times.rfc3339(busiest * MINUTE_MS)}: {', '.join(names[:3])} "
        "and others. Give them a jitter or a shared limit to spread them"
    )


@cache
def _minutes(schedule: Schedule, wall_ms: int) -> list[int]:
    """Return the minutes in which the schedule's next due times fall.

    Return [] for a job that is due every minute, because such a job cannot be moved to a quieter minute.
    """
    minutes = [due_ms // MINUTE_MS for due_ms in compile_schedule(schedule).due(wall_ms, WALL_MAX_MS, DUE_TIMES_SEEN)]
    if not minutes:
        return []
    minutes_spanned = minutes[-1] - minutes[0] + 1
    is_due_every_minute = len(minutes) >= minutes_spanned
    return [] if is_due_every_minute else minutes
