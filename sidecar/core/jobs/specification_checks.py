"""The state machine's own validation of job specifications. Each function returns the first problem, or None."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import get_type_hints

from sidecar.core.jobs import specification as s
from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.levels import LEVEL

# The API rejects 0 for these fields, but the core has always accepted it unless the overlap policy uses the field.
_MAY_BE_ZERO = ("buffer_max", "concurrent_max")


@cache
def _checks(kind: type, holds: type) -> tuple[bounds.Check, ...]:
    """Return the (field, low, high) checks of a struct's texts or of its numbers."""
    types = get_type_hints(kind)
    checks = []
    for name, bound in s.bounds_of(kind).items():
        # ``holds`` selects the fields by their type: ``str`` or ``int``.
        if types[name] is holds:
            low = 0 if name in _MAY_BE_ZERO else bound.low
            checks.append((name, low, bound.high_at(LEVEL)))
    return tuple(checks)


WEBHOOK_TARGETS = _checks(s.WebhookTargets, str)


def specification_problem(spec: s.JobSpec) -> str | None:
    """Return the reason why a job specification is out of bounds or inconsistent, or None if it is valid."""
    return (
        _bounds_problem(spec, "")
        or _bounds_problem(spec.retry, "retry.")
        or _schedule_problem(spec.schedule)
        or _payload_problem(spec)
        or bounds.labels_problem(spec.labels, bounds.LABELS_MAX)
        or _selector_problem(spec.selector)
        or _shared_limits_problem(spec.limits)
        or _bounds_problem(spec.canary, "canary.")
        or _bounds_problem(spec.approval, "approval.")
        or _policy_problem(spec)
    )


def _bounds_problem(part: object, where: str) -> str | None:
    """Check the texts and numbers of a struct against their ``Bound`` annotations."""
    if part is None:
        return None
    kind: type = type(part)
    texts = _checks(kind, str)
    numbers = _checks(kind, int)
    return bounds.texts_problem(part, where, texts) or bounds.numbers_problem(part, where, numbers)


def _schedule_problem(schedule: s.Schedule) -> str | None:
    cron_bytes_min = 1 if schedule.kind is s.ScheduleKind.CRON else 0
    # Only interval schedules may set interval_ms.
    low, high = (s.INTERVAL_MIN_MS, s.INTERVAL_MAX_MS) if schedule.kind is s.ScheduleKind.INTERVAL else (0, 0)
    found = (
        bounds.texts_problem(schedule, "schedule.", (("cron", cron_bytes_min, s.TEXT_BYTES_MAX),))
        or bounds.numbers_problem(schedule, "schedule.", (("interval_ms", low, high),))
        or _bounds_problem(schedule, "schedule.")
    )
    if found is not None:
        return found

    # A one-shot needs an absolute time or a delay. A negative ``after_ms`` means that there is no delay.
    if schedule.kind is s.ScheduleKind.ONCE and not schedule.at_ms and schedule.after_ms < 0:
        return "schedule.at_ms is required for a one-shot"
    has_too_many = len(schedule.exclude) > s.EXCLUDE_MAX
    if has_too_many or not all(bounds.fits(each, 1, s.EXCLUDE_BYTES_MAX) for each in schedule.exclude):
        return f"schedule.exclude must be at most {s.EXCLUDE_MAX} dates and windows"
    if schedule.end_ms and schedule.end_ms <= schedule.start_ms:
        return "schedule.end_ms must be after schedule.start_ms"
    return None


def _payload_problem(spec: s.JobSpec) -> str | None:
    valid = len(spec.payload) <= s.PAYLOAD_BYTES_MAX
    return None if valid else f"payload must be at most {s.PAYLOAD_BYTES_MAX} bytes"


def _selector_problem(selector: tuple[tuple[str, tuple[str, ...]], ...]) -> str | None:
    high = bounds.INFO_FIELD_BYTES_MAX
    if len(selector) > s.SELECTOR_TERMS_MAX or not _distinct([key for key, _ in selector]):
        return f"selector must have at most {s.SELECTOR_TERMS_MAX} terms, each of a key of its own"
    for key, values in selector:
        has_valid_count = 1 <= len(values) <= s.SELECTOR_VALUES_MAX
        if not (bounds.fits(key, 1, high) and has_valid_count and _distinct(values)):
            return f"selector must accept 1 to {s.SELECTOR_VALUES_MAX} different values for each key"
        if not all(bounds.fits(value, 0, high) for value in values):
            return f"values of selector must be at most {high} bytes of UTF-8"
    return None


def _shared_limits_problem(limits: tuple[str, ...]) -> str | None:
    valid = len(limits) <= s.SHARED_LIMITS_MAX and _distinct(limits)
    if valid and all(bounds.fits(name, 1, bounds.NAME_BYTES_MAX) for name in limits):
        return None
    return f"limits must be at most {s.SHARED_LIMITS_MAX} different names"


def _policy_problem(spec: s.JobSpec) -> str | None:
    """Check that the job's policies are consistent with each other."""
    if spec.misfire is s.Misfire.ALL and not spec.catch_up_max:
        return "catch_up_max must be 1 or more for misfire ALL"
    if spec.overlap is s.Overlap.ALLOW and not spec.concurrent_max:
        return "concurrent_max must be 1 or more for overlap ALLOW"
    if spec.overlap is s.Overlap.BUFFER_ALL and not spec.buffer_max:
        return "buffer_max must be 1 or more for overlap BUFFER_ALL"
    if spec.expected_by and spec.expected_within_ms:
        return "expected_by and expected_within_ms say the same: one of them must be left out"
    if spec.is_expected and spec.schedule.kind is s.ScheduleKind.MANUAL:
        return "nothing can be expected of a job that is never due"
    return _estimate_problem(spec) or _at_most_once_problem(spec)


def _estimate_problem(spec: s.JobSpec) -> str | None:
    has_estimate = bool(spec.estimated_cost_micros or spec.estimated_tokens)
    if spec.free and has_estimate:
        return "a free job cannot have an estimate"
    # A maximum of 0 means that there is no cap.
    exceeds_cost_cap = 0 < spec.max_cost_micros < spec.estimated_cost_micros
    exceeds_token_cap = 0 < spec.max_tokens < spec.estimated_tokens
    if exceeds_cost_cap or exceeds_token_cap:
        return "an estimate cannot exceed max_cost_micros or max_tokens"
    return None


def _at_most_once_problem(spec: s.JobSpec) -> str | None:
    if spec.delivery is not s.Delivery.AT_MOST_ONCE:
        return None
    if spec.retry.attempts_max != 1:
        return "retry.attempts_max must be 1 for delivery AT_MOST_ONCE"
    if spec.on_holder_loss is s.HolderLoss.RETRY:
        return "on_holder_loss must be SKIP or HOLD_FOR_PERSON for delivery AT_MOST_ONCE"
    return None


def _distinct(texts: Sequence[str]) -> bool:
    return len(dict.fromkeys(texts)) == len(texts)


def job_name_problem(name: str) -> str | None:
    if not bounds.fits(name, 1, bounds.JOB_NAME_BYTES_MAX):
        return f"name must be 1 to {bounds.JOB_NAME_BYTES_MAX} bytes of UTF-8"
    if "/" in name or name != name.strip() or name.endswith("*"):
        return "name must have no slash, no white space around it, and no * at its end"
    if any(ord(letter) < 32 or 127 <= ord(letter) < 160 for letter in name):
        return "name must have no control characters"
    return None
