"""Validation of commands inside the state machine, as a safety net behind the services' own validation.

The services explain to a caller which field is wrong and why. These checks only ensure that no log entry, whatever its
origin, can break an invariant or grow the state without limit.

Each ``*_problem`` function returns a description of the first problem that it finds, or None.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, get_args, get_type_hints

import msgspec

from sidecar.core import commands as c
from sidecar.core.extensions.budgets import windows
from sidecar.core.jobs import specification as s
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.costs import AMOUNT_MAX, Cost
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.levels import LEVEL

MULTIPLIER_MIN_PERCENT, MULTIPLIER_MAX_PERCENT = 100, 10_000
DESCRIPTION_BYTES_MAX = 1_024
COST_MAX_MICROS = 2**53
NODES_MAX = 64

_Check = tuple[str, int, int]
_Checks = tuple[list[_Check], list[_Check], list[_Check]]


def _checks(kind: type[c.Command], level: int) -> _Checks:
    """Return the (field, low, high) checks of a command's numbers, strings and payloads at a feature level."""
    found: dict[type, list[_Check]] = {int: [], str: [], bytes: []}
    for name, hint in get_type_hints(kind, include_extras=True).items():
        for bound in getattr(hint, "__metadata__", ()):
            if isinstance(bound, field_bounds.Bound):
                low = 1 if name in kind.REQUIRED else bound.low
                found[hint.__origin__].append((name, low, bound.high_at(level)))
    return found[int], found[str], found[bytes]


_CHECKS: dict[int, dict[type[c.Command], _Checks]] = {
    level: {kind: _checks(kind, level) for kind in get_args(c.Command)} for level in range(1, LEVEL + 1)
}


def problem(request: c.Request, level: int) -> str | None:
    """Return the reason why a request is out of bounds at a feature level, or None if the request is valid."""
    command = request.command
    numbers, texts, payloads = _CHECKS[level][type(command)]
    for name, low, high in numbers:
        if not low <= getattr(command, name) <= high:
            return f"{name} must be {low} to {high}"
    for name, low, high in texts:
        text = getattr(command, name)
        # A character takes at most 4 bytes in UTF-8, so most strings pass on their length alone, without a call to
        # ``_fits``.
        if not low <= len(text) <= high // 4 and not _fits(text, low, high):
            return f"{name} must be {low} to {high} bytes of UTF-8"
    for name, _, high in payloads:
        if len(getattr(command, name)) > high:
            return f"{name} must be at most {high} bytes"
    key = request.key
    if key is not None and not (
        _fits(key.tenant, 0, field_bounds.TENANT_BYTES_MAX)
        and _fits(key.origin, 0, field_bounds.NAME_BYTES_MAX)
        and (_fits(key.name, 1, field_bounds.REQUEST_ID_BYTES_MAX) if key.name else key.origin)
    ):
        return f"the request id must be 1 to {field_bounds.REQUEST_ID_BYTES_MAX} bytes of UTF-8"
    if request.by is not None and not all(_fits(text, 0, field_bounds.REASON_BYTES_MAX) for text in _texts(request.by)):
        return f"who asks must be told in at most {field_bounds.REASON_BYTES_MAX} bytes of UTF-8 each"
    across_fields = _ACROSS_FIELDS.get(type(command))
    return None if across_fields is None else across_fields(command)


def _texts(by: Author) -> tuple[str, ...]:
    return by.identity, by.address, by.call, by.object


def _fits(text: str, low: int, high: int) -> bool:
    """Return whether a string's UTF-8 size is in bounds. Encode it only if its length in characters is inconclusive."""
    length = len(text)
    return low <= length and (length * 4 <= high or (length <= high and len(text.encode()) <= high))


def _acquire_problem(command: c.AcquireLease) -> str | None:
    return "waiter is required when wait_ms is over 0" if command.wait_ms and not command.waiter else None


def _operator_problem(command: c.ReleaseLease | c.TransferLease | c.SettleRun) -> str | None:
    operator = bool(command.actor and command.reason)
    return None if command.session or operator else "an operator must give actor and reason"


