"""The changes of a job that await approval, and which of its approval settings an operator has chosen.

Rules
  * If changes of a job need an approval, only an operator can delete it, and a job with an unapproved change is never
    deleted automatically. Otherwise an agent could bypass the approval by creating the job again.
  * While a change awaits approval, the last approved revision and the first change after it are kept, so that further
    changes cannot hide them. A rollback to a revision that still awaits approval does not approve it.
  * ``approval.notify`` is trusted if an operator has introduced the target, or has confirmed it. An
    operator's edit or rollback that merely carries an agent's target along does not make it trusted. The trusted
    target outlasts an agent's change of it, unless a person approves that change.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.extensions.approvals.policies import within_ms_of
from sidecar.core.jobs.jobs import ChangeReview, Job, Jobs
from sidecar.core.jobs.specification import ApprovalCondition, notify_of
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Part


class JobChanges(Part, ChangeReview):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)

    def is_reviewed(self, job: Job) -> bool:
        policy = job.unapproved or job.spec.approval
        return policy is not None and policy.required is not ApprovalCondition.OVER_BUDGET

    def before_change(self, job: Job) -> Job:
        if job.unapproved is not None or not self.is_reviewed(job):
            return job
        approved = job.revision if self._context.has(Feature.AUTHORS) else job.approved_revision
        return replace(job, unapproved=job.spec.approval, approved_revision=approved)

    def before_rollback(self, job: Job, to_revision: int) -> Job:
        # Only an operator can roll back, so a rollback needs no further approval. But after two unapproved changes,
        # the previous revision is unapproved too, and the operator may not know that.
        return job if 0 < job.approved_revision < to_revision else replace(job, unapproved=None, approved_revision=0)

    def after_change(self, job: Job, before: Job | None, *, from_code: bool) -> Job:
        """Record which parts of a new revision's approval policy an operator has chosen, and store the job."""
        if not self._context.has(Feature.AUTHORS):
            return job
        by, notify = self._context.by, notify_of(job.spec)
        by_operator = by is not None and by.role >= Role.OPERATOR and not from_code
        trusted, floor_ms = job.trusted_notify, job.within_floor_ms
        if by_operator and (before is None or notify != notify_of(before.spec)):
            earlier = [
                each for each in self._jobs.revisions.get((job.tenant, job.name), ()) if notify_of(each.spec) == notify
            ]
            if not notify or not earlier or earlier[-1].notify_trusted:
                trusted = notify
        if before is not None and within_ms_of(job.spec) != within_ms_of(before.spec):
            floor_ms = 0 if by_operator else floor_ms or within_ms_of(before.spec)
        job = replace(job, trusted_notify=trusted, within_floor_ms=floor_ms)
        self._jobs.put(job)
        return job

    def trust_notify(self, job: Job) -> None:
        """Record that an operator has confirmed the job's current ``approval.notify``."""
        key = (job.tenant, job.name)
        *earlier, current = self._jobs.revisions[key]
        self._jobs.revisions[key] = (*earlier, replace(current, notify_trusted=True))
        self._jobs.put(replace(job, trusted_notify=notify_of(job.spec)))

    def mark_approved(self, job: Job) -> Job:
        """Record that the job's current revision is approved. That does not make a new ``approval.notify`` trusted."""
        trusted = job.trusted_notify
        # A timeout never approves a change that replaces the target, so a person has agreed to that.
        if job.unapproved is not None and job.unapproved.notify == trusted != notify_of(job.spec):
            trusted = ""
        job = replace(job, unapproved=None, approved_revision=0, trusted_notify=trusted)
        self._jobs.put(job)
        return job
