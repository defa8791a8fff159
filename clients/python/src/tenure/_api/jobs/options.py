"""The keyword options that define a job, and the values that describe jobs and occurrences."""

from __future__ import annotations

import dataclasses
import difflib
import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from typing import Any, Literal, TypedDict, cast, get_type_hints
from zoneinfo import ZoneInfo

from tenure._api.jobs.messages import option_of
from tenure._api.jobs.payloads import encode_payload
from tenure._api.jobs.schedule_text import describe_clock_change, describe_unreadable, parse_time
from tenure._api.jobs.zones import describe_unknown_zone, is_known_zone
from tenure._base import errors
from tenure._base.amounts import NOTHING, Cost
from tenure._base.durations import OVERLONG, Seconds, milliseconds
from tenure._base.text import format_value
from tenure._session.switches import enum_name
from tenure.v1 import job_pb2
from tenure.v1._job_ranges import RANGES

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

log = logging.getLogger("tenure")

Schedule = str | timedelta | datetime | None


class CanaryOptions(TypedDict):
    """A canary rollout. ``percent`` of the occurrences go to the workers whose ``label`` has this ``value``.

    The other occurrences go to the other workers.
    """

    percent: int
    label: str
    value: str


class ApprovalOptions(TypedDict, total=False):
    """The policy for occurrences that must be approved before they run."""

    required: Literal["always", "after_change", "over_budget"]
    within: Seconds
    """How long an occurrence waits for a decision. Defaults to one day."""
    otherwise: Literal["approve", "reject"]
    """The decision to apply if none arrives in time. Defaults to ``reject``."""
    notify: str
    """The webhook or job to notify when an approval is needed. See ``on_failure``."""


