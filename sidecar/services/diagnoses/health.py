"""Decides whether a job needs attention, and for which causes. holds.py adds its held occurrences.

``waiting`` is always the job's first queued occurrence. Its ``question`` is its open approval request.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from itertools import filterfalse, islice, takewhile
from typing import NamedTuple

from tenure.v1.overview_pb2 import JobCause, JobCondition

from sidecar.core.coordination.commands import SwitchMode
from sidecar.core.extensions.budgets.budgets import Shortage
from sidecar.core.extensions.budgets.specification import WhenSpent
from sidecar.core.jobs import reasons
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import ENDED, Occurrence, OccurrenceState, Origin
from sidecar.core.jobs.reasons import WaitCause, Waiting
from sidecar.core.machine import Machine
from sidecar.scheduling.ahead import waits_for_clock
from sidecar.scheduling.expected import expected_ms
from sidecar.services.diagnoses.doubts import DoubtKind
from sidecar.services.diagnoses.replica_views import describe_backoff
from sidecar.services.translate.job_views import Views
from sidecar.text.reasons import describe, in_words

# An occurrence that has waited longer than this is late.
LATE_MS = 60_000
RECENT_SCAN_MAX = 30
# The most held, skipped, cancelled and rejected occurrences that the search for a failure passes over.
PASSED_OVER_MAX = 1_000

_BAD_STATES = (OccurrenceState.FAILED, OccurrenceState.UNKNOWN, OccurrenceState.MISSED)
# These states do not indicate whether a job is healthy.
_NEUTRAL_STATES = (OccurrenceState.SKIPPED, OccurrenceState.CANCELLED)
# A blocked job is reported with the condition "late". A separate condition would break the command line of an
# earlier release, which cannot print a condition that it does not know.
_LATE = JobCondition.JOB_CONDITION_LATE
_LEAST_TROUBLE = JobCondition.JOB_CONDITION_UNSERVED
# Both clients report these words. Such a deferral may never end, and a trigger would be held only after a month.
_KEPT_ERROR = "is not tried again, because a fallback"
# A failing job is often late or in a backoff as well, which is no second problem.
_SYMPTOMS = (JobCause.JOB_CAUSE_OVERDUE, JobCause.JOB_CAUSE_WAITING)
_CLOCK_WAS_AHEAD = "a clock was ahead"


class FailedTriggers(NamedTuple):
    """A job's failed or missed triggers that have their own payload."""

    total: int = 0
    # The newest and the oldest of each outcome, newest first.
    examples: tuple[Occurrence, ...] = ()


class JobHealth(NamedTuple):
    """One problem of a job at the last scan, or its condition if it has none."""

    job: Job
    condition: JobCondition.ValueType
    cause: JobCause.ValueType = JobCause.JOB_CAUSE_UNSPECIFIED
    # The occurrence that needs attention, if any.
    about: Occurrence | None = None
    # The wall-clock time at which the problem began, or 0 if that is unknown.
    since_ms: int = 0
    # The text that distinguishes two causes of one kind, such as the name of a budget.
    detail: str = ""
    shortage: Shortage | None = None
    # A deferred occurrence, if any.
    postponed: Occurrence | None = None
    failed_triggers: FailedTriggers = FailedTriggers()
    # The number of held, failed or missed occurrences.
    occurrences: int = 0
    doubt: DoubtKind | None = None
    # The error of one failed occurrence, or of one effect in doubt.
    error: str = ""
    # True if a kill switch keeps the failed or missed occurrences from being retried.
    killed: bool = False
    # The detail of the effect in doubt, such as its customer.
    effect_detail: str = ""
    # The number of replicas that ``about`` has lost in a row, if that is the problem.
    losses: int = 0
    # The automatic pause. Its repair must not name a switch that has replaced it since the scan.
    pause_id: str = ""
    # With a hold: the stopped groups of the whole job, and the occurrences that wait behind their holds.
    stopped: tuple[int, int] = (0, 0)

    @property
    def is_ahead(self) -> bool:
        return self.detail == _CLOCK_WAS_AHEAD

    @property
    def troubled(self) -> bool:
        return self.condition >= _LEAST_TROUBLE

    @property
    def name(self) -> str:
        return f"{self.job.tenant}/{self.job.name}"


