"""The commands for jobs and their occurrences."""

from __future__ import annotations

from enum import IntEnum
from itertools import pairwise
from typing import Annotated, Self, TypeVar

import msgspec
from msgspec.structs import replace

from sidecar.core.jobs import specification
from sidecar.core.jobs.occurrence_rows import Origin
from sidecar.core.jobs.specification import JobSpec
from sidecar.core.jobs.specification_checks import job_name_problem, specification_problem
from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.field_bounds import (
    Actor,
    Bound,
    Error,
    JobName,
    Key,
    Name,
    Outcome,
    ReasonText,
    SessionId,
    Tenant,
)
from sidecar.core.kernel.levels import Feature, Since


class JobDefinition(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    tenant: str
    name: str
    spec: JobSpec
    # -1 applies unconditionally, 0 requires that the job does not exist, and n requires that it is at revision n.
    expected_revision: int = -1
    # The file that defines the job.
    source: Annotated[str, Since(Feature.CODE_DEFINITIONS)] = ""
    # True if the author gave no starting deadline, so that ``spec`` has the default.
    omits_deadline: Annotated[bool, Since(Feature.CATCH_UP_DEADLINES)] = False
    # Likewise for the longest backoff and the catch-up window.
    omits_retry_max: Annotated[bool, Since(Feature.TRUE_TIMES)] = False
    omits_window: Annotated[bool, Since(Feature.TRUE_TIMES)] = False
    # The caps that the author has left empty on purpose (kept_caps.py).
    emptied: Annotated[tuple[str, ...], Since(Feature.KEPT_CAPS)] = ()
    # True if ``spec`` is the stored specification with some changes (kept_caps.py, reminders.py).
    is_edit: Annotated[bool, Since(Feature.EDITED_REMINDERS)] = False

    def normalized(self) -> JobDefinition:
        """Return the definition as every feature level reads it, because the level can rise before a retry."""
        return _normalized(self)


D = TypeVar("D", "JobDefinition", "DefineJob")


def _normalized(definition: D) -> D:
    spec = older_forms(definition, definition.spec.resolve_enabled(None))[-1]
    return replace(definition, spec=spec, omits_deadline=False, omits_retry_max=False, omits_window=False, emptied=())


def older_forms(definition: JobDefinition | DefineJob, spec: JobSpec) -> tuple[JobSpec, JobSpec]:
    """Return ``spec`` with the defaults from before TRUE_TIMES, and with those from before CATCH_UP_DEADLINES."""
    if definition.omits_retry_max:
        spec = replace(spec, retry=replace(spec.retry, max_ms=specification.Retry().max_ms))
    if definition.omits_window:
        spec = replace(spec, catch_up_window_ms=specification.HOUR_MS)
    oldest = spec.with_old_deadline() if definition.omits_deadline else spec
    return (oldest if definition.omits_window else spec), oldest


class ApplyJobs(Command, frozen=True, tag=40):
    """Create or update jobs atomically. A job that already has the given specification is left unchanged."""

    jobs: tuple[JobDefinition, ...]
    REQUIRED = ("actor",)

    actor: Actor
    reason: ReasonText = ""

    def normalized(self) -> ApplyJobs:
        return replace(self, jobs=tuple(job.normalized() for job in self.jobs))

    def problem(self) -> str | None:
        if not 1 <= len(self.jobs) <= bounds.APPLY_JOBS_MAX:
            return f"jobs must be 1 to {bounds.APPLY_JOBS_MAX}"
        distinct_jobs = dict.fromkeys((job.tenant, job.name) for job in self.jobs)
        if len(distinct_jobs) < len(self.jobs):
            return "a job may be named once only"
        for job in self.jobs:
            if not bounds.fits(job.tenant, 1, bounds.TENANT_BYTES_MAX):
                return f"tenant must be 1 to {bounds.TENANT_BYTES_MAX} bytes of UTF-8"
            if found := _definition_problem(job):
                return f"job {job.name[:100]}: {found}"
        return None

    def names_by_tenant(self) -> dict[str, list[str]]:
        names: dict[str, list[str]] = {}
        for job in self.jobs:
            names.setdefault(job.tenant, []).append(job.name)
        return names


class DeleteJob(Command, frozen=True, tag=41):
    REQUIRED = ("tenant", "name", "actor", "reason")

    tenant: Tenant
    name: JobName
    actor: Actor
    reason: ReasonText
    # If True, running or restarted agents cannot create the job again from a definition that the cluster has already
    # seen (see tombstones.py).
    blocks_definitions: Annotated[bool, Since(Feature.TOMBSTONES)] = False
    erases: Annotated[bool, Since(Feature.ERASURE)] = False  # see erasure.py

    def audit_detail(self) -> str:
        return "with erasure" if self.erases else ""


class RollbackJob(Command, frozen=True, tag=42):
    """Create a new revision of a job from the specification of an earlier, retained revision."""

    REQUIRED = ("tenant", "name", "actor", "reason")

    tenant: Tenant
    name: JobName
    # 0 means the revision before the current one.
    to_revision: Annotated[int, Bound(0, bounds.COUNT_MAX)]
    actor: Actor
    reason: ReasonText


class DefineJob(Command, frozen=True, tag=47):
    """Register a job definition from an agent's code. Among all live sessions, the newest definition wins."""

    LEVEL = Feature.CODE_DEFINITIONS
    REQUIRED = ("tenant", "name")

    tenant: Tenant
    name: JobName
    session: SessionId
    spec: JobSpec
    # True to also overwrite changes that were made to the job outside of the code.
    replaces: bool = False
    # The authenticated identity of the caller, which approvers see.
    identity: Annotated[ReasonText, Since(Feature.AUTHORS)] = ""
    omits_deadline: Annotated[bool, Since(Feature.CATCH_UP_DEADLINES)] = False  # as in JobDefinition
    omits_retry_max: Annotated[bool, Since(Feature.TRUE_TIMES)] = False
    omits_window: Annotated[bool, Since(Feature.TRUE_TIMES)] = False
    emptied: Annotated[tuple[str, ...], Since(Feature.KEPT_CAPS)] = ()

    def normalized(self) -> DefineJob:
        return _normalized(self)

    def problem(self) -> str | None:
        return job_name_problem(self.name) or specification_problem(self.spec)


class Due(msgspec.Struct, frozen=True, array_like=True):
    """An occurrence to create. Times are UTC wall milliseconds."""

    due_ms: int
    catch_up: bool = False


class Missed(msgspec.Struct, frozen=True, array_like=True):
    """A range of consecutive due times that are not run, with the reason."""

    first_due_ms: int
    last_due_ms: int
    count: int
    reason: str


class Settlement(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The scheduler's decision on which of a job's due times run and which are missed.

    It covers the due times after ``settled_ms``, up to and including ``through_ms``. ``next_due_ms`` is the job's next
    due time, or 0 if the job will never be due again.

    The decision is ignored unless the job's ``revision`` and ``settled_ms`` still equal those given here. Each due time
    is therefore handled exactly once, despite leader changes and repeated proposals.
    """

    tenant: str
    name: str
    revision: int
    settled_ms: int
    through_ms: int
    next_due_ms: int
    due: tuple[Due, ...] = ()
    missed: tuple[Missed, ...] = ()
    failed: Annotated[bool, Since(Feature.ALERTS)] = False  # True if the leader cannot compute the schedule
    ahead: Annotated[bool, Since(Feature.CLOCK_ALERTS)] = False  # True if the job waits because a clock was ahead

    def list_times(self) -> list[int]:
        """Return the due times under which the settlement creates rows."""
        return [*(each.due_ms for each in self.due), *(each.last_due_ms for each in self.missed)]

    def problem(self) -> str | None:
        start_ms = self.settled_ms
        end_ms = self.through_ms
        next_ms = self.next_due_ms
        if not (
            bounds.fits(self.tenant, 1, bounds.TENANT_BYTES_MAX)
            and bounds.fits(self.name, 1, bounds.JOB_NAME_BYTES_MAX)
        ):
            return "tenant and name must be those of a job"
        if not 0 <= start_ms <= end_ms <= bounds.WALL_MAX_MS:
            return f"times must be in order, and 0 to {bounds.WALL_MAX_MS}"
        if next_ms and not end_ms < next_ms <= bounds.WALL_MAX_MS:
            return "next_due_ms must be after through_ms, or 0"
        if len(self.due) > bounds.DUE_MAX or len(self.missed) > bounds.DUE_MAX:
            return f"due and missed must be at most {bounds.DUE_MAX}"
        for missed in self.missed:
            if not (1 <= missed.count <= bounds.COUNT_MAX and bounds.fits(missed.reason, 1, bounds.REASON_BYTES_MAX)):
                return "a missed range must have a count and a reason"

        # Treat each due time as a range of its own, so that one check finds all overlaps.
        spans = [(due.due_ms, due.due_ms) for due in self.due]
        spans += [(missed.first_due_ms, missed.last_due_ms) for missed in self.missed]
        spans.sort()
        if not all(start_ms < first_ms <= last_ms <= end_ms for first_ms, last_ms in spans):
            return "every due time must be in (settled_ms, through_ms]"
        if not all(last_ms < next_first_ms for (_, last_ms), (next_first_ms, _) in pairwise(spans)):
            return "due times must be distinct, and no missed range may lie over another one or over a due time"
        return None


class SettleDue(Command, frozen=True, tag=43):
    """Record the leader's decisions on which due times run and which are missed.

    A decision is ignored if its job has changed since the leader computed it.
    """

    REPEATABLE = True
    IS_DUTY = True

    settlements: tuple[Settlement, ...]

    def problem(self) -> str | None:
        if len(self.settlements) > bounds.SETTLEMENTS_MAX:
            return f"settlements must be at most {bounds.SETTLEMENTS_MAX}"
        for settlement in self.settlements:
            found = settlement.problem()
            if found is not None:
                return f"settlement of {settlement.name[:100]}: {found}"
        return None


class SetTzdata(Command, frozen=True, tag=44):
    """Record the version of the time zone database that the leader uses to compute due times.

    When the version changes, the leader recomputes every job's next due time. Due times that the leader has already
    processed do not change.
    """

    REPEATABLE = True
    IS_DUTY = True
    REQUIRED = ("version",)

    version: Annotated[str, Bound(0, bounds.TZDATA_BYTES_MAX)]


class TriggerJob(Command, frozen=True, tag=45):
    REQUIRED = ("tenant", "name", "actor", "reason")
    NAMES_RECORD = True

    tenant: Tenant
    name: JobName
    actor: Actor
    reason: ReasonText
    # None uses the job's payload. A trigger with its own payload is always queued, regardless of the overlap policy.
    payload: bytes | None = None
    # True to run one attempt even though the job is paused.
    despite_pause: Annotated[bool, Since(Feature.JOB_POLICIES)] = False
    # The caller's W3C trace context.
    traceparent: Annotated[str, Since(Feature.TRACING), Bound(0, bounds.TRACEPARENT_BYTES)] = ""
    # True if the caller's role applies to all tenants, which ``despite_pause`` needs during a pause of the fleet.
    for_fleet: Annotated[bool, Since(Feature.OPERATOR_RIGHTS)] = False
    # The key of the idempotency record that makes a repeat return the first occurrence.
    key: Annotated[str, Since(Feature.TRIGGER_KEYS), Bound(0, bounds.KEY_BYTES_MAX)] = ""
    # The hashes of the words in the caller's key.
    key_words: Annotated[bytes, Since(Feature.KEY_WORDS), Bound(0, bounds.KEY_WORDS_BYTES_MAX)] = b""
    # True to queue one follow-up if the overlap policy would skip the trigger.
    follow_up: Annotated[bool, Since(Feature.FOLLOW_UPS)] = False
    # How long ``key`` is kept. 0 means the default.
    retention_ms: Annotated[int, Since(Feature.LASTING_KEYS), Bound(0, bounds.RETENTION_MAX_MS)] = 0
    # The triggers of one group run one at a time, in order (trigger_groups.py).
    group: Annotated[str, Since(Feature.ORDERED_GROUPS), Bound(0, bounds.NAME_BYTES_MAX)] = ""

    def normalized(self) -> Self:
        return replace(self, for_fleet=False, key_words=b"", follow_up=False)

    def problem(self) -> str | None:
        too_large = self.payload is not None and len(self.payload) > specification.PAYLOAD_BYTES_MAX
        return f"payload must be at most {specification.PAYLOAD_BYTES_MAX} bytes" if too_large else None


class BackfillJob(Command, frozen=True, tag=46):
    """Create occurrences for past due times.

    The due times were computed from the schedule of ``revision``. The command is rejected if the job has changed since.
    """

    REQUIRED = ("tenant", "name", "actor", "reason")

    tenant: Tenant
    name: JobName
    revision: int
    due_ms: tuple[int, ...]
    actor: Actor
    reason: ReasonText
    repeat_forgotten: Annotated[bool, Since(Feature.SAFE_REPEATS)] = False
    repeat_at_most_once: Annotated[bool, Since(Feature.SAFE_REPEATS)] = False

    def problem(self) -> str | None:
        due_ms = self.due_ms
        if not 1 <= len(due_ms) <= bounds.BACKFILL_MAX:
            return f"due_ms must be 1 to {bounds.BACKFILL_MAX} times"
        is_in_range = due_ms[0] >= 0 and due_ms[-1] <= bounds.WALL_MAX_MS
        is_ascending = all(earlier < later for earlier, later in pairwise(due_ms))
        if not (is_in_range and is_ascending):
            return f"due_ms must be in order, distinct, and 0 to {bounds.WALL_MAX_MS}"
        return None


class SetClusterName(Command, frozen=True, tag=48):
    """Give the cluster a name, which makes the idempotency keys of occurrences unique across tenants and clusters.

    The leader proposes this once.
    """

    LEVEL = Feature.UNIQUE_KEYS
    REPEATABLE = True
    IS_DUTY = True
    REQUIRED = ("cluster",)

    # The name is partly random, so that two clusters that are configured with the same id still get different names.
    cluster: Name


class OccurrenceResolution(IntEnum):
    SUCCEEDED = 1
    FAILED = 2
    RETRY = 3


class ResolveOccurrence(Command, frozen=True, tag=57):
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    job: JobName
    due_ms: int
    sequence: int
    attempt: int
    resolution: OccurrenceResolution
    actor: Actor
    reason: ReasonText
    result: Outcome = b""
    error: Error = ""


class RetryOccurrence(Command, frozen=True, tag=49):
    """Give new attempts to an occurrence that ended without success (see retries.py).

    If ``attempt`` is not None, it must be the number of the occurrence's last attempt. With ``wake``, the command only
    ends a deferral.
    """

    LEVEL = Feature.ACCEPTED_WORK
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    job: JobName
    due_ms: int
    sequence: int
    actor: Actor
    reason: ReasonText
    attempt: int | None = None
    repeat_at_most_once: bool = False
    nothing_since_backup: bool = False
    drop_from_step: Annotated[Key, Since(Feature.REPAIRS)] = ""
    wake: Annotated[bool, Since(Feature.WAKES)] = False

    def audit_detail(self) -> str:
        return "only a wake" if self.wake else ""


class NamedOccurrence(msgspec.Struct, frozen=True, array_like=True):
    tenant: str
    job: str
    due_ms: int
    sequence: int
    origin: Origin


class ShortenHistory(Command, frozen=True, tag=121):
    """Remove those of these sealed occurrences that are due to leave the history (shortening.py)."""

    LEVEL = Feature.SEALED_ROWS
    REPEATABLE = True
    IS_DUTY = True

    occurrences: tuple[NamedOccurrence, ...] = ()
    for_space: bool = False  # True if they are their tenant's first to give way on a full disk
    emptied: tuple[tuple[str, str, int], ...] = ()  # the erasures that have no sealed row left (erasure.py)

    def problem(self) -> str | None:
        is_too_long = len(self.occurrences) + len(self.emptied) > bounds.SHORTENED_MAX
        return f"occurrences and emptied must be at most {bounds.SHORTENED_MAX}" if is_too_long else None


def _definition_problem(job: JobDefinition) -> str | None:
    if found := job_name_problem(job.name):
        return found
    if found := specification_problem(job.spec):
        return found
    if not -1 <= job.expected_revision <= bounds.COUNT_MAX:
        return "expected_revision must be -1 or more"
    if not bounds.fits(job.source, 0, bounds.NAME_BYTES_MAX):
        return f"source must be at most {bounds.NAME_BYTES_MAX} bytes of UTF-8"
    return None
