"""Notifications that Tenure itself keeps a job from running.

Rules
  * A job is *held* at once if it is paused for ``pause_after_failures``, if its schedule cannot be computed or waits
    because a clock was ahead, if its budget is missing, or if an exhausted budget skips it or blocks it for more than a
    minute.
  * A job is also held if no run starts for five minutes, and either a shared limit, other runs' reservations or an old
    client is the cause, or later occurrences are dropped for overlap meanwhile. If a limit is on hold for at least that
    long, the next occurrence of the job does not wait for the five minutes to pass.
  * A switch and an approval request hold nothing, because a person has chosen them. An occurrence that is missed or
    needs review has its own notification (webhooks.py).
  * The job's ``on_missed`` target is notified once for each cause, until an occurrence succeeds or fails.
  * A success is no recovery while the job is still paused for its failures, or waits for a budget or the clock.

Terms
  * A *watch* is a job's row here. ``check_ms`` is when its wait becomes long, or 0 if nothing waits. ``dropped`` notes
    an occurrence that was dropped for overlap while none ran. ``causes`` have already been reported.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.switches import Switches
from sidecar.core.extensions.budgets.budgets import Shortage
from sidecar.core.extensions.budgets.specification import WhenSpent
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.jobs import reasons
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import OVERLAPPED, WaitCause
from sidecar.core.jobs.runs.groups import needed_limits
from sidecar.core.jobs.runs.starts import RunStarts
from sidecar.core.jobs.specification import notify_of
from sidecar.core.jobs.sweeps import IN_LINE, Group
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import RELEASES, Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Saved, Table

LONG_WAIT_MS = 300_000
# A wait for a budget window that starts within this time is not worth a notification.
SHORT_WAIT_MS = 60_000
# The causes. Each is the first word of a notification's reason.
BUDGET = "budget"
LIMIT = "limit"
OVERLAP = "overlap"
PAUSED = "paused"
SCHEDULE = "schedule"


class WatchedJob(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """A job with an ``on_missed`` target that has unfinished occurrences, or is held."""

    tenant: str
    job: str
    check_ms: int = 0  # the cluster time at which its wait becomes long, or 0 if nothing waits
    dropped: bool = False  # True if an occurrence was dropped for overlap while none was running
    causes: tuple[str, ...] = ()  # the causes that the target was notified of


WATCHES = Table(33, list[WatchedJob], since=Feature.ALERTS)


class BlockedJobs(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._occurrences = context.part(Occurrences)
        self._switches = context.part(Switches)
        self._limits = context.part(SharedLimits)
        self._starts = context.part(RunStarts)
        self._notifier = context.part(Notifications)
        self._alarms = context.agenda.kind(Rank.LONG_WAIT, self._check_ms, self._check_wait)
        self.table: dict[Key, WatchedJob] = {}
        for row in context.stored.rows(WATCHES):
            self._put(row)

    def collect_state(self) -> Saved:
        return {WATCHES: list(self.table.values())}

    # ---- causes that hold a job at once --------------------------------------------------------------------------

    def on_job_paused(self, job: Job, reason: str) -> None:
        # Forget the reported causes, so that a job that was resumed and is now paused again is reported again.
        self._put(replace(self._watch_of(job), causes=()))
        self._report_blocked(job, PAUSED, reason)

    def on_schedule_failed(self, job: Job) -> None:
        self._report_blocked(job, SCHEDULE, "the leader cannot compute the job's due times; its log has the error")

    def on_schedule_ahead(self, job: Job) -> None:
        detail = "a clock was ahead, so the job is not due until that time comes; 'tenure status' shows the repair"
        self._report_blocked(job, SCHEDULE, detail)

    def is_schedule_news(self, job: Job) -> bool:
        """Return whether a report about the job's schedule would notify anyone."""
        return self._is_watched(job) and SCHEDULE not in self._watch_of(job).causes

    def on_budget_blocked(self, job: Job, row: Occurrence, shortage: Shortage | None) -> None:
        """Report that a budget blocks a job, unless the wait is short. ``shortage`` is None for a missing budget."""
        if shortage is None:
            self._report_blocked(job, BUDGET, f"there is no budget {job.spec.budget}", row)
            return
        spec = shortage.budget.spec
        has_approver = bool(spec.notify or job.trusted_notify or notify_of(job.spec))
        if spec.when_spent is WhenSpent.ASK and has_approver:
            return  # the approval request is the notification

        ends_soon = shortage.can_ever_fit and shortage.ends_wall_ms - self._context.stamp.wall_ms <= SHORT_WAIT_MS
        is_short_wait = ends_soon and spec.when_spent is not WhenSpent.SKIP  # SKIP drops the occurrence instead.
        if is_short_wait:
            return
        text = shortage.text
        if spec.when_spent is WhenSpent.ASK and self._context.has(Feature.NAMED_REQUESTS):
            text = f"it waits for a decision; see 'tenure approval ls --tenant={job.tenant}'. {text}"
        self._report_blocked(job, BUDGET, text, row)

    # ---- long waits ----------------------------------------------------------------------------------------------

    def on_occurrence_queued(self, job: Job, row: Occurrence) -> None:
        """Start timing the job's wait. If a limit is already known to block it for long, report that at once."""
        if not self._is_watched(job):
            return
        watch = self._watch_of(job)
        now_ms = self._context.now_ms
        if not watch.check_ms:
            # The time before the occurrence is ready, such as its jitter, does not count as waiting.
            self._put(replace(watch, check_ms=max(now_ms, row.ready_ms) + LONG_WAIT_MS))

        limit = self._limits.blocking_limit(job.tenant, needed_limits(job))
        if limit is None or row.parked:  # A parked occurrence waits for a pause or a drain anyway.
            return
        if limit.held_until_ms >= now_ms + LONG_WAIT_MS:
            self._report_blocked(job, LIMIT, f"{limit.name}: {self._limits.describe_block(limit)}", row)

    def on_occurrence_ended(self, row: Occurrence) -> None:
        self._notifier.end_approval_alerts(row)
        is_still_blocked = self._note_end(row)
        if is_still_blocked and row.state is OccurrenceState.SUCCEEDED:
            return  # ``notify_ended`` would report the job as recovered.
        self._notifier.notify_ended(row)

    def _note_end(self, row: Occurrence) -> bool:
        """Update the job's watch for an occurrence that has ended. Return whether the job is still blocked."""
        key = (row.tenant, row.job)
        watch = self.table.get(key)
        if watch is None:
            return False

        index = self._occurrences.by_job[key]
        unfinished = index.running + index.backlog.count(IN_LINE)
        if row.attempt:
            # A run has started, so the wait of the remaining occurrences counts from now.
            check_ms = self._context.now_ms + LONG_WAIT_MS if unfinished else 0
            watch = replace(watch, check_ms=check_ms, dropped=False)
        elif reasons.parse(row.reason).why in OVERLAPPED:
            # Being dropped for a running occurrence is normal. Being dropped while none runs suggests a blocked job.
            if not index.running:
                watch = replace(watch, dropped=True)
        elif not unfinished:  # Nothing waits any more.
            watch = replace(watch, check_ms=0, dropped=False)

        # The job runs again, so a later block is reported anew.
        if row.state in (OccurrenceState.SUCCEEDED, OccurrenceState.FAILED) and not self._is_still_held(watch):
            watch = replace(watch, causes=())
        self._put(watch)
        return bool(watch.causes)

    def _is_still_held(self, watch: WatchedJob) -> bool:
        """Return whether a reported pause, clock jump or exhausted budget still blocks the job."""
        key = (watch.tenant, watch.job)
        if PAUSED in watch.causes and self._switches.of_scope(*key) is not None:
            return True
        if SCHEDULE in watch.causes and self._context.has(Feature.CLOCK_ALERTS):
            job = self._jobs.table.get(key)
            if job is not None and job.is_settled_ahead(self._context.stamp.wall_ms):
                return True
        if BUDGET not in watch.causes:
            return False
        return any(row.wait is not None and row.wait.spent for row in self._occurrences.special(key))

    def _check_ms(self, key: Key) -> int | None:
        watch = self.table.get(key)
        return watch.check_ms if watch is not None and watch.check_ms else None

    def _check_wait(self, key: Key) -> None:
        """Check a job that may have waited for ``LONG_WAIT_MS``, report what blocks it, and schedule the next check."""
        watch = self.table[key]
        index = self._occurrences.by_job.get(key)
        row = self._occurrences.oldest_waiting(key, (Group.RUNNING, *IN_LINE))
        if index is None or row is None:
            self._put(replace(watch, check_ms=0, dropped=False))
            return
        self._put(replace(watch, check_ms=self._context.now_ms + LONG_WAIT_MS, dropped=False))

        # A job that runs, was already reported, or waits on purpose needs no notification.
        if index.running or watch.causes or self._is_meant_to_wait(row):
            return
        self._report_long_wait(self._jobs.table[key], row, has_dropped_others=watch.dropped)

    def _report_long_wait(self, job: Job, row: Occurrence, *, has_dropped_others: bool) -> None:
        """Report a wait for a budget, a limit or a newer client, and any wait that has dropped other occurrences."""
        waiting = self._starts.waits_for(row)
        if waiting and waiting.cause is WaitCause.BUDGET:
            self._report_blocked(job, BUDGET, waiting.detail, row)
        elif waiting and waiting.cause is WaitCause.LIMIT:
            self._report_blocked(job, LIMIT, f"{waiting.subject}: {waiting.detail}", row)
        elif waiting and waiting.cause is WaitCause.NEWER_CLIENT:
            feature = Feature.RECORDED_PATHS if row.needs_paths else Feature.UNIQUE_KEYS
            # This is the last release that lacks the feature.
            too_old = RELEASES[feature - 1]
            self._report_blocked(job, waiting.cause.value, f"the next attempt needs a client newer than {too_old}", row)
        elif has_dropped_others:
            if waiting:
                why = str(waiting)
            elif row.shortage:
                why = "it waits for space"
            elif row.is_deferred:
                why = "it is deferred"
            else:
                why = "it has not got a worker"
            self._report_blocked(job, OVERLAP, f"occurrences are dropped while another one only waits ({why})", row)

    def _is_meant_to_wait(self, row: Occurrence) -> bool:
        """Return whether the occurrence waits for a person, or for the job's own jitter or backoff."""
        if row.question is not None or self._switches.effective(row.tenant, row.job) is not None:
            return True
        if self._occurrences.is_disabled(row):
            return True
        if row.is_deferred or row.shortage:
            return False
        is_retry = row.attempt > 0
        if is_retry:
            # The time of the earlier attempt and of the backoff does not count as waiting.
            return self._context.now_ms < row.ready_ms + LONG_WAIT_MS
        return self._context.now_ms < row.ready_ms

    # ---- the table -----------------------------------------------------------------------------------------------

    def _is_watched(self, job: Job) -> bool:
        """Return whether the job has an ``on_missed`` target, either its own or a default one."""
        target = job.spec.on_missed
        if not target and self._notifier.scopes:
            target = self._notifier.of(job).on_missed
        return bool(target) and self._context.has(Feature.ALERTS)

    def _watch_of(self, job: Job) -> WatchedJob:
        return self.table.get((job.tenant, job.name)) or WatchedJob(tenant=job.tenant, job=job.name)

    def _report_blocked(self, job: Job, cause: str, detail: str, row: Occurrence | None = None) -> None:
        """Notify the job's ``on_missed`` target that the job is blocked, once for each cause."""
        watch = self._watch_of(job)
        if cause not in watch.causes and self._is_watched(job):
            self._put(replace(watch, causes=(*watch.causes, cause)))
            self._notifier.on_held(job, reasons.write(cause, detail), row)

    def _put(self, watch: WatchedJob) -> None:
        """Store the row and schedule its check. Drop it if it has neither a check nor a reported cause."""
        key = (watch.tenant, watch.job)
        if watch.check_ms or watch.causes:
            self.table[key] = watch
        else:
            self.table.pop(key, None)
        if watch.check_ms:
            self._alarms.arm(key, watch.check_ms)
        else:
            self._alarms.disarm(key)

    def on_job_removed(self, key: Key) -> None:
        self.table.pop(key, None)
        self._alarms.disarm(key)
