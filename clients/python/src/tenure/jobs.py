"""Jobs as values, and how one is described with keyword arguments."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from typing import Any, Literal, TypedDict, cast
from zoneinfo import ZoneInfo

from tenure import errors
from tenure.durations import Seconds, milliseconds
from tenure.run import encoded
from tenure.switches import word
from tenure.usage import NOTHING, Cost
from tenure.v1 import job_pb2

__all__ = [
    "ApprovalOptions",
    "CanaryOptions",
    "HandlerOptions",
    "JobInfo",
    "JobOptions",
    "OccurrenceInfo",
    "given_options",
    "job_info",
    "job_spec",
    "occurrence_info",
    "wall_ms",
]

Schedule = str | timedelta | datetime | None


class CanaryOptions(TypedDict):
    """``percent`` of the occurrences go to workers with this label only, the others to workers without it."""

    percent: int
    label: str
    value: str


class ApprovalOptions(TypedDict, total=False):
    """When a due time waits for a person."""

    required: Literal["always", "after_change", "over_budget"]
    within: Seconds
    """How long it waits. A day when not given."""
    otherwise: Literal["approve", "reject"]
    """What happens if no decision comes in time. The default is ``reject``."""
    notify: str
    """Who is told that it waits, as for ``on_failure``."""


class JobOptions(TypedDict, total=False):
    """A job's specification. Durations are seconds, timedeltas or text as ``"10m"``; infinity is the longest there is.

    Defaults are those that ``tenure job show`` shows.
    """

    owner: str
    """Who answers for the job. Required, as is ``runbook_url``."""
    runbook_url: str
    """What to read when it fails."""
    description: str
    schedule: Schedule
    """Cron (five fields, or @hourly and the like), an interval ("every 10m" or a timedelta), a time, or None: only when
    triggered."""
    after: Seconds
    """In place of a schedule: once, so long after the job is applied, whatever the clock here says. For `apply_job`."""
    zone: str
    """The time zone of the schedule, such as "Europe/Berlin". UTC when not given."""
    exclude: Sequence[str | date]
    """When nothing is due: "2026-12-25", "12-25" (each year), "2026-12-24 18:00/2026-12-27 06:00"."""
    dst_policy: Literal["vixie", "skip", "twice", "shift"]
    """What a clock change does to due times. ``tenure job preview`` shows it."""
    start: datetime
    """Nothing is due before."""
    end: datetime
    """Nothing is due after this."""
    jitter: Seconds
    """Due times are spread over this, each the same way every time."""
    misfire_policy: Literal["skip", "latest", "all"]
    """Which due times are made up for that passed while no agent could run them. ``all``: at most ``catch_up_max``."""
    catch_up_max: int
    catch_up_window: Seconds
    """Due times older than this are not made up for."""
    starting_deadline: Seconds
    """A due time whose run has not begun after this is missed."""
    overlap_policy: Literal["skip", "buffer_one", "buffer_all", "cancel_running", "allow"]
    """What becomes of a due time while a run of the job is unfinished. ``buffer_all`` has ``buffer_max``, ``allow`` has
    ``concurrent_max``."""
    buffer_max: int
    concurrent_max: int
    run_timeout: Seconds
    """How long a run may take. An hour when not given."""
    interrupt_grace: Seconds
    """How long a run may take to stop when it is interrupted."""
    delivery: Literal["at_least_once", "at_most_once"]
    """``at_least_once`` repeats what may not have happened, ``at_most_once`` does not."""
    on_holder_loss: Literal["retry", "skip", "hold_for_person"]
    """What follows when the agent died in the middle of a run."""
    attempts_max: int
    """How often a run is tried, with the first time. 3 when not given, and 1 with ``at_most_once``."""
    retry_initial: Seconds
    """The wait before the second attempt. It grows by ``retry_multiplier_percent``, up to ``retry_max``."""
    retry_max: Seconds
    retry_multiplier_percent: int
    retry_jitter_percent: int
    retry_on_failure: bool
    retry_on_timeout: bool
    priority: int
    """-100 to 100. A higher one is first."""
    labels: Mapping[str, str]
    selector: Mapping[str, Sequence[str]]
    """Which agents may work for the job: agent, version, host or a label of theirs, with the values that fit."""
    payload: object
    """What each run is given: bytes, text, or what JSON can say."""
    estimated_cost_micros: int
    """What a run reserves until runs have reported their cost, in millionths of a dollar."""
    estimated_tokens: int
    budget: str
    """The budget that its runs count in."""
    approval: ApprovalOptions
    mode: Literal["live", "shadow"]
    """``shadow``: each due time is computed, given to an agent and recorded, and nothing runs."""
    canary: CanaryOptions
    history_count: int
    """How many outcomes of each kind are kept."""
    history_age: Seconds
    pause_after_failures: int
    """So many failures in a row pause the job."""
    limits: Sequence[str]
    """The shared limits that each run needs."""
    expected_by: str | time
    """The job is late if a due time has not succeeded when the clocks of its zone show this: "06:00"."""
    expected_within: Seconds
    """The same, so long after the due time."""
    on_failure: str
    """Who is told when a due time fails: an address that the sidecars allow, or a job, which gets the event as its
    payload. Whom the tenant names when not given."""
    on_missed: str
    """The same when a due time is missed, or the job is late."""
    on_recovery: str
    """The same when the job succeeds again."""
    remove_when_over: bool
    """The job goes when it will never be due again and its history is over. `apply_job` says so of one-shots."""


class HandlerOptions(JobOptions, total=False):
    """The options of the decorators. In `apply_job`, ``timeout`` is how long that call waits for its answer."""

    timeout: Seconds
    """The same as ``run_timeout``, under its name in a file of jobs."""


_DAY_MS = 86_400_000
# The field of each, and the longest that it can be.
_SECONDS = {
    "jitter": ("jitter_ms", _DAY_MS),
    "catch_up_window": ("catch_up_window_ms", 31 * _DAY_MS),
    "starting_deadline": ("starting_deadline_ms", 31 * _DAY_MS),
    "timeout": ("timeout_ms", 7 * _DAY_MS),
    "run_timeout": ("timeout_ms", 7 * _DAY_MS),
    "interrupt_grace": ("interrupt_grace_ms", 600_000),
    "history_age": ("history_age_ms", 366 * _DAY_MS),
    "expected_within": ("expected_within_ms", 31 * _DAY_MS),
}
_PLAIN = (
    "owner", "runbook_url", "description", "catch_up_max", "buffer_max", "concurrent_max", "priority",
    "estimated_cost_micros", "history_count", "pause_after_failures", "remove_when_over",
    "on_failure", "on_missed", "on_recovery", "budget", "estimated_tokens",
)  # fmt: skip
_CHOICES: dict[str, tuple[Any, str]] = {
    "misfire_policy": (job_pb2.MisfirePolicy, "MISFIRE_POLICY_"),
    "overlap_policy": (job_pb2.OverlapPolicy, "OVERLAP_POLICY_"),
    "delivery": (job_pb2.Delivery, "DELIVERY_"),
    "on_holder_loss": (job_pb2.HolderLossPolicy, "HOLDER_LOSS_POLICY_"),
    "mode": (job_pb2.JobMode, "JOB_MODE_"),
}
_RETRY_SECONDS = {"retry_initial": ("initial_ms", _DAY_MS), "retry_max": ("max_ms", _DAY_MS)}
_RETRY_PLAIN = {
    "attempts_max": "attempts_max",
    "retry_multiplier_percent": "multiplier_percent",
    "retry_jitter_percent": "jitter_percent",
    "retry_on_failure": "on_failure",
    "retry_on_timeout": "on_timeout",
}


def given_options(options: JobOptions) -> JobOptions:
    """Without those that are None, which means not given."""
    return cast(JobOptions, {name: value for name, value in options.items() if value is not None})


def job_spec(options: JobOptions) -> job_pb2.JobSpec:
    """The message for these options. Raises TypeError for an unknown one, ValueError for one that cannot be said."""
    unknown = sorted(options.keys() - HandlerOptions.__annotations__.keys())
    if unknown:
        known = list(JobOptions.__annotations__)
        near = [match for name in unknown for match in _near(name, known)]
        meant = f" (did you mean {' or '.join(near)}?)" if near else ""
        raise TypeError(f"a job has no option {', '.join(unknown)}{meant}; it has: {', '.join(known)}")
    options = given_options(options)
    given: dict[str, object] = dict(options)
    if "timeout" in given and "run_timeout" in given:
        raise TypeError("timeout and run_timeout are the same option: give one of them")
    spec = job_pb2.JobSpec(schedule=_schedule(options))
    for name in _PLAIN:
        if name in given:
            _set(spec, name, name, given[name])
    for name, (field, most) in _SECONDS.items():
        if name in given:
            setattr(spec, field, milliseconds(given[name], name, most))  # type: ignore[arg-type]
    for name, (enum, prefix) in _CHOICES.items():
        if name in given:
            setattr(spec, name, _choice(name, given[name], enum, prefix))
    for name, (field, most) in _RETRY_SECONDS.items():
        if name in given:
            setattr(spec.retry, field, milliseconds(given[name], name, most))  # type: ignore[arg-type]
    for name, field in _RETRY_PLAIN.items():
        if name in given:
            _set(spec.retry, field, name, given[name])
    limits = options.get("limits", ())
    with _named("limits", limits):
        spec.limits.extend([limits] if isinstance(limits, str) else limits)
    with _named("labels", labels := options.get("labels", {})):
        spec.labels.update(labels)
    with _named("selector", selector := options.get("selector", {})):
        for key, values in selector.items():
            spec.selector.append(job_pb2.SelectorTerm(key=key, values=[values] if isinstance(values, str) else values))
    if "expected_by" in options:
        by = options["expected_by"]
        spec.expected_by = by.isoformat("minutes") if isinstance(by, time) else by
    if "canary" in options:
        spec.canary.CopyFrom(job_pb2.Canary(**options["canary"]))
    if "approval" in options:
        spec.approval.CopyFrom(_approval(options["approval"]))
    spec.payload = encoded(options.get("payload"), "payload")
    return spec


def _approval(options: ApprovalOptions) -> job_pb2.ApprovalPolicy:
    known = ApprovalOptions.__annotations__.keys()
    if not isinstance(options, Mapping) or options.keys() - known:
        raise TypeError(f"approval must be a dict with some of {', '.join(known)}, not {options!r}")
    policy = job_pb2.ApprovalPolicy()
    _set(policy, "notify", "approval.notify", options.get("notify", ""))
    choices = ("required", job_pb2.ApprovalRequired, "APPROVAL_REQUIRED_"), ("otherwise", job_pb2.Decision, "DECISION_")
    for name, enum, prefix in choices:
        if name in options:
            setattr(policy, name, _choice(f"approval.{name}", options.get(name), enum, prefix))
    if "within" in options:
        policy.within_ms = milliseconds(options["within"], "approval.within", 31 * _DAY_MS)
    return policy


def _set(message: Any, field: str, name: str, value: object) -> None:
    with _named(name, value):
        setattr(message, field, value)


@contextmanager
def _named(name: str, value: object) -> Iterator[None]:
    """Protobuf says of which type a value must be, and not what it is for."""
    try:
        yield
    except (TypeError, ValueError, AttributeError) as error:
        raise errors.UnsupportedType(f"{name} cannot be {value!r}: {error}", facts={"field": name}) from None


def _near(name: str, known: list[str]) -> list[str]:
    """Also what a file of jobs calls otherwise: its ``initial`` is ``retry_initial`` here."""
    ends = [each for each in known if each.endswith(f"_{name}")]
    return ends or difflib.get_close_matches(name, known, n=1)


def _schedule(options: JobOptions) -> job_pb2.Schedule:
    zone = options.get("zone", "")
    schedule = job_pb2.Schedule(zone=zone, exclude=[str(each) for each in options.get("exclude", ())])
    kind = options.get("schedule")
    if "after" in options:
        if kind is not None:
            raise ValueError("schedule and after both say when the job is due: leave one of them out")
        schedule.once_after_ms = milliseconds(options["after"], "after", 366 * _DAY_MS)
    elif kind is None or kind == "manual":
        schedule.manual.SetInParent()
    elif isinstance(kind, str):
        if kind.strip().lower().startswith("every "):
            schedule.interval.every_ms = milliseconds(kind.strip()[6:].strip(), "schedule", 366 * _DAY_MS)
        else:
            schedule.cron = kind
    elif isinstance(kind, timedelta):
        schedule.interval.every_ms = round(kind.total_seconds() * 1000)
    else:
        schedule.once_wall_ms = wall_ms("schedule", kind, zone)
    if "dst_policy" in options:
        chosen = _choice("dst_policy", options["dst_policy"], job_pb2.DstPolicy, "DST_POLICY_")
        schedule.dst_policy = job_pb2.DstPolicy.ValueType(chosen)
    if "start" in options:
        schedule.start_wall_ms = wall_ms("start", options["start"], zone)
    if "end" in options:
        schedule.end_wall_ms = wall_ms("end", options["end"], zone)
    return schedule


def wall_ms(name: str, time: datetime, zone: str = "") -> int:
    """``zone``: that of a time which names none."""
    if time.tzinfo is None and zone:
        time = time.replace(tzinfo=ZoneInfo(zone))
    if time.tzinfo is None:
        raise ValueError(f"{name} has no time zone: {time.isoformat()}")
    # Through UTC: two times of one zone subtract by the wall clock.
    return round((time.astimezone(UTC) - datetime(1970, 1, 1, tzinfo=UTC)) / timedelta(milliseconds=1))


def _choice(name: str, value: object, enum: Any, prefix: str) -> int:
    known = {each.removeprefix(prefix).lower(): int(enum.Value(each)) for each in enum.keys()[1:]}
    if value not in known:
        raise ValueError(f"{name} must be one of {', '.join(known)}, not {value!r}")
    return known[str(value)]


@dataclass(frozen=True, slots=True)
class OccurrenceInfo:
    """One due time and what became of it. Times are UTC milliseconds."""

    job: str
    due_wall_ms: int
    sequence: int
    state: str  # pending, running, retrying, succeeded, failed, skipped, missed, cancelled or unknown
    reason: str
    attempt: int
    run_id: str
    error: str
    result: bytes
    ended_wall_ms: int
    count: int  # of due times in a row that were missed
    held: bool
    cost: Cost = NOTHING  # of its attempts that have ended
    approval_id: str = ""  # of the approval that it waits for


@dataclass(frozen=True, slots=True)
class JobInfo:
    """A job as it is now. Times are UTC milliseconds; 0: none."""

    tenant: str
    name: str
    revision: int
    owner: str
    runbook_url: str
    schedule_text: str
    next_due_wall_ms: int
    settled_wall_ms: int
    switch_id: str
    pending: int
    running: int
    workers: int
    free_slots: int
    recent: tuple[OccurrenceInfo, ...]
    warnings: tuple[str, ...]
    cost: Cost = NOTHING  # of all its runs


def occurrence_info(message: job_pb2.Occurrence) -> OccurrenceInfo:
    return OccurrenceInfo(
        job=message.job,
        due_wall_ms=message.due_wall_ms,
        sequence=message.sequence,
        state=word(job_pb2.OccurrenceState, message.state, "OCCURRENCE_STATE_"),
        reason=message.reason,
        attempt=message.attempt,
        run_id=message.run_id,
        error=message.error,
        result=message.result,
        ended_wall_ms=message.ended_wall_ms,
        count=message.count,
        held=message.held,
        cost=Cost(message.cost.usd_micros, message.cost.tokens),
        approval_id=message.approval_id,
    )


def job_info(message: job_pb2.Job) -> JobInfo:
    return JobInfo(
        tenant=message.tenant,
        name=message.name,
        revision=message.revision,
        owner=message.spec.owner,
        runbook_url=message.spec.runbook_url,
        schedule_text=message.schedule_text,
        next_due_wall_ms=message.next_due_wall_ms,
        settled_wall_ms=message.settled_wall_ms,
        switch_id=message.switch_id,
        pending=message.pending,
        running=message.running,
        workers=message.workers,
        free_slots=message.free_slots,
        recent=tuple(map(occurrence_info, message.recent)),
        warnings=tuple(message.warnings),
        cost=Cost(message.cost.total.usd_micros, message.cost.total.tokens),
    )