class JobOptions(TypedDict, total=False):
    """The options that define a job. ``tenure job show`` prints the defaults.

    A duration is a number of seconds, a timedelta, or text such as ``"10m"``. Infinity means the option's maximum.
    """

    owner: str
    """The person or team responsible for the job. Required."""
    runbook_url: str
    """The page to read when the job fails. Required."""
    description: str
    schedule: Schedule
    """The job's schedule. None means that the job runs only when triggered.

    Use a five-field cron expression, a macro such as ``"@hourly"``, an interval (``"every 10m"`` or a timedelta), or a
    time to run once (``"2040-01-31 09:00"`` or a datetime). A time without an offset is local to ``zone``.
    ``anchor``, ``start`` and ``end`` take such a time too.
    """
    enabled: bool
    """With False, the job has no due times, and enabling it catches up on nothing. Triggers still run.

    Omitting it keeps the stored value, which is True for a new job.
    """
    anchor: datetime | str
    """The time from which an interval counts, forwards and backwards.

    Without it, a new interval counts from ``start``, or else from today's midnight in ``zone``. Only a changed
    ``start`` in the future moves it later. In a decorator, an ``anchor`` of "now" would move it at every restart.
    """
    after: Seconds
    """Run once, up to ten years after the apply, by the cluster's clock. Only for `apply_job`, without a schedule."""
    zone: str
    """The time zone of the schedule, such as "Europe/Berlin". Defaults to UTC."""
    exclude: Sequence[str | date]
    """Dates or periods without due times: "2026-12-25", "12-25" (every year), "2026-12-24 18:00/2026-12-27 06:00"."""
    dst_policy: Literal["vixie", "skip", "twice", "shift"]
    """The handling of due times at daylight saving changes. ``tenure job preview`` shows the effect."""
    start: datetime | str
    """The job is not due before this time."""
    end: datetime | str
    """The job is not due at or after this time."""
    jitter: Seconds
    """The maximum offset added to each due time to spread load. The offset is deterministic."""
    misfire_policy: Literal["skip", "latest", "all"]
    """The due times to catch up after an outage of the sidecars. ``all`` requires ``catch_up_max``."""
    catch_up_max: int
    """The maximum number of due times to catch up, from 1 to 1,000. Only for ``misfire_policy="all"``."""
    catch_up_window: Seconds
    """Due times older than this are not caught up. Defaults to one hour, or the time of ``catch_up_max`` periods."""
    starting_deadline: Seconds
    """The time to start, or to continue after deferrals, before an occurrence is missed.

    Defaults to one hour, or a longer ``catch_up_window``.
    """
    overlap_policy: Literal["skip", "buffer_one", "buffer_all", "cancel_running", "allow"]
    """The handling of a due time that arrives while a run of the job is unfinished.

    ``buffer_max`` limits ``buffer_all``, and ``allow`` requires ``concurrent_max``.
    """
    buffer_max: int
    """The maximum number of occurrences that ``buffer_all`` queues. Defaults to 100."""
    concurrent_max: int
    """The maximum number of concurrent runs with the overlap policy ``allow``."""
    run_timeout: Seconds
    """The maximum duration of a run. Defaults to one hour."""
    interrupt_grace: Seconds
    """The time that an interrupted run has to stop. Defaults to 10 seconds."""
    delivery: Literal["at_least_once", "at_most_once"]
    """``at_least_once`` repeats a run whose outcome is unknown. ``at_most_once`` does not."""
    on_holder_loss: Literal["retry", "skip", "hold_for_person"]
    """The action to take when the agent is lost during a run."""
    attempts_max: int
    """The maximum number of attempts, including the first. Defaults to 3, or to 1 with ``at_most_once``."""
    retry_initial: Seconds
    """The backoff before the second attempt. Defaults to 1 second.

    Each further backoff grows by ``retry_multiplier_percent`` (default 200), up to ``retry_max``.
    """
    retry_max: Seconds
    """The longest backoff. Defaults to 60 seconds, or a longer ``retry_initial``."""
    retry_multiplier_percent: int
    retry_jitter_percent: int
    """The jitter of each backoff, in percent. Defaults to 20."""
    retry_on_failure: bool
    """Whether to retry after the handler fails. Defaults to True."""
    retry_on_timeout: bool
    """Whether to retry after a run times out. Defaults to True."""
    priority: int
    """The priority, from -100 to 100. Jobs with a higher priority run first."""
    labels: Mapping[str, str]
    """Labels by which commands can filter jobs."""
    selector: Mapping[str, Sequence[str]]
    """Restricts the agents that may run the job. Maps "agent", "version", "host" or a label to the allowed values."""
    payload: object
    """The data that each run receives: bytes, text, JSON data, or any other payload that `trigger_job` accepts."""
    estimated_cost_micros: int
    """The cost that a run reserves until earlier runs have reported theirs, in millionths of a dollar."""
    estimated_tokens: int
    """Like ``estimated_cost_micros``, in model tokens."""
    max_cost_micros: int
    """The most that one occurrence may cost over all its attempts, in millionths of a dollar. It needs no budget.

    A reservation beyond the cap raises `OverBudget`, and the occurrence then fails.
    """
    max_tokens: int
    """The most model tokens that one occurrence may use over all its attempts. See ``max_cost_micros``."""
    free: bool
    """Declare that the job costs nothing, so that it runs under an exhausted budget. A reported cost still counts.

    Setting it needs the operator role.
    """
    protected: bool
    """Let only operators change, delete or stop the job. It needs `apply_job` and the operator role."""
    budget: str
    """The name of the budget that the job's runs count against."""
    approval: ApprovalOptions
    mode: Literal["live", "shadow"]
    """In ``shadow`` mode, each occurrence is computed, assigned to an agent and recorded, but the handler does not run.
    """
    canary: CanaryOptions
    history_count: int
    """The number of finished occurrences to keep for each outcome, up to 200,000. Defaults to 100. With 100 or more,
    every trigger is also kept for a day."""
    history_age: Seconds
    """How long finished occurrences are kept. Defaults to 30 days."""
    pause_after_failures: int
    """Pause the job after this many consecutive failures."""
    limits: Sequence[str]
    """The shared limits that each run needs."""
    expected_by: str | time
    """A time of day in the job's zone, such as "06:00". The job is late if an occurrence has not succeeded by then."""
    expected_within: Seconds
    """The job is late if an occurrence has not succeeded within this time after its due time."""
    on_failure: str
    """The target to notify when an occurrence fails. Defaults to the tenant's target.

    A target is a webhook URL that the sidecars allow, or a job, which receives the event as its payload.
    """
    on_missed: str
    """The target to notify when an occurrence is missed or the job is late. See ``on_failure``."""
    on_recovery: str
    """The target to notify when the job succeeds again. See ``on_failure``."""
    replica_backoff: bool
    """With False, no failing replica is held back from the job, and its failures hold back no other job.

    Bad inputs then delay nothing, but a broken replica fails more work. Defaults to True.
    """
    remove_when_over: bool
    """Remove the job once it has no future due times and its history has expired.

    `apply_job` enables this by default for jobs that run once.
    """