def _open_problem(command: c.OpenSession) -> str | None:
    if command.disconnect_grace_ms > command.ttl_ms:
        return "disconnect_grace_ms must be at most ttl_ms"
    return _labels_problem(command.labels, field_bounds.LABELS_MAX)


def _away_problem(command: c.SetNodesAway) -> str | None:
    fits = len(command.nodes) <= NODES_MAX and all(
        _fits(node, 1, field_bounds.NAME_BYTES_MAX) for node in command.nodes
    )
    return None if fits else f"nodes must be at most {NODES_MAX} names"


def _shares_problem(command: c.SetShares) -> str | None:
    fits = len(command.most) <= field_bounds.SHARES_MAX and all(
        _fits(kind, 1, field_bounds.NAME_BYTES_MAX) and 0 <= most <= field_bounds.COUNT_MAX
        for kind, most in command.most
    )
    return None if fits else f"most must be at most {field_bounds.SHARES_MAX} kinds, each with a number from 0 on"


def _renew_problem(command: c.RenewSessions) -> str | None:
    matched = not command.connections or len(command.connections) == len(command.sessions)
    return None if matched else "connections must be empty or as many as sessions"


_PLACEMENT: tuple[_Check, ...] = (
    ("key_definition", 0, field_bounds.KEY_DEFINITION_BYTES_MAX),
    ("inside", 0, field_bounds.INSIDE_BYTES_MAX),
    ("stands_for", 0, field_bounds.KEY_BYTES_MAX),
)


def _limits_problem(command: c.SetLimits) -> str | None:
    return None if all(value >= 1 for value in msgspec.structs.astuple(command.limits)) else "limits must be over 0"


# ---- jobs ------------------------------------------------------------------------------------------------------


def _apply_problem(command: c.ApplyJobs) -> str | None:
    if not 1 <= len(command.jobs) <= field_bounds.APPLY_JOBS_MAX:
        return f"jobs must be 1 to {field_bounds.APPLY_JOBS_MAX}"
    if len({(job.tenant, job.name): None for job in command.jobs}) < len(command.jobs):
        return "a job may be named once only"
    for job in command.jobs:
        if not _fits(job.tenant, 1, field_bounds.TENANT_BYTES_MAX):
            return f"tenant must be 1 to {field_bounds.TENANT_BYTES_MAX} bytes of UTF-8"
        found = job_name_problem(job.name) or specification_problem(job.spec)
        if found is None and not -1 <= job.expected_revision <= field_bounds.COUNT_MAX:
            found = "expected_revision must be -1 or more"
        if found is None and not _fits(job.source, 0, field_bounds.NAME_BYTES_MAX):
            found = f"source must be at most {field_bounds.NAME_BYTES_MAX} bytes of UTF-8"
        if found is not None:
            return f"job {job.name[:100]}: {found}"
    return None


def job_name_problem(name: str) -> str | None:
    if not _fits(name, 1, s.JOB_NAME_BYTES_MAX):
        return f"name must be 1 to {s.JOB_NAME_BYTES_MAX} bytes of UTF-8"
    if "/" in name or name != name.strip() or name.endswith("*"):
        return "name must have no slash, no white space around it, and no * at its end"
    if any(ord(letter) < 32 or 127 <= ord(letter) < 160 for letter in name):
        return "name must have no control characters"
    return None


def _settle_problem(command: c.SettleDue) -> str | None:
    if len(command.settlements) > field_bounds.SETTLEMENTS_MAX:
        return f"settlements must be at most {field_bounds.SETTLEMENTS_MAX}"
    for settlement in command.settlements:
        found = _settlement_problem(settlement)
        if found is not None:
            return f"settlement of {settlement.name[:100]}: {found}"
    return None