class HealthCheck:
    def __init__(self, machine: Machine, views: Views) -> None:
        self._machine = machine
        self._views = views

    def assess(self, job: Job, holds: list[JobHealth]) -> list[JobHealth]:
        """Return the job's problems, most urgent first. A job without any gets one entry, such as "running"."""
        waiting = self._machine.first_waiting(job.tenant, job.name)
        found = self._check_all(job, waiting)
        if losing := self._check_losses(job):
            found = [losing, *(each for each in found if each.cause != JobCause.JOB_CAUSE_WAITING)]
        by_urgency = [*holds, *self._check_clock(job), *found]
        first, *rest = by_urgency
        is_deferred = waiting is not None and (waiting.is_deferred or waiting.shortage) and not waiting.wait
        if is_deferred:
            first = first._replace(postponed=waiting)
        return [first, *(each for each in rest if each.troubled)]

    def _check_clock(self, job: Job) -> Iterator[JobHealth]:
        """Report a schedule that waits because a clock was ahead, unless a switch has stopped its job."""
        if waits_for_clock(job, self._views.wall_ms()) and not self._machine.effective_switch(job.tenant, job.name):
            # Released clients cannot print a new cause.
            yield JobHealth(job, _LATE, JobCause.JOB_CAUSE_WAITING, detail=_CLOCK_WAS_AHEAD)

    def _check_losses(self, job: Job) -> JobHealth | None:
        """Report an occurrence that keeps losing its replica, unless a switch has stopped its job."""
        row = self._machine.most_lost(job)
        if row is None or self._machine.effective_switch(job.tenant, job.name):
            return None
        # Released clients cannot print a new cause.
        health = JobHealth(job, JobCondition.JOB_CONDITION_FAILING, JobCause.JOB_CAUSE_WAITING, row, row.due_ms)
        return health._replace(detail=f"{row.lost_in_a_row} replicas in a row", losses=row.lost_in_a_row)

    def _check_all(self, job: Job, waiting: Occurrence | None) -> list[JobHealth]:
        """Combine the job's present condition with its failures, most urgent first. The list is never empty."""
        stopped = self._check_switch(job, waiting) or self._check_budget_exists(job, waiting)
        current = stopped or self._check_budget_left(job, waiting) or self._check_progress(job, waiting)

        failure = self._check_last_outcome(job)
        if failure is None:
            return self._add_failed_triggers(job, current)
        failure = self._note_kill(failure)
        if stopped and stopped.troubled:
            return [stopped, failure]  # The job cannot run at all, which is more urgent than its failure.
        if current.cause in _SYMPTOMS:
            return [failure]  # A failing job is often late or in a backoff as well, which is no second problem.
        return [failure, current]

    def _add_failed_triggers(self, job: Job, current: JobHealth) -> list[JobHealth]:
        """Combine the job's present condition with the earlier triggers whose work is still undone."""
        triggers = self._find_failed_triggers(job)
        if not triggers.total:
            return [current]
        newest = triggers.examples[0]
        oldest = triggers.examples[-1]
        earlier = self._note_kill(_describe_failure(job, newest, oldest.ended_wall_ms, triggers))
        return [current, earlier] if current.troubled else [earlier]

    def _note_kill(self, failure: JobHealth) -> JobHealth:
        """Return the failure with ``killed`` set if a kill switch covers its job."""
        switch = self._machine.effective_switch(failure.job.tenant, failure.job.name)
        return failure._replace(killed=switch is not None and switch.mode is SwitchMode.KILL)

    def _check_switch(self, job: Job, waiting: Occurrence | None) -> JobHealth | None:
        """Report a job under a switch as stopped. Only an automatic pause with queued work needs attention."""
        switch = self._machine.effective_switch(job.tenant, job.name)
        if switch is None:
            return None
        # The role is checked too, because an agent can state any actor name.
        if waiting is None or not switch.is_automatic:
            return JobHealth(job, JobCondition.JOB_CONDITION_STOPPED)
        cause = JobCause.JOB_CAUSE_AUTOMATIC_PAUSE
        return JobHealth(job, _LATE, cause, waiting, switch.set_wall_ms, pause_id=switch.switch)

    def _check_budget_exists(self, job: Job, waiting: Occurrence | None) -> JobHealth | None:
        """Report a job that names a missing budget, unless it has nothing left to run."""
        name = job.spec.budget
        if not name or self._machine.budgets.keys_for_name(job.tenant, name):
            return None
        if (job.is_over or job.spec.is_disabled) and waiting is None:
            return None
        return JobHealth(job, _LATE, JobCause.JOB_CAUSE_BUDGET_MISSING, waiting, job.changed_wall_ms, name)

    def _check_last_outcome(self, job: Job) -> JobHealth | None:
        """Report a job whose latest finished occurrences ended badly, together with its failed triggers."""
        if not (job.failed or job.missed or job.unknown):  # No occurrence has ever ended badly.
            return None
        streak = list(takewhile(_is_open_failure, self._list_finished(job)))
        if not streak:
            return None
        triggers = self._find_failed_triggers(job)
        since_ms = min(row.ended_wall_ms for row in (*streak, *triggers.examples))

        # Count the failures of the streak that ``triggers`` does not count already.
        others = sum(row.count for row in streak if not row.is_undone_trigger)
        return _describe_failure(job, streak[0], since_ms, triggers, others)

    def _find_failed_triggers(self, job: Job) -> FailedTriggers:
        """Return the failed or missed triggers that still have their own payload.

        No other occurrence does the work of such a trigger, so a later success does not replace it.
        """
        if not (job.failed or job.missed or job.unknown):
            return FailedTriggers()
        found = (row for state in _BAD_STATES for row in self._machine.undone_triggers(job, state))
        examples = tuple(sorted(found, key=lambda row: row.ended_wall_ms, reverse=True))
        return FailedTriggers(sum(self._machine.count_undone_triggers(job, each) for each in _BAD_STATES), examples)

    def _check_budget_left(self, job: Job, waiting: Occurrence | None) -> JobHealth | None:
        """Report an exhausted budget if it blocks a queued occurrence, or stays exhausted until the next due time."""
        if waiting is not None and waiting.wait is not None:
            wait = waiting.wait
            if wait.budget is not None and wait.question is None:  # It waits for a budget, and not for an approval.
                shortage = self._machine.budgets.shortage(job.tenant, [wait.budget], wait.need)
                return _describe_shortage(job, shortage, waiting)
        elif waiting is not None and waiting.needed:
            # A budget has stopped its last attempt. The core checks that need only once the occurrence has a slot.
            budgets = self._machine.budgets
            keys = (key for key in budgets.covering(job.tenant, job.spec.budget) if key not in waiting.may_exceed)
            if problem := _describe_shortage(job, budgets.shortage(job.tenant, keys, waiting.needed), waiting):
                return problem
        return _describe_shortage(job, self._predict_shortage(job), waiting=None)

    def _predict_shortage(self, job: Job) -> Shortage | None:
        """Return the budget shortage that would keep the job's next scheduled occurrence from starting, if any."""
        budgets = self._machine.budgets
        has_next_due_time = job.next_due_ms > 0
        if not budgets.table or not has_next_due_time:
            return None
        allowance = self._machine.spending.estimate(job)
        need = allowance.granted.at_least(self._machine.estimates.least_to_start((job.tenant, job.name), job.spec))
        shortage = budgets.shortage(job.tenant, allowance.budgets, need)
        if shortage is not None and shortage.can_ever_fit and shortage.ends_wall_ms <= job.next_due_ms:
            return None  # The budget's next window starts in time, and is large enough.
        return shortage

    def _check_progress(self, job: Job, waiting: Occurrence | None) -> JobHealth:
        """Report whether the job is overdue or cannot start, or else whether it is running or fine."""
        _, running, workers, _ = self._machine.job_counts(job.tenant, job.name)
        blocked = self._check_start(job, waiting, workers)
        by_ms = expected_ms(job)
        is_overdue = 0 < by_ms < self._views.wall_ms()
        if blocked is not None:
            return blocked._replace(condition=_LATE, since_ms=by_ms) if is_overdue else blocked
        if is_overdue:
            newest = next(self._machine.recent_occurrences(job.tenant, job.name, 1, step=1), None)
            # The job has met its expectation through ``met_ms``, so only a later occurrence can be the overdue one.
            about = newest if newest is not None and newest.due_ms > job.met_ms else None
            return JobHealth(job, _LATE, JobCause.JOB_CAUSE_OVERDUE, about, since_ms=by_ms)
        return JobHealth(job, JobCondition.JOB_CONDITION_RUNNING if running else JobCondition.JOB_CONDITION_FINE)

    def _check_start(self, job: Job, waiting: Occurrence | None, workers: int) -> JobHealth | None:
        """Report a job that has no worker, or whose first queued occurrence has waited too long."""
        needs_worker = waiting is not None or job.next_due_ms > 0
        if needs_worker and not workers:
            unserved = JobCondition.JOB_CONDITION_UNSERVED
            since_ms = 0 if waiting is None else waiting.due_ms
            selector = ", ".join(f"{key}={'|'.join(values)}" for key, values in job.spec.selector)
            return JobHealth(job, unserved, JobCause.JOB_CAUSE_NO_WORKER, waiting, since_ms, selector)
        retry = self._machine.retry_without_slot(job) if describe_backoff(self._machine, job) else None
        if retry is not None and (backed_off := self._check_wait(job, retry)):
            return backed_off  # The oldest occurrence may wait for something else.
        if waiting is None or waiting.question is not None:  # the overview lists pending approvals separately
            return None
        return self._check_wait(job, waiting)

    def _check_wait(self, job: Job, waiting: Occurrence) -> JobHealth | None:
        """Report a queued occurrence that is late, or may miss its starting deadline for lack of slots."""
        is_past_deadline = self._views.wall_ms() - waiting.due_ms > job.spec.starting_deadline_ms
        if waiting.is_deferred and is_past_deadline and _KEPT_ERROR in waiting.error:
            detail = "it keeps deferring, and a failed call is not tried again"
            return JobHealth(job, _LATE, JobCause.JOB_CAUSE_WAITING, waiting, waiting.due_ms, detail)
        cause, _, subject = self._machine.waits_for(waiting) or Waiting(WaitCause.FREE_SLOT)
        ready_for_ms = self._views.now_ms() - waiting.ready_ms
        # For a retried, backfilled, deferred or approved occurrence, measure the wait from when it became ready. Its
        # due time may be long past, so measuring from the due time would wrongly report the job as late.
        requeued = waiting.is_deferred or waiting.retries or waiting.asked or waiting.origin is Origin.BACKFILL
        # That holds too for a long run that has lost its replica in a deploy, and after a wait in a group.
        is_ready_anew = requeued or waiting.lost_in_a_row or waiting.group
        waits_ms = ready_for_ms if is_ready_anew else self._views.wall_ms() - waiting.due_ms
        is_late = waits_ms > LATE_MS + job.spec.jitter_ms
        # A lack of slots is reported early: once half of the starting deadline has passed.
        is_at_risk = is_late or ready_for_ms > job.spec.starting_deadline_ms // 2
        if cause is WaitCause.FREE_SLOT and is_at_risk:
            detail = describe_backoff(self._machine, job)
            return JobHealth(job, _LATE, JobCause.JOB_CAUSE_NO_FREE_SLOT, waiting, waiting.due_ms, detail)
        if not is_late:
            return None
        detail = in_words(reasons.write(cause, subject=subject))
        return JobHealth(job, _LATE, JobCause.JOB_CAUSE_WAITING, waiting, waiting.due_ms, detail)

    def _list_finished(self, job: Job) -> Iterator[Occurrence]:
        """Yield a job's recent finished occurrences, newest first, except for held and neutral ones."""
        rows = self._machine.recent_since_success(job.tenant, job.name, RECENT_SCAN_MAX + PASSED_OVER_MAX)
        relevant = (row for row in rows if not row.held and row.state not in _NEUTRAL_STATES)
        newest = islice(filterfalse(self._machine.is_rejected, relevant), RECENT_SCAN_MAX)
        return (row for row in newest if row.state in ENDED)


