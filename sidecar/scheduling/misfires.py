"""Plans which of a job's unsettled due times become occurrences, and which are recorded as missed.

    (settled ......... now - MISFIRE_THRESHOLD_MS ......... now]
             late                                 on time

A due time is late if it is older than the threshold. Due times that are on time are created. Late due times are handled
as follows, from oldest to newest:

    older than the catch-up window   missed (the SKIP policy ignores the window)
    past the starting deadline       missed (even if on time, when the deadline is shorter than the threshold)
    the rest, by misfire policy      SKIP: missed. LATEST: the newest is created, the others are missed.
                                     ALL: the newest catch_up_max are created, the others are missed.

A missed range costs the same for one due time as for a year of minutes. A plan that reaches its limit ends at the last
occurrence that it creates, and the next plan continues from there. Each due time in (settled, plan.settled_ms] appears
in exactly one entry of the plan.
"""

from __future__ import annotations

import msgspec

from sidecar.core.jobs.specification import MISFIRE_THRESHOLD_MS, JobSpec, Misfire
from sidecar.scheduling.schedules import Compiled

MISFIRE_SKIP = "misfire_skip"
MISFIRE_LATEST = "misfire_latest"  # a later occurrence runs instead
OVER_CATCH_UP_MAX = "catch_up_max"
OUT_OF_WINDOW = "catch_up_window"
PAST_DEADLINE = "starting_deadline"


class DueTime(msgspec.Struct, frozen=True):
    """An occurrence to create."""

    due_ms: int
    catch_up: bool


class MissedRange(msgspec.Struct, frozen=True):
    """A range of ``count`` missed due times, including the first and the last."""

    first_due_ms: int
    last_due_ms: int
    count: int
    reason: str


class Plan(msgspec.Struct, frozen=True):
    """The occurrences to create and the ranges to record as missed. Both are sorted by time and do not overlap."""

    settled_ms: int
    # The first due time after ``settled_ms``, or 0 if there is none. It can be in the past if the plan stopped early
    # because it reached the maximum number of occurrences.
    next_due_ms: int
    due: tuple[DueTime, ...] = ()
    missed: tuple[MissedRange, ...] = ()


def plan(compiled: Compiled, spec: JobSpec, settled_ms: int, now_ms: int, limit: int) -> Plan:
    """Plan the due times in (settled_ms, now_ms], creating at most ``limit`` (>= 1) occurrences.

    If ``now_ms`` is before ``settled_ms``, the plan is empty.
    """
    assert limit >= 1
    now_ms = max(now_ms, settled_ms)
    # Split (settled_ms, now_ms] into consecutive parts. Each ``*_end`` variable is the last instant of one part.
    # The max() and min() calls make a part empty where it would otherwise end before it starts.
    late_end = max(settled_ms, now_ms - MISFIRE_THRESHOLD_MS - 1)
    window_end = settled_ms
    if spec.misfire is not Misfire.SKIP:
        window_end = min(late_end, max(settled_ms, now_ms - spec.catch_up_window_ms - 1))
    deadline_end = max(window_end, now_ms - spec.starting_deadline_ms - 1)

    missed = _find_missed(compiled, settled_ms, window_end, OUT_OF_WINDOW)
    if spec.misfire is Misfire.SKIP:
        missed += _find_missed(compiled, settled_ms, late_end, MISFIRE_SKIP)
        deadline_end = max(deadline_end, late_end)
        missed += _find_missed(compiled, late_end, deadline_end, PAST_DEADLINE)
        caught_up: list[int] = []
    else:
        missed += _find_missed(compiled, window_end, deadline_end, PAST_DEADLINE)
        caught_up, passed = _catch_up(compiled, spec, deadline_end, late_end)
        missed += passed

    capacity = limit - len(caught_up)
    # One extra due time reveals whether the limit is exceeded.
    on_time = compiled.due(max(late_end, deadline_end), now_ms, capacity + 1) if capacity >= 0 else []
    due = [DueTime(at, catch_up=True) for at in caught_up] + [DueTime(at, catch_up=False) for at in on_time]
    # If the limit is exceeded, the plan ends at the last occurrence that fits.
    settled_ms = now_ms if len(due) <= limit else due[limit - 1].due_ms
    return Plan(settled_ms, compiled.next_after(settled_ms) or 0, tuple(due[:limit]), tuple(missed))


def _catch_up(compiled: Compiled, spec: JobSpec, after_ms: int, until_ms: int) -> tuple[list[int], list[MissedRange]]:
    """Split the late due times in (after_ms, until_ms] into those to catch up and the earlier, missed ones."""
    if until_ms <= after_ms:
        return [], []
    most = 1
    reason = MISFIRE_LATEST
    if spec.misfire is Misfire.ALL:
        most = spec.catch_up_max
        reason = OVER_CATCH_UP_MAX
    created = compiled.latest(after_ms, until_ms, most)
    missed_until_ms = created[0] - 1 if created else until_ms
    return created, _find_missed(compiled, after_ms, missed_until_ms, reason)


def _find_missed(compiled: Compiled, after_ms: int, until_ms: int, reason: str) -> list[MissedRange]:
    """Return the due times in (after_ms, until_ms] as a list of one missed range, or [] if there are none."""
    count = compiled.count(after_ms, until_ms)
    if not count:
        return []
    first = compiled.next_after(after_ms)
    last = compiled.previous_at_or_before(until_ms)
    assert first is not None and last is not None and after_ms < first <= last <= until_ms
    return [MissedRange(first, last, count, reason)]
