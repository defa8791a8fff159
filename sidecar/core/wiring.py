"""The calls from parts of the state machine to parts that are constructed after them.

A part may import only the parts before it in ``machine.PARTS``. A part that must also call a later part declares those
calls as a protocol, such as ``OccurrenceCallbacks``, and requires an implementation in its constructor. ``Wiring``
implements all of these protocols, so this file lists every dependency cycle of the core.

No callback has a default. A missing callback or a missing part raises an error when the machine is constructed, so a
check such as an approval cannot be skipped by accident.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.sessions import Session, SessionCallbacks, Sessions
from sidecar.core.coordination.switches import Switch, SwitchCallbacks
from sidecar.core.extensions.approvals.approvals import ApprovalCallbacks, Approvals
from sidecar.core.extensions.budgets.budgets import Shortage
from sidecar.core.extensions.budgets.coverage import Coverage
from sidecar.core.extensions.budgets.run_costs import RunCosts
from sidecar.core.extensions.budgets.spending import Spending
from sidecar.core.extensions.gates import GateCallbacks
from sidecar.core.extensions.notifications.blocked_jobs import BlockedJobs
from sidecar.core.extensions.notifications.budget_alerts import BudgetAlerts
from sidecar.core.extensions.notifications.webhooks import Notifier
from sidecar.core.jobs.definitions import Definitions
from sidecar.core.jobs.jobs import Job, JobCallbacks, Jobs
from sidecar.core.jobs.limits.limit_queues import LimitQueues
from sidecar.core.jobs.limits.shared_limits import SharedLimitCallbacks
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey, OccurrenceState
from sidecar.core.jobs.occurrences import OccurrenceCallbacks, Occurrences
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.jobs.specification import JobSpec
from sidecar.core.jobs.waits import ApprovalRequest
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.part import EndedSession, Part

# The actor that is recorded for changes that the cluster makes on its own.
CLUSTER_ACTOR = "tenure"

PartFactory = Callable[[Context], Part]


def with_callbacks(kind: Callable[[Context, Wiring], Part]) -> PartFactory:
    """Return a factory for a part whose constructor also takes callbacks."""
    return lambda context: kind(context, context.part(Wiring))


class Wiring(
    SessionCallbacks,
    SwitchCallbacks,
    SharedLimitCallbacks,
    JobCallbacks,
    OccurrenceCallbacks,
    ApprovalCallbacks,
    GateCallbacks,
):
    """Creates the parts and routes their callbacks. A part must not use a callback in its constructor."""

    def __init__(self, context: Context, factories: Iterable[PartFactory]) -> None:
        self._context = context
        self.parts: list[Part] = []
        context.add(self)
        for factory in factories:
            part = factory(context)
            context.add(part)
            self.parts.append(part)
        self._sessions, self._leases = context.part(Sessions), context.part(Leases)
        self._jobs, self._definitions = context.part(Jobs), context.part(Definitions)
        self._occurrences, self._runs = context.part(Occurrences), context.part(Runs)
        self._approvals, self._spending = context.part(Approvals), context.part(Spending)
        self._run_costs = context.part(RunCosts)
        self._hooks, self._limit_queues = context.part(Notifier), context.part(LimitQueues)
        self._coverage = context.part(Coverage)
        self._held_jobs, self._budget_alerts = context.part(BlockedJobs), context.part(BudgetAlerts)

    # ---- sessions, switches and shared limits --------------------------------------------------------------------

    def expire_session(self, row: Session) -> None:
        self.end_session(row, Kind.SESSION_EXPIRED)

    def end_session(self, row: Session, kind: Kind) -> None:
        """Remove the session and notify every part. ``kind`` is SESSION_EXPIRED or SESSION_CLOSED."""
        self._sessions.remove(row)
        self._context.emit(kind, row.tenant, row.session, session=row.session)
        ended = EndedSession(row.session, row.deadline_ms, expired=kind is Kind.SESSION_EXPIRED)
        for part in self.parts:
            part.end_session(ended)

    def on_switch_ended(self, row: Switch) -> None:
        """Resume the lease waiters, retries and accepted work (such as triggers) that the switch was blocking.

        Occurrences that the switch skipped are not run afterwards.
        """
        if not row.job:
            self._leases.resume_after_kill(row.tenant)
        for key in self._occurrences.jobs_with_unfinished(row.tenant, row.job):
            self._occurrences.on_switch_ended(key)

    def on_limit_changed(self, name: str) -> None:
        self._limit_queues.wake(name)

    # ---- jobs ----------------------------------------------------------------------------------------------------

    def on_job_changed(self, job: Job) -> None:
        self._occurrences.on_job_changed(job)
        self._coverage.on_job_changed((job.tenant, job.name))

    def on_edited(self, job: Job, spec: JobSpec) -> None:
        self._definitions.on_edited(job, spec)

    def remove_job_if_idle(self, job: Job) -> None:
        if self._occurrences.is_idle((job.tenant, job.name)):
            self.remove_job(job, CLUSTER_ACTOR, "it is over")

    def remove_job(self, job: Job, actor: str, reason: str, *, keep_tombstone: bool = False) -> int:
        """Delete the job from every part, and return the revision of the JOB_DELETED event."""
        key = (job.tenant, job.name)
        revision = self._context.emit(Kind.JOB_DELETED, *key, sequence=job.revision, actor=actor, reason=reason)
        self._occurrences.end_all(job)
        self._jobs.delete(self._jobs.table[key])
        self._occurrences.job_gone(key)
        self._definitions.job_gone(key, keep_tombstone=keep_tombstone)
        self._held_jobs.job_gone(key)
        self._hooks.job_gone(key)
        self._spending.job_gone(key)
        return revision

    # ---- occurrences and approvals -------------------------------------------------------------------------------

    def request_approval_if_needed(self, row: Occurrence, job: Job) -> None:
        self._approvals.review(row, job)

    def on_approval_requested(self, job: Job, row: Occurrence, question: ApprovalRequest, target: str) -> None:
        self._hooks.on_approval_requested(job, row, question, target)

    def on_approval_timeout(self, row: Occurrence) -> None:
        self._approvals.on_timeout(row)

    def on_budget_blocked(self, job: Job, row: Occurrence, shortage: Shortage | None) -> None:
        if shortage is not None:
            self._budget_alerts.on_blocked(shortage)
        self._held_jobs.on_budget_blocked(job, row, shortage)

    def on_schedule_failed(self, job: Job) -> None:
        self._held_jobs.on_schedule_failed(job)

    def on_occurrence_queued(self, job: Job, row: Occurrence) -> None:
        self._held_jobs.on_queued(job, row)

    def on_occurrence_ended(self, row: Occurrence) -> None:
        self._hooks.end_approval_alerts(row)
        is_held = self._held_jobs.on_ended(row)
        if not (is_held and row.state is OccurrenceState.SUCCEEDED):
            self._hooks.on_occurrence_ended(row)

    def on_occurrence_removed(self, key: OccurrenceKey) -> None:
        self._run_costs.on_occurrence_removed(key)

    def interrupt_run(self, run: str, cause: str) -> None:
        self._runs.interrupt(run, cause)

    def run_ends_by(self, run: str, by_ms: int) -> int:
        return self._runs.ends_by(run, by_ms)

    def waits_for(self, row: Occurrence) -> str:
        return self._runs.waits_for(row)
