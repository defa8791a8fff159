"""Reads a stored job back into options, and changes some of them. See `Client.edit_job`."""

from __future__ import annotations

import copy
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, cast

from tenure._api.jobs.checks import HOUR_MS
from tenure._api.jobs.defaults import with_defaults
from tenure._api.jobs.messages import format_duration, option_of
from tenure._api.jobs.options import JobOptions, job_spec
from tenure._base import errors
from tenure.v1 import job_pb2

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def job_options(spec: job_pb2.JobSpec) -> JobOptions:
    """Return the options from which `job_spec` builds this definition."""
    options: dict[str, Any] = {"schedule": None, "enabled": True, "replica_backoff": True}
    if spec.schedule.HasField("once_wall_ms"):
        options["remove_when_over"] = False  # Without it, `apply_job` would let this job remove itself.
    return cast(JobOptions, options | _read(spec))


def _read(message: Any, prefix: str = "") -> dict[str, Any]:
    options: dict[str, Any] = {}
    for field, value in message.ListFields():
        path = prefix + field.name
        if field.name in ("schedule", "interval", "manual", "retry"):
            options |= _read(value, f"{path}.")
        else:
            options[option_of(path)] = _read_value(field, value)
    return options


def _read_value(field: Any, value: Any) -> object:
    if field.name == "selector":
        return {term.key: list(term.values) for term in value}
    if field.message_type is not None:
        return dict(value) if field.name == "labels" else _read(value)
    if field.enum_type is not None:
        choices = field.enum_type.values_by_number
        prefix = choices[0].name.removesuffix("UNSPECIFIED")
        return choices[value].name.removeprefix(prefix).lower() if value in choices else None
    if field.name.endswith("_wall_ms"):
        return _EPOCH + timedelta(milliseconds=value)
    if field.name.endswith("_ms"):
        return f"every {format_duration(value)}" if field.name == "every_ms" else value / 1000
    return value if isinstance(value, int | str | bytes) else list(value)


def edit_spec(found: job_pb2.GetJobResponse, changes: JobOptions, reset: Sequence[str]) -> job_pb2.JobSpec:
    """Return the changed definition. Reject a blank that would change it, because a form means "unchanged" by that."""
    resets = dict.fromkeys([reset] if isinstance(reset, str) else reset or ())
    given = {name: value for name, value in changes.items() if value not in (None, "")}
    for name in resets:
        if name in given or name not in JobOptions.__annotations__:
            raise _invalid("reset", f"reset lists {name!r}. List only options of a job that get no new value")

    is_recurring = found.job.spec.schedule.WhichOneof("kind") in ("cron", "interval")
    if is_recurring and "after" in given and "schedule" not in resets:
        raise _invalid("after", "after would end the job's schedule. Omit it, or also pass reset=['schedule']")
    edited = _merge(found, given | resets)
    for name, value in changes.items():
        if name not in given and with_defaults(_merge(found, given | resets | {name: None})) != with_defaults(edited):
            remedy = "give a value" if name in ("owner", "runbook_url") else f"pass reset=[{name!r}]"
            raise _invalid(name, f"{name}={value!r} would reset that option. Omit it, or {remedy}")
    return edited


def _merge(found: job_pb2.GetJobResponse, changes: Any) -> job_pb2.JobSpec:
    """Apply changes in which None resets an option. Keep the fields that only a newer client knows."""
    stored = found.job.spec
    options = job_options(stored)
    outdated = _list_outdated(found, options, changes)
    merged = {name: value for name, value in options.items() if name not in outdated} | changes
    if merged["enabled"] is None:  # An unset field would keep the job disabled.
        merged["enabled"] = True
    before = job_spec(options)
    after = job_spec(cast(JobOptions, merged))
    if after.schedule.HasField("interval") and "anchor" not in changes:
        anchor_ms = stored.schedule.interval.anchor_wall_ms
        follows_start = anchor_ms == stored.schedule.start_wall_ms
        is_moved = follows_start and after.schedule.start_wall_ms not in (0, anchor_ms)
        after.schedule.interval.anchor_wall_ms = 0 if is_moved else anchor_ms
    _check_reminder(before, after, is_waiting=found.reminder_waits)

    edited: Any = copy.deepcopy(stored)
    old, new = ({field.name: value for field, value in each.ListFields()} for each in (before, after))
    for name in old | new:
        if old.get(name) != new.get(name):
            edited.ClearField(name)
            edited.MergeFrom(type(edited)(**{name: new.get(name)}))
    return cast(job_pb2.JobSpec, edited)


def _list_outdated(found: job_pb2.GetJobResponse, options: Any, changes: JobOptions) -> set[str]:
    """Return the stored options that only followed from one that changes."""
    is_at_most_once = options.get("delivery") == "at_most_once"
    defaults = {
        "attempts_max": 1 if is_at_most_once else 3,
        "on_holder_loss": "hold_for_person" if is_at_most_once else "retry",
        "starting_deadline": max(HOUR_MS / 1000, options.get("catch_up_window", 0)),
        "catch_up_window": (found.job.default_catch_up_window_ms or HOUR_MS) / 1000,
        "retry_max": 60,
    }
    if options.get("retry_max") != 60:  # An older job still has the fixed default.
        defaults["retry_max"] = max(60, options.get("retry_initial", 0))
    # A follower comes before its own followers.
    followers = {
        "after": ("schedule", "anchor"),
        "schedule": ("after", "anchor", "catch_up_window"),
        "zone": ("catch_up_window",),
        "retry_initial": ("retry_max",),
        "overlap_policy": ("concurrent_max",),
        "misfire_policy": ("catch_up_max",),
        "delivery": ("attempts_max", "on_holder_loss"),
        "catch_up_max": ("catch_up_window",),
        "catch_up_window": ("starting_deadline",),
    }
    changed = {name for name, value in changes.items() if value != options.get(name)}
    outdated: set[str] = set()
    for name, dependents in followers.items():
        if name in changed | outdated:
            outdated |= {each for each in dependents if each not in defaults or options.get(each) == defaults[each]}
    return outdated


def _check_reminder(before: job_pb2.JobSpec, after: job_pb2.JobSpec, *, is_waiting: bool) -> None:
    """Reject an edit that moves or enables a job that runs once, if its due time cannot come."""
    schedule = after.schedule
    if not schedule.HasField("once_wall_ms"):
        return
    due_ms = schedule.once_wall_ms
    if is_waiting and due_ms == before.schedule.once_wall_ms:
        return
    now_ms = time.time() * 1000
    earliest_ms = 0.0
    if after.enabled and not before.enabled:
        earliest_ms = now_ms
    elif due_ms != before.schedule.once_wall_ms:
        window_ms = after.catch_up_window_ms if after.HasField("catch_up_window_ms") else HOUR_MS
        catches_up = after.enabled and after.misfire_policy != job_pb2.MISFIRE_POLICY_SKIP
        earliest_ms = now_ms - (min(window_ms, after.starting_deadline_ms or window_ms) if catches_up else 0)
    elif schedule == before.schedule:
        return
    if due_ms < max(earliest_ms, schedule.start_wall_ms) or 0 < schedule.end_wall_ms <= due_ms:
        why = "has passed" if due_ms < earliest_ms else "is outside its start and end"
        due = (_EPOCH + timedelta(milliseconds=due_ms)).isoformat(timespec="seconds")
        message = f"the job would never run, because its only due time, {due}, {why}. Pass another schedule"
        raise _invalid("schedule", message)


def _invalid(option: str, message: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(message, reason="FIELD_INVALID", facts={"field": option})