def _describe_shortage(job: Job, shortage: Shortage | None, waiting: Occurrence | None) -> JobHealth | None:
    """Return the problem for a budget that has too little left, or None if that needs no attention."""
    if shortage is None:
        return None
    # On a nearly empty budget, runs start and then wait for each other's reservations until they are stopped.
    was_stopped = waiting is not None and bool(waiting.needed)
    if not shortage.is_spent and not was_stopped:
        return None  # Only the reservations of other runs are in the way, and those end by themselves.
    if shortage.is_spent and shortage.budget.spec.when_spent is WhenSpent.ASK:
        return None  # The overview lists approvals separately.
    since_ms = 0 if waiting is None else waiting.due_ms
    return JobHealth(job, _LATE, JobCause.JOB_CAUSE_BUDGET_EXHAUSTED, waiting, since_ms, shortage.budget.name, shortage)


def _is_open_failure(row: Occurrence) -> bool:
    """Return whether the occurrence ended badly, and no operator has resolved it."""
    return row.state in _BAD_STATES and not row.is_resolved


def _describe_failure(
    job: Job, last: Occurrence, since_ms: int, triggers: FailedTriggers, others: int = 0
) -> JobHealth:
    """Return the problem for the failed or missed occurrence ``last``. ``others`` counts those not in ``triggers``."""
    if last.state is OccurrenceState.MISSED:
        condition = JobCondition.JOB_CONDITION_MISSED
        cause = JobCause.JOB_CAUSE_MISSED
        detail = describe_reason(last.reason)
    else:
        condition = JobCondition.JOB_CONDITION_FAILING
        cause = JobCause.JOB_CAUSE_FAILED
        # If there is an error, leave out the reason why the attempts ended. Jobs with the same error then share a
        # group, even if their retry policies differ.
        detail = "" if last.error else describe_reason(last.reason)
    count = triggers.total + others
    return JobHealth(
        job, condition, cause, last, since_ms, detail, failed_triggers=triggers, occurrences=count, error=last.error
    )


@lru_cache(maxsize=256)
def describe_reason(stored: str) -> str:
    """Describe why an occurrence ended, without the details that differ from job to job."""
    reason = reasons.parse(stored)
    detail_keyword = reasons.parse(reason.detail).head  # The detail can be a reason with details of its own.
    return describe(reason._replace(detail=detail_keyword))
