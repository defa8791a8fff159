"""Warns when a job cannot keep as many occurrences as its ``history_count`` asks for."""

from __future__ import annotations

from sidecar.core.jobs.long_histories import FULL_PERCENT, ORDINARY_ROWS, room_left
from sidecar.core.jobs.specification import JobSpec
from sidecar.core.machine import Machine

# Removals keep the usage just below the threshold, so this part of it already counts as reaching it.
_MARGIN_PART = 100


def warnings(machine: Machine, tenant: str, spec: JobSpec) -> list[str]:
    if spec.history_count <= ORDINARY_ROWS:
        return []
    found = []
    for kind, needed in (("occurrences", spec.history_count), ("job_bytes", 0)):
        usage = machine.usage[kind]
        allowed = usage.most(tenant) * FULL_PERCENT // 100
        if needed <= allowed and room_left(usage, tenant) > allowed // _MARGIN_PART:
            continue
        is_own = max(needed, usage.used.get(tenant, 0) + allowed // _MARGIN_PART) >= allowed
        is_quota = is_own and usage.most(tenant) < usage.limit
        limit = f"the tenant's quota of {kind}" if is_quota else f"limits_{usage.limit_name}"
        found.append(
            f"history_count {spec.history_count} may not be kept: occurrences beyond the newest {ORDINARY_ROWS} are "
            f"removed once {FULL_PERCENT}% of {limit} is used. Raise that limit, or lower history_count"
        )
    return found
