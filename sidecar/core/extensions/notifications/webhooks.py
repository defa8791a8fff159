"""Webhooks: the notification targets of jobs, and the outbox of undelivered notifications.

A notification reports that a job failed, was missed, is late, is blocked (blocked_jobs.py), has recovered, or needs
approval, that a budget is running out (budget_alerts.py), that an election has a problem (election_alerts.py), or that
a certificate expires (certificate_alerts.py). voter_alerts.py adds unavailable voters, and key_alerts.py keys in doubt.

Rules
  * A job can name a target for each kind of event. A target is a webhook URL or another job of the same tenant. If the
    job names none, the tenant's default applies, and then the fleet's.
  * A notification is queued in the same apply as its event. The leader delivers it (duties/notifier.py) and reports the
    outcome of each attempt. Delivery is at-least-once: a leader change loses nothing, but may repeat a notification
    with the same id.
  * Delivery is retried for a day. Undelivered notifications stay visible for a week.
  * A notification is also abandoned if its receiver is gone, or if a later one has overtaken it (duties/outbox.py).
  * A job's repeated failure is counted in its pending notification to a chat or pager, so an outage does not fill the
    outbox. Pagers also get the end of each alert (alerts.py).
  * A job has recovered once none of its occurrences is held, and a success has followed every other problem. In pagers,
    its holds have their own alert, so that a failure still pages. That alert ends with the last hold.
  * The alerts about failures also end once an operator has given up all failed work. That is no recovery.
  * Each tenant has its own quota in the outbox. A tenant at its quota loses its oldest notification to a new one. The
    end of an alert in PagerDuty goes later, because nothing else resolves that alert. Such losses are counted.
  * A run that a notification started never triggers another job, and a job never notifies itself. Notifications
    therefore cannot form a loop.

Terms
  * ``troubles`` has the *incident* of each job that has had a problem and has not recovered. A notification's
    ``trouble`` is the error of its last delivery.
  * A notification's ``what`` is its kind. ``tries`` counts its failed deliveries, and ``times`` the events that it
    stands for. With ``takes_repeats``, later events of the same kind are counted in it.
  * ``scopes`` has the default targets of each tenant. Tenant "" is the fleet.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.tenants import NOTIFICATIONS_KIND, Tenants
from sidecar.core.extensions.notifications.alerts import Alerts
from sidecar.core.extensions.notifications.commands import RecordDelivery, RecordMessage, ReportLate, SetWebhooks
from sidecar.core.extensions.notifications.notifications import (
    BUDGET_RECOVERED,
    FAILED,
    HELD,
    LATE,
    MISSED,
    NEEDS_APPROVAL,
    NEEDS_REVIEW,
    RECOVERED,
    Notification,
)
from sidecar.core.extensions.notifications.receivers import PAGERS, Receiver, receiver_of
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.long_histories import ORDINARY_ROWS
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.specification import WebhookTargets
from sidecar.core.jobs.waits import ApprovalRequest
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key, unindex
from sidecar.core.kernel.part import Handlers
from sidecar.core.kernel.results import Done
from sidecar.core.kernel.snapshot import Saved, Table, Value

NOTIFICATIONS_MAX = 1_000  # per tenant. With LARGE_OUTBOXES, a higher limit of jobs replaces it.
DROPS_SHOWN_MS = 86_400_000
RETRY_FOR_MS = 86_400_000
KEPT_MS = 7 * 86_400_000
BACKOFF_MIN_MS = 5_000
BACKOFF_MAX_MS = 3_600_000
_DOUBLINGS_MAX = 20  # of the backoff; this only keeps the shifted number small
_ABANDONED = -1  # the ``next_ms`` of a notification that gets no further delivery
TEXT_MAX = 1_024
SPARED_MAX = 100  # the most notifications that one eviction skips
OVERTAKEN = "a later notification was delivered first"
# A run that a notification triggers records this name as its actor.
BY_HOOK = "tenure-hook"

_EVENT_OF_STATE = {
    OccurrenceState.FAILED: FAILED,
    OccurrenceState.UNKNOWN: FAILED,
    OccurrenceState.MISSED: MISSED,
}


class DefaultTargets(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The default notification targets for a tenant's jobs. Tenant "" holds the defaults of the fleet."""

    tenant: str
    hooks: WebhookTargets
    actor: str
    reason: str
    wall_ms: int