class HandlerOptions(JobOptions, total=False):
    """The options of the job decorators. In `apply_job`, ``timeout`` is that of the call itself."""

    timeout: Seconds
    """Another name for ``run_timeout``, as used in job files."""


_OVERLONG_MS = round(OVERLONG * 1000)
_TIMEOUTS = ("timeout_ms", "interrupt_grace_ms", "starting_deadline_ms", "catch_up_window_ms", "retry.max_ms")
# The fields of JobSpec that `job_spec` converts one by one.
_IRREGULAR = ("schedule", "retry", "limits", "labels", "selector", "expected_by", "canary", "approval", "payload")
_REGULAR = [field.name for field in job_pb2.JobSpec.DESCRIPTOR.fields if field.name not in _IRREGULAR]
_REGULAR += [f"retry.{field.name}" for field in job_pb2.RetryPolicy.DESCRIPTOR.fields]
# For each other option, the path of its field. Such an option needs only its annotation in JobOptions.
_PATHS = {option_of(path): path for path in _REGULAR} | {"timeout": "timeout_ms"}

_TYPE_DESCRIPTIONS = {
    "exclude": "a list of dates or texts, such as ['12-25']",
    **dict.fromkeys(("anchor", "start", "end"), "a datetime, or text such as '2040-01-31 09:00'"),
    "limits": "a list of names",
    "labels": "a dict of texts, such as {'team': 'sales'}",
    "selector": "a dict of lists of texts, such as {'host': ['a', 'b']}",
    "canary": "a dict such as {'percent': 5, 'label': 'track', 'value': 'new'}",
    "expected_by": "a time, or text such as '06:00'",
}


def given_options(options: JobOptions) -> JobOptions:
    """Return the options without those set to None, which means "use the default"."""
    return cast(JobOptions, {name: value for name, value in options.items() if value is not None})


def job_spec(options: JobOptions) -> job_pb2.JobSpec:
    """Build the JobSpec for these options. Raises TypeError for an unknown option and ValueError for a bad value."""
    _reject_unknown_options(options)
    options = given_options(options)
    if "timeout" in options and "run_timeout" in options:
        raise TypeError("timeout and run_timeout are the same option: give one of them")

    # Most options map directly to one field.
    spec = job_pb2.JobSpec(schedule=_schedule(options))
    for name, value in options.items():
        if name in _PATHS:
            path = _PATHS[name]
            message = spec.retry if path.startswith("retry.") else spec
            _set_plain(message, path, name, value)

    # The others are collections, or need a conversion.
    _set_collections(spec, options)
    if "expected_by" in options:
        expected_by = options["expected_by"]
        time_of_day = expected_by.isoformat("minutes") if isinstance(expected_by, time) else expected_by
        _set(spec, field="expected_by", name="expected_by", value=time_of_day)
    if "canary" in options:
        with _name_option_in_errors("canary", options["canary"]):
            spec.canary.CopyFrom(job_pb2.Canary(**options["canary"]))
    if "approval" in options:
        spec.approval.CopyFrom(_approval(options["approval"]))
    spec.payload = encode_payload(options.get("payload"))
    return spec


def _reject_unknown_options(options: JobOptions) -> None:
    unknown = sorted(options.keys() - HandlerOptions.__annotations__.keys())
    if unknown:
        known = list(JobOptions.__annotations__)
        near = [match for name in unknown for match in _suggest_options(name, known)]
        meant = f" (did you mean {' or '.join(near)}?)" if near else ""
        raise TypeError(f"a job has no option {', '.join(unknown)}{meant}; tenure.JobOptions lists all options")


