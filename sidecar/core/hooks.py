"""Webhooks: the notification targets of jobs, and the outbox of undelivered notifications.

A notification reports that a job failed, was missed, is late, is held (held_jobs.py), has recovered, or needs approval,
or that a budget is running out (budget_alerts.py).

Rules
  * A job can name a target for each kind of event. A target is a webhook URL or another job of the same tenant. If the
    job names none, the tenant's default applies, and then the fleet's.
  * A notification is queued in the same apply as its event. The leader delivers it (duties/hooks.py) and reports the
    outcome of each attempt. Delivery is at-least-once: a leader change loses nothing, but may repeat a notification
    with the same id.
  * Delivery is retried for a day. Undelivered notifications stay visible for a week.
  * Each tenant has its own quota in the outbox. A tenant at its quota loses its oldest notification to a new one.
  * A run that a notification started never triggers another job, and a job never notifies itself. Notifications
    therefore cannot form a loop.

Older feature levels
  * Below level 3, all tenants share one outbox. When it is full, the tenant with the most loses its oldest one.
"""

from __future__ import annotations

from collections import Counter
from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.commands import HookTried, SetHooks, TellLate
from sidecar.core.context import Context
from sidecar.core.jobs import Job, Jobs
from sidecar.core.levels import Since
from sidecar.core.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.ordering import Key
from sidecar.core.part import Handlers, Part
from sidecar.core.results import Done
from sidecar.core.snapshot import Saved, Table, Value
from sidecar.core.specification import HookTargets
from sidecar.core.tenants import NOTIFICATIONS_KIND, Tenants
from sidecar.core.waits import Question

NOTIFICATIONS_MAX = 1_000  # per tenant
RETRY_FOR_MS, KEPT_MS = 86_400_000, 7 * 86_400_000
BACKOFF_MIN_MS, BACKOFF_MAX_MS = 5_000, 3_600_000
TEXT_MAX = 1_024
# A run that a notification triggers records this name as its actor.
BY_HOOK = "tenure-hook"

FAILED, MISSED, LATE, RECOVERED = "failed", "missed", "late", "recovered"
NEEDS_APPROVAL = "needs_approval"
HELD = "held"
BUDGET_WARNING, BUDGET_EXHAUSTED, BUDGET_RECOVERED = "budget_warning", "budget_exhausted", "budget_recovered"
_EVENT_OF_STATE = {
    OccurrenceState.FAILED: FAILED,
    OccurrenceState.UNKNOWN: FAILED,
    OccurrenceState.MISSED: MISSED,
}