def _settlement_problem(settlement: c.Settlement) -> str | None:
    start_ms, end_ms, next_ms = settlement.settled_ms, settlement.through_ms, settlement.next_due_ms
    if not (
        _fits(settlement.tenant, 1, field_bounds.TENANT_BYTES_MAX) and _fits(settlement.name, 1, s.JOB_NAME_BYTES_MAX)
    ):
        return "tenant and name must be those of a job"
    if not 0 <= start_ms <= end_ms <= s.WALL_MAX_MS:
        return f"times must be in order, and 0 to {s.WALL_MAX_MS}"
    if next_ms and not end_ms < next_ms <= s.WALL_MAX_MS:
        return "next_due_ms must be after through_ms, or 0"
    if len(settlement.due) > field_bounds.DUE_MAX or len(settlement.missed) > field_bounds.DUE_MAX:
        return f"due and missed must be at most {field_bounds.DUE_MAX}"
    for missed in settlement.missed:
        if not (1 <= missed.count <= field_bounds.COUNT_MAX and _fits(missed.reason, 1, field_bounds.REASON_BYTES_MAX)):
            return "a missed range must have a count and a reason"
    spans = [(due.due_ms, due.due_ms) for due in settlement.due]
    spans += [(missed.first_due_ms, missed.last_due_ms) for missed in settlement.missed]
    spans.sort()
    if not all(start_ms < first_ms <= last_ms <= end_ms for first_ms, last_ms in spans):
        return "every due time must be in (settled_ms, through_ms]"
    if not all(before[1] < after[0] for before, after in pairwise(spans)):
        return "due times must be distinct, and no missed range may lie over another one or over a due time"
    return None


def _trigger_problem(command: c.TriggerJob) -> str | None:
    too_large = command.payload is not None and len(command.payload) > s.PAYLOAD_BYTES_MAX
    return f"payload must be at most {s.PAYLOAD_BYTES_MAX} bytes" if too_large else None


def _backfill_problem(command: c.BackfillJob) -> str | None:
    due_ms = command.due_ms
    if not 1 <= len(due_ms) <= field_bounds.BACKFILL_MAX:
        return f"due_ms must be 1 to {field_bounds.BACKFILL_MAX} times"
    if not (due_ms[0] >= 0 and due_ms[-1] <= s.WALL_MAX_MS and all(a < b for a, b in pairwise(due_ms))):
        return f"due_ms must be in order, distinct, and 0 to {s.WALL_MAX_MS}"
    return None


def _served_problem(command: c.ServeJobs | c.ClaimRun) -> str | None:
    # ServeJobs may have an empty job list, which is how a worker stops taking runs. ClaimRun needs at least one job.
    low = int(isinstance(command, c.ClaimRun))
    if not low <= len(command.jobs) <= field_bounds.SERVED_JOBS_MAX:
        return f"jobs must be {low} to {field_bounds.SERVED_JOBS_MAX}"
    if not all(_fits(job, 1, s.JOB_NAME_BYTES_MAX) for job in command.jobs):
        return f"each of jobs must be 1 to {s.JOB_NAME_BYTES_MAX} bytes of UTF-8"
    return None


def _switch_problem(command: c.SetSwitch) -> str | None:
    if command.job and not command.tenant:
        return "a job's switch must name its tenant"
    if 0 < command.expires_after_ms < field_bounds.SWITCH_EXPIRY_MIN_MS:
        return (
            f"expires_after_ms must be 0, or {field_bounds.SWITCH_EXPIRY_MIN_MS} to {field_bounds.SWITCH_EXPIRY_MAX_MS}"
        )
    return None


def _costs_problem(*costs: Cost | None) -> str | None:
    for cost in costs:
        if cost is not None and not (0 <= cost.usd_micros <= AMOUNT_MAX and 0 <= cost.tokens <= AMOUNT_MAX):
            return f"amounts must be 0 to {AMOUNT_MAX}"
    return None


def _settle_run_problem(command: c.SettleRun) -> str | None:
    if command.session and (command.usd_micros, command.tokens) != (None, None):
        return "only an operator can set exact totals"
    exact = Cost(command.usd_micros or 0, command.tokens or 0)
    return _costs_problem(command.spent, command.in_doubt, exact) or _operator_problem(command)


