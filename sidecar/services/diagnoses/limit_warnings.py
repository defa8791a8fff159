"""Warnings about the shared limits that a job names."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sidecar.core.jobs.specification import JobSpec
    from sidecar.core.machine import Machine


def unset(name: str) -> str:
    return f"limit {name} is not set, so it bounds nothing. Add it to the job file, or see 'tenure limit set --help'"


def warnings(machine: Machine, tenant: str, spec: JobSpec) -> list[str]:
    """Return a warning for each limit that the job names but that has no maximum in either the tenant or the fleet."""
    found = []
    for name in spec.limits:
        if not _has_bound(machine, tenant, name) and not _has_bound(machine, "", name):
            found.append(unset(name))
    return found


def _has_bound(machine: Machine, tenant: str, name: str) -> bool:
    row = machine.shared_limit(tenant, name)
    return row is not None and any((row.runs_max, row.starts_max, row.requests_max, row.tokens_max))
