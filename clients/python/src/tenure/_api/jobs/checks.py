"""Explains the sidecar's rejection of a job definition in terms of Python's keyword arguments.

This module repeats the sidecar's rules, to word each violation well. Contract tests compare the two. An error keeps the
sidecar's ``reason`` and ``field``. Its message names the keyword argument.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import date, datetime, timedelta
from operator import attrgetter
from typing import Any, NamedTuple

from tenure._api.jobs.cron import LEAP_YEAR, minutes_of_day
from tenure._api.jobs.labels import election_spec, is_url
from tenure._api.jobs.messages import format_duration, option_of, reword
from tenure._api.jobs.schedule_text import LOOKS_LIKE_CRON, describe_unreadable
from tenure._api.jobs.zones import describe_unknown_zone, is_surely_unknown_zone
from tenure._base import errors
from tenure._base.marks import Mark
from tenure._base.text import format_value
from tenure.v1 import job_pb2
from tenure.v1._job_ranges import INTERVAL_MS, RANGES, SELECTOR_VALUES_MAX, WALL_MAX_MS

__all__ = ["Problem", "election_spec", "find_problems", "reword_rejection"]

NAME_FIELD = "jobs[0].name"
FIELD_PREFIX = "jobs[0].spec."
HOUR_MS = 3_600_000
_CATCH_UP_MAX = RANGES["catch_up_max"][1]
_CONCURRENT_MAX = RANGES["concurrent_max"][1]
_TARGETS = ("on_failure", "on_missed", "on_recovery")
# `_check_names` checks these texts, because their form matters more than their size.
_NAMES = ("expected_by", "budget", *_TARGETS, "approval.notify")
_JOB_NAME = "1 to 128 bytes of printable text without '/', outer spaces, or '*' at the end"


class Problem(NamedTuple):
    field: str  # the path within JobSpec
    message: str
    reason: str = "FIELD_INVALID"


def reword_rejection(
    error: errors.InvalidArgument, job: str, spec: job_pb2.JobSpec, options: Mapping[str, object]
) -> errors.InvalidArgument:
    """Return the sidecar's rejection of a definition in terms of the keyword arguments."""
    if error.field == NAME_FIELD:
        return _name_error(job)
    if not error.field.startswith(FIELD_PREFIX):
        return error
    field = error.field.removeprefix(FIELD_PREFIX)
    message = reword(error.message, error.field, option_of(field))
    # Prefer this module's wording, except for cron expressions and time zones, where the sidecar's message gives better
    # advice.
    if field not in ("schedule.cron", "schedule.zone"):
        message = next((problem.message for problem in find_problems(spec) if problem.field == field), message)
    if field == "schedule.cron" and not LOOKS_LIKE_CRON.match(spec.schedule.cron):
        message = describe_unreadable(spec.schedule.cron)
    return _name_option(error, job, message, options)


def _name_error(job: str) -> errors.InvalidArgument:
    message = f"the name of a job must be {_JOB_NAME}, not {format_value(job)}"
    return _mark_reworded(errors.InvalidArgument(message, reason="NAME_INVALID", facts={"field": NAME_FIELD}))


def _name_option(
    error: errors.InvalidArgument, job: str, message: str, options: Mapping[str, object]
) -> errors.InvalidArgument:
    """Return a copy of the error with the job's name and the new message."""
    option = option_of(error.field.removeprefix(FIELD_PREFIX))
    # ``timeout`` is another name for ``run_timeout``. The message uses the name that the caller has passed.
    if option == "run_timeout" and options.get("timeout") is not None:
        message = message.replace("run_timeout", "timeout")
    return _mark_reworded(type(error)(f"job {job!r}: {message}", reason=error.reason, facts=dict(error.facts)))


def _mark_reworded(error: errors.InvalidArgument) -> errors.InvalidArgument:
    Mark.ABOUT_OPTION.put_on(error)
    return error


