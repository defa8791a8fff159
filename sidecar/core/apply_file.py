"""Atomic application of the limits, budgets and jobs of one file, in a single log entry."""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.commands import ApplyFile, ApplyJobs, SetBudget, SetSharedLimit
from sidecar.core.extensions.access.audit import Audit
from sidecar.core.extensions.budgets.budgets import Budgets
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import JobRolledBack, JobsApplied, Rejected, Result


class Files(Part):
    def handlers(self) -> Handlers:
        return {ApplyFile: self.apply}

    def apply(self, command: ApplyFile) -> JobsApplied | JobRolledBack | Rejected:
        """Apply the whole file, or reject it without changing anything.

        The order is: check the limits and budgets, apply the jobs, then set the limits and budgets. Nothing can fail
        after the jobs are applied. No run starts until the whole command has been applied.
        """
        limits = self._context.part(SharedLimits)
        budgets = self._context.part(Budgets)
        if refusal := limits.refusal_of(command.limits):
            return refusal
        if refusal := budgets.refusal_of(command.budgets):
            return refusal

        result = self._apply_jobs(command)
        if isinstance(result, Rejected):
            return result

        for limit in command.limits:
            done = limits.set(limit)
            self._audit("SetLimit", limit, done)
        for budget in command.budgets:
            done = budgets.set(budget)
            self._audit("SetBudget", budget, done)
        return result

    def _audit(self, call: str, command: SetSharedLimit | SetBudget, result: Result) -> None:
        """Give a limit or a budget its own audit row, as if it had been set by a separate call."""
        by = self._context.by
        if by is not None:
            self._context.part(Audit).on_authored(replace(by, call=call, object=command.name), command, result)

    def _apply_jobs(self, command: ApplyFile) -> JobsApplied | JobRolledBack | Rejected:
        jobs = self._context.part(Jobs)
        change = command.jobs
        if change is None:
            return JobsApplied(jobs=(), revision=self._context.revision)
        return jobs.apply(change) if isinstance(change, ApplyJobs) else jobs.rollback(change)