def _budget_problem(command: c.SetBudget) -> str | None:
    spec, offsets = command.spec, command.offsets
    if spec is None:
        return None
    if not spec.caps or len({(cap.unit, cap.window): None for cap in spec.caps}) < len(spec.caps):
        return "caps must be at least one, and at most one for each unit and window"
    if not 1 <= len(offsets) <= windows.OFFSETS_MAX or any(a[0] >= b[0] for a, b in pairwise(offsets)):
        return f"offsets must be 1 to {windows.OFFSETS_MAX}, in order"
    if not all(0 <= from_ms <= s.WALL_MAX_MS and abs(ahead_ms) < windows.DAY_MS for from_ms, ahead_ms in offsets):
        return "each offset must be less than a day"
    texts = tuple((name, 0, s.URL_BYTES_MAX) for name in ("zone", "parent", "owner", "runbook_url", "notify"))
    amounts = (Cost(cap.amount) for cap in spec.caps)
    return _texts_problem(spec, "", texts) or _costs_problem(spec.default_estimate, *amounts)


def _trusted_problem(command: c.SetSharedLimit) -> str | None:
    fits = len(command.trusted) <= field_bounds.TRUSTED_MAX and all(
        _fits(each, 1, field_bounds.TENANT_BYTES_MAX) for each in command.trusted
    )
    return None if fits else f"trusted must be at most {field_bounds.TRUSTED_MAX} tenants"


def _file_problem(command: c.ApplyFile) -> str | None:
    if len(command.limits) + len(command.budgets) > field_bounds.APPLY_JOBS_MAX or not all(
        each.spec for each in command.budgets
    ):
        return f"limits and budgets must be at most {field_bounds.APPLY_JOBS_MAX}, and each budget needs a spec"
    parts: list[c.Command | None] = [*command.limits, *command.budgets, command.jobs]
    return next(filter(None, (problem(c.Request(command=each), command.LEVEL) for each in parts if each)), None)


_ACROSS_FIELDS: dict[type, Callable[[Any], str | None]] = {
    c.SetLimits: _limits_problem,
    c.OpenSession: _open_problem,
    c.SetNodesAway: _away_problem,
    c.SetShares: _shares_problem,
    c.RenewSessions: _renew_problem,
    c.AcquireLease: _acquire_problem,
    c.ReleaseLease: _operator_problem,
    c.TransferLease: _operator_problem,
    c.BeginRecord: lambda command: _texts_problem(command.placement, "placement.", _PLACEMENT),
    c.ApplyJobs: _apply_problem,
    c.DefineJob: lambda command: job_name_problem(command.name) or specification_problem(command.spec),
    c.SettleDue: _settle_problem,
    c.TriggerJob: _trigger_problem,
    c.BackfillJob: _backfill_problem,
    c.ServeJobs: _served_problem,
    c.ClaimRun: _served_problem,
    c.CompleteRun: lambda command: _costs_problem(command.spent, command.in_doubt),
    c.FailRun: lambda command: _costs_problem(command.spent, command.needed, command.in_doubt),
    c.AcknowledgeInterrupt: lambda command: _costs_problem(command.spent, command.in_doubt),
    c.ExtendShare: lambda command: _costs_problem(
        command.spent, command.needed, command.wanted, command.in_use, command.in_doubt
    ),
    c.SettleRun: _settle_run_problem,
    c.RaiseBudget: lambda command: _costs_problem(command.by),
    c.SetBudget: _budget_problem,
    c.SetSharedLimit: _trusted_problem,
    c.ApplyFile: _file_problem,
    c.SetSwitch: _switch_problem,
    c.SetHooks: lambda command: _texts_problem(command.hooks, "hooks.", _HOOKS),
}


# ---- specifications ----------------------------------------------------------------------------------------------