def _set_collections(spec: job_pb2.JobSpec, options: JobOptions) -> None:
    limits = options.get("limits", ())
    with _name_option_in_errors("limits", limits):
        spec.limits.extend([limits] if isinstance(limits, str) else limits)
    labels = options.get("labels", {})
    with _name_option_in_errors("labels", labels):
        spec.labels.update(labels)
    selector = options.get("selector", {})
    with _name_option_in_errors("selector", selector):
        for key, values in selector.items():
            spec.selector.append(job_pb2.SelectorTerm(key=key, values=[values] if isinstance(values, str) else values))


def _approval(options: ApprovalOptions) -> job_pb2.ApprovalPolicy:
    known = ApprovalOptions.__annotations__.keys()
    if not isinstance(options, Mapping) or options.keys() - known:
        raise TypeError(f"approval must be a dict with some of {', '.join(known)}, not {format_value(options)}")
    policy = job_pb2.ApprovalPolicy()
    for field in policy.DESCRIPTOR.fields:
        path = f"approval.{field.name}"  # such as "approval.within_ms"
        name = option_of(path)  # "approval.within"
        key = name.removeprefix("approval.")  # "within"
        if key in options:
            _set_plain(policy, path, name, options.get(key))
    return policy


def _set_plain(message: Any, path: str, name: str, value: Any) -> None:
    """Set a duration, choice, number, text or flag. ``path`` is its field within JobSpec, and ``name`` its option."""
    _, _, field_name = path.rpartition(".")
    field = message.DESCRIPTOR.fields_by_name[field_name]
    if field.enum_type is not None:
        value = _choice(name, value, field.enum_type)
    elif path.endswith("_ms"):
        value = milliseconds(value, name, most=RANGES[path][1], is_timeout=path in _TIMEOUTS)
    _set(message, field.name, name, value)


def _set(message: Any, field: str, name: str, value: object) -> None:
    """Set a protobuf field. An error names the job option ``name`` instead of the field."""
    with _name_option_in_errors(name, value):
        setattr(message, field, value)


@contextmanager
def _name_option_in_errors(name: str, value: object) -> Iterator[None]:
    """Replace a conversion error, which is in protobuf's terms, with one that names the option and its type."""
    try:
        yield
    except errors.TenureError:
        raise
    except (TypeError, ValueError, AttributeError, OverflowError):
        message = f"{name} must be {_describe_type(name, value)}, not {format_value(value)}"
        raise errors.UnsupportedType(message, facts={"field": name}) from None


def _describe_type(name: str, value: object) -> str:
    """Return the words that complete "NAME must be ..." for a value that protobuf has rejected."""
    annotation = get_type_hints(JobOptions).get(name, str)
    if annotation is int:
        has_overflowed = type(value) is int  # Protobuf rejects an int only if it does not fit the field.
        return "a smaller number" if has_overflowed else "a whole number"
    if name in _TYPE_DESCRIPTIONS:
        return _TYPE_DESCRIPTIONS[name]
    return "True or False" if annotation is bool else "text"


def _suggest_options(name: str, known: list[str]) -> list[str]:
    """Suggest options for an unknown name. For the job file key ``initial``, for example, suggest ``retry_initial``."""
    ends = [each for each in known if each.endswith(f"_{name}")]
    return ends or difflib.get_close_matches(name, known, n=1)