class Incident(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A job that has had a problem, and has not recovered since.

    Such a row exists only if the job has a notification target.
    """

    tenant: str
    job: str
    since_ms: int  # wall time
    late_ms: int = 0  # the success deadline (wall time) that the last "late" notification was about
    needs_success: Annotated[bool, Since(Feature.REVIEW_ALERTS)] = True  # False if only holds delay the recovery


class Drops(msgspec.Struct, frozen=True, array_like=True):
    """The pending notifications that a tenant has lost since its last day without a loss."""

    tenant: str
    count: int
    wall_ms: int  # of the latest

    def is_recent(self, wall_ms: int) -> bool:
        return wall_ms < self.wall_ms + DROPS_SHOWN_MS


SCOPES = Table(20, list[DefaultTargets], since=Feature.WEBHOOKS)
TROUBLES = Table(21, list[Incident], since=Feature.WEBHOOKS)
NOTIFICATIONS = Table(22, list[Notification], since=Feature.WEBHOOKS)
OPEN_ALERTS = Table(35, list[Notification], since=Feature.ALERTS)
DROPS = Value[list[Drops]](19, list[Drops], [], since=Feature.LARGE_OUTBOXES)
LAST = Value(13, int, 0, since=Feature.WEBHOOKS)


class Notifications(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._tenants = context.part(Tenants)
        self._occurrences = context.part(Occurrences)
        self.scopes = {row.tenant: row for row in context.stored.rows(SCOPES)}
        self.troubles = {(row.tenant, row.job): row for row in context.stored.rows(TROUBLES)}
        self.notifications: dict[int, Notification] = {}
        self._last = context.stored.value(LAST)
        self.drops = {row.tenant: row for row in context.stored.value(DROPS)}
        # Derived: the numbers of the rows that must be found without a scan, see ``_topics``.
        self._by_topic: dict[tuple[str, str, str], dict[int, None]] = {}
        # Derived: the same rows by tenant, oldest first.
        self.outboxes: dict[str, dict[int, Notification]] = {}
        # Derived: the numbers of each job's rows that take repeats, by target and kind.
        self._repeated: dict[Key, dict[tuple[str, str], int]] = {}
        for row in context.stored.rows(NOTIFICATIONS):
            self._put(row)
        self.alerts = Alerts(context.stored.rows(OPEN_ALERTS))

    def handlers(self) -> Handlers:
        return {
            SetWebhooks: self.set,
            ReportLate: self.notify_late,
            RecordDelivery: self.record_attempt,
            RecordMessage: self.record_message,
        }

    def collect_state(self) -> Saved:
        return {
            SCOPES: list(self.scopes.values()),
            TROUBLES: list(self.troubles.values()),
            NOTIFICATIONS: list(self.notifications.values()),
            OPEN_ALERTS: list(self.alerts.table.values()),
            DROPS: list(self.drops.values()),
            LAST: self._last,
        }

    def of(self, job: Job) -> WebhookTargets:
        """Return a job's notification targets, falling back to the defaults of its tenant and then of the fleet."""
        return self._fill_defaults(job.tenant, job.spec.hooks)

    def defaults_of(self, tenant: str) -> WebhookTargets:
        return self._fill_defaults(tenant, WebhookTargets())

    def _fill_defaults(self, tenant: str, found: WebhookTargets) -> WebhookTargets:
        for owner in (tenant, ""):
            scope = self.scopes.get(owner)
            if scope is not None:
                found = WebhookTargets(*(own or wider for own, wider in zip(found, scope.hooks, strict=True)))
        return found

    def notified_late_ms(self, job: Job) -> int | None:
        """Return the deadline that the job was last reported late for, 0 if there is none, or None without targets."""
        if not any(self.of(job)):
            return None
        trouble = self.troubles.get((job.tenant, job.name))
        return 0 if trouble is None else trouble.late_ms

    @property
    def limit(self) -> int:
        """The most notifications of a tenant without a quota. Every job can have one at the same time."""
        jobs_max = self._context.limits.jobs_max if self._context.has(Feature.LARGE_OUTBOXES) else 0
        return max(NOTIFICATIONS_MAX, jobs_max)

    def list_failed(self) -> list[Notification]:
        """Return the notifications whose last delivery failed, oldest first."""
        return [self.notifications[number] for number in sorted(self._by_topic.get(("", "failed", ""), ()))]

    def quota(self, tenant: str) -> int:
        """Return the most notifications that a tenant can have. The newest one is always kept."""
        if not self._context.has(Feature.TENANT_ISOLATION):
            return NOTIFICATIONS_MAX
        quota = self._tenants.quota(tenant, NOTIFICATIONS_KIND)
        return self.limit if quota is None else max(1, min(quota, self.limit))

    # ---- commands ------------------------------------------------------------------------------------------------

    def set(self, command: SetWebhooks) -> Done:
        self.scopes.pop(command.tenant, None)
        if any(command.hooks):
            self.scopes[command.tenant] = DefaultTargets(
                tenant=command.tenant,
                hooks=command.hooks,
                actor=command.actor,
                reason=command.reason,
                wall_ms=self._context.stamp.wall_ms,
            )
        return self._done_result()

    def notify_late(self, command: ReportLate) -> Done:
        """Queue a "late" notification, once per missed deadline, unless the job has succeeded in the meantime."""
        key = (command.tenant, command.name)
        job = self._jobs.table.get(key)
        trouble = self.troubles.get(key)
        reported_deadline_ms = trouble.late_ms if trouble is not None else 0
        # A success since the leader's check would have changed ``met_ms``.
        if job is not None and job.met_ms == command.met_ms and command.by_ms > reported_deadline_ms:
            self._notify(job, LATE, command.by_ms)
            # ``_notify`` opens no incident for a job without targets.
            if key in self.troubles:
                self.troubles[key] = replace(self.troubles[key], late_ms=command.by_ms)
        return self._done_result()

    def record_attempt(self, command: RecordDelivery) -> Done:
        """Record the outcome of one delivery. ``tries`` identifies the attempt, so a repeat changes nothing."""
        row = self.notifications.get(command.number)
        if row is not None and row.tries == command.tries:
            if command.trouble:
                self._record_failure(row, command.trouble)
            else:
                self._remove(row)
                self._mark_recovered(row)
        return self._done_result()

    def record_message(self, command: RecordMessage) -> Done:
        """Record a message's outcome for each notification in it.

        A delivered message also abandons the older notifications that would now arrive out of order.
        """
        sent = [row for number, _, _ in command.sent if (row := self.notifications.get(number))]
        for number, tries, times_sent in command.sent:
            row = self.notifications.get(number)
            # Another number of tries means that this attempt's outcome is already recorded.
            if row is None or row.tries != tries:
                continue
            if command.trouble:
                self._record_failure(row, command.trouble, command.retry_after_ms, gone=command.gone)
            elif row.times <= times_sent:
                self._remove(row)
            else:  # The event was repeated while the message was on its way.
                self._put(replace(row, times_sent=max(times_sent, row.times_sent), trouble=""))
        is_delivered = not command.trouble
        if is_delivered:
            for number in command.overtaken:
                self._abandon_overtaken(number)
            if sent:
                self._mark_recovered(sent[0])
        return self._done_result()

    def _mark_recovered(self, delivered: Notification) -> None:
        """Note in the tenant's abandoned notifications that their target works again."""
        if not self._context.has(Feature.RECOVERED_TARGETS):
            return
        for number in list(self._by_topic.get((delivered.tenant, "abandoned", delivered.target), ())):
            self._put(replace(self.notifications[number], target_recovered=True))

    def _abandon_overtaken(self, number: int) -> None:
        row = self.notifications.get(number)
        if row is not None and row.next_ms != _ABANDONED:
            self._put(replace(row, next_ms=_ABANDONED, takes_repeats=False, trouble=row.trouble or OVERTAKEN))

    def _record_failure(self, row: Notification, trouble: str, retry_after_ms: int = 0, *, gone: bool = False) -> None:
        """Schedule the next delivery with backoff, or abandon the notification."""
        now_ms = self._context.now_ms
        backoff_ms = min(BACKOFF_MAX_MS, BACKOFF_MIN_MS << min(row.tries, _DOUBLINGS_MAX))
        next_ms = now_ms + max(retry_after_ms, backoff_ms)
        is_too_old = next_ms > row.created_ms + RETRY_FOR_MS
        was_abandoned = row.next_ms == _ABANDONED and self._context.has(Feature.ALERTS)
        # ``gone`` means that the receiver wants no further attempts.
        if gone or is_too_old or was_abandoned:
            row = replace(row, takes_repeats=False)
            next_ms = _ABANDONED
        # The receiver has asked for no message before this time.
        quiet_ms = now_ms + retry_after_ms if retry_after_ms else 0
        self._put(replace(row, tries=row.tries + 1, trouble=trouble, next_ms=next_ms, quiet_ms=quiet_ms))

    def _done_result(self) -> Done:
        return Done(revision=self._context.revision)

    # ---- events of jobs ------------------------------------------------------------------------------------------

    def notify_ended(self, row: Occurrence) -> None:
        """Report an occurrence that has failed, was missed or is held. Any other outcome may be the job's recovery."""
        key = (row.tenant, row.job)
        job = self._jobs.table.get(key)
        what = NEEDS_REVIEW if self._is_held(row) else _EVENT_OF_STATE.get(row.state)
        if job is not None and what is not None:
            self._notify(job, what, row.due_ms, row)
        elif row.state is OccurrenceState.SUCCEEDED:
            self._on_success(key, row)
        else:
            self._recover_if_settled(key, row)

    def on_occurrence_queued(self, job: Job, row: Occurrence) -> None:
        # A held occurrence that is queued again no longer needs review. The job's recovery awaits its outcome.
        self._end_review((job.tenant, job.name))

    def on_occurrence_resolved(self, row: Occurrence) -> None:
        key = (row.tenant, row.job)
        self._recover_if_settled(key, row)
        self._end_review(key)
        if key in self.troubles and self._context.has(Feature.SPARED_WORK) and self._is_all_given_up(key):
            # With a new start, the next failure is not taken for a reminder (see ``_update_incident``).
            self.troubles[key] = replace(self.troubles[key], since_ms=self._context.stamp.wall_ms)
            self._stop_repeats(key, of_review=False)
            self._resolve(self.alerts.close(*key, budget="", has_ended=lambda alert: alert.what in (FAILED, MISSED)))

    def _is_all_given_up(self, key: Key) -> bool:
        """Return whether no failed trigger is left, and an operator has resolved the job's latest failure."""
        if any(self._occurrences.count_undone(key, state) for state in _EVENT_OF_STATE):
            return False
        recent = islice(self._occurrences.walk(*key, None, held=False, notable=True), ORDINARY_ROWS)
        latest = next((row for row in recent if row.state in _EVENT_OF_STATE and not row.held), None)
        sealed = self._occurrences.sealed.get(key)
        if sealed is not None and (latest is None or sealed.last_failure > (latest.due_ms, latest.sequence)):
            return sealed.is_last_failure_resolved
        return latest is not None and latest.is_resolved

    def _on_success(self, key: Key, row: Occurrence) -> None:
        """End the job's alerts about failures. Report its recovery too, unless an occurrence is still held."""
        is_recovery_delayed = key in self.troubles and self._longest_held(key) is not None
        if is_recovery_delayed:
            self.troubles[key] = replace(self.troubles[key], needs_success=False, late_ms=0)
            self._end_failures(key)
        else:
            self._recover(key, row)

    def _recover_if_settled(self, key: Key, row: Occurrence) -> None:
        """Report the job's recovery if only held occurrences were delaying it, and none is left."""
        incident = self.troubles.get(key)
        if incident is None or incident.needs_success:
            return
        if self._longest_held(key) is None:
            self._recover(key, row)

    def _recover(self, key: Key, row: Occurrence) -> None:
        if key in self.troubles and key in self._jobs.table:
            self._notify(self._jobs.table[key], RECOVERED, row.due_ms, row)
        # An alert also ends if the job no longer has any target.
        self._end_failures(key)

    def _end_failures(self, key: Key) -> None:
        """Resolve the job's open alerts, except those about approvals and held occurrences."""

        def has_ended(alert: Notification) -> bool:
            if alert.approval or alert.is_review:
                return False
            # Before REVIEW_ALERTS, a held occurrence opened a FAILED alert, which must stay open during the hold.
            occurrence = self._occurrences.table.get((*key, alert.due_ms, alert.sequence))
            is_hold = alert.what == FAILED and occurrence is not None and self._is_held(occurrence)
            return not is_hold

        self._stop_repeats(key, of_review=False)
        if self.alerts.table:
            self._resolve(self.alerts.close(*key, budget="", has_ended=has_ended))

    def _end_review(self, key: Key) -> None:
        """End the job's "needs review" alert if none of its occurrences is held any more."""
        if not self.alerts.table and not self._repeated:
            return  # There is nothing to end, so save the search for held occurrences.
        if self._longest_held(key) is None:
            self._stop_repeats(key, of_review=True)
            self._resolve(self.alerts.close(*key, budget="", has_ended=lambda alert: alert.is_review))

    def _is_held(self, row: Occurrence) -> bool:
        return row.held and self._context.has(Feature.REVIEW_ALERTS)

    def _longest_held(self, key: Key) -> Occurrence | None:
        return self._occurrences.longest_held(key) if self._context.has(Feature.REVIEW_ALERTS) else None

    def end_approval_alerts(self, row: Occurrence) -> None:
        """Resolve the alerts about the approval requests of an occurrence that no longer waits for them."""

        def has_ended(alert: Notification) -> bool:
            return bool(alert.approval) and (alert.due_ms, alert.sequence) == (row.due_ms, row.sequence)

        if self.alerts.table:
            self._resolve(self.alerts.close(row.tenant, row.job, budget="", has_ended=has_ended))

    def on_held(self, job: Job, reason: str, row: Occurrence | None) -> None:
        """Report that the job is blocked (blocked_jobs.py). ``row`` is the waiting occurrence, if there is one."""
        self._notify(job, HELD, self._context.stamp.wall_ms if row is None else row.due_ms, row, reason)

    def _notify(self, job: Job, what: str, due_ms: int, row: Occurrence | None = None, reason: str = "") -> None:
        """Open, continue or close the job's incident, and queue a notification to the target for the kind ``what``."""
        hooks = self.of(job)
        if not any(hooks):
            return
        since_ms = self._update_incident(job, what)
        targets = {FAILED: hooks.on_failure, NEEDS_REVIEW: hooks.on_failure, RECOVERED: hooks.on_recovery}
        self._queue(job, targets.get(what, hooks.on_missed), what, due_ms, since_ms, row, reason=reason)

    def _update_incident(self, job: Job, what: str) -> int:
        """Apply an event of the kind ``what`` to the job's incident, and return when the problem started.

        The leader treats a repeat with the same start as a mere reminder (duties/outbox.py), so held occurrences and
        failures each need their own start time.
        """
        key = (job.tenant, job.name)
        if what == RECOVERED:
            return self.troubles.pop(key).since_ms

        new_incident = Incident(tenant=job.tenant, job=job.name, since_ms=self._context.stamp.wall_ms)
        longest_held = self._longest_held(key) if what == NEEDS_REVIEW else None
        if longest_held is not None:
            # An incident that consists only of holds ends with them, without a success.
            self.troubles.setdefault(key, replace(new_incident, needs_success=False))
            return longest_held.ended_wall_ms

        known = self.troubles.get(key)
        continues_incident = known is not None and known.needs_success  # An incident of only holds is replaced.
        if not continues_incident:
            self.troubles[key] = new_incident
        return self.troubles[key].since_ms

    def on_approval_requested(self, job: Job, row: Occurrence, question: ApprovalRequest, target: str) -> None:
        row = replace(row, reason=question.text)
        self._queue(job, target, NEEDS_APPROVAL, row.due_ms, question.wall_ms, row, question.approval)

    def withdraw_request(self, tenant: str, approval: str) -> None:
        """Remove the undelivered notifications about a request that has been decided."""
        for number in list(self._by_topic.get((tenant, "approval", approval), ())):
            self._remove(self.notifications[number])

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
        """Build and queue a notification about a job, unless it has no target or could make jobs trigger in a loop."""
        if not target:
            return
        is_by_notification = row is not None and _is_by_notification(row)
        could_loop = target == job.name or is_by_notification
        if is_job(target) and could_loop:
            return

        notification = Notification(
            number=0,  # ``add`` assigns it.
            target=target,
            what=what,
            tenant=job.tenant,
            job=job.name,
            owner=job.spec.owner,
            runbook_url=job.spec.runbook_url,
            wall_ms=self._context.stamp.wall_ms,
            since_ms=since_ms,
            due_ms=due_ms,
            approval=approval,
        )
        if row is not None:
            facts = {"sequence": row.sequence, "count": row.count, "attempt": row.attempt}
            notification = replace(notification, **facts, reason=row.reason[:TEXT_MAX], error=row.error[:TEXT_MAX])
        if reason:
            notification = replace(notification, reason=reason[:TEXT_MAX])

        if self._is_barred(job, target):
            trouble = f"job {target} is protected, so only protected jobs and default webhooks can notify it"
            notification = replace(notification, next_ms=_ABANDONED, trouble=trouble)
        self.add(notification)

    def _is_barred(self, job: Job, target: str) -> bool:
        """Return whether ``job`` may not notify ``target``, because that would let an agent trigger a protected job.

        Agents can edit the targets of an unprotected job, but not the default targets (protection.py).
        """
        target_job = self._jobs.table.get((job.tenant, target))
        is_target_protected = target_job is not None and target_job.spec.protected
        if not is_target_protected or job.spec.protected:
            return False
        approvers = [policy.notify for policy in (job.spec.approval, job.unapproved) if policy]
        is_named_by_job = target in (*job.spec.hooks, *approvers, job.trusted_notify)
        scopes = [self.scopes[tenant] for tenant in (job.tenant, "") if tenant in self.scopes]
        is_default = any(target in scope.hooks for scope in scopes)
        return is_named_by_job and not is_default

    def on_job_removed(self, key: Key) -> None:
        self.troubles.pop(key, None)
        self._stop_repeats(key, of_review=False)
        # The "needs review" alert stays open, because held occurrences outlast their job.
        self._resolve(self.alerts.close(*key, budget="", has_ended=lambda alert: not alert.is_review))

    def on_jobs_erased(self, jobs: Collection[Key]) -> None:
        """Drop the jobs' notifications. The end of a pager's alert quotes nothing, and must still be delivered."""
        for row in [each for each in self.notifications.values() if (each.tenant, each.job) in jobs and not each.ends]:
            self._remove(row)
        for key in jobs:
            self._resolve(self.alerts.close(*key, budget="", has_ended=lambda _: True))

    # ---- chats and pagers ----------------------------------------------------------------------------------------

    def add(self, row: Notification) -> None:
        """Queue a notification under the next number, or count it in a pending one."""
        receiver = receiver_of(row.target) if self._context.has(Feature.ALERTS) else Receiver.GENERIC
        if receiver in PAGERS and row.is_ending:
            was_resolved_at_target = self.end_alerts(row)
            if was_resolved_at_target:
                return  # The pager already gets the alert's resolution.
            if row.budget:
                return  # In a pager, a budget's recovery only resolves alerts.
        elif receiver in PAGERS:
            self._last += 1
            row, evicted = self.alerts.open(replace(row, number=self._last, created_ms=self._context.now_ms))
            self._resolve(evicted)

        # Chats and pagers get one notification with a count. Other receivers get each event separately.
        is_problem_of_job = bool(row.job) and not row.is_ending and not row.approval
        if is_problem_of_job and receiver is not Receiver.GENERIC:
            self._append_or_count(replace(row, takes_repeats=True))
        else:
            self._append(row)

    def _append_or_count(self, row: Notification) -> None:
        """Count a notification in the job's pending one with the same target and kind, or queue it as the first."""
        pending_number = self._repeated.get((row.tenant, row.job), {}).get((row.target, row.what))
        if pending_number is None:
            self._append(row)
        else:
            self._merge_repeat(self.notifications[pending_number], row)

    def _merge_repeat(self, pending: Notification, repeat: Notification) -> None:
        """Count a repeated problem in its undelivered notification, so that an outage does not fill the outbox."""
        merged = replace(
            pending,
            times=pending.times + 1,
            wall_ms=repeat.wall_ms,
            due_ms=repeat.due_ms,
            reason=repeat.reason,
            error=repeat.error,
        )
        self._put(merged)

    def end_alerts(self, ending: Notification) -> bool:
        """Resolve all alerts about the subject of ``ending``. Return whether any was open at ``ending.target``."""
        # Collect the targets here, because ``close`` does not return a shared alert that still has other members.
        ended_targets: list[str] = []

        def has_ended(alert: Notification) -> bool:
            if alert.subject != ending.subject:
                return False
            ended_targets.append(alert.target)
            return True

        closed = self.alerts.close(ending.tenant, ending.job, ending.budget, has_ended, ending.election, ending.node)
        self._resolve(closed)
        return ending.target in ended_targets

    def _resolve(self, alerts: list[Notification]) -> None:
        """Queue the notifications that resolve these alerts in their pagers."""
        for alert in alerts:
            what = BUDGET_RECOVERED if alert.budget else RECOVERED
            self._append(
                replace(alert, what=what, ends=alert.what, wall_ms=self._context.stamp.wall_ms, reason="", error="")
            )

    def _stop_repeats(self, key: Key, *, of_review: bool) -> None:
        """Stop merging repeats into the job's pending notifications about holds (``of_review``) or other problems.

        Their alert is ending, so the next problem needs a new notification that is delivered after that end.
        """
        for number in list(self._repeated.get(key, {}).values()):
            if self.notifications[number].is_review == of_review:
                self._put(replace(self.notifications[number], takes_repeats=False))

    # ---- eviction and cleanup ------------------------------------------------------------------------------------

    def _append(self, row: Notification) -> None:
        """Add a notification to the outbox under the next number. It is due now, unless it is already abandoned."""
        self._evict_if_full(row.tenant)
        self._last += 1
        now_ms = self._context.now_ms
        next_ms = _ABANDONED if row.next_ms == _ABANDONED else now_ms
        self._put(replace(row, number=self._last, created_ms=now_ms, next_ms=next_ms))

    def _put(self, row: Notification) -> None:
        for topic in _topics(self.notifications.get(row.number)):
            unindex(self._by_topic, topic, row.number)
        for topic in _topics(row):
            self._by_topic.setdefault(topic, {})[row.number] = None
        self.notifications[row.number] = row
        self.outboxes.setdefault(row.tenant, {})[row.number] = row
        if row.takes_repeats:
            self._repeated.setdefault((row.tenant, row.job), {})[row.target, row.what] = row.number
        else:
            self._unlist(row)

    def _unlist(self, row: Notification) -> None:
        """Remove a notification from the index of those that take repeats, unless a newer one has replaced it there."""
        numbers = self._repeated.get((row.tenant, row.job), {})
        if numbers.get((row.target, row.what)) == row.number:
            unindex(self._repeated, (row.tenant, row.job), (row.target, row.what))

    def _remove(self, row: Notification) -> None:
        self._unlist(row)
        for topic in _topics(self.notifications.pop(row.number)):
            unindex(self._by_topic, topic, row.number)
        unindex(self.outboxes, row.tenant, row.number)

    def _drop(self, row: Notification) -> None:
        """Remove a notification, and count it as lost. An abandoned one has been reported as undelivered instead."""
        self._remove(row)
        if row.next_ms != _ABANDONED and self._context.has(Feature.LARGE_OUTBOXES):
            wall_ms = self._context.stamp.wall_ms
            before = self.drops.get(row.tenant)
            count = before.count if before and before.is_recent(wall_ms) else 0
            self.drops[row.tenant] = Drops(row.tenant, count + 1, wall_ms)

    def _evict_if_full(self, tenant: str) -> None:
        """Free capacity for one notification by dropping the oldest. Prefer to keep those that resolve an alert."""
        if self._context.has(Feature.TENANT_ISOLATION):
            # Evict only one row, even far above the quota, so that lowering a quota does not delete the backlog.
            if len(self.outboxes.get(tenant, ())) >= self.quota(tenant):
                rows = self.outboxes[tenant].values()
                expendable = (row for row in islice(rows, SPARED_MAX) if not _is_pending_resolve(row))
                oldest = next(iter(rows))
                self._drop(next(expendable, oldest))
        elif len(self.notifications) >= NOTIFICATIONS_MAX:
            # Without the feature, all tenants share one limit, and the largest loses a notification.
            counts = Counter(row.tenant for row in self.notifications.values())
            largest, _ = counts.most_common(1)[0]
            self._remove(next(iter(self.outboxes[largest].values())))

    def remove_expired(self, *, is_tick: bool) -> None:
        """Remove the notifications whose retention has passed. The table is ordered by creation time."""
        while self.notifications:
            first = next(iter(self.notifications.values()))
            if first.created_ms + KEPT_MS > self._context.now_ms:
                return
            self._drop(first)


def is_job(target: str) -> bool:
    """Return whether a target is a job name and not a webhook URL."""
    return "://" not in target


def _topics(row: Notification | None) -> Iterator[tuple[str, str, str]]:
    if row is not None and row.trouble:
        yield "", "failed", ""
    if row is not None and row.approval and not row.is_ending:
        yield row.tenant, "approval", row.approval
    if row is not None and row.next_ms == _ABANDONED and not row.target_recovered:
        yield row.tenant, "abandoned", row.target


def _is_pending_resolve(row: Notification) -> bool:
    """Return whether the notification has yet to resolve a PagerDuty alert, which nothing else would resolve."""
    return bool(row.ends) and row.next_ms != _ABANDONED and receiver_of(row.target) is Receiver.PAGERDUTY


def _is_by_notification(row: Occurrence) -> bool:
    """Return whether a notification triggered the occurrence."""
    if not row.steps:
        return False
    created = row.steps[0]
    # A caller can also give BY_HOOK as its actor, but then the caller's identity is recorded too.
    return created.actor == BY_HOOK and not created.identity