_HOOKS: tuple[_Check, ...] = tuple((name, 0, s.URL_BYTES_MAX) for name in s.HookTargets._fields)
_SPECIFICATION_TEXTS: tuple[_Check, ...] = (
    ("owner", 1, s.TEXT_BYTES_MAX),
    ("runbook_url", 1, s.URL_BYTES_MAX),
    ("description", 0, DESCRIPTION_BYTES_MAX),
    ("expected_by", 0, s.CLOCK_BYTES),
    ("budget", 0, field_bounds.NAME_BYTES_MAX),
    *_HOOKS,
)
_SPECIFICATION_NUMBERS: tuple[_Check, ...] = (
    ("jitter_ms", 0, s.JITTER_MAX_MS),
    ("catch_up_max", 0, s.CATCH_UP_MAX),
    ("catch_up_window_ms", 0, s.CATCH_UP_WINDOW_MAX_MS),
    ("starting_deadline_ms", s.STARTING_DEADLINE_MIN_MS, s.STARTING_DEADLINE_MAX_MS),
    ("buffer_max", 0, s.BUFFER_MAX),
    ("concurrent_max", 0, s.CONCURRENT_MAX),
    ("timeout_ms", s.TIMEOUT_MIN_MS, s.TIMEOUT_MAX_MS),
    ("interrupt_grace_ms", 0, s.GRACE_MAX_MS),
    ("priority", s.PRIORITY_MIN, s.PRIORITY_MAX),
    ("estimated_cost_micros", 0, COST_MAX_MICROS),
    ("estimated_tokens", 0, AMOUNT_MAX),
    ("max_cost_micros", 0, AMOUNT_MAX),
    ("max_tokens", 0, AMOUNT_MAX),
    ("history_count", 1, s.HISTORY_COUNT_MAX),
    ("history_age_ms", s.HISTORY_AGE_MIN_MS, s.HISTORY_AGE_MAX_MS),
    ("pause_after_failures", 0, s.FAILURES_MAX),
    ("expected_within_ms", 0, s.EXPECTED_WITHIN_MAX_MS),
)
_RETRY_NUMBERS: tuple[_Check, ...] = (
    ("attempts_max", 1, s.ATTEMPTS_MAX),
    ("initial_ms", 0, s.BACKOFF_MAX_MS),
    ("multiplier_percent", MULTIPLIER_MIN_PERCENT, MULTIPLIER_MAX_PERCENT),
    ("max_ms", 0, s.BACKOFF_MAX_MS),
    ("jitter_percent", 0, 100),
)
_SCHEDULE_NUMBERS: tuple[_Check, ...] = (
    ("anchor_ms", 0, s.WALL_MAX_MS),
    ("at_ms", 0, s.WALL_MAX_MS),
    ("start_ms", 0, s.WALL_MAX_MS),
    ("end_ms", 0, s.WALL_MAX_MS),
    ("after_ms", -1, s.AFTER_MAX_MS),
)


def specification_problem(spec: s.JobSpec) -> str | None:
    """Return the reason why a job specification is out of bounds or inconsistent, or None if it is valid."""
    return (
        _texts_problem(spec, "", _SPECIFICATION_TEXTS)
        or _numbers_problem(spec, "", _SPECIFICATION_NUMBERS)
        or _numbers_problem(spec.retry, "retry.", _RETRY_NUMBERS)
        or _schedule_problem(spec.schedule)
        or _payload_problem(spec)
        or _labels_problem(spec.labels, s.LABELS_MAX)
        or _selector_problem(spec.selector)
        or _shared_limits_problem(spec.limits)
        or _canary_problem(spec.canary)
        or _approval_problem(spec.approval)
        or _policy_problem(spec)
    )


def _schedule_problem(schedule: s.Schedule) -> str | None:
    cron = schedule.kind is s.ScheduleKind.CRON
    texts = (("cron", int(cron), s.TEXT_BYTES_MAX), ("zone", 1, s.TEXT_BYTES_MAX))
    # Only interval schedules may set interval_ms.
    low, high = (s.INTERVAL_MIN_MS, s.INTERVAL_MAX_MS) if schedule.kind is s.ScheduleKind.INTERVAL else (0, 0)
    numbers = (("interval_ms", low, high), *_SCHEDULE_NUMBERS)
    found = _texts_problem(schedule, "schedule.", texts) or _numbers_problem(schedule, "schedule.", numbers)
    if found is not None:
        return found
    if schedule.kind is s.ScheduleKind.ONCE and not schedule.at_ms and schedule.after_ms < 0:
        return "schedule.at_ms is required for a one-shot"
    if len(schedule.exclude) > s.EXCLUDE_MAX or not all(
        _fits(each, 1, s.EXCLUDE_BYTES_MAX) for each in schedule.exclude
    ):
        return f"schedule.exclude must be at most {s.EXCLUDE_MAX} dates and windows"
    if schedule.end_ms and schedule.end_ms <= schedule.start_ms:
        return "schedule.end_ms must be after schedule.start_ms"
    return None