def _schedule(options: JobOptions) -> job_pb2.Schedule:
    schedule = job_pb2.Schedule()
    _set(schedule, field="zone", name="zone", value=options.get("zone", ""))
    exclude = options.get("exclude", ())
    with _name_option_in_errors("exclude", exclude):
        schedule.exclude.extend([exclude] if isinstance(exclude, str) else map(str, exclude))

    _set_schedule_kind(schedule, options)
    if "anchor" in options:
        if not schedule.HasField("interval"):
            raise ValueError("anchor needs an interval, such as schedule='every 8h'. To delay a schedule, pass start")
        schedule.interval.anchor_wall_ms = _time_option("anchor", options["anchor"], schedule.zone)
    origin = "anchor" if "anchor" in options else "start"
    own_zone = getattr(getattr(options.get(origin), "tzinfo", None), "key", "UTC")
    is_whole_days = schedule.HasField("interval") and schedule.interval.every_ms % 86_400_000 == 0
    if own_zone != "UTC" and not schedule.zone and is_whole_days:
        log.warning("%s is in %s, but the job follows UTC. To keep the local time, pass zone", origin, own_zone)
    if "dst_policy" in options:
        _set_plain(schedule, "schedule.dst_policy", "dst_policy", options["dst_policy"])
    if "start" in options:
        schedule.start_wall_ms = _time_option("start", options["start"], schedule.zone)
    if "end" in options:
        schedule.end_wall_ms = _time_option("end", options["end"], schedule.zone)
    return schedule


def _set_schedule_kind(schedule: job_pb2.Schedule, options: JobOptions) -> None:
    """Set when the job is due: once, only when triggered, at an interval, or by a cron expression."""
    kind = options.get("schedule")
    if "after" in options:
        if kind is not None:
            raise ValueError("schedule and after both set when the job is due: pass only one of them")
        schedule.once_after_ms = milliseconds(options["after"], "after", most=_OVERLONG_MS)
    elif kind is None or kind == "manual":
        schedule.manual.SetInParent()
    elif isinstance(kind, str):
        if every := re.fullmatch(r"@?every\b\s*(.*)", kind.strip(), re.IGNORECASE | re.DOTALL):
            try:
                schedule.interval.every_ms = milliseconds(every[1], "schedule", most=_OVERLONG_MS)
            except errors.InvalidArgument:
                raise errors.InvalidArgument(describe_unreadable(kind), facts={"field": "schedule"}) from None
        elif parse_time(kind):
            schedule.once_wall_ms = _time_option("schedule", kind, schedule.zone)
        else:
            _set(schedule, field="cron", name="schedule", value=kind)
    elif isinstance(kind, timedelta):
        schedule.interval.every_ms = round(kind.total_seconds() * 1000)
    elif isinstance(kind, datetime):
        schedule.once_wall_ms = _time_option("schedule", kind, schedule.zone)
    else:
        raise errors.UnsupportedType(describe_unreadable(kind), facts={"field": "schedule"})


def _time_option(name: str, given: object, zone: str) -> int:
    """Convert a time. If a clock change skips or repeats it, reject a text. A datetime has rules for that, so warn."""
    value = parse_time(given) if isinstance(given, str) else given
    if not isinstance(value, datetime):
        message = f"{name} must be {_TYPE_DESCRIPTIONS[name]}, not {format_value(given)}"
        raise errors.UnsupportedType(message, facts={"field": name})
    if value.tzinfo is None and not zone:
        message = f"{name} has no time zone: {value.isoformat()}. Pass zone, or a time with a UTC offset"
        raise errors.InvalidArgument(message, facts={"field": name})
    if value.tzinfo is None and not is_known_zone(zone):
        raise errors.InvalidArgument(describe_unknown_zone(zone), facts={"field": "zone"})
    value = value.replace(tzinfo=value.tzinfo or ZoneInfo(zone))
    if why := describe_clock_change(value):
        if isinstance(given, str):
            raise errors.InvalidArgument(f"{name} {why}", facts={"field": name})
        log.warning("%s is read as %s. %s", name, value.isoformat(), why)
    return wall_ms(name, value)


def wall_ms(name: str, time: datetime, zone: str = "") -> int:
    """Convert a datetime to milliseconds since 1970, UTC. A naive datetime is interpreted in ``zone``."""
    if time.tzinfo is None and zone:
        time = time.replace(tzinfo=ZoneInfo(zone))
    if time.tzinfo is None:
        raise ValueError(f"{name} has no time zone: {time.isoformat()}")
    # Convert to UTC first, because Python ignores offset changes when it subtracts two times of the same zone.
    return round((time.astimezone(UTC) - datetime(1970, 1, 1, tzinfo=UTC)) / timedelta(milliseconds=1))


