"""Warns of job options that a default or another option cancels or caps.

Every option is listed once at the end of this file, and a test fails for one that is not. A stored job does not show
what its author wrote, so an option counts as chosen if it differs from its default. Only chosen options get warnings.

A warning starts with the option's field in the API, which clients translate. It then gives the effective value and the
remedy. There, options have Python's spelling, which job files accept too.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter

from sidecar.core.jobs import specification as s
from sidecar.core.jobs.specification import DAY_MS, HOUR_MS, JobSpec, Misfire, Overlap, Schedule, ScheduleKind
from sidecar.scheduling.cron import CronError
from sidecar.scheduling.density import most_due
from sidecar.scheduling.schedules import ScheduleError
from sidecar.scheduling.zones import UnknownZoneError
from sidecar.services.diagnoses import schedule_warnings
from sidecar.services.translate.job_specs import CORE_NAMES, SCHEDULE_FIELDS
from sidecar.text.durations import exact_duration

_DEFAULTS = JobSpec(owner="", runbook_url="", schedule=Schedule(kind=ScheduleKind.MANUAL), approval=s.ApprovalPolicy())
_API_FIELDS = {
    **{name: field for field, name in CORE_NAMES.items()},
    **{f"schedule.{name}": f"schedule.{field}" for name, field in SCHEDULE_FIELDS.items()},
    "schedule.dst": "schedule.dst_policy",
}


def warnings(spec: JobSpec) -> list[str]:
    """Return at most one warning for each chosen option that does not have its full effect."""
    found = []
    for path, checks in CHECKS.items():
        if not checks or not _is_chosen(spec, path):
            continue
        # A peer may have accepted what this node cannot compute.
        with suppress(CronError, ScheduleError, UnknownZoneError):
            if text := next(filter(None, (check(spec) for check in checks)), ""):
                found.append(f"{_API_FIELDS.get(path, path)}: {text}")
    return found


def _is_chosen(spec: JobSpec, path: str) -> bool:
    read = attrgetter(path)
    return getattr(spec, path.partition(".")[0]) is not None and read(spec) != read(_DEFAULTS)


def _format(ms: int) -> str:
    """Format a duration so that it can be pasted into code or a job file."""
    return exact_duration(ms).replace("min", "m").replace(" ", "") or "0s"


# ---- schedules ----------------------------------------------------------------------------------------------------


def _needs_schedule(spec: JobSpec) -> str:
    if spec.schedule.kind is not ScheduleKind.MANUAL:
        return ""
    return "it does not apply to triggers, and the job has no schedule. Add a schedule, or remove this option"


def _dst_without_local_times(spec: JobSpec) -> str:
    schedule = spec.schedule
    if not spec.schedule.repeats or schedule.interval_ms % DAY_MS:
        return "it has no effect, because the schedule is neither cron nor an interval of whole days. Remove it"
    # TWICE asks for plain matching against the clock, which is what happens in UTC.
    if schedule.zone == "UTC" and schedule.dst is not s.DstPolicy.TWICE:
        return "it has no effect, because zone is UTC. Set zone, or remove this option"
    return ""


def _jitter_drops_occurrences(spec: JobSpec) -> str:
    if not spec.schedule.repeats:
        return ""
    if spec.jitter_ms >= spec.starting_deadline_ms:  # An apply rejects this, but code and an edit can add up to it.
        return f"an occurrence delayed by over {_format(spec.starting_deadline_ms)} is missed. Raise starting_deadline"
    if spec.overlap not in (Overlap.SKIP, Overlap.CANCEL_RUNNING) or most_due(spec.schedule, spec.jitter_ms) < 2:
        return ""
    return (
        f"{_format(spec.jitter_ms)} can delay an occurrence past the next due time, and overlap_policy "
        f"{spec.overlap.name.lower()} then runs only 1 of them. Shorten it, or set overlap_policy to buffer_all"
    )


def _never_over(spec: JobSpec) -> str:
    if spec.schedule.kind is ScheduleKind.ONCE or (spec.schedule.repeats and spec.schedule.end_ms):
        return ""
    return "the job is never removed, because it has no last due time. Give it a schedule with an end, or delete it"


# ---- catch-up and queues ------------------------------------------------------------------------------------------


def _window_cut_short(spec: JobSpec) -> str:
    window = _format(spec.catch_up_window_ms)
    if spec.misfire is Misfire.SKIP:
        text = f"{window} catches up on nothing, because misfire_policy is skip. Set misfire_policy to latest or all"
        return text if spec.catch_up_window_ms else ""
    if spec.catch_up_window_ms <= spec.starting_deadline_ms:
        return ""
    deadline = _format(spec.starting_deadline_ms)
    return (
        f"{window} is in effect {deadline}, because starting_deadline is {deadline}. "
        f"Set starting_deadline to {window}, or catch_up_window to {deadline}"
    )


def _catch_up_beyond_window(spec: JobSpec) -> str:
    if not spec.schedule.repeats:
        return ""
    option = "catch_up_window"
    span_ms = spec.catch_up_window_ms
    if span_ms != _DEFAULTS.catch_up_window_ms:
        if spec.catch_up_max == s.CATCH_UP_MAX:  # The option is required, so this stands for "the whole window".
            return ""
    elif spec.starting_deadline_ms < span_ms:  # A chosen window gets its own warning about the deadline.
        option = "starting_deadline"
        span_ms = spec.starting_deadline_ms
    most = most_due(spec.schedule, span_ms)
    if most >= spec.catch_up_max:
        return ""
    return (
        f"{spec.catch_up_max} is in effect {most}, because no more due times fit into the {option} of "
        f"{_format(span_ms)}. Raise {option}, or lower catch_up_max"
    )


def _catch_up_without_queue(spec: JobSpec) -> str:
    """Report that the default overlap policy or buffer drops the due times that pass while the sidecars are up."""
    if spec.misfire is not Misfire.ALL or not spec.schedule.repeats:
        return ""
    if spec.overlap is Overlap.SKIP:
        kept = 1
        cause = "overlap_policy skip"
        remedy = "overlap_policy to buffer_all"
    elif spec.overlap is Overlap.BUFFER_ALL and spec.buffer_max == _DEFAULTS.buffer_max:
        wanted = min(spec.catch_up_max, most_due(spec.schedule, spec.starting_deadline_ms))
        if wanted <= spec.buffer_max + 1:
            return ""
        kept = spec.buffer_max + 1
        cause = f"buffer_max {spec.buffer_max}"
        remedy = f"buffer_max to {wanted}"
    else:
        return ""
    if spec.catch_up_max <= kept:
        return ""
    return (
        f"all covers outages of the sidecars. Of the due times that pass while replicas are down, {cause} keeps only "
        f"{kept}. Set {remedy}"
    )


def _deadline_of_accepted_work(spec: JobSpec) -> str:
    # A longer deadline is of use to any job, because it also limits the wait for a failing model provider.
    if spec.schedule.repeats or spec.starting_deadline_ms > _DEFAULTS.starting_deadline_ms:
        return ""
    return (
        f"a trigger or a one-shot job waits {_format(s.STARTING_DEADLINE_MAX_MS)} for a replica, not "
        f"{_format(spec.starting_deadline_ms)}. To drop late work, check the due time in the handler instead"
    )


def _deadline_beyond_window(spec: JobSpec) -> str:
    window_ms = _DEFAULTS.catch_up_window_ms
    is_raised_alone = spec.catch_up_window_ms == window_ms < spec.starting_deadline_ms - spec.jitter_ms
    if not is_raised_alone or spec.misfire is Misfire.SKIP or not spec.schedule.repeats:
        return ""
    if most_due(spec.schedule, window_ms + 1) > 1:  # A later due time is within the window, and runs instead.
        return ""
    deadline = _format(spec.starting_deadline_ms)
    return (
        f"{deadline} is in effect {_format(window_ms)} after an outage of the sidecars, because catch_up_window is "
        f"{_format(window_ms)}. Set catch_up_window to {deadline}"
    )


def _buffer_unused(spec: JobSpec) -> str:
    if spec.overlap is Overlap.BUFFER_ALL:
        return ""
    return (
        f"{spec.buffer_max} has no effect, because overlap_policy is {spec.overlap.name.lower()}. "
        "Set overlap_policy to buffer_all, or remove buffer_max"
    )


def _buffer_beyond_deadline(spec: JobSpec) -> str:
    most = most_due(spec.schedule, spec.starting_deadline_ms) if spec.schedule.repeats else spec.buffer_max
    if most >= spec.buffer_max:
        return ""
    return (
        f"{spec.buffer_max} is in effect {most}, because a scheduled occurrence is missed after the starting_deadline "
        f"of {_format(spec.starting_deadline_ms)}. Raise starting_deadline, or lower buffer_max"
    )


def _queue_of_one(spec: JobSpec) -> str:
    has_defaults = spec.buffer_max == _DEFAULTS.buffer_max and spec.starting_deadline_ms == HOUR_MS
    if (
        spec.overlap is not Overlap.BUFFER_ALL
        or not has_defaults
        or not spec.schedule.repeats
        or most_due(spec.schedule, HOUR_MS) > 1
    ):
        return ""
    return (
        "buffer_all queues only 1 scheduled occurrence, because each is missed after the starting_deadline of 1h. "
        "Raise starting_deadline"
    )


# ---- retries ------------------------------------------------------------------------------------------------------


def _attempts_unused(spec: JobSpec) -> str:
    retry = spec.retry
    if retry.attempts_max == 1 or retry.on_failure or retry.on_timeout:
        return ""
    return (
        f"{retry.attempts_max} is in effect 1, because retry_on_failure and retry_on_timeout are off. "
        "Turn one on, or remove attempts_max"
    )


def _backoff_unused(spec: JobSpec) -> str:
    # One attempt gets no warning: it was asked for, and imported CronJobs have a backoff beside it.
    if spec.delivery is s.Delivery.AT_MOST_ONCE:
        cause = "delivery is at_most_once"
    elif not spec.retry.on_failure and not spec.retry.on_timeout:
        cause = "retry_on_failure and retry_on_timeout are off"
    else:
        return ""
    return f"a failed run is not retried, because {cause}. Change that, or remove this option"


def _backoff_capped(spec: JobSpec) -> str:
    if spec.retry.initial_ms <= spec.retry.max_ms:
        return ""
    initial = _format(spec.retry.initial_ms)
    cap = _format(spec.retry.max_ms)
    return f"{initial} is in effect {cap}, because retry_max is {cap}. Set retry_max to {initial} or more"


def _backoff_constant(spec: JobSpec) -> str:
    retry = spec.retry
    if retry.multiplier_percent == 100 or 0 < retry.initial_ms < retry.max_ms:
        return ""
    backoff = _format(min(retry.initial_ms, retry.max_ms))
    option = "retry_max" if retry.initial_ms else "retry_initial"
    return f"every backoff is {backoff}, because {option} is {backoff}. Raise {option}, or remove this option"


def _growth_capped(spec: JobSpec) -> str:
    retry = spec.retry
    second_ms = retry.initial_ms * retry.multiplier_percent // 100
    if retry.attempts_max < 3 or not retry.initial_ms < retry.max_ms == _DEFAULTS.retry.max_ms < second_ms:
        return ""
    cap = _format(retry.max_ms)
    return f"every backoff after the first is {cap}, because retry_max is {cap}. Raise retry_max"


# ---- history, placement and approvals -----------------------------------------------------------------------------


def _count_beyond_age(spec: JobSpec) -> str:
    is_raised_alone = spec.history_count > _DEFAULTS.history_count and spec.history_age_ms == _DEFAULTS.history_age_ms
    if not is_raised_alone or not spec.schedule.repeats:
        return ""
    most = most_due(spec.schedule, spec.history_age_ms)
    if most >= spec.history_count:
        return ""
    return (
        f"{spec.history_count} is in effect {most} for scheduled occurrences, because history_age is "
        f"{_format(spec.history_age_ms)}. Raise history_age"
    )


def _age_beyond_count(spec: JobSpec) -> str:
    is_raised_alone = spec.history_age_ms > _DEFAULTS.history_age_ms and spec.history_count == _DEFAULTS.history_count
    if not is_raised_alone or not spec.schedule.repeats:
        return ""
    most = most_due(spec.schedule, spec.history_age_ms)
    if most <= spec.history_count:
        return ""
    return (
        f"{_format(spec.history_age_ms)} has up to {most} due times, but history_count keeps only "
        f"{spec.history_count} of each outcome. Raise history_count"
    )


def _age_within_window(spec: JobSpec) -> str:
    if not spec.remove_when_over or spec.history_age_ms >= spec.catch_up_window_ms:
        return ""
    age = _format(spec.history_age_ms)
    return (
        f"{age} is in effect {_format(spec.catch_up_window_ms)}, because a job with remove_when_over keeps its history "
        f"for its catch_up_window. Set catch_up_window to {age}"
    )


def _canary_outside_selector(spec: JobSpec) -> str:
    assert spec.canary is not None
    allowed = dict(spec.selector).get(spec.canary.label)
    if allowed is None or (spec.canary.value in allowed and len(allowed) > 1):
        return ""
    percent = 100 - spec.canary.percent if spec.canary.value in allowed else spec.canary.percent
    return (
        f"selector allows no replica for {percent}% of the occurrences. "
        "Let it accept both the canary's value and that of the other replicas"
    )


def _approval_never_given(spec: JobSpec) -> str:
    assert spec.approval is not None
    if spec.approval.required is not s.ApprovalCondition.OVER_BUDGET:
        return ""
    return "approve is in effect reject, because only a person can approve actions and overspending. Remove this option"


# ---- all options, by their paths in JobSpec -----------------------------------------------------------------------


def _unchecked(paths: str) -> dict[str, tuple[()]]:
    return dict.fromkeys(paths.split(), ())


# Each check returns a warning or "". The first warning counts.
CHECKS: dict[str, tuple[Callable[[JobSpec], str], ...]] = {
    "schedule.cron": (schedule_warnings.check_cron,),
    "schedule.interval_ms": (schedule_warnings.check_origin_of_interval,),
    "schedule.zone": (schedule_warnings.check_zone_of_interval,),
    "schedule.dst": (_dst_without_local_times,),
    "schedule.start_ms": (_needs_schedule,),
    "schedule.end_ms": (_needs_schedule,),
    "schedule.exclude": (_needs_schedule,),
    "jitter_ms": (_needs_schedule, _jitter_drops_occurrences),
    "catch_up_window_ms": (_needs_schedule, _window_cut_short),
    "catch_up_max": (_needs_schedule, _catch_up_beyond_window),
    "misfire": (_catch_up_without_queue,),
    "starting_deadline_ms": (_deadline_of_accepted_work, _deadline_beyond_window),
    "overlap": (_queue_of_one,),
    "buffer_max": (_buffer_unused, _buffer_beyond_deadline),
    "retry.attempts_max": (_attempts_unused,),
    "retry.initial_ms": (_backoff_unused, _backoff_capped),
    "retry.multiplier_percent": (_backoff_unused, _backoff_constant, _growth_capped),
    "retry.max_ms": (_backoff_unused,),
    "retry.jitter_percent": (_backoff_unused,),
    "history_count": (_count_beyond_age,),
    "history_age_ms": (_age_within_window, _age_beyond_count),
    "remove_when_over": (_never_over,),
    "canary": (_canary_outside_selector,),
    "approval.otherwise": (_approval_never_given,),
    # An apply rejects the combinations that would cancel these (job_specs.py).
    **_unchecked("concurrent_max delivery on_holder_loss expected_by expected_within_ms"),
    **_unchecked("estimated_cost_micros estimated_tokens"),
    # These depend on the cluster. limit_warnings.py and translate/'s budget_views.py and webhooks.py warn of them.
    **_unchecked("budget free max_cost_micros max_tokens limits on_failure on_missed on_recovery approval.notify"),
    # These have timers of their own, which the starting deadline does not shorten.
    **_unchecked("timeout_ms interrupt_grace_ms approval.within_ms"),
    # Nothing overrules these, except shadow mode, whose purpose is to run nothing.
    **_unchecked("schedule.kind schedule.anchor_ms schedule.origin_ms schedule.from_midnight"),
    **_unchecked("schedule.at_ms schedule.after_ms"),
    **_unchecked("retry.on_failure retry.on_timeout approval.required enabled"),
    **_unchecked("owner runbook_url description labels payload priority selector mode protected pause_after_failures"),
    **_unchecked("replica_backoff"),
}
