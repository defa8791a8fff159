"""Jobs: their specifications and revisions, and the order in which the leader settles their due times.

The leader *settles* a due time once that time has come: it creates an occurrence, or records the time as missed.
A job's *revision* counts the versions of its specification. It is unrelated to the revision of events (context.py).

Rules
  * Due times are UTC wall time. All durations are measured in cluster time. The core does not compute due times: the
    leader does, and proposes them in ``SettleDue``.
  * A settlement is a compare-and-set on the job's revision and ``settled_ms``, and is ignored if either differs. So
    each due time is handled once, despite leader changes, repeated proposals and clock jumps.
  * A new job or a new schedule starts at the wall time of the apply. Earlier times are never due.
  * As an exception, a one-shot job whose time has just passed is due immediately, because the clocks of the caller and
    the leader can differ. If a job is changed back to a one-shot time that was already settled, the job
    does not run again.
  * A relative one-shot time ("in 90 seconds") counts from the log entry that applies the job.
  * While a job has unsettled due times, changing its schedule or deleting it is rejected with JOB_BEHIND. The request
    can be retried, because that rejection is not cached. The rule also holds while the job is paused, drained or
    killed, because skipped due times are recorded. A change that keeps the schedule does not affect due times.
  * A disabled job has no due times, and is never deleted automatically. Disabling and enabling count as changes of the
    schedule, so nothing is caught up. Triggers and existing occurrences still run, but see reminders.py.
  * A change that only disables a job needs no capacity. In a full store, its revision displaces the job's oldest ones.
  * ``ApplyJobs`` is atomic. A specification that equals the current one changes nothing, whatever revision was
    expected. A rollback creates a new revision with an old specification.
  * A new interval without an anchor counts from its start, or else from the last midnight in its zone. Later, only a
    changed start in the future moves it, so that a start of "now" at each boot neither shifts nor runs the job.
  * The defaults of the starting deadline, the catch-up window and the longest backoff follow other options. A revision
    from an older release has fixed ones, and does not show whether its author chose them. It keeps them until something
    else in it changes.
  * A job with ``remove_when_over`` is deleted once it will never be due again and its history has expired. It is
    deleted before its history expires if a new job needs the capacity, unless it is protected (protection.py).
  * A job can be expected to succeed within some time after each due time. The success of that occurrence, or of a later
    one, meets the expectation. An occurrence that a switch stopped is not expected to succeed.
  * Deleting a job cancels its waiting occurrences and interrupts its runs. Its history stays until it expires.

Terms
  * ``settled_ms`` is the wall time up to which a job's due times are settled. ``next_due_ms`` is 0 if the job is never
    due again, and negative (NOT_COMPUTED) until the leader has computed it.
  * A job ``is_over`` if it will not be due again and may be deleted automatically. It ``is_expected`` if it has a
    deadline for success.
  * ``by`` is the authenticated author of the request, or None if the request is not audited.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Annotated, Protocol

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.jobs import kept_caps, protection
from sidecar.core.jobs.commands import (
    ApplyJobs,
    DeleteJob,
    JobDefinition,
    RollbackJob,
    Settlement,
    SetTzdata,
    older_forms,
)
from sidecar.core.jobs.specification import ApprovalPolicy, JobSpec, Mode, Schedule, ScheduleKind, notify_of
from sidecar.core.jobs.turns import TURNS, QueueTime, Turns
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key, Sorted, SortedKeys
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import (
    AppliedJob,
    Done,
    JobChange,
    JobRolledBack,
    JobsApplied,
    Reason,
    Rejected,
    job_not_found,
    reject,
)
from sidecar.core.kernel.round_robin import round_robin
from sidecar.core.kernel.snapshot import Saved, Table, Value

NOT_COMPUTED = -1
# Only a wrong clock settles due times further into the future than this.
AHEAD_MS = 60_000
# The suggested retry delay for JOB_BEHIND. It is short, because the leader processes due times promptly.
BEHIND_RETRY_DELAY_MS = 100
# Each job revision counts this many bytes against ``job_bytes_max``, in addition to its texts and its payload.
REVISION_OVERHEAD_BYTES = 512
# The reason recorded on a job revision that an agent's code created.
BY_CODE = "defined by the code of an agent"

# The capacity that applying some job definitions would take, as (number of jobs, bytes) for each tenant.
Growth = Mapping[str, tuple[int, int]]


class Job(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """A job at its current revision. Wall times are UTC milliseconds."""

    tenant: str
    name: str
    revision: int
    spec: JobSpec
    created_wall_ms: int
    changed_wall_ms: int
    changed_by: str
    # The leader has processed every due time up to this wall time: each became an occurrence or was missed.
    settled_ms: int
    # 0 if the job is never due again. NOT_COMPUTED until the leader has computed the time.
    next_due_ms: int = NOT_COMPUTED
    # The wall time since which the job has been in shadow mode or has had a canary. 0 if neither applies.
    flag_since_ms: int = 0
    # The value of the cluster's kill counter (kill epoch) after this job was last killed. A run receipt with a lower
    # value predates that kill, and is rejected.
    kill_floor: int = 0
    # The number of occurrences with each outcome, over the job's lifetime.
    succeeded: int = 0
    failed: int = 0
    skipped: int = 0
    missed: int = 0
    cancelled: int = 0
    unknown: int = 0
    last_success_ms: Annotated[int, Since(Feature.JOB_POLICIES)] = 0
    # Failures since the last success or automatic pause. Counted only if the job has ``pause_after_failures``.
    failed_in_row: Annotated[int, Since(Feature.JOB_POLICIES)] = 0
    # The file from which the job was last applied.
    source: Annotated[str, Since(Feature.CODE_DEFINITIONS)] = ""
    # Used if the job must succeed by a deadline. Due times up to this wall time have met that deadline or are exempt
    # from it, so they are never reported as late.
    met_ms: Annotated[int, Since(Feature.WEBHOOKS)] = 0
    # While a change to the job awaits approval, the approval policy that the job had before the change. Otherwise None.
    unapproved: Annotated[ApprovalPolicy | None, Since(Feature.APPROVALS)] = None
    # While a change awaits approval, the revision before the first such change. 0 if it was made before AUTHORS.
    approved_revision: Annotated[int, Since(Feature.STRICT_APPROVALS)] = 0
    # The ``approval.notify`` target that an operator has chosen. No other target of the job gets approval links.
    trusted_notify: Annotated[str, Since(Feature.STRICT_APPROVALS)] = ""
    # If an agent has shortened ``approval.within``, the earlier value. Requests to exceed a budget still use it.
    within_floor_ms: Annotated[int, Since(Feature.STRICT_APPROVALS)] = 0
    # The cluster time and the fencing token of the job's latest run. They decide its queue time (turns.py).
    last_start: Annotated[tuple[int, int], Since(Feature.JOB_ROTATION)] = (0, 0)
    cap_setters: Annotated[kept_caps.Setters, Since(Feature.KEPT_CAPS)] = ()
    # The cluster time of its creation, which no wrong clock affects. 0 if the job is older than that feature.
    created_ms: Annotated[int, Since(Feature.RETRIED_TOTALS)] = 0

    def has_counted(self, ended_ms: int, ended_wall_ms: int) -> bool:
        """Return whether an outcome is in this job's totals, rather than in those of a deleted job of the same name."""
        return ended_ms >= self.created_ms if self.created_ms else ended_wall_ms >= self.created_wall_ms

    def queue_time(self, ready_ms: int) -> QueueTime:
        return max((ready_ms, 0), self.last_start)

    def is_settled_ahead(self, wall_ms: int) -> bool:
        return self.settled_ms > wall_ms + AHEAD_MS

    @property
    def follows_zone(self) -> bool:
        """True if zone rules can decide the next due time: by whole days, by exclusions, or by lacking the zone."""
        schedule = self.spec.schedule
        has_passed = schedule.kind is ScheduleKind.ONCE and schedule.at_ms <= self.settled_ms
        return schedule.zone != "UTC" and schedule.kind is not ScheduleKind.MANUAL and not has_passed

    @property
    def is_over(self) -> bool:
        """True if the job will not be due again and may be deleted automatically."""
        if not self.spec.remove_when_over or self.next_due_ms or self.spec.is_disabled:
            return False
        if self.spec.schedule.kind is ScheduleKind.MANUAL:  # A manual job is never due, but can always be triggered.
            return False
        # A job with an unapproved change stays, or an agent could bypass the approval by creating it again.
        return self.unapproved is None

    @property
    def is_evictable(self) -> bool:
        """True if the job gives way to a new one as soon as it has no work left."""
        return self.is_over and not self.spec.protected


