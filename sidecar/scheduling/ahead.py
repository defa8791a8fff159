"""Detects schedules that wait because a clock was ahead, so that their coming due times are already settled."""

from __future__ import annotations

from functools import lru_cache

from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.specification import Schedule, ScheduleKind
from sidecar.scheduling.schedules import COMPILED_MAX, ScheduleError, compile_schedule


def waits_for_clock(job: Job, wall_ms: int) -> bool:
    """Return whether a recurring job will pass over a due time. A jump that covered none has done no harm."""
    if not job.is_settled_ahead(wall_ms) or job.spec.schedule.kind is ScheduleKind.ONCE or job.spec.is_disabled:
        return False
    return _last_settled_ms(job.spec.schedule, job.settled_ms) > wall_ms


@lru_cache(maxsize=COMPILED_MAX)
def _last_settled_ms(schedule: Schedule, settled_ms: int) -> int:
    try:
        return compile_schedule(schedule).previous_at_or_before(settled_ms) or 0
    except ScheduleError:
        return 0