def _approval_problem(policy: s.Approval | None) -> str | None:
    if policy is None:
        return None
    texts = (("notify", 0, s.URL_BYTES_MAX),)
    numbers = (("within_ms", s.STARTING_DEADLINE_MIN_MS, s.STARTING_DEADLINE_MAX_MS),)
    return _texts_problem(policy, "approval.", texts) or _numbers_problem(policy, "approval.", numbers)


def _payload_problem(spec: s.JobSpec) -> str | None:
    fits = len(spec.payload) <= s.PAYLOAD_BYTES_MAX
    return None if fits else f"payload must be at most {s.PAYLOAD_BYTES_MAX} bytes"


def _selector_problem(selector: tuple[tuple[str, tuple[str, ...]], ...]) -> str | None:
    high = field_bounds.INFO_FIELD_BYTES_MAX
    if len(selector) > s.SELECTOR_TERMS_MAX or not _distinct([key for key, _ in selector]):
        return f"selector must have at most {s.SELECTOR_TERMS_MAX} terms, each of a key of its own"
    for key, values in selector:
        if not _fits(key, 1, high) or not 1 <= len(values) <= s.SELECTOR_VALUES_MAX or not _distinct(values):
            return f"selector must accept 1 to {s.SELECTOR_VALUES_MAX} different values for each key"
        if not all(_fits(value, 0, high) for value in values):
            return f"values of selector must be at most {high} bytes of UTF-8"
    return None


def _shared_limits_problem(limits: tuple[str, ...]) -> str | None:
    fits = len(limits) <= s.SHARED_LIMITS_MAX and _distinct(limits)
    if fits and all(_fits(name, 1, field_bounds.NAME_BYTES_MAX) for name in limits):
        return None
    return f"limits must be at most {s.SHARED_LIMITS_MAX} different names"


def _canary_problem(canary: s.Canary | None) -> str | None:
    if canary is None:
        return None
    high = field_bounds.INFO_FIELD_BYTES_MAX
    return _numbers_problem(canary, "canary.", (("percent", 1, 99),)) or _texts_problem(
        canary, "canary.", (("label", 1, high), ("value", 0, high))
    )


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
    if spec.free and (spec.estimated_cost_micros or spec.estimated_tokens):
        return "a free job cannot have an estimate"
    if 0 < spec.max_cost_micros < spec.estimated_cost_micros or 0 < spec.max_tokens < spec.estimated_tokens:
        return "an estimate cannot exceed max_cost_micros or max_tokens"
    if spec.delivery is not s.Delivery.AT_MOST_ONCE:
        return None
    if spec.retry.attempts_max != 1:
        return "retry.attempts_max must be 1 for delivery AT_MOST_ONCE"
    if spec.on_holder_loss is s.HolderLoss.RETRY:
        return "on_holder_loss must be SKIP or HOLD_FOR_PERSON for delivery AT_MOST_ONCE"
    return None


# ---- helpers -----------------------------------------------------------------------------------------------------


def _texts_problem(row: msgspec.Struct | s.HookTargets, where: str, checks: tuple[_Check, ...]) -> str | None:
    for name, low, high in checks:
        text = getattr(row, name)
        if not _fits(text, low, high) or (low and not text.strip()):
            return f"{where}{name} must be {low} to {high} bytes of UTF-8, and not blank"
    return None


def _numbers_problem(row: msgspec.Struct, where: str, checks: tuple[_Check, ...]) -> str | None:
    for name, low, high in checks:
        if not low <= getattr(row, name) <= high:
            return f"{where}{name} must be {low} to {high}"
    return None


def _labels_problem(labels: tuple[tuple[str, str], ...], count_max: int) -> str | None:
    high = field_bounds.INFO_FIELD_BYTES_MAX
    fit = len(labels) <= count_max and all(_fits(key, 1, high) and _fits(value, 0, high) for key, value in labels)
    return None if fit else f"labels must be at most {count_max}, each bounded"


def _distinct(texts: Sequence[str]) -> bool:
    return len(dict.fromkeys(texts)) == len(texts)