class Scope(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The default notification targets for a tenant's jobs. Tenant "" holds the defaults of the fleet."""

    tenant: str
    hooks: HookTargets
    actor: str
    reason: str
    wall_ms: int


class Trouble(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A job that failed, was missed or was late, and has not succeeded since.

    Such a row exists only if the job has a notification target.
    """

    tenant: str
    job: str
    since_ms: int  # wall time
    late_ms: int = 0  # the success deadline (wall time) that the last "late" notification was about


class Told(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A notification for one target. ``created_ms`` and ``next_ms`` are cluster times, the others are wall times.

    HELD means that Tenure keeps the job from running. ``reason`` has the cause, and RECOVERED ends it.

    The BUDGET kinds are about one cap, which ``tenant``, ``budget``, ``unit`` and ``window`` identify. ``tenant`` is
    empty for a fleet budget, and ``job`` is always empty. The window lasts from ``since_ms`` to ``due_ms``, and
    ``reason`` states the amounts. BUDGET_RECOVERED ends a warning or an exhaustion, and goes to the same target.
    """

    number: int
    target: str
    what: str
    tenant: str
    job: str
    owner: str
    runbook_url: str
    wall_ms: int
    since_ms: int
    due_ms: int  # for "late", the time by which the job should have succeeded
    sequence: int = 0
    count: int = 1
    attempt: int = 0
    reason: str = ""
    error: str = ""
    created_ms: int = 0
    next_ms: int = 0  # the time of the next delivery attempt; -1 once delivery is abandoned
    tries: int = 0
    trouble: str = ""  # the error of the last delivery attempt
    approval: str = ""
    link: str = ""  # always empty in the state; the leader fills in the approval link when it sends the notification
    # Like ``link``, this is filled in only for sending: a JSON object with the facts for the approver.
    facts: Annotated[bytes, Since(3)] = b""
    budget: Annotated[str, Since(3)] = ""
    unit: Annotated[str, Since(3)] = ""  # "usd_micros" or "tokens"
    window: Annotated[str, Since(3)] = ""  # "hour", "day" or "month"
    spent: Annotated[int, Since(3)] = 0
    cap: Annotated[int, Since(3)] = 0  # includes a temporary raise


SCOPES = Table(20, list[Scope], since=2)
TROUBLES = Table(21, list[Trouble], since=2)
NOTIFICATIONS = Table(22, list[Told], since=2)
LAST = Value(13, int, 0, since=2)


class Hooks(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs, self._tenants = context.part(Jobs), context.part(Tenants)
        self.scopes = {row.tenant: row for row in context.stored.rows(SCOPES)}
        self.troubles = {(row.tenant, row.job): row for row in context.stored.rows(TROUBLES)}
        self.notifications = {row.number: row for row in context.stored.rows(NOTIFICATIONS)}
        self._last = context.stored.value(LAST)
        # Derived: the same rows by tenant, oldest first.
        self.outboxes: dict[str, dict[int, Told]] = {}
        for row in self.notifications.values():
            self.outboxes.setdefault(row.tenant, {})[row.number] = row

    def handlers(self) -> Handlers:
        return {SetHooks: self.set, TellLate: self.notify_late, HookTried: self.record_attempt}

    def collect_state(self) -> Saved:
        return {
            SCOPES: list(self.scopes.values()),
            TROUBLES: list(self.troubles.values()),
            NOTIFICATIONS: list(self.notifications.values()),
            LAST: self._last,
        }

    def of(self, job: Job) -> HookTargets:
        """Return a job's notification targets, falling back to the defaults of its tenant and then of the fleet."""
        found = job.spec.hooks
        for tenant in (job.tenant, ""):
            scope = self.scopes.get(tenant)
            if scope is not None:
                found = HookTargets(*(own or wider for own, wider in zip(found, scope.hooks, strict=True)))
        return found

    def notified_late_ms(self, job: Job) -> int | None:
        trouble = self.troubles.get((job.tenant, job.name))
        return (trouble.late_ms if trouble is not None else 0) if any(self.of(job)) else None

    @property
    def _has_tenant_quotas(self) -> bool:
        return self._context.level >= 3

    def quota(self, tenant: str) -> int:
        """Return the most notifications that a tenant can have. The newest one is always kept."""
        share = self._tenants.share(tenant, NOTIFICATIONS_KIND) if self._has_tenant_quotas else None
        return NOTIFICATIONS_MAX if share is None else max(1, min(share, NOTIFICATIONS_MAX))

    # ---- commands ------------------------------------------------------------------------------------------------

    def set(self, command: SetHooks) -> Done:
        self.scopes.pop(command.tenant, None)
        if any(command.hooks):
            self.scopes[command.tenant] = Scope(
                tenant=command.tenant,
                hooks=command.hooks,
                actor=command.actor,
                reason=command.reason,
                wall_ms=self._context.stamp.wall_ms,
            )
        return self._done_result()

    def notify_late(self, command: TellLate) -> Done:
        """Queue a "late" notification, once per missed deadline, unless the job has succeeded in the meantime."""
        key = (command.tenant, command.name)
        job, trouble = self._jobs.table.get(key), self.troubles.get(key)
        known_ms = trouble.late_ms if trouble is not None else 0
        if job is not None and job.met_ms == command.met_ms and command.by_ms > known_ms:
            self._notify(job, LATE, command.by_ms)
            if key in self.troubles:
                self.troubles[key] = replace(self.troubles[key], late_ms=command.by_ms)
        return self._done_result()

    def record_attempt(self, command: HookTried) -> Done:
        row = self.notifications.get(command.number)
        if row is None or row.tries != command.tries:
            return self._done_result()
        if not command.trouble:
            self._remove(row)
            return self._done_result()
        now_ms = self._context.now_ms
        next_ms = now_ms + min(BACKOFF_MAX_MS, BACKOFF_MIN_MS << min(row.tries, 20))
        over = next_ms > row.created_ms + RETRY_FOR_MS
        self._put(replace(row, tries=row.tries + 1, trouble=command.trouble, next_ms=-1 if over else next_ms))
        return self._done_result()

    def _done_result(self) -> Done:
        return Done(revision=self._context.revision)

    # ---- events of jobs ------------------------------------------------------------------------------------------

    def on_occurrence_ended(self, row: Occurrence) -> None:
        key = (row.tenant, row.job)
        job, what = self._jobs.table.get(key), _EVENT_OF_STATE.get(row.state)
        if row.state is OccurrenceState.SUCCEEDED and key in self.troubles:
            what = RECOVERED
        if job is not None and what is not None:
            self._notify(job, what, row.due_ms, row)

    def on_held(self, job: Job, reason: str, row: Occurrence | None) -> None:
        self._notify(job, HELD, self._context.stamp.wall_ms if row is None else row.due_ms, row, reason)

    def _notify(self, job: Job, what: str, due_ms: int, row: Occurrence | None = None, reason: str = "") -> None:
        key, hooks = (job.tenant, job.name), self.of(job)
        if not any(hooks):
            return
        wall_ms = self._context.stamp.wall_ms
        trouble = self.troubles.get(key) or Trouble(tenant=job.tenant, job=job.name, since_ms=wall_ms)
        if what == RECOVERED:
            del self.troubles[key]
        else:
            self.troubles[key] = trouble
        target = {FAILED: hooks.on_failure, RECOVERED: hooks.on_recovery}.get(what, hooks.on_missed)
        self._queue(job, target, what, due_ms, trouble.since_ms, row, reason=reason)

    def on_approval_requested(self, job: Job, row: Occurrence, question: Question, target: str) -> None:
        row = replace(row, reason=question.text)
        self._queue(job, target, NEEDS_APPROVAL, row.due_ms, question.wall_ms, row, question.approval)

    def _queue(
        self,
        job: Job,
        target: str,
        what: str,
        due_ms: int,
        since_ms: int,
        row: Occurrence | None,
        approval: str = "",
        reason: str = "",
    ) -> None:
        if not target or (is_job(target) and (target == job.name or (row is not None and _is_by_hook(row)))):
            return
        self._evict_if_full(job.tenant)
        self._last += 1
        now_ms = self._context.now_ms
        notification = Told(
            number=self._last,
            target=target,
            what=what,
            tenant=job.tenant,
            job=job.name,
            owner=job.spec.owner,
            runbook_url=job.spec.runbook_url,
            wall_ms=self._context.stamp.wall_ms,
            since_ms=since_ms,
            due_ms=due_ms,
            created_ms=now_ms,
            next_ms=now_ms,
            approval=approval,
        )
        if row is not None:
            facts = {"sequence": row.sequence, "count": row.count, "attempt": row.attempt}
            notification = replace(notification, **facts, reason=row.reason[:TEXT_MAX], error=row.error[:TEXT_MAX])
        if reason:
            notification = replace(notification, reason=reason[:TEXT_MAX])
        if self._is_barred(job, target):
            trouble = f"job {target} is protected, so only protected jobs and default webhooks can notify it"
            notification = replace(notification, next_ms=-1, trouble=trouble)
        self._put(notification)

    def add(self, notification: Told) -> None:
        """Queue a notification that is not about a job, under the next number."""
        self._evict_if_full(notification.tenant)
        self._last += 1
        now_ms = self._context.now_ms
        self._put(replace(notification, number=self._last, created_ms=now_ms, next_ms=now_ms))

    def _is_barred(self, job: Job, target: str) -> bool:
        """Return whether the target is a protected job that an agent may have chosen (protection.py)."""
        receiver = self._jobs.table.get((job.tenant, target))
        if receiver is None or not receiver.spec.protected or job.spec.protected:
            return False
        own = (*job.spec.hooks, *(policy.notify for policy in (job.spec.approval, job.unapproved) if policy))
        own += (job.trusted_notify,)
        scopes = (self.scopes.get(tenant) for tenant in (job.tenant, ""))
        return target in own and not any(target in scope.hooks for scope in scopes if scope is not None)

    def job_gone(self, key: Key) -> None:
        self.troubles.pop(key, None)

    # ---- eviction and cleanup ------------------------------------------------------------------------------------

    def _put(self, row: Told) -> None:
        self.notifications[row.number] = self.outboxes.setdefault(row.tenant, {})[row.number] = row

    def _remove(self, row: Told) -> None:
        del self.notifications[row.number], self.outboxes[row.tenant][row.number]
        if not self.outboxes[row.tenant]:
            del self.outboxes[row.tenant]

    def _evict_if_full(self, tenant: str) -> None:
        if self._has_tenant_quotas:
            # One for one, so that a lowered quota deletes no backlog.
            if len(self.outboxes.get(tenant, ())) >= self.quota(tenant):
                self._remove(next(iter(self.outboxes[tenant].values())))
        elif len(self.notifications) >= NOTIFICATIONS_MAX:
            ((largest, _),) = Counter(row.tenant for row in self.notifications.values()).most_common(1)
            self._remove(next(iter(self.outboxes[largest].values())))

    def remove_expired(self, *, is_tick: bool) -> None:
        """Remove the notifications whose retention has passed. The table is ordered by creation time."""
        while self.notifications:
            first = next(iter(self.notifications.values()))
            if first.created_ms + KEPT_MS > self._context.now_ms:
                return
            self._remove(first)


def is_job(target: str) -> bool:
    """Return whether a target is a job name and not a webhook URL."""
    return "://" not in target


def _is_by_hook(row: Occurrence) -> bool:
    """Return whether a notification triggered the occurrence. A caller that types that name also has an identity."""
    return bool(row.steps) and row.steps[0].actor == BY_HOOK and not row.steps[0].identity