def _choice(name: str, value: object, enum: Any) -> int:
    """Return the number of the protobuf enum value with this short name, such as "skip" for OVERLAP_POLICY_SKIP."""
    unspecified, *choices = enum.values
    prefix = unspecified.name.removesuffix("UNSPECIFIED")
    numbers = {each.name.removeprefix(prefix).lower(): int(each.number) for each in choices}
    if isinstance(value, str) and value in numbers:
        return numbers[value]
    message = f"{name} must be one of {', '.join(numbers)}, not {format_value(value)}"
    if isinstance(value, str):
        raise ValueError(message)
    raise errors.UnsupportedType(message, facts={"field": name})


@dataclass(frozen=True, slots=True)
class OccurrenceInfo:
    """An occurrence of a job and its outcome. Times are milliseconds since 1970, UTC."""

    job: str
    due_wall_ms: int
    sequence: int
    state: str
    """One of pending, running, retrying, succeeded, failed, skipped, missed, cancelled and unknown.

    It is "forgotten" if a repeated trigger returns an occurrence that has left the history. ``reason`` and
    ``ended_wall_ms`` then say how and when it ended.
    """
    reason: str
    attempt: int
    run_id: str
    error: str
    result: bytes
    ended_wall_ms: int
    count: int
    """The number of consecutive missed due times that this entry stands for."""
    held: bool
    """True if the occurrence is held for review: its outcome is unknown, or it stops its group."""
    cost: Cost = NOTHING
    """The total cost of the finished attempts."""
    approval_id: str = ""
    """The approval that the occurrence is waiting for, if any."""
    can_retry: bool = False
    """True if `retry_job` can continue the occurrence. That may require the operator role or a confirmation."""
    why_no_retry: str = ""
    """The reason why an unsuccessful occurrence cannot be retried."""
    restored: bool = False
    """True if the cluster was restored from a backup, and the occurrence may have run after the backup was taken."""
    retries: int = 0
    """The number of times that `retry_job` or an operator has continued the occurrence."""
    lost_steps: str = ""
    """The step results that were evicted or never stored, if any. A retry runs those steps again."""
    repeated: bool = False
    """True if `trigger_job` started nothing, because an earlier call with the same key created this occurrence."""
    checkpoint: bytes = b""
    """The latest checkpoint, also between runs. Only `get_occurrence` sets it."""
    waits_for_budget: bool = False
    """True while the occurrence cannot start, because its budget has too little left."""
    group: str = ""
    """The trigger's group, or "" if it has none."""

    @property
    def ref(self) -> str:
        """A text that identifies the occurrence, for `wait_for_result` in any process and in either client."""
        return f"{self.job}@{self.due_wall_ms}.{self.sequence}"


@dataclass(frozen=True, slots=True)
class JobInfo:
    """The current state of a job. Times are milliseconds since 1970, UTC, and 0 means none."""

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
    cost: Cost = NOTHING
    """The total cost of all runs."""
    options: JobOptions | None = dataclasses.field(default=None, compare=False, repr=False)
    """The definition, which `apply_job` accepts. Durations are seconds, and the payload is bytes. None in lists."""


def occurrence_info(message: job_pb2.Occurrence, *, repeated: bool = False, checkpoint: bytes = b"") -> OccurrenceInfo:
    return OccurrenceInfo(
        job=message.job,
        due_wall_ms=message.due_wall_ms,
        sequence=message.sequence,
        state=enum_name(job_pb2.OccurrenceState, message.state, "OCCURRENCE_STATE_") if message.state else "forgotten",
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
        can_retry=message.can_retry,
        why_no_retry=message.why_no_retry,
        restored=message.restored,
        retries=message.retries,
        lost_steps=message.lost_steps,
        repeated=repeated,
        checkpoint=checkpoint,
        waits_for_budget=message.waits_for_budget,
        group=message.group,
    )


def job_info(message: job_pb2.Job, options: JobOptions | None = None) -> JobInfo:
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
        options=options,
    )