class JobRevision(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    tenant: str
    name: str
    revision: int
    spec: JobSpec
    wall_ms: int
    actor: str
    reason: str = ""
    rolled_back_to: int = 0
    # The authenticated author. ``actor`` is only the name that the caller has stated.
    identity: Annotated[str, Since(Feature.AUTHORS)] = ""
    # True if an operator has chosen this revision's ``approval.notify``.
    notify_trusted: Annotated[bool, Since(Feature.STRICT_APPROVALS)] = False
    # True if the starting deadline is an hour although the default was longer, so that omitting it is a change.
    chose_old_deadline: Annotated[bool, Since(Feature.CATCH_UP_DEADLINES)] = False
    chose_old_window: Annotated[bool, Since(Feature.TRUE_TIMES)] = False  # likewise for the catch-up window


# Snapshots store this placeholder instead of the specification of a job's current revision. The job's own row holds the
# same specification, which would otherwise be stored twice.
SAME_AS_JOB = JobSpec(owner="", runbook_url="", schedule=Schedule(kind=ScheduleKind.MANUAL))


class RevisionRows:
    """All stored revisions, for a snapshot. The rows are built lazily, because building all at once stalls the node."""

    def __init__(self, revisions: Mapping[Key, tuple[JobRevision, ...]], *, repeat_spec: bool) -> None:
        self._of_jobs = list(revisions.values())
        self._repeat_spec = repeat_spec

    def __len__(self) -> int:
        return sum(map(len, self._of_jobs))

    def __iter__(self) -> Iterator[JobRevision]:
        # The job's own row holds its current specification, so a placeholder saves storing that twice.
        for *earlier, present in self._of_jobs:
            yield from earlier
            yield present if self._repeat_spec else replace(present, spec=SAME_AS_JOB)


JOBS = Table(9, list[Job])
REVISIONS = Table(10, list[JobRevision])
TZDATA = Value(7, str, "")


class JobCallbacks(Protocol):
    """The calls that ``Jobs`` makes to parts that are constructed after it. See wiring.py."""

    @abstractmethod
    def on_job_changed(self, job: Job, before: Job | None, *, is_edit: bool) -> None:
        """Apply a job's new revision to its existing occurrences. ``before`` is None for a new job."""

    @abstractmethod
    def on_edited(self, job: Job, spec: JobSpec) -> None:
        """Record that an apply or a rollback is about to give the job this specification.

        This is not called for changes that come from an agent's code.
        """

    @abstractmethod
    def remove_job_if_idle(self, job: Job) -> None:
        """Delete a job that will not be due again, unless it still has work to run.

        Such work is an unfinished occurrence, or accepted work (such as a trigger) that is held for review.
        """

    @abstractmethod
    def free_bytes(self, tenant: str, growth: int) -> None:
        """Drop large results and retry inputs of finished occurrences until ``growth`` bytes fit, or none are left."""


class ChangeReview(ABC):
    """The interface through which an extension reviews changes of jobs. See interfaces.py for the others."""

    @abstractmethod
    def is_reviewed(self, job: Job) -> bool:
        """Return whether the job's changes need a review. Only an operator can delete such a job."""

    @abstractmethod
    def before_change(self, job: Job) -> Job:
        """Return the row from which the job's next revision is made."""

    @abstractmethod
    def before_rollback(self, job: Job, to_revision: int) -> Job:
        """Like ``before_change``, for a rollback."""

    @abstractmethod
    def after_change(self, job: Job, before: Job | None, *, from_code: bool) -> Job:
        """Store and return the row of a new revision. ``before`` is None for a new job."""


class Jobs(Part):
    """The table of jobs and their revisions, with an index of their next due times."""

    def __init__(self, context: Context, callbacks: JobCallbacks) -> None:
        super().__init__(context)
        self._callbacks = callbacks
        self.tzdata = context.stored.value(TZDATA)
        self.table = {(row.tenant, row.name): row for row in context.stored.rows(JOBS)}
        # Each job's revisions, oldest first.
        self.revisions: dict[Key, tuple[JobRevision, ...]] = {}
        for revision in context.stored.rows(REVISIONS):
            key = (revision.tenant, revision.name)
            job = self.table[key]
            if revision.revision == job.revision:
                # A snapshot stores the current specification only once, in the job's own row.
                revision = replace(revision, spec=job.spec)
            self.revisions[key] = (*self.revisions.get(key, ()), revision)
        self.turns = Turns(context.stored.rows(TURNS), ((row.tenant, row.spec.budget) for row in self.table.values()))

        # The remaining attributes are derived from the tables.
        self.erasing: dict[Key, None] = {}  # the queue of erasure.py
        usages = context.part(Tenants).usage
        self._rows = usages["jobs"]
        self._bytes = usages["job_bytes"]
        for key, kept in self.revisions.items():
            self._rows.add(key[0], 1)
            self._rows.add_evictable(key[0], self.table[key].is_evictable)
            self._bytes.add(key[0], sum(size_of(each.spec) for each in kept))
        self._order = SortedKeys(self.table)
        self._settled_max_ms = max((row.settled_ms for row in self.table.values()), default=0)  # or later
        self._over: Sorted[tuple[int, str, str]] = Sorted(
            (row.changed_wall_ms, *key) for key, row in self.table.items() if row.is_over
        )
        self.expected = {key: None for key, row in self.table.items() if row.spec.is_expected}
        # ``_due`` holds the computed next due times of all jobs. ``_due_of`` holds the same entries per tenant. It also
        # lists the jobs whose next due time is NOT_COMPUTED, and these sort first.
        self._due: Sorted[tuple[int, str, str]] = Sorted(
            (row.next_due_ms, *key) for key, row in self.table.items() if row.next_due_ms > 0
        )
        self._due_of: dict[str, Sorted[tuple[int, str]]] = {}
        for (tenant, name), row in self.table.items():
            if row.next_due_ms:
                self._due_of.setdefault(tenant, Sorted()).add((row.next_due_ms, name))

    @property
    def _review(self) -> ChangeReview:
        return self._context.part(ChangeReview)  # type: ignore[type-abstract]

    def handlers(self) -> Handlers:
        return {ApplyJobs: self.apply, RollbackJob: self.rollback, SetTzdata: self.set_tzdata}

    def collect_state(self) -> Saved:
        return {
            JOBS: list(self.table.values()),
            REVISIONS: RevisionRows(self.revisions, repeat_spec=not self._context.has(Feature.JOB_POLICIES)),
            TZDATA: self.tzdata,
            TURNS: list(self.turns.table.items()),
        }

    # ---- commands ------------------------------------------------------------------------------------------------

    def apply(self, command: ApplyJobs, identity: str = "") -> JobsApplied | Rejected:
        """Create or update jobs atomically. All definitions are checked before any job changes.

        ``identity`` names the author of a definition from code, whose request has no audited author.
        """
        by = self._context.by
        definitions = [self._resolve(definition, by) for definition in command.jobs]
        for definition in definitions:
            job = self.table.get((definition.tenant, definition.name))
            if refusal := self._check_definition(definition, by):
                return refusal
            if (definition.tenant, definition.name) in self.erasing:
                message = f"job {definition.name} is still being erased"
                return reject(Reason.JOB_BEHIND, message, job=definition.name, retry_delay_ms=BEHIND_RETRY_DELAY_MS)
            if job is None:
                continue
            if refusal := self._reject_if_behind(job, definition.spec):
                return refusal
        refusal = self._check_capacity(
            definitions, self._rows, self._bytes, self._callbacks.remove_job_if_idle, self._callbacks.free_bytes
        )
        if refusal is not None:
            return refusal

        applied = tuple(self._apply(definition, command, identity) for definition in definitions)
        for definition in definitions:
            key = (definition.tenant, definition.name)
            # ``source`` is the job's file, which decides whether an operator's prune deletes the job. So an agent
            # cannot change the source of a protected job.
            is_locked = definition.spec.protected and protection.is_agent(by)
            if definition.source and not is_locked:
                self.table[key] = replace(self.table[key], source=definition.source)
        return JobsApplied(jobs=applied, revision=self._context.revision)

    def check_apply(
        self, command: ApplyJobs, by: Author, earlier: Growth, is_idle: Callable[[Job], bool]
    ) -> Rejected | None:
        """Return the rejection that the command would get, or None. This changes nothing.

        ``earlier`` is the capacity that the preceding commands of the same dry run would take.
        """
        definitions = [self._resolve(definition, by) for definition in command.jobs]
        rows = self._rows.copy()
        sizes = self._bytes.copy()
        for tenant, (count, size) in earlier.items():
            rows.add(tenant, count)
            sizes.add(tenant, size)

        def evict(job: Job) -> None:
            """Count the capacity that deleting the job would free, without deleting it."""
            if is_idle(job):
                rows.add(job.tenant, -1)
                sizes.add(job.tenant, -sum(size_of(each.spec) for each in self.revisions[(job.tenant, job.name)]))

        droppable = dict(self._bytes.evictable)

        def free_bytes(tenant: str, growth: int) -> None:
            """Count the bytes that dropping results would free: those of the largest user, or else the tenant's own."""
            while largest_user := sizes.tenant_to_evict(tenant, growth):
                owner = largest_user if largest_user in droppable else tenant
                if owner not in droppable:
                    return
                sizes.add(owner, -droppable.pop(owner))

        for definition in definitions:
            if refusal := self._check_definition(definition, by):
                return refusal
        return self._check_capacity(definitions, rows, sizes, evict, free_bytes)

    def growth_of(self, command: ApplyJobs, earlier: Growth) -> Growth:
        """Return ``earlier`` plus the jobs and bytes that the command would add.

        The bytes of old revisions that the command would evict are subtracted.
        """
        growth = dict(earlier)
        for definition in command.jobs:
            kept = self.revisions.get((definition.tenant, definition.name), ())
            is_new_job = not kept
            if not is_new_job and kept[-1].spec == definition.spec:
                continue
            surplus = max(0, len(kept) + 1 - self._context.limits.job_revisions_max)
            freed = sum(size_of(each.spec) for each in kept[:surplus])
            count, size = growth.get(definition.tenant, (0, 0))
            if is_new_job:
                count += 1
            growth[definition.tenant] = (count, size + size_of(definition.spec) - freed)
        return growth

    def _spec_of(self, definition: JobDefinition) -> JobSpec | None:
        job = self.table.get((definition.tenant, definition.name))
        return None if job is None else job.spec

    def _resolve(self, definition: JobDefinition, by: Author | None) -> JobDefinition:
        """Return the definition to store. Its time becomes absolute."""
        spec = self.wanted_spec(definition, by)
        if self._context.has(Feature.TRUE_TIMES):
            spec = spec.with_origin(self._spec_of(definition), self._context.stamp.wall_ms)
        return self._with_absolute_time(replace(definition, spec=spec))

    def wanted_spec(self, definition: JobDefinition, by: Author | None) -> JobSpec:
        """Return what a definition asks of the present job, which may keep protection, ``enabled`` and defaults."""
        present = self._spec_of(definition)
        spec = protection.effective_spec(present, definition.spec.resolve_enabled(present), by)
        key = (definition.tenant, definition.name)
        if present and protection.is_agent(by) and not definition.is_edit and self._context.has(Feature.KEPT_CAPS):
            spec = kept_caps.keep(present, self.table[key].cap_setters, spec, definition.emptied)
        if definition.is_edit:  # An edit states every value that it keeps.
            return spec
        return next((old for old in older_forms(definition, spec) if self.keeps_old_form(key, old, spec)), spec)

    def keeps_old_form(self, key: Key, old: JobSpec, spec: JobSpec) -> bool:
        """Return whether the job is ``old``, which an older release has made of the definition that gives ``spec``."""
        if key not in self.table or self.table[key].spec != old:
            return False
        row = self.revisions[key][-1]
        return not old.differs_in(spec, deadline=row.chose_old_deadline, window=row.chose_old_window)

    def _check_definition(self, definition: JobDefinition, by: Author | None) -> Rejected | None:
        if mismatch := self._check_revision(definition):
            return mismatch
        refusal = protection.check_change(definition.name, self._spec_of(definition), definition.spec, by)
        return refusal or kept_caps.check_estimates(definition.name, definition.spec)

    def _with_absolute_time(self, definition: JobDefinition) -> JobDefinition:
        """Convert a relative one-shot time (``after_ms``) to an absolute time, counted from this log entry."""
        dated = definition.spec.schedule.dated(self._context.stamp.wall_ms)
        return replace(definition, spec=replace(definition.spec, schedule=dated))

    def _check_revision(self, definition: JobDefinition) -> Rejected | None:
        """Reject a definition that would change a job that is not at the expected revision (-1 means any)."""
        job = self.table.get((definition.tenant, definition.name))
        if job is not None and job.spec == definition.spec:
            return None
        found = 0 if job is None else job.revision
        expected = definition.expected_revision
        if expected not in (-1, found):
            there_is = "there is none" if job is None else f"it has revision {found}"
            wanted = f"revision {expected} was expected" if expected else "no such job was expected"
            return _mismatch(definition.name, expected, found, f"{wanted}, {there_is}")
        return None

    def _apply(self, definition: JobDefinition, command: ApplyJobs, identity: str) -> AppliedJob:
        """Create or update one job. The caller has checked the definition and the capacity."""
        tenant = definition.tenant
        name = definition.name
        spec = definition.spec
        job = self.table.get((tenant, name))
        by_operator = command.reason != BY_CODE and not protection.is_agent(self._context.by)
        claims_all = job is None or (by_operator and not definition.is_edit)
        compared = None if claims_all else self._spec_of(definition)
        if job is not None and job.spec == spec:
            self._record_setters(job, compared, by_operator=by_operator)
            return AppliedJob(tenant, name, JobChange.UNCHANGED, job.revision)
        if job is None:
            updated = self._create(definition, command.actor)
            change = JobChange.CREATED
        else:
            if command.reason != BY_CODE:
                # Note the edited fields, so that an older definition from code does not overwrite them.
                self._callbacks.on_edited(job, spec)
            updated = self._change(self._review.before_change(job), spec, command.actor)
            change = JobChange.CHANGED
        updated = self._review.after_change(updated, job, from_code=command.reason == BY_CODE)
        updated = self._record_setters(updated, compared, by_operator=by_operator)
        self._keep_revision(updated, command.actor, command.reason, cause=change.name.lower(), identity=identity)
        self._callbacks.on_job_changed(updated, job, is_edit=definition.is_edit)
        return AppliedJob(tenant, name, change, updated.revision)

    def _record_setters(self, job: Job, before: JobSpec | None, *, by_operator: bool) -> Job:
        """Store who has set the caps that differ from ``before``, and return the job."""
        if self._context.has(Feature.KEPT_CAPS):
            job = replace(job, cap_setters=kept_caps.record(job.cap_setters, before, job.spec, by_operator=by_operator))
            self.table[job.tenant, job.name] = job
        return job

    def _create(self, definition: JobDefinition, actor: str) -> Job:
        wall_ms = self._context.stamp.wall_ms
        job = Job(
            tenant=definition.tenant,
            name=definition.name,
            revision=1,
            spec=definition.spec,
            created_wall_ms=wall_ms,
            created_ms=self._context.now_ms if self._context.has(Feature.RETRIED_TOTALS) else 0,
            changed_wall_ms=wall_ms,
            changed_by=actor,
            settled_ms=self._settled_ms(definition.spec, job=None),
            next_due_ms=_first_due_ms(definition.spec),
            flag_since_ms=wall_ms if _is_flagged(definition.spec) else 0,
        )
        if job.spec.is_expected:
            job = _start_expecting(job)
        self._order.add((job.tenant, job.name))
        self._rows.add(job.tenant, 1)
        self.turns.count_job((job.tenant, job.spec.budget), 1)
        self.put(job)
        return job

    def _settled_ms(self, spec: JobSpec, job: Job | None) -> int:
        """Return the initial ``settled_ms`` for a new schedule. Only times after this wall time become due.

        The result is never negative, even if the leader's clock shows a time before 1970.
        """
        wall_ms = self._context.stamp.wall_ms
        at_ms = spec.schedule.at_ms
        is_one_shot = at_ms > 0
        has_just_passed = is_one_shot and at_ms <= wall_ms <= at_ms + spec.catch_up_window_ms
        was_disabled = job is not None and job.spec.is_disabled and job.spec.schedule.at_ms == at_ms
        may_run = has_just_passed and not spec.is_disabled and not was_disabled
        if may_run and self._context.has(Feature.JOB_POLICIES) and not self._was_due_at(job, at_ms):
            return at_ms - 1  # so that the one-shot time is still due
        # Never move back, even if the clock has, or a settled time could become due again.
        settled_before_ms = 0 if job is None else job.settled_ms
        return max(settled_before_ms, wall_ms)

    def _was_due_at(self, job: Job | None, at_ms: int) -> bool:
        """Return whether the job has already been due at ``at_ms`` under a one-shot schedule.

        This searches the job's revisions instead of its occurrences, because the occurrence may have expired from the
        history.
        """
        if job is None or job.settled_ms < at_ms:
            return False
        return any(each.spec.schedule.at_ms == at_ms for each in self.revisions[(job.tenant, job.name)])

    def _change(self, job: Job, spec: JobSpec, actor: str) -> Job:
        """Store a new revision of the job. A changed schedule starts now; an unchanged schedule keeps its due times."""
        wall_ms = self._context.stamp.wall_ms
        rescheduled = not spec.has_due_times_of(job.spec)
        # A job is flagged while it is in shadow mode or a canary rollout. A change within that period keeps its start.
        flag_since_ms = job.flag_since_ms or wall_ms
        updated = replace(
            job,
            revision=job.revision + 1,
            spec=spec,
            changed_wall_ms=wall_ms,
            changed_by=actor,
            flag_since_ms=flag_since_ms if _is_flagged(spec) else 0,
        )
        if rescheduled:
            updated = replace(updated, settled_ms=self._settled_ms(spec, job), next_due_ms=_first_due_ms(spec))
        was_already_expected = job.spec.is_expected and not rescheduled
        if spec.is_expected and not was_already_expected:
            updated = _start_expecting(updated)
        self.turns.count_job((job.tenant, spec.budget), 1)
        self.turns.count_job((job.tenant, job.spec.budget), -1)
        self.put(updated)
        return updated

    def find_rollback_target(self, command: RollbackJob) -> JobRevision | Rejected:
        kept = self.revisions.get((command.tenant, command.name))
        if kept is None:
            return job_not_found(command.name)
        if command.to_revision:
            target = next((each for each in kept if each.revision == command.to_revision), None)
        else:
            # The default is the revision before the current one, which is the last.
            target = kept[-2] if len(kept) > 1 else None
        return target or _revision_gone(command, kept)

    def rollback(self, command: RollbackJob) -> JobRolledBack | Rejected:
        target = self.find_rollback_target(command)
        if isinstance(target, Rejected):
            return target
        job = self.table[(command.tenant, command.name)]
        refusal = self._reject_if_behind(job, target.spec)
        if refusal is not None:
            return refusal

        # As in ``_apply``, note the edit for definitions from code, and let the review track what needs approval.
        self._callbacks.on_edited(job, target.spec)
        marked = self._review.before_rollback(job, target.revision)
        changed = self._change(marked, target.spec, command.actor)
        updated = self._review.after_change(changed, job, from_code=False)
        updated = self._record_setters(updated, job.spec, by_operator=True)
        revision = self._keep_revision(updated, command.actor, command.reason, cause="rolled_back", restored=target)
        self._callbacks.on_job_changed(updated, job, is_edit=False)
        return JobRolledBack(from_revision=job.revision, job_revision=updated.revision, revision=revision)

    def find_deletable(self, command: DeleteJob) -> Job | Rejected:
        """Like ``check_delete``, but also reject the command while the job has unsettled due times."""
        job = self.check_delete(command, self._context.by)
        if isinstance(job, Rejected):
            return job
        if refusal := self._reject_if_behind(job, None):
            return refusal
        return job

    def check_delete(self, command: DeleteJob, by: Author | None) -> Job | Rejected:
        """Return the job if the caller ``by`` may delete it, or else the rejection."""
        job = self.table.get((command.tenant, command.name))
        if job is None:
            return job_not_found(command.name)
        if protection.is_agent(by) and self._review.is_reviewed(job):
            message = f"changes of job {job.name} need an approval, so only an operator can delete it"
            return reject(Reason.APPROVAL_PROTECTED, message, job=job.name)
        if refusal := protection.check_action(job.name, job.spec, "delete it", by):
            return refusal
        return job

    def delete(self, job: Job) -> None:
        """Remove the job and its revisions. The caller must have ended its occurrences, whose history stays."""
        key = (job.tenant, job.name)
        self._forget_due(key, job)
        self._order.remove(key)
        self.expected.pop(key, None)
        if job.is_over:
            self._over.remove((job.changed_wall_ms, *key))
            self._rows.add_evictable(job.tenant, -job.is_evictable)
        self._rows.add(job.tenant, -1)
        self.turns.count_job((job.tenant, job.spec.budget), -1)
        self._bytes.add(job.tenant, -sum(size_of(each.spec) for each in self.revisions.pop(key)))
        del self.table[key]

    def set_tzdata(self, command: SetTzdata) -> Done:
        if command.version != self.tzdata:
            self.tzdata = command.version
            # New time zone rules can move due times, so the leader must compute them again.
            covers_all_kinds = self._context.has(Feature.ZONE_UPDATES)
            for job in list(self.table.values()):
                if job.spec.schedule.kind is ScheduleKind.CRON or (covers_all_kinds and job.follows_zone):
                    self.put(replace(job, next_due_ms=_first_due_ms(job.spec)))
        return Done(revision=self._context.revision)

    # ---- due times -----------------------------------------------------------------------------------------------

    def settle(self, settlement: Settlement) -> Job | None:
        """Mark the job's due times as processed by advancing ``settled_ms``, and return the job.

        Return None if the job has changed since the leader computed the settlement.
        """
        job = self.table.get((settlement.tenant, settlement.name))
        if job is None or (job.revision, job.settled_ms) != (settlement.revision, settlement.settled_ms):
            return None
        settled = replace(job, settled_ms=settlement.through_ms, next_due_ms=settlement.next_due_ms)
        self.put(settled)
        return settled

    def to_settle(self, wall_ms: int, limit: int) -> list[Job]:
        """Return the jobs whose due times the leader must process, alternating between tenants.

        Within a tenant, jobs without a computed next due time come first, followed by the most overdue jobs.
        """

        def behind(tenant: str) -> Iterator[Job]:
            for due_ms, name in self._due_of[tenant]:
                if due_ms > wall_ms:
                    return
                yield self.table[(tenant, name)]

        # The tenant with the most overdue job goes first.
        earliest = sorted((next(iter(due)), tenant) for tenant, due in self._due_of.items())
        tenants = [tenant for (due_ms, _), tenant in earliest if due_ms <= wall_ms]
        return list(islice(round_robin(map(behind, tenants)), limit))

    def settled_ahead(self, wall_ms: int) -> Iterator[Job]:
        """Yield the jobs that a wrong clock has settled into the future. With right clocks, this reads no job."""
        if self._settled_max_ms > wall_ms + AHEAD_MS:
            yield from (job for job in self.table.values() if job.is_settled_ahead(wall_ms))

    def next_due_ms(self) -> int | None:
        return next((due_ms for due_ms, _, _ in self._due), None)

    def _reject_if_behind(self, job: Job, spec: JobSpec | None) -> Rejected | None:
        """Reject a schedule change or a deletion while the leader has not processed all of the job's past due times.

        ``spec`` is None for a deletion. The check also applies to a paused, drained or killed job, because its
        skipped due times are recorded, and some may predate the switch.
        """
        wall_ms = self._context.stamp.wall_ms
        if job.next_due_ms == NOT_COMPUTED:
            is_behind = job.settled_ms < wall_ms  # Any time that is not settled may be a due time.
        else:
            is_due_again = job.next_due_ms > 0
            is_behind = is_due_again and job.next_due_ms <= wall_ms
        if not is_behind or (spec is not None and spec.has_due_times_of(job.spec)):
            return None
        return reject(
            Reason.JOB_BEHIND,
            f"job {job.name}: due times of its present schedule are not dealt with yet",
            job=job.name,
            settled_ms=job.settled_ms,
            retry_delay_ms=BEHIND_RETRY_DELAY_MS,
        )

    # ---- reads ---------------------------------------------------------------------------------------------------

    def page(self, tenant: str, prefix: str, after: str, limit: int) -> list[Job]:
        return [self.table[key] for key in islice(self._order.after(tenant, prefix, after), limit)]

    # ---- the table -----------------------------------------------------------------------------------------------

    def put(self, job: Job) -> None:
        """Store the job and update the indexes. For a new job, the caller must first add its key to ``_order``."""
        key = (job.tenant, job.name)
        self._settled_max_ms = max(self._settled_max_ms, job.settled_ms)
        before = self.table.get(key)
        if before is None or before.next_due_ms != job.next_due_ms:
            if before is not None:
                self._forget_due(key, before)
            # ``_due`` lists only computed times. ``_due_of`` also lists NOT_COMPUTED, which is negative.
            if job.next_due_ms > 0:
                self._due.add((job.next_due_ms, *key))
            if job.next_due_ms:
                if job.tenant not in self._due_of:
                    self._due_of[job.tenant] = Sorted()
                self._due_of[job.tenant].add((job.next_due_ms, job.name))

        if before is not None and before.is_over:
            self._over.remove((before.changed_wall_ms, *key))
            self._rows.add_evictable(job.tenant, -before.is_evictable)
        if job.is_over:
            self._over.add((job.changed_wall_ms, *key))
            self._rows.add_evictable(job.tenant, job.is_evictable)
        if job.spec.is_expected:
            self.expected[key] = None
        else:
            self.expected.pop(key, None)
        self.table[key] = job

    def record_start(self, key: Key, ready_ms: int, token: int) -> None:
        job = self.table[key]
        start = (self._context.now_ms, token)
        if job.spec.budget and self._context.has(Feature.BUDGET_TURNS):
            self.turns.record_start((job.tenant, job.spec.budget), job.queue_time(ready_ms), start)
        if self._context.has(Feature.JOB_ROTATION):
            self.table[key] = replace(job, last_start=start)

    def count(self, key: Key, outcome: str, count: int) -> None:
        """Add ``count`` to the job's counter for an outcome. Withdrawing an outcome passes a negative count."""
        job = self.table.get(key)
        if job is not None:
            total: int = getattr(job, outcome)
            job = replace(job, **{outcome: max(0, total + count)})
            if outcome == "succeeded" and count > 0 and self._context.has(Feature.JOB_POLICIES):
                job = replace(job, last_success_ms=self._context.stamp.wall_ms)
            self.table[key] = job

    def mark_met(self, key: Key, due_ms: int) -> None:
        """Record that this due time and all earlier ones can no longer make the job late."""
        job = self.table.get(key)
        if job is not None and job.spec.is_expected and due_ms > job.met_ms:
            self.table[key] = replace(job, met_ms=due_ms)

    def _forget_due(self, key: Key, job: Job) -> None:
        """Remove the job from the indexes of due times. A time that is NOT_COMPUTED is only in ``_due_of``."""
        if job.next_due_ms > 0:
            self._due.remove((job.next_due_ms, *key))
        if job.next_due_ms:
            self._due_of[job.tenant].remove((job.next_due_ms, job.name))
            if not self._due_of[job.tenant]:
                del self._due_of[job.tenant]

    def _keep_revision(
        self, job: Job, actor: str, reason: str, *, cause: str, restored: JobRevision | None = None, identity: str = ""
    ) -> int:
        """Store and announce the job's new revision. Return the revision of the event."""
        key = (job.tenant, job.name)
        # Only a definition from code passes an ``identity``. Any other change has the request's caller as its author.
        if not self._context.has(Feature.AUTHORS):
            identity = ""
        elif not identity:
            identity = self._context.caller_identity
        chose_old_deadline = job.spec.has_old_deadline and self._context.has(Feature.CATCH_UP_DEADLINES)
        chose_old_window = job.spec.has_old_window and self._context.has(Feature.TRUE_TIMES)
        revision = JobRevision(
            tenant=job.tenant,
            name=job.name,
            revision=job.revision,
            spec=job.spec,
            wall_ms=job.changed_wall_ms,
            actor=actor,
            reason=reason,
            rolled_back_to=restored.revision if restored else 0,
            chose_old_deadline=restored.chose_old_deadline if restored else chose_old_deadline,
            chose_old_window=restored.chose_old_window if restored else chose_old_window,
            identity=identity,
            notify_trusted=bool(job.trusted_notify) and job.trusted_notify == notify_of(job.spec),
        )
        self._store_revision(job, revision)
        return self._context.emit(
            Kind.JOB_APPLIED,
            *key,
            sequence=job.revision,
            cause=cause,
            actor=actor,
            reason=reason,
            identity=revision.identity,
        )

    def _store_revision(self, job: Job, revision: JobRevision) -> None:
        """Append a revision, and evict the oldest ones beyond ``job_revisions_max``."""
        key = (job.tenant, job.name)
        earlier = self.revisions.get(key, ())
        surplus = max(0, len(earlier) + 1 - self._context.limits.job_revisions_max)
        # Further changes must not hide the last approved revision, or the first change after it, from an approver.
        pinned = (job.approved_revision, job.approved_revision + 1) if job.approved_revision else ()
        evictable = [each for each in earlier if each.revision not in pinned]
        size = size_of(job.spec)
        if earlier and self._only_disables(earlier[-1].spec, job.spec) and not self._bytes.fits(job.tenant, size):
            while surplus < len(evictable) and sum(size_of(each.spec) for each in evictable[:surplus]) < size:
                surplus += 1
        evicted = {each.revision: size_of(each.spec) for each in evictable[:surplus]}
        self._bytes.add(job.tenant, size - sum(evicted.values()))
        kept = [each for each in earlier if each.revision not in evicted]
        self.revisions[key] = (*kept, revision)

    def _only_disables(self, before: JobSpec, after: JobSpec) -> bool:
        """Return whether a change disables a job, and at most gives it today's defaults besides."""
        if not after.is_disabled or not self._context.has(Feature.FREE_DISABLING):
            return False
        enabled = replace(after, enabled=None)
        if self._context.has(Feature.TRUE_TIMES):
            retry = replace(enabled.retry, max_ms=before.retry.max_ms)
            enabled = replace(enabled, retry=retry, catch_up_window_ms=before.catch_up_window_ms)
        return before in (enabled, enabled.with_old_deadline())

    def _check_capacity(
        self,
        definitions: Sequence[JobDefinition],
        used_rows: Usage,
        used_bytes: Usage,
        evict: Callable[[Job], None],
        free_bytes: Callable[[str, int], None],
    ) -> Rejected | None:
        """Return a rejection if the definitions do not fit, even after deleting jobs that will not be due again.

        Each new revision is counted at its full size, although storing it may drop an old revision. The callback
        ``evict`` must delete the given job if it is idle, and update the usage counters for jobs and for bytes.
        """
        rows: dict[str, int] = {}
        sizes: dict[str, int] = {}
        for definition in definitions:
            tenant = definition.tenant
            job = self.table.get((tenant, definition.name))
            if job is None or not (job.spec == definition.spec or self._only_disables(job.spec, definition.spec)):
                new_rows = 1 if job is None else 0
                rows[tenant] = rows.get(tenant, 0) + new_rows
                sizes[tenant] = sizes.get(tenant, 0) + size_of(definition.spec)

        # A job that the command itself defines must not be evicted.
        named = [(definition.tenant, definition.name) for definition in definitions]
        refusal = used_rows.refusal_of(rows)
        if refusal is not None:
            fits_after_eviction = self._evict_for(rows, named, used_rows, evict)
            if not fits_after_eviction:
                return refusal
        drops_results = Feature.DEFINITIONS_EVICT <= self._context.level < Feature.HISTORY_GIVES_WAY
        if drops_results and used_bytes.refusal_of(sizes) is not None:
            emptied = used_bytes.copy()
            for tenant, size in self._bytes.evictable.items():
                emptied.add(tenant, -size)
            if emptied.refusal_of(sizes) is not None:  # Dropping results would be in vain.
                return used_bytes.refusal_of(sizes)
            # Each tenant's growth counts while the next one frees its bytes, because all must fit together.
            for tenant, size in sizes.items():
                free_bytes(tenant, size)
                used_bytes.add(tenant, size)
            for tenant, size in sizes.items():
                used_bytes.add(tenant, -size)
        return used_bytes.refusal_of(sizes)

    def _evict_for(
        self, rows: Mapping[str, int], spared: Sequence[Key], used: Usage, evict: Callable[[Job], None]
    ) -> bool:
        """Delete finished jobs (``Job.is_over``), oldest first, to free capacity for new jobs.

        ``rows`` is the number of new jobs per tenant. Return whether they all fit.
        """
        for _, tenant, name in list(self._over):
            job = self.table[(tenant, name)]
            if (tenant, name) in spared or job.spec.protected:
                continue
            # Only a tenant that needs the capacity, or the one with the most jobs, loses a job.
            if tenant in rows or tenant == used.largest_user():
                evict(job)
                if used.refusal_of(rows) is None:
                    return True
        return False


def revision_mismatch(job: Job, expected: int) -> Rejected:
    found = f"revision {expected} was expected, it has revision {job.revision}"
    return _mismatch(job.name, expected, job.revision, found)


def _mismatch(name: str, expected: int, found: int, why: str) -> Rejected:
    return reject(Reason.JOB_REVISION_MISMATCH, f"job {name}: {why}", job=name, expected=expected, revision=found)


def _revision_gone(command: RollbackJob, kept: tuple[JobRevision, ...]) -> Rejected:
    what = f"revision {command.to_revision}" if command.to_revision else "the revision before the present one"
    revisions = ", ".join(str(each.revision) for each in kept)
    return reject(
        Reason.JOB_REVISION_GONE,
        f"job {command.name}: {what} is not kept; these are: {revisions}",
        job=command.name,
        kept=revisions,
    )


def _first_due_ms(spec: JobSpec) -> int:
    """Return ``next_due_ms`` for a schedule that the leader has not seen. It never sees that of a disabled job."""
    return 0 if spec.is_disabled else NOT_COMPUTED


def _start_expecting(job: Job) -> Job:
    """Exempt the job's past due times from a newly added success deadline, so that they are not reported as late."""
    return replace(job, met_ms=max(job.met_ms, job.settled_ms))


def _is_flagged(spec: JobSpec) -> bool:
    """Return whether the job is in shadow mode or a canary rollout, whose start ``flag_since_ms`` records."""
    return spec.mode is Mode.SHADOW or spec.canary is not None


def size_of(spec: JobSpec) -> int:
    """Return the number of bytes that a revision counts against ``job_bytes_max``.

    The encoded size is not used, because it differs between releases.
    """
    texts = [spec.owner, spec.runbook_url, spec.description, spec.schedule.cron, spec.schedule.zone, *spec.hooks]
    texts += [spec.budget, spec.approval.notify if spec.approval else ""]
    texts += [text for pair in spec.labels for text in pair]
    texts += [text for key, values in spec.selector for text in (key, *values)]
    return REVISION_OVERHEAD_BYTES + sum(map(len, texts)) + len(spec.payload)
