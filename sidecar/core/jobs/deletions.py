"""Deletion of a job from every part: on request, or by itself once it is over."""

from __future__ import annotations

from sidecar.core.jobs.commands import DeleteJob
from sidecar.core.jobs.definitions import Definitions
from sidecar.core.jobs.erasure import Erasure
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.identity import CLUSTER_ACTOR
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, JobDeleted, JobUnknown, Rejected


class Deletions(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._occurrences = context.part(Occurrences)
        self._definitions = context.part(Definitions)
        self._erasure = context.part(Erasure)

    def handlers(self) -> Handlers:
        return {DeleteJob: lambda command: self._erase_job(command) if command.erases else self._delete_job(command)}

    def _delete_job(self, command: DeleteJob) -> JobDeleted | Done | Rejected:
        job = self._jobs.find_deletable(command)
        if isinstance(job, Rejected):
            return job

        # The counts and the tombstone come first, because the removal ends the occurrences and drops the definitions.
        cancelled, interrupted = self._occurrences.count_unfinished((job.tenant, job.name))
        blocked = False
        if command.blocks_definitions:
            blocked = self._definitions.block(command)
        revision = self._remove(job, command.actor, command.reason, keep_tombstone=blocked)
        # Results are cached in the replicated state, and older releases cannot decode JobDeleted.
        if not self._context.has(Feature.TOMBSTONES):
            return Done(revision=revision)
        # The audit log uses the age to decide which deletions to keep. The wall clock may have stepped back.
        age_ms = max(0, self._context.stamp.wall_ms - job.created_wall_ms)
        return JobDeleted(
            cancelled=cancelled, interrupted=interrupted, definitions_blocked=blocked, age_ms=age_ms, revision=revision
        )

    def _erase_job(self, command: DeleteJob) -> JobDeleted | Done | Rejected:
        key = (command.tenant, command.name)
        if refusal := self._erasure.check(key):
            return refusal
        without_job = JobUnknown if self._erasure.is_unknown(key) else Done
        result = self._delete_job(command) if key in self._jobs.table else without_job(revision=self._context.revision)
        if not isinstance(result, Rejected):
            self._erasure.start(key)
        return result

    def remove_finished(self) -> None:
        """Delete the self-removing jobs that will never be due again, once their last history row has been removed."""
        if not self._occurrences.without_history:
            return
        gone = self._occurrences.without_history
        self._occurrences.without_history = {}
        for key in gone:
            job = self._jobs.table.get(key)
            # The job may have got a new occurrence later in the same apply.
            if job is not None and job.is_over and key not in self._occurrences.by_job:
                self.remove_if_idle(job)

    def remove_if_idle(self, job: Job) -> None:
        if self._occurrences.is_idle((job.tenant, job.name)):
            self._remove(job, CLUSTER_ACTOR, "it is over")

    def _remove(self, job: Job, actor: str, reason: str, *, keep_tombstone: bool = False) -> int:
        """Delete the job from every part, and return the revision of the JOB_DELETED event."""
        key = (job.tenant, job.name)
        revision = self._context.emit(Kind.JOB_DELETED, *key, sequence=job.revision, actor=actor, reason=reason)
        self._occurrences.end_all(job)
        self._jobs.delete(self._jobs.table[key])
        self._occurrences.job_gone(key)
        self._definitions.job_gone(key, keep_tombstone=keep_tombstone)
        for listener in self._context.parts(JobListener):
            listener.on_job_removed(key)
        return revision
