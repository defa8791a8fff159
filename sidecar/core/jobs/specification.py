"""Job specifications: the schedule, the policies, and their bounds. Each job revision has one immutable specification.

The core stores specifications and follows their policies, but does not compute due times, because time zone data
differs between machines. The leader computes due times (scheduling/), and the log carries them.

Like commands, these structs are written to the log and to snapshots. An enum value is never reused, and a field is
never moved or removed. A new field goes last and has a default.

A field's ``Bound`` is the only definition of its range: a number's value, the bytes of a text, or the entries of a
tuple. The checks of the core and of the API read it, and ``make proto`` writes it into both clients. The range must
include the default. It must never shrink, because stored logs must still apply.
"""

from __future__ import annotations

from enum import IntEnum, unique
from functools import cache
from typing import Annotated, NamedTuple, get_type_hints

import msgspec

from sidecar.core.kernel.costs import AMOUNT_MAX
from sidecar.core.kernel.field_bounds import (
    INFO_FIELD_BYTES_MAX,
    LABELS_MAX,
    PRIORITY_MAX,
    PRIORITY_MIN,
    URL_BYTES_MAX,
    WALL_MAX_MS,
    Bound,
    Info,
    Name,
)
from sidecar.core.kernel.levels import Feature, Since

HOUR_MS = 3_600_000
DAY_MS = 86_400_000
TEXT_BYTES_MAX = 256  # for the owner, the time zone and the cron expression
PAYLOAD_BYTES_MAX = 65_536
INTERVAL_MIN_MS = 1_000
INTERVAL_MAX_MS = 366 * DAY_MS
CATCH_UP_MAX = 1_000
STARTING_DEADLINE_MIN_MS = 1_000
STARTING_DEADLINE_MAX_MS = 31 * DAY_MS
# An occurrence counts as a misfire only if it is late by more than this. A leader change alone takes a second or two.
MISFIRE_THRESHOLD_MS = 10_000
# A start lies in the future only if it is ahead by more than this, because the author's clock may be ahead too.
START_AHEAD_MS = 2_000
CONCURRENT_MAX = 1_000
BACKOFF_MAX_MS = DAY_MS
SELECTOR_TERMS_MAX = 8
SELECTOR_VALUES_MAX = 16
SHARED_LIMITS_MAX = 8  # per job
EXCLUDE_MAX = 200  # excluded dates and windows per schedule
EXCLUDE_BYTES_MAX = 64
AFTER_MAX_MS = 10 * 366 * DAY_MS

WallTime = Annotated[int, Bound(0, WALL_MAX_MS)]
Deadline = Annotated[int, Bound(STARTING_DEADLINE_MIN_MS, STARTING_DEADLINE_MAX_MS)]
Amount = Annotated[int, Bound(0, AMOUNT_MAX)]
Target = Annotated[str, Bound(0, URL_BYTES_MAX)]  # a webhook URL, the name of a job, or empty for none


@unique
class ScheduleKind(IntEnum):
    CRON = 1
    INTERVAL = 2
    ONCE = 3
    MANUAL = 4


@unique
class DstPolicy(IntEnum):
    """The policy of a cron schedule for local times that daylight saving time skips (gap) or repeats (fold)."""

    # Like Debian's cron. A job with a fixed time runs once at the end of a gap, and only in the first pass of a fold. A
    # job with * in its minute or hour field follows elapsed time: it skips a gap, and runs in both passes of a fold.
    VIXIE = 1
    # Skip times in a gap. Run only in the first pass of a fold.
    SKIP = 2
    # Skip times in a gap. Run in both passes of a fold. This is plain matching against the wall clock.
    TWICE = 3
    # Delay times in a gap by the length of the gap. Run only in the first pass of a fold.
    SHIFT = 4


