"""Dry runs, which find the rejection that a command would get, without changing the state.

Rules
  * A dry run calls the same checks as the command's handler.
  * A dry run never reports JOB_BEHIND, because the sidecar retries a real command until the leader has processed the
    job's past due times.
  * If the command would evict old rows to free capacity, the dry run treats that capacity as free.

Terms
  * ``earlier`` is the capacity that the preceding commands of the same dry run would take.
"""

from __future__ import annotations

from sidecar.core import commands as c
from sidecar.core.coordination.switches import Switches
from sidecar.core.coordinator.wiring import CoordinatorWiring
from sidecar.core.extensions.budgets.budgets import Budgets
from sidecar.core.jobs.erasure import Erasure
from sidecar.core.jobs.jobs import Growth, Job, Jobs
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.retries import Retries, key_of
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.results import Reason, Rejected, job_not_found, reject


def find_rejection(context: Context, command: c.Command, by: Author, earlier: Growth) -> Rejected | None:
    """Return the rejection that the caller ``by`` would get, or None.

    A large file is applied in several commands. ``earlier`` is the capacity that the preceding commands would take.
    """
    problem = c.Request(command=command).problem(context.level)
    if problem is not None:
        return reject(Reason.INVALID_COMMAND, problem)
    found = _check(context, command, by, earlier)
    return found if isinstance(found, Rejected) else None


def _check(context: Context, command: c.Command, by: Author, earlier: Growth) -> object:
    """Run the checks of the command's handler. Any result other than ``Rejected`` means that they have passed."""
    jobs = context.part(Jobs)
    occurrences = context.part(Occurrences)
    limits = context.part(SharedLimits)
    budgets = context.part(Budgets)
    switches = context.part(Switches)

    def is_idle(job: Job) -> bool:
        return (job.tenant, job.name) not in occurrences.open

    match command:
        case c.ApplyJobs():
            return jobs.check_apply(command, by, earlier, is_idle)
        case c.RollbackJob():
            return jobs.find_rollback_target(command)
        case c.DeleteJob() if command.erases:
            erasure = context.part(Erasure)
            key = (command.tenant, command.name)
            return erasure.check(key) or (job_not_found(command.name) if erasure.is_unknown(key) else None)
        case c.DeleteJob():
            return jobs.check_delete(command, by)
        case c.BackfillJob():
            return occurrences.check_backfill(command)
        case c.RetryOccurrence():
            return context.part(Retries).check(command, by.role, occurrences.find(key_of(command)))
        case c.SetSwitch() if command.reason_for:  # It only replaces the reason of that switch.
            return switches.find_changeable(command.tenant, command.reason_for, by)
        case c.SetSwitch():
            wiring = context.part(CoordinatorWiring)  # type: ignore[type-abstract]
            return wiring.check_switch(command, by) or switches.check_set(command, by)
        case c.ClearSwitch():
            return switches.find_changeable(command.tenant, command.switch, by)
        case c.SetSharedLimit():
            return limits.refusal_of([command])
        case c.SetBudget():
            return budgets.refusal_of([command]) if command.spec else budgets.check_removal(command)
        case c.ApplyFile():
            refusal = limits.refusal_of(command.limits) or budgets.refusal_of(command.budgets)
            if refusal is not None or command.jobs is None:
                return refusal
            return _check(context, command.jobs, by, earlier)
    raise AssertionError(f"{type(command).__name__} has no dry run")
