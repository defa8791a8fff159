"""Finds the jobs that recent writes may have changed, so that the overview shows them without a scan of all jobs.

A *write* is an entry of the audit log. That log is replicated, so it does not matter which node took the call. Runs
leave no entries. What a write does to other jobs, such as freeing a slot, shows after the next scan.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import takewhile

from tenure.v1.overview_pb2 import JobCause

from sidecar.core.extensions.access.audit import PEOPLE_PARTITION_MAX, AuditEntry, Section
from sidecar.core.machine import Machine
from sidecar.services.diagnoses.health import JobHealth

# These calls name no job. Each can end only the problems that have this cause.
_REPAIRS = {
    "ResolveRecord": JobCause.JOB_CAUSE_HELD,
    "SettleRun": JobCause.JOB_CAUSE_BUDGET_EXHAUSTED,
    **dict.fromkeys(("SetLimit", "HoldLimit", "SetTenantShares"), JobCause.JOB_CAUSE_WAITING),
}


def last_entry(machine: Machine) -> int:
    return next((row.number for row in machine.audit_entries()), 0)


def list_writes(machine: Machine, after: int) -> list[AuditEntry]:
    """Return the writes after an entry's number. Leave out what agents do routinely, such as triggers."""
    rows = takewhile(lambda row: row.number > after, machine.audit_entries())
    applied = (row for row in rows if not row.refusal)
    return [row for row in applied if row.partition[1] is not Section.AGENTS or row.call == "RetryOccurrence"]


def find_changed_jobs(
    machine: Machine, writes: Iterable[AuditEntry], jobs: Mapping[str, list[JobHealth]]
) -> set[str] | None:
    """Return the names of the jobs to assess again, or None for all. ``jobs`` is the last scan of one tenant."""
    names: set[str] = set()
    budgets: set[str] = set()
    causes = set()
    count = 0
    for row in writes:
        count += len(row.objects)
        if row.call in _REPAIRS:
            causes.add(_REPAIRS[row.call])
        elif row.call in ("SetBudget", "RaiseBudget"):
            budgets.update(row.objects)
        elif row.call in ("SetSwitch", "ClearSwitch") and not any(row.objects):  # of a tenant or the fleet
            return None
        else:
            names.update(row.objects)
    if count > PEOPLE_PARTITION_MAX // 2:  # The audit log may have evicted some.
        return None
    for budget in machine.budgets.table.values() if budgets else ():
        if budget.spec.parent in budgets or (budget.spec.all_jobs and budget.name in budgets):
            return None
    for name, found in jobs.items() if budgets or causes else ():
        for health in found:
            is_short = health.shortage is not None and health.shortage.budget.name in budgets
            if is_short or health.cause in causes or health.job.spec.budget in budgets:
                names.add(name)
    return names