class Schedule(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The schedule of a job. Times are UTC wall milliseconds."""

    kind: ScheduleKind
    cron: str = ""  # five fields, or an alias such as @hourly
    # INTERVAL: due at anchor_ms + n * interval_ms, n any integer. Without an anchor, the origin takes its place.
    interval_ms: int = 0
    anchor_ms: WallTime = 0
    at_ms: WallTime = 0  # the due time of a ONCE schedule
    zone: Annotated[str, Bound(1, TEXT_BYTES_MAX)] = "UTC"  # an IANA name
    dst: DstPolicy = DstPolicy.VIXIE
    # The schedule has due times only in [start_ms, end_ms). A value of 0 leaves that end unbounded.
    start_ms: WallTime = 0
    end_ms: WallTime = 0
    # Dates and windows in which nothing is due, in the schedule's zone: "2026-12-25", "12-25" for each year, or
    # "2026-12-24 18:00/2026-12-27 06:00".
    exclude: Annotated[tuple[str, ...], Bound(0, EXCLUDE_MAX), Since(Feature.JOB_POLICIES)] = ()
    # For ONCE, a delay relative to when the job is applied. Applying converts it to at_ms and resets it to -1.
    after_ms: Annotated[int, Bound(-1, AFTER_MAX_MS), Since(Feature.JOB_POLICIES)] = -1
    # The time from which an interval without an anchor counts, or 0 for 1970. Applying sets it, and no definition can.
    origin_ms: Annotated[WallTime, Since(Feature.TRUE_TIMES)] = 0
    # True to count from the midnight in ``zone`` that precedes ``origin_ms``.
    from_midnight: Annotated[bool, Since(Feature.TRUE_TIMES)] = False

    @property
    def repeats(self) -> bool:
        return self.kind in (ScheduleKind.CRON, ScheduleKind.INTERVAL)

    def dated(self, wall_ms: int) -> Schedule:
        """Return this schedule with the time at which its delay ends if it starts at ``wall_ms``."""
        if self.after_ms < 0:
            return self
        at_ms = max(1, wall_ms + self.after_ms)  # 0 would mean that no time is set.
        return msgspec.structs.replace(self, at_ms=at_ms, after_ms=-1)

    def with_origin(self, present: Schedule | None, wall_ms: int) -> Schedule:
        """Return this schedule as a job stores it at ``wall_ms``. ``present`` is the job's schedule, if it exists."""
        if self.kind is not ScheduleKind.INTERVAL or self.anchor_ms:
            return self
        origin = (self.start_ms, False)
        is_round = DAY_MS % self.interval_ms == 0 and not self.start_ms  # Any midnight gives the same due times.
        if not self.start_ms and not (is_round and self.zone == "UTC"):
            origin = (max(1, min(wall_ms, WALL_MAX_MS)), True)
        if present is not None and present.interval_ms == self.interval_ms and not present.anchor_ms:
            has_new_start = present.start_ms != self.start_ms > wall_ms + START_AHEAD_MS
            has_new_midnight = is_round and not present.origin_ms and present.zone != self.zone
            if not has_new_start and not has_new_midnight:
                origin = (present.origin_ms, present.from_midnight)
        return msgspec.structs.replace(self, origin_ms=origin[0], from_midnight=origin[1])


@unique
class Misfire(IntEnum):
    """The catch-up policy for due times that the leader processes more than MISFIRE_THRESHOLD_MS late."""

    SKIP = 1
    LATEST = 2
    ALL = 3  # run the latest catch_up_max due times, in order, one at a time


@unique
class Overlap(IntEnum):
    """The policy for an occurrence that becomes due while another occurrence of the job is unfinished."""

    SKIP = 1
    BUFFER_ONE = 2  # queue one occurrence, and skip later ones while it waits
    BUFFER_ALL = 3  # queue up to buffer_max occurrences
    CANCEL_RUNNING = 4  # interrupt the running occurrence, and keep only the newest waiting one
    ALLOW = 5  # run up to concurrent_max occurrences at once, and skip any more


@unique
class Delivery(IntEnum):
    AT_MOST_ONCE = 1  # one attempt, whatever happens
    AT_LEAST_ONCE = 2


@unique
class HolderLoss(IntEnum):
    """The policy for an occurrence whose worker's session ended during the run."""

    RETRY = 1
    SKIP = 2  # record the outcome as unknown; the schedule continues
    HOLD_FOR_PERSON = 3  # hold the occurrence until an operator resolves it; the schedule continues


@unique
class Mode(IntEnum):
    LIVE = 1
    SHADOW = 2  # occurrences are computed, claimed and recorded, but not sent to workers


class Retry(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The retry policy of an occurrence. ``attempts_max`` includes the first attempt.

    The backoff before attempt n+1 is initial_ms * (multiplier_percent / 100) ** (n - 1), capped at max_ms, plus a
    jitter of up to jitter_percent. The jitter is derived deterministically from the occurrence and the attempt.
    """

    attempts_max: Annotated[int, Bound(1, 100)] = 3
    initial_ms: Annotated[int, Bound(0, BACKOFF_MAX_MS)] = 1_000
    multiplier_percent: Annotated[int, Bound(100, 10_000)] = 200
    max_ms: Annotated[int, Bound(0, BACKOFF_MAX_MS)] = 60_000
    jitter_percent: Annotated[int, Bound(0, 100)] = 20
    on_failure: bool = True  # retry if the handler failed and did not mark the error as permanent
    on_timeout: bool = True


class Canary(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A canary rollout, which sends ``percent`` of the occurrences only to workers with the label.

    The remaining occurrences go to the other workers. A hash of the job and the due time selects the occurrences.
    """

    percent: Annotated[int, Bound(1, 99)]
    label: Annotated[str, Bound(1, INFO_FIELD_BYTES_MAX)]
    value: Info


@unique
class Decision(IntEnum):
    APPROVE = 1
    REJECT = 2


@unique
class ApprovalCondition(IntEnum):
    ALWAYS = 1
    AFTER_CHANGE = 2
    OVER_BUDGET = 3


class ApprovalPolicy(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The policy for when an occurrence needs approval before it runs (see approvals.py)."""

    required: ApprovalCondition = ApprovalCondition.ALWAYS
    within_ms: Deadline = DAY_MS
    otherwise: Decision = Decision.REJECT
    notify: Target = ""


class WebhookTargets(NamedTuple):
    """The notification targets of a job."""

    on_failure: Target = ""
    on_missed: Target = ""  # also notified when the job is late
    on_recovery: Target = ""


class JobSpec(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    owner: Annotated[str, Bound(1, TEXT_BYTES_MAX)]
    runbook_url: Annotated[str, Bound(1, URL_BYTES_MAX)]
    schedule: Schedule
    jitter_ms: Annotated[int, Bound(0, DAY_MS)] = 0
    misfire: Misfire = Misfire.LATEST
    catch_up_max: Annotated[int, Bound(0, CATCH_UP_MAX)] = 0  # required for Misfire.ALL
    # Due times older than this are recorded as missed.
    catch_up_window_ms: Annotated[int, Bound(0, 31 * DAY_MS)] = 3_600_000
    starting_deadline_ms: Deadline = HOUR_MS  # an occurrence is missed unless it starts this soon after its due time
    overlap: Overlap = Overlap.SKIP
    buffer_max: Annotated[int, Bound(1, 1_000)] = 100
    concurrent_max: Annotated[int, Bound(1, CONCURRENT_MAX)] = 1
    timeout_ms: Annotated[int, Bound(1_000, 7 * DAY_MS)] = 3_600_000  # per run
    # An interrupted run counts as ended after this time, even if unacknowledged.
    interrupt_grace_ms: Annotated[int, Bound(0, 600_000)] = 10_000
    delivery: Delivery = Delivery.AT_LEAST_ONCE
    on_holder_loss: HolderLoss = HolderLoss.RETRY
    retry: Retry = Retry()
    priority: Annotated[int, Bound(PRIORITY_MIN, PRIORITY_MAX)] = 0
    labels: Annotated[tuple[tuple[str, str], ...], Bound(0, LABELS_MAX)] = ()
    # (key, accepted values) terms, all of which a worker must match. The keys agent, version and host refer to the
    # session's fields, and any other key refers to a session label.
    selector: Annotated[tuple[tuple[str, tuple[str, ...]], ...], Bound(0, SELECTOR_TERMS_MAX)] = ()
    payload: Annotated[bytes, Bound(0, PAYLOAD_BYTES_MAX)] = b""
    estimated_cost_micros: Annotated[int, Bound(0, 2**53)] = 0  # per run, in millionths of a dollar
    mode: Mode = Mode.LIVE
    canary: Canary | None = None
    # The finished occurrences to keep per outcome.
    history_count: Annotated[int, Bound(1, 1_000, later=((Feature.LONG_HISTORIES, 200_000),))] = 100
    history_age_ms: Annotated[int, Bound(60_000, 366 * DAY_MS)] = 30 * DAY_MS
    description: Annotated[str, Bound(0, 1_024)] = ""
    # Pause the job after this many consecutive failed occurrences. 0 never pauses it.
    pause_after_failures: Annotated[int, Bound(0, 1_000), Since(Feature.JOB_POLICIES)] = 0
    # Delete the job once it will never be due again and its history has expired.
    remove_when_over: Annotated[bool, Since(Feature.JOB_POLICIES)] = False
    # The deadline for an occurrence to succeed: either a time of day in the schedule's zone ("06:00"), or a duration
    # after the due time.
    expected_by: Annotated[str, Bound(0, len("06:00")), Since(Feature.WEBHOOKS)] = ""
    expected_within_ms: Annotated[int, Bound(0, 31 * DAY_MS), Since(Feature.WEBHOOKS)] = 0
    # Names of shared limits that a run needs, see shared_limits.py.
    limits: Annotated[tuple[str, ...], Bound(0, SHARED_LIMITS_MAX), Since(Feature.SHARED_LIMITS)] = ()
    on_failure: Annotated[Target, Since(Feature.WEBHOOKS)] = ""
    on_missed: Annotated[Target, Since(Feature.WEBHOOKS)] = ""
    on_recovery: Annotated[Target, Since(Feature.WEBHOOKS)] = ""
    budget: Annotated[Name, Since(Feature.BUDGETS)] = ""
    estimated_tokens: Annotated[Amount, Since(Feature.BUDGETS)] = 0
    approval: Annotated[ApprovalPolicy | None, Since(Feature.APPROVALS)] = None
    # The job's runs reserve nothing, and start under an exhausted budget (estimates.py).
    free: Annotated[bool, Since(Feature.COST_LEDGER)] = False
    # The most that one occurrence may cost, or 0 for no cap (run_caps.py).
    max_cost_micros: Annotated[Amount, Since(Feature.RUN_CAPS)] = 0
    max_tokens: Annotated[Amount, Since(Feature.RUN_CAPS)] = 0
    # Only an operator can change, delete or stop the job (protection.py).
    protected: Annotated[bool, Since(Feature.OPERATOR_RIGHTS)] = False
    # In a definition, None keeps the job's value. A stored job has False or None, so that equal jobs compare equal.
    enabled: Annotated[bool | None, Since(Feature.DISABLED_JOBS)] = None
    # If False, the job takes no part in the backoff of failing replicas (backoff.py).
    replica_backoff: Annotated[bool, Since(Feature.OPTIONAL_BACKOFF)] = True

    @property
    def is_disabled(self) -> bool:
        return self.enabled is False

    def resolve_enabled(self, present: JobSpec | None) -> JobSpec:
        """Return this definition as a job stores it. ``present`` is the job's specification, if the job exists."""
        deciding = present if self.enabled is None and present is not None else self
        return msgspec.structs.replace(self, enabled=False if deciding.is_disabled else None)

    def with_origin(self, present: JobSpec | None, wall_ms: int) -> JobSpec:
        schedule = self.schedule.with_origin(present.schedule if present else None, wall_ms)
        return msgspec.structs.replace(self, schedule=schedule)

    def has_due_times_of(self, other: JobSpec) -> bool:
        return self.schedule == other.schedule and self.is_disabled == other.is_disabled

    @property
    def hooks(self) -> WebhookTargets:
        return WebhookTargets(self.on_failure, self.on_missed, self.on_recovery)

    @property
    def is_expected(self) -> bool:
        """True if the job has a deadline for success, after which it is reported as late."""
        return bool(self.expected_by or self.expected_within_ms)

    @property
    def default_deadline_ms(self) -> int:
        """The starting deadline of a new definition that omits it."""
        return max(HOUR_MS, self.catch_up_window_ms)

    @property
    def has_old_deadline(self) -> bool:
        """True if the starting deadline would be the default only without CATCH_UP_DEADLINES."""
        return self.starting_deadline_ms == HOUR_MS < self.default_deadline_ms

    @property
    def has_old_window(self) -> bool:
        """True if the catch-up window is the default from before TRUE_TIMES, and today's may be longer."""
        return self.misfire is Misfire.ALL and self.catch_up_window_ms == HOUR_MS

    def differs_in(self, other: JobSpec, *, deadline: bool, window: bool) -> bool:
        """Compare the starting deadlines if ``deadline`` is set, and the catch-up windows if ``window`` is."""
        if deadline and self.starting_deadline_ms != other.starting_deadline_ms:
            return True
        return window and self.catch_up_window_ms != other.catch_up_window_ms

    def with_old_deadline(self) -> JobSpec:
        """Return the specification with the default starting deadline from before CATCH_UP_DEADLINES."""
        return msgspec.structs.replace(self, starting_deadline_ms=HOUR_MS)


@cache
def bounds_of(kind: type) -> dict[str, Bound]:
    """Return the ``Bound`` of each field that has one."""
    found = {}
    for name, hint in get_type_hints(kind, include_extras=True).items():
        for extra in getattr(hint, "__metadata__", ()):
            if isinstance(extra, Bound):
                found[name] = extra
    return found


def notify_of(spec: JobSpec) -> str:
    return spec.approval.notify if spec.approval else ""