def find_problems(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    yield from _check_required(spec)
    yield from _check_schedule(spec.schedule)
    yield from _check_bounds(spec)
    yield from _check_names(spec)
    yield from _check_routing(spec)
    yield from _check_delivery(spec)
    yield from _check_catch_up(spec)
    yield from _check_overlap(spec)
    yield from _check_deadlines(spec)
    yield from _check_estimates(spec)


def _wrong(field: str, value: object, allowed: str, reason: str = "FIELD_INVALID") -> Problem:
    return Problem(field, f"{option_of(field)} must be {allowed}, not {format_value(value)}", reason)


def _check_required(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    if not spec.owner.strip():
        yield Problem("owner", "owner is required: the person or team responsible for the job", "FIELD_REQUIRED")
    if not spec.runbook_url:
        yield Problem("runbook_url", "runbook_url is required: the page to read when the job fails", "FIELD_REQUIRED")
    elif not is_url(spec.runbook_url):
        yield _wrong("runbook_url", spec.runbook_url, "an http or https URL")


def _check_schedule(schedule: job_pb2.Schedule) -> Iterator[Problem]:
    for name in ("once_wall_ms", "interval.anchor_wall_ms", "start_wall_ms", "end_wall_ms"):
        if not 0 <= attrgetter(name)(schedule) <= WALL_MAX_MS:
            yield Problem(f"schedule.{name}", f"{option_of(f'schedule.{name}')} must be in the years 1970 to 9998")
    if schedule.end_wall_ms and schedule.end_wall_ms <= schedule.start_wall_ms:
        yield Problem("schedule.end_wall_ms", "end must be later than start")
    if schedule.HasField("cron"):
        try:
            minutes_of_day(schedule.cron)
        except ValueError as error:
            yield Problem(
                "schedule.cron", f"schedule {format_value(schedule.cron)} is not valid cron: it needs {error}"
            )
    if schedule.HasField("interval") and not INTERVAL_MS[0] <= schedule.interval.every_ms <= INTERVAL_MS[1]:
        every, least, most = map(format_duration, (schedule.interval.every_ms, *INTERVAL_MS))
        yield _wrong("schedule.interval.every_ms", f"every {every}", f"an interval from {least} to {most}")
    if is_surely_unknown_zone(schedule.zone):
        yield Problem("schedule.zone", describe_unknown_zone(schedule.zone))
    for text in schedule.exclude:
        if not _is_exclusion(text):
            allowed = "days such as '2026-12-25' or '12-25', or periods such as '2026-12-24 18:00/2026-12-27 06:00'"
            yield _wrong("schedule.exclude", text, allowed)


def _is_exclusion(text: str) -> bool:
    """Return whether a text is a yearly day ("12-25"), a date, or a period START/END without a time zone."""
    first, _, last = (part.strip() for part in text.partition("/"))
    last = last or first  # A single date is a period that ends on the day on which it starts.
    try:
        if re.fullmatch(r"\d\d-\d\d", text):
            date.fromisoformat(f"{LEAP_YEAR}-{text}")  # raises ValueError if there is no such day
            return True
        start = datetime.fromisoformat(first)
        end = datetime.fromisoformat(last)
        if re.fullmatch(r"\d{4}-\d\d-\d\d", last):  # A date without a time includes its whole day.
            end += timedelta(days=1)
        return start.tzinfo is None and end.tzinfo is None and start < end
    except (ValueError, OverflowError):
        return False


def _check_bounds(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    """Check each set field against ``RANGES``."""
    parts: dict[str, Any] = {"": spec, "schedule.": spec.schedule, "retry.": spec.retry, "approval.": spec.approval}
    for prefix, part in parts.items():
        for descriptor, value in part.ListFields():
            field = prefix + descriptor.name
            if field in RANGES and field not in _NAMES:
                yield from _check_field_bounds(field, value)


def _check_field_bounds(field: str, value: Any) -> Iterator[Problem]:
    """Check a number by its value, a text by its bytes, and a list by its length."""
    least, most = RANGES[field]
    if isinstance(value, int):
        if not least <= value <= most:
            show: Any = format_duration if field.endswith("_ms") else int
            yield _wrong(field, show(value), f"from {show(least)!r} to {show(most)!r}", "VALUE_OUT_OF_RANGE")
    elif isinstance(value, str | bytes):
        if (size := _size(value)) > most:
            yield Problem(
                field, f"{field} has {size} bytes, and the limit is {most} (a fixed limit)", "FIELD_TOO_LARGE"
            )
    elif len(value) > most:
        message = f"{option_of(field)} has {len(value)} entries, and the limit is {most} (a fixed limit)"
        yield Problem(field, message, "VALUE_OUT_OF_RANGE")


def _size(value: str | bytes) -> int:
    return len(value.encode() if isinstance(value, str) else value)


def _check_names(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    """Check the texts that need a certain form: ``expected_by``, and the names of limits, budgets and targets."""
    if spec.expected_by and not re.fullmatch(r"([01]?\d|2[0-3]):[0-5]\d", spec.expected_by.strip()):
        yield _wrong("expected_by", spec.expected_by, "a time of day such as '06:00'")
    for index, name in enumerate(spec.limits):
        is_valid = 0 < _size(name) <= 256 and name.isprintable() and name.strip(" /") == name
        if not is_valid:
            allowed = "names of 1 to 256 bytes of printable text without a space or a slash at either end"
            yield _wrong(f"limits[{index}]", name, allowed, "NAME_INVALID")
    if spec.budget and not _is_job_name(spec.budget):
        yield _wrong("budget", spec.budget, _JOB_NAME, "NAME_INVALID")
    targets = {name: getattr(spec, name) for name in _TARGETS}
    targets["approval.notify"] = spec.approval.notify
    for field, target in targets.items():
        # Accept any target that looks like a URL, because only the sidecar validates URLs.
        if "://" not in target and not _is_job_name(target):
            yield _wrong(field, target, "an http or https URL, or the name of a job", "NAME_INVALID")


def _is_job_name(name: str) -> bool:
    fits = _size(name) <= 128 and name.isprintable() and name.strip() == name
    return fits and "/" not in name and not name.endswith("*")


def _check_routing(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    for index, term in enumerate(spec.selector):
        count = len(term.values)
        if not 1 <= count <= SELECTOR_VALUES_MAX:
            message = f"selector must have 1 to {SELECTOR_VALUES_MAX} values for {format_value(term.key)}, not {count}"
            yield Problem(f"selector[{index}].values", message, "VALUE_OUT_OF_RANGE")
    if spec.HasField("canary"):
        least, most = RANGES["canary.percent"]
        if not least <= spec.canary.percent <= most:
            yield _wrong("canary.percent", spec.canary.percent, f"from {least} to {most}", "VALUE_OUT_OF_RANGE")
        if not spec.canary.label:
            yield Problem("canary.label", "canary needs a 'label' that selects its workers", "FIELD_REQUIRED")


def _check_delivery(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    if spec.delivery == job_pb2.DELIVERY_AT_MOST_ONCE:
        if spec.on_holder_loss == job_pb2.HOLDER_LOSS_POLICY_RETRY:
            yield _wrong("on_holder_loss", "retry", "'skip' or 'hold_for_person' with delivery='at_most_once'")
        if spec.retry.attempts_max > 1:
            yield _wrong("retry.attempts_max", spec.retry.attempts_max, "1 with delivery='at_most_once'")


def _check_catch_up(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    catches_up_all = spec.misfire_policy == job_pb2.MISFIRE_POLICY_ALL
    if catches_up_all and not spec.catch_up_max:
        message = f"misfire_policy='all' needs catch_up_max, the most due times to catch up (1 to {_CATCH_UP_MAX})"
        yield Problem("catch_up_max", message, "FIELD_REQUIRED")
    if spec.catch_up_max and not catches_up_all:
        yield Problem("catch_up_max", "catch_up_max applies only with misfire_policy='all'")


def _check_overlap(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    allows_overlap = spec.overlap_policy == job_pb2.OVERLAP_POLICY_ALLOW
    if allows_overlap and spec.concurrent_max < 2:
        message = f"overlap_policy='allow' needs concurrent_max, the most runs at once (2 to {_CONCURRENT_MAX})"
        yield Problem("concurrent_max", message, "FIELD_REQUIRED")
    if spec.concurrent_max > 1 and not allows_overlap:
        yield Problem("concurrent_max", "concurrent_max applies only with overlap_policy='allow'")


def _check_deadlines(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    if spec.expected_by and spec.expected_within_ms:
        yield Problem("expected_within_ms", "expected_by and expected_within both set the deadline: pass only one")
    for field in ("expected_by", "expected_within_ms"):
        if getattr(spec, field) and spec.schedule.HasField("manual"):
            yield Problem(field, f"{option_of(field)} needs a schedule, because it counts from a due time")
    deadline_ms = spec.starting_deadline_ms or max(HOUR_MS, spec.catch_up_window_ms)  # the sidecar's default
    if spec.jitter_ms >= deadline_ms:
        allowed = f"less than starting_deadline ({format_duration(deadline_ms)!r})"
        yield _wrong("jitter_ms", format_duration(spec.jitter_ms), allowed)


def _check_estimates(spec: job_pb2.JobSpec) -> Iterator[Problem]:
    for unit in ("cost_micros", "tokens"):
        field = f"estimated_{unit}"
        cap = getattr(spec, f"max_{unit}")
        estimate = getattr(spec, field)
        if estimate and spec.free:
            yield Problem(field, f"{field} contradicts free=True, which means that runs cost nothing: pass only one")
        has_cap = cap > 0
        if has_cap and estimate > cap:
            yield _wrong(field, estimate, f"at most max_{unit} ({cap})")
